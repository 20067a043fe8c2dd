# Input of `promtool test rules`. See `broker_metrics.rs`.
rule_files: [../../container/observability/alerts.yml]
tests:
  - name: a healthy service whose roles have separate jobs is silent
    interval: 1m
    input_series:
      - { series: 'corriere_listener_receiving{job="web", listener="mail"}', values: 0x30 }
      - { series: 'corriere_listener_receiving{job="worker", listener="mail"}', values: 1x30 }
      - { series: 'corriere_listener_instances{job="web", listener="mail"}', values: 2x10 0 2x19 }
      - { series: 'corriere_listener_instances{job="worker", listener="mail"}', values: 2x30 }
      - { series: 'corriere_listener_stalled_workers{job="worker", listener="mail"}', values: 0x30 }
      # A reminder from last week has been due for seconds, and an old retry has passed through.
      - { series: 'corriere_queue_oldest_seconds{job="web", destination="queue://mail", state="scheduled"}', values: 604800x30 }
      - { series: 'corriere_queue_oldest_seconds{job="web", destination="queue://mail", state="retrying"}', values: 18001x3 stale }
      - { series: 'corriere_queue_messages{job="web", destination="queue://mail", state="scheduled"}', values: 50000x30 }
      - { series: 'corriere_queue_due_seconds{job="web", destination="queue://mail"}', values: 3x30 }
      - { series: 'corriere_queue_due_messages{job="web", destination="queue://mail"}', values: 20x30 }
      - { series: 'corriere_dead_letters{job="web", listener="mail"}', values: 0x30 }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[30m])', eval_time: 30m, exp_samples: [] }
  - name: each alert fires, also if only the web role is left
    interval: 1m
    input_series:
      - { series: 'corriere_listener_instances{job="web", listener="mail"}', values: 0x20 }
      - { series: 'corriere_listener_stalled_workers{job="worker", listener="print"}', values: 1x20 }
      - { series: 'corriere_queue_due_seconds{job="web", destination="queue://mail"}', values: 0+60x20 }
      - { series: 'corriere_queue_due_messages{job="web", destination="queue://mail"}', values: 20000x20 }
      - { series: 'corriere_queue_oldest_seconds{job="web", destination="queue://hooks", state="retrying"}', values: 3700+60x20 }
      - { series: 'corriere_queue_messages{job="web", destination="queue://DLQ.hooks", state="dead"}', values: 1x20 }
      - { series: 'corriere_dead_letters{job="web", listener="print"}', values: 1x20 }
      - { series: 'corriere_queue_unconsumed_messages{job="web", destination="queue://order"}', values: 5x20 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MessagesWaitTooLong"}', value: 1 }
          - { labels: '{alertname="BacklogIsLarge"}', value: 1 }
          - { labels: '{alertname="MessagesKeepFailing"}', value: 1 }
          - { labels: '{alertname="DeadLetters"}', value: 2 }
          - { labels: '{alertname="QueueHasNoConsumer"}', value: 1 }
          - { labels: '{alertname="NoInstanceReceives"}', value: 1 }
          - { labels: '{alertname="HandlerIsStalled"}', value: 1 }
