//! Tests each rule of the state machine. `reference_models.rs` checks the same rules against simple reference models.

mod reference_models;

use bytes::Bytes;
use proptest::prelude::*;
use sequor_broker::core::StateDecodeError;
use sequor_client::protocol::{
    AppendResponse, BrokerId, Epoch, Instance, KeepAliveRequest, KeepAliveResponse, Offset, OffsetSpan,
    OpenProducerRequest, OpenSessionRequest, ProducerId, Rejection, ResolveRequest, Response, RetireRequest,
    Sequence, SequenceOutcome, SessionPurpose,
    batch::{Batch, BatchBuilder},
};
use sequor_state::{
    append::producer_table::AppendDedupResult,
    cluster::initial_state::{ClusterWideSettings, InitialClusterConfig, Member},
    entry_effects::{
        self, AppendOp, EndSession, EntryDataHeader, EntryEffect, EntryEffectIter, FEATURE_LEVEL, LoggedOp,
    },
    ops,
    state_machine::{EvaluationResult, Operation, StateMachine},
};

fn genesis(producers_max: u64) -> InitialClusterConfig {
    let member =
        Member { id: BrokerId(1), address: "localhost:7400".into(), certificate_fingerprint: [1; 32] };
    InitialClusterConfig::new(
        vec![member],
        ClusterWideSettings { producers_max, ..ClusterWideSettings::default() },
    )
    .unwrap()
}

fn machine() -> StateMachine {
    StateMachine::new(&genesis(1000))
}

fn open_op(name: &str, instance: u8, expected: u64) -> Operation {
    Operation::OpenProducer(OpenProducerRequest {
        name: name.into(),
        instance: Instance([instance; 16]),
        expected_epoch: Epoch(expected),
    })
}

fn batch(producer: u64, epoch: u64, first: u64, values: &[&str]) -> Batch {
    let mut builder = BatchBuilder::new();
    for value in values {
        builder.push_value(None, value.as_bytes(), 1_700_000_000_000).unwrap();
    }
    Batch::parse(builder.seal(ProducerId(producer), Epoch(epoch), Sequence(first))).unwrap()
}

fn append_op(producer: u64, epoch: u64, first: u64, values: &[&str]) -> Operation {
    Operation::Append(AppendOp::new(batch(producer, epoch, first, values), Sequence(0)))
}

fn abort_op(producer: u64, epoch: u64, through: u64) -> Operation {
    Operation::Resolve(ResolveRequest {
        producer: ProducerId(producer),
        epoch: Epoch(epoch),
        sequence: Sequence(through),
        abort: true,
    })
}

fn retire_op(producer: u64, epoch: u64) -> Operation {
    Operation::Retire(RetireRequest {
        producer: ProducerId(producer),
        epoch: Epoch(epoch),
        delete: false,
        if_next: None,
    })
}

/// Evaluates an operation. If that produces an effect, encodes, decodes and applies it, as a follower would.
fn run_operation(machine: &mut StateMachine, operation: &Operation) -> EvaluationResult {
    let evaluation = machine.evaluate(operation);
    if let EvaluationResult::Write(effect) = &evaluation {
        let envelope = EntryDataHeader { feature_level: FEATURE_LEVEL, log_time_ms: 1, wall_ms: 2 };
        let data = entry_effects::encode_entry_data(envelope, std::slice::from_ref(effect));
        for effect in EntryEffectIter::from_entry_data(data).unwrap() {
            machine.apply(&effect.unwrap()).unwrap();
        }
    }
    evaluation
}

fn rejection(evaluation: EvaluationResult) -> Rejection {
    match evaluation {
        EvaluationResult::Reject(rejection) => rejection,
        other => panic!("not refused: {other:?}"),
    }
}

fn written_offset(evaluation: &EvaluationResult) -> Offset {
    match evaluation {
        EvaluationResult::Write(EntryEffect::Append(written)) => written.leader_assignment.offset,
        other => panic!("not written: {other:?}"),
    }
}

