//! Tests of connections on an in-memory network: accepting, framing, peer links and HTTP.

mod accept;
mod connection;
mod http;
mod memory;
mod peer;
mod support;
