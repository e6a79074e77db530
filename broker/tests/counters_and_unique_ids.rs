//! Counters, and the unique ids built on them. The cost per caller must not grow with the number of callers.

use std::{
    collections::BTreeSet,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use sequor_client::{
    CasResult, IdReservation, IdSequence, IdSequenceError, IdSequenceStatus, KvError,
    protocol::{LeaseId, Rejection, Revision},
};
use sequor_sim::{SimulatedCluster, simulate};
use tokio::{task::JoinSet, time::sleep};

const CALLERS: u64 = 200;
const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn add_rejects_non_integers_underflow_and_overflow() {
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        assert_eq!((kv.add("seats", 3).await.unwrap(), kv.add("seats", -2).await.unwrap()), (3, 1));
        kv.put("word", "many").await.unwrap();
        kv.put("full", u64::MAX.to_string()).await.unwrap();
        let revision = kv.put("long", (u64::MAX - 1).to_string()).await.unwrap();
        for (key, by, found) in [("seats", -2, Some(1)), ("word", 1, None), ("full", 1, Some(u64::MAX))] {
            let rejected = kv.add(key, by).await.unwrap_err();
            assert_eq!(rejected.rejection(), Some(&Rejection::InvalidCounter { key: key.into(), found }));
        }
        assert_eq!(kv.revision().await.unwrap().0, revision, "nothing was written");
        assert_eq!(kv.add("long", 1).await.unwrap(), u64::MAX);
    });
}

#[test]
fn key_keeps_its_ttl_through_every_write_except_put() {
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        let mut revision = Revision(0);
        for key in ["put", "cas", "add", "update"] {
            revision = kv.put_with_ttl(key, "1", Duration::from_secs(5)).await.unwrap();
        }
        kv.put("put", "2").await.unwrap();
        assert!(matches!(kv.cas("cas", Some("1".into()), "2").await, Ok(CasResult::Written { .. })));
        assert!(matches!(kv.update("update", "2", revision).await, Ok(CasResult::Written { .. })));
        assert_eq!(kv.add("add", 1).await.unwrap(), 2);

        sleep(Duration::from_secs(6)).await;
        for key in ["put", "cas", "add", "update"] {
            assert_eq!(kv.get(key).await.unwrap().is_some(), key == "put", "{key}");
        }
    });
}

/// Lets all callers allocate an id concurrently. Returns the log bytes written per caller.
async fn log_bytes_per_caller<F>(cluster: &SimulatedCluster, allocate: impl Fn(IdSequence) -> F) -> u64
where
    F: Future<Output = u64> + Send + 'static,
{
    let client = cluster.client().await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let written = || cluster.status(leader).unwrap().counters.block_bytes;
    let before = written();
    let callers: JoinSet<_> = (0..CALLERS).map(|_| allocate(client.ids("order"))).collect();
    let ids: BTreeSet<_> = callers.join_all().await.into_iter().collect();
    assert_eq!(ids, (1..=CALLERS).collect());
    (written() - before) / CALLERS
}

#[test]
fn concurrent_id_allocations_need_one_write_each() {
    let bytes = simulate(1, 1, async |cluster| {
        log_bytes_per_caller(&cluster, async |ids: IdSequence| ids.take(1).await.unwrap().start).await
    });
    assert!(bytes < 200, "{bytes}");
}

#[test]
fn concurrent_id_reservations_back_off_under_contention() {
    let reserve = async |ids: IdSequence| ids.reserve(1, MINUTE).await.unwrap().range.start;
    let bytes = simulate(1, 1, async |cluster| log_bytes_per_caller(&cluster, reserve).await);
    assert!(bytes < 3000, "{bytes}");
}

