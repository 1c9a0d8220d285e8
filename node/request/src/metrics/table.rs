//! The table of all metrics: name, type, labels and help. Names follow the Prometheus conventions: the units are
//! seconds and bytes, and counters end in `_total`.

/// The Prometheus type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// A value that only increases while the process runs.
    Counter,
    /// A value that can rise and fall.
    Gauge,
    /// A distribution of durations, in the buckets of [`BUCKETS_US`].
    Histogram,
}

/// The upper bounds of the buckets of every histogram, in microseconds.
pub(crate) const BUCKETS_US: [u64; 17] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000,
];

/// One metric.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Metric {
    pub name: &'static str,
    pub kind: Kind,
    pub labels: &'static [&'static str],
    pub(crate) help: &'static str,
}

/// Generates the enum of metrics and their table from one list.
macro_rules! metrics {
    ($($id:ident, $kind:ident, $name:literal, [$($label:literal),*], $help:literal;)*) => {
        /// The metrics, in the order of the table.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Id {
            $($id,)*
        }

        /// The name, type, labels and help text of every metric.
        pub(crate) const METRICS: &[Metric] = &[
            $(Metric { name: $name, kind: Kind::$kind, labels: &[$($label),*], help: $help },)*
        ];

        impl Id {
            /// All metrics, in the order of the table.
            pub const ALL: &[Self] = &[$(Self::$id,)*];
        }
    };
}