#[test]
fn offsets_are_gapless_across_producers() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    run_operation(&mut machine, &open_op("b", 1, 0));
    assert_eq!(written_offset(&run_operation(&mut machine, &append_op(1, 1, 0, &["x", "y"]))), Offset(0));
    assert_eq!(written_offset(&run_operation(&mut machine, &append_op(2, 1, 0, &["z"]))), Offset(2));
    assert_eq!(written_offset(&run_operation(&mut machine, &append_op(1, 1, 2, &["w"]))), Offset(3));
    assert_eq!(machine.end_offset(), Offset(4));
}

#[test]
fn duplicate_gets_its_original_offset_even_from_a_fenced_epoch() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    run_operation(&mut machine, &append_op(1, 1, 0, &["x", "y"]));
    run_operation(&mut machine, &append_op(1, 1, 2, &["z"]));
    run_operation(&mut machine, &open_op("a", 2, 1));

    let evaluation = run_operation(&mut machine, &append_op(1, 1, 2, &["z"]));
    let EvaluationResult::AlreadyApplied(Response::Append(AppendResponse {
        duplicate: true,
        first: Offset(2),
        ..
    })) = evaluation
    else {
        panic!("not recognised: {evaluation:?}");
    };
    assert_eq!(machine.end_offset(), Offset(3));
}

/// Two writers with one producer name append `tick`. There is one record, so only one writer may get an
/// acknowledgement.
#[test]
fn equal_content_from_a_later_epoch_is_not_treated_as_a_duplicate() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    run_operation(&mut machine, &append_op(1, 1, 0, &["start"]));
    run_operation(&mut machine, &open_op("a", 2, 1));
    run_operation(&mut machine, &append_op(1, 2, 1, &["tick"]));
    let fenced = |next| Rejection::Fenced { by: Epoch(2), at: Offset(1), next: Sequence(next) };
    assert_eq!(rejection(run_operation(&mut machine, &append_op(1, 1, 1, &["tick"]))), fenced(2));

    // The old epoch is also fenced if its batch has other boundaries, or if the broker has evicted the sequence number.
    assert_eq!(rejection(run_operation(&mut machine, &append_op(1, 1, 0, &["start", "tick"]))), fenced(2));
    let settled = Operation::Append(AppendOp::new(batch(1, 2, 2, &["tock"]), Sequence(2)));
    run_operation(&mut machine, &settled);
    assert_eq!(rejection(run_operation(&mut machine, &append_op(1, 1, 1, &["tick"]))), fenced(3));

    // A third epoch deliberately retries earlier sequence numbers, and learns which epoch wrote them.
    run_operation(&mut machine, &open_op("a", 3, 2));
    let evaluation = run_operation(&mut machine, &append_op(1, 3, 2, &["tock"]));
    let EvaluationResult::AlreadyApplied(Response::Append(AppendResponse {
        duplicate: true,
        epoch: Epoch(2),
        ..
    })) = evaluation
    else {
        panic!("not recognised: {evaluation:?}");
    };

    let resolve = |sequence| machine.sequence_outcome(ProducerId(1), Sequence(sequence)).unwrap();
    assert_eq!(resolve(2), SequenceOutcome::Committed { offset: Some(Offset(2)), epoch: Some(Epoch(2)) });
    assert_eq!(
        resolve(0),
        SequenceOutcome::Committed { offset: None, epoch: None },
        "the metadata is evicted"
    );
}

#[test]
fn older_epoch_cannot_write_new_records() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    run_operation(&mut machine, &append_op(1, 1, 0, &["x"]));
    run_operation(&mut machine, &open_op("a", 2, 1));
    let fenced = Rejection::Fenced { by: Epoch(2), at: Offset(1), next: Sequence(1) };
    assert_eq!(rejection(run_operation(&mut machine, &append_op(1, 1, 1, &["late"]))), fenced);
    assert_eq!(written_offset(&run_operation(&mut machine, &append_op(1, 2, 1, &["new"]))), Offset(1));
}

