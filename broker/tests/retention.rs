//! Retention: what brokers trim and what they keep, and how a broker catches up when its next entry is trimmed
//! everywhere.

use sequor_broker::core::{
    CHECKPOINTS_KEPT, CoreStartupState, HaltReason, Subscription,
    applied_state::snapshot::{Snapshot, SnapshotInstallStep},
};
use sequor_client::{
    core::Transaction,
    protocol::{
        BrokerId, Epoch, GetEndRequest, KeyRange, LogBounds, Offset, Op, ProducerId, RangeQuery,
        RangeRequest, Rejection, Request, Response, RetainRequest, Revision, Sequence,
        SetRetentionRuleRequest, SubscribeRequest, TopicRetention, TrimRequest, TrimResponse, WatchQuery,
    },
};
use sequor_wal::{
    BrokerIdentity, Checkpoint, Disk, IoPriority, RawLogItem, disk::memory::MemoryDisk, read_gap_entries,
    snapshot_install,
};

use crate::manual_cluster::*;

/// A value that is too long to be stored inline in the state machine.
const VALUE: &str = "a value that is long enough to stay in the log, where it was written";

fn put(cluster: &mut ManualCluster, producer: ProducerId, first: u64, key: &'static str) {
    let transaction = Transaction::new().then(Op::put(key, VALUE));
    let response = cluster.call(Request::Txn(transaction.into_request(producer, Epoch(1), Sequence(first))));
    assert!(matches!(response, Response::Txn(_)), "{response:?}");
}

fn value_of(cluster: &mut ManualCluster, key: &'static str) -> Option<String> {
    match cluster
        .call(Request::Range(RangeRequest { query: RangeQuery::new(KeyRange::one(key)), history: false }))
    {
        Response::Range(ranged) => {
            let value = ranged.page.items.first()?.value.clone()?;
            Some(String::from_utf8(value.to_vec()).unwrap())
        }
        other => panic!("not read: {other:?}"),
    }
}

pub(crate) fn trim(cluster: &mut ManualCluster, before: u64) -> Response {
    cluster.call(Request::Trim(TrimRequest { before: Offset(before), reclaim_now: false }))
}

pub(crate) fn by_age(age_ms: u64) -> TopicRetention {
    TopicRetention::Own { age_ms: Some(age_ms), bytes: None }
}

pub(crate) fn set_rule(cluster: &mut ManualCluster, prefix: &str, retention: TopicRetention) {
    let response =
        cluster.call(SetRetentionRuleRequest { prefix: prefix.into(), retention, may_shorten: true }.into());
    assert!(matches!(response, Response::SetRetentionRule(_)), "{response:?}");
}

/// Appends records until several segments are full. Returns the next sequence number.
pub(crate) fn fill_segments(cluster: &mut ManualCluster, producer: ProducerId, from: u64) -> u64 {
    (from..from + 20)
        .for_each(|first| _ = cluster.call(append_request(producer, first, &"x".repeat(900_000))));
    from + 20
}

/// Makes a broker write a checkpoint, and delete the segments that are no longer needed.
pub(crate) fn write_checkpoint(cluster: &mut ManualCluster, id: u64) {
    let disk = cluster.disks[usize::try_from(id - 1).unwrap()].clone();
    let state = cluster.core(id).capture_state().unwrap();
    state.write_verified_checkpoint(&disk, &IoPriority::high()).unwrap();
    Checkpoint::prune(&disk, CHECKPOINTS_KEPT).unwrap();
    cluster.core(id).handle_checkpoint_durable(state.compute_log_pins());
    if let Some(removal) = cluster.core(id).poll_segment_deletion() {
        let segments = removal.run().unwrap();
        assert!(segments > 0);
        cluster.core(id).handle_segments_removed();
    }
}

/// Loads the newest checkpoint from a broker's disk.
pub(crate) fn load_newest_checkpoint(cluster: &ManualCluster, id: u64) -> CoreStartupState {
    let disk = &cluster.disks[usize::try_from(id - 1).unwrap()];
    CoreStartupState::from_checkpoint(&Checkpoint::load_latest(disk).unwrap().unwrap()).unwrap()
}

