//! What brokers forget, what they keep, and how a broker goes on whose next entry is gone everywhere.

use sequor_broker::core::applied::snapshot::{Next, Snapshot};
use sequor_broker::core::{Halt, Keep, Start, Subscription};
use sequor_client::core::Transaction;
use sequor_client::protocol::{
    BrokerId, End, Epoch, GetEnd, Keys, LogKeeper, Offset, ProducerId, Query, Range, Refusal, Request,
    Response, Retain, Revision, Sequence, Step, Subscribe, Trim, Trimmed, Watch,
};
use sequor_state::effect::LEVEL;
use sequor_wal::disk::memory::MemoryDisk;
use sequor_wal::{Checkpoint, Disk, Gap, Haste, Identity, Item, copies, installation};

use crate::trio::*;

/// Too long to lie in the state.
const VALUE: &str = "a value that is long enough to stay in the log, where it was written";

fn put(trio: &mut Trio, producer: ProducerId, first: u64, key: &'static str) {
    let transaction = Transaction::new().then(Step::put(key, VALUE));
    let answer = trio.call(Request::Transact(transaction.seal(producer, Epoch(1), Sequence(first))));
    assert!(matches!(answer, Response::Transacted(_)), "{answer:?}");
}

fn value_of(trio: &mut Trio, key: &'static str) -> Option<String> {
    match trio.call(Request::Range(Range { query: Query::new(Keys::one(key)), history: false })) {
        Response::Ranged(ranged) => {
            let value = ranged.selection.items.first()?.value.clone()?;
            Some(String::from_utf8(value.to_vec()).unwrap())
        }
        other => panic!("not read: {other:?}"),
    }
}

pub(crate) fn trim(trio: &mut Trio, before: u64) -> Response {
    trio.call(Request::Trim(Trim { before: Offset(before), at_once: false }))
}

/// Appends records until several segments are full. Returns the next number.
pub(crate) fn fill(trio: &mut Trio, producer: ProducerId, from: u64) -> u64 {
    (from..from + 20).for_each(|first| _ = trio.call(append(producer, first, &"x".repeat(900_000))));
    from + 20
}

/// Lets a broker write a checkpoint, and remove what nobody needs.
pub(crate) fn save(trio: &mut Trio, id: u64) {
    let disk = trio.disks[usize::try_from(id - 1).unwrap()].clone();
    let state = trio.core(id).freeze().unwrap();
    state.save(&disk, &Haste::at_once()).unwrap();
    if let Some(removal) = trio.core(id).handle_checkpoint(state.needs()) {
        let segments = removal.run().unwrap();
        assert!(segments > 0);
        trio.core(id).handle_removed(segments);
    }
}

/// The newest state on a disk.
fn newest(trio: &Trio, id: u64) -> Start {
    let disk = &trio.disks[usize::try_from(id - 1).unwrap()];
    Start::read(&Checkpoint::load_latest(disk).unwrap().unwrap()).unwrap()
}

#[test]
fn trimmed_records_are_gone_and_everything_else_stays() {
    let mut trio = Trio::with_leader();
    let producer = trio.open("a");
    (0..10).for_each(|first| _ = trio.call(append(producer, first, "x")));
    assert_eq!(trim(&mut trio, 7), Response::Trimmed(Trimmed { first: Offset(7) }));
    assert_eq!(trim(&mut trio, 3), Response::Trimmed(Trimmed { first: Offset(7) }), "it never goes back");
    let beyond = trim(&mut trio, 11);
    assert!(matches!(beyond, Response::Refused(Refusal::OffsetOutOfRange { .. })), "{beyond:?}");

    let refused = trio.call(Request::Subscribe(Subscribe::all(Offset(6))));
    let expected = Refusal::OffsetOutOfRange { asked: Offset(6), first: Offset(7), end: Offset(10) };
    assert_eq!(refused, Response::Refused(expected.clone()));
    let late = trio.core(1).deliver(&mut Subscription::new(Offset(6)), 1 << 20);
    assert_eq!(late.unwrap_err(), expected, "one that lags behind is told as well");
    assert!(trio.core(1).deliver(&mut Subscription::new(Offset(7)), 1 << 20).unwrap().is_some());
    let end = trio.call(Request::GetEnd(GetEnd::now()));
    assert!(matches!(end, Response::End(End { first: Offset(7), end: Offset(10), .. })), "{end:?}");
    assert_eq!(offset_of(&trio.call(append(producer, 9, "x"))), (Offset(9), true), "it is still known");
}

