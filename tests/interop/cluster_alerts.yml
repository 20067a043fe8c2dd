# Input of `promtool test rules`. See `broker_metrics.rs`.
rule_files: [../../server/deploy/alerts.yml]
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
