//! What becomes of a state when a new cluster begins with it.

use std::sync::Arc;

use sequor_broker::core::{Start, applied::restoring::up_to};
use sequor_client::{
    Step,
    protocol::{
        Branch, BrokerId, Epoch, Instance, Offset, OpenSession, ProducerId, Purpose, Request, Resolved,
        Response, Scope, Sequence, Transact,
    },
};
use sequor_state::{
    cluster::genesis::Member,
    effect::{Effect, Effects},
};
use sequor_wal::{Entry, Identity, Log, Position, Settings, disk::memory::MemoryDisk, open_after};

use crate::trio::{CLUSTER, Trio, append, genesis, offset_of};

/// The log of a broker, from its disk.
fn log_of(disk: &MemoryDisk) -> Log {
    let identity = Identity::load(disk).unwrap();
    let sizes = Settings { segment_bytes: 4 << 20, ..Settings::default() };
    let start = Position::start(&CLUSTER.0);
    open_after(start, Arc::new(disk.clone()), &identity, sizes, |_, _| {}).unwrap().log
}

fn transact(producer: ProducerId, steps: Vec<Step>) -> Request {
    Request::Transact(Transact {
        producer,
        epoch: Epoch(1),
        first: Sequence(0),
        count: 1,
        settled: Sequence(0),
        once: None,
        when: Vec::new(),
        then: Branch { steps, batch: None },
        otherwise: Branch::default(),
    })
}

fn members(count: u8) -> Vec<Member> {
    let member = |id: u8| Member {
        id: BrokerId(id.into()),
        address: format!("elsewhere-{id}:7400"),
        certificate: [100 + id; 32],
    };
    (1..=count).map(member).collect()
}

#[test]
fn what_was_written_stays_and_nobody_holds_anything() {
    let mut trio = Trio::with_leader();
    let producer = trio.open("name");
    assert_eq!(offset_of(&trio.call(append(producer, 0, "one"))), (Offset(0), false));
    let opened = trio.call(Request::OpenSession(OpenSession {
        instance: Instance([2; 16]),
        ttl_ms: 10_000,
        purpose: Purpose::Writer,
        chosen: None,
    }));
    let Response::SessionOpened(session) = opened else { panic!("{opened:?}") };
    let steps = vec![
        Step::put("stays", "here"),
        Step::put("held", "by the session").with_lease(session.id),
        Step::Guard { scope: Scope::Prefix("g/".into()), lease: session.id },
    ];
    let done = trio.call(transact(session.id, steps));
    assert!(matches!(done, Response::Transacted(_)), "{done:?}");

    let old = trio.cores[0].state().clone();
    let replayed = Start::genesis(CLUSTER, &genesis()).replay(&log_of(&trio.disks[0])).unwrap();
    assert_eq!(replayed.state().hash(), old.hash(), "the log gives the state again");

    let renewed = replayed.renewed(members(2), 0).unwrap();
    let read = Start::read(&renewed.checkpoint()).unwrap();
    let new = read.state();
    assert_eq!(new.hash(), renewed.state().hash());
    assert_eq!(new.members().iter().map(|seated| seated.member.id.0).collect::<Vec<_>>(), [1, 2]);
    assert_eq!((new.first(), new.end()), (Offset(0), Offset(1)));
    assert!(matches!(new.resolve(producer, Sequence(0)), Ok(Resolved::Committed { .. })));
    assert!(new.sessions().is_empty());
    assert_eq!(new.kv().len(), 1, "the key of the session has gone with it");
    assert!(new.kv().revision() > old.kv().revision().plus(1 << 40), "no token is given out twice");
    assert_eq!(new.kv().oldest(), new.kv().revision());
}

#[test]
fn a_log_ends_before_a_record_and_keeps_requests_whole() {
    let mut trio = Trio::with_leader();
    let producer = trio.open("name");
    // All three come in one entry.
    for number in 0..3 {
        trio.ask(append(producer, number, "record"));
    }
    trio.settle();
    let log = trio.cores[0].log();
    let entry = log.entry(log.last_index()).unwrap();
    let offsets = |entry: &Entry| -> Vec<u64> {
        let effects = Effects::open(entry.data.clone()).unwrap().map(Result::unwrap);
        let offset =
            |effect| if let Effect::Append(done) = effect { Some(done.stamp.offset.0) } else { None };
        effects.filter_map(offset).collect()
    };
    assert_eq!(offsets(&entry), [0, 1, 2]);
    assert_eq!(up_to(entry.clone(), Offset(3)), Ok((Some(entry.clone()), false)));
    let (kept, is_over) = up_to(entry.clone(), Offset(2)).unwrap();
    assert_eq!((offsets(&kept.unwrap()), is_over), (vec![0, 1], true));
    assert_eq!(up_to(entry, Offset(0)), Ok((None, true)));
}
