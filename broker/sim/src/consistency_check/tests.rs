//! Tests of the checker. A valid history must pass, and each corruption of it must be reported as the right violation.

use super::{
    BatchSummary, GuaranteeViolation, HistoryCheckResult, HistoryChecker, HistoryEvent, OffsetRange,
    RecordDigest,
};

const COUNT: u32 = 4;

fn digest(producer: &str, first: u64, count: u32) -> RecordDigest {
    (first..first + u64::from(count))
        .map(|sequence| RecordDigest::of_record(producer, sequence, None, Some(b"x")))
        .sum()
}

fn batch(offset: u64, producer: &str, first: u64) -> BatchSummary {
    batch_of(offset, producer, 1, first, COUNT)
}

fn batch_of(offset: u64, producer: &str, epoch: u64, first: u64, count: u32) -> BatchSummary {
    BatchSummary {
        offset,
        producer: producer.into(),
        epoch,
        first,
        count,
        digest: digest(producer, first, count),
    }
}

fn invoked_event(id: u64, producer: &str, first: u64) -> HistoryEvent {
    invoked_with_epoch(id, producer, 1, first, COUNT)
}

fn invoked_with_epoch(id: u64, producer: &str, epoch: u64, first: u64, count: u32) -> HistoryEvent {
    let digest = digest(producer, first, count);
    HistoryEvent::Invoked { id, producer: producer.into(), epoch, first, count, digest }
}

fn written_event(id: u64, offset: u64) -> HistoryEvent {
    HistoryEvent::Written { id, ranges: vec![OffsetRange { offset, count: COUNT }], duplicate: false }
}

fn rejected_event(id: u64) -> HistoryEvent {
    HistoryEvent::Rejected { id, reason: "no".into() }
}

fn unknown_outcome_event(id: u64) -> HistoryEvent {
    HistoryEvent::Unknown { id, reason: "who knows".into() }
}

fn log_events(broker: u64, batches: &[BatchSummary]) -> Vec<HistoryEvent> {
    let held = batches.iter().map(|run| HistoryEvent::LogBatch { broker, batch: run.clone() });
    let end = batches.last().map_or(0, |run| run.offset + u64::from(run.count));
    held.chain([HistoryEvent::LogEnd { broker, end }]).collect()
}

fn check(events: &[HistoryEvent]) -> HistoryCheckResult {
    let logs = events.iter().filter(|event| matches!(event, HistoryEvent::LogEnd { .. })).count();
    check_with_brokers(logs as u64, events)
}

fn check_with_brokers(brokers: u64, events: &[HistoryEvent]) -> HistoryCheckResult {
    let mut checker = HistoryChecker::new();
    checker.process_event(&HistoryEvent::Started { brokers });
    events.iter().for_each(|event| checker.process_event(event));
    checker.run_final_checks()
}

/// Checks these client events, with the same log on three brokers.
fn check_with_log(clients: &[HistoryEvent], batches: &[BatchSummary]) -> HistoryCheckResult {
    let mut events = clients.to_vec();
    (1..=3).for_each(|broker| events.extend(log_events(broker, batches)));
    check(&events)
}

/// Returns the events for three batches of `a` and one of `b`, all acknowledged.
fn client_events() -> Vec<HistoryEvent> {
    vec![
        invoked_event(1, "a", 0),
        invoked_event(2, "a", 4),
        written_event(1, 0),
        invoked_event(3, "b", 0),
        written_event(3, 4),
        written_event(2, 8),
        invoked_event(4, "a", 8),
        written_event(4, 12),
    ]
}

/// Returns the log for [`client_events`].
fn batches() -> Vec<BatchSummary> {
    vec![batch(0, "a", 0), batch(4, "b", 0), batch(8, "a", 4), batch(12, "a", 8)]
}

