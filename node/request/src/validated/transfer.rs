//! The requests to a shard's leader about a split or a merge.

use bytes::Bytes;
use krita_node_machine::command::transfer::TransferId;
use krita_proto::v1;

/// A request to a shard's leader about a transfer. `peer.proto` describes each variant.
#[derive(Clone, Debug)]
pub enum TransferRequest {
    Inspect,
    /// An encoded command, which only the leader decodes.
    Propose(Bytes),
    AwaitTakeOver(TransferId),
    Drain(TransferId),
    Seed(v1::SeedChunk),
}

impl TransferRequest {
    pub fn from_wire(action: Option<v1::transfer::Action>) -> Self {
        match action {
            None => Self::Inspect,
            Some(v1::transfer::Action::Command(command)) => Self::Propose(command),
            Some(v1::transfer::Action::AwaitTakeOver(id)) => Self::AwaitTakeOver(TransferId(id)),
            Some(v1::transfer::Action::Drain(id)) => Self::Drain(TransferId(id)),
            Some(v1::transfer::Action::Seed(chunk)) => Self::Seed(chunk),
        }
    }
}