#[rustfmt::skip]
metrics! {
    Requests, Counter, "krita_requests_total", ["operation", "door", "code"],
        "Data requests completed. code is OK or the error name. door is the front end: http (REST and gRPC, once per request), \
         native (once per attempt and shard) or peer (forwarded by another node, which also counts it).";
    RequestTimes, Histogram, "krita_request_duration_seconds", ["operation"],
        "Latency of the requests of this node's clients, from arrival to response, including the node's retries.";
    WriteStageTimes, Histogram, "krita_write_stage_duration_seconds", ["stage"], "Write latency by stage, measured on the shard's leader.";
    ReadStageTimes, Histogram, "krita_read_stage_duration_seconds", ["stage"], "Read latency by stage, measured on the shard's leader.";
    RequestsInFlight, Gauge, "krita_requests_in_flight", [], "Data requests in progress.";
    LongPolls, Gauge, "krita_long_polls", ["operation"], "Open long polls of this node's clients. operation is wait, acquire, watch or receive.";
    LongPollsEnded, Counter, "krita_long_polls_completed_total", ["operation", "code"], "Long polls completed. code is OK or the error name.";
    AdmissionWaiting, Gauge, "krita_admission_waiting_requests", ["core"],
        "Requests that are waiting for admission.";
    AdmissionWindow, Gauge, "krita_admission_window_units", ["core"],
        "How much work the core admits at a time. A small put is one unit.";
    AdmissionInFlight, Gauge, "krita_admission_in_flight_units", ["core"],
        "Admitted work that has not ended.";
    AdmissionWaited, Counter, "krita_admission_wait_seconds_total", [],
        "Time that admitted requests have waited for admission.";
    OverloadRejections, Counter, "krita_overload_rejections_total", ["resource"],
        "Requests rejected under overload, by the limiting resource.";
    OverloadedCores, Gauge, "krita_overloaded_cores", ["resource", "token"],
        "Cores that have rejected or delayed requests in the last 5 s, by the limiting resource and the token that demands it.";
    TokenRateLimit, Gauge, "krita_token_rate_limit", ["token"], "The token's rate in request units per second, for the whole cluster.";
    TokenRateUnits, Counter, "krita_token_rate_units_total", ["token"], "Request units that this node has charged to a token with a rate.";
    TokenRateRejections, Counter, "krita_token_rate_rejections_total", ["token"],
        "Requests that this node has rejected, and pages of streams that it has delayed, because their token exceeded its rate.";
    QueryKeysExamined, Counter, "krita_query_keys_examined_total", ["access"],
        "Keys and index entries that this node's replicas examined for queries. access is index or scan.";
    QueryMatches, Counter, "krita_query_matches_total", [], "Keys among those examined that matched their query.";
    ConsistentReads, Counter, "krita_consistent_reads_total", ["by"],
        "Reads of several keys at one point in time that this node coordinated. by is first_attempt, later_attempt \
         or snapshot.";
    SnapshotsPartial, Counter, "krita_snapshots_partial_total", [],
        "Snapshots that this node took without the keys of some shard, because the shard was unavailable.";
    SnapshotRetries, Counter, "krita_snapshot_retries_total", [],
        "Attempts of this node to take a snapshot that failed after they had begun to delay writes.";
    SnapshotHoldsExpired, Counter, "krita_snapshot_holds_expired_total", [],
        "Times that a shard on this node delayed its writes for a snapshot until the time limit, because the coordinator did not respond.";
    RangeDeletedKeys, Counter, "krita_range_deleted_keys_total", [], "Keys deleted by the range deletes that this node served.";
    WatchChanges, Counter, "krita_watch_changes_total", [], "Changes delivered to watchers, counted once per watcher.";
    WatchChangesFiltered, Counter, "krita_watch_changes_filtered_total", [],
        "Changes that a watcher's filter left out, counted once per watcher.";
    WatchCatchUpReads, Counter, "krita_watch_catch_up_reads_total", [],
        "Pages of history read for watchers that were behind the buffer of recent changes.";
    WatchTails, Gauge, "krita_watch_tails", [], "Key ranges that this node follows for its watchers.";
    WatchTailsPaused, Gauge, "krita_watch_tails_paused", [], "Followed key ranges that are paused because a shard is unavailable.";
    WatchBufferBytes, Gauge, "krita_watch_buffer_bytes", [], "Memory used to buffer recent changes for watchers.";
    TransactionCommits, Counter, "krita_transaction_commits_total", [], "Transactions that this node coordinated and committed.";
    TransactionAborts, Counter, "krita_transaction_aborts_total", ["cause"],
        "Transaction attempts that did not commit. cause is condition (a read was outdated, or a condition or add failed), \
         conflict (a lock was not granted in time), wounded (aborted by another request) or unavailable.";
    TransactionShards, Counter, "krita_transaction_shards_total", [],
        "Sum of the shards of all committed transactions. Divided by the commits, it is 1 if each stays in one hash tag.";
    TransactionRetries, Counter, "krita_transaction_retries_total", [],
        "Transaction attempts that the coordinator repeated. Retries by clients are not included.";
    LockWaits, Counter, "krita_lock_waits_total", [], "Writes, transactions and reads for update that had to wait for a lock.";
    LockWaitTime, Counter, "krita_lock_wait_seconds_total", [], "Total duration of the lock waits that have ended.";
    LockWaiters, Gauge, "krita_lock_waiters", [], "Requests that are waiting for a lock.";
    OldestLockAge, Gauge, "krita_oldest_lock_age_seconds", ["core"],
        "Age of the oldest lock of a prepared transaction on the shards that the core leads.";
    PatchRetries, Counter, "krita_patch_retries_total", [], "Times the leader resolved a patch again because its key had changed or was locked.";
    IndexBytes, Gauge, "krita_secondary_index_bytes", [], "Approximate size of the secondary indexes of this node's replicas.";
    IndexesBuilding, Gauge, "krita_secondary_indexes_building", [],
        "Secondary indexes that are being built, summed over the shards that this node leads.";
    IndexKeysBuilt, Counter, "krita_secondary_index_keys_built_total", [], "Keys that this node has examined to build secondary indexes.";
    IndexEntriesRemoved, Counter, "krita_secondary_index_entries_removed_total", [],
        "Stale entries of secondary indexes that this node's sweeps have removed.";
    IndexSweeps, Counter, "krita_secondary_index_sweeps_total", [],
        "Sweeps of a shard's secondary indexes for stale entries.";
    UniqueViolations, Counter, "krita_unique_violations_total", [], "Writes for which this node has found a value of a unique index taken.";
    UniqueClaimsRegistered, Counter, "krita_unique_claims_registered_total", [],
        "Claims on values of unique indexes that were stored on the shards that this node leads.";
    UniqueClaimsRemoved, Counter, "krita_unique_claims_removed_total", [],
        "Obsolete claims on values of unique indexes that were removed from the shards that this node leads.";
    UniqueIndexesFailed, Gauge, "krita_unique_indexes_failed", [],
        "Unique indexes whose build has failed, summed over the shards that this node leads.";
    TransferKeys, Counter, "krita_transfer_sent_keys_total", [],
        "Keys that this node has sent to another shard in splits and merges.";
    TransferBytes, Counter, "krita_transfer_sent_bytes_total", [],
        "Bytes that this node has sent to another shard in splits and merges.";
    TransferKeysPurged, Counter, "krita_transfer_purged_keys_total", [],
        "Estimated keys of other shards that were deleted after a split or a cancelled merge, on the shards that this node leads.";
    TransferBackoffs, Counter, "krita_transfer_backoffs_total", [],
        "Attempts to hand over a hash range that ended because locks remained or the target was unavailable.";
    TransferHandovers, Counter, "krita_transfer_handovers_total", [],
        "Hash ranges that this node has handed over to another shard.";
    TransferPaused, Counter, "krita_transfer_pause_seconds_total", [],
        "Total time for which no shard served those hash ranges.";
    IdempotencyKeys, Counter, "krita_idempotency_keys_total", ["outcome"],
        "Requests with an idempotency key, on the shards that this node leads: the key was new, repeated, \
         reused for a different request, or rejected at a limit or on a full disk.";
    IdempotencyRecords, Gauge, "krita_idempotency_records", [], "Idempotency records on the shards that this node leads.";
    IdempotencyBytes, Gauge, "krita_idempotency_bytes", [], "Estimated size of the idempotency records of all replicas on this node.";
    IdempotencyLimitUsed, Gauge, "krita_idempotency_limit_used_ratio", ["core", "limit"],
        "How near the fullest token is to a limit for idempotency keys, on the shards that the core leads: the setting \
         idempotency_records_max, or its share of the disk. At 1, its new keys are rejected.";
    IdempotencySwept, Counter, "krita_idempotency_swept_records_total", [],
        "Idempotency records that were deleted after they expired or moved, on the shards that this node leads.";
    ExpiredKeys, Counter, "krita_expired_keys_total", [],
        "Keys with a TTL that were deleted after their deadline, on the shards that this node leads.";
    ExpiredLeases, Counter, "krita_expired_leases_total", [], "Leases that ended because they were not renewed, on the shards that this node leads.";
    ExpiryLag, Gauge, "krita_expiry_lag_seconds", ["core"],
        "Time since the deadline of the oldest expired key that the core has yet to delete. \
         Such keys use disk space, but are not readable.";
    ExpiryReadWaits, Counter, "krita_expiry_read_waits_total", [], "Reads that waited for a log entry or a lock because a key had just expired.";
    QueueJobs, Gauge, "krita_queue_jobs", ["queue", "state"],
        "Jobs in the partitions that this node leads; sum over the nodes. state is ready, delayed, blocked, in_flight or dead. \
         Each core names its 50 largest queues, and adds up the others under an empty name.";
    QueueOldestAge, Gauge, "krita_queue_oldest_ready_age_seconds", ["queue", "core"],
        "Time for which the oldest ready job has been ready, in the partitions that the core leads. Take the maximum.";
    QueueEvents, Counter, "krita_queue_job_events_total", ["event"],
        "What happened to jobs in the partitions that this node leads: sent, deduplicated, delivered, nacked, timed_out or dead_lettered.";
    Connections, Gauge, "krita_connections", ["core"], "Open connections, including those between nodes.";
    ConnectionsAccepted, Counter, "krita_connections_accepted_total", [],
        "Connections accepted. A connection that moves to another core is counted twice.";
    ConnectionsRefused, Counter, "krita_connections_refused_total", [], "Connections closed immediately because of a connection limit.";
    ClientLimits, Counter, "krita_client_limits_total", ["limit"], "Times a client was rejected or throttled, by the limit that it reached.";
    ConnectionsMax, Gauge, "krita_client_connections_max", [],
        "Client connection limit, from connections_max, memory_bytes and the open file limit. With HTTP/2 or gRPC, as few as a fifth may fit \
         the memory.";
    OversizedTags, Gauge, "krita_oversized_tags", ["limit"], "Hash tags above shard_bytes_max or shard_load_max on shards that this node leads.";
    HandshakesFailed, Counter, "krita_handshakes_failed_total", ["cause"], "Connections rejected during the handshake, by cause.";
    InFlightBytes, Gauge, "krita_in_flight_bytes", ["kind"], "Memory reserved for requests, responses, scan pages and replication traffic in flight.";
    InFlightLimit, Gauge, "krita_in_flight_limit_bytes", [], "Memory budget for requests and responses in flight, summed over all cores.";
    InFlightWaiting, Gauge, "krita_in_flight_waiting_requests", [], "Requests and responses that are waiting for memory.";
    InFlightRejected, Counter, "krita_in_flight_rejections_total", [], "Requests and responses rejected because the memory budget was full.";
    PoolBytes, Gauge, "krita_memory_pool_bytes", ["pool"], "Working memory in use, by pool.";
    PoolLimit, Gauge, "krita_memory_pool_limit_bytes", [], "Memory that the pools share, summed over all cores.";
    ReplicationBytes, Gauge, "krita_replication_memory_bytes", ["kind"],
        "Raft entries in memory: proposed or received and not yet written, cached, or sent and not yet acknowledged.";
    ReplicationPauses, Counter, "krita_replication_pauses_total", [],
        "Times that a follower stopped accepting entries because too many were waiting for its disk.";
    ScanViewsEvicted, Counter, "krita_scan_views_evicted_total", [], "Views of snapshots evicted by a limit or for disk space.";
    AuditDropped, Counter, "krita_audit_records_dropped_total", [], "Audit log records dropped.";
    AuditFailing, Gauge, "krita_audit_failing", [], "1 while the audit log cannot be written, or is far behind.";
    SafeguardEnabled, Gauge, "krita_safeguard_enabled", ["safeguard"],
        "1 if the node has `encryption`, an `audit_log`, `audit_writes` or `audit_reads`.";
    SpansExported, Counter, "krita_trace_spans_exported_total", [], "Spans that the OpenTelemetry collector has accepted.";
    SpansDropped, Counter, "krita_trace_spans_dropped_total", [], "Spans dropped because the collector was unreachable or slow, or rejected them.";
    TracesSkipped, Counter, "krita_trace_requests_skipped_total", [], "Sampled requests not traced because of trace_requests_per_second_max.";
    JwtVerifications, Counter, "krita_jwt_verifications_total", [], "Signature checks of JWTs that were not cached.";
    JwtRejections, Counter, "krita_jwt_rejections_total", [], "Connections and HTTP requests whose JWT was rejected.";
    JwtIssuersFailing, Gauge, "krita_jwt_issuers_failing", [], "Issuers of JWTs whose keys this node cannot refresh.";
    ConfigurationRefused, Gauge, "krita_configuration_refused", [],
        "1 while changed configuration or certificate files are invalid and the node keeps using the previous ones.";
    Shards, Gauge, "krita_shards", ["role"], "Replicas on this node, by Raft role.";
    ShardsWithoutLeader, Gauge, "krita_shards_without_leader", [], "Replicas on this node that have no known leader.";
    ShardsUnderReplicated, Gauge, "krita_shards_under_replicated", [], "Shards led by this node that have fewer up-to-date replicas than configured.";
    ShardsSuspect, Gauge, "krita_shards_suspect", [], "Replicas that may have lost acknowledged writes and are waiting for repair.";
    ShardsStopped, Gauge, "krita_shards_stopped", [], "Replicas that have stopped because of an unrecoverable error.";
    ReplicaStalled, Gauge, "krita_replica_stalled", ["shard", "waits_for"],
        "1 for each replica on this node that makes no progress. waits_for is read, checkpoint, repair, log_write or entry.";
    RaftTerms, Gauge, "krita_raft_terms", [], "Sum of the Raft terms of all replicas on this node. It increases with every election.";
    RaftUncommitted, Gauge, "krita_raft_uncommitted_entries", [], "Raft log entries that are not committed yet.";
    RaftUnreplicated, Gauge, "krita_raft_unreplicated_entries", [],
        "Committed entries that followers of this node's leaders lack. If it keeps rising, a node is slow or down.";
    RaftUnapplied, Gauge, "krita_raft_unapplied_entries", [], "Raft log entries that are committed but not applied yet.";
    ReadsFallenBack, Counter, "krita_reads_without_quorum_total", [],
        "Possibly stale reads served by a single replica because no leader confirmed them (read_fallback).";
    ScanViews, Gauge, "krita_scan_views", [], "Shard views pinned by snapshots, also those of long reads.";
    RaftMessages, Counter, "krita_raft_messages_total", ["direction"], "Raft messages sent to and received from other nodes.";
    LogWrites, Counter, "krita_log_writes_total", [], "Batches written and flushed to the log.";
    LogBytes, Counter, "krita_log_written_bytes_total", [], "Bytes written to the log, including padding.";
    LogPadding, Counter, "krita_log_padding_bytes_total", [],
        "Bytes that pad log batches to whole 4 KiB blocks. A faster disk gets smaller batches, and so more padding.";
    LogZeroed, Counter, "krita_log_zeroed_bytes_total", [], "Bytes of zeros written to preallocate new log segments.";
    LogWriteTimes, Histogram, "krita_log_write_duration_seconds", [],
        "Time to write and flush a log batch, including any wait for disk space, but not throttling.";
    LogThrottled, Counter, "krita_log_throttled_seconds_total", ["cause"],
        "Time for which the logs delayed writes so that maintenance could catch up. \
         cause is memtables, runs or garbage.";
    MaintenanceBacklog, Gauge, "krita_maintenance_backlog", ["core", "cause"],
        "How far maintenance lags; 0 if it keeps up. Above 1, memtables, runs and garbage throttle writes. \
         expiry, idempotency and transfers only raise the share.";
    MaintenanceShare, Gauge, "krita_maintenance_share", ["core"],
        "CPU weight of maintenance on a busy core, from 100 to 1900. Requests have 1000.";
    LogQueue, Gauge, "krita_log_queue_bytes", [], "Bytes waiting in the log's write queue.";
    LogSegments, Gauge, "krita_log_segments", ["state"], "Log segment files, by state: used, spare (preallocated) or evacuated (garbage-collected).";
    LogSegmentsRecycled, Counter, "krita_log_segments_recycled_total", [], "Log segments reused.";
    LogDead, Gauge, "krita_log_dead_bytes", [], "Lower bound of the log bytes that hold no live data.";
    Checkpoints, Counter, "krita_checkpoints_total", [], "Checkpoints completed.";
    ReplayEntries, Gauge, "krita_replay_entries", [], "Log entries applied since the last checkpoints, which a restart would replay.";
    Tombstones, Gauge, "krita_index_tombstones", [], "Tombstones in memtables and sorted runs.";
    TombstonesSkipped, Counter, "krita_index_tombstones_skipped_total", [], "Tombstones that scans have skipped.";
    KeysWritten, Counter, "krita_keys_written_total", [],
        "Keys that this node's replicas have put or deleted, including index entries, deadlines and history.";
    ManifestFrames, Counter, "krita_manifest_frames_total", [], "Frames appended to manifest files.";
    IndexRuns, Gauge, "krita_index_runs", [], "Sorted runs (SSTables) in the indexes.";
    IndexRunBytes, Gauge, "krita_index_run_bytes", [], "Size of the sorted runs on disk.";
    IndexRunPlainBytes, Gauge, "krita_index_run_uncompressed_bytes", [], "Size of the sorted runs before compression.";
    MigrationPendingBytes, Gauge, "krita_migration_pending_bytes", [], "Stored data that has yet to be converted to the current disk format.";
    LogRetainedBytes, Gauge, "krita_log_retained_bytes", [], "Log space that is retained for replicas that lag or are down.";
    IndexWritten, Counter, "krita_index_written_bytes_total", [], "Bytes written to sorted runs by checkpoints, merges and Raft snapshots.";
    IndexMerges, Counter, "krita_index_merges_total", [], "Merges (compactions) of sorted runs.";
    IndexMemory, Gauge, "krita_index_memory_bytes", ["part"], "Memory used by the indexes, by part: memtables, filters or block_indexes.";
    BlockCacheBytes, Gauge, "krita_block_cache_bytes", [], "Bytes in the index block cache.";
    BlockCacheRequests, Counter, "krita_block_cache_requests_total", ["result"], "Index block cache lookups, by result: hit or miss.";
    ValueCacheBytes, Gauge, "krita_value_cache_bytes", [], "Bytes in the value cache.";
    ValueCacheRequests, Counter, "krita_value_cache_requests_total", ["result"], "Value cache lookups, by result: hit or miss.";
    CompactedSegments, Counter, "krita_compaction_segments_total", [], "Log segments garbage-collected by moving out their live values.";
    CompactedValues, Counter, "krita_compaction_values_total", [], "Live values moved by log garbage collection.";
    CompactedBytes, Counter, "krita_compaction_moved_bytes_total", [], "Bytes of live values moved by log garbage collection.";
    ErasureCores, Gauge, "krita_erasure_active_cores", [], "Cores that are working on `kritactl compact --erase`.";
    ErasureLogs, Counter, "krita_erasure_logs_total", [], "Logs in which an erasure has replaced every file.";
    ErasureProblems, Counter, "krita_erasure_problems_total", [], "Obstacles and interruptions that erasures met.";
    ScrubBytes, Counter, "krita_scrub_read_bytes_total", [], "Bytes read and verified by the scrubber.";
    ScrubPasses, Counter, "krita_scrub_passes_total", [], "Completed scrub passes, counted per log.";
    Damages, Counter, "krita_storage_damages_total", [], "Corruptions detected by scrubbing or by reads.";
    Repaired, Counter, "krita_storage_values_repaired_total", [], "Corrupt values repaired from another replica.";
    RangesRepaired, Counter, "krita_storage_ranges_repaired_total", [],
        "Key ranges of corrupt blocks repaired from another replica.";
    RangeRepairBytes, Counter, "krita_storage_range_repair_bytes_total", [],
        "Bytes sent and received for the copies of those ranges.";
    LostRanges, Gauge, "krita_storage_lost_ranges", [],
        "Key ranges of bad blocks that no replica can repair.";
    Divergences, Counter, "krita_storage_divergences_total", [], "Times the replicas of a shard were found to differ.";
    HistoryBytes, Gauge, "krita_history_bytes", [], "Size of the changes that this node's replicas retain for watches.";
    HistoryAge, Gauge, "krita_history_age_seconds", ["core"], "Age of the oldest changes that the core's replicas retain for watches.";
    HistoryRecordings, Gauge, "krita_history_recordings", [], "Key ranges whose changes are being recorded, summed over this node's replicas.";
    HistorySpaceTrims, Counter, "krita_history_space_trims_total", [],
        "Times a shard led by this node dropped changes because its history exceeded history_disk_percent.";
    DiskFree, Gauge, "krita_disk_free_bytes", [], "Free space on the file system of the data directory.";
    DiskFull, Gauge, "krita_disk_full", [], "1 while puts are rejected because the disk is full.";
    TasksFailing, Gauge, "krita_background_tasks_failing", [],
        "Background tasks, such as the checkpoints of a shard, that have kept failing for at least 10 s. kritactl status names them.";
    PeerConnected, Gauge, "krita_peer_connected", ["peer"], "1 while this node is connected to the peer.";
    PeerConnections, Counter, "krita_peer_connections_total", ["peer"], "Connections opened to the peer, summed over all cores.";
    PeerBurstsDropped, Counter, "krita_peer_bursts_dropped_total", ["peer"],
        "Batches of Raft messages dropped because the connection to the peer was down or its queue was full.";
    PeerRoundTrip, Gauge, "krita_peer_round_trip_seconds", ["peer"],
        "The round trip to the peer, without the time in queues.";
    PeerLinks, Gauge, "krita_peer_links", ["kind"],
        "Connected links from this node's cores to other nodes: kept (for Raft groups) or on_demand (for requests; closed when idle).";
    PeerDetours, Gauge, "krita_peer_detours", [],
        "Links from this node's cores that pass through a third node, because the direct path is broken or slow.";
    NodeImpaired, Gauge, "krita_node_impaired", [],
        "1 while this node avoids leading shards, because it is much slower than the others or has a hung core.";
    PeerKeepAlives, Counter, "krita_peer_keep_alives_total", [], "Keep-alives sent on kept links.";
    PeerRequestsRelayed, Counter, "krita_peer_requests_relayed_total", [],
        "Requests sent to a core of another node that had to pass them to the core that serves them.";
    CoreBusy, Counter, "krita_core_busy_seconds_total", ["core"], "Time the core's executor spent running tasks.";
    CoreTasks, Counter, "krita_core_task_polls_total", ["core"], "Task polls by the core's executor.";
    CoreWork, Counter, "krita_core_work_total", ["core", "kind"],
        "Work done. Kinds: round (a poll for I/O), send, entry (applied to a replica), key (changed by an entry).";
    CoreResponsive, Gauge, "krita_core_responsive", ["core"],
        "1 if the core responded to this scrape within a second. Otherwise the scrape repeats the core's last values.";
    CoreStalls, Counter, "krita_core_stalls_total", ["core"], "Times the core did not respond to its watchdog in time.";
    CoreStallLongest, Gauge, "krita_core_stall_longest_seconds", ["core"], "Longest time the core did not respond to its watchdog.";
    Cores, Gauge, "krita_cores", [], "CPU cores used by this node.";
    Uptime, Gauge, "krita_uptime_seconds", [], "Time since this node started.";
    Serving, Gauge, "krita_node_serving", [], "1 once this node has formed or joined a cluster and opened its logs.";
    EncryptionDataKey, Gauge, "krita_encryption_data_key", [],
        "Number of the data key that encrypts new files, or 0 if encryption at rest is off.";
    MasterKeyUnusable, Gauge, "krita_encryption_key_unusable", [],
        "1 while the configured master key might not open the node's data at its next start.";
    EncryptionRemaining, Gauge, "krita_encryption_remaining_bytes", ["state"],
        "Size of the files without the current data key: `plaintext` or `old_key`. 0 if encryption at rest is off.";
    LeaderLease, Gauge, "krita_leader_lease_enabled", [], "1 if this node's leaders serve reads under a lease; 0 if a quorum confirms every read.";
    IoBackendInfo, Gauge, "krita_io_backend_info", ["backend", "reason"], "Always 1. The labels hold the node's I/O backend and why it was chosen.";
    BuildInfo, Gauge, "krita_build_info", ["version"], "Always 1. The label holds the node's release and commit.";
    NodeInfo, Gauge, "krita_node_info", ["cluster", "node"], "Always 1. The labels hold the cluster name and the node name.";
    MemoryLimit, Gauge, "krita_memory_limit_bytes", [],
        "The setting memory_bytes. By default, the machine's total, or the cgroup limit if that is lower.";
    ProcessCpu, Counter, "process_cpu_seconds_total", [], "User and system CPU time of the process.";
    ProcessMemory, Gauge, "process_resident_memory_bytes", [], "Resident memory of the process.";
    ProcessVirtual, Gauge, "process_virtual_memory_bytes", [], "Virtual memory of the process.";
    ProcessFiles, Gauge, "process_open_fds", [], "Open file descriptors of the process.";
    ProcessFilesMax, Gauge, "process_max_fds", [], "Maximum number of open file descriptors.";
    ProcessStart, Gauge, "process_start_time_seconds", [], "Start time of the process, as a Unix timestamp.";
    ClockOffset, Gauge, "krita_clock_offset_seconds", [], "Offset of this node's wall clock from the cluster's median. Positive means ahead.";
    CertificateExpiry, Gauge, "krita_certificate_expiry_timestamp_seconds", [],
        "Earliest expiry time in this node's certificate chain, as a Unix timestamp.";
    QuotaUsed, Gauge, "krita_quota_used_bytes", ["prefix"],
        "Bytes of keys and values under a prefix with a storage quota. Every node reports it; take the maximum.";
    QuotaLimit, Gauge, "krita_quota_limit_bytes", ["prefix"], "Limit of the storage quota. Puts are rejected while the usage is at least this.";
    ClusterWait, Gauge, "krita_cluster_wait_seconds", ["kind"],
        "How long the oldest wait of this kind has lasted; absent if there is none. Take the maximum of all nodes.";
    LastBackup, Gauge, "krita_last_backup_timestamp_seconds", [], "Unix time at which the last backup of the cluster completed; 0 if none has.";
    ClusterMode, Gauge, "krita_cluster_mode", [], "0 for a primary, 1 if demoted, 2 for a standby that is loading, 3 for one that is following.";
    ProtectionLost, Gauge, "krita_protection_lost", ["reason"],
        "1 while the site does not protect the data for this reason, which kritactl status explains.";
    StandbyLag, Gauge, "krita_standby_lag_seconds", [], "Age of a standby's data; 0 for any other cluster.";
    RecoveryPointAge, Gauge, "krita_recovery_point_age_seconds", [], "Age of the last restorable time, or of the archiver; 0 if disabled.";
    LastArchiveGap, Gauge, "krita_last_archive_gap_timestamp_seconds", [], "Unix time at which continuous backup last lost changes; 0 if it has not.";
    ShardLeader, Gauge, "krita_shard_leader", ["shard"], "1 if this node leads the shard. Only with detail=shards.";
    ShardTerm, Gauge, "krita_shard_term", ["shard"], "Raft term of the shard's replica on this node. Only with detail=shards.";
    ShardCommit, Gauge, "krita_shard_commit_index", ["shard"], "Commit index of the shard's replica on this node. Only with detail=shards.";
    ShardApplied, Gauge, "krita_shard_applied_index", ["shard"], "Applied index of the shard's replica on this node. Only with detail=shards.";
    ShardKeys, Gauge, "krita_shard_keys", ["shard"], "Estimated number of keys in the shard. Only with detail=shards.";
    ShardBytes, Gauge, "krita_shard_bytes", ["shard"], "Estimated size of the replica's data and idempotency records. Only with detail=shards.";
    ShardLoad, Gauge, "krita_shard_requests_per_second", ["shard"],
        "Recent reads and writes per second of the shard's replica on this node. Only with detail=shards.";
}

