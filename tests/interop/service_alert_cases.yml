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
  - name: a listener that only fails fires without a gap, until it succeeds
    interval: 1m
    input_series:
      # The attempts of 50 messages with the `patient` policy. The mail server returns after 5 h.
      - series: 'corriere_processed_messages_total{job="worker", instance="a", listener="mail", outcome="redelivered"}'
        values: 0 50 150 200 250x2 300x4 350x10 400x20 450x42 500x59 550x59 600x59 650x33
      - series: 'corriere_processed_messages_total{job="worker", instance="a", listener="mail", outcome="success"}'
        values: 7x299 57x60
      # One such message, whose every delay has the most jitter.
      - series: 'corriere_processed_messages_total{job="worker", instance="a", listener="hooks", outcome="redelivered"}'
        values: 0 1 3 4 5x2 6x5 7x11 8x22 9x46 10x65 11x65 12x65 13x65 14x1
      - series: 'corriere_processed_messages_total{job="worker", instance="a", listener="hooks", outcome="success"}'
        values: 0x360
    promql_expr_test:
      - expr: sum by (alertname, listener) (count_over_time(ALERTS{alertstate="firing"}[6h]))
        eval_time: 6h
        exp_samples:
          # Both fire 20 minutes after their third failure.
          - { labels: '{alertname="ListenerOnlyFails", listener="mail"}', value: 279 }
          - { labels: '{alertname="ListenerOnlyFails", listener="hooks"}', value: 339 }
  - name: a listener that only fails fires again after one success, although its attempts are rare
    interval: 1m
    input_series:
      - series: 'corriere_processed_messages_total{job="worker", instance="a", listener="mail", outcome="redelivered"}'
        values: 450x9 500x59 550x59 600x59 650x59 700x59
      - series: 'corriere_processed_messages_total{job="worker", instance="a", listener="mail", outcome="success"}'
        values: 7x99 8x209
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 160m, exp_samples: [] }
      - expr: sum by (alertname) (count_over_time(ALERTS{alertstate="firing"}[29m30s]))
        eval_time: 5h
        exp_samples:
          - { labels: '{alertname="ListenerOnlyFails"}', value: 30 }
  - name: failures among successes, brief failures, postponements and a pause are silent
    interval: 1m
    input_series:
      - series: 'corriere_processed_messages_total{job="worker", instance="a", listener="mixed", outcome="redelivered"}'
        values: 0+1x55
      - series: 'corriere_processed_messages_total{job="worker", instance="b", listener="mixed", outcome="success"}'
        values: 0x14 1x14 2x14 3x10
      - series: 'corriere_processed_messages_total{job="worker", instance="a", listener="brief", outcome="redelivered"}'
        values: 0 4 5 6x52
      - series: 'corriere_processed_messages_total{job="worker", instance="a", listener="brief", outcome="dead_lettered"}'
        values: 0x3 1x51
      - series: 'corriere_processed_messages_total{job="worker", instance="a", listener="twice", outcome="dead_lettered"}'
        values: 0 1x9 2x44
      - series: 'corriere_processed_messages_total{job="worker", instance="a", listener="later", outcome="postponed"}'
        values: 0+50x55
      - series: 'corriere_processed_messages_total{job="worker", instance="a", listener="paused", outcome="redelivered"}'
        values: 0+50x15 750x39
      - series: 'corriere_listener_held_instances{job="worker", listener="paused", reason="paused"}'
        values: _x16 1x39
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[55m])', eval_time: 55m, exp_samples: [] }