#[test]
fn sequence_number_reused_with_other_content_is_rejected() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    run_operation(&mut machine, &append_op(1, 1, 0, &["x"]));
    let reused = Rejection::SequenceReused { first: Sequence(0), offset: Offset(0) };
    assert_eq!(rejection(run_operation(&mut machine, &append_op(1, 1, 0, &["y"]))), reused);
}

#[test]
fn gap_and_overlap_are_rejected_with_the_next_sequence_number() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    run_operation(&mut machine, &append_op(1, 1, 0, &["x", "y"]));
    let gap = Rejection::SequenceGap { expected: Sequence(2), found: Sequence(3) };
    assert_eq!(rejection(run_operation(&mut machine, &append_op(1, 1, 3, &["z"]))), gap);
    let overlap = Rejection::PartlyCommitted { up_to: Sequence(2) };
    assert_eq!(rejection(run_operation(&mut machine, &append_op(1, 1, 1, &["y", "z"]))), overlap);
}

#[test]
fn delayed_open_does_not_fence_the_current_epoch() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    run_operation(&mut machine, &open_op("a", 2, 1));
    let late = rejection(run_operation(&mut machine, &open_op("a", 3, 1)));
    assert!(matches!(late, Rejection::Fenced { by: Epoch(2), .. }), "{late:?}");

    let again = run_operation(&mut machine, &open_op("a", 2, 1));
    assert!(
        matches!(again, EvaluationResult::AlreadyApplied(Response::OpenProducer(ref p)) if p.epoch == Epoch(2)),
        "{again:?}"
    );
}

#[test]
fn retry_of_a_settled_batch_gets_no_offset() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    for first in 0..5 {
        let batch = batch(1, 1, first, &["x"]);
        run_operation(&mut machine, &Operation::Append(AppendOp::new(batch, Sequence(first))));
    }

    let settled = rejection(run_operation(&mut machine, &append_op(1, 1, 1, &["x"])));
    assert_eq!(settled, Rejection::AlreadyCommitted { next: Sequence(5) });
    assert!(matches!(
        run_operation(&mut machine, &append_op(1, 1, 4, &["x"])),
        EvaluationResult::AlreadyApplied(_)
    ));
}

#[test]
fn aborted_sequence_numbers_are_never_written_and_the_next_one_follows_them() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    run_operation(&mut machine, &append_op(1, 1, 0, &["x", "y"]));
    assert!(matches!(run_operation(&mut machine, &abort_op(1, 1, 4)), EvaluationResult::Write(_)));

    let aborted = Rejection::Aborted { first: Sequence(2), end: Sequence(5) };
    assert_eq!(rejection(run_operation(&mut machine, &append_op(1, 1, 2, &["late"]))), aborted);
    assert_eq!(
        rejection(run_operation(&mut machine, &append_op(1, 1, 1, &["y", "late"]))),
        aborted,
        "half of the batch is aborted"
    );
    assert_eq!(rejection(run_operation(&mut machine, &append_op(1, 1, 4, &["late", "z"]))), aborted);
    assert_eq!(written_offset(&run_operation(&mut machine, &append_op(1, 1, 5, &["z"]))), Offset(2));
    assert_eq!(
        run_operation(&mut machine, &abort_op(1, 1, 4)),
        EvaluationResult::AlreadyApplied(Response::Resolve(SequenceOutcome::Aborted))
    );

    let written = SequenceOutcome::Committed { offset: Some(Offset(1)), epoch: Some(Epoch(1)) };
    assert_eq!(
        run_operation(&mut machine, &abort_op(1, 1, 1)),
        EvaluationResult::AlreadyApplied(Response::Resolve(written))
    );
}