#[test]
fn concurrent_callers_apply_the_same_start_value_once() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let allocate = async |caller: u64, ids: IdSequence| match caller % 3 {
            0 => ids.take(1).await.unwrap().start,
            1 => ids.reserve(1, MINUTE).await.unwrap().range.start,
            _ => ids.take(2).await.unwrap().start,
        };
        let callers: JoinSet<_> = (0..30).map(|n| allocate(n, client.ids("order").start_at(5000))).collect();
        let firsts: BTreeSet<_> = callers.join_all().await.into_iter().collect();
        assert_eq!((firsts.len(), firsts.first()), (30, Some(&5000)));
        let status = client.ids("order").describe().await.unwrap();
        assert_eq!(
            (status.info.start, status.info.next),
            (5000, 5040),
            "no id above the start value is skipped"
        );
        assert_eq!((client.ids("order").audit().await.unwrap(), status.free), (30, vec![]));
    });
}

#[test]
fn start_value_never_moves_the_next_id_backwards() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        for (start, expected) in [(0, 1..11), (5, 11..21), (100, 100..110), (100, 110..120), (7, 120..130)] {
            assert_eq!(client.ids("order").start_at(start).take(10).await.unwrap(), expected);
        }
        assert_eq!(client.ids("order").start_at(1000).allocator(10).next().await.unwrap(), 1000);
        let status = client.ids("order").describe().await.unwrap();
        assert_eq!((status.info.start, status.free), (1000, vec![]));
    });
}

#[test]
fn free_ids_below_the_start_value_are_not_reserved_again() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let ids = client.ids("invoice");
        let released = ids.reserve(3, MINUTE).await.unwrap();
        let expired = ids.reserve(7, MINUTE).await.unwrap();
        ids.release(&released).await.unwrap();
        client.leases().revoke(expired.claim).await.unwrap();

        let reserved = ids.clone().start_at(5).reserve(2, MINUTE).await.unwrap();
        assert_eq!(reserved.range, 5..7);
        ids.confirm(&reserved).await.unwrap();
        assert!(matches!(ids.confirm(&expired).await, Err(IdSequenceError::NotReserved)));
        let IdSequenceStatus { free, .. } = ids.describe().await.unwrap();
        assert_eq!((free.len(), &free[0], ids.audit().await.unwrap()), (1, &(7..11), 2));
        assert_eq!(
            ids.reserve(9, MINUTE).await.unwrap().range,
            7..11,
            "the start value applies to all callers"
        );
    });
}

#[test]
fn each_invalid_id_request_has_its_own_error() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let ids = client.ids("order");
        let unnamed = client.ids("");
        let reservation = IdReservation { range: 0..1, claim: LeaseId(1) };
        assert!(matches!(unnamed.take(1).await, Err(IdSequenceError::InvalidName)));
        assert!(matches!(unnamed.confirm(&reservation).await, Err(IdSequenceError::InvalidName)));
        assert!(matches!(unnamed.describe().await, Err(IdSequenceError::InvalidName)));
        for count in [0, (1 << 40) + 1] {
            assert!(matches!(ids.take(count).await, Err(IdSequenceError::InvalidCount { .. })));
            assert!(matches!(ids.reserve(count, MINUTE).await, Err(IdSequenceError::InvalidCount { .. })));
            assert!(matches!(ids.allocator(count).next().await, Err(IdSequenceError::InvalidCount { .. })));
        }
        for ttl in [Duration::from_millis(499), 61 * MINUTE] {
            assert!(matches!(ids.reserve(1, ttl).await, Err(IdSequenceError::InvalidTtl { .. })));
        }

        let last = client.ids("last").start_at((1 << 63) - 1);
        assert_eq!(last.take(1).await.unwrap().end, 1 << 63);
        assert!(matches!(last.take(1).await, Err(IdSequenceError::Exhausted { count: 1, .. })));
        assert!(matches!(last.reserve(1, MINUTE).await, Err(IdSequenceError::Exhausted { .. })));

        client.kv().put("\0ids\0next\0order\0", "\x09").await.unwrap();
        assert!(matches!(ids.take(1).await, Err(IdSequenceError::CorruptCounter { .. })));
        assert!(matches!(ids.reserve(1, MINUTE).await, Err(IdSequenceError::CorruptCounter { .. })));
        assert!(matches!(ids.describe().await, Err(IdSequenceError::CorruptCounter { .. })));
    });
}

