# Alerts for brokers that Prometheus scrapes as job "sequor": see docs/monitoring.md.
# `promtool test rules alerts_test.yml` shows when they fire.
groups:
  - name: sequor
    rules:
      - alert: SequorNoLeader
        expr: max by (job) (sequor_has_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: No broker leads, so nothing can be written.
          description: A majority of the brokers has to run and to reach each other by UDP. `sequor check` names who is missing.

      - alert: SequorBrokerDown
        expr: up{job="sequor"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The broker {{ $labels.instance }} does not answer.
          description: Start it again before another one fails. Its log says why it ended.

      - alert: SequorNotReady
        expr: sequor_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The broker {{ $labels.instance }} runs, and takes no part in writes.
          description: Its path /readyz says what it waits for.

      - alert: SequorLogCannotGrow
        expr: sequor_log_can_grow == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The broker {{ $labels.instance }} has no room for its log.
          description: As leader it refuses writes. Make room on its disk, or raise the limit of open files. It goes on by itself.

      - alert: SequorOperationPanicked
        expr: sequor_operation_panics_total > 0
        labels: { severity: critical }
        annotations:
          summary: An operation has panicked in the broker {{ $labels.instance }}.
          description: This is a bug in sequor. The operation has changed nothing. `sequor check` and the log name it.

      - alert: SequorCheckpointFails
        expr: sequor_checkpoint_failing == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The broker {{ $labels.instance }} cannot write a checkpoint.
          description: It cannot free its log meanwhile. `sequor check` gives the reason.

      - alert: SequorDiskNearlyFull
        expr: sequor_disk_free_bytes / sequor_disk_size_bytes < 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} free.
          description: A broker whose disk is full takes no writes.

      - alert: SequorDiskFullSoon
        expr: predict_linear(sequor_disk_free_bytes[6h], 4 * 86400) < 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.instance }} will be full within four days.
          description: It fills as fast as in the last six hours. Make room or enlarge it.

      - alert: SequorFilesNearlyUsedUp
        expr: process_open_fds{job="sequor"} / process_max_fds{job="sequor"} > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The broker {{ $labels.instance }} has {{ $value | humanizePercentage }} of its files open.
          description: Each 64 MiB of the log are one open file. Raise the limit (LimitNOFILE) and restart the broker.

      - alert: SequorDiskSlow
        expr: histogram_quantile(0.99, rate(sequor_disk_sync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Syncs on {{ $labels.instance }} take {{ $value | humanizeDuration }} (99th percentile).
          description: Every write waits for them. Look for other programs on this disk.

      - alert: SequorLeaderChangesOften
        expr: sum by (job) (increase(sequor_elections_won_total[15m])) > 3
        labels: { severity: warning }
        annotations:
          summary: The brokers elected {{ $value | humanize }} leaders in 15 minutes.
          description: Look for restarts, for a slow disk, and for losses on the network between the brokers.

      - alert: SequorClientsNearlyAtLimit
        expr: sequor_clients_connected / sequor_clients_max >= 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The broker {{ $labels.instance }} has {{ $value | humanizePercentage }} of the clients that it takes.
          description: Further ones will be turned away. Raise `connections_max`, or look who opens so many connections.

      - alert: SequorClientsTurnedAway
        expr: increase(sequor_clients_turned_away_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: The broker {{ $labels.instance }} turns clients away ({{ $labels.reason }}).
          description: "`sequor check` names the last one, and says what to do."

      - alert: SequorBrokerTurnedAway
        expr: max by (job, peer) (sequor_peer_turned_away) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Other brokers refuse the certificate or the data of broker {{ $labels.peer }}.
          description: "`sequor check` says why, and what to do."

      - alert: SequorLimitNearlyReached
        expr: max by (job, of, client) (sequor_state_used / sequor_state_max) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ if $labels.client }}The client {{ $labels.client }}{{ else }}The cluster{{ end }} has {{ $value | humanizePercentage }} of the {{ $labels.of }} that it can have."
          description: "`sequor check` says how to make room."

      - alert: SequorCertificateExpires
        expr: sequor_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: The certificate `{{ $labels.certificate }}` of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          description: "`sequor certs renew` makes another one: docs/access.md."

      - alert: SequorGroupFails
        expr: max by (job, group) (sequor_group_failed) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The command of the consumer group {{ $labels.group }} has failed.
          description: "`sequor check` says how, and where the group stands."

      - alert: SequorGroupNotRun
        expr: max by (job, group) (sequor_group_waiting_seconds and sequor_group_members == 0) > 300
        labels: { severity: warning }
        annotations:
          summary: Records wait for the consumer group {{ $labels.group }}, and nobody runs it.
          description: "Start its `sequor consumer run`. `sequor consumer delete {{ $labels.group }}` removes a group that nobody needs."

      - alert: SequorGroupStandsStill
        expr: max by (job, group) (sequor_group_waiting_seconds and sequor_group_members > 0) > 300
        labels: { severity: warning }
        annotations:
          summary: The consumer group {{ $labels.group }} has a member, and processes none of its records.
          description: "`sequor consumer list` names the member. With --timeout, it ends a command that hangs."

      - alert: SequorGroupSetAside
        expr: max by (job, group) (sequor_group_set_aside_records) > 0
        labels: { severity: warning }
        annotations:
          summary: The consumer group {{ $labels.group }} has set records aside.
          description: "`sequor consumer set-aside {{ $labels.group }}` says why, and --retry has them tried again."

      - alert: SequorGroupLostRecords
        expr: max by (job, group) (sequor_group_trimmed) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The log is trimmed beyond what the consumer group {{ $labels.group }} has processed.
          description: "`sequor check` says how many records it has lost, and how it goes on."

      - alert: SequorCaptureSilent
        expr: max by (job, capture) (sequor_capture_silent_seconds) > 300
        labels: { severity: critical }
        annotations:
          summary: The capture {{ $labels.capture }} does not read, and the disk of its database is filling.
          description: "`sequor check` says since when, and why. `sequor capture delete {{ $labels.capture }}` removes a capture that nobody needs."

      - alert: SequorCaptureBehind
        expr: max by (job, capture) (sequor_capture_lag_seconds) > 300
        labels: { severity: warning }
        annotations:
          summary: Changes wait for the capture {{ $labels.capture }}.
          description: "`sequor capture list` shows whether it catches up."

      - alert: SequorCaptureHoldsWal
        expr: max by (job, capture) (sequor_capture_held_bytes) > 4 * 2^30
        labels: { severity: warning }
        annotations:
          summary: The database keeps more than 4 GiB of WAL for the capture {{ $labels.capture }}.
          description: "If it is not behind, look in pg_stat_activity for a transaction that has been open for long."

      - alert: SequorScheduleFails
        expr: max by (schedule) (sequor_schedule_failures) > 0
        labels: { severity: warning }
        annotations:
          summary: The schedule {{ $labels.schedule }} has failed {{ $value }} times since its last success.
          description: "`sequor cron history {{ $labels.schedule }}` shows where, and the last line that it printed."