#[test]
fn trim_removes_only_the_records_before_its_offset() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    (0..10).for_each(|first| _ = cluster.call(append_request(producer, first, "x")));
    trim(&mut cluster, 7);
    assert_eq!(
        trim(&mut cluster, 3),
        Response::Trim(TrimResponse { first: Offset(7) }),
        "the first offset never decreases"
    );
    let beyond = trim(&mut cluster, 11);
    assert!(matches!(beyond, Response::Rejected(Rejection::OffsetOutOfRange { .. })), "{beyond:?}");

    let rejected = cluster.call(Request::Subscribe(SubscribeRequest::all(Offset(6))));
    let expected =
        Rejection::OffsetOutOfRange { requested: Offset(6), first: Offset(7), end: Offset(10), topic: None };
    assert_eq!(rejected, Response::Rejected(expected.clone()));
    let late = cluster.core(1).read_subscription(&mut Subscription::new(Offset(6)), 1 << 20);
    assert_eq!(late.unwrap_err(), expected, "a lagging subscription is rejected too");
    assert!(cluster.core(1).read_subscription(&mut Subscription::new(Offset(7)), 1 << 20).unwrap().is_some());
    let end = cluster.call(Request::GetEnd(GetEndRequest::current()));
    assert!(matches!(end, Response::GetEnd(LogBounds { first: Offset(7), end: Offset(10), .. })), "{end:?}");
    assert_eq!(
        offset_of(&cluster.call(append_request(producer, 9, "x"))),
        (Offset(9), true),
        "the duplicate is still recognised"
    );
}

#[test]
fn segments_are_deleted_once_the_last_two_checkpoints_do_not_need_them() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let next = fill_segments(&mut cluster, producer, 0);
    write_checkpoint(&mut cluster, 1);
    write_checkpoint(&mut cluster, 1);
    assert_eq!(cluster.core(1).log().first_index(), 1, "clients can read all records");
    trim(&mut cluster, next);
    write_checkpoint(&mut cluster, 1);
    assert_eq!(cluster.core(1).log().first_index(), 1, "the older checkpoint needs the records");
    write_checkpoint(&mut cluster, 1);
    let first = cluster.core(1).log().first_index();
    assert!(first > 10, "the log starts at index {first}");

    // The broker restarts from the remaining files with the same state.
    let hash = cluster.core(1).state().hash();
    let start = load_newest_checkpoint(&cluster, 1);
    let disk = cluster.disks[0].clone();
    *cluster.core(1) = restart_from(start, &disk, 1, sequor_state::entry_effects::FEATURE_LEVEL);
    assert_eq!(cluster.core(1).state().hash(), hash);
    assert_eq!(cluster.core(1).log().first_index(), first);
}

#[test]
fn wall_clock_jumps_do_not_trigger_age_based_retention() {
    const HOUR_MS: u64 = 3_600_000;

    let today_ms = 1_800_000_000_000;
    let day_ms = 24 * HOUR_MS;
    let mut cluster = ManualCluster::with_leader();
    set_rule(&mut cluster, "", by_age(HOUR_MS));
    let producer = cluster.open_producer("a");
    cluster.set_clocks([today_ms; 3]);
    fill_segments(&mut cluster, producer, 0);

    for clocks in [[today_ms + 10 * day_ms, today_ms, today_ms], [today_ms + 10 * day_ms; 3]] {
        cluster.set_clocks(clocks);
        cluster.advance_ticks(200);
        assert_eq!(cluster.core(1).first_offset(), Offset(0), "{clocks:?}");
    }

    cluster.now = cluster.now + (HOUR_MS + HOUR_MS / 5) * 1000;
    cluster.advance_ticks(200);
    assert!(cluster.core(1).is_leader() && cluster.core(1).first_offset() > Offset(0), "an hour has passed");
}

