//! What pins a broker's log, and how each pin ends. All tests use the default key history of one hour.

use sequor_broker::core::{HOLD_LEASE_US, Subscription, TransferId, applied_state::snapshot::Snapshot};
use sequor_client::protocol::{
    BrokerId, KeyChange, KeyRange, KeyValue, LogPinHolder, Offset, Op, RangeQuery, RangeRequest,
    RecordFilter, Response, RetainRequest, Revision, TopicRetention, WatchQuery,
};
use sequor_state::entry_effects::FEATURE_LEVEL;

use crate::{
    manual_cluster::*,
    retention::{fill_segments, load_newest_checkpoint, trim, wait_for_space, write_checkpoint},
    topic_storage::{append_to, create_topic_request},
};

fn segment_count(cluster: &mut ManualCluster, id: u64) -> usize {
    cluster.core(id).log().segment_first_indexes().count()
}

fn trim_all(cluster: &mut ManualCluster) {
    let end = cluster.core(1).end_offset();
    trim(cluster, end.0);
}

/// Returns the changes after `oldest` with their previous values, and the keys at each revision up to `newest`.
pub(crate) fn read_history(
    cluster: &mut ManualCluster,
    oldest: Revision,
    newest: Revision,
) -> (Vec<KeyChange>, Vec<Vec<KeyValue>>) {
    let keys = KeyRange::prefix("app/");
    let watch = WatchQuery { previous: true, ..WatchQuery::new(keys.clone()).since(oldest.plus(1)) };
    cluster.call(watch.into());

    let mut changes = Vec::new();
    let mut watcher = None;
    while let Some(delivery) = cluster.core(1).poll_subscriber_delivery(1 << 20) {
        let Response::Changes(batch) = delivery.response else { panic!("{delivery:?}") };
        assert!(!batch.starts_snapshot, "the history is lost");
        changes.extend(batch.items);
        cluster.core(1).handle_delivery_consumed(delivery.caller.stream, delivery.caller.id);
        watcher = Some(delivery.caller);
    }

    let watcher = watcher.expect("there are changes");
    cluster.core(1).handle_unsubscribed(watcher.stream, watcher.id);
    let read_at = |revision| {
        let query = RangeQuery::new(keys.clone()).at(Revision(revision));
        match cluster.call(RangeRequest { query, history: false }.into()) {
            Response::Range(range) => range.page.items,
            other => panic!("{other:?}"),
        }
    };
    (changes, (oldest.0..=newest.0).map(read_at).collect())
}

#[test]
fn key_history_stays_readable_while_many_trims_delete_its_segments() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("p");
    let put = |key: &str, text: &str| Op::put(format!("app/{key}"), text.repeat(20_000));
    cluster.commit_ops([put("constant", "c"), put("replaced", "r"), put("deleted", "d")]);
    let oldest = cluster.core(1).state().kv().revision();
    cluster.call(RetainRequest { oldest: Some(oldest), history_ms: None, history_bytes: None }.into());

    let mut next = 0;
    for round in ["1", "2", "3"] {
        cluster.commit_ops([put("replaced", round), put("range/a", round), put("range/b", round)]);
        cluster.commit_ops([Op::delete(KeyRange::one("app/deleted")), Op::put("app/inline", round)]);
        cluster.commit_ops([Op::delete(KeyRange::prefix("app/range/")), put("deleted", round)]);
        let newest = cluster.core(1).state().kv().revision();
        let expected = read_history(&mut cluster, oldest, newest);
        let written = cluster.core(1).applied_index();

        next = fill_segments(&mut cluster, producer, next);
        trim_all(&mut cluster);
        wait_for_space(&mut cluster);
        assert!(cluster.cores.iter().all(|core| core.log().first_index() > written), "round {round}");
        assert!(read_history(&mut cluster, oldest, newest) == expected, "round {round}");

        for id in 1..=3 {
            let disk = cluster.disks[id as usize - 1].clone();
            *cluster.core(id) = restart_from(load_newest_checkpoint(&cluster, id), &disk, id, FEATURE_LEVEL);
        }
        cluster.elect_first_broker();
        assert!(read_history(&mut cluster, oldest, newest) == expected, "round {round}, after a restart");
    }
}