#[track_caller]
fn assert_finds(result: &HistoryCheckResult, found: impl Fn(&GuaranteeViolation) -> bool) {
    assert!(result.violations.iter().any(found), "{result:?}");
    assert_eq!(result.violation_count, result.violations.len() as u64);
}

#[test]
fn valid_history_passes() {
    let result = check_with_log(&client_events(), &batches());
    assert!(result.is_ok(), "{result:?}");
    let seen = result.stats;
    assert_eq!((seen.requests, seen.written, seen.records, seen.log_records, seen.logs), (4, 4, 16, 16, 3));
    assert_eq!(seen.incomparable, 0);
}

#[test]
fn lost_batch_is_detected() {
    let mut short = batches();
    short.pop();
    assert_finds(&check_with_log(&client_events(), &short), |violation| {
        matches!(violation, GuaranteeViolation::Lost { sequence: 8, offset: 12, .. })
            && violation.is_data_loss()
    });

    // The lost batch is in the middle of the log, and the later batches have shifted to lower offsets.
    let moved = [batch(0, "a", 0), batch(4, "a", 4), batch(8, "a", 8)];
    let result = check_with_log(&client_events(), &moved);
    assert_finds(
        &result,
        |violation| matches!(violation, GuaranteeViolation::Lost { producer, .. } if producer == "b"),
    );
    assert_finds(&result, |violation| {
        matches!(violation, GuaranteeViolation::Misplaced { sequence: 4, found: 4, .. })
    });
}

#[test]
fn single_lost_record_of_a_batch_is_detected() {
    let mut short = batches();
    short[3] = batch_of(12, "a", 1, 8, 3);
    assert_finds(&check_with_log(&client_events(), &short), |violation| {
        matches!(violation, GuaranteeViolation::Lost { sequence: 11, offset: 15, .. })
    });
}

#[test]
fn duplicated_record_is_detected() {
    let mut duplicated = batches();
    duplicated.push(batch(16, "a", 4));
    assert_finds(&check_with_log(&client_events(), &duplicated), |violation| {
        matches!(violation, GuaranteeViolation::Duplicated { sequence: 4, offset: 16, .. })
            && violation.is_duplicate()
    });

    // The duplicate is also detected when its sequence numbers span two batches of the log.
    let mut across = batches();
    across.push(batch(16, "a", 6));
    assert_finds(&check_with_log(&client_events(), &across), GuaranteeViolation::is_duplicate);
}

#[test]
fn reordered_record_is_detected() {
    let swapped = [batch(0, "a", 4), batch(4, "b", 0), batch(8, "a", 0), batch(12, "a", 8)];
    let result = check_with_log(&client_events(), &swapped);
    assert_finds(&result, |violation| {
        matches!(violation, GuaranteeViolation::Reordered { sequence: 0, offset: 8, before: 7, .. })
    });
    assert_finds(&result, |violation| matches!(violation, GuaranteeViolation::Gap { from: 0, to: 3, .. }));
}

#[test]
fn rejected_but_written_record_is_detected() {
    let clients = [invoked_event(1, "a", 0), rejected_event(1)];
    assert_finds(&check_with_log(&clients, &[batch(0, "a", 0)]), |violation| {
        matches!(violation, GuaranteeViolation::RejectedButWritten { sequence: 0, epoch: 1, .. })
    });

    // The client may resend the batch with another epoch, and that attempt may be written.
    let again = [
        invoked_event(1, "a", 0),
        rejected_event(1),
        invoked_with_epoch(2, "a", 2, 0, COUNT),
        written_event(2, 0),
    ];
    assert!(check_with_log(&again, &[batch_of(0, "a", 2, 0, COUNT)]).is_ok());
    assert!(!check_with_log(&again, &[batch(0, "a", 0)]).is_ok(), "the log has the rejected attempt");
}

