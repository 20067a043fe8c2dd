# Sample Prometheus alert rules. They assume that the scrape job is named `corriere`. Name the job
# of a replicated cluster `corriere-cluster` instead, because only its leader serves metrics on the
# admin port.
#
# Each `runbook_url` is a path in the repository, and in /usr/share/doc/corriere. Put the address of
# your copy before it.
groups:
  - name: corriere
    rules:
      - alert: CorriereDown
        expr: up{job="corriere"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The broker at {{ $labels.instance }} does not respond."
          runbook_url: docs/broker/runbook.md#corrieredown
      - alert: CorriereStoreFull
        expr: corriere_broker_store_full == 1
        labels: { severity: critical }
        annotations:
          summary: "The store is full and persistent sends are blocked. Free disk space or raise broker.store.store_limit."
          runbook_url: docs/broker/runbook.md#corrierestorefull
      - alert: CorriereStoreDamaged
        expr: corriere_broker_store_damaged == 1
        labels: { severity: critical }
        annotations:
          summary: "The store of {{ $labels.instance }} is damaged. Do not restart the broker before you have saved its messages."
          runbook_url: docs/broker/runbook.md#corrierestoredamaged
      - alert: CorriereMessagesDamaged
        expr: corriere_destination_damaged_messages > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} stored messages of {{ $labels.destination }} cannot be read on {{ $labels.instance }}."
          runbook_url: docs/broker/runbook.md#corrieremessagesdamaged
      - alert: CorriereStoreFilling
        expr: corriere_broker_store_used_bytes / corriere_broker_store_limit_bytes >= 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The store of {{ $labels.instance }} uses {{ $value | humanizePercentage }} of broker.store.store_limit."
          runbook_url: docs/broker/runbook.md#corrierestorefilling
      - alert: CorriereDiskFilling
        expr: (corriere_broker_disk_size_bytes - corriere_broker_disk_free_bytes) / corriere_broker_disk_size_bytes >= 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is {{ $value | humanizePercentage }} full."
          runbook_url: docs/broker/runbook.md#corrierediskfilling
      - alert: CorriereTempStorageFilling
        expr: corriere_broker_temp_used_bytes / corriere_broker_temp_limit_bytes >= 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The temporary storage of {{ $labels.instance }} uses {{ $value | humanizePercentage }} of broker.temp_limit."
          runbook_url: docs/broker/runbook.md#corrieretempstoragefilling
      - alert: CorriereProducersBlocked
        expr: corriere_destination_blocked_sends > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Flow control is blocking sends to {{ $labels.destination }}."
          runbook_url: docs/broker/runbook.md#corriereproducersblocked
      - alert: CorriereQueueStalled
        expr: >
          corriere_destination_stalled
          unless ignoring (reason) corriere_destination_dead_letters
          unless ignoring (reason) rate(corriere_destination_acknowledged_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "No messages are being consumed from {{ $labels.destination }}: {{ $labels.reason }}."
          runbook_url: docs/broker/runbook.md#corrierequeuestalled
      - alert: CorriereBacklogGrowing
        expr: corriere_destination_pending_messages > 10000 and deriv(corriere_destination_pending_messages[15m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.destination }} holds {{ $value }} messages and is growing."
          runbook_url: docs/broker/runbook.md#corrierebackloggrowing
      - alert: CorriereOldMessages
        expr: corriere_broker_oldest_message_age_seconds > 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A message on {{ $labels.instance }} has been waiting for {{ $value | humanizeDuration }}."
          runbook_url: docs/broker/runbook.md#corriereoldmessages
      - alert: CorriereDeadLetters
        expr: corriere_destination_dead_letters > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.destination }} holds {{ $value }} dead letters."
          runbook_url: docs/broker/runbook.md#corrieredeadletters
      - alert: CorriereBranchInDoubt
        expr: corriere_branch_in_doubt_seconds > 600
        labels: { severity: warning }
        annotations:
          summary: "The XA branch {{ $labels.xid }} has been in doubt for {{ $value | humanizeDuration }}."
          runbook_url: docs/broker/runbook.md#corrierebranchindoubt
      - alert: CorriereClockStepped
        expr: increase(corriere_clock_steps_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The system clock of {{ $labels.instance }} has stepped."
          runbook_url: docs/broker/runbook.md#corriereclockstepped
      - alert: CorriereLogLinesDropped
        expr: increase(corriere_log_dropped_lines_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot write its log, and is dropping lines."
          runbook_url: docs/broker/runbook.md#corriereloglinesdropped
      - alert: CorriereLoginsOverflowing
        expr: increase(corriere_logins_overflowed_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is refusing logins, because too many are waiting."
          runbook_url: docs/broker/runbook.md#corriereloginsoverflowing
      - alert: CorriereLoginsFailing
        expr: increase(corriere_logins_failed_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Logins keep failing on {{ $labels.instance }}."
          runbook_url: docs/broker/runbook.md#corriereloginsfailing
      - alert: CorriereConnectionsRefused
        expr: increase(corriere_connections_refused_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps refusing connections."
          runbook_url: docs/broker/runbook.md#corriereconnectionsrefused
      - alert: CorriereQuotaFilling
        expr: corriere_quota_used / corriere_quota_limit >= 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.user }} uses {{ $value | humanizePercentage }} of its quota of {{ $labels.resource }}."
          runbook_url: docs/broker/runbook.md#corrierequotafilling
      - alert: CorriereCertificateExpiring
        expr: corriere_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 14 days, or has expired."
          runbook_url: docs/broker/runbook.md#corrierecertificateexpiring
      - alert: CorriereMemberCertificateExpiring
        expr: corriere_cluster_member_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The replication certificate of {{ $labels.member }} expires within 14 days, or has expired."
          runbook_url: docs/broker/runbook.md#corrieremembercertificateexpiring
      - alert: CorriereFsyncSlow
        expr: rate(corriere_fsync_duration_seconds_sum[5m]) / rate(corriere_fsync_duration_seconds_count[5m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "An fsync takes {{ $value | humanizeDuration }} on average on {{ $labels.instance }}."
          runbook_url: docs/broker/runbook.md#corrierefsyncslow
      - alert: CorriereBridgeDown
        expr: corriere_bridge_up == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The bridge {{ $labels.bridge }} of {{ $labels.instance }} is down."
          runbook_url: docs/broker/runbook.md#corrierebridgedown
      - alert: CorriereClusterDown
        expr: max by (job) (up{job=~"corriere-cluster.*"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No member of {{ $labels.job }} serves clients."
          runbook_url: docs/broker/runbook.md#corriereclusterdown
      - alert: CorriereMemberDown
        expr: corriere_cluster_member_up == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.member }} does not answer the leader. Another failure may stop the cluster."
          runbook_url: docs/broker/runbook.md#corrierememberdown
      - alert: CorriereMemberBehind
        expr: corriere_cluster_member_caught_up == 0 and corriere_cluster_member_up == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.member }} answers the leader, but does not catch up. Stop no other member."
          runbook_url: docs/broker/runbook.md#corrierememberbehind
      - alert: CorriereMemberLagging
        expr: corriere_cluster_member_lag_entries > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.member }} is {{ $value }} entries behind the leader."
          runbook_url: docs/broker/runbook.md#corrierememberlagging
      - alert: CorriereMemberDamaged
        expr: corriere_cluster_member_damaged == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.member }} has damaged files, and cannot repair itself yet."
          runbook_url: docs/broker/runbook.md#corrierememberdamaged
      - alert: CorriereFilesSetAside
        expr: corriere_cluster_member_set_aside_directories > 0
        labels: { severity: warning }
        annotations:
          summary: "Member {{ $labels.member }} has set damaged files aside. They may hold confirmed messages that the cluster lacks."
          runbook_url: docs/broker/runbook.md#corrierefilessetaside
