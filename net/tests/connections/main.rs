//! Connections on a simulated network: how they are accepted, framed and kept, links between nodes, and HTTP.

mod accept;
mod connection;
mod http;
mod memory;
mod peer;
mod support;
