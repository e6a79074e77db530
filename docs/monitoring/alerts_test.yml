# Unit tests for the alerts: `promtool test rules alerts_test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: a cluster loses its leader for two minutes, and one broker permanently
    interval: 15s
    input_series:
      - { series: 'up{job="sequor", instance="a"}', values: "1x40" }
      - { series: 'up{job="sequor", instance="b"}', values: "1x3 0x36" }
      - { series: 'sequor_has_leader{job="sequor", instance="a"}', values: "1x3 0x7 1x28" }
      - { series: 'sequor_has_leader{job="sequor", instance="b"}', values: "1x3 stale" }
    alert_rule_test:
      - eval_time: 1m15s
        alertname: SequorNoLeader
        exp_alerts: []
      - eval_time: 2m
        alertname: SequorNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, job: sequor }
            exp_annotations:
              summary: The cluster has no leader, and cannot accept writes.
              description: A quorum of brokers must be up and connected over UDP. `sequor check` lists the missing ones.
      - eval_time: 8m
        alertname: SequorNoLeader
        exp_alerts: []
      - eval_time: 8m
        alertname: SequorBrokerDown
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, instance: b }
            exp_annotations:
              summary: The broker b is unreachable.
              description: Restart it before another broker fails. Its log shows why it exited.

  - name: garbage fills one disk, and retained data another
    interval: 1m
    input_series:
      - { series: 'sequor_disk_size_bytes{instance="a"}', values: "1000x12" }
      - { series: 'sequor_disk_free_bytes{instance="a"}', values: "50x12" }
      - { series: 'sequor_log_live_limit_bytes{instance="a"}', values: "750x12" }
      - { series: 'sequor_log_live_bytes{instance="a"}', values: "600x12" }
      - { series: 'sequor_disk_size_bytes{instance="b"}', values: "1000x12" }
      - { series: 'sequor_log_live_limit_bytes{instance="b"}', values: "750x12" }
      - { series: 'sequor_log_live_bytes{instance="b"}', values: "700x12" }
    alert_rule_test:
      - eval_time: 11m
        alertname: SequorDiskNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, instance: b }
            exp_annotations:
              summary: Only 5% of the disk of b is left for more data.
              description: Enlarge the volume, or retain less data. `sequor check` lists the largest topics.

  - name: a schedule fails, and two workers both report it
    interval: 1m
    input_series:
      - { series: 'sequor_schedule_failures{schedule="report", instance="a"}', values: "0 1 2 0" }
      - { series: 'sequor_schedule_failures{schedule="report", instance="b"}', values: "0 1 2 0" }
    alert_rule_test:
      - eval_time: 2m
        alertname: SequorScheduleFailing
        exp_alerts:
          - exp_labels: { severity: warning, schedule: report }
            exp_annotations:
              summary: The schedule report has failed 2 times since its last success.
              description: "`sequor cron history report` shows the worker and the last line of output."
      - eval_time: 3m
        alertname: SequorScheduleFailing
        exp_alerts: []

  - name: a broker rejects clients briefly, and a peer permanently
    interval: 1m
    input_series:
      - { series: 'sequor_clients_rejected_total{reason="connections_max", instance="a"}', values: "0 0 7x10" }
      - { series: 'sequor_peer_rejected{job="sequor", peer="1", instance="a"}', values: "0 1x10" }
    alert_rule_test:
      - eval_time: 3m
        alertname: SequorClientsRejected
        exp_alerts:
          - exp_labels: { severity: warning, reason: connections_max, instance: a }
            exp_annotations:
              summary: The broker a is rejecting clients (connections_max).
              description: "`sequor check` shows the last rejected client, and what to do."
      - eval_time: 9m
        alertname: SequorClientsRejected
        exp_alerts: []
      - eval_time: 9m
        alertname: SequorPeerRejected
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, peer: "1" }
            exp_annotations:
              summary: Other brokers reject the certificate, the data directory or a duplicate of broker 1.
              description: "`sequor check` shows the reason, and what to do."

  - name: one partition of a group fails, a second group has no members, a third is stalled, and a fourth is healthy
    interval: 1m
    input_series:
      - { series: 'sequor_group_failed{job="sequor", group="bills", partition="0"}', values: "0x10" }
      - { series: 'sequor_group_failed{job="sequor", group="bills", partition="1"}', values: "0 1x9" }
      - { series: 'sequor_group_dead_letter_records{job="sequor", group="bills", partition="1"}', values: "0x4 1x5" }
      - { series: 'sequor_group_lag_seconds{job="sequor", group="mails"}', values: "0+60x10" }
      - { series: 'sequor_group_members{job="sequor", group="mails"}', values: "0x10" }
      - { series: 'sequor_group_trimmed{job="sequor", group="mails"}', values: "0x4 1x5" }
      - { series: 'sequor_group_lag_seconds{job="sequor", group="stuck"}', values: "0+60x10" }
      - { series: 'sequor_group_members{job="sequor", group="stuck"}', values: "1x10" }
      - { series: 'sequor_group_lag_seconds{job="sequor", group="idle"}', values: "0x10" }
      - { series: 'sequor_group_members{job="sequor", group="idle"}', values: "0x10" }
    alert_rule_test:
      - { eval_time: 1m, alertname: SequorGroupFailing, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorGroupFailing
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, group: bills }
            exp_annotations:
              summary: The command of the consumer group bills has failed.
              description: "`sequor check` shows the error and the group's committed offset."
      - { eval_time: 4m, alertname: SequorGroupNoMembers, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorGroupNoMembers
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, group: mails }
            exp_annotations:
              summary: The consumer group mails has pending records, but no members.
              description: >-
                Start its `sequor consumer run`, or delete an unused group with
                `sequor consumer delete mails`.
      - { eval_time: 4m, alertname: SequorGroupStalled, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorGroupStalled
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, group: stuck }
            exp_annotations:
              summary: The consumer group stuck has a member, but makes no progress.
              description: >-
                `sequor consumer list` shows the member.
                Run it with --timeout to stop a command that hangs.
      - { eval_time: 4m, alertname: SequorGroupDeadLetters, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorGroupDeadLetters
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, group: bills }
            exp_annotations:
              summary: The consumer group bills has dead letters.
              description: "`sequor consumer dead-letters bills` lists them, and --retry redelivers them."
      - { eval_time: 4m, alertname: SequorGroupLostRecords, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorGroupLostRecords
        exp_alerts:
          - exp_labels: { severity: critical, job: sequor, group: mails }
            exp_annotations:
              summary: Records are removed after the committed offset of the consumer group mails.
              description: "`sequor check` shows how many records the group lost, and how to resume it."

  - name: a certificate expires, and another one does not
    interval: 1h
    input_series:
      - series: 'sequor_certificate_expiry_timestamp_seconds{certificate="broker", instance="a"}'
        values: "2595600x3"
      - series: 'sequor_certificate_expiry_timestamp_seconds{certificate="ca_peers", instance="a"}'
        values: "253402300799x3"
    alert_rule_test:
      - eval_time: 0s
        alertname: SequorCertificateExpiring
        exp_alerts: []
      - eval_time: 2h
        alertname: SequorCertificateExpiring
        exp_alerts:
          - exp_labels: { severity: warning, certificate: broker, instance: a }
            exp_annotations:
              summary: The certificate `broker` of a expires in 29d 23h 0m 0s.
              description: "`sequor check` names its owner, and says how to renew it."

  - name: one of two id sequences is running out
    interval: 5m
    input_series:
      - { series: 'sequor_sequence_remaining_ids{job="sequor", sequence="order"}', values: "100000-100x30" }
      - { series: 'sequor_sequence_remaining_ids{job="sequor", sequence="user"}', values: "100000-1x30" }
    alert_rule_test:
      - eval_time: 90m
        alertname: SequorSequenceRunningOut
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, sequence: order }
            exp_annotations:
              summary: The id sequence order reaches its maximum within 30 days.
              description: "Widen the columns that store its IDs, and then run `sequor ids alter NAME --max ID`."

  - name: a transaction ends after 20 minutes, which a follower misses
    interval: 1m
    input_series:
      - { series: 'sequor_is_leader{job="sequor", instance="a"}', values: "1x30" }
      - { series: 'sequor_is_leader{job="sequor", instance="b"}', values: "0x30" }
      - { series: 'sequor_transactions_oldest_age_seconds{job="sequor", instance="a"}', values: "0+60x20 0x9" }
      - { series: 'sequor_transactions_oldest_age_seconds{job="sequor", instance="b"}', values: "0+60x30" }
    alert_rule_test:
      - { eval_time: 14m, alertname: SequorTransactionOld, exp_alerts: [] }
      - eval_time: 16m
        alertname: SequorTransactionOld
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor }
            exp_annotations:
              summary: A transaction has been open for 15 minutes.
              description: "`sequor transaction list` shows its owner and its timeout. Check that the owner is running."
      - { eval_time: 25m, alertname: SequorTransactionOld, exp_alerts: [] }

  - name: a broker returns with commits that the cluster has lost
    interval: 1m
    input_series:
      - { series: 'sequor_quarantined{job="sequor", instance="a"}', values: "0 0 1" }
    alert_rule_test:
      - { eval_time: 1m, alertname: SequorCommitsLost, exp_alerts: [] }
      - eval_time: 2m
        alertname: SequorCommitsLost
        exp_alerts:
          - exp_labels: { severity: critical, job: sequor, instance: a }
            exp_annotations:
              summary: The cluster has lost committed writes, which a still has.
              description: "Do not replace that broker. See 'Lost commits' in docs/operations.md."
