//! The stages of a cost measurement. In each stage, the clients repeat one operation.

use std::fmt::{self, Display, Formatter};

/// What clients do in a stage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Work {
    /// Each client puts its key again and again.
    Put,
    /// Each client gets its key again and again.
    Get,
    /// Like [`Self::Put`], over gRPC. Clients are spread over the nodes, which forward requests for shards that they do
    /// not lead.
    GrpcPut,
    /// Like [`Self::GrpcPut`], with a new idempotency key for each put.
    GrpcKeyedPut,
    /// As [`Self::Get`], over gRPC.
    GrpcGet,
    /// As [`Self::GrpcPut`], by clients that request routing hints and have followed them.
    RoutedGrpcPut,
    /// As [`Self::RoutedGrpcPut`], with gets.
    RoutedGrpcGet,
    /// Each client puts two keys of one shard together, by a batch.
    Batch,
    /// Like [`Self::Batch`], in a transaction.
    Transaction,
    /// Each client gets two keys of different shards, and puts both by a transaction that checks their versions.
    Transfer,
}

impl Work {
    /// The gRPC method that the clients call; `None` if they use the native protocol.
    pub fn grpc_method(self) -> Option<&'static str> {
        match self {
            Self::GrpcPut | Self::GrpcKeyedPut | Self::RoutedGrpcPut => Some("/krita.v1.Krita/Put"),
            Self::GrpcGet | Self::RoutedGrpcGet => Some("/krita.v1.Krita/Get"),
            Self::Put | Self::Get | Self::Batch | Self::Transaction | Self::Transfer => None,
        }
    }
}

/// A number of clients, each with one call in flight at a time.
#[derive(Clone, Copy, Debug)]
pub struct Stage {
    /// The operation that the clients repeat.
    pub work: Work,
    /// The number of clients.
    pub clients: usize,
    /// The number of calls that each client makes.
    pub calls_each: usize,
}

impl Display for Stage {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        let text = format!("{:?}, {} at a time", self.work, self.clients);
        formatter.write_str(&text.to_lowercase())
    }
}