#[test]
fn aborted_sequence_number_must_be_skipped_in_the_log() {
    let aborted = HistoryEvent::Aborted { producer: "a".into(), sequence: 3 };
    let clients = [invoked_event(1, "a", 0), unknown_outcome_event(1), aborted.clone()];
    assert_finds(&check_with_log(&clients, &[batch(0, "a", 0)]), |violation| {
        matches!(violation, GuaranteeViolation::AbortedButWritten { sequence: 3, offset: 3, .. })
    });
    assert_finds(&check_with_log(&clients, &[]), |violation| {
        matches!(violation, GuaranteeViolation::AbortedButUnused { sequence: 3, .. })
    });

    let skip = HistoryEvent::LogSkip { broker: 1, producer: "a".into(), first: 0, end: 4 };
    assert!(check(&[&clients[..], &[skip], &log_events(1, &[])].concat()).is_ok());
    let committed = HistoryEvent::Committed { producer: "a".into(), sequence: 3, offset: None, epoch: None };
    assert_finds(
        &check_with_log(&[invoked_event(1, "a", 0), committed], &[]),
        GuaranteeViolation::is_data_loss,
    );
}

#[test]
fn batch_with_unknown_outcome_may_be_present_or_absent() {
    let clients = [invoked_event(1, "a", 0), unknown_outcome_event(1), invoked_event(2, "b", 0)];
    for batches in [&[][..], &[batch(0, "a", 0)], &[batch(0, "b", 0), batch(4, "a", 0)]] {
        assert!(check_with_log(&clients, batches).is_ok(), "{batches:?}");
    }
    assert_eq!(check_with_log(&clients, &[]).stats.unknown, 2);
}

#[test]
fn sequence_gap_requires_a_skip_entry() {
    let clients =
        [invoked_event(1, "a", 0), rejected_event(1), invoked_event(2, "a", 4), written_event(2, 0)];
    let batches = [batch(0, "a", 4)];
    assert_finds(&check_with_log(&clients, &batches), |violation| {
        matches!(violation, GuaranteeViolation::Gap { from: 0, to: 3, .. })
    });

    let mut events = clients.to_vec();
    for broker in 1..=3 {
        events.push(HistoryEvent::LogSkip { broker, producer: "a".into(), first: 0, end: 4 });
        events.extend(log_events(broker, &batches));
    }
    let result = check(&events);
    assert!(result.is_ok(), "{result:?}");

    // In the log of one broker, the entry is at a different position.
    let last = events.iter().rposition(|event| matches!(event, HistoryEvent::LogSkip { .. })).unwrap();
    events.swap(last, last + 1);
    assert_finds(&check(&events), |violation| {
        matches!(violation, GuaranteeViolation::LogsDiffer { broker: 3, .. })
    });
}

#[test]
fn record_that_no_client_sent_is_detected() {
    let mut more = batches();
    more.push(batch(16, "a", 12));
    assert_finds(&check_with_log(&client_events(), &more), |violation| {
        matches!(violation, GuaranteeViolation::Phantom { sequence: 12, .. })
    });

    let mut other_epoch = batches();
    other_epoch[3].epoch = 2;
    assert_finds(&check_with_log(&client_events(), &other_epoch), |violation| {
        matches!(violation, GuaranteeViolation::Phantom { sequence: 8, epoch: 2, .. })
    });
}

#[test]
fn changed_content_is_detected_across_different_batchings() {
    let mut changed = batches();
    changed[2].digest = digest("a", 5, COUNT);
    assert_finds(&check_with_log(&client_events(), &changed), |violation| {
        matches!(violation, GuaranteeViolation::Changed { .. })
    });

    let resent = |id, first, count| invoked_with_epoch(id, "a", 2, first, count);
    let mut clients = vec![
        invoked_event(1, "a", 0),
        unknown_outcome_event(1),
        invoked_event(2, "a", 4),
        unknown_outcome_event(2),
    ];
    clients.extend([resent(3, 0, 6), unknown_outcome_event(3), resent(4, 6, 2), unknown_outcome_event(4)]);
    let mut cut = vec![batch_of(0, "a", 1, 0, 4), batch_of(4, "a", 2, 4, 2), batch_of(6, "a", 2, 6, 2)];
    let result = check_with_log(&clients, &cut);
    assert!(result.is_ok() && result.stats.incomparable == 0, "{result:?}");
    cut[1].digest = RecordDigest(1);
    assert_finds(&check_with_log(&clients, &cut), |violation| {
        matches!(violation, GuaranteeViolation::Changed { .. })
    });
}