#[test]
fn live_values_are_relocated_when_they_block_segment_deletion() {
    let mut cluster = ManualCluster::with_leader();
    let writer = cluster.open_producer("writer");
    put(&mut cluster, writer, 0, "old");

    // Only the newest versions of keys can be read.
    cluster.call(Request::Retain(RetainRequest { oldest: None, history_ms: Some(0), history_bytes: None }));
    let producer = cluster.open_producer("a");
    let next = fill_segments(&mut cluster, producer, 0);
    trim(&mut cluster, next);
    for _ in 0..2 {
        write_checkpoint(&mut cluster, 1);
    }
    assert_eq!(cluster.core(1).log().first_index(), 1, "a live value is stored in the first segment");

    let before = cluster.core(1).state().hash();
    cluster.advance_ticks(8);
    assert_ne!(cluster.core(1).state().hash(), before, "log time has passed with the entry");

    for _ in 0..2 {
        write_checkpoint(&mut cluster, 1);
    }
    assert!(cluster.core(1).log().first_index() > 10);
    assert_eq!(value_of(&mut cluster, "old").as_deref(), Some(VALUE));
    assert_eq!(cluster.core(2).state().hash(), cluster.core(1).state().hash());
}

/// Advances time and writes the checkpoints that are due, until no broker has more space to free.
pub(crate) fn wait_for_space(cluster: &mut ManualCluster) {
    let mut newest = [0; 3];
    for _ in 0..1000 {
        cluster.advance_ticks(HEARTBEAT_TICKS + 1);
        for id in 1..=3 {
            let newest = &mut newest[id as usize - 1];
            if cluster.core(id).is_checkpoint_due(*newest, u64::MAX) {
                *newest = cluster.core(id).applied_index();
                write_checkpoint(cluster, id);
            }
        }
        if cluster.cores.iter().all(|core| !core.retention_status().is_reclaiming) {
            return;
        }
    }
    panic!("the brokers are still busy: {:?}", [1, 2, 3].map(|id| cluster.core(id).retention_status()));
}

#[test]
fn immediate_trim_frees_disk_space_without_further_writes() {
    let mut cluster = ManualCluster::with_leader();
    let writer = cluster.open_producer("writer");
    put(&mut cluster, writer, 0, "old");
    cluster.call(Request::Retain(RetainRequest { oldest: None, history_ms: Some(0), history_bytes: None }));
    let producer = cluster.open_producer("a");
    let next = fill_segments(&mut cluster, producer, 0);
    trim(&mut cluster, next - 1);
    assert!(!cluster.core(1).is_disk_reclaim_urgent(), "no immediate trim was requested");

    cluster.call(Request::Trim(TrimRequest { before: Offset(next), reclaim_now: true }));
    wait_for_space(&mut cluster);
    for id in 1..=3 {
        assert!(cluster.core(id).log().first_index() > 10, "broker {id}");
        assert!(cluster.core(id).status().counters.removed_bytes > 10 << 20, "broker {id}");
        assert!(!cluster.core(id).is_checkpoint_due(0, u64::MAX), "no further checkpoint is needed");
    }
    assert_eq!(value_of(&mut cluster, "old").as_deref(), Some(VALUE));
}

#[test]
fn watcher_whose_changes_are_compacted_gets_a_snapshot() {
    let mut cluster = ManualCluster::with_leader();
    let writer = cluster.open_producer("writer");
    put(&mut cluster, writer, 0, "key");
    let watch = WatchQuery::new(KeyRange::all()).since(Revision(2));
    let request_id = cluster.send(Request::Watch(watch));
    cluster.run_until_idle();
    assert!(matches!(cluster.poll_response(), Some((id, Response::Watch(_))) if id == request_id));

    cluster.call(Request::Retain(RetainRequest { oldest: None, history_ms: Some(0), history_bytes: None }));
    let producer = cluster.open_producer("a");
    let next = fill_segments(&mut cluster, producer, 0);
    trim(&mut cluster, next);

    for _ in 0..2 {
        (0..2).for_each(|_| write_checkpoint(&mut cluster, 1));
        cluster.advance_ticks(8);
    }
    assert!(cluster.core(1).log().first_index() > 10);

    let delivery = cluster.core(1).poll_subscriber_delivery(1 << 20).expect("the watcher has a delivery");
    let Response::Changes(changes) = delivery.response else { panic!("{delivery:?}") };
    assert!(changes.starts_snapshot, "it gets a snapshot");
    assert_eq!(changes.items[0].current.value.as_deref(), Some(VALUE.as_bytes()));
}

