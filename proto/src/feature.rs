//! Feature versions, which make rolling upgrades safe.
//!
//! A cluster has one feature version, which rises only when every member supports the next one. Anything that an older
//! release cannot read or execute is a [`Feature`], and must not be used before the cluster has reached its version.
//! Version 1 is the base: members, the shard map, settings and jobs.
//!
//! A version itself is a plain `u32`, because a peer may report one that this release does not know.

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident = $version:literal,)*) => {
        /// A capability that every member must support before any member uses it.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[non_exhaustive]
        pub enum Feature {
            $($(#[$doc])* #[doc = concat!("\n\nFeature version ", $version, ".")] $name,)*
        }

        impl Feature {
            /// All features, in the order of their versions.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The feature version from which a cluster has this feature.
            #[inline]
            pub const fn version(self) -> u32 {
                match self {
                    $(Self::$name => $version,)*
                }
            }
        }
    };
}

// Never change the version of a released feature. Add a new feature at the end, with a version that no release has
// used.
features! {
    /// Roles and tokens.
    AccessControl = 2,
    /// A full session table evicts idle sessions.
    SessionEviction = 3,
    /// Tokens have their own grants, expire and can be rotated. Monitoring is a permission.
    TokenTerms = 4,
    /// Cross-shard transactions, and settling a write whose outcome is unknown.
    Transactions = 5,
    /// A job ends if the node for its new replica has been lost, so that the replica can never be added.
    OrphanedJobs = 5,
    /// Shards can be frozen for a cluster-wide snapshot.
    Snapshots = 6,
    /// Runs store small values inline, with their keys.
    InlineValues = 7,
    /// A session stores the digest of a write with its outcome.
    WriteDigests = 7,
    /// Transactions check the ranges that they have scanned.
    RangeChecks = 7,
    /// A session stores the digest of a transaction with its outcome.
    TransactionDigests = 8,
    /// Several previous secrets of a token can be valid.
    SeveralPreviousSecrets = 9,
    /// A scan can be marked as resumed from a cursor that has no applied index.
    ResumedScans = 9,
    /// Key versions come from a clock instead of the log index.
    ClockVersions = 10,
    /// The cluster records the time of its last backup.
    BackupTime = 10,
    /// Every node exports and restores tokens, so a backup can include the metadata.
    MetadataBackups = 10,
    /// Atomic adds, reads for update and lock listing.
    Contention = 11,
    /// Deadlines, leases, key spaces (disk format 5) and waiting for a key.
    Expiry = 12,
    /// Change history, watches and feeds.
    Watch = 13,
    /// Queries, range deletes, patches and secondary indexes.
    Queries = 14,
    /// Splits and merges of shards, and idempotency keys.
    Sharding = 15,
    /// Lease checkpoints, and imports with remaining TTLs.
    LeaseClock = 16,
    /// A key range stays recorded for the full retention period after its last watcher leaves.
    RecordingRetention = 16,
    /// When a shard takes over a hash range, it combines the recording periods of its change history instead of
    /// accumulating them.
    FlatPeriods = 16,
    /// Idempotency records are counted by token.
    TokenTags = 16,
    /// A condition can exclude a version or list several, and an add can have a condition.
    ExtendedConditions = 16,
    /// A failed transfer stores its reason.
    TransferFailures = 16,
    /// Forwarded `Wait` long polls do not count toward the limit on requests in flight between two nodes.
    UncountedWaits = 16,
    /// Keys can be placed by their hash tags, and a shard stores its placement.
    HashTags = 17,
    /// A core reads the change history of all shards of another node through one long poll.
    HistoryRelay = 17,
    /// A batch can contain keys of several slices of one shard, and parts that share one log entry.
    ShardBatches = 17,
    /// Bundles, queries that each node merges for its own shards, and a byte limit for the page of a scan.
    NodeFanOut = 17,
    /// Peer links that carry no Raft group are silent, and close when they are idle. A core relays a request to the
    /// core that it names. Nothing is stored, so two nodes use this once their handshake shows that both can.
    IdleLinks = 17,
    /// A snapshot cuts each shard at a version, instead of freezing it.
    SnapshotCuts = 17,
    /// The history of a continuous backup has values of every size, and shard 0 records its recovery point.
    ContinuousBackup = 17,
    /// The setting `balance_cores`, and clusters that are formed with it.
    CoreBalance = 17,
    /// Filters on array elements and on instants.
    RichFilters = 18,
    /// Indexes on several fields and on array elements, whose terms order times by instant.
    CompoundIndexes = 18,
    /// Each shard chooses among the indexes that can serve a query.
    ShardPlanning = 18,
    /// Unique indexes and their claims.
    UniqueIndexes = 18,
    /// Queries return sums, minimums, maximums and averages, by group.
    Aggregates = 18,
    /// Transactions check the queries that they have run.
    QueryChecks = 18,
    /// A patch can set a TTL, increment fields and be part of a transaction.
    ExtendedPatches = 18,
    /// A watch can have a filter, and the history can record previous values.
    WatchFilters = 18,
    /// Queues.
    Queues = 18,
    /// Shard 0 stores the cluster's events, and the start and end times of jobs.
    Events = 19,
    /// Storage quotas on prefixes.
    StorageQuotas = 19,
    /// Request rates of tokens.
    TokenRates = 19,
    /// The leader of a single-key write claims its idempotency key: in the write's own log entry if its shard stores
    /// the claim, and otherwise together with the claims of other writes.
    LeaderClaims = 20,
    /// The adds of concurrent transactions share their keys, on participants too.
    Escrow = 20,
    /// Logs have disk format 6: documents are stored in compressed runs.
    CompressedRuns = 21,
    /// The imports of a split or a merge are compressed in the log.
    CompressedImports = 21,
    /// Each replica removes stale index entries in its checkpoints, and leaders no longer do so through the log.
    CheckpointCleaning = 21,
    /// A range delete can spare queues, and its cursor names those that it has deleted from.
    QueueAwareDeletes = 21,
    /// The counts that reveal an aggregate's skipped values do not count toward its limits.
    SkipCounts = 21,
    /// Jobs can be scheduled, and read, canceled and rescheduled by id. Purges have cursors, and receives can be
    /// withdrawn.
    JobControl = 21,
    /// Roles and tokens can have the backup permission.
    BackupPermission = 21,
    /// Requests between nodes carry a version floor. Nothing is stored, so two nodes use this once their handshake
    /// shows that both can.
    VersionFloors = 21,
    /// Shard 0 records a restore of all keys, and nodes reject applications until it has ended.
    RestoreRecord = 21,
    /// The recovery point can go back, after damage to the archive or the correction of a clock.
    RecoveryPointResets = 21,
    /// A range delete is recorded as an event.
    RangeDeleteEvents = 21,
    /// Idempotency records can be exported and restored, and an archived history has the new ones.
    RecordBackups = 21,
    /// A cluster can be a read-only standby, and its shards can be fenced.
    Standby = 21,
    /// A split seeds its new shard with a Raft snapshot, and one log entry purges all leftovers.
    SeededSplits = 21,
    /// More than 32 coordinators can add to one key at the same time.
    MoreLanes = 21,
    /// A transaction can use escrow although it has ranges, or prepares on its coordinator.
    PreparedEscrow = 21,
    /// An index can be unique within each hash tag.
    UniquePerTag = 21,
    /// A write with an idempotency key can do without its claim.
    WaivedClaims = 21,
    /// A shard records whether all times in an index are spelled in UTC.
    UtcIndexes = 21,
    /// A standby can reserve its mirrored metadata, and its incomplete data, for the follower.
    StandbyGuard = 22,
    /// The setting `leader_zones`.
    LeaderZones = 22,
    /// A node can cancel a request that it has sent to another node.
    CancelRequests = 22,
    /// Leases can be listed for the archive, and copied to a standby, which holds them until its promotion.
    StandbyLeases = 22,
    /// A token can be bound to JWTs.
    JwtBindings = 22,
    /// Roles and tokens can have the create permission.
    CreatePermission = 22,
    /// A rotation can set a token's expiry.
    TokenRenewal = 22,
    /// Logs have disk format 7: runs are cut into files, and Raft snapshots carry the placements of those.
    SlicedRuns = 22,
    /// One log entry deletes all entries of a dropped index, or a span of adjacent keys without listing them.
    RangeTombstones = 22,
    /// An erasure removes the deadline items of deleted keys, and the prefixes from the events of range deletes.
    Erasure = 22,
    /// Shards read for transactions without locks, and the range lock of a query can have a predicate.
    UnlockedReads = 22,
    /// Replicas repair corrupt blocks by key range, and a shard can skip an entry or drop keys that none can read.
    RangeRepair = 22,
    /// A range delete fixes a version bound before it deletes, and its cursors carry that bound.
    BoundedDeletes = 23,
    /// A log can hold copies of the entries that a shard has not applied, so that their segments can be reused.
    CopiedEntries = 23,
    /// A coordinator passes on a participant's lack of capacity, and does not take it for an outage.
    ShedPrepares = 23,
    /// With `balance_cores`, a node with one core adds one shard to the cluster, and not two.
    ShardPerCore = 23,
    /// Shard 0 records the ids of changes, and applies each at most once.
    ChangeIds = 23,
    /// The log entry that commits a prepared transaction does not repeat its values.
    OmittedWrites = 23,
    /// Nodes exchange the steps of transactions in one-way batches.
    StepBatches = 23,
    /// The steps that a shard's leader proposes in one round share a log entry.
    SharedEntries = 23,
    /// Spread counters.
    SpreadCounters = 23,
    /// A coordinator stores the jobs of its transaction on its own shard, if necessary in a local partition. A plain
    /// job stays under its key, and is leased there.
    PlacedJobs = 23,
    /// The settings `require_encryption` and `require_audit`.
    Requirements = 23,
    /// A JWT may match several tokens.
    JwtUnions = 23,
    /// A settle may name its write by a receipt.
    CanceledReceipts = 23,
    /// An index per hash tag has no global entries and needs no claims. It need not be unique.
    TagIndexes = 23,
    /// An aggregate can read whole values, such as counters.
    WholeValues = 23,
    /// Every leader compares the bound of a purge with the commits of jobs, so a range delete can delete queues.
    PurgesByCommit = 24,
    /// Only a lock's own operations change its lease. Range deletes spare leases and queues.
    ProtectedLeases = 24,
    /// All cells of a spread counter expire and are overwritten together.
    WholeCounters = 24,
}

/// The lowest feature version that this release supports.
pub const FEATURE_MIN: u32 = 1;

/// The feature version of the previous release. A node does no data work before its cluster has reached it.
pub const FEATURE_PREVIOUS: u32 = 23;

/// The highest feature version that this release supports: that of the last [`Feature`].
pub const FEATURE_MAX: u32 = Feature::ALL[Feature::ALL.len() - 1].version();

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_are_sorted_by_version_without_gaps() {
        let mut versions: Vec<u32> = Feature::ALL.iter().map(|feature| feature.version()).collect();
        versions.dedup();
        assert_eq!(versions, (FEATURE_MIN + 1..=FEATURE_MAX).collect::<Vec<_>>());
    }
}
