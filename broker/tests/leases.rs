//! Leases, locks and fences in the client library, in virtual time.

use std::time::Duration;

use bytes::Bytes;
use sequor_client::{
    AppendError, CallError, Client, IdReservation, IdSequenceError, KvError, LockError, Op, Record,
    Transaction,
    protocol::{
        Epoch, FenceScope, Instance, LeaseId, LeaseInfo, ListLeasesRequest, OpenSessionRequest, Rejection,
        SessionPurpose, Token,
    },
};
use sequor_sim::simulate;
use tokio::time::{Instant, timeout};

const TTL: Duration = Duration::from_secs(2);

fn put_with_lease(key: &'static str, lease: LeaseId) -> Transaction {
    Transaction::new().then(Op::put(key, "here").with_lease(lease))
}

async fn lease_info(client: &Client, session: LeaseId) -> LeaseInfo {
    client
        .call(ListLeasesRequest::for_session(session.into(), Bytes::new()))
        .await
        .unwrap()
        .into_lease_info(session.into())
        .unwrap()
}

/// Extracts the broker's rejection from an error.
fn rejection(error: KvError) -> Rejection {
    match error {
        KvError::Write(AppendError::Rejected(rejection)) | KvError::Read(CallError::Rejected(rejection)) => {
            rejection
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn rejected_writes_leave_no_sessions_behind() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let kv = client.kv();
        let unknown_lease = LeaseId(1_000_000);
        let sessions = async || {
            let all =
                ListLeasesRequest { from: LeaseId(0).into(), limit: 1000, keys_from: Bytes::new(), keys: 1 };
            client.call(all).await.unwrap().leases.len()
        };
        let before = sessions().await;

        for _ in 0..20 {
            let (bad, good) =
                tokio::join!(kv.transact(put_with_lease("a", unknown_lease)), kv.put("b", "beside it"));
            assert_eq!(rejection(bad.unwrap_err()), Rejection::NoSuchLease { lease: unknown_lease });
            good.unwrap();
        }
        assert!(sessions().await <= before + 1);
    });
}

#[test]
fn client_renews_many_leases_and_notices_a_revoked_one() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let mut leases = Vec::new();
        for _ in 0..200 {
            leases.push(client.lease(TTL).await.unwrap());
        }

        let revoked = leases.swap_remove(7);
        cluster.client().await.unwrap().leases().revoke(revoked.id()).await.unwrap();
        let started = Instant::now();
        revoked.lost().await;
        assert!(started.elapsed() < TTL, "the holder notices at the next renewal");

        // Wait for twice the TTL, which a lease survives only if it is renewed.
        assert!(timeout(2 * TTL, leases[0].lost()).await.is_err(), "it is kept alive");
        for lease in &leases {
            assert!(!lease.remaining().is_zero());
            lease_info(&client, lease.id()).await;
        }
    });
}

#[test]
fn revoking_a_lease_deletes_its_keys_atomically() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let kv = client.kv();
        let lease = client.lease(TTL).await.unwrap();
        for key in ["a", "b", "c"] {
            kv.transact(put_with_lease(key, lease.id())).await.unwrap();
        }
        assert_eq!(kv.get("a").await.unwrap().unwrap().lease, Some(lease.id()));

        kv.put("b", "stays: it was put without the lease").await.unwrap();
        let info = lease_info(&client, lease.id()).await;
        assert_eq!(info.keys, ["a", "c"]);

        let before = kv.revision().await.unwrap().0;
        let id = lease.id();
        assert!(
            client.producers().retire(id.into(), Epoch(1)).await.is_err(),
            "a lease has no name to retire"
        );

        lease.revoke().await.unwrap();
        assert_eq!(kv.revision().await.unwrap().0, before.plus(1), "in one revision");
        assert!(kv.get("a").await.unwrap().is_none() && kv.get("c").await.unwrap().is_none());
        assert!(kv.get("b").await.unwrap().is_some());

        client.leases().revoke(id).await.expect("revocation is idempotent");
        let gone = Rejection::NoSuchLease { lease: id };
        assert_eq!(rejection(kv.transact(put_with_lease("d", id)).await.unwrap_err()), gone);

        let unknown_lease = LeaseId(1_000_000);
        let error = client.leases().revoke(unknown_lease).await.unwrap_err();
        assert!(
            matches!(error, CallError::Rejected(Rejection::NoSuchLease { lease }) if lease == unknown_lease),
            "{error}"
        );
    });
}

