//! The message of a request, as every protocol decodes it. It is not validated yet.

use krita_node_failure::Failure;
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use prost::Message as _;

use crate::header::Decoder;

macro_rules! messages {
    (inline: $($inline:ident),*; boxed: $($boxed:ident),*;) => {
        /// What a request asks for. A variant has the name of its [`FrameKind`].
        #[derive(Clone, PartialEq, Debug)]
        pub enum Message {
            $($inline(v1::$inline),)*
            $($boxed(Box<v1::$boxed>),)*
        }

        $(impl From<v1::$inline> for Message {
            #[inline]
            fn from(message: v1::$inline) -> Self {
                Self::$inline(message)
            }
        })*

        $(impl From<v1::$boxed> for Message {
            fn from(message: v1::$boxed) -> Self {
                Self::$boxed(Box::new(message))
            }
        })*

        messages!($($inline,)* $($boxed,)*);
    };
    ($($name:ident,)*) => {
        impl Message {
            #[inline]
            pub fn kind(&self) -> FrameKind {
                match self {
                    $(Self::$name(_) => FrameKind::$name,)*
                }
            }

            /// The size on the wire. It takes a walk through the message.
            pub fn encoded_len(&self) -> usize {
                match self {
                    $(Self::$name(message) => message.encoded_len(),)*
                }
            }

            /// Appends the fields of the message, without those of a header.
            pub fn encode(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$name(message) => message.encode_raw(out),)*
                }
            }

            #[inline]
            pub(crate) fn decode(kind: FrameKind, decoder: &mut Decoder) -> Option<Result<Self, Failure>> {
                match kind {
                    $(FrameKind::$name => Some(decoder.read::<v1::$name>()),)*
                    _ => None,
                }
            }
        }
    };
}

// The last line has the messages that only nodes send.
messages! {
    inline: Put, Delete, Get;
    boxed: Batch, Transact, Settle, Scan, Moment, Query, DeleteRange, Bundle,
        Wait, Acquire, Watch, ReceiveJobs, ListQueues, PeekJobs, GetJob, ChangeQueue,
        ClusterStatus, NodeStatus, ListLocks, ListIndexes, Verify, VerifyIndex, Scrub,
        ClusterRead, ClusterChange, ShardOrder, NodeOrder, BackupStep,
        TransactionStep, ClaimStep, QueuePartition, Transfer, IndexProgress, QuotaUsage;
}

impl Message {
    /// The operations of a batch or a transaction. Any other message has none.
    pub fn operations(&self) -> &[v1::Operation] {
        match self {
            Self::Batch(batch) => &batch.operations,
            Self::Transact(transact) => &transact.operations,
            _ => &[],
        }
    }
}