#[test]
fn adjacent_aborts_merge_and_the_number_of_aborted_ranges_is_bounded() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    run_operation(&mut machine, &abort_op(1, 1, 0));
    run_operation(&mut machine, &abort_op(1, 1, 6));
    assert_eq!(machine.producers().describe("a").unwrap().aborted, [(Sequence(0), Sequence(7))]);

    let limit = sequor_client::protocol::limits::ABORTED_RANGES_MAX as u64;
    for at in 0..limit - 1 {
        run_operation(&mut machine, &append_op(1, 1, 7 + 2 * at, &["x"]));
        assert!(
            matches!(run_operation(&mut machine, &abort_op(1, 1, 8 + 2 * at)), EvaluationResult::Write(_)),
            "{at}"
        );
    }

    let next = 7 + 2 * (limit - 1);
    assert!(
        matches!(run_operation(&mut machine, &abort_op(1, 1, next)), EvaluationResult::Write(_)),
        "the abort merges with the last range"
    );

    run_operation(&mut machine, &append_op(1, 1, next + 1, &["x"]));
    assert_eq!(
        rejection(run_operation(&mut machine, &abort_op(1, 1, next + 2))),
        Rejection::TooManyAborts { limit }
    );
}

#[test]
fn abort_is_limited_to_a_window_after_the_next_sequence_number() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    let reach = sequor_client::protocol::limits::ABORT_SEQUENCES_MAX;
    let too_far = Rejection::SequenceGap { expected: Sequence(0), found: Sequence(reach) };
    assert_eq!(rejection(run_operation(&mut machine, &abort_op(1, 1, reach))), too_far);
    assert!(matches!(run_operation(&mut machine, &abort_op(1, 1, reach - 1)), EvaluationResult::Write(_)));
    assert!(matches!(
        rejection(run_operation(&mut machine, &abort_op(1, 1, u64::MAX))),
        Rejection::SequenceGap { .. }
    ));
}

#[test]
fn retired_name_is_closed_permanently_and_counts_towards_the_limit() {
    let mut machine = StateMachine::new(&genesis(1));
    run_operation(&mut machine, &open_op("a", 1, 0));
    run_operation(&mut machine, &append_op(1, 1, 0, &["x"]));
    assert!(matches!(
        rejection(run_operation(&mut machine, &retire_op(1, 2))),
        Rejection::Fenced { by: Epoch(1), .. }
    ));
    assert!(matches!(run_operation(&mut machine, &retire_op(1, 1)), EvaluationResult::Write(_)));

    let again = run_operation(&mut machine, &retire_op(1, 1));
    assert!(
        matches!(again, EvaluationResult::AlreadyApplied(Response::Retire(ref end)) if end.next == Sequence(1)),
        "{again:?}"
    );
    assert_eq!(
        rejection(run_operation(&mut machine, &append_op(1, 1, 0, &["x"]))),
        Rejection::Retired,
        "even a duplicate"
    );
    assert_eq!(rejection(run_operation(&mut machine, &append_op(1, 1, 1, &["y"]))), Rejection::Retired);
    assert_eq!(rejection(run_operation(&mut machine, &open_op("a", 1, 0))), Rejection::Retired);
    assert_eq!(rejection(run_operation(&mut machine, &abort_op(1, 1, 9))), Rejection::Retired);
    assert_eq!(machine.producers().len(), 1, "a retired name stays in the table");
}

#[test]
fn deleted_name_frees_its_slot_and_its_old_sequence_numbers_are_never_written() {
    let mut machine = StateMachine::new(&genesis(1));
    run_operation(&mut machine, &open_op("a", 1, 0));
    run_operation(&mut machine, &append_op(1, 1, 0, &["x"]));
    let delete = |id| {
        Operation::Retire(RetireRequest {
            producer: ProducerId(id),
            epoch: Epoch(1),
            delete: true,
            if_next: None,
        })
    };
    assert!(matches!(run_operation(&mut machine, &delete(1)), EvaluationResult::Write(_)));
    assert!(
        matches!(
            run_operation(&mut machine, &delete(1)),
            EvaluationResult::AlreadyApplied(Response::Retire(_))
        ),
        "again"
    );
    assert_eq!(rejection(run_operation(&mut machine, &delete(9))), Rejection::UnknownProducer);
    assert!(
        matches!(run_operation(&mut machine, &open_op("b", 1, 0)), EvaluationResult::Write(_)),
        "the slot is free"
    );
    assert!(matches!(run_operation(&mut machine, &retire_op(2, 1)), EvaluationResult::Write(_)));
    assert!(
        matches!(run_operation(&mut machine, &delete(2)), EvaluationResult::Write(_)),
        "a retired producer can be deleted too"
    );
    assert!(
        matches!(run_operation(&mut machine, &open_op("a", 1, 0)), EvaluationResult::Write(_)),
        "the name can be reused"
    );
    assert!(matches!(run_operation(&mut machine, &append_op(3, 1, 0, &["y"])), EvaluationResult::Write(_)));
    for late in [append_op(1, 1, 0, &["x"]), append_op(1, 1, 1, &["z"]), append_op(2, 1, 0, &["z"])] {
        assert_eq!(rejection(run_operation(&mut machine, &late)), Rejection::SessionExpired);
    }
    checkpoint_round_trip(&machine);
}

