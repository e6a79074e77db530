//! The rules of the state machine one by one. `models.rs` has all of them again, as plainly as possible.

mod models;

use bytes::Bytes;
use proptest::prelude::*;
use sequor_broker::core::StateError;
use sequor_client::protocol::batch::{Batch, BatchBuilder};
use sequor_client::protocol::{
    Alive, Appended, BrokerId, Epoch, Instance, KeepAlive, Limited, Offset, Open, OpenSession, ProducerId,
    Purpose, Refusal, Resolve, Resolved, Response, Retire, Sequence, Span,
};
use sequor_state::append::producers::AppendVerdict;
use sequor_state::cluster::genesis::{Genesis, Member, Settings};
use sequor_state::effect::{self, Done, Effect, Effects, EndSession, Envelope, LEVEL, Write};
use sequor_state::machine::{Machine, Operation, Verdict};

fn genesis(producers_max: u64) -> Genesis {
    let member = Member { id: BrokerId(1), address: "localhost:7400".into(), certificate: [1; 32] };
    Genesis::new(vec![member], Settings { producers_max, ..Settings::default() }).unwrap()
}

fn machine() -> Machine {
    Machine::new(&genesis(1000))
}

fn open(name: &str, instance: u8, expected: u64) -> Operation {
    Operation::Open(Open {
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

fn append(producer: u64, epoch: u64, first: u64, values: &[&str]) -> Operation {
    Operation::Append(Write { batch: batch(producer, epoch, first, values), settled: Sequence(0) })
}

fn seal(producer: u64, epoch: u64, through: u64) -> Operation {
    Operation::Resolve(Resolve {
        producer: ProducerId(producer),
        epoch: Epoch(epoch),
        sequence: Sequence(through),
        seal: true,
    })
}

fn retire(producer: u64, epoch: u64) -> Operation {
    Operation::Retire(Retire { producer: ProducerId(producer), epoch: Epoch(epoch), forget: false })
}

/// Decides and, if there is something to write, writes it by way of its bytes, as a follower would.
fn run(machine: &mut Machine, operation: &Operation) -> Verdict {
    let verdict = machine.decide(operation);
    if let Verdict::Write(effect) = &verdict {
        let envelope = Envelope { level: LEVEL, log_time_ms: 1, wall_ms: 2 };
        let data = effect::encode(envelope, std::slice::from_ref(effect));
        for effect in Effects::open(data).unwrap() {
            machine.apply(&effect.unwrap()).unwrap();
        }
    }
    verdict
}

fn refusal(verdict: Verdict) -> Refusal {
    match verdict {
        Verdict::Refuse(refusal) => refusal,
        other => panic!("not refused: {other:?}"),
    }
}

fn written_at(verdict: &Verdict) -> Offset {
    match verdict {
        Verdict::Write(Effect::Append(written)) => written.stamp.offset,
        other => panic!("not written: {other:?}"),
    }
}

#[test]
fn offsets_are_dense_across_producers() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &open("b", 1, 0));
    assert_eq!(written_at(&run(&mut machine, &append(1, 1, 0, &["x", "y"]))), Offset(0));
    assert_eq!(written_at(&run(&mut machine, &append(2, 1, 0, &["z"]))), Offset(2));
    assert_eq!(written_at(&run(&mut machine, &append(1, 1, 2, &["w"]))), Offset(3));
    assert_eq!(machine.end(), Offset(4));
}

#[test]
fn a_repetition_gets_its_original_offset_even_from_a_fenced_epoch() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &append(1, 1, 0, &["x", "y"]));
    run(&mut machine, &append(1, 1, 2, &["z"]));
    run(&mut machine, &open("a", 2, 1));
    let verdict = run(&mut machine, &append(1, 1, 2, &["z"]));
    let Verdict::Known(Response::Appended(Appended { duplicate: true, first: Offset(2), .. })) = verdict
    else {
        panic!("not recognised: {verdict:?}");
    };
    assert_eq!(machine.end(), Offset(3));
}

