# Alerts for brokers that Prometheus scrapes as job "sequor": see docs/monitoring.md.
# `promtool test rules alerts_test.yml` tests when they fire.
groups:
  - name: sequor
    rules:
      - alert: SequorNoLeader
        expr: max by (job) (sequor_has_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: The cluster has no leader, and cannot accept writes.
          description: A quorum of brokers must be up and connected over UDP. `sequor check` lists the missing ones.

      - alert: SequorBrokerDown
        expr: up{job="sequor"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The broker {{ $labels.instance }} is unreachable.
          description: Restart it before another broker fails. Its log shows why it exited.

      - alert: SequorNotReady
        expr: sequor_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The broker {{ $labels.instance }} is running, but is not ready for writes.
          description: Its /readyz endpoint shows the reason.

      - alert: SequorLogCannotGrow
        expr: sequor_log_can_grow == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The broker {{ $labels.instance }} cannot extend its log.
          description: As the leader it rejects writes. Free disk space or raise its open-file limit; it then recovers.

      - alert: SequorOperationPanicked
        expr: sequor_operation_panics_total > 0
        labels: { severity: critical }
        annotations:
          summary: An operation panicked on the broker {{ $labels.instance }}.
          description: This is a bug in sequor. The operation changed nothing. `sequor check` and the log name it.

      - alert: SequorCheckpointFailing
        expr: sequor_checkpoint_failing == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The broker {{ $labels.instance }} cannot write a checkpoint.
          description: It cannot delete old log segments until it can. `sequor check` shows the reason.

      - alert: SequorNoSpaceForAppends
        expr: sequor_disk_pressure >= 2
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The broker {{ $labels.instance }} has no disk space for appends.
          description: Enlarge the volume, or retain less data. `sequor check` lists the largest topics.

      # Garbage may fill most of a healthy volume, so these two rules ignore the free space.
      - alert: SequorDiskNearlyFull
        expr: (sequor_log_live_limit_bytes - sequor_log_live_bytes) / sequor_disk_size_bytes < 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Only {{ $value | humanizePercentage }} of the disk of {{ $labels.instance }} is left for more data.
          description: Enlarge the volume, or retain less data. `sequor check` lists the largest topics.

      # Daily peaks are compared, because a retention removes records in steps.
      - alert: SequorDiskFullSoon
        expr: >-
          max_over_time(sequor_log_live_bytes[1d])
          + 4 * (max_over_time(sequor_log_live_bytes[1d]) - max_over_time(sequor_log_live_bytes[1d] offset 1d))
          > sequor_log_live_limit_bytes
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The retained data will fill the disk of {{ $labels.instance }} within four days.
          description: The estimate is based on the last two days. Enlarge the volume, or retain less data.

      - alert: SequorFileDescriptorsNearLimit
        expr: process_open_fds{job="sequor"} / process_max_fds{job="sequor"} > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The broker {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its open-file limit.
          description: Each 64 MiB log segment is an open file. Raise the limit (LimitNOFILE) and restart the broker.

      - alert: SequorDiskSlow
        expr: histogram_quantile(0.99, rate(sequor_disk_sync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Fsync on {{ $labels.instance }} takes {{ $value | humanizeDuration }} (99th percentile).
          description: Every write waits for fsync. Check whether other programs use this disk.

      - alert: SequorFrequentLeaderChanges
        expr: sum by (job) (increase(sequor_elections_won_total[15m])) > 3
        labels: { severity: warning }
        annotations:
          summary: The brokers elected {{ $value | humanize }} leaders in 15 minutes.
          description: Check for restarts, a slow disk, and packet loss between the brokers.

      - alert: SequorConnectionsNearLimit
        expr: sequor_clients_connected / sequor_clients_max >= 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The broker {{ $labels.instance }} is at {{ $value | humanizePercentage }} of its client limit.
          description: At the limit it rejects clients. Raise `connections_max`, or find out what opens the connections.

      - alert: SequorClientsRejected
        expr: increase(sequor_clients_rejected_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: The broker {{ $labels.instance }} is rejecting clients ({{ $labels.reason }}).
          description: "`sequor check` shows the last rejected client, and what to do."

      - alert: SequorPeerRejected
        expr: max by (job, peer) (sequor_peer_rejected) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Other brokers reject the certificate, the data directory or a duplicate of broker {{ $labels.peer }}.
          description: "`sequor check` shows the reason, and what to do."

      - alert: SequorResourceNearLimit
        expr: max by (job, resource, client) (sequor_state_used / sequor_state_max) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ if $labels.client }}The client {{ $labels.client }}{{ else }}The cluster{{ end }} is at
            {{ $value | humanizePercentage }} of its limit for {{ $labels.resource }}.
          description: "`sequor check` shows how to free capacity."

      - alert: SequorCertificateExpiring
        expr: sequor_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: >-
            The certificate `{{ $labels.certificate }}` of {{ $labels.instance }}
            expires in {{ $value | humanizeDuration }}.
          description: "`sequor check` names its owner, and says how to renew it."

      - alert: SequorGroupFailing
        expr: max by (job, group) (sequor_group_failed) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The command of the consumer group {{ $labels.group }} has failed.
          description: "`sequor check` shows the error and the group's committed offset."

      - alert: SequorGroupNoMembers
        expr: max by (job, group) (sequor_group_lag_seconds and sequor_group_members == 0) > 300
        labels: { severity: warning }
        annotations:
          summary: The consumer group {{ $labels.group }} has pending records, but no members.
          description: >-
            Start its `sequor consumer run`, or delete an unused group with
            `sequor consumer delete {{ $labels.group }}`.

      - alert: SequorGroupStalled
        expr: max by (job, group) (sequor_group_lag_seconds and sequor_group_members > 0) > 300
        labels: { severity: warning }
        annotations:
          summary: The consumer group {{ $labels.group }} has a member, but makes no progress.
          description: "`sequor consumer list` shows the member. Run it with --timeout to stop a command that hangs."

      - alert: SequorGroupDeadLetters
        expr: max by (job, group) (sequor_group_dead_letter_records) > 0
        labels: { severity: warning }
        annotations:
          summary: The consumer group {{ $labels.group }} has dead letters.
          description: "`sequor consumer dead-letters {{ $labels.group }}` lists them, and --retry redelivers them."

      - alert: SequorGroupLostRecords
        expr: max by (job, group) (sequor_group_trimmed) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Records are removed after the committed offset of the consumer group {{ $labels.group }}.
          description: "`sequor check` shows how many records the group lost, and how to resume it."

      - alert: SequorCommitsLost
        expr: sequor_quarantined > 0
        labels: { severity: critical }
        annotations:
          summary: The cluster has lost committed writes, which {{ $labels.instance }} still has.
          description: "Do not replace that broker. See 'Lost commits' in docs/operations.md."

      - alert: SequorStatesDiverged
        expr: max by (job) (sequor_diverged_followers) > 0
        labels: { severity: critical }
        annotations:
          summary: Brokers have computed different states from the same log.
          description: "`sequor check` names them. See 'Diverged states' in docs/operations.md."

      - alert: SequorBackupOld
        expr: abs(time() - max by (job) (sequor_last_backup_timestamp_seconds)) > 26 * 3600
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The cluster has had no complete backup for more than 26 hours.
          description: "Check the schedule that runs `sequor backup`."

      - alert: SequorRecoveryPaused
        expr: max by (job) (sequor_recovery_paused) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Id sequences or tasks are still paused after a restore.
          description: "`sequor recovery status` shows the next commands."

      - alert: SequorTransactionOld
        # A disconnected follower does not learn of the commit.
        expr: max by (job) (sequor_transactions_oldest_age_seconds and sequor_is_leader == 1) >= 15 * 60
        labels: { severity: warning }
        annotations:
          summary: A transaction has been open for 15 minutes.
          description: "`sequor transaction list` shows its owner and its timeout. Check that the owner is running."

      - alert: SequorSequenceRunningOut
        expr: predict_linear(min by (job, sequence) (sequor_sequence_remaining_ids)[1d:5m], 30 * 86400) <= 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The id sequence {{ $labels.sequence }} reaches its maximum within 30 days.
          description: "Widen the columns that store its IDs, and then run `sequor ids alter NAME --max ID`."

      - alert: SequorScheduleFailing
        expr: max by (schedule) (sequor_schedule_failures) > 0
        labels: { severity: warning }
        annotations:
          summary: The schedule {{ $labels.schedule }} has failed {{ $value }} times since its last success.
          description: "`sequor cron history {{ $labels.schedule }}` shows the worker and the last line of output."