fn open_session_op(instance: u8, ttl_ms: u64) -> Operation {
    Operation::OpenSession(OpenSessionRequest {
        instance: Instance([instance; 16]),
        ttl_ms,
        purpose: SessionPurpose::Writer,
        requested_id: None,
    })
}

fn keep_alive_op(session: u64) -> Operation {
    Operation::KeepAlive(KeepAliveRequest { sessions: vec![ProducerId(session)] })
}

/// Like [`run_operation`], in an entry with this log time.
fn run_operation_at(machine: &mut StateMachine, log_time_ms: u64, operation: &Operation) -> EvaluationResult {
    assert!(machine.begin_entry(1, log_time_ms, 0));
    run_operation(machine, operation)
}

#[test]
fn session_writes_without_a_name_until_it_expires() {
    let mut machine = machine();
    run_operation_at(&mut machine, 1000, &open_op("a", 1, 0));
    run_operation_at(&mut machine, 1000, &open_session_op(7, 500));
    let again = run_operation_at(&mut machine, 1100, &open_session_op(7, 500));
    assert!(
        matches!(again, EvaluationResult::AlreadyApplied(Response::OpenSession(ref p)) if p.id == ProducerId(2)),
        "{again:?}"
    );
    assert_eq!(machine.producers().len(), 1, "a session uses no name");
    assert_eq!(written_offset(&run_operation_at(&mut machine, 1100, &append_op(2, 1, 0, &["x"]))), Offset(0));

    let expire = Operation::EndSession(EndSession::for_expiry(ProducerId(2)));
    assert!(matches!(run_operation_at(&mut machine, 1499, &expire), EvaluationResult::Reject(_)), "not yet");
    assert!(matches!(run_operation_at(&mut machine, 1499, &keep_alive_op(2)), EvaluationResult::Write(_)));
    let again = run_operation_at(&mut machine, 1600, &keep_alive_op(2));
    assert!(matches!(again, EvaluationResult::AlreadyApplied(_)), "only the first keep-alive is logged");
    assert!(
        matches!(run_operation_at(&mut machine, 1998, &expire), EvaluationResult::Reject(_)),
        "it was kept alive"
    );
    assert!(matches!(run_operation_at(&mut machine, 1999, &expire), EvaluationResult::Write(_)));

    for late in [append_op(2, 1, 0, &["x"]), append_op(2, 1, 1, &["y"]), abort_op(2, 1, 5)] {
        assert_eq!(
            rejection(run_operation_at(&mut machine, 2000, &late)),
            Rejection::SessionExpired,
            "{late:?}"
        );
    }

    run_operation_at(&mut machine, 2000, &open_session_op(7, 500));
    assert!(machine.producers().describe_by_id(ProducerId(3)).is_some(), "a new session has a new id");
    for none in [1, 2, 99] {
        let expired = Response::KeepAlive(KeepAliveResponse { ttls_ms: vec![0] });
        assert_eq!(
            run_operation(&mut machine, &keep_alive_op(none)),
            EvaluationResult::AlreadyApplied(expired),
            "{none} is not a live session"
        );
    }
}

