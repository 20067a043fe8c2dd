# Prometheus rules for a service. Every instance reports the whole service, so the rules take the maximum, and each role can
# have its own job.
groups:
  - name: corriere-service
    rules:
      - alert: MessagesWaitTooLong
        expr: max by (job, destination, subscription) (corriere_queue_due_seconds) > 600
        for: 5m
      - alert: BacklogIsLarge
        expr: max by (job, destination, subscription) (corriere_queue_due_messages) > 10000
        for: 15m
      - alert: MessagesKeepFailing
        expr: max by (job, destination, subscription) (corriere_queue_oldest_seconds{state="retrying"}) > 3600
        for: 15m
      - alert: DeadLetters
        expr: max by (job, destination, listener) (corriere_queue_messages{state="dead"} or corriere_dead_letters) > 0
      - alert: QueueHasNoConsumer
        expr: min by (job, destination, subscription) (corriere_queue_unconsumed_messages) > 0
        for: 15m
      # Remove this rule if you scale the workers to zero. `MessagesWaitTooLong` then tells you if they do not come back.
      - alert: NoInstanceReceives
        expr: max by (job, listener) (corriere_listener_instances) == 0
        for: 5m
      - alert: HandlerIsStalled
        expr: corriere_listener_stalled_workers > 0
