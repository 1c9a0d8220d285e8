# Alerts for a Krita cluster. Add this file to rule_files in prometheus.yml, and scrape /metrics on every node with a
# token that has the monitor permission. Severity "page" needs action now, "ticket" within days.
# krita.rules.test.yml tests each rule.
groups:
  - name: krita
    rules:
      - alert: KritaNodeDown
        expr: up{job="krita"} == 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} is down"
          action: "Start the node. Before you stop any other node, run kritactl node may-stop NODE."

      # Service discovery drops the target of a deleted or pending pod, which then has no series, not even `up`.
      - alert: KritaNoTargets
        expr: absent(up{job="krita"})
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "Prometheus finds no Krita node"
          action: "Start the nodes; on Kubernetes, find out why their pods are missing or pending. If they run, repair the scrape configuration."

      # A node has a series for each other member.
      - alert: KritaNodeMissing
        expr: >-
          max by (job, namespace) (count by (job, namespace, instance) (krita_peer_connected{job="krita"})) + 1
          - count by (job, namespace) (up{job="krita"}) > 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "Prometheus has no target for {{ $value }} of the cluster's members"
          action: "Run kritactl status. Start the nodes that are down, and add the others to the scrape configuration."

      # A scrape that the stalled core itself should serve fails, so the series may have gaps.
      - alert: KritaCoreStalled
        expr: max_over_time(krita_core_responsive[1m]) == 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "Core {{ $labels.core }} of {{ $labels.instance }} does not respond"
          action: "Its connections and replicas make no progress. Check the machine's CPU, swap and kernel log, then restart the node."

      # A node that is slow only while it leads recovers and relapses, so a short gap must not reset the alert.
      - alert: KritaNodeImpaired
        expr: max_over_time(krita_node_impaired[2m]) > 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} is much slower than the other nodes"
          action: "Run kritactl status, which names the slow core or disk. Check the machine's CPU, disk and network. The node leads again by itself once it has recovered."

      # A replica that stalls only while it leads recovers and relapses, so a short gap must not reset the alert.
      - alert: KritaReplicaStalled
        expr: max_over_time(krita_replica_stalled[1m]) > 0
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "Shard {{ $labels.shard }} is stalled on {{ $labels.instance }} (waits for: {{ $labels.waits_for }})"
          action: "Run kritactl status, which names the file or the error, and check that node's disk. Do not stop other nodes. The replica recovers by itself when the fault ends."

      # An intermittent link returns to its direct path from time to time.
      - alert: KritaLinkDetoured
        expr: max_over_time(krita_peer_detours[2m]) > 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} reaches a peer through a third node"
          action: "Run kritactl status, which names the link. Check the firewall, routes, MTU and packet loss between its two nodes. Until then, do not stop the node that relays it."

      - alert: KritaShardWithoutLeader
        expr: krita_shards_without_leader > 0
        for: 30s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has no leader for {{ $value }} of its shards"
          action: "If other nodes report this too, these shards reject writes: start the nodes that are down. If only this node does, it is partitioned from the cluster: run kritactl doctor on it."

      - alert: KritaShardsStopped
        expr: krita_shards_stopped > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} replicas that stopped after an error"
          action: "Run kritactl status for the cause. Do not stop other nodes: these shards depend on their remaining replicas."

      - alert: KritaUnderReplicated
        expr: sum by (job) (krita_shards_under_replicated) > 0
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} shards have been under-replicated for ten minutes"
          action: "Do not stop other nodes. Check for a failed node or disk, and run kritactl job list to see which replicas are being rebuilt."

      - alert: KritaBackgroundTaskFailing
        expr: krita_background_tasks_failing > 0
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "A background task of {{ $labels.instance }} keeps failing"
          action: "Run kritactl status, which names the task and its error. The task resumes by itself once the cause is fixed."

      - alert: KritaDiskFull
        expr: krita_disk_full == 1
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} rejects puts because its disk is full"
          action: "Delete keys, enlarge the disk, or add a node."

      - alert: KritaDiskFilling
        expr: predict_linear(krita_disk_free_bytes[6h], 2 * 86400) < 0 and krita_disk_full == 0
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} will run out of disk space within two days at the current rate"
          action: "Enlarge the disk, or add a node; shards are rebalanced automatically."

      - alert: KritaQuotaNearlyFull
        expr: max by (job, prefix) (krita_quota_used_bytes / (krita_quota_limit_bytes > 0)) >= 0.9
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The prefix {{ $labels.prefix }} uses {{ $value | humanizePercentage }} of its storage quota"
          action: "Have the tenant delete keys, or raise the limit with kritactl quota set."

      - alert: KritaTokenRateLimited
        expr: sum by (job, token) (rate(krita_token_rate_rejections_total[5m])) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "The token {{ $labels.token }} has exceeded its request rate for 15 minutes"
          action: "Have the tenant reduce its load, or raise the rate with kritactl rate set."

      - alert: KritaIdempotencyNearLimit
        expr: max by (job, limit) (krita_idempotency_limit_used_ratio) >= 0.7
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "A token has used {{ $value | humanizePercentage }} of its {{ $labels.limit }} limit for idempotency keys"
          action: "The nodes' logs name the token. Add disk space, raise idempotency_records_max, or lower idempotency_retain_ms."

      - alert: KritaIdempotencyKeysRejected
        expr: sum by (job) (increase(krita_idempotency_keys_total{outcome="full"}[5m])) > 0
        labels:
          severity: page
        annotations:
          summary: "Writes with new idempotency keys are being rejected"
          action: "The nodes' logs name the token and the limit. Add disk space, or raise idempotency_records_max."

      - alert: KritaSlowFlushes
        expr: |
          histogram_quantile(0.99, sum by (instance, le) (rate(krita_log_write_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} to flush its log"
          action: "Every write waits for a log flush. Check the disk's health, and whether other processes use it."

      - alert: KritaPeersCannotTalk
        expr: krita_peer_connected == 0 and on (instance) up{job="krita"} == 1
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $labels.peer }}"
          action: "Run kritactl doctor on that machine to check DNS, the port, certificates and the clock."

      - alert: KritaClockOff
        expr: abs(krita_clock_offset_seconds) > 0.5
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off the cluster's median"
          action: "Synchronize it with chrony or systemd-timesyncd. If most clocks run ahead, keys with a TTL expire early."

      - alert: KritaCertificateRunsOut
        expr: krita_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels:
          severity: ticket
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: "Put a renewed certificate into its tls_cert_path; the node reloads it within seconds. Other nodes reject an expired certificate."

      - alert: KritaConfigurationRefused
        expr: krita_configuration_refused == 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} rejected a configuration change and keeps using the previous configuration"
          action: "Run kritactl config status for the cause. Fix the files before a restart, or the node will not start."

      - alert: KritaRestarts
        expr: changes(process_start_time_seconds{job="krita"}[1h]) > 2
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times within an hour"
          action: "Check the node's log for the cause: journalctl -u kritad."

      - alert: KritaDamage
        expr: >-
          increase(krita_storage_damages_total[1h]) > 0 or krita_shards_suspect > 0
          or increase(krita_storage_divergences_total[1h]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has detected data corruption"
          action: "Krita repairs it from other replicas. If it recurs, replace the disk."

      - alert: KritaMasterKeyUnusable
        expr: krita_encryption_key_unusable == 1
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} might not open its data after a restart"
          action: "Do not stop the node. Run kritactl status for the cause, and restore its master key."

      - alert: KritaSafeguardMissing
        expr: krita_safeguard_enabled == 0 and on (job, safeguard) max by (job, safeguard) (krita_safeguard_enabled) == 1
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} lacks {{ $labels.safeguard }}, unlike other nodes"
          action: "Configure the node like the others. The settings require_encryption and require_audit prevent this."

      - alert: KritaUniqueIndexFailed
        expr: krita_unique_indexes_failed > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has a unique index that enforces nothing"
          action: "Run kritactl index list. Drop the failed index, correct the data, and create it again."

      - alert: KritaAuditFailing
        expr: krita_audit_failing == 1
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log"
          action: "Run kritactl status for the cause. The node rejects audited requests."

      - alert: KritaAuditIncomplete
        expr: increase(krita_audit_records_dropped_total[1h]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has dropped audit log records"
          action: "Check the node's log for the cause: the audit log's disk is full, or too slow for the request rate."

      # Counts server-side errors only. A forwarded request is counted where the client sent it, not again as "peer".
      # A redirect is neither a failure nor a served request.
      - alert: KritaHighErrorRate
        expr: |
          sum by (job, instance) (rate(krita_requests_total{door!="peer", code=~"UNAVAILABLE|OVERLOADED|RESOURCE_EXHAUSTED|DEADLINE_EXCEEDED|UNKNOWN_OUTCOME|CORRUPTION|NOT_READY|INTERNAL"}[5m]))
          / sum by (job, instance) (rate(krita_requests_total{door!="peer", code!~"NOT_LEADER|RANGE_MOVED"}[5m])) > 0.05
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of client requests to {{ $labels.instance }} fail"
          action: "Group krita_requests_total by code to find the error, then run kritactl status."

      - alert: KritaOverloaded
        expr: max_over_time(krita_overloaded_cores[2m]) > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is overloaded: the limiting resource is {{ $labels.resource }}, and the token {{ $labels.token }} demands the most"
          action: "Run kritactl status for advice. Reduce the load, limit the token with kritactl rate set, or add nodes."

      # Throttling slows clients down without rejecting them, so KritaOverloaded may stay silent.
      - alert: KritaWritesThrottled
        expr: sum by (job, instance, cause) (rate(krita_log_throttled_seconds_total[5m])) > 0.1
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} throttles writes because of its backlog of {{ $labels.cause }}"
          action: "Maintenance cannot keep up with the writes. Write less, use a faster disk, or add nodes."

      # Scans and batches are left out because their duration depends on their size.
      - alert: KritaHighLatency
        expr: |
          histogram_quantile(0.99, sum by (job, instance, operation, le) (rate(krita_request_duration_seconds_bucket{operation=~"get|put|delete"}[5m]))) > 0.5
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "The 99th percentile of {{ $labels.operation }} latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          action: "Run kritactl slow to see which stage takes the time, and kritactl top to find hot keys."

      # A lock normally lasts milliseconds. One that lasts this long belongs to a transaction that is in doubt.
      - alert: KritaOldLock
        expr: max by (job, instance) (krita_oldest_lock_age_seconds) > 30
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "A transaction has held a lock on {{ $labels.instance }} for {{ $value | humanizeDuration }}"
          action: "Run kritactl locks to find its coordinator shard, then kritactl status to see why that shard is unavailable."

      - alert: KritaExpiryLagging
        expr: max by (job, instance) (krita_expiry_lag_seconds) > 600
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is {{ $value | humanizeDuration }} behind in deleting expired keys"
          action: "They are not readable, but use disk space, and watchers get their expire events late. Check kritactl locks and the node's CPU load."

      - alert: KritaQueueStalled
        expr: max by (job, queue) (krita_queue_oldest_ready_age_seconds) > 900
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "A job of the queue {{ $labels.queue }} has been ready for {{ $value | humanizeDuration }}"
          action: "The queue's workers have stopped or cannot keep up. Check them, or add more."

      - alert: KritaHistoryDroppedEarly
        expr: increase(krita_history_space_trims_total[1h]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has dropped changes before the end of their retention"
          action: "Watchers that are behind get HISTORY_GONE. Add disk space, or raise the cluster setting history_disk_percent."

      - alert: KritaOversizedTag
        expr: sum by (job, limit) (krita_oversized_tags) > 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "A hash tag exceeds {{ $labels.limit }}, and its shard cannot split it"
          action: "Run kritactl status, which names the tag. Spread its keys over several tags."

      - alert: KritaHighMemory
        expr: process_resident_memory_bytes / krita_memory_limit_bytes > 0.9
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit"
          action: "Lower block_cache_bytes, value_cache_bytes or memtable_bytes, or add memory, before the kernel kills the process."

      # Both backup alerts assume daily backups. A standby has none.
      - alert: KritaBackupTooOld
        expr: time() - (max by (job) (krita_last_backup_timestamp_seconds) > 0) > 26 * 3600 unless on (job) krita_cluster_mode >= 2
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The last backup is {{ $value | humanizeDuration }} old"
          action: "Check the job that runs kritactl backup create."

      - alert: KritaNoBackup
        expr: max by (job) (krita_last_backup_timestamp_seconds) == 0 unless on (job) krita_cluster_mode >= 2
        for: 26h
        labels:
          severity: ticket
        annotations:
          summary: "The cluster has no recorded backup"
          action: "Schedule kritactl backup create."

      # Both metrics are 0 unless continuous backup is enabled.
      - alert: KritaRecoveryPointTooOld
        expr: min by (job) (krita_recovery_point_age_seconds) > 60 unless on (job) krita_protection_lost{reason="no_follower"} == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "Continuous backup is {{ $value | humanizeDuration }} behind"
          action: "Check the log of kritactl backup continuous. If you have stopped it permanently, run it with --disable."

      - alert: KritaStandbyBehind
        expr: min by (job) (krita_standby_lag_seconds) > 60
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "The standby is {{ $value | humanizeDuration }} behind"
          action: "Check the log of kritactl standby follow, and the archiver of the primary."

      # A switch passes through the next three states. The maximum keeps a node with outdated metadata from hiding one.
      - alert: KritaNoArchiver
        expr: max by (job) (krita_protection_lost{reason="no_archiver"}) == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "No archiver has started since the promotion or the restore"
          action: "Run kritactl backup continuous with a location, or with --disable to do without it."

      - alert: KritaNoFollower
        expr: max by (job) (krita_protection_lost{reason="no_follower"}) == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "The site is demoted, and follows no primary"
          action: "If the other site is the primary, start kritactl standby follow, or read its log. Otherwise, run kritactl standby status for the next step."

      - alert: KritaStandbyLoading
        expr: max by (job) (krita_protection_lost{reason="standby_loading"}) == 1
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "The standby is loading, and rejects applications"
          action: "Check that kritactl standby follow is running. Until the load ends, the standby may have incomplete data."

      - alert: KritaArchiveGap
        expr: time() - (max by (job) (krita_last_archive_gap_timestamp_seconds) > 0) < 6 * 3600
        labels:
          severity: ticket
        annotations:
          summary: "Continuous backup has lost changes, so some times cannot be restored"
          action: "Run kritactl backup list to see the gap. The log of kritactl backup continuous has the cause."