#[test]
fn a_session_has_no_name_to_retire() {
    let mut machine = machine();
    run_operation_at(&mut machine, 1000, &open_session_op(7, 500));
    run_operation_at(&mut machine, 1000, &append_op(1, 1, 0, &["x"]));
    assert_eq!(rejection(run_operation(&mut machine, &retire_op(1, 1))), Rejection::UnknownProducer);
    assert!(matches!(run_operation(&mut machine, &append_op(1, 1, 1, &["y"])), EvaluationResult::Write(_)));
}

#[test]
fn premature_expiry_is_a_mismatch() {
    let mut machine = machine();
    run_operation_at(&mut machine, 1000, &open_session_op(7, 500));
    assert!(machine.begin_entry(1, 1499, 0));
    let expire = EntryEffect::EndSession(LoggedOp {
        op: EndSession::for_expiry(ProducerId(1)),
        leader_assignment: (),
    });
    assert!(machine.apply(&expire).is_err());
    assert!(machine.begin_entry(1, 1500, 0));
    assert!(machine.apply(&expire).is_ok());
}

#[test]
fn rebatched_retry_is_deferred_for_comparison() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    run_operation(&mut machine, &open_op("b", 1, 0));
    run_operation(&mut machine, &append_op(1, 1, 0, &["x", "y"]));
    run_operation(&mut machine, &append_op(2, 1, 0, &["in between"]));
    run_operation(&mut machine, &append_op(1, 1, 2, &["z"]));
    let again = batch(1, 1, 1, &["y", "z"]);
    let evaluation = run_operation(&mut machine, &append_op(1, 1, 1, &["y", "z"]));
    assert_eq!(evaluation, EvaluationResult::Rebatched(again.clone()));

    let spans = [1, 3]
        .map(|offset| OffsetSpan { offset: Offset(offset), count: 1, epoch: Epoch(1), topic_offset: None })
        .to_vec();
    assert_eq!(machine.producers().evaluate_append(&again, 2), Ok(AppendDedupResult::Rebatched { spans }));
}

#[test]
fn producers_are_listed_in_pages_ordered_by_name() {
    let mut machine = machine();
    for name in ["c", "a", "b", "d"] {
        run_operation(&mut machine, &open_op(name, 1, 0));
    }

    let names = |from: &str, limit| {
        let page = machine.producers().list(from, limit);
        (page.producers.into_iter().map(|info| info.name).collect::<Vec<_>>().concat(), page.next)
    };
    assert_eq!(names("", 2), ("ab".into(), Some("c".into())));
    assert_eq!(names("c", 2), ("cd".into(), None));
    assert_eq!(names("bb", 9), ("cd".into(), None));
    assert_eq!(names("e", 9), (String::new(), None));
}

#[test]
fn an_id_that_was_never_granted_is_unknown() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    assert_eq!(
        rejection(run_operation(&mut machine, &append_op(0, 1, 0, &["x"]))),
        Rejection::UnknownProducer
    );
    assert_eq!(
        rejection(run_operation(&mut machine, &append_op(2, 1, 0, &["x"]))),
        Rejection::UnknownProducer
    );
}

#[test]
fn effect_with_a_wrong_offset_is_a_mismatch() {
    let mut machine = machine();
    run_operation(&mut machine, &open_op("a", 1, 0));
    let EvaluationResult::Write(EntryEffect::Append(mut written)) =
        machine.evaluate(&append_op(1, 1, 0, &["x"]))
    else {
        panic!("the batch is the next one");
    };
    written.leader_assignment.offset = Offset(7);
    let mismatch = machine.apply(&EntryEffect::Append(written)).unwrap_err().to_string();
    assert!(mismatch.contains("Offset(7)") && mismatch.contains("end offset 0"), "{mismatch}");
    assert_eq!(machine.end_offset(), Offset(0), "nothing was applied");
}

/// Returns the state after a round trip through a checkpoint.
fn checkpoint_round_trip(machine: &StateMachine) -> StateMachine {
    let sections = machine.encode();
    let read = StateMachine::decode(sections.iter().map(|section| (section.id, section.content()))).unwrap();
    assert_eq!(read.hash(), machine.hash());
    read
}

