//! The frame kinds: the number and message type of each, and the reply to each request.

use prost::Message;

use crate::v1;

/// Only nodes may send frames whose kind number is at least this.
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

            /// Whether only nodes may send this kind. A node closes the connection of a client that sends it.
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
    /// The frame gets one reply with the same correlation id.
    Request,
    /// The frame is the reply to a request.
    Reply,
    /// The frame gets no reply, and its correlation id is 0.
    OneWay,
}

kinds! {
    /// The first frame of a connection.
    Hello = 1, Request;
    /// Accepts the hello.
    HelloReply = 2, Reply;
    /// The reply to any failed request. If its correlation id is 0, it applies to the whole connection, which is then
    /// closed.
    Error = 3, Reply;
    /// Lists queues, with their settings and counts.
    ListQueues = 4, Request;
    /// The reply to `ListQueues`.
    ListQueuesReply = 5, Reply;
    /// Reads the jobs of a queue without claiming them.
    PeekJobs = 6, Request;
    /// The reply to `PeekJobs`.
    PeekJobsReply = 7, Reply;
    /// Configures, redrives or purges a queue.
    ChangeQueue = 8, Request;
    /// The reply to `ChangeQueue`.
    ChangeQueueReply = 9, Reply;
    /// Writes one key.
    Put = 10, Request;
    /// The reply to `Put` and `Delete`.
    WriteReply = 11, Reply;
    /// Removes one key.
    Delete = 12, Request;
    /// Executes a step of a backup, a restore or a standby cluster.
    BackupStep = 13, Request;
    /// Reads one key.
    Get = 14, Request;
    /// The reply to `Get` and `Wait`.
    GetReply = 15, Reply;
    /// Runs several operations on keys of one shard.
    Batch = 16, Request;
    /// The reply to `Batch`.
    BatchReply = 17, Reply;
    /// Reads one page of a shard's keys.
    Scan = 18, Request;
    /// The reply to `Scan`.
    ScanReply = 19, Reply;
    /// Requests the members and the shard map.
    ClusterStatus = 20, Request;
    /// The reply to `ClusterStatus`.
    ClusterStatusReply = 21, Reply;
    /// Requests the status of the receiving node.
    NodeStatus = 22, Request;
    /// The reply to `NodeStatus`.
    NodeStatusReply = 23, Reply;
    /// Compares the replicas of one shard.
    Verify = 24, Request;
    /// The reply to `Verify`.
    VerifyReply = 25, Reply;
    /// Starts to read and check everything that a node stores.
    Scrub = 26, Request;
    /// The reply to `Scrub`.
    ScrubReply = 27, Reply;
    /// Changes or reads the membership of a shard's Raft group.
    ShardOrder = 28, Request;
    /// The reply to `ShardOrder`.
    ShardView = 29, Reply;
    /// Reads the cluster metadata.
    ClusterRead = 30, Request;
    /// The reply to `ClusterRead`.
    ClusterReadReply = 31, Reply;
    /// Changes the cluster metadata.
    ClusterChange = 32, Request;
    /// The reply to `ClusterChange`.
    ClusterChangeReply = 33, Reply;
    /// Makes one node form or join a cluster, erase its data, or compact it.
    NodeOrder = 34, Request;
    /// The reply to `NodeOrder`.
    NodeOrderReply = 35, Reply;
    /// Runs a transaction across shards.
    Transact = 36, Request;
    /// The reply to `Transact`.
    TransactReply = 37, Reply;
    /// Resolves a write with an unknown outcome.
    Settle = 38, Request;
    /// The reply to `Settle`.
    SettleReply = 39, Reply;
    /// Opens a snapshot.
    Moment = 40, Request;
    /// The reply to `Moment`.
    MomentReply = 41, Reply;
    /// Lists the locks of all shards.
    ListLocks = 42, Request;
    /// The reply to `ListLocks`.
    ListLocksReply = 43, Reply;
    /// Acquires a lease, and waits in a queue while it is held.
    Acquire = 44, Request;
    /// The reply to `Acquire`.
    AcquireReply = 45, Reply;
    /// Reads one key once its version has changed.
    Wait = 46, Request;
    /// The reply to `BackupStep`.
    BackupStepReply = 47, Reply;
    /// Reads the next changes to a range of keys.
    Watch = 48, Request;
    /// The reply to `Watch`.
    WatchReply = 49, Reply;
    /// Reads one page of a range across all shards.
    Query = 50, Request;
    /// The reply to `Query`.
    QueryReply = 51, Reply;
    /// Deletes one page of keys from a range.
    DeleteRange = 52, Request;
    /// The reply to `DeleteRange`.
    DeleteRangeReply = 53, Reply;
    /// Lists the secondary indexes.
    ListIndexes = 54, Request;
    /// The reply to `ListIndexes`.
    ListIndexesReply = 55, Reply;
    /// Checks an index against the keys of one shard.
    VerifyIndex = 56, Request;
    /// The reply to `VerifyIndex`.
    VerifyIndexReply = 57, Reply;
    /// Carries requests for several shards of one node.
    Bundle = 58, Request;
    /// The reply to `Bundle`.
    BundleReply = 59, Reply;
    /// Claims jobs, and waits if none is ready.
    ReceiveJobs = 60, Request;
    /// The reply to `ReceiveJobs`.
    ReceiveJobsReply = 61, Reply;
    /// Reads a job by its id.
    GetJob = 62, Request;
    /// The reply to `GetJob`.
    GetJobReply = 63, Reply;
    /// Raft messages of many groups, from one core to another.
    RaftBurst = 64, OneWay;
    /// Node discovery and failure detection.
    Gossip = 65, OneWay;
    /// Starts to send a Raft snapshot of one shard.
    SnapshotBegin = 66, Request;
    /// The reply to `SnapshotBegin` and `SnapshotChunk`.
    SnapshotReply = 67, Reply;
    /// Sends one chunk of a Raft snapshot.
    SnapshotChunk = 68, Request;
    /// Requests a node's identity during cluster formation.
    Identify = 70, Request;
    /// The reply to `Identify`.
    IdentifyReply = 71, Reply;
    /// Proposes or commits the cluster record.
    Form = 72, Request;
    /// The reply to `Form`.
    FormReply = 73, Reply;
    /// Fetches a value from another replica, because the local copy is corrupt.
    FetchValue = 74, Request;
    /// The reply to `FetchValue`.
    FetchValueReply = 75, Reply;
    /// Compares state hashes of many shards.
    CompareHashes = 76, Request;
    /// The reply to `CompareHashes`.
    CompareHashesReply = 77, Reply;
    /// Checks whether replicas still belong to their groups.
    AskMembership = 78, Request;
    /// The reply to `AskMembership`.
    AskMembershipReply = 79, Reply;
    /// Requests membership in the cluster.
    Join = 80, Request;
    /// The reply to `Join`.
    JoinReply = 81, Reply;
    /// Executes one step of two-phase commit on a shard.
    TransactionStep = 82, Request;
    /// The reply to `TransactionStep`.
    TransactionStepReply = 83, Reply;
    /// Reads the change history of the shards that one core leads.
    ReadHistory = 84, Request;
    /// The reply to `ReadHistory`.
    ReadHistoryReply = 85, Reply;
    /// Reads a part of a query from the shards of one core.
    QueryShards = 86, Request;
    /// The reply to `QueryShards`.
    QueryShardsReply = 87, Reply;
    /// Reads a shard's progress in building its indexes.
    IndexProgress = 88, Request;
    /// The reply to `IndexProgress`.
    IndexProgressReply = 89, Reply;
    /// Executes a step of a split or a merge on a shard, or reads its state.
    Transfer = 90, Request;
    /// The reply to `Transfer`.
    TransferReply = 91, Reply;
    /// Reads a part of a query from the shards of one node.
    QueryNode = 92, Request;
    /// The reply to `QueryNode`.
    QueryNodeReply = 93, Reply;
    /// Executes one round of a snapshot's cut on several shards.
    CutShards = 100, Request;
    /// The reply to `CutShards`.
    CutShardsReply = 101, Reply;
    /// Carries reads of the change history to the cores of one node, and waits for their results.
    RelayHistory = 104, Request;
    /// The reply to `RelayHistory`.
    RelayHistoryReply = 105, Reply;
    /// Registers, challenges or releases claims on the values of unique indexes.
    ClaimStep = 106, Request;
    /// The reply to `ClaimStep`.
    ClaimStepReply = 107, Reply;
    /// Watches, claims from or changes one partition of a queue.
    QueuePartition = 112, Request;
    /// The reply to `QueuePartition`.
    QueuePartitionReply = 113, Reply;
    /// Reads a shard's usage of the storage quotas.
    QuotaUsage = 114, Request;
    /// The reply to `QuotaUsage`.
    QuotaUsageReply = 115, Reply;
    /// Measures a link's round trip.
    Probe = 116, Request;
    /// The reply to `Probe`.
    ProbeReply = 117, Reply;
    /// Extends a connection to another member.
    Tunnel = 118, Request;
    /// Stops a request whose caller has gone.
    CancelRequest = 119, OneWay;
    /// Steps of transactions and their responses, from one core to another.
    StepBatch = 120, OneWay;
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

/// A message that gets a reply.
pub trait RequestMessage: FrameMessage {
    /// The reply on success. On failure, the reply is a [`v1::Error`].
    type Reply: FrameMessage;
}

macro_rules! requests {
    ($($request:ident => $reply:ident,)*) => {
        $(impl RequestMessage for v1::$request {
            type Reply = v1::$reply;
        })*

        impl FrameKind {
            /// The kind of the reply on success; `None` if this kind is not a request.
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
    ReceiveJobs => ReceiveJobsReply,
    ListQueues => ListQueuesReply,
    PeekJobs => PeekJobsReply,
    GetJob => GetJobReply,
    BackupStep => BackupStepReply,
    ChangeQueue => ChangeQueueReply,
    QueuePartition => QueuePartitionReply,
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
    RelayHistory => RelayHistoryReply,
    Query => QueryReply,
    DeleteRange => DeleteRangeReply,
    ListIndexes => ListIndexesReply,
    VerifyIndex => VerifyIndexReply,
    Bundle => BundleReply,
    QueryShards => QueryShardsReply,
    QueryNode => QueryNodeReply,
    IndexProgress => IndexProgressReply,
    QuotaUsage => QuotaUsageReply,
    ClaimStep => ClaimStepReply,
    Transfer => TransferReply,
    CutShards => CutShardsReply,
    Probe => ProbeReply,
    Tunnel => HelloReply,
}
