//! The size limit of the key history, and the shorter history of id sequences and group offsets.

use std::time::Duration;

use bytes::Bytes;
use sequor_broker::core::CoreStartupState;
use sequor_client::{
    IdSequenceError, WatchEvent, WriteOutcome,
    protocol::{
        ConsumerGroupState, KeyRange, Op, RangeQuery, RangeRequest, Rejection, Response, RetainRequest,
        Revision, WatchQuery,
        stored::{Namespace, StoredValue as _, kinds},
    },
};
use sequor_sim::simulate;
use sequor_state::entry_effects::{EntryEffect, EntryEffectIter};

use crate::{
    log_pins::read_history,
    manual_cluster::*,
    retention::{fill_segments, trim, wait_for_space},
};

/// Room for about 160 versions, and for 10 of progress keys.
const HISTORY_BYTES: u64 = 8000;

fn cluster_with_small_history() -> ManualCluster {
    let mut cluster = ManualCluster::with_leader();
    cluster.call(RetainRequest { oldest: None, history_ms: None, history_bytes: Some(HISTORY_BYTES) }.into());
    cluster
}

fn allocate_ids(cluster: &mut ManualCluster, count: usize) {
    (0..count).for_each(|_| cluster.commit_ops([Op::add(kinds::ID_COUNTER.key("order"), 1)]));
}

/// Returns the first value in `keys` at a revision, or `None` if that is compacted.
fn value_at(cluster: &mut ManualCluster, keys: KeyRange, at: Revision) -> Option<Bytes> {
    match cluster.call(RangeRequest { query: RangeQuery::new(keys).at(at), history: false }.into()) {
        Response::Range(mut range) => Some(range.page.items.remove(0).value.unwrap()),
        Response::Rejected(Rejection::Compacted { oldest, .. }) if oldest > at => None,
        other => panic!("{other:?}"),
    }
}

#[test]
fn history_levels_off_and_each_old_revision_is_exact_or_compacted() {
    for (key, keys, expected) in [
        (Bytes::from("n"), KeyRange::all(), 150..160),
        (kinds::ID_COUNTER.key("order"), Namespace::IDS.all_keys(), 8..12),
    ] {
        let mut cluster = cluster_with_small_history();
        let start = cluster.core(1).state().kv().revision();
        (0..300).for_each(|_| cluster.commit_ops([Op::add(key.clone(), 1)]));

        let readable =
            (1..=300).filter_map(|sum| Some((sum, value_at(&mut cluster, keys.clone(), start.plus(sum))?)));
        let readable: Vec<_> = readable.collect();
        assert!(expected.contains(&readable.len()), "{readable:?}");
        assert!(readable.iter().all(|(sum, value)| *value == sum.to_string()), "{readable:?}");

        cluster.run_until_converged();
        let follower = CoreStartupState::from_checkpoint(&cluster.core(2).checkpoint().unwrap()).unwrap();
        assert_eq!(follower.state().hash(), cluster.core(1).state().hash());
        assert!(expected.contains(&follower.state().kv().old_version_count()));
    }
}

#[test]
fn relocation_omits_compacted_progress_and_keeps_all_other_history() {
    let mut cluster = cluster_with_small_history();
    let producer = cluster.open_producer("p");
    let oldest = cluster.core(1).state().kv().revision();
    let group = ConsumerGroupState { name: "a-group-whose-value-is-in-the-log".into(), ..Default::default() };

    let mut next = 0;
    for round in ["1", "2", "3"] {
        cluster.commit_ops([Op::put(group.storage_key(), group.encode())]);
        allocate_ids(&mut cluster, 100);
        cluster.commit_ops([Op::put("app/a", round.repeat(100)), Op::add(kinds::ID_COUNTER.key("order"), 1)]);
        allocate_ids(&mut cluster, 100);
        let newest = cluster.core(1).state().kv().revision();
        let expected = read_history(&mut cluster, oldest, newest);
        let written = cluster.core(1).applied_index();

        next = fill_segments(&mut cluster, producer, next);
        trim(&mut cluster, next);
        wait_for_space(&mut cluster);
        assert!(read_history(&mut cluster, oldest, newest) == expected, "round {round}");
        assert_eq!(value_at(&mut cluster, KeyRange::One(group.storage_key()), newest), Some(group.encode()));

        let log = cluster.core(1).log();
        assert!(log.first_index() > written, "round {round}");
        let entries = (log.first_index()..=log.last_index()).map(|index| log.entry(index).unwrap().data);
        let effects = entries.flat_map(EntryEffectIter::from_entry_data).flatten();
        let copied = effects.map(|effect| match effect.unwrap() {
            EntryEffect::RelocateChanges(copy) => copy.op.changes().count(),
            _ => 0,
        });
        let copied: usize = copied.sum();
        assert!((1..30).contains(&copied), "{copied} changes were copied in round {round}");
    }
}

#[test]
fn watch_of_compacted_counters_starts_with_a_snapshot() {
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        kv.set_retention_bytes(HISTORY_BYTES).await.unwrap();
        let start = kv.put("a", "").await.unwrap();
        for _ in 0..30 {
            kv.client().ids("order").take(1).await.unwrap();
        }

        let first_event = async |keys, from| {
            let watch = WatchQuery { replay_from_log: true, ..WatchQuery::new(keys).since(from) };
            kv.watch(watch).await.unwrap().recv().await.unwrap()
        };
        assert_eq!(first_event(Namespace::IDS.all_keys(), start).await, WatchEvent::Reset);
        assert!(matches!(
            first_event(Namespace::IDS.all_keys(), start.plus(28)).await,
            WatchEvent::Changed(_)
        ));
        assert!(matches!(first_event(KeyRange::all(), start).await, WatchEvent::Changed(_)));
        assert!((5..12).contains(&kv.client().ids("order").audit().await.unwrap()));
    });
}

#[test]
fn repeated_confirmation_survives_allocations_and_is_unknown_without_its_history() {
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        kv.set_retention_bytes(HISTORY_BYTES).await.unwrap();
        let ids = kv.client().ids("invoice");
        let reserved = ids.reserve(1, Duration::from_secs(60)).await.unwrap();
        ids.confirm(&reserved).await.unwrap();
        for _ in 0..200 {
            ids.take(1).await.unwrap();
        }
        ids.confirm(&reserved).await.unwrap();

        for _ in 0..200 {
            kv.put("busy", "").await.unwrap();
        }
        let error = ids.confirm(&reserved).await.unwrap_err();
        assert!(matches!(error, IdSequenceError::ConfirmationUnknown), "{error}");
        assert_eq!(error.outcome(), WriteOutcome::Unknown);
    });
}