#[test]
fn batch_with_several_offset_ranges_is_checked_in_all_of_them() {
    let ranges = vec![OffsetRange { offset: 0, count: 1 }, OffsetRange { offset: 5, count: 3 }];
    let clients = [
        invoked_with_epoch(1, "a", 1, 0, 1),
        unknown_outcome_event(1),
        invoked_event(2, "b", 0),
        written_event(2, 1),
        invoked_with_epoch(3, "a", 2, 0, 4),
        HistoryEvent::Written { id: 3, ranges, duplicate: true },
    ];

    let valid = [batch_of(0, "a", 1, 0, 1), batch(1, "b", 0), batch_of(5, "a", 2, 1, 3)];
    let result = check_with_log(&clients, &valid);
    assert!(result.is_ok(), "{result:?}");

    let again = [
        invoked_with_epoch(4, "a", 3, 1, 3),
        HistoryEvent::Written { id: 4, ranges: vec![OffsetRange { offset: 5, count: 3 }], duplicate: true },
    ];
    let twice = check_with_log(&[&clients[..], &again].concat(), &valid);
    assert_eq!((twice.is_ok(), twice.stats.records), (true, result.stats.records), "it is counted once");
    assert_finds(&check_with_log(&clients, &valid[..2]), |violation| {
        matches!(violation, GuaranteeViolation::Lost { sequence: 1, offset: 5, .. })
    });
}

#[test]
fn parts_of_a_split_batch_have_their_own_outcomes() {
    let part = |id, offset, count| HistoryEvent::Written {
        id,
        ranges: vec![OffsetRange { offset, count }],
        duplicate: false,
    };
    let cut = |id, count| HistoryEvent::Split { id, count, rest: 9 };
    let clients = [invoked_event(1, "a", 0), cut(1, 3), part(1, 0, 3), rejected_event(9)];
    let result = check_with_log(&clients, &[batch_of(0, "a", 1, 0, 3)]);
    assert!(result.is_ok(), "{result:?}");
    assert_finds(&check_with_log(&clients, &[batch(0, "a", 0)]), |violation| {
        matches!(violation, GuaranteeViolation::RejectedButWritten { sequence: 3, .. })
    });
    assert_finds(&check_with_log(&clients, &[]), |violation| {
        matches!(violation, GuaranteeViolation::Lost { .. })
    });

    for wrong in [cut(1, 0), cut(1, COUNT), cut(2, 1), HistoryEvent::Split { id: 1, count: 1, rest: 1 }] {
        let result = check_with_log(&[invoked_event(1, "a", 0), wrong], &[]);
        assert_finds(&result, |violation| matches!(violation, GuaranteeViolation::Malformed(_)));
    }
}

#[test]
fn two_acknowledged_clients_cannot_share_one_record() {
    let granted = |epoch| HistoryEvent::LogEpoch { broker: 1, producer: "a".into(), epoch };
    let ends = HistoryEvent::LogEnd { broker: 1, end: 4 };
    let held = |epoch| HistoryEvent::LogBatch { broker: 1, batch: batch_of(0, "a", epoch, 0, COUNT) };

    // Two clients sent the same content with the same sequence numbers. The log contains the second client's batch.
    let clients = [
        invoked_event(1, "a", 0),
        invoked_with_epoch(2, "a", 2, 0, COUNT),
        written_event(1, 0),
        written_event(2, 0),
    ];
    let both = check(&[&clients[..], &[granted(1), granted(2), held(2), ends.clone()]].concat());
    assert_finds(&both, |violation| {
        matches!(violation, GuaranteeViolation::WrongWriter { epoch: 1, by: 2, sequence: 0, .. })
            && violation.is_data_loss()
    });

    // Here the second client deliberately resends sequence numbers from before its epoch, so its acknowledgement is
    // correct.
    let again = check(&[&clients[..], &[granted(1), held(1), granted(2), ends]].concat());
    assert!(again.is_ok(), "{again:?}");
}