/// Two writers under one name append the line `tick`: there is one record, so only one of them may hear yes.
#[test]
fn equal_content_of_a_later_epoch_is_not_called_a_repetition() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &append(1, 1, 0, &["start"]));
    run(&mut machine, &open("a", 2, 1));
    run(&mut machine, &append(1, 2, 1, &["tick"]));
    let fenced = |next| Refusal::Fenced { by: Epoch(2), at: Offset(1), next: Sequence(next) };
    assert_eq!(refusal(run(&mut machine, &append(1, 1, 1, &["tick"]))), fenced(2));
    // However the batches are cut, and also when the broker has forgotten the number itself.
    assert_eq!(refusal(run(&mut machine, &append(1, 1, 0, &["start", "tick"]))), fenced(2));
    let settled = Operation::Append(Write { batch: batch(1, 2, 2, &["tock"]), settled: Sequence(2) });
    run(&mut machine, &settled);
    assert_eq!(refusal(run(&mut machine, &append(1, 1, 1, &["tick"]))), fenced(3));
    // A third epoch repeats numbers from before its opening on purpose: it is told who wrote them.
    run(&mut machine, &open("a", 3, 2));
    let verdict = run(&mut machine, &append(1, 3, 2, &["tock"]));
    let Verdict::Known(Response::Appended(Appended { duplicate: true, epoch: Epoch(2), .. })) = verdict
    else {
        panic!("not recognised: {verdict:?}");
    };
    let told = |sequence| machine.resolve(ProducerId(1), Sequence(sequence)).unwrap();
    assert_eq!(told(2), Resolved::Committed { offset: Some(Offset(2)), epoch: Some(Epoch(2)) });
    assert_eq!(told(0), Resolved::Committed { offset: None, epoch: None }, "forgotten, and said so");
}

#[test]
fn an_older_epoch_writes_nothing_new() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &append(1, 1, 0, &["x"]));
    run(&mut machine, &open("a", 2, 1));
    let fenced = Refusal::Fenced { by: Epoch(2), at: Offset(1), next: Sequence(1) };
    assert_eq!(refusal(run(&mut machine, &append(1, 1, 1, &["late"]))), fenced);
    assert_eq!(written_at(&run(&mut machine, &append(1, 2, 1, &["new"]))), Offset(1));
}

#[test]
fn a_number_that_is_taken_by_other_content_is_refused() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &append(1, 1, 0, &["x"]));
    let reused = Refusal::SequenceReused { first: Sequence(0), offset: Offset(0) };
    assert_eq!(refusal(run(&mut machine, &append(1, 1, 0, &["y"]))), reused);
}

#[test]
fn a_gap_and_an_overlap_are_refused_with_the_next_number() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &append(1, 1, 0, &["x", "y"]));
    let gap = Refusal::SequenceGap { expected: Sequence(2), found: Sequence(3) };
    assert_eq!(refusal(run(&mut machine, &append(1, 1, 3, &["z"]))), gap);
    let overlap = Refusal::PartlyCommitted { up_to: Sequence(2) };
    assert_eq!(refusal(run(&mut machine, &append(1, 1, 1, &["y", "z"]))), overlap);
}

#[test]
fn a_delayed_open_fences_nobody() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &open("a", 2, 1));
    let late = refusal(run(&mut machine, &open("a", 3, 1)));
    assert!(matches!(late, Refusal::Fenced { by: Epoch(2), .. }), "{late:?}");
    let again = run(&mut machine, &open("a", 2, 1));
    assert!(matches!(again, Verdict::Known(Response::Opened(ref p)) if p.epoch == Epoch(2)), "{again:?}");
}

#[test]
fn what_is_settled_is_answered_without_its_offset() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    for first in 0..5 {
        let batch = batch(1, 1, first, &["x"]);
        run(&mut machine, &Operation::Append(Write { batch, settled: Sequence(first) }));
    }
    let settled = refusal(run(&mut machine, &append(1, 1, 1, &["x"])));
    assert_eq!(settled, Refusal::AlreadyCommitted { next: Sequence(5) });
    assert!(matches!(run(&mut machine, &append(1, 1, 4, &["x"])), Verdict::Known(_)));
}

