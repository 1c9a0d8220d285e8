//! The messages between nodes, as typed values. `wire` converts them to protobuf and back.

use std::sync::Arc;

use super::member::{ClusterId, NodeUuid, Record, VitalsNews};

/// A message of the protocol.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// Protects against talking to the wrong cluster.
    pub cluster_name: Arc<str>,
    /// Protects against a cluster that was created again; `None` while the sender does not know the id.
    pub cluster_id: Option<ClusterId>,
    /// The sender's own current record. Its state is alive or left.
    pub sender: Record,
    /// News that the sender passes on.
    pub news: Vec<Record>,
    /// New vitals, passed on, of nodes that the receiver probably knows.
    pub vitals: Vec<VitalsNews>,
    /// The request or response.
    pub body: Body,
}

/// The request or response in a message. `sequence` matches a response to its request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// None; the message only carries news.
    News,
    /// A probe.
    Ping {
        /// The response echoes it.
        sequence: u64,
        /// The intended receiver; `None` for any node at this address.
        target: Option<NodeUuid>,
    },
    /// The response to a ping.
    Ack {
        /// The ping's sequence number.
        sequence: u64,
        /// Set if a helper forwards this ack: the node that responded to the helper.
        on_behalf_of: Option<NodeUuid>,
    },
    /// Asks a helper to ping a node (SWIM's ping-req).
    PingFor {
        /// The response echoes it.
        sequence: u64,
        /// The node to ping.
        target: NodeUuid,
        /// Its last known address.
        address: String,
    },
    /// A helper's report that the target has not responded to it either.
    Nack {
        /// The request's sequence number.
        sequence: u64,
    },
    /// The response to a ping that was meant for another node: the sender has that address now.
    NotHere {
        /// The ping's sequence number.
        sequence: u64,
    },
    /// A page of all records, in exchange for another page.
    Exchange {
        /// The response echoes it.
        sequence: u64,
        /// A page of the sender's records.
        records: Vec<Record>,
        /// The page that the sender requests in return.
        wanted: Option<Page>,
    },
    /// The requested page.
    ExchangeReply {
        /// The request's sequence number.
        sequence: u64,
        /// The page.
        records: Vec<Record>,
        /// Where the next page starts, if there are more records.
        next: Option<NodeUuid>,
    },
    /// Asks a witness whether it agrees that a suspect is dead.
    WitnessRequest {
        /// The response echoes it.
        sequence: u64,
        /// The suspect.
        subject: NodeUuid,
        /// Its incarnation.
        incarnation: u64,
    },
    /// A witness's response.
    WitnessReply {
        /// The request's sequence number.
        sequence: u64,
        /// The suspect.
        subject: NodeUuid,
        /// Its incarnation.
        incarnation: u64,
        /// Whether the witness also considers it gone, or has suspected it for a while without a message from it.
        concurs: bool,
    },
}

/// A page of the records, in the order of uuids.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Page {
    /// The page has the records after this one; `None` means from the first.
    pub after: Option<NodeUuid>,
}

/// The receiver of a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Destination {
    /// The address at which to reach it.
    pub address: String,
    /// The intended receiver; `None` for any node at this address.
    pub node: Option<NodeUuid>,
}

/// A message to send. It may be lost.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outgoing {
    /// The receiver.
    pub to: Destination,
    /// The message.
    pub message: Message,
}