#[test]
fn write_of_a_fenced_epoch_is_detected() {
    let granted = |broker, epoch| HistoryEvent::LogEpoch { broker, producer: "a".into(), epoch };
    let clients = [invoked_event(1, "a", 0), invoked_with_epoch(2, "a", 2, 0, COUNT)];
    let [old, new] = [1, 2].map(|epoch| batch_of(0, "a", epoch, 0, COUNT));
    let with = |grants: &[u64], held: &BatchSummary| {
        let grants: Vec<_> = grants.iter().map(|epoch| granted(1, *epoch)).collect();
        check(&[&clients[..], &grants, &log_events(1, std::slice::from_ref(held))].concat())
    };
    assert!(with(&[1], &old).is_ok() && with(&[1, 2], &new).is_ok());
    assert_finds(&with(&[1, 2], &old), |violation| {
        matches!(violation, GuaranteeViolation::FencedButWritten { epoch: 1, by: 2, sequence: 0, .. })
    });
    assert_finds(&with(&[2, 2], &new), |violation| {
        matches!(violation, GuaranteeViolation::EpochReused { epoch: 2, before: 2, .. })
    });

    // Two clients write with the same epoch.
    let both = check_with_log(&[invoked_event(1, "a", 0), invoked_event(2, "a", 2)], &[]);
    assert_finds(&both, |violation| matches!(violation, GuaranteeViolation::Malformed(_)));
}

#[test]
fn entry_without_sequence_numbers_is_detected() {
    let mut empty = batches();
    empty.push(batch_of(16, "a", 1, 12, 0));
    assert_finds(&check_with_log(&client_events(), &empty), |violation| {
        matches!(violation, GuaranteeViolation::Empty { .. })
    });

    for first in [0, 1] {
        let skip = HistoryEvent::LogSkip { broker: 1, producer: "a".into(), first, end: 0 };
        let result = check(&[&[skip][..], &log_events(1, &[])].concat());
        assert_finds(&result, |violation| matches!(violation, GuaranteeViolation::Empty { .. }));
    }
}

#[test]
fn used_sequence_number_must_not_be_reported_as_unused() {
    let inquired = |id| HistoryEvent::SequenceQuery { id, producer: "a".into() };
    let sent = [invoked_event(1, "a", 0)];
    let with = |clients: &[HistoryEvent]| check_with_log(&[&sent[..], clients].concat(), &[batch(0, "a", 0)]);
    let stale = |violation: &GuaranteeViolation| {
        matches!(violation, GuaranteeViolation::StaleSequence { used: 4, .. })
    };

    for response in
        [HistoryEvent::SequenceUnused { id: 9, sequence: 3 }, HistoryEvent::NextSequence { id: 9, next: 3 }]
    {
        assert_finds(&with(&[written_event(1, 0), inquired(9), response.clone()]), stale);
        let early = with(&[inquired(9), written_event(1, 0), response.clone()]);
        assert!(early.is_ok(), "the query was sent before the write: {early:?}");
        assert_finds(&with(&[response]), |violation| matches!(violation, GuaranteeViolation::Malformed(_)));
    }

    assert!(
        with(&[written_event(1, 0), inquired(9), HistoryEvent::SequenceUnused { id: 9, sequence: 4 }])
            .is_ok()
    );
    assert_finds(&with(&[inquired(9), HistoryEvent::NextSequence { id: 9, next: 6 }]), |violation| {
        matches!(violation, GuaranteeViolation::Missing { sequence: 5, .. })
    });
}