impl Id {
    /// The metric's row in the table.
    pub(crate) fn metric(self) -> &'static Metric {
        &METRICS[self as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_names_follow_the_prometheus_conventions() {
        // In OpenMetrics, these suffixes are not part of a family's name.
        let family = |metric: &Metric| metric.name.trim_end_matches("_total").trim_end_matches("_info");
        let mut names: Vec<&str> = METRICS.iter().map(family).collect();
        for Metric { name, kind, labels, help } in METRICS {
            let is_word = |text: &str| text.chars().all(|c| c.is_ascii_lowercase() || c == '_');
            assert!(is_word(name) && labels.iter().all(|label| is_word(label)), "{name}");
            assert!(name.starts_with("krita_") || name.starts_with("process_"), "{name}");
            assert_eq!(name.ends_with("_total"), *kind == Kind::Counter, "{name}");
            assert!(*kind != Kind::Histogram || name.ends_with("_duration_seconds"), "{name}");
            assert!(help.ends_with('.') && !help.contains(['\n', '\\', '"']), "{name}: {help}");
            assert!(!labels.contains(&"le"), "{name}");
        }
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), METRICS.len());
        assert!(BUCKETS_US.windows(2).all(|pair| pair[0] < pair[1]));
        for (index, id) in Id::ALL.iter().enumerate() {
            assert_eq!(*id as usize, index);
        }
    }
}
