//! How a restore transforms the state machine for a new cluster.

use std::sync::Arc;

use sequor_broker::core::{CoreStartupState, applied_state::restore::truncate_entry};
use sequor_client::{
    Op,
    protocol::{
        BrokerId, Epoch, FenceScope, Instance, Offset, OpenSessionRequest, ProducerId, Request, Response,
        Sequence, SequenceOutcome, SessionPurpose, TxnBranch, TxnRequest,
    },
};
use sequor_state::{
    cluster::initial_state::Member,
    entry_effects::{EntryEffect, EntryEffectIter},
};
use sequor_wal::{BrokerIdentity, Entry, EntryId, Log, LogSettings, disk::memory::MemoryDisk, open_trimmed};

use crate::manual_cluster::{CLUSTER, ManualCluster, append_request, genesis, offset_of};

/// Opens the log on a broker's disk.
fn log_of(disk: &MemoryDisk) -> Log {
    let identity = BrokerIdentity::load(disk).unwrap();
    let sizes = LogSettings { segment_bytes: 4 << 20, ..LogSettings::default() };
    let start = EntryId::before_first_entry(&CLUSTER.0);
    open_trimmed(start, Arc::new(disk.clone()), &identity, sizes, |_, _| {}).unwrap().log
}

fn txn_request(producer: ProducerId, ops: Vec<Op>) -> Request {
    Request::Txn(TxnRequest {
        producer,
        epoch: Epoch(1),
        first: Sequence(0),
        count: 1,
        first_unacked: Sequence(0),
        idempotency_key: None,
        when: Vec::new(),
        then: TxnBranch { ops, batches: Vec::new() },
        otherwise: TxnBranch::default(),
    })
}

fn members(count: u8) -> Vec<Member> {
    let member = |id: u8| Member {
        id: BrokerId(id.into()),
        address: format!("elsewhere-{id}:7400"),
        certificate_fingerprint: [100 + id; 32],
    };
    (1..=count).map(member).collect()
}

#[test]
fn restore_keeps_the_data_and_ends_all_sessions() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("name");
    assert_eq!(offset_of(&cluster.call(append_request(producer, 0, "one"))), (Offset(0), false));
    let opened = cluster.call(Request::OpenSession(OpenSessionRequest {
        instance: Instance([2; 16]),
        ttl_ms: 10_000,
        purpose: SessionPurpose::Writer,
        requested_id: None,
    }));
    let Response::OpenSession(session) = opened else { panic!("{opened:?}") };
    let ops = vec![
        Op::put("stays", "here"),
        Op::put("held", "by the session").with_lease(session.id),
        Op::Fence { scope: FenceScope::Prefix("g/".into()), lease: session.id.into() },
    ];
    let done = cluster.call(txn_request(session.id, ops));
    assert!(matches!(done, Response::Txn(_)), "{done:?}");

    let old = cluster.cores[0].state().clone();
    let replayed = CoreStartupState::initial(CLUSTER, &genesis()).replay(&log_of(&cluster.disks[0])).unwrap();
    assert_eq!(replayed.state().hash(), old.hash(), "replaying the log reproduces the state");

    let renewed = replayed.into_new_cluster(members(2), 0).unwrap();
    let read = CoreStartupState::from_checkpoint(&renewed.to_checkpoint()).unwrap();
    let new = read.state();
    assert_eq!(new.hash(), renewed.state().hash());
    assert_eq!(new.members().iter().map(|entry| entry.member.id.0).collect::<Vec<_>>(), [1, 2]);
    assert_eq!((new.first_offset(), new.end_offset()), (Offset(0), Offset(1)));
    assert!(matches!(new.sequence_outcome(producer, Sequence(0)), Ok(SequenceOutcome::Committed { .. })));
    assert!(new.sessions().is_empty());
    assert_eq!(new.kv().len(), 1, "the key of the session is deleted");
    assert!(new.kv().revision() > old.kv().revision().plus(1 << 40), "no fencing token is issued twice");
    assert_eq!(new.kv().oldest_revision(), new.kv().revision());
}

#[test]
fn point_in_time_restore_cuts_an_entry_between_requests() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("name");
    // All three appends go into one entry.
    for number in 0..3 {
        cluster.send(append_request(producer, number, "record"));
    }
    cluster.run_until_idle();

    let log = cluster.cores[0].log();
    let entry = log.entry(log.last_index()).unwrap();
    let offsets = |entry: &Entry| -> Vec<u64> {
        let effects = EntryEffectIter::from_entry_data(entry.data.clone()).unwrap().map(Result::unwrap);
        let offset = |effect| {
            if let EntryEffect::Append(done) = effect { Some(done.leader_assignment.offset.0) } else { None }
        };
        effects.filter_map(offset).collect()
    };
    assert_eq!(offsets(&entry), [0, 1, 2]);
    assert_eq!(truncate_entry(entry.clone(), Offset(3)), Ok((Some(entry.clone()), false)));
    let (kept, is_over) = truncate_entry(entry.clone(), Offset(2)).unwrap();
    assert_eq!((offsets(&kept.unwrap()), is_over), (vec![0, 1], true));
    assert_eq!(truncate_entry(entry, Offset(0)), Ok((None, true)));
}
