# Sample Prometheus alert rules. They assume that the scrape job is named `corriere`. Name the job of a replicated cluster
# `corriere-cluster` instead, because only its leader answers.
groups:
  - name: corriere
    rules:
      - alert: CorriereDown
        expr: up{job="corriere"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The broker at {{ $labels.instance }} does not respond."
      - alert: CorriereStoreFull
        expr: corriere_broker_store_full == 1
        labels: { severity: critical }
        annotations:
          summary: "The store is full and persistent sends are blocked. Free disk space or raise broker.store.store_limit."
      - alert: CorriereProducersBlocked
        expr: corriere_destination_blocked_sends > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Flow control is blocking sends to {{ $labels.destination }}."
      - alert: CorriereQueueStalled
        expr: >
          corriere_destination_stalled
          unless ignoring (reason) corriere_destination_dead_letters
          unless ignoring (reason) rate(corriere_destination_acknowledged_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "No messages are being consumed from {{ $labels.destination }}: {{ $labels.reason }}."
      - alert: CorriereBacklogGrowing
        expr: corriere_destination_pending_messages > 10000 and deriv(corriere_destination_pending_messages[15m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.destination }} holds {{ $value }} messages and is growing."
      - alert: CorriereDeadLetters
        expr: corriere_destination_dead_letters > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.destination }} holds {{ $value }} dead letters."
      - alert: CorriereClusterDown
        expr: max by (job) (up{job=~"corriere-cluster.*"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No member of {{ $labels.job }} serves clients."
      - alert: CorriereMemberDown
        expr: corriere_cluster_member_up == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.member }} does not answer the leader. Another failure may stop the cluster."
      - alert: CorriereMemberLagging
        expr: corriere_cluster_member_lag_entries > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.member }} is {{ $value }} entries behind the leader."
