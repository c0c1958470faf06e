# Prometheus alert rules for ringkv. docs/operate/monitoring.md explains them, and alerts.test.yml tests them.
#
# The rules take each scrape job as one cluster. `critical` means that requests fail, or that one more failure may make
# them fail. `warning` can wait for working hours.
groups:
  - name: ringkv-availability
    rules:
      # The second line covers jobs with other names, for a day after the last successful scrape.
      - alert: RingkvNodeDown
        expr: >-
          up{job=~"ringkv.*"} == 0
          or (up == 0 and on (job, instance) last_over_time(ringkv_build_info[1d]))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot reach node {{ $labels.instance }}.
          remedy: Read the node's log and start it again. `kvctl status` shows the affected shards.

      # Service discovery drops the target of a pod that has no address, so no scrape fails.
      - alert: RingkvNodesMissing
        expr: >-
          max by (job) (sum by (job, instance) (ringkv_cluster_nodes{state=~"active|draining|dead"}))
          - count by (job) (up) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus has no target for {{ $value }} nodes of {{ $labels.job }}.
          remedy: Run `kvctl node list`. Start the nodes that are down, and add the others to the targets.

      - alert: RingkvMetricsAbsent
        expr: absent(ringkv_build_info)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Prometheus has no metrics of any ringkv node.
          remedy: Check the targets in prometheus.yml, and that the nodes run.

      - alert: RingkvNodeNotReady
        expr: ringkv_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} runs, but does not serve.
          remedy: Request `/readyz` from the node, which gives the reason.

      - alert: RingkvNodeRestarting
        expr: changes(process_start_time_seconds[30m]) >= 3 and on (job, instance) ringkv_build_info
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has restarted {{ $value }} times in 30 minutes.
          remedy: Read the node's log, and look for out-of-memory kills in the kernel's log.

      - alert: RingkvNodeDownInGossip
        expr: max by (job) (ringkv_gossip_members{state="down"}) > 0 unless on (job) up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Gossip in {{ $labels.job }} reports a node as down, although Prometheus reaches all targets.
          remedy: >-
            Run `kvctl node list`. Check the network and the UDP port of that node, and that Prometheus scrapes it.

      - alert: RingkvShardsLeaderless
        expr: ringkv_raft_leaderless_replicas > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $value }} replicas on {{ $labels.instance }} have no leader.
          remedy: >-
            Run `kvctl status`. Restart the nodes that are down, or repair the network, so that each shard has a
            majority.

      - alert: RingkvMetaGroupLeaderless
        expr: sum by (job) (ringkv_meta_leader) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No node of {{ $labels.job }} leads the meta group, so admin commands and repairs wait.
          remedy: >-
            Restart the nodes that host the meta group; `kvctl node list` shows them. Check that Prometheus scrapes
            every node.

      # Only a leader reports its shard, so the second line keeps the alert firing when the shards lose their majority.
      - alert: RingkvShardsUnderReplicated
        expr: >-
          sum by (job) (ringkv_raft_under_replicated_shards) > 0
          or max by (job) (ringkv_raft_shards) - sum by (job) (ringkv_raft_leaders) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $value }} shards of {{ $labels.job }} lack a working replica.
          remedy: Run `kvctl status`, which names the stores. Stop no other node until the alert ends.

      - alert: RingkvTransactionLockStuck
        expr: ringkv_transaction_oldest_lock_age_seconds > 10
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A transaction has kept keys on {{ $labels.instance }} locked for {{ $value | humanizeDuration }}.
          remedy: >-
            Run `kvctl status`, which names the shard that coordinates the transaction, and bring back its majority.

  - name: ringkv-storage
    rules:
      - alert: RingkvStoreFailed
        expr: ringkv_stores{state=~"failed|corrupt|stopped"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A store on {{ $labels.instance }} is {{ $labels.state }}.
          remedy: >-
            Run `kvctl status` for the error, and check the disk. Only a stopped store needs a restart.

      - alert: RingkvStoreStalled
        expr: ringkv_stores{state="stalled"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The event loop of a store on {{ $labels.instance }} does not answer.
          remedy: Check the machine for a hanging disk, swapping and CPU throttling.

      - alert: RingkvCorruptionFound
        expr: increase(ringkv_corruptions_found_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} has found corrupt data in the last hour.
          remedy: Check the disk. The cluster repairs the replica from its peers.

      - alert: RingkvCorruptionNotRepaired
        expr: ringkv_corrupt_replicas > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $value }} replicas on {{ $labels.instance }} are still corrupt.
          remedy: >-
            Run `kvctl status`. A repair needs an intact peer; a shard without one needs `kvctl repair --store`.

      - alert: RingkvConditionLasts
        expr: >-
          ringkv_conditions{cause=~".* stalled|slow .*|unreliable|clock jump|no space to rebuild"} > 0 or
          ringkv_conditions{cause=~"conflicting history|writes may be lost|diverged|replicas differ"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} reports the condition `{{ $labels.cause }}`.
          remedy: Run `kvctl status`, which names the faulty node and the remedy.

      - alert: RingkvOverloaded
        expr: avg_over_time(ringkv_conditions{cause=~".* overload|too many clients"}[2m]) > 0.25
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The node {{ $labels.instance }} refuses work because of `{{ $labels.cause }}`.
          remedy: Lower the load, or add capacity. `kvctl status` has the remedy for each resource.

      - alert: RingkvDiskFull
        expr: ringkv_disk_full > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is full, and the node rejects writes.
          remedy: Run `kvctl disk`, which names the largest item and its remedy.

      - alert: RingkvDiskNearlyFull
        expr: ringkv_disk_available_bytes / ringkv_disk_capacity_bytes < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Only {{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is free.
          remedy: Free the largest item of `kvctl disk`, or enlarge the file system.

      - alert: RingkvFsyncSlow
        expr: histogram_quantile(0.99, rate(ringkv_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The slowest 1% of WAL syncs on {{ $labels.instance }} take over {{ $value | humanizeDuration }}.
          remedy: Look for other users of the disk and for an IOPS limit, or move the data to a faster disk.

      - alert: RingkvCompactionDebtHigh
        expr: >-
          ringkv_compaction_debt_bytes > 4 * 1024 ^ 3
          and ringkv_compaction_debt_bytes > ignoring (kind) ringkv_disk_used_bytes{kind="tables"} / 2
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Compactions on {{ $labels.instance }} are {{ $value | humanize1024 }}B behind.
          remedy: Lower the write rate, add a node, or use a faster disk. `kvctl status --engine` shows each store.

      - alert: RingkvWritesThrottled
        expr: rate(ringkv_writes_throttled_total[5m]) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} delays writes, because flushes or compactions are behind.
          remedy: Lower the write rate, add a node, or use a faster disk.

  - name: ringkv-requests
    rules:
      - alert: RingkvRequestsSlow
        expr: histogram_quantile(0.99, rate(ringkv_request_duration_seconds_bucket{op!="scan"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The slowest 1% of {{ $labels.op }} requests on {{ $labels.instance }} take over {{ $value | humanizeDuration
            }}.
          remedy: Compare the node's fsync time, cache misses and CPU use. `kvctl dashboard` shows hot shards and keys.

      - alert: RingkvRequestsRejected
        expr: >-
          sum by (job, instance) (rate(ringkv_request_errors_total{op!="other", reason!~"redirect|invalid"}[5m]))
          / sum by (job, instance) (rate(ringkv_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} rejects {{ $value | humanizePercentage }} of its requests.
          remedy: >-
            See the `reason` label of `ringkv_request_errors_total`. For `busy`, lower the load or add a node; otherwise
            run `kvctl status`.

      - alert: RingkvMemoryShort
        expr: ringkv_memory_short > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} is at its memory budget, although it has shrunk its caches.
          remedy: Raise the node's `memory` setting, or add a node. `ringkv_memory_bytes` shows the owners.

      - alert: RingkvFileDescriptorsShort
        expr: process_open_fds / process_max_fds > 0.9 and on (job, instance) ringkv_build_info
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors.
          remedy: Raise the hard limit, such as systemd's `LimitNOFILE`, and restart the node.

  - name: ringkv-replication
    rules:
      - alert: RingkvReplicaLagging
        expr: ringkv_raft_follower_lag_entries > 10000 or ringkv_raft_apply_lag_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A replica of a shard on {{ $labels.instance }} is {{ $value }} entries behind.
          remedy: Find the replica with `kvctl status --shards`, and check the disk, CPU and network of its node.

      - alert: RingkvElectionsFrequent
        expr: >-
          sum by (job) (increase(ringkv_raft_elections_total[5m])) > 3
          unless on (job) max_over_time(ringkv_moving_replicas[5m]) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: The shards of {{ $labels.job }} keep electing leaders.
          remedy: >-
            Look for packet loss, slow WAL syncs and paused or overloaded nodes. A long rolling restart also causes
            this.

      - alert: RingkvMovesStuck
        expr: >-
          sum by (job) (ringkv_moving_replicas) > 0
          unless on (job) increase(ringkv_snapshot_bytes_total[10m]) > 0
          unless on (job) increase(ringkv_replicas_created_total[10m]) > 0
          unless on (job) increase(ringkv_replicas_deleted_total[10m]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The moves of {{ $labels.job }} do not advance.
          remedy: Run `kvctl moves`, which says what each move waits for, and whether moves are paused.

      - alert: RingkvCertificateExpiring
        expr: ringkv_tls_expiry_timestamp_seconds - time() < 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A certificate or token ({{ $labels.certificate }}) of {{ $labels.instance }} expires within 7 days.
          remedy: Run `kvctl doctor`, which names what expires and how to replace it.

      - alert: RingkvBackupOverdue
        expr: min by (job) (ringkv_backup_age_seconds) > 36 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The cluster {{ $labels.job }} has no complete backup from the last 36 hours.
          remedy: Read the log of the scheduled `kvctl backup create`, or set one up.

      - alert: RingkvHintsPilingUp
        expr: ringkv_hints > 1000 and delta(ringkv_hints[10m]) >= 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} holds {{ $value }} writes for replicas that it cannot reach.
          remedy: Run `kvctl status`, and restart or drain the node that is down.

      - alert: RingkvHintsRefused
        expr: increase(ringkv_hint_events_total{event="refused"}[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.instance }} refuses hints, so eventual writes may have fewer than W copies.
          remedy: Restart or drain the node that is down, and then run `kvctl repair`.

      - alert: RingkvReplicasNotAgreeing
        expr: ringkv_anti_entropy_age_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            An eventual replica on {{ $labels.instance }} has not agreed with its peers for {{ $value | humanizeDuration
            }}.
          remedy: Run `kvctl repair`, which names the replicas that are unreachable or damaged.