#[test]
fn checkpoint_preserves_sessions_and_is_rejected_if_a_section_is_swapped() {
    let mut machine = machine();
    run_operation_at(&mut machine, 1000, &open_op("a", 1, 0));
    let before = machine.encode();
    run_operation_at(&mut machine, 1000, &open_session_op(7, 500));
    let mut machine = checkpoint_round_trip(&machine);
    assert!(matches!(run_operation_at(&mut machine, 1499, &keep_alive_op(2)), EvaluationResult::Write(_)));
    let expire = Operation::EndSession(EndSession::for_expiry(ProducerId(2)));
    assert!(matches!(run_operation_at(&mut machine, 1998, &expire), EvaluationResult::Reject(_)));

    let mut mixed = machine.encode();
    mixed[3] = before[3].clone();
    let rejected =
        StateMachine::decode(mixed.iter().map(|section| (section.id, section.content()))).unwrap_err();
    assert!(matches!(rejected, StateDecodeError::HashMismatch { .. }), "{rejected}");
}

proptest! {
    #[test]
    fn entries_round_trip_through_their_encoding(
        level in 0..=FEATURE_LEVEL,
        time: u64,
        wall: u64,
        name in "[a-z]{1,20}",
        values in prop::collection::vec("[a-z]{0,9}", 1..9),
    ) {
        let values: Vec<&str> = values.iter().map(String::as_str).collect();
        let id = ProducerId(7);
        let epoch = Epoch(3);
        let instance = Instance([9; 16]);
        let batch = batch(7, 3, 2, &values);
        let open = ops::OpenProducer { name, instance, expected_epoch: Epoch(2) };
        let abort_request = ops::Resolve { producer: id, epoch, sequence: Sequence(8) };
        let mut effects = [
            EntryEffect::OpenProducer(LoggedOp { op: open, leader_assignment: entry_effects::AssignedProducerEpoch { id, epoch } }),
            EntryEffect::Append(LoggedOp {
                op: AppendOp::new(batch, Sequence(2)),
                leader_assignment: Offset(5).into(),
            }),
            EntryEffect::Resolve(LoggedOp { op: abort_request, leader_assignment: entry_effects::FirstAbortedSequence { first: Sequence(7) } }),
            EntryEffect::Retire(LoggedOp { op: ops::Retire { producer: id, epoch, delete: false }, leader_assignment: () }),
            EntryEffect::OpenSession(LoggedOp {
                op: ops::OpenSession { instance, ttl_ms: time, purpose: SessionPurpose::Writer, requested_id: None },
                leader_assignment: entry_effects::AssignedSessionId { id },
            }),
            EntryEffect::KeepAlive(LoggedOp { op: ops::KeepAlive { sessions: vec![id] }, leader_assignment: () }),
            EntryEffect::EndSession(LoggedOp { op: EndSession::for_expiry(id), leader_assignment: () }),
        ];
        let mut end = entry_effects::ENTRY_DATA_HEADER_BYTES;
        for effect in &mut effects {
            end += effect.encoded_bytes();
            effect.set_end_byte_offset(end);
        }
        let envelope = EntryDataHeader { feature_level: level, log_time_ms: time, wall_ms: wall };
        let data = entry_effects::encode_entry_data(envelope, &effects);
        let read = EntryEffectIter::from_entry_data(data).unwrap();
        prop_assert_eq!(read.header, envelope);
        let read: Result<Vec<_>, _> = read.collect();
        prop_assert_eq!(read.unwrap(), effects.to_vec());
    }

    #[test]
    fn entry_decoder_does_not_panic_on_arbitrary_bytes(
        mut bytes in prop::collection::vec(any::<u8>(), 0..300),
        valid_header: bool,
    ) {
        if valid_header && bytes.len() >= 24 {
            bytes[..8].copy_from_slice(&[1, 0, 1, 0, 3, 0, 0, 0]);
        }
        if let Ok(effects) = EntryEffectIter::from_entry_data(Bytes::from(bytes)) {
            let read = effects.count();
            prop_assert!(read <= 3, "{read} effects where the header says 3");
        }
    }
}
