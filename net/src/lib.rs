//! Framed connections, TLS, and links to other nodes: how bytes become frames between nodes and with clients.
//!
//! Everything belongs to one core. Start with:
//!
//! - [`accept`](accept::accept) takes a new socket, and detects its protocol (TLS, native or HTTP) and the requested
//!   core. The result is a [`Connection`] with its hello, a socket for another core, or a refusal that the peer can
//!   read.
//! - [`connect`](connect::connect) is the connecting side.
//! - [`PeerLink`] keeps connections to the cores of other nodes alive. It carries Raft's one-way messages, and
//!   requests with deadlines. If its path fails, it takes a [`tunnel`] through a third node.
//!
//! [`memory`] bounds the bytes in flight on all connections of a core.
//! [`http`] serves HTTP connections; [`gossip`] is a protocol of its own, without a socket.
//!
//! This crate authorizes nothing. The node checks the token and the cluster name in a hello, and then calls
//! [`Connection::accept`] or [`Connection::refuse`]. The HTTP service authorizes each of its requests.

pub mod accept;
pub mod certificates;
pub mod connect;
pub mod connection;
pub mod gossip;
pub mod http;
pub mod memory;
mod outgoing;
pub mod peer;
pub mod tls;
mod transport;
pub mod tunnel;
mod waiting;

pub use accept::{AcceptError, AcceptFailure, AcceptOptions, Accepted, Incoming, accept};
pub use connect::{ConnectError, ConnectOptions, connect};
pub use connection::{Connection, ConnectionOptions, FrameReceiver, ReceiveError, Received};
pub use krita_proto::routing::{CORE_DOMAIN, core_of_server_name, server_name_for_core};
pub use memory::{Lane, MemoryBudget, Pool, Reservation};
pub use outgoing::{FrameSender, SendError};
pub use peer::{LinkEvent, LinkState, PeerLink, PeerOptions, RequestError, Supervisor};
pub use tls::{TlsConfig, TlsError};