#[test]
fn what_is_sealed_is_never_written_and_the_next_number_follows_it() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &append(1, 1, 0, &["x", "y"]));
    assert!(matches!(run(&mut machine, &seal(1, 1, 4)), Verdict::Write(_)));
    let sealed = Refusal::Sealed { first: Sequence(2), end: Sequence(5) };
    assert_eq!(refusal(run(&mut machine, &append(1, 1, 2, &["late"]))), sealed);
    assert_eq!(refusal(run(&mut machine, &append(1, 1, 1, &["y", "late"]))), sealed, "half of it is sealed");
    assert_eq!(refusal(run(&mut machine, &append(1, 1, 4, &["late", "z"]))), sealed);
    assert_eq!(written_at(&run(&mut machine, &append(1, 1, 5, &["z"]))), Offset(2));
    assert_eq!(run(&mut machine, &seal(1, 1, 4)), Verdict::Known(Response::Resolved(Resolved::Sealed)));
    let written = Resolved::Committed { offset: Some(Offset(1)), epoch: Some(Epoch(1)) };
    assert_eq!(run(&mut machine, &seal(1, 1, 1)), Verdict::Known(Response::Resolved(written)));
}

#[test]
fn seals_that_touch_are_one_interval_and_their_number_is_bounded() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &seal(1, 1, 0));
    run(&mut machine, &seal(1, 1, 6));
    assert_eq!(machine.producers().show("a").unwrap().sealed, [(Sequence(0), Sequence(7))]);
    let limit = sequor_client::protocol::limits::SEALS_MAX as u64;
    for at in 0..limit - 1 {
        run(&mut machine, &append(1, 1, 7 + 2 * at, &["x"]));
        assert!(matches!(run(&mut machine, &seal(1, 1, 8 + 2 * at)), Verdict::Write(_)), "{at}");
    }
    let next = 7 + 2 * (limit - 1);
    assert!(matches!(run(&mut machine, &seal(1, 1, next)), Verdict::Write(_)), "it touches the last one");
    run(&mut machine, &append(1, 1, next + 1, &["x"]));
    assert_eq!(refusal(run(&mut machine, &seal(1, 1, next + 2))), Refusal::SealsFull { limit });
}

#[test]
fn a_seal_reaches_no_further_than_a_window() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    let reach = sequor_client::protocol::limits::SEAL_REACH_MAX;
    let too_far = Refusal::SequenceGap { expected: Sequence(0), found: Sequence(reach) };
    assert_eq!(refusal(run(&mut machine, &seal(1, 1, reach))), too_far);
    assert!(matches!(run(&mut machine, &seal(1, 1, reach - 1)), Verdict::Write(_)));
    assert!(matches!(refusal(run(&mut machine, &seal(1, 1, u64::MAX))), Refusal::SequenceGap { .. }));
}

#[test]
fn a_retired_name_is_closed_for_ever_and_keeps_its_place() {
    let mut machine = Machine::new(&genesis(1));
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &append(1, 1, 0, &["x"]));
    assert!(matches!(refusal(run(&mut machine, &retire(1, 2))), Refusal::Fenced { by: Epoch(1), .. }));
    assert!(matches!(run(&mut machine, &retire(1, 1)), Verdict::Write(_)));
    let again = run(&mut machine, &retire(1, 1));
    assert!(
        matches!(again, Verdict::Known(Response::Retired(ref end)) if end.next == Sequence(1)),
        "{again:?}"
    );
    assert_eq!(refusal(run(&mut machine, &append(1, 1, 0, &["x"]))), Refusal::Retired, "even a repetition");
    assert_eq!(refusal(run(&mut machine, &append(1, 1, 1, &["y"]))), Refusal::Retired);
    assert_eq!(refusal(run(&mut machine, &open("a", 1, 0))), Refusal::Retired);
    assert_eq!(refusal(run(&mut machine, &seal(1, 1, 9))), Refusal::Retired);
    assert_eq!(
        refusal(run(&mut machine, &open("b", 1, 0))),
        Refusal::TooMany { of: Limited::Names, limit: 1 }
    );
}