#[test]
fn renewed_lease_survives_a_leader_change() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let lease = client.lease(TTL).await.unwrap();
        client.kv().transact(put_with_lease("a", lease.id())).await.unwrap();
        let leader = cluster.leader().await.unwrap();
        cluster.kill(leader).unwrap();
        // Wait for more than twice the TTL.
        assert!(timeout(TTL * 5 / 2, lease.lost()).await.is_err(), "it is kept alive");
        assert!(client.kv().get("a").await.unwrap().is_some());
    });
}

#[test]
fn unrenewed_lease_expires_but_not_before_its_ttl() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let kv = client.kv();
        let started = Instant::now();
        let ttl_ms = 700;
        let lease = client
            .call(OpenSessionRequest {
                instance: Instance([7; 16]),
                ttl_ms,
                purpose: SessionPurpose::Lease,
                requested_id: None,
            })
            .await
            .unwrap()
            .id;
        kv.transact(put_with_lease("a", lease.into())).await.unwrap();
        while kv.get("a").await.unwrap().is_some() {}
        assert!(started.elapsed() >= Duration::from_millis(ttl_ms), "after {:?}", started.elapsed());
    });
}

#[test]
fn waiters_acquire_a_lock_in_fifo_order() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let first = client.lock("l").value("first").acquire().await.unwrap();
        let second = cluster.client().await.unwrap();
        let third = cluster.client().await.unwrap();
        let error = second.lock("l").wait(Duration::ZERO).acquire().await.unwrap_err();
        assert!(matches!(&error, LockError::Held { holders } if holders[0].value == "first"), "{error}");
        assert_eq!(error.to_string(), "first holds it");

        let waits = tokio::spawn(second.lock("l").acquire());
        let queue = async |length| {
            while client.locks().entries("l").await.unwrap().len() < length {
                tokio::task::yield_now().await;
            }
        };
        queue(2).await;
        let waits_longer = tokio::spawn(third.lock("l").acquire());
        queue(3).await;
        let token = first.token();
        first.release().await.unwrap();
        let second = waits.await.unwrap().unwrap();
        assert!(second.token() > token && !waits_longer.is_finished());
        let token = second.token();
        // The lock is dropped without a release, so it ends with its lease.
        drop(second);
        assert!(waits_longer.await.unwrap().unwrap().token() > token);
    });
}

#[test]
fn waiter_whose_lease_is_revoked_requeues() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let held = client.lock("a").acquire().await.unwrap();
        let other = cluster.client().await.unwrap();
        let waiting = tokio::spawn(async move { other.lock("a").ttl(TTL).value("waits").acquire().await });
        let lease = loop {
            let mut entries = client.locks().entries("a").await.unwrap();
            if entries.len() == 2 {
                break entries.remove(1).lease;
            }
        };
        client.leases().revoke(lease).await.unwrap();
        held.release().await.unwrap();
        assert!(waiting.await.unwrap().unwrap().token() > Token(0));
    });
}

#[test]
fn semaphore_admits_as_many_holders_as_it_has_slots() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let take = || client.lock("s").slots(2).wait(Duration::ZERO).acquire();
        let one = take().await.unwrap();
        let two = take().await.unwrap();
        assert!(matches!(take().await, Err(LockError::Held { holders }) if holders.len() == 2));
        one.release().await.unwrap();
        let three = take().await.unwrap();
        assert!(three.token() > two.token());
    });
}

#[test]
fn acquire_with_a_different_slot_count_than_the_holders_is_rejected() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let take = |slots| client.lock("m").slots(slots).wait(Duration::from_secs(1)).acquire();
        for (own, others) in [(1, [2, 300]), (2, [1, 3])] {
            let held = take(own).await.unwrap();
            for other in others {
                let rejected = take(other).await;
                assert!(
                    matches!(rejected, Err(LockError::SlotsMismatch { slots }) if slots == own),
                    "{rejected:?}"
                );
            }
            held.release().await.unwrap();
        }
        take(3).await.unwrap();
    });
}

