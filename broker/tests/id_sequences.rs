//! Simulation tests of id sequences: their life cycle, their maximum, idempotency keys, and the allocator.

use std::{collections::BTreeSet, time::Duration};

use sequor_client::{IdSequenceError, IdSequenceOptions, KeyRange, RangeQuery, protocol::KeepAliveRequest};
use sequor_sim::simulate;
use tokio::{task::JoinSet, time::sleep};

use crate::outages::for_each_outage;

const MINUTE: Duration = Duration::from_secs(60);

fn options() -> IdSequenceOptions {
    IdSequenceOptions::default()
}

#[test]
fn sequence_starts_at_1_unless_it_is_created_with_another_start_value() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        client.ids("created").create(options()).await.unwrap();
        assert_eq!(client.ids("created").take(2).await.unwrap(), 1..3);
        assert_eq!(client.ids("taken").take(2).await.unwrap(), 1..3);
        assert_eq!(client.ids("once").take_once(2, "key").await.unwrap(), 1..3);
        assert_eq!(client.ids("reserved").reserve(2, MINUTE).await.unwrap().range, 1..3);
        let listed = client.id_sequences("").await.unwrap().items;
        assert_eq!(listed.iter().map(|info| (info.start, info.next)).collect::<Vec<_>>(), [(1, 3); 4]);

        client.ids("zero").create(options().start(0)).await.unwrap();
        assert_eq!(client.ids("zero").take(2).await.unwrap(), 0..2);
    });
}

#[test]
fn required_sequence_is_not_created_by_any_allocation() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        for is_deleted in [false, true] {
            let ids = client.ids("order").must_exist();
            let errors = [
                ids.take(1).await.err(),
                ids.take_once(1, "key").await.err(),
                ids.reserve(1, MINUTE).await.err(),
                ids.allocator(10).next().await.err(),
                ids.clone().start_at(5).take(1).await.err(),
            ];
            assert!(
                errors.iter().all(|error| matches!(error, Some(IdSequenceError::NotFound { .. }))),
                "{errors:?}"
            );

            ids.create(options()).await.unwrap();
            assert_eq!(ids.take_once(1, "key").await.unwrap().start, 1 + u64::from(is_deleted));
            ids.delete().await.unwrap();
        }
    });
}

#[test]
fn deleted_sequence_repeats_ids_only_if_reuse_is_allowed() {
    simulate(1, 1, async |cluster| {
        let ids = cluster.client().await.unwrap().ids("order");
        let discarded = ids.reserve(9, MINUTE).await.unwrap();
        ids.delete().await.unwrap();
        assert!(matches!(ids.confirm(&discarded).await, Err(IdSequenceError::NotReserved)));
        assert!(matches!(
            ids.create(options().start(9)).await,
            Err(IdSequenceError::BelowHighWaterMark { next: 10, .. })
        ));

        assert_eq!(ids.clone().start_at(3).take(1).await.unwrap(), 10..11);
        assert!(matches!(
            ids.alter(options().start(10)).await,
            Err(IdSequenceError::BelowHighWaterMark { .. })
        ));
        ids.alter(options().start(2).allow_reuse()).await.unwrap();
        assert_eq!(ids.take(1).await.unwrap(), 2..3);
    });
}

#[test]
fn running_clients_obey_a_new_maximum_and_use_every_id_up_to_it() {
    simulate(1, 1, async |cluster| {
        let ids = cluster.client().await.unwrap().ids("order");
        let admin = cluster.client().await.unwrap().ids("order");
        ids.take(4).await.unwrap();
        assert!(matches!(
            admin.alter(options().max(3)).await,
            Err(IdSequenceError::InvalidMax { lowest: 4, .. })
        ));
        admin.alter(options().max(7)).await.unwrap();
        assert!(matches!(ids.take(4).await, Err(IdSequenceError::Exhausted { next: 5, max: 7, .. })));
        assert!(matches!(ids.reserve(4, MINUTE).await, Err(IdSequenceError::Exhausted { .. })));
        assert!(matches!(ids.clone().start_at(8).take(1).await, Err(IdSequenceError::InvalidMax { .. })));

        let allocator = ids.allocator(100);
        for id in 5..=7 {
            assert_eq!(allocator.next().await.unwrap(), id);
        }
        assert!(matches!(allocator.next().await, Err(IdSequenceError::Exhausted { .. })));
        admin.alter(options().max(1000)).await.unwrap();
        assert_eq!(allocator.next().await.unwrap(), 8);
    });
}

