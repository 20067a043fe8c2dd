# Input of `promtool test rules`. See `broker_metrics.rs`.
rule_files: [../../broker/server/deploy/alerts.yml]
tests:
  - name: followers are silent, and the leader fails after 10 minutes
    interval: 1m
    input_series:
      - { series: 'up{job="corriere-cluster", instance="a"}', values: 1x10 0x10 }
      - { series: 'up{job="corriere-cluster", instance="b"}', values: 0x21 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 10m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="CorriereClusterDown"}', value: 1 }]
  - name: one member lags, one restarts, and one stays down
    interval: 1m
    input_series:
      - { series: 'corriere_cluster_member_lag_entries{member="a", role="learner"}', values: 20000x15 }
      - { series: 'corriere_cluster_member_lag_entries{member="b", role="follower"}', values: 5x15 }
      - { series: 'corriere_cluster_member_up{member="b", role="follower"}', values: 1x14 0 }
      - { series: 'corriere_cluster_member_up{member="c", role="follower"}', values: 0x15 }
    promql_expr_test:
      - expr: count by (alertname, member) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="CorriereMemberLagging", member="a"}', value: 1 }
          - { labels: '{alertname="CorriereMemberDown", member="c"}', value: 1 }
  - name: one member answers but stays behind, and one catches up
    interval: 1m
    input_series:
      - { series: 'corriere_cluster_member_up{member="a"}', values: 1x15 }
      - { series: 'corriere_cluster_member_up{member="b"}', values: 1x15 }
      - { series: 'corriere_cluster_member_caught_up{member="a"}', values: 0x15 }
      - { series: 'corriere_cluster_member_caught_up{member="b"}', values: 0x5 1x9 }
    promql_expr_test:
      - expr: count by (alertname, member) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="CorriereMemberBehind", member="a"}', value: 1 }]
  - name: one broker restarts, one stays down, and one has a full store
    interval: 1m
    input_series:
      - { series: 'up{job="corriere", instance="a"}', values: 1 0 1x10 }
      - { series: 'up{job="corriere", instance="b"}', values: 1x4 0x7 }
      - { series: 'corriere_broker_store_full{instance="c"}', values: 0x4 1x7 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: [] }
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="CorriereDown", instance="b"}', value: 1 }
          - { labels: '{alertname="CorriereStoreFull", instance="c"}', value: 1 }
  - name: storage grows from 79 % to 80 %, and a store without a limit is silent
    interval: 1m
    input_series:
      - { series: 'corriere_broker_store_used_bytes{instance="a"}', values: 79x10 80x10 }
      - { series: 'corriere_broker_store_limit_bytes{instance="a"}', values: 100x21 }
      - { series: 'corriere_broker_disk_free_bytes{instance="a"}', values: 21x10 20x10 }
      - { series: 'corriere_broker_disk_size_bytes{instance="a"}', values: 100x21 }
      - { series: 'corriere_broker_temp_used_bytes{instance="a"}', values: 79x10 80x10 }
      - { series: 'corriere_broker_temp_limit_bytes{instance="a"}', values: 100x21 }
      - { series: 'corriere_broker_store_used_bytes{instance="b"}', values: 1000x21 }
      - { series: 'corriere_broker_temp_used_bytes{instance="b"}', values: 0x21 }
      - { series: 'corriere_broker_temp_limit_bytes{instance="b"}', values: 0x21 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: [] }
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="CorriereStoreFilling", instance="a"}', value: 1 }
          - { labels: '{alertname="CorriereDiskFilling", instance="a"}', value: 1 }
          - { labels: '{alertname="CorriereTempStorageFilling", instance="a"}', value: 1 }
  - name: a message gets old, and a bridge stays down
    interval: 1m
    input_series:
      - { series: 'corriere_broker_oldest_message_age_seconds{instance="a"}', values: 3000+60x20 }
      - { series: 'corriere_bridge_up{instance="b"}', values: 1x10 0x10 }
      - { series: 'corriere_bridge_up{instance="c"}', values: 1x17 0x3 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: [] }
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="CorriereOldMessages", instance="a"}', value: 1 }
          - { labels: '{alertname="CorriereBridgeDown", instance="b"}', value: 1 }
  - name: a stall counts unless the queue is being consumed or holds dead letters
    interval: 1m
    input_series:
      - { series: 'corriere_destination_stalled{destination="orders", reason="no_consumer"}', values: 1x20 }
      - { series: 'corriere_destination_acknowledged_total{destination="orders"}', values: 7x20 }
      - { series: 'corriere_destination_stalled{destination="busy", reason="flow_control"}', values: 1x20 }
      - { series: 'corriere_destination_acknowledged_total{destination="busy"}', values: 0+10x20 }
      - { series: 'corriere_destination_blocked_sends{destination="busy"}', values: 3x20 }
      - { series: 'corriere_destination_stalled{destination="DLQ.orders", reason="no_consumer"}', values: 1x20 }
      - { series: 'corriere_destination_dead_letters{destination="DLQ.orders"}', values: 2x20 }
      - { series: 'corriere_destination_dead_letters{destination="DLQ.empty"}', values: 0x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: [] }
      - expr: count by (alertname, destination) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="CorriereQueueStalled", destination="orders"}', value: 1 }
          - { labels: '{alertname="CorriereProducersBlocked", destination="busy"}', value: 1 }
          - { labels: '{alertname="CorriereDeadLetters", destination="DLQ.orders"}', value: 1 }
  - name: a branch is forgotten, the clock steps, the log blocks, and one crowd of logins does not end
    interval: 1m
    input_series:
      - { series: 'corriere_branch_in_doubt_seconds{xid="XID:1:61:01"}', values: 60+60x20 }
      - { series: corriere_clock_steps_total, values: 1x10 3x10 }
      - { series: corriere_log_dropped_lines_total, values: 0x10 0+50x10 }
      - { series: 'corriere_logins_overflowed_total{instance="flooded"}', values: 0+100x20 }
      - { series: 'corriere_logins_overflowed_total{instance="restarted"}', values: 0x15 900x5 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 8m, exp_samples: [] }
      - expr: count by (alertname, instance, xid) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="CorriereBranchInDoubt", xid="XID:1:61:01"}', value: 1 }
          - { labels: '{alertname="CorriereClockStepped"}', value: 1 }
          - { labels: '{alertname="CorriereLogLinesDropped"}', value: 1 }
          - { labels: '{alertname="CorriereLoginsOverflowing", instance="flooded"}', value: 1 }
  - name: a backlog counts only if it is long and growing
    interval: 1m
    input_series:
      - { series: 'corriere_destination_pending_messages{destination="growing"}', values: 20000+100x20 }
      - { series: 'corriere_destination_pending_messages{destination="draining"}', values: 20000-100x20 }
      - { series: 'corriere_destination_pending_messages{destination="short"}', values: 0+100x20 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: [] }
      - expr: count by (alertname, destination) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="CorriereBacklogGrowing", destination="growing"}', value: 1 }
  - name: scrubbing finds damage in one queue
    interval: 1m
    input_series:
      - { series: 'corriere_broker_store_damaged{instance="a"}', values: 0 0 1 }
      - { series: 'corriere_destination_damaged_messages{destination="orders"}', values: 0 0 2 }
      - { series: 'corriere_destination_damaged_messages{destination="emails"}', values: 0 0 0 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 1m, exp_samples: [] }
      - expr: count by (alertname, destination) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="CorriereStoreDamaged"}', value: 1 }
          - { labels: '{alertname="CorriereMessagesDamaged", destination="orders"}', value: 1 }
  - name: one member repairs itself, and one stays damaged
    interval: 1m
    input_series:
      - { series: 'corriere_cluster_member_damaged{member="a"}', values: 1 0 0 }
      - { series: 'corriere_cluster_member_set_aside_directories{member="a"}', values: 0 1 1 }
      - { series: 'corriere_cluster_member_damaged{member="b"}', values: 1 1 1 }
      - { series: 'corriere_cluster_member_set_aside_directories{member="b"}', values: 0 0 0 }
    promql_expr_test:
      - expr: count by (alertname, member) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="CorriereFilesSetAside", member="a"}', value: 1 }
          - { labels: '{alertname="CorriereMemberDamaged", member="b"}', value: 1 }
  - name: one broker keeps turning clients away, and one does so briefly
    interval: 1m
    input_series:
      - { series: 'corriere_logins_failed_total{instance="bad"}', values: 0+1x20 }
      - { series: 'corriere_logins_failed_total{instance="good"}', values: 0x15 3x5 }
      - { series: 'corriere_connections_refused_total{instance="bad"}', values: 0+1x20 }
      - { series: 'corriere_connections_refused_total{instance="good"}', values: 0x15 3x5 }
      - { series: 'corriere_quota_used{instance="bad"}', values: 95x20 }
      - { series: 'corriere_quota_used{instance="good"}', values: 50x20 }
      - { series: 'corriere_quota_limit{instance="bad"}', values: 100x20 }
      - { series: 'corriere_quota_limit{instance="good"}', values: 100x20 }
      - { series: 'corriere_certificate_expiry_timestamp_seconds{instance="bad"}', values: 86400x20 }
      - { series: 'corriere_certificate_expiry_timestamp_seconds{instance="good"}', values: 8640000x20 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="CorriereLoginsFailing", instance="bad"}', value: 1 }
          - { labels: '{alertname="CorriereConnectionsRefused", instance="bad"}', value: 1 }
          - { labels: '{alertname="CorriereQuotaFilling", instance="bad"}', value: 1 }
          - { labels: '{alertname="CorriereCertificateExpiring", instance="bad"}', value: 1 }
  - name: one member has a slow disk and an old certificate
    interval: 1m
    input_series:
      - { series: 'corriere_fsync_duration_seconds_count{instance="bad"}', values: 0+100x20 }
      - { series: 'corriere_fsync_duration_seconds_sum{instance="bad"}', values: 0+20x20 }
      - { series: 'corriere_fsync_duration_seconds_count{instance="good"}', values: 0+10000x20 }
      - { series: 'corriere_fsync_duration_seconds_sum{instance="good"}', values: 0+50x20 }
      - { series: 'corriere_fsync_duration_seconds_count{instance="idle"}', values: 1x20 }
      - { series: 'corriere_fsync_duration_seconds_sum{instance="idle"}', values: 1x20 }
      - { series: 'corriere_cluster_member_certificate_expiry_timestamp_seconds{instance="bad"}', values: 86400x20 }
      - { series: 'corriere_cluster_member_certificate_expiry_timestamp_seconds{instance="good"}', values: 8640000x20 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="CorriereFsyncSlow", instance="bad"}', value: 1 }
          - { labels: '{alertname="CorriereMemberCertificateExpiring", instance="bad"}', value: 1 }
