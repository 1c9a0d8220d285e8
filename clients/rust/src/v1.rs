//! The protocol messages that status and admin calls take and return.
//!
//! They gain fields and variants as the protocol grows. Build one with `..Default::default()`, and give each `match` a
//! `_` arm.

pub use krita_proto::v1::{
    ArchiveStatus, ByteSample, ClusterChangeReply, ClusterEvent, ClusterLead, ClusterMerge, ClusterMode,
    ClusterMove, ClusterRebalance, ClusterRestore, ClusterRole, ClusterRotation, ClusterSetting,
    ClusterSplit, ClusterStatusReply, ClusterToken, ClusterTokenRate, ClusterTrial, ClusterWait,
    CompactionStatus, ConfigStatus, Deadline, DiagnosticsRequest, ErasureStep, EventList, GetReply,
    HashRange, HotKey, JwtBinding, JwtClaim, LeaderZones, ListLocksReply, LockInfo, LockKind, LogRecord,
    Member, MemberRole, MetaArchive, MetaArchiveProgress, MetaChange, MetaChangeRecord, MetaEvents, MetaFeed,
    MetaGrant, MetaIndex, MetaJob, MetaJoin, MetaMember, MetaNode, MetaPastTransfer, MetaPreviousSecret,
    MetaProcess, MetaQuota, MetaRangeDeletion, MetaRestore, MetaRole, MetaSetQuota, MetaSettingValue,
    MetaShard, MetaSnapshot, MetaStandby, MetaToken, MetaTombstone, MetaTransfer, MetaTransferReason,
    MetricsInterval, NamedValue, NodeAddresses, NodeCompact, NodeCondition, NodeDiagnostics, NodeErase,
    NodeIdentity, NodeSighting, NodeStatusReply, OperationCheckRange, OperationResult, OrderOutcome,
    OversizedTag, PeerProblem, PeerStatus, PurgeScope, PurgedShard, QueueCounts, QueueInfo, QueueJobState,
    QueueSettings, RateActivity, RateGrant, RateReport, RateUsage, RepairSource, ReplicaHash, ScanItem,
    ServedBy, ShardLook, ShardMember, ShardOrder, ShardPlace, ShardRange, ShardRecovery, ShardStatistics,
    ShardStatus, ShardSwap, ShardView, SlowRequest, SpaceRange, Stages, StorageStatus, TraceStep,
    TransferProgress, VerifyReply, WaitStart, WaitStarts, cluster_change, cluster_trial, meta_job,
    node_order, shard_order,
};
