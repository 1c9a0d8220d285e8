//! The protocol messages, as returned by status and admin calls.
//!
//! These are the messages of release 0.2.0. They gain no fields or variants, and later messages are not exported.
//! The names in the `.proto` files cannot change, so this module adds aliases that use the terms of the manual.

pub use krita_proto::released::v1::node_order::Order as AdminCommand;
pub use krita_proto::released::v1::{
    AccessView, Acquire, AcquireReply, AggregateFunction, AggregateGroup, AggregateQuery, Aggregates,
    Aggregation, AppliedHash, ArchiveStatus, AskMembership, AskMembershipReply, Batch, BatchPart,
    BatchPartReply, BatchReply, Bundle, BundlePart, BundleReply, ByteSample, Change, ChangeKind, ChangeQueue,
    ChangeQueueReply, ClaimAction, ClaimStanding, ClaimStep, ClaimStepReply, ClusterChange,
    ClusterChangeReply, ClusterEvent, ClusterLead, ClusterMerge, ClusterMove, ClusterRead, ClusterReadReply,
    ClusterRebalance, ClusterRecord, ClusterRestore, ClusterRole, ClusterRotation, ClusterSetting,
    ClusterSplit, ClusterStatus, ClusterStatusReply, ClusterToken, ClusterTokenRate, ClusterTrial,
    ClusterWait, CompactionStatus, CompareHashes, CompareHashesReply, Comparison, Condition, ConfigStatus,
    Consistency, CutPosition, CutRound, CutShards, CutShardsReply, Deadline, Delete, DeleteRange,
    DeleteRangeReply, DiagnosticsRequest, Error, EventList, Expiry, FailedPart, FetchValue, FetchValueReply,
    FieldIncrement, Filter, FilterCompare, FilterIn, FilterList, FilterPrefix, Form, FormReply, Get,
    GetReply, Gossip, GossipAck, GossipDoubt, GossipDoubtReply, GossipExchange, GossipExchangeReply,
    GossipNack, GossipNotHere, GossipPing, GossipPingFor, GossipProfile, GossipRecord, GossipVitals,
    GossipVitalsNews, HashRange, HashTagReport, Hello, HelloReply, HistoryMode, HistoryPosition,
    HistoryRange, HotKey, Identify, IdentifyReply, IndexChangeReply, IndexCreate, IndexDrop, IndexDuplicate,
    IndexInfo, IndexProgress, IndexProgressReply, Join, JoinReply, JsonPath, JsonScalar, KeyAdd, KeyAddReply,
    KeyBatch, KeyBatchReply, KeyOutcome, KeyPatch, KeyPatchExtended, KeyPutExpiring, KeyRenew, KeyScan,
    KeyScanReply, KeyTouch, ListIndexes, ListIndexesReply, ListLocks, ListLocksReply, ListQueues,
    ListQueuesReply, LockInfo, LockKind, LockOwner, LockRange, LockRequest, LogMark, LogMemory, LogRecord,
    Measure, MeasureValue, Member, MemberRole, MembershipQuestion, MetaAnnotation, MetaArchive,
    MetaArchiveProgress, MetaCancelJob, MetaChange, MetaCommand, MetaDeleteRole, MetaDeleteToken, MetaEvents,
    MetaFeed, MetaFinishJob, MetaGrant, MetaIndex, MetaJob, MetaJoin, MetaMember, MetaMerge, MetaNode,
    MetaPastTransfer, MetaPreferLeader, MetaPreviousSecret, MetaProcess, MetaProcesses, MetaPutRole,
    MetaPutToken, MetaQuota, MetaQuotaUsage, MetaRaiseFeature, MetaRebuildIndex, MetaRecordBackup,
    MetaRecordConfiguration, MetaRecordUsage, MetaRemoveMember, MetaRemoveShard, MetaReplica, MetaReportDown,
    MetaReportProgress, MetaRole, MetaSetArchive, MetaSetMemberState, MetaSetQuota, MetaSetSetting,
    MetaSetTagPhase, MetaSettingValue, MetaShard, MetaShift, MetaSnapshot, MetaSplit, MetaStartChange,
    MetaStartTransfer, MetaSwitchRing, MetaToken, MetaTombstone, MetaTransfer, MetaTransferReason,
    MetaUpdateMember, MetaUseToken, MetricsInterval, Moment, MomentReply, NackAction, NamedValue,
    NodeAddresses, NodeCompact, NodeCondition, NodeDiagnostics, NodeErase, NodeIdentity, NodeOrder,
    NodeOrderReply, NodeSighting, NodeStatus, NodeStatusReply, OldClient, Operation, OperationAck,
    OperationAdd, OperationCheck, OperationCheckRange, OperationDelete, OperationExtend, OperationGet,
    OperationNack, OperationPatch, OperationPatchExtended, OperationPut, OperationPutExpiring,
    OperationRenew, OperationResult, OperationSend, OperationTouch, OrderOutcome, OversizedTag, PeekJobs,
    PeekJobsReply, PeerProblem, PeerStatus, PreviousValue, PurgeScope, Put, Query, QueryNode, QueryNodeReply,
    QueryOutput, QueryPlan, QueryPosition, QueryReply, QueryShards, QueryShardsReply, QueueClaim,
    QueueCounts, QueueInfo, QueueJob, QueueJobState, QueuePartition, QueuePartitionReply, QueuePurge,
    QueueRedrive, QueueReport, QueueResult, QueueSettings, QuotaUsage, QuotaUsageReply, RaftAppend,
    RaftAppendReply, RaftBurst, RaftEntry, RaftHeal, RaftHeartbeat, RaftHeartbeatReply, RaftMessage,
    RaftQuiesce, RaftQuiesceReply, RaftSuspect, RaftTimeoutNow, RaftVote, RaftVoteReply, RaftWake,
    RangeContent, RateActivity, RateGrant, RateReport, RateUsage, ReadHistory, ReadHistoryReply, ReceiveJobs,
    ReceiveJobsReply, RelayHistory, RelayHistoryReply, RelayedRead, RelayedResult, RememberedLogs,
    RemovedReplica, RepairSource, ReplicaHash, RequestId, Scan, ScanItem, ScanReply, Scrub, ScrubReply,
    SendJobs, SendJobsReply, ServedBy, Settle, SettleReply, ShardCut, ShardHistory, ShardIndex, ShardLook,
    ShardMember, ShardOrder, ShardPage, ShardPlace, ShardQuotaUsage, ShardRange, ShardRecovery, ShardReport,
    ShardStatistics, ShardStatus, ShardSwap, ShardVersion, ShardView, SlowRequest, SnapshotBegin,
    SnapshotChunk, SnapshotClose, SnapshotCloseReply, SnapshotCoverage, SnapshotGet, SnapshotGetReply,
    SnapshotItem, SnapshotOpen, SnapshotOpenReply, SnapshotPart, SnapshotQuery, SnapshotReply, SortBudget,
    Stages, StorageStatus, TraceStep, Transact, TransactReply, TransactionDecision, TransactionId,
    TransactionPart, TransactionState, TransactionStep, TransactionStepReply, Transfer, TransferProgress,
    TransferReply, UpdateJobs, UpdateJobsReply, Verify, VerifyIndex, VerifyIndexReply, VerifyReply,
    VersionList, Wait, WaitStart, WaitStarts, Watch, WatchReply, WriteReply, change_queue, cluster_change,
    cluster_trial, condition, expiry, filter, gossip, hash_tag_report, json_scalar, key_outcome,
    meta_command, meta_job, meta_rebuild_index, meta_start_change, meta_start_transfer, node_order,
    operation, queue_partition, raft_message, shard_order, transaction_step, transfer, watch,
};
pub use krita_proto::released::v1::{
    Moment as TakeSnapshot, MomentReply as TakeSnapshotReply, NodeOrder as NodeCommand,
    NodeOrderReply as NodeCommandReply, OrderOutcome as CommandOutcome, Settle as Resolve,
    SettleReply as ResolveReply, ShardOrder as ShardCommand,
};

/// Aliases for the fields of a [`TakeSnapshotReply`].
pub trait TakeSnapshotReplyExt {
    /// The number of the node that pins each ring part's view: the field `held_by`.
    fn holders(&self) -> &[u32];

    /// The snapshot's maximum lifetime in milliseconds: the field `life_ms`.
    fn lifetime_ms(&self) -> u32;
}

impl TakeSnapshotReplyExt for TakeSnapshotReply {
    fn holders(&self) -> &[u32] {
        &self.held_by
    }

    fn lifetime_ms(&self) -> u32 {
        self.life_ms
    }
}

/// An alias for a field of the messages that refer to one shard's view in a snapshot.
pub trait ViewExt {
    /// The number of the node that pins the view: the field `held_by`.
    fn holder(&self) -> u32;
}

impl ViewExt for SnapshotPart {
    fn holder(&self) -> u32 {
        self.held_by
    }
}

impl ViewExt for Scan {
    fn holder(&self) -> u32 {
        self.held_by
    }
}