/// Copies a snapshot from one broker's disk to the disk of a stopped broker.
fn transfer_snapshot(from: &MemoryDisk, to: &std::sync::Arc<dyn Disk>) {
    let snapshot = Snapshot::load_newest(from).unwrap().expect("the source has a checkpoint");
    let settings = sequor_wal::LogSettings { segment_bytes: 4 << 20, ..Default::default() };
    let mut next = snapshot.install(to, &BrokerIdentity::load(&**to).unwrap(), settings).unwrap();
    while let SnapshotInstallStep::Receive(receiver) = next {
        let gap = receiver.missing_entries();
        next = receiver.append(read_gap_entries(from, gap, 1 << 20).unwrap()).unwrap();
    }
    assert!(matches!(next, SnapshotInstallStep::Done), "{next:?}");
}

#[test]
fn follower_whose_next_entry_is_trimmed_gets_a_snapshot() {
    let mut cluster = ManualCluster::with_leader();
    // Broker 3 misses all following entries.
    let disk = cluster.disks[2].clone();
    let level = sequor_state::entry_effects::FEATURE_LEVEL;
    cluster.partitioned_broker = Some(3);

    let producer = cluster.open_producer("a");
    let next = fill_segments(&mut cluster, producer, 0);
    trim(&mut cluster, next - 5);
    for id in [1, 1, 2, 2] {
        write_checkpoint(&mut cluster, id);
    }
    assert!(cluster.core(3).log().last_index() < cluster.core(1).log().first_index());

    cluster.partitioned_broker = None;
    for _ in 0..1000 {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        (1..=3).for_each(|id| cluster.core(id).handle_tick(now));
        cluster.run_until_idle();
        if cluster.core(3).halt_reason().is_some() {
            break;
        }
    }

    let halted = cluster.core(3).halt_reason();
    assert!(matches!(halted, Some(HaltReason::NeedsSnapshot { leader: BrokerId(1) })), "{halted:?}");
    disk.simulate_process_kill();
    let shared: std::sync::Arc<dyn Disk> = std::sync::Arc::new(disk.clone());
    transfer_snapshot(&cluster.disks[0], &shared);
    assert!(snapshot_install::finish_pending_install(&shared).unwrap());

    let blocks = sequor_wal::inspect(&disk).unwrap();
    let blocks = blocks.iter_blocks_and_entries(0).filter_map(|item| match item.unwrap() {
        RawLogItem::Block(block) => Some(block),
        _ => None,
    });
    let last = blocks.last().unwrap();
    assert_eq!(
        (last.entry_count, last.commit_index),
        (0, last.prev_entry.index),
        "the sync marker distinguishes earlier corruption from a torn write"
    );

    let start = load_newest_checkpoint(&cluster, 3);
    *cluster.core(3) = restart_from(start, &disk, 3, level);
    assert_eq!(offset_of(&cluster.call(append_request(producer, next, "more"))), (Offset(next), false));

    // Broker 3 reports its last index, and receives the remaining entries and the commit index.
    for _ in 0..100 {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        (1..=3).for_each(|id| cluster.core(id).handle_tick(now));
        cluster.run_until_idle();
    }

    assert_eq!(cluster.core(3).applied_index(), cluster.core(1).applied_index());
    assert_eq!(cluster.core(3).state().hash(), cluster.core(1).state().hash());
}
