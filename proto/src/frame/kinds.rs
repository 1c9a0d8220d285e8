//! The kinds of frames: the number and the message of each, and which reply answers which request.

use prost::Message;

use crate::v1;

/// Kinds from this number on are for nodes only.
const FIRST_KIND_BETWEEN_NODES: u8 = 64;

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $role:ident;)*) => {
        /// What a frame carries. The numbers never change; `docs/internals/wire_protocol.md` holds the same
        /// table.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[repr(u8)]
        pub enum FrameKind {
            $($(#[$doc])* $name = $number,)*
        }

        impl FrameKind {
            /// All kinds, by number.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The kind with this number.
            pub const fn from_number(number: u8) -> Option<Self> {
                match number {
                    $($number => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// The kind's name, which is its message's name too.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }

            /// Whether only nodes may send it. If it comes from a connection that is not a node's, the connection is
            /// closed.
            pub const fn is_between_nodes(self) -> bool {
                self as u8 >= FIRST_KIND_BETWEEN_NODES
            }

            /// The kind's role in a conversation.
            pub const fn role(self) -> KindRole {
                match self {
                    $(Self::$name => KindRole::$role,)*
                }
            }
        }

        $(impl FrameMessage for v1::$name {
            const KIND: FrameKind = FrameKind::$name;
        })*
    };
}

/// The role of a kind in a conversation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KindRole {
    /// It is answered by one frame with the same correlation id.
    Request,
    /// It answers a request.
    Reply,
    /// It is not answered; its correlation id is 0.
    OneWay,
}

kinds! {
    /// The first frame of a connection.
    Hello = 1, Request;
    /// Accepts the hello.
    HelloReply = 2, Reply;
    /// Answers any request that failed; with correlation id 0 it ends the connection.
    Error = 3, Reply;
    /// Writes one key.
    Put = 10, Request;
    /// Answers a put or a delete.
    WriteReply = 11, Reply;
    /// Removes one key.
    Delete = 12, Request;
    /// Reads one key.
    Get = 14, Request;
    /// Answers a get.
    GetReply = 15, Reply;
    /// Many operations on one shard.
    Batch = 16, Request;
    /// Answers a batch.
    BatchReply = 17, Reply;
    /// One page of a shard's keys.
    Scan = 18, Request;
    /// Answers a scan.
    ScanReply = 19, Reply;
    /// Members and the shard map.
    ClusterStatus = 20, Request;
    /// Answers a cluster status.
    ClusterStatusReply = 21, Reply;
    /// One node's own state.
    NodeStatus = 22, Request;
    /// Answers a node status.
    NodeStatusReply = 23, Reply;
    /// Compares the replicas of one shard.
    Verify = 24, Request;
    /// Answers a verify.
    VerifyReply = 25, Reply;
    /// Starts to read and check everything that a node stores.
    Scrub = 26, Request;
    /// Answers a scrub.
    ScrubReply = 27, Reply;
    /// Changes a shard's group, or asks who is in it.
    ShardOrder = 28, Request;
    /// Answers a shard order.
    ShardView = 29, Reply;
    /// Reads the cluster's own state.
    ClusterRead = 30, Request;
    /// Answers a cluster read.
    ClusterReadReply = 31, Reply;
    /// Changes the cluster's own state.
    ClusterChange = 32, Request;
    /// Answers a cluster change.
    ClusterChangeReply = 33, Reply;
    /// Tells one node to form or join a cluster, or to leave it permanently.
    NodeOrder = 34, Request;
    /// Answers a node order.
    NodeOrderReply = 35, Reply;
    /// Changes keys of any shards, all or none.
    Transact = 36, Request;
    /// Answers a transact.
    TransactReply = 37, Reply;
    /// Makes the outcome of a write final.
    Settle = 38, Request;
    /// Answers a settle.
    SettleReply = 39, Reply;
    /// Opens a snapshot of all shards.
    Moment = 40, Request;
    /// Answers a snapshot request.
    MomentReply = 41, Reply;
    /// Lists the locks of all shards.
    ListLocks = 42, Request;
    /// Answers a list locks.
    ListLocksReply = 43, Reply;
    /// Acquires a lease, waiting for its turn.
    Acquire = 44, Request;
    /// Answers an acquire.
    AcquireReply = 45, Reply;
    /// Reads one key once its version has changed.
    Wait = 46, Request;
    /// Reads the next changes to a range of keys.
    Watch = 48, Request;
    /// Answers a watch.
    WatchReply = 49, Reply;
    /// Reads one page of a range across all shards.
    Query = 50, Request;
    /// Answers a query.
    QueryReply = 51, Reply;
    /// Deletes the next keys of a range.
    DeleteRange = 52, Request;
    /// Answers a delete range.
    DeleteRangeReply = 53, Reply;
    /// Lists the secondary indexes.
    ListIndexes = 54, Request;
    /// Answers a list indexes.
    ListIndexesReply = 55, Reply;
    /// Checks an index against the keys of one shard.
    VerifyIndex = 56, Request;
    /// Answers a verify index.
    VerifyIndexReply = 57, Reply;
    /// Raft messages of many groups, from one core to another.
    RaftBurst = 64, OneWay;
    /// Which nodes exist, and how they are doing.
    Gossip = 65, OneWay;
    /// Starts a snapshot of one shard.
    SnapshotBegin = 66, Request;
    /// Answers each frame of a snapshot.
    SnapshotReply = 67, Reply;
    /// A part of a snapshot.
    SnapshotChunk = 68, Request;
    /// Asks a node who it is, while a cluster forms.
    Identify = 70, Request;
    /// Answers an identify.
    IdentifyReply = 71, Reply;
    /// Proposes or fixes the cluster record.
    Form = 72, Request;
    /// Answers a form.
    FormReply = 73, Reply;
    /// Asks another replica for a value that is damaged here.
    FetchValue = 74, Request;
    /// Answers a fetch value.
    FetchValueReply = 75, Reply;
    /// Compares state hashes of many shards.
    CompareHashes = 76, Request;
    /// Answers a compare hashes.
    CompareHashesReply = 77, Reply;
    /// Asks whether replicas still belong to their groups.
    AskMembership = 78, Request;
    /// Answers an ask membership.
    AskMembershipReply = 79, Reply;
    /// Asks to become a member of the cluster.
    Join = 80, Request;
    /// Answers a join.
    JoinReply = 81, Reply;
    /// Has a shard take a step of a transaction.
    TransactionStep = 82, Request;
    /// Answers a transaction step.
    TransactionStepReply = 83, Reply;
    /// Reads the change history of the shards that one core leads.
    ReadHistory = 84, Request;
    /// Answers a read history.
    ReadHistoryReply = 85, Reply;
    /// Reads a part of a query from the shards of one core.
    QueryShards = 86, Request;
    /// Answers a query shards.
    QueryShardsReply = 87, Reply;
    /// Reads a shard's progress in building its indexes.
    IndexProgress = 88, Request;
    /// Answers an index progress.
    IndexProgressReply = 89, Reply;
    /// Executes a step of a split or a merge on a shard, or reads its state.
    Transfer = 90, Request;
    /// Answers a transfer.
    TransferReply = 91, Reply;
}

impl std::fmt::Display for FrameKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// A message that is the body of one kind of frame.
pub trait FrameMessage: Message + Default + 'static {
    /// The kind of frame that carries it.
    const KIND: FrameKind;
}

/// A message that gets an answer.
pub trait RequestMessage: FrameMessage {
    /// The message that answers it, unless the answer is an [`v1::Error`].
    type Reply: FrameMessage;
}

macro_rules! requests {
    ($($request:ident => $reply:ident,)*) => {
        $(impl RequestMessage for v1::$request {
            type Reply = v1::$reply;
        })*

        impl FrameKind {
            /// The kind that answers this one if it succeeds; `None` if it is not a request.
            pub const fn reply(self) -> Option<Self> {
                match self {
                    $(Self::$request => Some(Self::$reply),)*
                    _ => None,
                }
            }
        }
    };
}

requests! {
    Hello => HelloReply,
    Put => WriteReply,
    Delete => WriteReply,
    Get => GetReply,
    Acquire => AcquireReply,
    Wait => GetReply,
    Watch => WatchReply,
    Batch => BatchReply,
    Scan => ScanReply,
    ClusterStatus => ClusterStatusReply,
    NodeStatus => NodeStatusReply,
    Verify => VerifyReply,
    Scrub => ScrubReply,
    SnapshotBegin => SnapshotReply,
    SnapshotChunk => SnapshotReply,
    Identify => IdentifyReply,
    Form => FormReply,
    FetchValue => FetchValueReply,
    CompareHashes => CompareHashesReply,
    ShardOrder => ShardView,
    ClusterRead => ClusterReadReply,
    ClusterChange => ClusterChangeReply,
    NodeOrder => NodeOrderReply,
    AskMembership => AskMembershipReply,
    Join => JoinReply,
    Transact => TransactReply,
    Settle => SettleReply,
    Moment => MomentReply,
    ListLocks => ListLocksReply,
    TransactionStep => TransactionStepReply,
    ReadHistory => ReadHistoryReply,
    Query => QueryReply,
    DeleteRange => DeleteRangeReply,
    ListIndexes => ListIndexesReply,
    VerifyIndex => VerifyIndexReply,
    QueryShards => QueryShardsReply,
    IndexProgress => IndexProgressReply,
    Transfer => TransferReply,
}