#[test]
fn a_forgotten_name_makes_room_and_its_old_numbers_are_never_written() {
    let mut machine = Machine::new(&genesis(1));
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &append(1, 1, 0, &["x"]));
    let forget = |id| Operation::Retire(Retire { producer: ProducerId(id), epoch: Epoch(1), forget: true });
    assert!(matches!(run(&mut machine, &forget(1)), Verdict::Write(_)));
    assert!(matches!(run(&mut machine, &forget(1)), Verdict::Known(Response::Retired(_))), "again");
    assert_eq!(refusal(run(&mut machine, &forget(9))), Refusal::UnknownProducer);
    assert!(matches!(run(&mut machine, &open("b", 1, 0)), Verdict::Write(_)), "there is room");
    assert!(matches!(run(&mut machine, &retire(2, 1)), Verdict::Write(_)));
    assert!(matches!(run(&mut machine, &forget(2)), Verdict::Write(_)), "a retired one can go, too");
    assert!(matches!(run(&mut machine, &open("a", 1, 0)), Verdict::Write(_)), "it begins anew");
    assert!(matches!(run(&mut machine, &append(3, 1, 0, &["y"])), Verdict::Write(_)));
    for late in [append(1, 1, 0, &["x"]), append(1, 1, 1, &["z"]), append(2, 1, 0, &["z"])] {
        assert_eq!(refusal(run(&mut machine, &late)), Refusal::SessionExpired);
    }
    written_down(&machine);
}

fn session(instance: u8, ttl_ms: u64) -> Operation {
    Operation::OpenSession(OpenSession {
        instance: Instance([instance; 16]),
        ttl_ms,
        purpose: Purpose::Writer,
        chosen: None,
    })
}

fn alive(session: u64) -> Operation {
    Operation::KeepAlive(KeepAlive { sessions: vec![ProducerId(session)] })
}

/// As [`run`], in an entry of this log time.
fn run_at(machine: &mut Machine, log_time_ms: u64, operation: &Operation) -> Verdict {
    assert!(machine.begin(1, log_time_ms));
    run(machine, operation)
}

#[test]
fn a_session_writes_without_a_name_until_nobody_keeps_it_alive() {
    let mut machine = machine();
    run_at(&mut machine, 1000, &open("a", 1, 0));
    run_at(&mut machine, 1000, &session(7, 500));
    let again = run_at(&mut machine, 1100, &session(7, 500));
    assert!(
        matches!(again, Verdict::Known(Response::SessionOpened(ref p)) if p.id == ProducerId(2)),
        "{again:?}"
    );
    assert_eq!(machine.producers().len(), 1, "it takes no name");
    assert_eq!(written_at(&run_at(&mut machine, 1100, &append(2, 1, 0, &["x"]))), Offset(0));
    let expire = Operation::EndSession(EndSession::of(ProducerId(2)));
    assert!(matches!(run_at(&mut machine, 1499, &expire), Verdict::Refuse(_)), "not yet");
    assert!(matches!(run_at(&mut machine, 1499, &alive(2)), Verdict::Write(_)));
    assert!(matches!(run_at(&mut machine, 1998, &expire), Verdict::Refuse(_)), "it was kept alive");
    assert!(matches!(run_at(&mut machine, 1999, &expire), Verdict::Write(_)));
    for late in [append(2, 1, 0, &["x"]), append(2, 1, 1, &["y"]), seal(2, 1, 5)] {
        assert_eq!(refusal(run_at(&mut machine, 2000, &late)), Refusal::SessionExpired, "{late:?}");
    }
    run_at(&mut machine, 2000, &session(7, 500));
    assert!(machine.producers().show_id(ProducerId(3)).is_some(), "a new session has a new number");
    for none in [1, 2, 99] {
        let over = Response::Alive(Alive { ttls_ms: vec![0] });
        assert_eq!(run(&mut machine, &alive(none)), Verdict::Known(over), "{none} is no session that lives");
    }
}