#[test]
fn overflowing_offset_range_is_reported_as_a_loss() {
    let result = check_with_log(&[invoked_event(1, "a", 0), written_event(1, u64::MAX)], &[]);
    assert_finds(&result, GuaranteeViolation::is_data_loss);
}

#[test]
fn diverging_logs_are_detected() {
    let mut events = client_events();
    events.extend(log_events(1, &batches()));
    let mut other = batches();
    other[1].epoch = 9;

    let with = |runs: &[BatchSummary]| check(&[&events[..], &log_events(2, runs)].concat());
    assert_finds(&with(&other), |violation| {
        matches!(violation, GuaranteeViolation::LogsDiffer { broker: 2, reference: 1, offset: 4 })
    });
    assert_finds(&with(&batches()[..3]), |violation| {
        matches!(violation, GuaranteeViolation::EndsDiffer { broker: 2, end: 12, .. })
    });
    assert!(with(&batches()).is_ok());

    // If the history does not say where a log ends, that log was not read completely.
    let unread = [&events[..], &log_events(2, &batches())[..3]].concat();
    assert_finds(&check(&unread), |violation| matches!(violation, GuaranteeViolation::Malformed(_)));
}

#[test]
fn offsets_must_be_contiguous() {
    let mut gap = batches();
    gap[3].offset = 13;
    assert_finds(&check_with_log(&client_events(), &gap), |violation| {
        matches!(violation, GuaranteeViolation::NotContiguous { expected: 12, found: 13, .. })
    });
}

#[test]
fn readers_must_receive_the_log_without_gaps_or_changes() {
    let read = |reader, run: BatchSummary| HistoryEvent::Read { reader, batch: run };
    let with = |reads: &[HistoryEvent]| check_with_log(&[&client_events()[..], reads].concat(), &batches());
    let rest = batch_of(6, "b", 1, 2, 2);
    assert!(with(&[read(1, batch(0, "a", 0)), read(2, rest), read(1, batch(4, "b", 0))]).is_ok());
    assert_finds(&with(&[read(1, batch(0, "a", 0)), read(1, batch(8, "a", 4))]), |violation| {
        matches!(violation, GuaranteeViolation::Misread { expected: 4, found: 8, .. })
    });
    assert_finds(&with(&[read(1, batch(0, "b", 0))]), |violation| {
        matches!(violation, GuaranteeViolation::ReadDiffers { reader: 1, offset: 0 })
    });
    assert_finds(&with(&[read(1, batch(16, "a", 12))]), |violation| {
        matches!(violation, GuaranteeViolation::ReadDiffers { offset: 16, .. })
    });

    let subscribed = HistoryEvent::Subscribed { reader: 1, from: 4 };
    assert!(with(&[subscribed.clone(), read(1, batch(4, "b", 0))]).is_ok());
    assert_finds(&with(&[subscribed.clone(), read(1, batch(8, "a", 4))]), |violation| {
        matches!(violation, GuaranteeViolation::Misread { expected: 4, found: 8, .. })
    });
    assert_finds(&with(&[subscribed.clone(), subscribed]), |violation| {
        matches!(violation, GuaranteeViolation::Malformed(_))
    });
}