#[test]
fn delete_across_two_fences_needs_both_fencing_tokens() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let other = cluster.client().await.unwrap();
        let _own = client.lock("a").fence(FenceScope::Prefix("a/".into())).acquire().await.unwrap();
        let scope = FenceScope::Prefix("b/".into());
        let foreign = other.lock("b").fence(scope.clone()).acquire().await.unwrap();
        foreign.kv().put("b/x", "1").await.unwrap();

        let rejected = client.kv().delete_all().await.unwrap_err();
        assert_eq!(
            rejection(rejected),
            Rejection::FencingTokenRequired { scope, token: foreign.token(), is_held: true }
        );
        client.add_fencing_token(foreign.token()).await.unwrap();
        assert_eq!(client.kv().delete_all().await.unwrap(), 1);
    });
}

#[test]
fn range_of_reserved_keys_is_outside_every_fence() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let other = cluster.client().await.unwrap();
        for scope in [FenceScope::Log, FenceScope::Prefix("".into())] {
            let lock = client.lock(format!("{scope:?}"));
            let lock =
                if scope == FenceScope::Log { lock.fence(FenceScope::Log) } else { lock.fence_all_keys() };
            let _lock = lock.acquire().await.unwrap();
            other.kv().put("\0own/1", "").await.unwrap();
            assert_eq!(
                other.kv().delete(sequor_client::KeyRange::prefix("\0own/")).await.unwrap(),
                1,
                "{scope}"
            );
            assert!(client.fences().remove(scope).await.unwrap());
        }
    });
}

#[test]
fn only_the_lock_holder_can_write_to_a_fenced_scope() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let prefix = FenceScope::Prefix("g/".into());
        let p = FenceScope::Producer("p".into());
        let q = FenceScope::Producer("q".into());
        let holder = client.lock("l").fence(prefix).fence(p.clone()).fence(q.clone());
        let holder = holder.acquire().await.unwrap();
        let other = cluster.client().await.unwrap();
        let kv = client.kv();
        let others = other.kv();
        kv.put("g/a", "1").await.unwrap();
        let scope = FenceScope::Prefix("g/".into());
        let fenced = |is_held| Rejection::FencingTokenRequired {
            scope: scope.clone(),
            token: holder.token(),
            is_held,
        };
        assert_eq!(rejection(others.put("g/a", "2").await.unwrap_err()), fenced(true));
        assert_eq!(rejection(others.delete_all().await.unwrap_err()), fenced(true));
        others.put("h", "free").await.unwrap();
        other.producer("p").open().await.expect_err("it would fence the holder's own producer");
        let producer = client.producer("p").open().await.unwrap();
        producer.append(Record::new("x")).await.unwrap();
        let writer = client.producer("q").open().await.unwrap();

        // A client that is given the fencing token may write too.
        other.add_fencing_token(holder.token()).await.unwrap();
        others.put("g/a", "2").await.unwrap();

        // After the lease has ended, no client may write until the next holder acquires the lock.
        other.leases().revoke(holder.lease().id()).await.unwrap();
        assert_eq!(rejection(kv.put("g/a", "3").await.unwrap_err()), fenced(false));
        let AppendError::Fenced(Rejection::FencingTokenRequired { is_held: false, .. }) =
            producer.append(Record::new("y")).await.unwrap_err()
        else {
            panic!("the producer is fenced too")
        };
        let without_records = Transaction::new().then(Op::put("h", "under its name"));
        let rejected = writer.transact(without_records).await.unwrap_err();
        assert!(
            matches!(rejected, AppendError::Fenced(Rejection::FencingTokenRequired { is_held: false, .. })),
            "a transaction is fenced by its producer's name, whatever it writes: {rejected:?}"
        );
        let next = other.lock("l").fence(scope.clone()).acquire().await.unwrap();
        others.put("g/a", "4").await.unwrap();
        let fenced_by_next =
            Rejection::FencingTokenRequired { scope: scope.clone(), token: next.token(), is_held: true };
        assert_eq!(rejection(kv.put("g/a", "5").await.unwrap_err()), fenced_by_next);
        let [late] = &other.locks().stale_holders("l").await.unwrap()[..] else {
            panic!("expected one superseded holder")
        };
        assert_eq!((late.entry.token, &late.scope), (Some(holder.token()), &scope));
        assert!(other.locks().stale_holders("m").await.unwrap().is_empty());
        let fences = client.fences().list().await.unwrap();
        let held: Vec<_> = fences.iter().map(|guard| (guard.scope.clone(), guard.is_held)).collect();
        assert_eq!(held, [(scope, true), (p, false), (q, false)]);

        let overlapping = other.lock("m").fence(FenceScope::Log).acquire().await.unwrap_err();
        let LockError::Kv(overlapping) = overlapping else { panic!("{overlapping}") };
        assert!(matches!(rejection(overlapping), Rejection::FenceOverlaps { .. }));
        assert!(client.locks().holders("m").await.unwrap().is_empty(), "the lock was not acquired either");
    });
}