#[test]
fn a_session_has_no_name_to_retire() {
    let mut machine = machine();
    run_at(&mut machine, 1000, &session(7, 500));
    run_at(&mut machine, 1000, &append(1, 1, 0, &["x"]));
    assert_eq!(refusal(run(&mut machine, &retire(1, 1))), Refusal::UnknownProducer);
    assert!(matches!(run(&mut machine, &append(1, 1, 1, &["y"])), Verdict::Write(_)));
}

#[test]
fn an_expiry_that_came_too_early_is_a_mismatch() {
    let mut machine = machine();
    run_at(&mut machine, 1000, &session(7, 500));
    assert!(machine.begin(1, 1499));
    let expire = Effect::EndSession(Done { op: EndSession::of(ProducerId(1)), stamp: () });
    assert!(machine.apply(&expire).is_err());
    assert!(machine.begin(1, 1500));
    assert!(machine.apply(&expire).is_ok());
}

#[test]
fn a_batch_cut_otherwise_is_neither_written_nor_refused_before_it_is_compared() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &open("b", 1, 0));
    run(&mut machine, &append(1, 1, 0, &["x", "y"]));
    run(&mut machine, &append(2, 1, 0, &["in between"]));
    run(&mut machine, &append(1, 1, 2, &["z"]));
    let again = batch(1, 1, 1, &["y", "z"]);
    let verdict = run(&mut machine, &append(1, 1, 1, &["y", "z"]));
    assert_eq!(verdict, Verdict::Regrouped(again.clone()));
    let places = [1, 3].map(|offset| Span { offset: Offset(offset), count: 1, epoch: Epoch(1) }).to_vec();
    assert_eq!(machine.producers().judge_append(&again, 2), Ok(AppendVerdict::Regrouped { places }));
}

#[test]
fn the_table_is_listed_page_by_page_in_the_order_of_names() {
    let mut machine = machine();
    for name in ["c", "a", "b", "d"] {
        run(&mut machine, &open(name, 1, 0));
    }
    let names = |from: &str, limit| {
        let page = machine.producers().list(from, limit);
        (page.producers.into_iter().map(|known| known.name).collect::<Vec<_>>().concat(), page.next)
    };
    assert_eq!(names("", 2), ("ab".into(), Some("c".into())));
    assert_eq!(names("c", 2), ("cd".into(), None));
    assert_eq!(names("bb", 9), ("cd".into(), None));
    assert_eq!(names("e", 9), (String::new(), None));
}

#[test]
fn a_full_table_refuses_new_names_and_evicts_nobody() {
    let mut machine = Machine::new(&genesis(2));
    run(&mut machine, &open("a", 1, 0));
    run(&mut machine, &open("b", 1, 0));
    assert_eq!(
        refusal(run(&mut machine, &open("c", 1, 0))),
        Refusal::TooMany { of: Limited::Names, limit: 2 }
    );
    assert!(matches!(run(&mut machine, &open("a", 2, 1)), Verdict::Write(_)));
}

#[test]
fn an_id_that_was_never_granted_is_unknown() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    assert_eq!(refusal(run(&mut machine, &append(0, 1, 0, &["x"]))), Refusal::UnknownProducer);
    assert_eq!(refusal(run(&mut machine, &append(2, 1, 0, &["x"]))), Refusal::UnknownProducer);
}