#[test]
fn ids_stay_unique_while_the_sequence_is_altered_and_deleted_and_leaders_die() {
    simulate(1, 3, async |cluster| {
        let mut callers = JoinSet::new();
        for _ in 0..4 {
            let ids = cluster.client().await.unwrap().ids("order");
            callers.spawn(async move {
                let mut taken = Vec::new();
                while taken.last().is_none_or(|id| *id < 3_000_000) {
                    taken.extend(ids.take(2).await.unwrap());
                }
                taken
            });
        }

        let admin = cluster.client().await.unwrap().ids("order");
        for round in 1..=3 {
            cluster.restart(cluster.kill_leader().await.unwrap()).unwrap();
            admin.create(options()).await.unwrap();
            admin.alter(options().start(round * 1_000_000)).await.unwrap();
            admin.delete().await.unwrap();
        }
        let taken = callers.join_all().await.concat();
        assert_eq!(BTreeSet::from_iter(&taken).len(), taken.len());
    });
}

#[test]
fn idempotency_key_returns_one_range_for_a_day_and_is_then_deleted() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let callers = (0..10).map(|_| client.ids("order"));
        let callers: JoinSet<_> = callers.map(async |ids| ids.take_once(5, "cart").await.unwrap()).collect();
        let ranges = callers.join_all().await;
        assert!(ranges.iter().all(|range| *range == ranges[0]), "{ranges:?}");

        let wait_days = async |days: u32| {
            sleep(days * 24 * 60 * MINUTE).await;
            // An idle simulated broker reads its clock only after a request.
            client.end().await.unwrap();
        };
        wait_days(1).await;
        client.ids("order").take_once(1, "next day").await.unwrap();
        assert_eq!(client.ids("order").take_once(5, "cart").await.unwrap(), ranges[0]);
        let reused = client.ids("order").take_once(6, "cart").await;
        assert!(matches!(reused, Err(IdSequenceError::IdempotencyKeyReused { first_count: 5, count: 6 })));

        wait_days(2).await;
        assert_ne!(client.ids("order").take_once(5, "cart").await.unwrap(), ranges[0]);
        let stored = client.kv().all(RangeQuery::new(KeyRange::prefix("\0ids\0allocation\0"))).await.unwrap();
        assert_eq!(stored.page.items.len(), 1);
    });
}

#[test]
fn daily_limit_rejects_only_the_new_idempotency_keys_of_its_sequence() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let ids = client.ids("order");
        let counters = async || {
            let query = RangeQuery::new(KeyRange::prefix("\0ids\0allocation-bytes\0order"));
            client.kv().all(query).await.unwrap().page.items
        };
        assert_eq!(ids.take_once(1, "a").await.unwrap(), 1..2);
        // This leaves room for one more key of one byte.
        client.kv().put(counters().await.remove(0).key, ((64 << 20) - 29).to_string()).await.unwrap();
        assert_eq!(ids.take_once(1, "b").await.unwrap(), 2..3);
        assert!(matches!(ids.take_once(1, "c").await, Err(IdSequenceError::TooManyIdempotencyKeys { .. })));

        assert_eq!(ids.take_once(1, "a").await.unwrap(), 1..2);
        assert_eq!(ids.take(1).await.unwrap(), 3..4);
        client.ids("user").take_once(1, "c").await.unwrap();
        for key in ["c", "d"] {
            sleep(24 * 60 * MINUTE).await;
            client.end().await.unwrap();
            ids.take_once(1, key).await.unwrap();
            assert_eq!(counters().await.len(), 2);
        }
    });
}

#[test]
fn shared_allocator_does_not_report_an_outage_that_has_ended() {
    for_each_outage(async |cluster, outage, duration| {
        let process = cluster.process();
        let allocator = process.client().await.unwrap().ids("order").allocator(10);
        let take = async |count| {
            let callers = (0..count).map(|_| allocator.clone());
            callers.map(async |clone| clone.next().await.unwrap()).collect::<JoinSet<_>>().join_all().await
        };

        let before = take(1).await;
        let ((), during) = tokio::join!(outage.inject_for(duration, &cluster, &process), take(7));
        assert_eq!(BTreeSet::from_iter([before, during, take(22).await].concat()).len(), 30);
    });
}

#[test]
fn confirmed_reservation_leaves_no_lease() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let ids = client.ids("invoice");
        let reservation = ids.reserve(1, MINUTE).await.unwrap();
        for _repetition in 0..2 {
            ids.confirm(&reservation).await.unwrap();
        }
        let renewal =
            client.call(KeepAliveRequest { sessions: vec![reservation.claim.into()] }).await.unwrap();
        assert_eq!(renewal.ttls_ms, [0]);
    });
}