#[test]
fn transaction_of_a_lost_lock_is_not_applied() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let first = client.lock("l").acquire().await.unwrap();
        let stale = first.transaction().then(Op::put("a", "b"));
        client.leases().revoke(first.lease().id()).await.unwrap();
        assert!(
            client.kv().transact(stale).await.unwrap().failed_compare.is_some(),
            "the lock is no longer held"
        );
    });
}

#[test]
fn an_election_can_be_observed() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let mut observer = cluster.client().await.unwrap().locks().watch_holder("e").await.unwrap();
        assert_eq!(observer.next().await.unwrap(), None);
        let mut last = Token(0);
        for name in ["a", "b"] {
            let leader = client.lock("e").value(name).acquire().await.unwrap();
            let seen = observer.next().await.unwrap().unwrap();
            assert_eq!((&seen.value[..], seen.token), (name.as_bytes(), Some(leader.token())));
            assert!(leader.token() > last);
            last = leader.token();
            leader.release().await.unwrap();
            assert_eq!(observer.next().await.unwrap(), None);
        }
    });
}

#[test]
fn ids_are_unique_and_reserved_ids_are_gapless() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let takers = (0..4).map(|_| async {
            let ids = cluster.client().await.unwrap().ids("n");
            let mut taken = Vec::new();
            for count in 1..=20 {
                taken.extend(ids.take(count).await.unwrap());
            }
            taken
        });
        let kill = async {
            let leader = cluster.leader().await.unwrap();
            cluster.kill(leader).unwrap();
            cluster.restart(leader).unwrap();
        };
        let mut takers = takers.map(Box::pin).collect::<Vec<_>>();
        let [a, b, c, d] = &mut takers[..] else { unreachable!("there are four") };
        let (a, b, c, d, ()) = tokio::join!(a, b, c, d, kill);
        let mut all = [a, b, c, d].concat();
        all.sort_unstable();
        assert_eq!(all, (1..=4 * 210).collect::<Vec<_>>());

        let ids = client.ids("dense");
        let minute = Duration::from_secs(60);
        let one = ids.reserve(5, minute).await.unwrap();
        let two = ids.reserve(5, minute).await.unwrap();
        assert_eq!((one.range.clone(), two.range.clone()), (1..6, 6..11));
        ids.confirm(&two).await.unwrap();
        client.leases().revoke(two.claim).await.unwrap();
        ids.confirm(&two).await.expect("confirming is idempotent, even after the reservation has ended");
        let wrong = IdReservation { range: two.range.start..two.range.end + 1, claim: two.claim };
        assert!(
            matches!(ids.confirm(&wrong).await, Err(IdSequenceError::NotReserved)),
            "this was never reserved"
        );
        let other = client.ids("other").confirm(&one).await;
        assert!(matches!(other, Err(IdSequenceError::NotReserved)), "another name has its own ids");
        ids.release(&one).await.unwrap();
        assert!(matches!(ids.confirm(&one).await, Err(IdSequenceError::NotReserved)));
        let again = ids.reserve(2, minute).await.unwrap();
        assert_eq!(again.range, 1..3, "returned ids are reused first");
        client.leases().revoke(again.claim).await.unwrap();
        let stats = ids.describe().await.unwrap();
        assert_eq!((stats.info.next, stats.reserved.len(), &stats.free[..]), (11, 0, &[1..3, 3..6][..]));
        for expected in [1..3, 3..6, 11..14] {
            let next = ids.reserve(3, minute).await.unwrap();
            assert_eq!(next.range, expected);
            ids.confirm(&next).await.unwrap();
        }
        assert!(matches!(ids.confirm(&again).await, Err(IdSequenceError::NotReserved)), "too late");

        let allocator = client.ids("many").allocator(1000);
        for expected in 1..=5000 {
            assert_eq!(allocator.next().await.unwrap(), expected);
        }
    });
}
