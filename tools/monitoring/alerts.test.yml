# Tests of the alert rules: promtool test rules tools/monitoring/alerts.test.yml
#
# Each test has one sample per minute. The series named `bad` must fire the alert, and all others must not.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: RingkvNodeDown
    interval: 1m
    input_series:
      - {series: 'up{job="ringkv", instance="bad"}', values: '0x60'}
      - {series: 'up{job="ringkv", instance="good"}', values: '1 0 1x58'}
      - {series: 'up{job="db", instance="bad-renamed"}', values: '1 0x59'}
      - {series: 'ringkv_build_info{job="db", instance="bad-renamed"}', values: '1'}
      - {series: 'up{job="web", instance="other-program"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvNodeDown", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{instance="bad"}', value: 1}, {labels: '{instance="bad-renamed"}', value: 1}]

  - name: RingkvNodesMissing
    interval: 1m
    input_series:
      - {series: 'ringkv_cluster_nodes{job="bad", instance="db1", state="active"}', values: '2x60'}
      - {series: 'up{job="bad", instance="db1"}', values: '1x60'}
      - {series: 'ringkv_cluster_nodes{job="good", instance="db1", state="active"}', values: '2x60'}
      - {series: 'ringkv_cluster_nodes{job="good", instance="db1", state="replaced"}', values: '1x60'}
      - {series: 'up{job="good", instance="db1"}', values: '1x60'}
      - {series: 'up{job="good", instance="db2"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="RingkvNodesMissing", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: RingkvMetricsAbsent
    interval: 1m
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertname="RingkvMetricsAbsent", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{alertname="RingkvMetricsAbsent"}', value: 1}]

  - name: RingkvNodeNotReady
    interval: 1m
    input_series:
      - {series: 'ringkv_ready{job="ringkv", instance="bad"}', values: '0x60'}
      - {series: 'ringkv_ready{job="ringkv", instance="good"}', values: '0 0 1x58'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvNodeNotReady", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvNodeRestarting
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="ringkv", instance="bad"}', values: '1+300x60'}
      - {series: 'process_start_time_seconds{job="ringkv", instance="good"}', values: '1 2x59'}
      - {series: 'ringkv_build_info{job="ringkv", instance="bad"}', values: '1x60'}
      - {series: 'ringkv_build_info{job="ringkv", instance="good"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvNodeRestarting", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvNodeDownInGossip
    interval: 1m
    input_series:
      - {series: 'ringkv_gossip_members{job="bad", instance="db1", state="down"}', values: '1x60'}
      - {series: 'ringkv_gossip_members{job="good", instance="db1", state="down"}', values: '1x60'}
      - {series: 'up{job="bad", instance="db1"}', values: '1x60'}
      - {series: 'up{job="good", instance="db1"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="RingkvNodeDownInGossip", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: RingkvShardsLeaderless
    interval: 1m
    input_series:
      - {series: 'ringkv_raft_leaderless_replicas{job="ringkv", instance="bad"}', values: '4x60'}
      - {series: 'ringkv_raft_leaderless_replicas{job="ringkv", instance="good"}', values: '0 4 0x58'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvShardsLeaderless", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvMetaGroupLeaderless
    interval: 1m
    input_series:
      - {series: 'ringkv_meta_leader{job="bad", instance="db1"}', values: '0x60'}
      - {series: 'ringkv_meta_leader{job="good", instance="db1"}', values: '0x60'}
      - {series: 'ringkv_meta_leader{job="good", instance="db2"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="RingkvMetaGroupLeaderless", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: RingkvShardsUnderReplicated
    interval: 1m
    input_series:
      - {series: 'ringkv_raft_under_replicated_shards{job="bad", instance="db1"}', values: '3x60'}
      - {series: 'ringkv_raft_under_replicated_shards{job="good", instance="db1"}', values: '3 3 0x58'}
      - {series: 'ringkv_raft_shards{job="good", instance="db1"}', values: '3x60'}
      - {series: 'ringkv_raft_leaders{job="good", instance="db1"}', values: '3x60'}
      - {series: 'ringkv_raft_under_replicated_shards{job="bad-majority", instance="db1"}', values: '3 3 3 0x57'}
      - {series: 'ringkv_raft_shards{job="bad-majority", instance="db1"}', values: '3x60'}
      - {series: 'ringkv_raft_leaders{job="bad-majority", instance="db1"}', values: '3 3 3 0x57'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="RingkvShardsUnderReplicated", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{job="bad"}', value: 1}, {labels: '{job="bad-majority"}', value: 1}]

  - name: RingkvTransactionLockStuck
    interval: 1m
    input_series:
      - {series: 'ringkv_transaction_oldest_lock_age_seconds{job="ringkv", instance="bad"}', values: '0+60x60'}
      - {series: 'ringkv_transaction_oldest_lock_age_seconds{job="ringkv", instance="busy"}', values: '0.2x60'}
      - {series: 'ringkv_transaction_oldest_lock_age_seconds{job="ringkv", instance="brief"}', values: '0 0 0 15 0x56'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvTransactionLockStuck", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvStoreFailed
    interval: 1m
    input_series:
      - {series: 'ringkv_stores{job="ringkv", instance="bad", state="failed"}', values: '1x60'}
      - {series: 'ringkv_stores{job="ringkv", instance="good", state="failed"}', values: '0x60'}
      - {series: 'ringkv_stores{job="ringkv", instance="good", state="serving"}', values: '2x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvStoreFailed", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvStoreStalled
    interval: 1m
    input_series:
      - {series: 'ringkv_stores{job="ringkv", instance="bad", state="stalled"}', values: '1x60'}
      - {series: 'ringkv_stores{job="ringkv", instance="good", state="stalled"}', values: '1 0x59'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvStoreStalled", alertstate="firing"})
        eval_time: 4m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvCorruptionFound
    interval: 1m
    input_series:
      - {series: 'ringkv_corruptions_found_total{job="ringkv", instance="bad"}', values: '0 1x59'}
      - {series: 'ringkv_corruptions_found_total{job="ringkv", instance="good"}', values: '1 1 0x58'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvCorruptionFound", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvCorruptionNotRepaired
    interval: 1m
    input_series:
      - {series: 'ringkv_corrupt_replicas{job="ringkv", instance="bad"}', values: '1x60'}
      - {series: 'ringkv_corrupt_replicas{job="ringkv", instance="good"}', values: '1x5 0x54'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvCorruptionNotRepaired", alertstate="firing"})
        eval_time: 17m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvConditionLasts
    interval: 1m
    input_series:
      - {series: 'ringkv_conditions{job="ringkv", instance="bad", cause="link stalled"}', values: '1x60'}
      - {series: 'ringkv_conditions{job="ringkv", instance="good", cause="link stalled"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvConditionLasts", alertstate="firing"})
        eval_time: 4m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvOverloaded
    interval: 1m
    input_series:
      - {series: 'ringkv_conditions{job="ringkv", instance="bad", cause="CPU overload"}', values: '1x60'}
      - {series: 'ringkv_conditions{job="ringkv", instance="good", cause="CPU overload"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvOverloaded", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvDiskFull
    interval: 1m
    input_series:
      - {series: 'ringkv_disk_full{job="ringkv", instance="bad"}', values: '1x60'}
      - {series: 'ringkv_disk_full{job="ringkv", instance="good"}', values: '0x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvDiskFull", alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvDiskNearlyFull
    interval: 1m
    input_series:
      - {series: 'ringkv_disk_available_bytes{job="ringkv", instance="bad"}', values: '14x60'}
      - {series: 'ringkv_disk_available_bytes{job="ringkv", instance="good"}', values: '16x60'}
      - {series: 'ringkv_disk_capacity_bytes{job="ringkv", instance="bad"}', values: '100x60'}
      - {series: 'ringkv_disk_capacity_bytes{job="ringkv", instance="good"}', values: '100x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvDiskNearlyFull", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvFsyncSlow
    interval: 1m
    input_series:
      - {series: 'ringkv_wal_fsync_duration_seconds_bucket{job="ringkv", instance="bad", le="0.1"}', values: '0+90x60'}
      - series: 'ringkv_wal_fsync_duration_seconds_bucket{job="ringkv", instance="good", le="0.1"}'
        values: 0+100x60
      - series: 'ringkv_wal_fsync_duration_seconds_bucket{job="ringkv", instance="bad", le="0.25"}'
        values: 0+100x60
      - series: 'ringkv_wal_fsync_duration_seconds_bucket{job="ringkv", instance="good", le="0.25"}'
        values: 0+100x60
      - series: 'ringkv_wal_fsync_duration_seconds_bucket{job="ringkv", instance="bad", le="+Inf"}'
        values: 0+100x60
      - series: 'ringkv_wal_fsync_duration_seconds_bucket{job="ringkv", instance="good", le="+Inf"}'
        values: 0+100x60
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvFsyncSlow", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvCompactionDebtHigh
    interval: 1m
    input_series:
      - {series: 'ringkv_compaction_debt_bytes{job="ringkv", instance="bad"}', values: '5000000000x60'}
      - {series: 'ringkv_compaction_debt_bytes{job="ringkv", instance="good"}', values: '5000000000x60'}
      - {series: 'ringkv_disk_used_bytes{job="ringkv", instance="bad", kind="tables"}', values: '8000000000x60'}
      - {series: 'ringkv_disk_used_bytes{job="ringkv", instance="good", kind="tables"}', values: '100000000000x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvCompactionDebtHigh", alertstate="firing"})
        eval_time: 32m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvWritesThrottled
    interval: 1m
    input_series:
      - {series: 'ringkv_writes_throttled_total{job="ringkv", instance="bad"}', values: '0+600x60'}
      - {series: 'ringkv_writes_throttled_total{job="ringkv", instance="good"}', values: '0 600x59'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvWritesThrottled", alertstate="firing"})
        eval_time: 17m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvRequestsSlow
    interval: 1m
    input_series:
      - series: 'ringkv_request_duration_seconds_bucket{job="ringkv", instance="bad", op="write", le="0.5"}'
        values: 0+90x60
      - series: 'ringkv_request_duration_seconds_bucket{job="ringkv", instance="good", op="write", le="0.5"}'
        values: 0+100x60
      - series: 'ringkv_request_duration_seconds_bucket{job="ringkv", instance="bad", op="write", le="1"}'
        values: 0+100x60
      - series: 'ringkv_request_duration_seconds_bucket{job="ringkv", instance="good", op="write", le="1"}'
        values: 0+100x60
      - series: 'ringkv_request_duration_seconds_bucket{job="ringkv", instance="bad", op="write", le="+Inf"}'
        values: 0+100x60
      - series: 'ringkv_request_duration_seconds_bucket{job="ringkv", instance="good", op="write", le="+Inf"}'
        values: 0+100x60
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvRequestsSlow", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvRequestsRejected
    interval: 1m
    input_series:
      - {series: 'ringkv_requests_total{job="ringkv", instance="bad", op="write"}', values: '0+100x60'}
      - {series: 'ringkv_requests_total{job="ringkv", instance="good", op="write"}', values: '0+100x60'}
      - series: 'ringkv_request_errors_total{job="ringkv", instance="bad", op="write", reason="busy"}'
        values: 0+10x60
      - series: 'ringkv_request_errors_total{job="ringkv", instance="good", op="write", reason="busy"}'
        values: 0+4x60
      - series: 'ringkv_request_errors_total{job="ringkv", instance="good", op="write", reason="redirect"}'
        values: 0+50x60
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvRequestsRejected", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvMemoryShort
    interval: 1m
    input_series:
      - {series: 'ringkv_memory_short{job="ringkv", instance="bad"}', values: '1x60'}
      - {series: 'ringkv_memory_short{job="ringkv", instance="good"}', values: '1 1 0x58'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvMemoryShort", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvFileDescriptorsShort
    interval: 1m
    input_series:
      - {series: 'process_open_fds{job="ringkv", instance="bad"}', values: '95x60'}
      - {series: 'process_open_fds{job="ringkv", instance="good"}', values: '85x60'}
      - {series: 'process_max_fds{job="ringkv", instance="bad"}', values: '100x60'}
      - {series: 'process_max_fds{job="ringkv", instance="good"}', values: '100x60'}
      - {series: 'ringkv_build_info{job="ringkv", instance="bad"}', values: '1x60'}
      - {series: 'ringkv_build_info{job="ringkv", instance="good"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvFileDescriptorsShort", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvReplicaLagging
    interval: 1m
    input_series:
      - {series: 'ringkv_raft_follower_lag_entries{job="ringkv", instance="bad"}', values: '20000x60'}
      - {series: 'ringkv_raft_follower_lag_entries{job="ringkv", instance="good"}', values: '900x60'}
      - {series: 'ringkv_raft_apply_lag_entries{job="ringkv", instance="bad-apply"}', values: '20000x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvReplicaLagging", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{instance="bad"}', value: 1}, {labels: '{instance="bad-apply"}', value: 1}]

  - name: RingkvElectionsFrequent
    interval: 1m
    input_series:
      - {series: 'ringkv_raft_elections_total{job="bad", instance="db1", result="won"}', values: '0+2x60'}
      - {series: 'ringkv_raft_elections_total{job="good", instance="db1", result="won"}', values: '0 64x59'}
      - {series: 'ringkv_raft_elections_total{job="moving", instance="db1", result="won"}', values: '0+2x60'}
      - {series: 'ringkv_moving_replicas{job="moving", instance="db1", direction="joining"}', values: '1x60'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="RingkvElectionsFrequent", alertstate="firing"})
        eval_time: 22m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: RingkvMovesStuck
    interval: 1m
    input_series:
      - {series: 'ringkv_moving_replicas{job="bad", instance="db1", direction="joining"}', values: '1x60'}
      - {series: 'ringkv_moving_replicas{job="good", instance="db1", direction="joining"}', values: '1x60'}
      - {series: 'ringkv_snapshot_bytes_total{job="bad", instance="db1", direction="received"}', values: '5x60'}
      - {series: 'ringkv_snapshot_bytes_total{job="good", instance="db1", direction="received"}', values: '0+5x60'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="RingkvMovesStuck", alertstate="firing"})
        eval_time: 32m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: RingkvCertificateExpiring
    interval: 1m
    input_series:
      - {series: 'ringkv_tls_expiry_timestamp_seconds{job="ringkv", instance="bad"}', values: '600000x60'}
      - {series: 'ringkv_tls_expiry_timestamp_seconds{job="ringkv", instance="good"}', values: '700000x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvCertificateExpiring", alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvBackupOverdue
    interval: 1m
    input_series:
      - {series: 'ringkv_backup_age_seconds{job="bad", instance="a"}', values: '130000+60x70'}
      - {series: 'ringkv_backup_age_seconds{job="good", instance="a"}', values: '86400+60x70'}
      - {series: 'ringkv_backup_age_seconds{job="good", instance="cut-off"}', values: '172800+60x70'}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="RingkvBackupOverdue", alertstate="firing"})
        eval_time: 62m
        exp_samples: [{labels: '{job="bad"}', value: 1}]

  - name: RingkvHintsPilingUp
    interval: 1m
    input_series:
      - {series: 'ringkv_hints{job="ringkv", instance="bad"}', values: '2000+100x60'}
      - {series: 'ringkv_hints{job="ringkv", instance="good"}', values: '9000-100x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvHintsPilingUp", alertstate="firing"})
        eval_time: 32m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvHintsRefused
    interval: 1m
    input_series:
      - {series: 'ringkv_hint_events_total{job="ringkv", instance="bad", event="refused"}', values: '0+5x60'}
      - {series: 'ringkv_hint_events_total{job="ringkv", instance="good", event="refused"}', values: '5x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvHintsRefused", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: RingkvReplicasNotAgreeing
    interval: 1m
    input_series:
      - {series: 'ringkv_anti_entropy_age_seconds{job="ringkv", instance="bad"}', values: '300+60x60'}
      - {series: 'ringkv_anti_entropy_age_seconds{job="ringkv", instance="good"}', values: '5x60'}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="RingkvReplicasNotAgreeing", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]
