# promtool test rules krita.rules.test.yml
rule_files:
  - krita.rules.yml
evaluation_interval: 30s
tests:
  - name: a node that is down pages after a minute, a restart does not
    interval: 30s
    input_series:
      - series: 'up{job="krita", instance="a"}'
        values: "1 0 0 0 0 0"
      - series: 'up{job="krita", instance="b"}'
        values: "1 0 1 1 1 1"
    alert_rule_test:
      - eval_time: 1m
        alertname: KritaNodeDown
        exp_alerts: []
      - eval_time: 2m
        alertname: KritaNodeDown
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: a }
            exp_annotations:
              summary: a is down
              action: "Start the node. Before you stop any other node, run kritactl node may-stop NODE."

  - name: targets that vanish page, first one and then all, but a restarted pod does not
    interval: 1m
    input_series:
      - series: 'up{job="krita", instance="a"}'
        values: "1x12 stale"
      - series: 'krita_peer_connected{job="krita", instance="a", peer="b"}'
        values: "1 0 0 1 1 0x7 stale"
      - series: 'up{job="krita", instance="b"}'
        values: "1 stale _ 1 1 stale"
    alert_rule_test:
      - eval_time: 9m
        alertname: KritaNodeMissing
        exp_alerts: []
      - eval_time: 11m
        alertname: KritaNodeMissing
        exp_alerts:
          - exp_labels: { severity: page, job: krita }
            exp_annotations:
              summary: Prometheus has no target for 1 of the cluster's members
              action: "Run kritactl status. Start the nodes that are down, and add the others to the scrape configuration."
      - eval_time: 14m
        alertname: KritaNoTargets
        exp_alerts: []
      - eval_time: 16m
        alertname: KritaNoTargets
        exp_alerts:
          - exp_labels: { severity: page, job: krita }
            exp_annotations:
              summary: Prometheus finds no Krita node
              action: "Start the nodes; on Kubernetes, find out why their pods are missing or pending. If they run, repair the scrape configuration."

  - name: a stalled core pages although some scrapes fail, a short stall does not
    interval: 15s
    input_series:
      - series: 'krita_core_responsive{job="krita", instance="a", core="0"}'
        values: "1 0 stale 0 0 stale _ 0 stale 0 stale 0 0"
      - series: 'krita_core_responsive{job="krita", instance="a", core="1"}'
        values: "1 1 1 1 0 0 0 1 1 1 1 0 0"
    alert_rule_test:
      - eval_time: 1m
        alertname: KritaCoreStalled
        exp_alerts: []
      - eval_time: 3m
        alertname: KritaCoreStalled
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: a, core: "0" }
            exp_annotations:
              summary: Core 0 of a does not respond
              action: "Its connections and replicas make no progress. Check the machine's CPU, swap and kernel log, then restart the node."

  - name: an election does not page, a shard without a leader does
    interval: 15s
    input_series:
      - series: 'krita_shards_without_leader{job="krita", instance="a"}'
        values: "0 3 0 0 0 7 7 7 7"
    alert_rule_test:
      - eval_time: 30s
        alertname: KritaShardWithoutLeader
        exp_alerts: []
      - eval_time: 2m
        alertname: KritaShardWithoutLeader
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: a }
            exp_annotations:
              summary: a has no leader for 7 of its shards
              action: "If other nodes report this too, these shards reject writes: start the nodes that are down. If only this node does, it is partitioned from the cluster: run kritactl doctor on it."

  - name: stopped replicas
    interval: 30s
    input_series:
      - series: 'krita_shards_stopped{job="krita", instance="a"}'
        values: "0 2 2 2 2 2"
      - series: 'krita_shards_stopped{job="krita", instance="b"}'
        values: "0 1 0 0 0 0"
    alert_rule_test:
      - eval_time: 1m
        alertname: KritaShardsStopped
        exp_alerts: []
      - eval_time: 2m
        alertname: KritaShardsStopped
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: a }
            exp_annotations:
              summary: a has 2 replicas that stopped after an error
              action: "Run kritactl status for the cause. Do not stop other nodes: these shards depend on their remaining replicas."

  - name: copies that are missing for ten minutes are counted over all nodes
    interval: 1m
    input_series:
      - series: 'krita_shards_under_replicated{job="krita", instance="a"}'
        values: "4x15"
      - series: 'krita_shards_under_replicated{job="krita", instance="b"}'
        values: "2x15"
    alert_rule_test:
      - eval_time: 9m
        alertname: KritaUnderReplicated
        exp_alerts: []
      - eval_time: 11m
        alertname: KritaUnderReplicated
        exp_alerts:
          - exp_labels: { severity: page, job: krita }
            exp_annotations:
              summary: 6 shards have been under-replicated for ten minutes
              action: "Do not stop other nodes. Check for a failed node or disk, and run kritactl job list to see which replicas are being rebuilt."

  - name: an impaired node that relapses, and one that recovers
    interval: 1m
    input_series:
      - series: 'krita_node_impaired{job="krita", instance="lasting"}'
        values: "0 1 1 0 1 1 1 0x4"
      - series: 'krita_node_impaired{job="krita", instance="brief"}'
        values: "0 1 1 0x8"
    alert_rule_test:
      - eval_time: 4m
        alertname: KritaNodeImpaired
      - eval_time: 6m
        alertname: KritaNodeImpaired
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: lasting }
            exp_annotations:
              summary: lasting is much slower than the other nodes
              action: "Run kritactl status, which names the slow core or disk. Check the machine's CPU, disk and network. The node leads again by itself once it has recovered."
      - eval_time: 10m
        alertname: KritaNodeImpaired

  - name: a replica that stays stalled, and one that stalls briefly
    interval: 30s
    input_series:
      - series: 'krita_replica_stalled{job="krita", instance="lasting", shard="7", waits_for="read"}'
        values: "1x8"
      - series: 'krita_replica_stalled{job="krita", instance="brief", shard="7", waits_for="repair"}'
        values: "1 stale"
    alert_rule_test:
      - eval_time: 1m
        alertname: KritaReplicaStalled
      - eval_time: 3m
        alertname: KritaReplicaStalled
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: lasting, shard: "7", waits_for: read }
            exp_annotations:
              summary: "Shard 7 is stalled on lasting (waits for: read)"
              action: "Run kritactl status, which names the file or the error, and check that node's disk. Do not stop other nodes. The replica recovers by itself when the fault ends."

  - name: a link that keeps taking a detour, and one that took it once
    interval: 1m
    input_series:
      - series: 'krita_peer_detours{job="krita", instance="lasting"}'
        values: "0 2x3 0 1x5 0x4"
      - series: 'krita_peer_detours{job="krita", instance="brief"}'
        values: "0 2x3 0x11"
    alert_rule_test:
      - eval_time: 9m
        alertname: KritaLinkDetoured
      - eval_time: 11m
        alertname: KritaLinkDetoured
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: lasting }
            exp_annotations:
              summary: lasting reaches a peer through a third node
              action: "Run kritactl status, which names the link. Check the firewall, routes, MTU and packet loss between its two nodes. Until then, do not stop the node that relays it."
      - eval_time: 15m
        alertname: KritaLinkDetoured

  - name: a background task that keeps failing, and one that has just begun to
    interval: 1m
    input_series:
      - series: 'krita_background_tasks_failing{job="krita", instance="lasting"}'
        values: "0 2 2 2 2"
      - series: 'krita_background_tasks_failing{job="krita", instance="brief"}'
        values: "0 1 0 0 1"
    alert_rule_test:
      - eval_time: 4m
        alertname: KritaBackgroundTaskFailing
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: lasting }
            exp_annotations:
              summary: A background task of lasting keeps failing
              action: "Run kritactl status, which names the task and its error. The task resumes by itself once the cause is fixed."

  - name: lasting overload, and a spike
    interval: 1m
    input_series:
      - series: 'krita_overloaded_cores{job="krita", instance="lasting", resource="cpu", token="shop"}'
        values: "1x7"
      - series: 'krita_overloaded_cores{job="krita", instance="spike", resource="cpu", token="shop"}'
        values: "1 1 stale"
    alert_rule_test:
      - eval_time: 6m
        alertname: KritaOverloaded
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: lasting, resource: cpu, token: shop }
            exp_annotations:
              summary: "lasting is overloaded: the limiting resource is cpu, and the token shop demands the most"
              action: "Run kritactl status for advice. Reduce the load, limit the token with kritactl rate set, or add nodes."

  - name: a disk that is full, and one that will be
    interval: 2m
    input_series:
      - series: 'krita_disk_full{job="krita", instance="full"}'
        values: "1x300"
      - series: 'krita_disk_full{job="krita", instance="filling"}'
        values: "0x300"
      - series: 'krita_disk_full{job="krita", instance="steady"}'
        values: "0x300"
      - series: 'krita_disk_free_bytes{job="krita", instance="full"}'
        values: "1000000x300"
      - series: 'krita_disk_free_bytes{job="krita", instance="filling"}'
        values: "100000000000-100000000x300"
      - series: 'krita_disk_free_bytes{job="krita", instance="steady"}'
        values: "100000000000x300"
    alert_rule_test:
      - eval_time: 9h
        alertname: KritaDiskFull
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: full }
            exp_annotations:
              summary: full rejects puts because its disk is full
              action: "Delete keys, enlarge the disk, or add a node."
      - eval_time: 9h
        alertname: KritaDiskFilling
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: filling }
            exp_annotations:
              summary: "filling will run out of disk space within two days at the current rate"
              action: "Enlarge the disk, or add a node; shards are rebalanced automatically."

  - name: a quota alerts before it is exceeded, unless its limit is 0
    interval: 1m
    input_series:
      - series: 'krita_quota_used_bytes{job="krita", instance="a", prefix="acme/"}'
        values: "95x10"
      - series: 'krita_quota_limit_bytes{job="krita", instance="a", prefix="acme/"}'
        values: "100x10"
      - series: 'krita_quota_used_bytes{job="krita", instance="a", prefix="frozen/"}'
        values: "95x10"
      - series: 'krita_quota_limit_bytes{job="krita", instance="a", prefix="frozen/"}'
        values: "0x10"
    alert_rule_test:
      - eval_time: 9m
        alertname: KritaQuotaNearlyFull
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, prefix: acme/ }
            exp_annotations:
              summary: The prefix acme/ uses 95% of its storage quota
              action: "Have the tenant delete keys, or raise the limit with kritactl quota set."

  - name: a rate alerts if it rejects requests persistently, but not after a burst
    interval: 1m
    input_series:
      - series: 'krita_token_rate_rejections_total{job="krita", instance="a", token="acme"}'
        values: "0+60x20"
      - series: 'krita_token_rate_rejections_total{job="krita", instance="a", token="burst"}'
        values: "0x16 5000x3"
    alert_rule_test:
      - eval_time: 19m
        alertname: KritaTokenRateLimited
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, token: acme }
            exp_annotations:
              summary: The token acme has exceeded its request rate for 15 minutes
              action: "Have the tenant reduce its load, or raise the rate with kritactl rate set."

  - name: idempotency keys alert before their limit, and page once they are rejected
    interval: 1m
    input_series:
      - series: 'krita_idempotency_limit_used_ratio{job="krita", instance="a", core="0", limit="disk"}'
        values: "0.5x4 0.75x4 1x5"
      - series: 'krita_idempotency_limit_used_ratio{job="krita", instance="a", core="0", limit="setting"}'
        values: "0.01x15"
      - series: 'krita_idempotency_keys_total{job="krita", instance="a", outcome="new"}'
        values: "0+100x15"
      - series: 'krita_idempotency_keys_total{job="krita", instance="a", outcome="full"}'
        values: "0x10 10+10x4"
    alert_rule_test:
      - eval_time: 4m
        alertname: KritaIdempotencyNearLimit
        exp_alerts: []
      - eval_time: 8m
        alertname: KritaIdempotencyNearLimit
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, limit: disk }
            exp_annotations:
              summary: "A token has used 75% of its disk limit for idempotency keys"
              action: "The nodes' logs name the token. Add disk space, raise idempotency_records_max, or lower idempotency_retain_ms."
      - eval_time: 8m
        alertname: KritaIdempotencyKeysRejected
        exp_alerts: []
      - eval_time: 12m
        alertname: KritaIdempotencyKeysRejected
        exp_alerts:
          - exp_labels: { severity: page, job: krita }
            exp_annotations:
              summary: "Writes with new idempotency keys are being rejected"
              action: "The nodes' logs name the token and the limit. Add disk space, or raise idempotency_records_max."

  - name: flushes of half a second
    interval: 1m
    input_series:
      - series: 'krita_log_write_duration_seconds_bucket{job="krita", instance="a", le="0.25"}'
        values: "0x30"
      - series: 'krita_log_write_duration_seconds_bucket{job="krita", instance="a", le="0.5"}'
        values: "0+600x30"
      - series: 'krita_log_write_duration_seconds_bucket{job="krita", instance="a", le="+Inf"}'
        values: "0+600x30"
      - series: 'krita_log_write_duration_seconds_bucket{job="krita", instance="b", le="0.25"}'
        values: "0+600x30"
      - series: 'krita_log_write_duration_seconds_bucket{job="krita", instance="b", le="+Inf"}'
        values: "0+600x30"
    alert_rule_test:
      - eval_time: 25m
        alertname: KritaSlowFlushes
        exp_alerts:
          - exp_labels: { severity: ticket, instance: a }
            exp_annotations:
              summary: "a takes 497.5ms to flush its log"
              action: "Every write waits for a log flush. Check the disk's health, and whether other processes use it."

  - name: two nodes that cannot talk
    interval: 1m
    input_series:
      - series: 'krita_peer_connected{job="krita", instance="a", peer="node2"}'
        values: "0x10"
      - series: 'krita_peer_connected{job="krita", instance="a", peer="node3"}'
        values: "1x10"
      - series: 'up{job="krita", instance="a"}'
        values: "1x10"
    alert_rule_test:
      - eval_time: 5m
        alertname: KritaPeersCannotTalk
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: a, peer: node2 }
            exp_annotations:
              summary: a cannot reach node2
              action: "Run kritactl doctor on that machine to check DNS, the port, certificates and the clock."

  - name: a clock that is two seconds slow
    interval: 1m
    input_series:
      - series: 'krita_clock_offset_seconds{job="krita", instance="a"}'
        values: "-2x10"
      - series: 'krita_clock_offset_seconds{job="krita", instance="b"}'
        values: "0.01x10"
    alert_rule_test:
      - eval_time: 7m
        alertname: KritaClockOff
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: a }
            exp_annotations:
              summary: "The clock of a is 2s off the cluster's median"
              action: "Synchronize it with chrony or systemd-timesyncd. If most clocks run ahead, keys with a TTL expire early."

  - name: a certificate for ten more days, and one for a year
    interval: 1m
    input_series:
      - series: 'krita_certificate_expiry_timestamp_seconds{job="krita", instance="a"}'
        values: "864300x10"
      - series: 'krita_certificate_expiry_timestamp_seconds{job="krita", instance="b"}'
        values: "31536000x10"
    alert_rule_test:
      - eval_time: 5m
        alertname: KritaCertificateRunsOut
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: a }
            exp_annotations:
              summary: "The certificate of a expires in 10d 0h 0m 0s"
              action: "Put a renewed certificate into its tls_cert_path; the node reloads it within seconds. Other nodes reject an expired certificate."

  - name: a node that starts again and again, and one that was upgraded
    interval: 10m
    input_series:
      - series: 'process_start_time_seconds{job="krita", instance="a"}'
        values: "1 2 3 4 5 6"
      - series: 'process_start_time_seconds{job="krita", instance="b"}'
        values: "1 1 1 4 4 4"
    alert_rule_test:
      - eval_time: 50m
        alertname: KritaRestarts
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: a }
            exp_annotations:
              summary: a has restarted 5 times within an hour
              action: "Check the node's log for the cause: journalctl -u kritad."

  - name: corruption
    interval: 10m
    input_series:
      - series: 'krita_storage_damages_total{job="krita", instance="a"}'
        values: "0 0 0 1 1 1"
      - series: 'krita_storage_damages_total{job="krita", instance="b"}'
        values: "5 5 5 5 5 5"
    alert_rule_test:
      - eval_time: 50m
        alertname: KritaDamage
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: a }
            exp_annotations:
              summary: a has detected data corruption
              action: "Krita repairs it from other replicas. If it recurs, replace the disk."

  - name: configuration
    interval: 1m
    input_series:
      - series: 'krita_configuration_refused{job="krita", instance="a"}'
        values: "1x10"
      - series: 'krita_configuration_refused{job="krita", instance="b"}'
        values: "0 1 1 0 0 0 0 0 0 0 0"
    alert_rule_test:
      - eval_time: 8m
        alertname: KritaConfigurationRefused
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: a }
            exp_annotations:
              summary: a rejected a configuration change and keeps using the previous configuration
              action: "Run kritactl config status for the cause. Fix the files before a restart, or the node will not start."

  - name: safeguards
    interval: 1m
    input_series:
      - series: 'krita_encryption_key_unusable{job="krita", instance="a"}'
        values: "1x30"
      - series: 'krita_audit_failing{job="krita", instance="b"}'
        values: "1x30"
      - series: 'krita_safeguard_enabled{job="krita", instance="a", safeguard="encryption"}'
        values: "1x30"
      - series: 'krita_safeguard_enabled{job="krita", instance="b", safeguard="encryption"}'
        values: "0x30"
      - series: 'krita_safeguard_enabled{job="krita", instance="b", safeguard="audit_reads"}'
        values: "0x30"
    alert_rule_test:
      - eval_time: 14m
        alertname: KritaMasterKeyUnusable
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: a }
            exp_annotations:
              summary: a might not open its data after a restart
              action: "Do not stop the node. Run kritactl status for the cause, and restore its master key."
      - eval_time: 14m
        alertname: KritaAuditFailing
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: b }
            exp_annotations:
              summary: b cannot write its audit log
              action: "Run kritactl status for the cause. The node rejects audited requests."
      - eval_time: 24m
        alertname: KritaSafeguardMissing
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: b, safeguard: encryption }
            exp_annotations:
              summary: b lacks encryption, unlike other nodes
              action: "Configure the node like the others. The settings require_encryption and require_audit prevent this."

  - name: failed unique index
    interval: 1m
    input_series:
      - series: 'krita_unique_indexes_failed{job="krita", instance="a"}'
        values: "1x10"
    alert_rule_test:
      - eval_time: 6m
        alertname: KritaUniqueIndexFailed
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: a }
            exp_annotations:
              summary: a has a unique index that enforces nothing
              action: "Run kritactl index list. Drop the failed index, correct the data, and create it again."

  - name: audit
    interval: 10m
    input_series:
      - series: 'krita_audit_records_dropped_total{job="krita", instance="a"}'
        values: "0 0 0 7 7 7"
      - series: 'krita_audit_records_dropped_total{job="krita", instance="b"}'
        values: "5 5 5 5 5 5"
    alert_rule_test:
      - eval_time: 50m
        alertname: KritaAuditIncomplete
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: a }
            exp_annotations:
              summary: a has dropped audit log records
              action: "Check the node's log for the cause: the audit log's disk is full, or too slow for the request rate."

  - name: server errors count towards the error rate; client errors, redirects and forwarded requests do not
    interval: 1m
    input_series:
      - series: 'krita_requests_total{job="krita", instance="a", operation="put", door="native", code="OK"}'
        values: "0+540x20"
      - series: 'krita_requests_total{job="krita", instance="a", operation="put", door="http", code="UNAVAILABLE"}'
        values: "0+60x20"
      - series: 'krita_requests_total{job="krita", instance="a", operation="put", door="native", code="NOT_LEADER"}'
        values: "0+6000x20"
      - series: 'krita_requests_total{job="krita", instance="b", operation="put", door="native", code="CONDITION_FAILED"}'
        values: "0+600x20"
      - series: 'krita_requests_total{job="krita", instance="b", operation="put", door="native", code="OVERLOADED"}'
        values: "0+6x20"
      - series: 'krita_requests_total{job="krita", instance="b", operation="put", door="peer", code="UNAVAILABLE"}'
        values: "0+600x20"
    alert_rule_test:
      - eval_time: 5m
        alertname: KritaHighErrorRate
        exp_alerts: []
      - eval_time: 15m
        alertname: KritaHighErrorRate
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: a }
            exp_annotations:
              summary: "10% of client requests to a fail"
              action: "Group krita_requests_total by code to find the error, then run kritactl status."

  - name: slow puts alert; slow scans and fast gets do not
    interval: 1m
    input_series:
      - series: 'krita_request_duration_seconds_bucket{job="krita", instance="a", operation="put", le="0.5"}'
        values: "0x20"
      - series: 'krita_request_duration_seconds_bucket{job="krita", instance="a", operation="put", le="1"}'
        values: "0+600x20"
      - series: 'krita_request_duration_seconds_bucket{job="krita", instance="a", operation="put", le="+Inf"}'
        values: "0+600x20"
      - series: 'krita_request_duration_seconds_bucket{job="krita", instance="a", operation="scan", le="0.5"}'
        values: "0x20"
      - series: 'krita_request_duration_seconds_bucket{job="krita", instance="a", operation="scan", le="1"}'
        values: "0+600x20"
      - series: 'krita_request_duration_seconds_bucket{job="krita", instance="a", operation="scan", le="+Inf"}'
        values: "0+600x20"
      - series: 'krita_request_duration_seconds_bucket{job="krita", instance="a", operation="get", le="0.5"}'
        values: "0+600x20"
      - series: 'krita_request_duration_seconds_bucket{job="krita", instance="a", operation="get", le="1"}'
        values: "0+600x20"
      - series: 'krita_request_duration_seconds_bucket{job="krita", instance="a", operation="get", le="+Inf"}'
        values: "0+600x20"
    alert_rule_test:
      - eval_time: 5m
        alertname: KritaHighLatency
        exp_alerts: []
      - eval_time: 15m
        alertname: KritaHighLatency
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: a, operation: put }
            exp_annotations:
              summary: "The 99th percentile of put latency on a is 995ms"
              action: "Run kritactl slow to see which stage takes the time, and kritactl top to find hot keys."

  - name: memory is compared with each node's own limit
    interval: 1m
    input_series:
      - series: 'process_resident_memory_bytes{job="krita", instance="a"}'
        values: "950x10"
      - series: 'krita_memory_limit_bytes{job="krita", instance="a"}'
        values: "1000x10"
      - series: 'process_resident_memory_bytes{job="krita", instance="b"}'
        values: "950x10"
      - series: 'krita_memory_limit_bytes{job="krita", instance="b"}'
        values: "2000x10"
    alert_rule_test:
      - eval_time: 7m
        alertname: KritaHighMemory
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: a }
            exp_annotations:
              summary: "a uses 95% of its memory limit"
              action: "Lower block_cache_bytes, value_cache_bytes or memtable_bytes, or add memory, before the kernel kills the process."

  - name: an old lock alerts once per node, and locks that last only through an election do not
    interval: 30s
    input_series:
      - series: 'krita_oldest_lock_age_seconds{job="krita", instance="a", core="0"}'
        values: "0+30x10"
      - series: 'krita_oldest_lock_age_seconds{job="krita", instance="a", core="1"}'
        values: "0 0+30x9"
      - series: 'krita_oldest_lock_age_seconds{job="krita", instance="b", core="0"}'
        values: "5 5 5 5 5 5 5 5 40 0 0"
    alert_rule_test:
      - eval_time: 1m
        alertname: KritaOldLock
        exp_alerts: []
      - eval_time: 4m
        alertname: KritaOldLock
        exp_alerts:
          - exp_labels: { severity: page, job: krita, instance: a }
            exp_annotations:
              summary: "A transaction has held a lock on a for 4m 0s"
              action: "Run kritactl locks to find its coordinator shard, then kritactl status to see why that shard is unavailable."

  - name: expiry alerts if it lags for long, but not during one mass expiry
    interval: 1m
    input_series:
      - series: 'krita_expiry_lag_seconds{job="krita", instance="a", core="0"}'
        values: "0+60x20"
      - series: 'krita_expiry_lag_seconds{job="krita", instance="b", core="0"}'
        values: "0+60x12 0x8"
    alert_rule_test:
      - eval_time: 20m
        alertname: KritaExpiryLagging
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: a }
            exp_annotations:
              summary: "a is 20m 0s behind in deleting expired keys"
              action: "They are not readable, but use disk space, and watchers get their expire events late. Check kritactl locks and the node's CPU load."

  - name: a queue alerts if its oldest job keeps waiting, but not for a backlog that drains
    interval: 1m
    input_series:
      - series: 'krita_queue_oldest_ready_age_seconds{job="krita", instance="a", core="0", queue="emails"}'
        values: "0+60x25"
      - series: 'krita_queue_oldest_ready_age_seconds{job="krita", instance="a", core="0", queue="reports"}'
        values: "0+60x17 0x8"
    alert_rule_test:
      - eval_time: 25m
        alertname: KritaQueueStalled
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, queue: emails }
            exp_annotations:
              summary: "A job of the queue emails has been ready for 25m 0s"
              action: "The queue's workers have stopped or cannot keep up. Check them, or add more."

  - name: history that is dropped for disk space alerts for an hour
    interval: 1m
    input_series:
      - series: 'krita_history_space_trims_total{job="krita", instance="a"}'
        values: "0x5 1x70"
      - series: 'krita_history_space_trims_total{job="krita", instance="b"}'
        values: "7x75"
    alert_rule_test:
      - eval_time: 10m
        alertname: KritaHistoryDroppedEarly
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: a }
            exp_annotations:
              summary: "a has dropped changes before the end of their retention"
              action: "Watchers that are behind get HISTORY_GONE. Add disk space, or raise the cluster setting history_disk_percent."
      - eval_time: 72m
        alertname: KritaHistoryDroppedEarly
        exp_alerts: []

  - name: an oversized hash tag alerts although its shard's leader moves
    interval: 1m
    input_series:
      - series: 'krita_oversized_tags{job="krita", instance="a", limit="shard_bytes_max"}'
        values: "1x5 0x14"
      - series: 'krita_oversized_tags{job="krita", instance="b", limit="shard_bytes_max"}'
        values: "0x5 1x14"
      - series: 'krita_oversized_tags{job="krita", instance="b", limit="shard_load_max"}'
        values: "1x5 0x14"
    alert_rule_test:
      - eval_time: 12m
        alertname: KritaOversizedTag
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, limit: shard_bytes_max }
            exp_annotations:
              summary: "A hash tag exceeds shard_bytes_max, and its shard cannot split it"
              action: "Run kritactl status, which names the tag. Spread its keys over several tags."

  - name: each step of a switch raises an alert only if it lasts, and a demoted site needs no archiver
    interval: 1m
    input_series:
      - series: 'krita_protection_lost{job="no_archiver", instance="a", reason="no_archiver"}'
        values: "1x10"
      - series: 'krita_protection_lost{job="no_archiver", instance="lagging", reason="no_archiver"}'
        values: "0x10"
      - series: 'krita_protection_lost{job="switching", instance="b", reason="no_archiver"}'
        values: "0x7 1x2"
      - series: 'krita_protection_lost{job="no_follower", instance="a", reason="no_follower"}'
        values: "1x10"
      - series: 'krita_protection_lost{job="no_follower", instance="lagging", reason="no_follower"}'
        values: "0x10"
      - series: 'krita_protection_lost{job="switching", instance="b", reason="no_follower"}'
        values: "0x7 1x2"
      - series: 'krita_protection_lost{job="standby_loading", instance="a", reason="standby_loading"}'
        values: "1x10"
      - series: 'krita_protection_lost{job="standby_loading", instance="lagging", reason="standby_loading"}'
        values: "0x10"
      - series: 'krita_protection_lost{job="switching", instance="b", reason="standby_loading"}'
        values: "0x7 1x2"
      - series: 'krita_recovery_point_age_seconds{job="no_follower", instance="a"}'
        values: "0+60x10"
    alert_rule_test:
      - eval_time: 10m
        alertname: KritaRecoveryPointTooOld
        exp_alerts: []
      - eval_time: 10m
        alertname: KritaNoArchiver
        exp_alerts:
          - exp_labels: { severity: page, job: no_archiver }
            exp_annotations:
              summary: "No archiver has started since the promotion or the restore"
              action: "Run kritactl backup continuous with a location, or with --disable to do without it."
      - eval_time: 10m
        alertname: KritaNoFollower
        exp_alerts:
          - exp_labels: { severity: page, job: no_follower }
            exp_annotations:
              summary: "The site is demoted, and follows no primary"
              action: "If the other site is the primary, start kritactl standby follow, or read its log. Otherwise, run kritactl standby status for the next step."
      - eval_time: 10m
        alertname: KritaStandbyLoading
        exp_alerts:
          - exp_labels: { severity: page, job: standby_loading }
            exp_annotations:
              summary: "The standby is loading, and rejects applications"
              action: "Check that kritactl standby follow is running. Until the load ends, the standby may have incomplete data."

  - name: lasting throttling raises an alert, and a burst does not
    interval: 1m
    input_series:
      - series: 'krita_log_throttled_seconds_total{job="krita", instance="a", cause="runs"}'
        values: "0+30x15"
      - series: 'krita_log_throttled_seconds_total{job="krita", instance="b", cause="runs"}'
        values: "0x11 60+60x3"
    alert_rule_test:
      - eval_time: 15m
        alertname: KritaWritesThrottled
        exp_alerts:
          - exp_labels: { severity: ticket, job: krita, instance: a, cause: runs }
            exp_annotations:
              summary: "a throttles writes because of its backlog of runs"
              action: "Maintenance cannot keep up with the writes. Write less, use a faster disk, or add nodes."

  - name: a standby that falls behind raises an alert, and needs no backup
    interval: 1m
    input_series:
      - series: 'krita_standby_lag_seconds{job="stalled", instance="a"}'
        values: "0+60x10"
      - series: 'krita_standby_lag_seconds{job="fresh", instance="b"}'
        values: "2x10"
      - series: 'krita_cluster_mode{job="fresh", instance="b"}'
        values: "3x1620"
      - series: 'krita_last_backup_timestamp_seconds{job="fresh", instance="b"}'
        values: "0x1620"
    alert_rule_test:
      - eval_time: 27h
        alertname: KritaNoBackup
        exp_alerts: []
      - eval_time: 10m
        alertname: KritaStandbyBehind
        exp_alerts:
          - exp_labels: { severity: page, job: stalled }
            exp_annotations:
              summary: "The standby is 10m 0s behind"
              action: "Check the log of kritactl standby follow, and the archiver of the primary."

  - name: a stalled archiver and a gap in the archive each raise an alert, and a lagging node does not
    interval: 1m
    input_series:
      - series: 'krita_recovery_point_age_seconds{job="stalled", instance="a"}'
        values: "0+60x10"
      - series: 'krita_recovery_point_age_seconds{job="fresh", instance="b"}'
        values: "2x10"
      - series: 'krita_recovery_point_age_seconds{job="fresh", instance="lagging"}'
        values: "0+60x10"
      - series: 'krita_last_archive_gap_timestamp_seconds{job="stalled", instance="a"}'
        values: "0x400"
      - series: 'krita_last_archive_gap_timestamp_seconds{job="fresh", instance="b"}'
        values: "0 60x399"
    alert_rule_test:
      - eval_time: 10m
        alertname: KritaRecoveryPointTooOld
        exp_alerts:
          - exp_labels: { severity: page, job: stalled }
            exp_annotations:
              summary: "Continuous backup is 10m 0s behind"
              action: "Check the log of kritactl backup continuous. If you have stopped it permanently, run it with --disable."
      - eval_time: 10m
        alertname: KritaArchiveGap
        exp_alerts:
          - exp_labels: { severity: ticket, job: fresh }
            exp_annotations:
              summary: "Continuous backup has lost changes, so some times cannot be restored"
              action: "Run kritactl backup list to see the gap. The log of kritactl backup continuous has the cause."
      - eval_time: 6h30m
        alertname: KritaArchiveGap
        exp_alerts: []

  - name: backup age is the newest that any node reports, and a missing backup has its own alert
    interval: 4m
    input_series:
      - series: 'krita_last_backup_timestamp_seconds{job="stale", instance="a"}'
        values: "3600x450"
      - series: 'krita_last_backup_timestamp_seconds{job="fresh", instance="b"}'
        values: "0+240x450"
      - series: 'krita_last_backup_timestamp_seconds{job="fresh", instance="lagging"}'
        values: "0x450"
      - series: 'krita_last_backup_timestamp_seconds{job="never", instance="c"}'
        values: "0x450"
    alert_rule_test:
      - eval_time: 25h
        alertname: KritaBackupTooOld
        exp_alerts: []
      - eval_time: 25h
        alertname: KritaNoBackup
        exp_alerts: []
      - eval_time: 28h
        alertname: KritaBackupTooOld
        exp_alerts:
          - exp_labels: { severity: ticket, job: stale }
            exp_annotations:
              summary: "The last backup is 1d 3h 0m 0s old"
              action: "Check the job that runs kritactl backup create."
      - eval_time: 28h
        alertname: KritaNoBackup
        exp_alerts:
          - exp_labels: { severity: ticket, job: never }
            exp_annotations:
              summary: "The cluster has no recorded backup"
              action: "Schedule kritactl backup create."