#[test]
fn a_stamp_that_this_state_does_not_give_is_a_mismatch() {
    let mut machine = machine();
    run(&mut machine, &open("a", 1, 0));
    let Verdict::Write(Effect::Append(mut written)) = machine.decide(&append(1, 1, 0, &["x"])) else {
        panic!("the batch is the next one");
    };
    written.stamp.offset = Offset(7);
    let mismatch = machine.apply(&Effect::Append(written)).unwrap_err().to_string();
    assert!(mismatch.contains("Offset(7)") && mismatch.contains("Offset(0)"), "{mismatch}");
    assert_eq!(machine.end(), Offset(0), "nothing was folded");
}

/// The state after it was written into a checkpoint and read again.
fn written_down(machine: &Machine) -> Machine {
    let sections = machine.encode();
    let read = Machine::decode(sections.iter().map(|section| (section.id, section.content()))).unwrap();
    assert_eq!(read.hash(), machine.hash());
    read
}

#[test]
fn a_checkpoint_holds_sessions_and_is_refused_if_a_part_of_it_is_another_one() {
    let mut machine = machine();
    run_at(&mut machine, 1000, &open("a", 1, 0));
    let before = machine.encode();
    run_at(&mut machine, 1000, &session(7, 500));
    let mut machine = written_down(&machine);
    assert!(matches!(run_at(&mut machine, 1499, &alive(2)), Verdict::Write(_)));
    let expire = Operation::EndSession(EndSession::of(ProducerId(2)));
    assert!(matches!(run_at(&mut machine, 1998, &expire), Verdict::Refuse(_)));
    let mut mixed = machine.encode();
    mixed[3] = before[3].clone();
    let refused = Machine::decode(mixed.iter().map(|section| (section.id, section.content()))).unwrap_err();
    assert!(matches!(refused, StateError::Hash { .. }), "{refused}");
}

proptest! {
    #[test]
    fn entries_survive_their_bytes(
        level in 0..=LEVEL,
        time: u64,
        wall: u64,
        name in "[a-z]{1,20}",
        values in prop::collection::vec("[a-z]{0,9}", 1..9),
    ) {
        let values: Vec<&str> = values.iter().map(String::as_str).collect();
        let (id, epoch, instance) = (ProducerId(7), Epoch(3), Instance([9; 16]));
        let batch = batch(7, 3, 2, &values);
        let open = Open { name, instance, expected_epoch: Epoch(2) };
        let seal = Resolve { producer: id, epoch, sequence: Sequence(8), seal: true };
        let effects = [
            Effect::Open(Done { op: open, stamp: effect::Granted { id, epoch } }),
            Effect::Append(Done {
                op: Write { batch, settled: Sequence(2) },
                stamp: effect::Place { offset: Offset(5) },
            }),
            Effect::Resolve(Done { op: seal, stamp: effect::From { first: Sequence(7) } }),
            Effect::Retire(Done { op: Retire { producer: id, epoch, forget: false }, stamp: () }),
            Effect::OpenSession(Done {
                op: OpenSession { instance, ttl_ms: time, purpose: Purpose::Writer, chosen: None },
                stamp: effect::Begun { id },
            }),
            Effect::KeepAlive(Done { op: KeepAlive { sessions: vec![id] }, stamp: () }),
            Effect::EndSession(Done { op: EndSession::of(id), stamp: () }),
        ];
        let envelope = Envelope { level, log_time_ms: time, wall_ms: wall };
        let data = effect::encode(envelope, &effects);
        let read = Effects::open(data).unwrap();
        prop_assert_eq!(read.envelope, envelope);
        let read: Result<Vec<_>, _> = read.collect();
        prop_assert_eq!(read.unwrap(), effects.to_vec());
    }

    #[test]
    fn no_bytes_make_the_reader_of_entries_panic(
        mut bytes in prop::collection::vec(any::<u8>(), 0..300),
        sound_header: bool,
    ) {
        if sound_header && bytes.len() >= 24 {
            bytes[..8].copy_from_slice(&[1, 0, 1, 0, 3, 0, 0, 0]);
        }
        if let Ok(effects) = Effects::open(Bytes::from(bytes)) {
            let read = effects.count();
            prop_assert!(read <= 3, "{read} effects where the header says 3");
        }
    }
}