#[test]
fn audit_finds_a_counter_that_was_set_back() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let ids = client.ids("order").start_at(100);
        ids.take(10).await.unwrap();
        client.kv().put("\0ids\0next\0order\0", "105").await.unwrap();
        assert!(matches!(ids.audit().await, Err(IdSequenceError::AllocatedTwice { from: 105, .. })));
    });
}

#[test]
fn text_form_of_a_reservation_has_its_last_id() {
    let reservation = IdReservation { range: 42..44, claim: LeaseId(4711) };
    assert_eq!(reservation.to_string(), "42-43/4711");
    assert_eq!("42-43/4711".parse::<IdReservation>().unwrap(), reservation);
    for invalid in ["42", "42-43", "43-42/1", "a-b/c", "0-18446744073709551615/1"] {
        assert!(matches!(invalid.parse::<IdReservation>(), Err(IdSequenceError::InvalidReservation)));
    }
}

fn poll_once<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn allocator_serves_new_callers_at_once_and_reserves_an_id_for_each_waiter() {
    simulate(1, 1, async |cluster| {
        let allocator = cluster.client().await.unwrap().ids("order").allocator(10);
        let mut first = Box::pin(allocator.next());
        let mut cancelled = Box::pin(allocator.next());
        let mut waiter = Box::pin(allocator.next());
        for call in [&mut first, &mut cancelled, &mut waiter] {
            assert!(poll_once(call.as_mut()).is_pending());
        }
        drop(cancelled);
        assert_eq!(first.await.unwrap(), 1);

        for id in 2..10 {
            assert_eq!(poll_once(pin!(allocator.next())).map(Result::unwrap), Poll::Ready(id));
        }
        assert!(poll_once(pin!(allocator.next())).is_pending());
        assert_eq!(waiter.await.unwrap(), 10);
        assert_eq!(allocator.next().await.unwrap(), 11);
    });
}

#[test]
fn modify_has_no_conflicts_among_the_callers_of_one_client() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let attempts = Arc::new(AtomicU64::new(0));
        let mut callers = JoinSet::new();
        for _ in 0..50 {
            let kv = client.kv();
            let attempts = Arc::clone(&attempts);
            callers.spawn(async move {
                let modified = kv.modify("tally", |old| {
                    attempts.fetch_add(1, Ordering::Relaxed);
                    Ok::<_, KvError>([old.unwrap_or_default(), b"x"].concat())
                });
                modified.await.unwrap();
            });
        }
        callers.join_all().await;

        assert_eq!(attempts.load(Ordering::Relaxed), 50);
        assert_eq!(client.kv().get("tally").await.unwrap().unwrap().value.unwrap(), "x".repeat(50));
    });
}

#[test]
fn modify_reuses_the_previous_value_but_neither_writes_nor_fails_if_it_is_outdated() {
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        for (key, rejects_outdated) in [("accepting", false), ("rejecting", true)] {
            let mut seen = Vec::new();
            let mut first = Box::pin(kv.modify(key, |_| Ok::<_, KvError>("first")));
            let mut second = Box::pin(kv.modify(key, |old| {
                let old = String::from_utf8(old.unwrap().to_vec()).unwrap();
                seen.push(old.clone());
                if rejects_outdated && old == "first" {
                    return Err(KvError::NoSuchKey { key: key.into() });
                }
                Ok(format!("{old}, second"))
            }));
            assert!(poll_once(first.as_mut()).is_pending());
            assert!(poll_once(second.as_mut()).is_pending());
            first.await.unwrap();
            kv.put(key, "other").await.unwrap();
            second.await.unwrap();

            assert_eq!(seen, ["first", "other"]);
            assert_eq!(kv.get(key).await.unwrap().unwrap().value.unwrap(), "other, second");
        }
    });
}