#[test]
fn append_after_a_trim_to_the_end_does_not_need_the_segment_of_its_index_mark() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("p");
    let mut next = 0;
    // The last mark of the sparse index is in the first segment, and the last records are in the second.
    while segment_count(&mut cluster, 1) < 2 {
        cluster.call(append_request(producer, next, &"x".repeat(if next < 4 { 1_040_000 } else { 1 })));
        next += 1;
    }

    trim_all(&mut cluster);
    write_checkpoint(&mut cluster, 1);
    for next in next..next + 3 {
        cluster.call(append_request(producer, next, "more"));
        write_checkpoint(&mut cluster, 1);
    }

    assert_eq!(segment_count(&mut cluster, 1), 1);
    assert!(Snapshot::load_newest(&cluster.disks[0]).unwrap().is_some());
    assert!(cluster.core(1).retention_status().has_usable_checkpoint);
}

#[test]
fn new_leader_finishes_an_interrupted_relocation() {
    let mut cluster = ManualCluster::with_leader();
    cluster.call(create_topic_request("audit", TopicRetention::FOREVER));
    let producer = cluster.open_producer("p");
    (0..30).for_each(|next| _ = cluster.call(append_to("audit", producer, next, 100_000)));
    fill_segments(&mut cluster, producer, 30);
    trim_all(&mut cluster);
    cluster.advance_ticks(HEARTBEAT_TICKS + 1);
    (1..=3).for_each(|id| write_checkpoint(&mut cluster, id));
    cluster.advance_ticks(4);
    assert!(cluster.core(1).retention_status().is_reclaiming);

    let now = cluster.now;
    cluster.core(1).transfer_leadership(now);
    wait_for_space(&mut cluster);
    assert!(!cluster.core(1).is_leader());
    assert_eq!([1, 2, 3].map(|id| segment_count(&mut cluster, id)), [2; 3]);
    let leader = cluster.cores.iter_mut().find(|core| core.is_leader()).unwrap();
    let mut reader = Subscription::with_filter(Offset(0), RecordFilter::topic("audit"));
    let deliveries = std::iter::from_fn(|| leader.read_subscription(&mut reader, 1 << 20).unwrap());
    assert_eq!(deliveries.map(|delivery| delivery.batches().count()).sum::<usize>(), 30);
}

#[test]
fn hold_keeps_trimmed_segments_up_to_its_size_limit_and_until_its_lease_expires() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("p");
    let now = cluster.now;
    cluster.core(2).hold_log_for_transfer(now, TransferId::Backup(7), 1);
    let mut next = 0;
    for is_within_limit in [true, false] {
        next = fill_segments(&mut cluster, producer, next);
        trim_all(&mut cluster);
        wait_for_space(&mut cluster);
        assert_eq!([1, 2].map(|id| segment_count(&mut cluster, id)), [1, 5]);
        assert_eq!(cluster.core(2).log().first_index() == 1, is_within_limit);
    }
    let pin = cluster.core(2).retention_status().pins.pop().unwrap();
    assert_eq!((pin.holder, pin.bytes.div_ceil(4 << 20)), (LogPinHolder::Backup, 4), "in segments");

    cluster.now = now + HOLD_LEASE_US;
    cluster.run_until_idle();
    assert_eq!(cluster.core(2).poll_segment_deletion().unwrap().run().unwrap(), 4);
}

#[test]
fn repeated_snapshot_requests_do_not_raise_the_size_limit_of_the_hold() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("p");
    let mut next = 0;
    for attempt in 1..=3 {
        let now = cluster.now;
        cluster.core(2).handle_snapshot_request(now, BrokerId(3), None);
        next = fill_segments(&mut cluster, producer, next);
        trim_all(&mut cluster);
        wait_for_space(&mut cluster);
        assert_eq!(segment_count(&mut cluster, 2), 5, "attempt {attempt}");
    }
}
