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
      # One worker finishes a long job before it stops. The database restarts, and a send fails.
      - { series: 'corriere_health_status{job="worker", instance="old", component="application"}', values: 2x30 }
      - { series: 'corriere_health_status{job="worker", instance="new", component="application"}', values: 2 0x29 }
      - { series: 'corriere_health_status{job="worker", instance="new", component="data_sources.shop"}', values: 0x10 2 0x18 }
      - { series: 'corriere_send_errors_total{job="web", destination="mail"}', values: 0x10 1x19 }
      # This target does not run Corriere.
      - { series: 'up{job="worker", instance="other"}', values: 0x30 }
      # A newsletter waits for a rate limit, which not every scrape sees.
      - { series: 'corriere_queue_due_messages{job="web", destination="queue://news"}', values: 5000x30 }
      - { series: 'corriere_queue_due_seconds{job="web", destination="queue://news"}', values: 0+60x30 }
      - series: 'corriere_listener_held_instances{job="web", destination="queue://news", reason="rate_limit_reached"}'
        values: 1x12 stale _x6 1x10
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
      - { series: 'up{job="worker", instance="dead"}', values: 1 0x19 }
      - { series: 'corriere_health_status{job="worker", instance="dead", component="application"}', values: 0 stale }
      - { series: 'corriere_health_status{job="reports", instance="starting", component="application"}', values: 2x20 }
      - { series: 'corriere_health_status{job="web", instance="a", component="data_sources.shop"}', values: 2x20 }
      - { series: 'corriere_health_status{job="web", instance="a", component="listeners.flapping"}', values: 1x5 0 2 0 1x11 }
      - { series: 'corriere_send_errors_total{job="web", destination="mail"}', values: 0+1x20 }
      - { series: 'corriere_outbox_lag_seconds{job="web", data_source="shop"}', values: 0+60x20 }
      # Neither the pause of another listener nor a fault excuses the backlog of `mail`.
      - series: 'corriere_listener_held_instances{job="web", listener="news", destination="queue://news", reason="paused"}'
        values: 1x70
      - series: 'corriere_listener_held_instances{job="web", listener="mail", destination="queue://mail", reason="circuit_breaker"}'
        values: 1x20
      # In the application's own recorder, a pause that has ended stays as NaN.
      - series: 'corriere_listener_held_instances{job="web", listener="mail", destination="queue://mail", reason="paused"}'
        values: NaN+0x20
      # A limit excuses a long wait, but not a large backlog.
      - { series: 'corriere_queue_due_messages{job="web", destination="queue://texts"}', values: 20000x20 }
      - series: 'corriere_listener_held_instances{job="web", destination="queue://texts", reason="rate_limit_reached"}'
        values: 1x20
      - { series: 'corriere_queue_unconsumed_messages{job="web", destination="queue://order"}', values: 5x20 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MessagesWaitTooLong"}', value: 1 }
          - { labels: '{alertname="BacklogIsLarge"}', value: 2 }
          - { labels: '{alertname="MessagesKeepFailing"}', value: 1 }
          - { labels: '{alertname="DeadLetters"}', value: 2 }
          - { labels: '{alertname="QueueHasNoConsumer"}', value: 1 }
          - { labels: '{alertname="NoInstanceReceives"}', value: 1 }
          - { labels: '{alertname="HandlerIsStalled"}', value: 1 }
          - { labels: '{alertname="InstanceIsUnreachable"}', value: 1 }
          - { labels: '{alertname="ComponentIsDown"}', value: 2 }
          - { labels: '{alertname="ComponentIsDegraded"}', value: 1 }
          - { labels: '{alertname="SendsKeepFailing"}', value: 1 }
          - { labels: '{alertname="OutboxIsStuck"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - { labels: '{alertname="ListenerIsPaused"}', value: 1 }
