//! The messages between nodes, as typed values. `wire` converts them to protobuf and back.

use std::sync::Arc;

use super::member::{ClusterId, NodeUuid, Record, VitalsNews};

/// A message of the protocol.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Message {
    /// The sender's cluster name, so that messages from another cluster are rejected.
    pub cluster_name: Arc<str>,
    /// The sender's cluster ID, which distinguishes a recreated cluster of the same name; `None` while the sender does
    /// not know the ID.
    pub cluster_id: Option<ClusterId>,
    /// The sender's own current record. Its state is alive or left.
    pub sender: Record,
    /// Recently changed member records that the sender forwards.
    pub news: Vec<Record>,
    /// New vitals that the sender forwards, for nodes that the receiver probably knows.
    pub vitals: Vec<VitalsNews>,
    /// The request or response.
    pub body: Body,
}

/// The request or response in a message. `sequence` matches a response to its request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    /// No request or response: the message only carries news.
    News,
    /// A probe.
    Ping {
        /// The sequence number, which the response echoes.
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
        /// The sequence number, which the response echoes.
        sequence: u64,
        /// The node to ping.
        target: NodeUuid,
        /// The target's last known address.
        address: String,
    },
    /// A helper's report that its own ping of the target got no response either.
    Nack {
        /// The request's sequence number.
        sequence: u64,
    },
    /// The response to a ping that was meant for another node. The responder has taken over that node's address.
    NotHere {
        /// The ping's sequence number.
        sequence: u64,
    },
    /// Sends a page of the sender's member records, and requests a page in return.
    Exchange {
        /// The sequence number, which the response echoes.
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
        /// The sequence number, which the response echoes.
        sequence: u64,
        /// The suspect.
        subject: NodeUuid,
        /// The suspect's incarnation.
        incarnation: u64,
    },
    /// A witness's response.
    WitnessReply {
        /// The request's sequence number.
        sequence: u64,
        /// The suspect.
        subject: NodeUuid,
        /// The suspect's incarnation.
        incarnation: u64,
        /// True if the witness also considers the suspect gone, or has suspected it for a while and received no message
        /// from it.
        concurs: bool,
    },
}

/// A page of the records, in the order of uuids.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Page {
    /// The page starts after this UUID; `None` means that it starts at the first record.
    pub after: Option<NodeUuid>,
}

/// The receiver of a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Destination {
    /// The receiver's address.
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