#[test]
fn the_beginning_of_the_log_goes_once_two_checkpoints_do_not_need_it() {
    let mut trio = Trio::with_leader();
    let producer = trio.open("a");
    let next = fill(&mut trio, producer, 0);
    save(&mut trio, 1);
    save(&mut trio, 1);
    assert_eq!(trio.core(1).log().first_index(), 1, "clients can read all records");
    trim(&mut trio, next);
    save(&mut trio, 1);
    assert_eq!(trio.core(1).log().first_index(), 1, "the older checkpoint needs the records");
    save(&mut trio, 1);
    let first = trio.core(1).log().first_index();
    assert!(first > 10, "the log begins with {first}");

    // It starts again from what is left, and has the same state.
    let (hash, start, disk) = (trio.core(1).state().hash(), newest(&trio, 1), trio.disks[0].clone());
    *trio.core(1) = restart_from(start, &disk, 1, sequor_state::effect::LEVEL);
    assert_eq!(trio.core(1).state().hash(), hash);
    assert_eq!(trio.core(1).log().first_index(), first);
}

#[test]
fn no_wall_clock_makes_records_old() {
    const HOUR_MS: u64 = 3_600_000;
    let (today_ms, day_ms) = (1_800_000_000_000, 24 * HOUR_MS);
    let mut trio = Trio::start();
    let keep = Keep { bytes: None, age_ms: Some(HOUR_MS) };
    for id in 1..=3 {
        let disk = trio.disks[usize::try_from(id - 1).unwrap()].clone();
        *trio.core(id) = restart_keeping(keep, Start::genesis(CLUSTER, &genesis()), &disk, id, LEVEL);
    }
    trio.elect_first();
    let producer = trio.open("a");
    trio.set_clocks([today_ms; 3]);
    fill(&mut trio, producer, 0);
    for clocks in [[today_ms + 10 * day_ms, today_ms, today_ms], [today_ms + 10 * day_ms; 3]] {
        trio.set_clocks(clocks);
        trio.wait(200);
        assert_eq!(trio.core(1).first_offset(), Offset(0), "{clocks:?}");
    }
    trio.now = trio.now + (HOUR_MS + HOUR_MS / 5) * 1000;
    trio.wait(200);
    assert!(trio.core(1).leads() && trio.core(1).first_offset() > Offset(0), "an hour has passed");
}

#[test]
fn old_values_are_written_again_when_they_keep_the_log_from_going() {
    let mut trio = Trio::with_leader();
    let writer = trio.open("writer");
    put(&mut trio, writer, 0, "old");
    // Only the newest versions of keys can be read.
    trio.call(Request::Retain(Retain { oldest: None, history_ms: Some(0) }));
    let producer = trio.open("a");
    let next = fill(&mut trio, producer, 0);
    trim(&mut trio, next);
    for _ in 0..2 {
        save(&mut trio, 1);
    }
    assert_eq!(trio.core(1).log().first_index(), 1, "one value lies there");
    let before = trio.core(1).state().hash();
    trio.now = trio.now + 2 * TICK_US;
    trio.settle();
    assert_ne!(trio.core(1).state().hash(), before, "log time has passed with the entry");
    for _ in 0..2 {
        save(&mut trio, 1);
    }
    assert!(trio.core(1).log().first_index() > 10);
    assert_eq!(value_of(&mut trio, "old").as_deref(), Some(VALUE));
    assert_eq!(trio.core(2).state().hash(), trio.core(1).state().hash());
}

/// Lets time pass, and lets each broker write the checkpoints that cannot wait, until all have removed the beginning of
/// their log.
fn wait_for_space(trio: &mut Trio) {
    let mut newest = [0; 3];
    for _ in 0..1000 {
        for id in 1..=3 {
            let newest = &mut newest[id as usize - 1];
            if trio.core(id).is_checkpoint_due(*newest, u64::MAX) {
                *newest = trio.core(id).applied_index();
                save(trio, id);
            }
        }
        if (1..=3).all(|id| trio.core(id).health().log_kept_by == LogKeeper::Readers) {
            return;
        }
        trio.wait(1);
    }
    panic!("they still wait for {:?}", [1, 2, 3].map(|id| trio.core(id).health().log_kept_by));
}

#[test]
fn whoever_waits_for_the_space_of_trimmed_records_gets_it_without_further_writes() {
    let mut trio = Trio::with_leader();
    let writer = trio.open("writer");
    put(&mut trio, writer, 0, "old");
    trio.call(Request::Retain(Retain { oldest: None, history_ms: Some(0) }));
    let producer = trio.open("a");
    let next = fill(&mut trio, producer, 0);
    trim(&mut trio, next - 1);
    assert!(!trio.core(1).is_checkpoint_due(0, u64::MAX), "nobody waits");
    assert_eq!(trio.core(1).health().log_kept_by, LogKeeper::Checkpoints);
    trio.call(Request::Trim(Trim { before: Offset(next), at_once: true }));
    wait_for_space(&mut trio);
    for id in 1..=3 {
        assert!(trio.core(id).log().first_index() > 10, "broker {id}");
        assert!(trio.core(id).status().counters.removed_bytes > 10 << 20, "broker {id}");
        assert!(!trio.core(id).is_checkpoint_due(0, u64::MAX), "it is done");
    }
    assert_eq!(value_of(&mut trio, "old").as_deref(), Some(VALUE));
}

