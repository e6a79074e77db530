# When the alerts fire, and when they do not: `promtool test rules alerts_test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: a cluster loses its leader for two minutes, and one broker for good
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
              summary: No broker leads, so nothing can be written.
              description: A majority of the brokers has to run and to reach each other by UDP. `sequor check` names who is missing.
      - eval_time: 8m
        alertname: SequorNoLeader
        exp_alerts: []
      - eval_time: 8m
        alertname: SequorBrokerDown
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, instance: b }
            exp_annotations:
              summary: The broker b does not answer.
              description: Start it again before another one fails. Its log says why it ended.

  - name: a schedule fails, and each of two workers tells of it
    interval: 1m
    input_series:
      - { series: 'sequor_schedule_failures{schedule="report", instance="a"}', values: "0 1 2 0" }
      - { series: 'sequor_schedule_failures{schedule="report", instance="b"}', values: "0 1 2 0" }
    alert_rule_test:
      - eval_time: 2m
        alertname: SequorScheduleFails
        exp_alerts:
          - exp_labels: { severity: warning, schedule: report }
            exp_annotations:
              summary: The schedule report has failed 2 times since its last success.
              description: "`sequor cron history report` shows where, and the last line that it printed."
      - eval_time: 3m
        alertname: SequorScheduleFails
        exp_alerts: []

  - name: a broker turns clients away for a moment, and a peer for good
    interval: 1m
    input_series:
      - { series: 'sequor_clients_turned_away_total{reason="no_place", instance="a"}', values: "0 0 7x10" }
      - { series: 'sequor_peer_turned_away{job="sequor", peer="1", instance="a"}', values: "0 1x10" }
    alert_rule_test:
      - eval_time: 3m
        alertname: SequorClientsTurnedAway
        exp_alerts:
          - exp_labels: { severity: warning, reason: no_place, instance: a }
            exp_annotations:
              summary: The broker a turns clients away (no_place).
              description: "`sequor check` names the last one, and says what to do."
      - eval_time: 9m
        alertname: SequorClientsTurnedAway
        exp_alerts: []
      - eval_time: 9m
        alertname: SequorBrokerTurnedAway
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, peer: "1" }
            exp_annotations:
              summary: Other brokers refuse the certificate or the data of broker 1.
              description: "`sequor check` says why, and what to do."

  - name: one partition of a group fails, another group is not run, a third one hangs, and a fourth one is well
    interval: 1m
    input_series:
      - { series: 'sequor_group_failed{job="sequor", group="bills", partition="0"}', values: "0x10" }
      - { series: 'sequor_group_failed{job="sequor", group="bills", partition="1"}', values: "0 1x9" }
      - { series: 'sequor_group_set_aside_records{job="sequor", group="bills", partition="1"}', values: "0x4 1x5" }
      - { series: 'sequor_group_waiting_seconds{job="sequor", group="mails"}', values: "0+60x10" }
      - { series: 'sequor_group_members{job="sequor", group="mails"}', values: "0x10" }
      - { series: 'sequor_group_trimmed{job="sequor", group="mails"}', values: "0x4 1x5" }
      - { series: 'sequor_group_waiting_seconds{job="sequor", group="stuck"}', values: "0+60x10" }
      - { series: 'sequor_group_members{job="sequor", group="stuck"}', values: "1x10" }
      - { series: 'sequor_group_waiting_seconds{job="sequor", group="idle"}', values: "0x10" }
      - { series: 'sequor_group_members{job="sequor", group="idle"}', values: "0x10" }
    alert_rule_test:
      - { eval_time: 1m, alertname: SequorGroupFails, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorGroupFails
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, group: bills }
            exp_annotations:
              summary: The command of the consumer group bills has failed.
              description: "`sequor check` says how, and where the group stands."
      - { eval_time: 4m, alertname: SequorGroupNotRun, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorGroupNotRun
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, group: mails }
            exp_annotations:
              summary: Records wait for the consumer group mails, and nobody runs it.
              description: "Start its `sequor consumer run`. `sequor consumer delete mails` removes a group that nobody needs."
      - { eval_time: 4m, alertname: SequorGroupStandsStill, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorGroupStandsStill
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, group: stuck }
            exp_annotations:
              summary: The consumer group stuck has a member, and processes none of its records.
              description: "`sequor consumer list` names the member. With --timeout, it ends a command that hangs."
      - { eval_time: 4m, alertname: SequorGroupSetAside, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorGroupSetAside
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, group: bills }
            exp_annotations:
              summary: The consumer group bills has set records aside.
              description: "`sequor consumer set-aside bills` says why, and --retry has them tried again."
      - { eval_time: 4m, alertname: SequorGroupLostRecords, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorGroupLostRecords
        exp_alerts:
          - exp_labels: { severity: critical, job: sequor, group: mails }
            exp_annotations:
              summary: The log is trimmed beyond what the consumer group mails has processed.
              description: "`sequor check` says how many records it has lost, and how it goes on."

  - name: a certificate expires, and another one does not
    interval: 1h
    input_series:
      - { series: 'sequor_certificate_expiry_timestamp_seconds{certificate="broker", instance="a"}', values: "2595600x3" }
      - { series: 'sequor_certificate_expiry_timestamp_seconds{certificate="ca_peers", instance="a"}', values: "253402300799x3" }
    alert_rule_test:
      - eval_time: 0s
        alertname: SequorCertificateExpires
        exp_alerts: []
      - eval_time: 2h
        alertname: SequorCertificateExpires
        exp_alerts:
          - exp_labels: { severity: warning, certificate: broker, instance: a }
            exp_annotations:
              summary: The certificate `broker` of a expires in 29d 23h 0m 0s.
              description: "`sequor certs renew` makes another one: docs/access.md."

  - name: a capture that does not get on
    interval: 1m
    input_series:
      - { series: 'sequor_capture_silent_seconds{job="sequor", capture="orders"}', values: "0+60x10" }
      - { series: 'sequor_capture_lag_seconds{job="sequor", capture="orders"}', values: "0+60x10" }
      - { series: 'sequor_capture_held_bytes{job="sequor", capture="orders"}', values: "0+800000000x10" }
    alert_rule_test:
      - { eval_time: 4m, alertname: SequorCaptureSilent, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorCaptureSilent
        exp_alerts:
          - exp_labels: { severity: critical, job: sequor, capture: orders }
            exp_annotations:
              summary: The capture orders does not read, and the disk of its database is filling.
              description: "`sequor check` says since when, and why. `sequor capture delete orders` removes a capture that nobody needs."
      - { eval_time: 4m, alertname: SequorCaptureBehind, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorCaptureBehind
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, capture: orders }
            exp_annotations:
              summary: Changes wait for the capture orders.
              description: "`sequor capture list` shows whether it catches up."
      - { eval_time: 4m, alertname: SequorCaptureHoldsWal, exp_alerts: [] }
      - eval_time: 7m
        alertname: SequorCaptureHoldsWal
        exp_alerts:
          - exp_labels: { severity: warning, job: sequor, capture: orders }
            exp_annotations:
              summary: The database keeps more than 4 GiB of WAL for the capture orders.
              description: "If it is not behind, look in pg_stat_activity for a transaction that has been open for long."
