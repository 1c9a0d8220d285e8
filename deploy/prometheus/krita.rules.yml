# Alerts for a Krita cluster: load this file by rule_files in prometheus.yml, and scrape /metrics of every node with its
# token. Severity page wants somebody now, ticket within days. krita.rules.test.yml has an example of each.
groups:
  - name: krita
    rules:
      - alert: KritaNodeDown
        expr: up{job="krita"} == 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          action: "Start it. Before you stop any other node, ask kritactl node may-stop NODE."

      - alert: KritaShardWithoutLeader
        expr: krita_shards_without_leader > 0
        for: 30s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} hears no leader for {{ $value }} of its shards"
          action: "If other nodes say the same, these shards take no writes: start the nodes that are down. If it is this node alone, it is cut off: run kritactl doctor there."

      - alert: KritaShardsStopped
        expr: krita_shards_stopped > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} shards whose copy there cannot go on"
          action: "kritactl status says why. Stop no other node: these shards live on their other copies."

      - alert: KritaUnderReplicated
        expr: sum by (job) (krita_shards_under_replicated) > 0
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} shards have had fewer copies than they should for ten minutes"
          action: "Stop no other node. kritactl job list says what is being copied; a node or its disk may be missing."

      - alert: KritaDiskFull
        expr: krita_disk_full == 1
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} refuses new values for want of room"
          action: "Delete keys, enlarge the disk, or add a node."

      - alert: KritaDiskFilling
        expr: predict_linear(krita_disk_free_bytes[6h], 2 * 86400) < 0 and krita_disk_full == 0
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} will have no room within two days, as it fills now"
          action: "Enlarge the disk, or add a node: it takes its share."

      - alert: KritaSlowFlushes
        expr: |
          histogram_quantile(0.99, sum by (instance, le) (rate(krita_log_write_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} to flush its log"
          action: "Every write waits for that. Look for others who use the disk, and at the disk itself."

      - alert: KritaPeersCannotTalk
        expr: krita_peer_connected == 0 and on (instance) up{job="krita"} == 1
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $labels.peer }}"
          action: "kritactl doctor on that machine names the step that fails: name, port, certificate or clock."

      - alert: KritaClockOff
        expr: abs(krita_clock_offset_seconds) > 0.5
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} from those of most nodes"
          action: "Keep it right with chrony or systemd-timesyncd. Nothing stored depends on it."

      - alert: KritaCertificateRunsOut
        expr: krita_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels:
          severity: ticket
        annotations:
          summary: "The certificate of {{ $labels.instance }} runs out in {{ $value | humanizeDuration }}"
          action: "Put new files into its tls_cert_path; the node takes them up within seconds. Without a valid one no other node hears it."

      - alert: KritaConfigurationRefused
        expr: krita_configuration_refused == 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} refuses its changed files and goes on as it was"
          action: "kritactl config status says what is wrong with them. With these files it would not start again."

      - alert: KritaRestarts
        expr: changes(process_start_time_seconds{job="krita"}[1h]) > 2
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has started {{ $value }} times within an hour"
          action: "Its log says why it ended: journalctl -u kritad."

      - alert: KritaDamage
        expr: >-
          increase(krita_storage_damages_total[1h]) > 0 or krita_shards_suspect > 0
          or increase(krita_storage_divergences_total[1h]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has found damage on its disk"
          action: "It is mended from other replicas. If it comes again, replace the disk."

      - alert: KritaAuditIncomplete
        expr: increase(krita_audit_records_dropped_total[1h]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has dropped records of its audit log"
          action: "Its log says why: a full disk, or more requests than the disk of the audit log can take."

      # Counts server-side errors only. A forwarded request is counted where the client sent it, not again as "peer".
      - alert: KritaHighErrorRate
        expr: |
          sum by (job, instance) (rate(krita_requests_total{door!="peer", code=~"UNAVAILABLE|OVERLOADED|RESOURCE_EXHAUSTED|DEADLINE_EXCEEDED|UNKNOWN_OUTCOME|CORRUPTION|NOT_READY|INTERNAL"}[5m]))
          / sum by (job, instance) (rate(krita_requests_total{door!="peer"}[5m])) > 0.05
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of client requests to {{ $labels.instance }} fail"
          action: "Group krita_requests_total by code to find the error, then run kritactl status."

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

      - alert: KritaHighMemory
        expr: process_resident_memory_bytes / krita_memory_limit_bytes > 0.9
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit"
          action: "Lower block_cache_bytes, value_cache_bytes or memtable_bytes, or add memory, before the kernel kills the process."

      # Both backup alerts assume daily backups.
      - alert: KritaBackupTooOld
        expr: time() - (max by (job) (krita_last_backup_timestamp_seconds) > 0) > 26 * 3600
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "The last backup is {{ $value | humanizeDuration }} old"
          action: "Check the job that runs kritactl backup create."

      - alert: KritaNoBackup
        expr: max by (job) (krita_last_backup_timestamp_seconds) == 0
        for: 26h
        labels:
          severity: ticket
        annotations:
          summary: "The cluster has no recorded backup"
          action: "Schedule kritactl backup create."