#[test]
fn real_time_order_is_enforced() {
    let clients =
        [invoked_event(1, "a", 0), written_event(1, 4), invoked_event(2, "b", 0), written_event(2, 0)];
    let batches = [batch(0, "b", 0), batch(4, "a", 0)];
    assert_finds(&check_with_log(&clients, &batches), |violation| {
        matches!(violation, GuaranteeViolation::RealTimeOrder { sequence: 0, offset: 0, end: 8, .. })
    });

    let query_end = |reported| {
        let end_query =
            [HistoryEvent::EndQuery { id: 1 }, HistoryEvent::EndResponse { id: 1, end: reported }];
        check_with_log(&[&self::client_events()[..], &end_query].concat(), &self::batches())
    };
    assert!(query_end(16).is_ok());
    assert_finds(&query_end(15), |violation| {
        matches!(violation, GuaranteeViolation::StaleEnd { reported: 15, end: 16, .. })
    });
    assert_finds(&query_end(17), |violation| {
        matches!(violation, GuaranteeViolation::EndBeyondLog { reported: 17, end: 16, .. })
    });

    // After a client has received a record or an end offset, later responses and later batches must not have a lower
    // offset.
    let end_query =
        |reported| [HistoryEvent::EndQuery { id: 1 }, HistoryEvent::EndResponse { id: 1, end: reported }];
    let read = HistoryEvent::Read { reader: 1, batch: batch(0, "a", 0) };
    let late =
        check_with_log(&[&[invoked_event(1, "a", 0), read][..], &end_query(3)].concat(), &[batch(0, "a", 0)]);
    assert_finds(&late, |violation| {
        matches!(violation, GuaranteeViolation::StaleEnd { reported: 3, end: 4, .. })
    });

    let clients =
        [&[invoked_event(1, "a", 0)][..], &end_query(4), &[invoked_event(2, "b", 0), written_event(2, 0)]]
            .concat();
    assert_finds(&check_with_log(&clients, &[batch(0, "b", 0), batch(4, "a", 0)]), |violation| {
        matches!(violation, GuaranteeViolation::RealTimeOrder { sequence: 0, offset: 0, end: 4, .. })
    });
}

#[test]
fn malformed_history_is_reported() {
    let malformed = |events: &[HistoryEvent]| {
        assert_finds(&check_with_log(events, &[]), |violation| {
            matches!(violation, GuaranteeViolation::Malformed(_))
        });
    };
    malformed(&[written_event(1, 0)]);
    malformed(&[invoked_event(1, "a", 0), rejected_event(1), rejected_event(1)]);
    malformed(&[invoked_event(1, "a", 0), invoked_event(1, "b", 0)]);

    let other = HistoryEvent::Invoked {
        id: 2,
        producer: "a".into(),
        epoch: 2,
        first: 0,
        count: COUNT,
        digest: RecordDigest(7),
    };
    malformed(&[invoked_event(1, "a", 0), other]);

    let malformed = |violation: &GuaranteeViolation| matches!(violation, GuaranteeViolation::Malformed(_));
    assert_finds(&check_with_brokers(3, &[]), malformed);
    assert_finds(&check_with_brokers(1, &[invoked_event(1, "a", 0)]), malformed);
    assert_finds(&HistoryChecker::new().run_final_checks(), malformed);

    let two: Vec<HistoryEvent> =
        [1, 2].into_iter().flat_map(|broker| log_events(broker, &batches())).collect();
    assert_finds(&check_with_brokers(3, &[client_events(), two.clone()].concat()), malformed);
    assert!(check_with_brokers(2, &[client_events(), two].concat()).is_ok());
}

#[test]
fn staged_batches_are_placed_in_any_order_but_only_once() {
    let size = u64::from(COUNT);
    let violations = |placed: [u64; 2]| {
        check(&[
            invoked_event(1, "a", 0),
            invoked_event(2, "a", size),
            HistoryEvent::LogSkip { broker: 1, producer: "a".into(), first: 0, end: 2 * size },
            HistoryEvent::LogPlacement { broker: 1, batch: batch(0, "a", placed[0]) },
            HistoryEvent::LogPlacement { broker: 1, batch: batch(size, "a", placed[1]) },
            HistoryEvent::LogEnd { broker: 1, end: 2 * size },
        ])
        .violations
    };
    assert_eq!(violations([size, 0]), []);
    assert!(matches!(violations([0, 0])[..], [GuaranteeViolation::Duplicated { .. }]));
}
