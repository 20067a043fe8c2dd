# Prometheus rules for a service. Every instance reports the queues and the listeners of the whole
# service, so the rules take the maximum, and each role can have its own job.
#
# Each `runbook_url` is a path in the repository. Put the address of your copy before it.
groups:
  - name: corriere-service
    rules:
      # The second half selects the targets that run Corriere, whatever their job is called.
      - alert: InstanceIsUnreachable
        expr: |
          up == 0
          and on (job, instance) last_over_time(corriere_health_status{component="application"}[1d])
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook_url: docs/reference/alerts.md#instanceisunreachable

      # An instance that starts, stands by or finishes its last jobs is no fault while another runs.
      - alert: ComponentIsDown
        expr: |
          corriere_health_status{component!="application"} == 2
          or min by (job, component) (corriere_health_status{component="application"}) == 2
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} is not ready, because {{ $labels.component }} is down."
          runbook_url: docs/reference/alerts.md#componentisdown

      # The range bridges the gaps in a fault that keeps returning.
      - alert: ComponentIsDegraded
        expr: |
          max_over_time(corriere_health_status{component!="application"}[2m]) > 0
          unless min_over_time(corriere_health_status[2m]) == 2
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.component }} of {{ $labels.instance }} stays degraded."
          runbook_url: docs/reference/alerts.md#componentisdegraded

      - alert: SendsKeepFailing
        expr: sum by (job, kind, destination) (rate(corriere_send_errors_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Sends from {{ $labels.job }} to {{ $labels.destination }} keep failing."
          runbook_url: docs/reference/alerts.md#sendskeepfailing

      - alert: OutboxIsStuck
        expr: max by (job, data_source) (corriere_outbox_lag_seconds) > 300
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Committed messages do not leave the outbox of {{ $labels.data_source }}."
          runbook_url: docs/reference/alerts.md#outboxisstuck

      # Remove this rule if you scale the workers to zero. `MessagesWaitTooLong` then tells you if
      # they do not come back.
      - alert: NoInstanceReceives
        expr: |
          max by (job, listener) (corriere_listener_instances) == 0
          unless on (job, listener) max_over_time(
            corriere_listener_held_instances{reason="paused"}[5m]) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "No instance receives messages for {{ $labels.listener }}."
          runbook_url: docs/reference/alerts.md#noinstancereceives

      - alert: ListenerIsPaused
        expr: max by (job, listener) (corriere_listener_held_instances{reason="paused"}) > 0
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "The listener {{ $labels.listener }} has been paused for over an hour."
          runbook_url: docs/reference/alerts.md#listenerispaused

      - alert: HandlerIsStalled
        expr: corriere_listener_stalled_workers > 0
        labels: { severity: warning }
        annotations:
          summary: "A handler of {{ $labels.listener }} has exceeded its stall_threshold."
          runbook_url: docs/reference/alerts.md#handlerisstalled

      # A wait behind a pause or a limit is deliberate.
      - alert: MessagesWaitTooLong
        expr: |
          max by (job, destination, subscription) (corriere_queue_due_seconds) > 600
          unless on (job, destination, subscription) max_over_time(
            corriere_listener_held_instances{reason=~"paused|rate_limit_reached|shared_concurrency"}[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Messages in {{ $labels.destination }} wait for over ten minutes."
          runbook_url: docs/reference/alerts.md#messageswaittoolong

      - alert: BacklogIsLarge
        expr: |
          max by (job, destination, subscription) (corriere_queue_due_messages) > 10000
          unless on (job, destination, subscription) max_over_time(
            corriere_listener_held_instances{reason="paused"}[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Over 10,000 messages wait in {{ $labels.destination }}."
          runbook_url: docs/reference/alerts.md#backlogislarge

      # The ranges follow the `patient` policy. During its first 20 minutes, its attempts are under
      # 13 minutes apart. Later they are up to 66 minutes apart. The three alternatives are:
      # 1. Failures are frequent, and there were at least three.
      # 2. The alert fires already, and the failures go on.
      # 3. Retries are rare, but they go on, and nothing has succeeded for two of their delays.
      - alert: ListenerOnlyFails
        expr: |
          sum by (job, listener) (increase(
            corriere_processed_messages_total{outcome!~"success|postponed|discarded"}[70m])) > 0
          and on (job, listener) (
            sum by (job, listener) (increase(
              corriere_processed_messages_total{outcome!~"success|postponed|discarded"}[70m])) >= 3
            and on (job, listener) increase(
              corriere_processed_messages_total{outcome!~"success|postponed|discarded"}[13m]) > 0
            or ALERTS{alertname="ListenerOnlyFails", alertstate="firing"}
            or increase(corriere_processed_messages_total{outcome="redelivered"}[70m] offset 70m) > 0
            unless on (job, listener) increase(
              corriere_processed_messages_total{outcome="success"}[140m]) > 0
          )
          unless on (job, listener) increase(
            corriere_processed_messages_total{outcome="success"}[5m]) > 0
          unless on (job, listener) max_over_time(
            corriere_listener_held_instances{reason="paused"}[5m]) > 0
        for: 20m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.listener }} keeps failing, and has had no success for 20 minutes."
          runbook_url: docs/reference/alerts.md#listeneronlyfails

      - alert: MessagesKeepFailing
        expr: |
          max by (job, destination, subscription) (corriere_queue_oldest_seconds{state="retrying"}) > 3600
          unless on (job, destination, subscription) max_over_time(
            corriere_listener_held_instances{reason="paused"}[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "A message in {{ $labels.destination }} is still retried after an hour."
          runbook_url: docs/reference/alerts.md#messageskeepfailing

      - alert: DeadLetters
        expr: |
          max by (job, destination, listener)
            (corriere_queue_messages{state="dead"} or corriere_dead_letters) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ or $labels.listener $labels.destination }} has dead letters."
          runbook_url: docs/reference/alerts.md#deadletters

      - alert: QueueHasNoConsumer
        expr: min by (job, destination, subscription) (corriere_queue_unconsumed_messages) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Messages wait in {{ $labels.destination }}, which nobody consumes."
          runbook_url: docs/reference/alerts.md#queuehasnoconsumer