#[test]
fn a_watcher_whose_changes_are_gone_starts_over() {
    let mut trio = Trio::with_leader();
    let writer = trio.open("writer");
    put(&mut trio, writer, 0, "key");
    let watch = Watch::new(Keys::all()).since(Revision(2));
    let asked = trio.ask(Request::Watch(watch));
    trio.settle();
    assert!(matches!(trio.answer(), Some((id, Response::Watching(_))) if id == asked));
    trio.call(Request::Retain(Retain { oldest: None, history_ms: Some(0) }));
    let producer = trio.open("a");
    let next = fill(&mut trio, producer, 0);
    trim(&mut trio, next);
    for _ in 0..2 {
        (0..2).for_each(|_| save(&mut trio, 1));
        trio.now = trio.now + 2 * TICK_US;
        trio.settle();
    }
    assert!(trio.core(1).log().first_index() > 10);
    let delivery = trio.core(1).poll_delivery(1 << 20).expect("there is a change for it");
    let Response::Changes(changes) = delivery.response else { panic!("{delivery:?}") };
    assert!(changes.begins, "it gets a snapshot");
    assert_eq!(changes.items[0].now.value.as_deref(), Some(VALUE.as_bytes()));
}

/// Gives a broker without a core what another one has.
fn receive(from: &MemoryDisk, to: &std::sync::Arc<dyn Disk>) {
    let image = Snapshot::newest(from).unwrap().expect("it has a state");
    let settings = sequor_wal::Settings { segment_bytes: 4 << 20, ..Default::default() };
    let mut next = image.take(to, &Identity::load(&**to).unwrap(), settings).unwrap();
    while let Next::Receive(reception) = next {
        let gap = Gap { after: reception.reached, until: reception.until };
        next = reception.take(copies(from, gap, 1 << 20).unwrap()).unwrap();
    }
    assert!(matches!(next, Next::Start), "{next:?}");
}

#[test]
fn a_broker_whose_next_entry_is_gone_gets_a_new_log() {
    let mut trio = Trio::with_leader();
    // Broker 3 hears nothing of what follows.
    let (disk, level) = (trio.disks[2].clone(), sequor_state::effect::LEVEL);
    trio.deaf = Some(3);
    let producer = trio.open("a");
    let next = fill(&mut trio, producer, 0);
    trim(&mut trio, next - 5);
    for id in [1, 1, 2, 2] {
        save(&mut trio, id);
    }
    assert!(trio.core(3).log().last_index() < trio.core(1).log().first_index());
    trio.deaf = None;
    for _ in 0..1000 {
        trio.now = trio.now + TICK_US;
        let now = trio.now;
        (1..=3).for_each(|id| trio.core(id).handle_tick(now));
        trio.settle();
        if trio.core(3).halted().is_some() {
            break;
        }
    }
    let halted = trio.core(3).halted();
    assert!(matches!(halted, Some(Halt::Behind { leader: BrokerId(1) })), "{halted:?}");
    disk.kill();
    let shared: std::sync::Arc<dyn Disk> = std::sync::Arc::new(disk.clone());
    receive(&trio.disks[0], &shared);
    assert!(installation::finish(&shared).unwrap());
    let blocks = sequor_wal::inspect(&disk).unwrap();
    let blocks = blocks.walk(0).filter_map(|item| match item.unwrap() {
        Item::Block(block) => Some(block),
        _ => None,
    });
    let last = blocks.last().unwrap();
    assert_eq!((last.entries, last.commit), (0, last.previous.index), "damage before it is no torn write");
    let start = newest(&trio, 3);
    *trio.core(3) = restart_from(start, &disk, 3, level);
    assert_eq!(offset_of(&trio.call(append(producer, next, "more"))), (Offset(next), false));
    // It says what it has, gets the rest, and hears that it is committed.
    for _ in 0..100 {
        trio.now = trio.now + TICK_US;
        let now = trio.now;
        (1..=3).for_each(|id| trio.core(id).handle_tick(now));
        trio.settle();
    }
    assert_eq!(trio.core(3).applied_index(), trio.core(1).applied_index());
    assert_eq!(trio.core(3).state().hash(), trio.core(1).state().hash());
}
