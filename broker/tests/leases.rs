//! Leases, locks and guards as the library has them, on a cluster in this process.

use std::time::{Duration, Instant};

use bytes::Bytes;
use sequor_client::protocol::{
    Epoch, Instance, Lease, ListLeases, OpenSession, ProducerId, Purpose, Refusal, Scope, Token,
};
use sequor_client::{
    AppendError, CallError, Client, IdsError, KvError, LockError, Record, Reserved, Step, Transaction,
    core::Failure,
};
use tokio::time::timeout;

use crate::one_cluster::{connect, run};

const TTL: Duration = Duration::from_secs(2);

fn put(key: &'static str, lease: ProducerId) -> Transaction {
    Transaction::new().then(Step::put(key, "here").with_lease(lease))
}

async fn get(client: &Client, session: ProducerId) -> Lease {
    client.call(ListLeases::one(session, Bytes::new())).await.unwrap().only(session).unwrap()
}

/// Why somebody may not write.
fn refusal(error: KvError) -> Refusal {
    match error {
        KvError::Write(AppendError::Failed(Failure::Refused(refusal)))
        | KvError::Read(CallError::Refused(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

#[test]
fn refused_writes_leave_no_sessions_behind() {
    run(1, |_cluster, client| async move {
        let (kv, never) = (client.kv(), ProducerId(1_000_000));
        let sessions = async || {
            let all = ListLeases { from: ProducerId(0), limit: 1000, keys_from: Bytes::new(), keys: 1 };
            client.call(all).await.unwrap().leases.len()
        };
        let before = sessions().await;
        for _ in 0..20 {
            let (bad, good) = tokio::join!(kv.transact(put("a", never)), kv.put("b", "beside it"));
            assert_eq!(refusal(bad.unwrap_err()), Refusal::NoSuchLease { lease: never });
            good.unwrap();
        }
        assert!(sessions().await <= before + 1);
    });
}

#[test]
fn many_leases_of_a_client_live_and_one_that_is_revoked_does_not() {
    run(1, |cluster, client| async move {
        let mut leases = Vec::new();
        for _ in 0..200 {
            leases.push(client.lease(TTL).await.unwrap());
        }
        let revoked = leases.swap_remove(7);
        connect(&cluster).await.revoke(revoked.id()).await.unwrap();
        let begun = Instant::now();
        revoked.lost().await;
        assert!(begun.elapsed() < TTL, "its holder hears of it with the next renewal");
        // None lives that long by itself.
        assert!(timeout(2 * TTL, leases[0].lost()).await.is_err(), "it is kept alive");
        for lease in &leases {
            assert!(!lease.left().is_zero());
            get(&client, lease.id()).await;
        }
    });
}

#[test]
fn keys_end_with_their_lease_all_at_once() {
    run(1, |_cluster, client| async move {
        let kv = client.kv();
        let lease = client.lease(TTL).await.unwrap();
        for key in ["a", "b", "c"] {
            kv.transact(put(key, lease.id())).await.unwrap();
        }
        assert_eq!(kv.get("a").await.unwrap().unwrap().lease, Some(lease.id()));
        kv.put("b", "stays: it was put without the lease").await.unwrap();
        let known = get(&client, lease.id()).await;
        assert_eq!(known.keys, ["a", "c"]);
        let before = kv.revision().await.unwrap().0;
        let id = lease.id();
        assert!(client.retire(id, Epoch(1)).await.is_err(), "it has no name");
        lease.revoke().await.unwrap();
        assert_eq!(kv.revision().await.unwrap().0, before.plus(1), "in one revision");
        assert!(kv.get("a").await.unwrap().is_none() && kv.get("c").await.unwrap().is_none());
        assert!(kv.get("b").await.unwrap().is_some());
        client.revoke(id).await.expect("to repeat it is harmless");
        let gone = Refusal::NoSuchLease { lease: id };
        assert_eq!(refusal(kv.transact(put("d", id)).await.unwrap_err()), gone);
        let never = ProducerId(1_000_000);
        let error = client.revoke(never).await.unwrap_err();
        assert!(
            matches!(error, CallError::Refused(Refusal::NoSuchLease { lease }) if lease == never),
            "{error}"
        );
    });
}

#[test]
fn a_lease_lives_as_long_as_somebody_keeps_it_alive_also_without_a_leader() {
    run(3, |cluster, client| async move {
        let lease = client.lease(TTL).await.unwrap();
        client.kv().transact(put("a", lease.id())).await.unwrap();
        let leader = cluster.ready().await.unwrap();
        cluster.kill(leader).await.unwrap();
        // More than twice as long as it lives by itself.
        assert!(timeout(TTL * 5 / 2, lease.lost()).await.is_err(), "it is kept alive");
        assert!(client.kv().get("a").await.unwrap().is_some());
    });
}

#[test]
fn what_nobody_keeps_alive_ends_by_itself_and_not_before_its_time() {
    run(3, |_cluster, client| async move {
        let kv = client.kv();
        let begun = Instant::now();
        let ttl_ms = 700;
        let lease = client
            .call(OpenSession { instance: Instance([7; 16]), ttl_ms, purpose: Purpose::Lease, chosen: None })
            .await
            .unwrap()
            .id;
        kv.transact(put("a", lease)).await.unwrap();
        while kv.get("a").await.unwrap().is_some() {}
        assert!(begun.elapsed() >= Duration::from_millis(ttl_ms), "after {:?}", begun.elapsed());
    });
}

#[test]
fn one_has_the_lock_after_the_other_in_their_order() {
    run(3, |cluster, client| async move {
        let first = client.lock("l").value("first").acquire().await.unwrap();
        let (second, third) = (connect(&cluster).await, connect(&cluster).await);
        let why = second.lock("l").wait(Duration::ZERO).acquire().await.unwrap_err();
        assert!(matches!(&why, LockError::Held { holders } if holders[0].value == "first"), "{why}");
        assert_eq!(why.to_string(), "first has it");

        let waits = tokio::spawn(second.lock("l").acquire());
        let queue = async |length| {
            while client.claimants("l").await.unwrap().len() < length {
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
        // Nobody releases it: its lease ends it.
        drop(second);
        assert!(waits_longer.await.unwrap().unwrap().token() > token);
    });
}

#[test]
fn who_loses_his_place_in_the_queue_waits_again() {
    run(1, |cluster, client| async move {
        let held = client.lock("a").acquire().await.unwrap();
        let other = connect(&cluster).await;
        let waiting = tokio::spawn(async move { other.lock("a").ttl(TTL).value("waits").acquire().await });
        let lease = loop {
            let mut claimants = client.claimants("a").await.unwrap();
            if claimants.len() == 2 {
                break claimants.remove(1).lease;
            }
        };
        client.revoke(lease).await.unwrap();
        held.release().await.unwrap();
        assert!(waiting.await.unwrap().unwrap().token() > Token(0));
    });
}

#[test]
fn a_semaphore_has_so_many_places() {
    run(1, |_cluster, client| async move {
        let take = || client.lock("s").slots(2).wait(Duration::ZERO).acquire();
        let (one, two) = (take().await.unwrap(), take().await.unwrap());
        assert!(matches!(take().await, Err(LockError::Held { holders }) if holders.len() == 2));
        one.release().await.unwrap();
        let three = take().await.unwrap();
        assert!(three.token() > two.token());
    });
}

#[test]
fn who_says_another_number_of_slots_than_the_holders_is_refused() {
    run(1, |_cluster, client| async move {
        let take = |slots| client.lock("m").slots(slots).wait(Duration::from_secs(1)).acquire();
        for (own, others) in [(1, [2, 300]), (2, [1, 3])] {
            let held = take(own).await.unwrap();
            for other in others {
                let refused = take(other).await;
                assert!(matches!(refused, Err(LockError::Slots { slots }) if slots == own), "{refused:?}");
            }
            held.release().await.unwrap();
        }
        take(3).await.unwrap();
    });
}

#[test]
fn who_deletes_across_two_guards_needs_the_tokens_of_both() {
    run(1, |cluster, client| async move {
        let other = connect(&cluster).await;
        let _own = client.lock("a").guard(Scope::Prefix("a/".into())).acquire().await.unwrap();
        let scope = Scope::Prefix("b/".into());
        let foreign = other.lock("b").guard(scope.clone()).acquire().await.unwrap();
        foreign.kv().put("b/x", "1").await.unwrap();
        let refused = client.kv().delete(sequor_client::Keys::all()).await.unwrap_err();
        assert_eq!(refusal(refused), Refusal::Guarded { scope, token: foreign.token(), is_held: true });
        client.carry(foreign.token()).await.unwrap();
        assert_eq!(client.kv().delete(sequor_client::Keys::all()).await.unwrap(), 1);
    });
}

#[test]
fn an_interval_of_reserved_keys_is_in_no_scope() {
    run(1, |cluster, client| async move {
        let other = connect(&cluster).await;
        for scope in [Scope::Log, Scope::Prefix("".into())] {
            let _lock = client.lock(format!("{scope:?}")).guard(scope.clone()).acquire().await.unwrap();
            other.kv().put("\0own/1", "").await.unwrap();
            assert_eq!(other.kv().delete(sequor_client::Keys::prefix("\0own/")).await.unwrap(), 1, "{scope}");
            assert!(client.unguard(scope).await.unwrap());
        }
    });
}

#[test]
fn only_the_holder_writes_what_is_guarded() {
    run(1, |cluster, client| async move {
        let [prefix, p, q] =
            [Scope::Prefix("g/".into()), Scope::Producer("p".into()), Scope::Producer("q".into())];
        let holder = client.lock("l").guard(prefix).guard(p.clone()).guard(q.clone());
        let holder = holder.acquire().await.unwrap();
        let other = connect(&cluster).await;
        let (kv, others) = (client.kv(), other.kv());
        kv.put("g/a", "1").await.unwrap();
        let scope = Scope::Prefix("g/".into());
        let guarded = |is_held| Refusal::Guarded { scope: scope.clone(), token: holder.token(), is_held };
        assert_eq!(refusal(others.put("g/a", "2").await.unwrap_err()), guarded(true));
        assert_eq!(refusal(others.delete(sequor_client::Keys::all()).await.unwrap_err()), guarded(true));
        others.put("h", "free").await.unwrap();
        other.producer("p").open().await.expect_err("it would fence the holder's own producer");
        let producer = client.producer("p").open().await.unwrap();
        producer.append(Record::new("x")).await.unwrap();
        let writer = client.producer("q").open().await.unwrap();

        // Who is given the token may write, too.
        other.carry(holder.token()).await.unwrap();
        others.put("g/a", "2").await.unwrap();

        // When the lease is over, nobody may, until the next one has it.
        other.revoke(holder.lease().id()).await.unwrap();
        assert_eq!(refusal(kv.put("g/a", "3").await.unwrap_err()), guarded(false));
        let AppendError::Failed(Failure::Refused(Refusal::Guarded { is_held: false, .. })) =
            producer.append(Record::new("y")).await.unwrap_err()
        else {
            panic!("the producer is guarded, too")
        };
        let without_records = Transaction::new().then(Step::put("h", "under its name"));
        let refused = writer.transact(without_records).await.unwrap_err();
        assert!(
            matches!(refused, AppendError::Failed(Failure::Refused(Refusal::Guarded { is_held: false, .. }))),
            "a transaction is guarded by its producer's name, whatever it writes: {refused:?}"
        );
        let next = other.lock("l").guard(scope.clone()).acquire().await.unwrap();
        others.put("g/a", "4").await.unwrap();
        let now_guarded = Refusal::Guarded { scope: scope.clone(), token: next.token(), is_held: true };
        assert_eq!(refusal(kv.put("g/a", "5").await.unwrap_err()), now_guarded);
        let [late] = &other.superseded("l").await.unwrap()[..] else { panic!("one has tried too late") };
        assert_eq!((late.claimant.token, &late.scope), (Some(holder.token()), &scope));
        assert!(other.superseded("m").await.unwrap().is_empty());
        let guards = client.guards().await.unwrap();
        let held: Vec<_> = guards.iter().map(|guard| (guard.scope.clone(), guard.is_held)).collect();
        assert_eq!(held, [(scope, true), (p, false), (q, false)]);

        let overlapping = other.lock("m").guard(Scope::Log).acquire().await.unwrap_err();
        let LockError::Kv(overlapping) = overlapping else { panic!("{overlapping}") };
        assert!(matches!(refusal(overlapping), Refusal::GuardOverlaps { .. }));
        assert!(client.holders("m").await.unwrap().is_empty(), "it was not taken either");
    });
}

#[test]
fn transaction_of_a_lost_lock_is_not_applied() {
    run(1, |_cluster, client| async move {
        let first = client.lock("l").acquire().await.unwrap();
        let stale = first.transaction().then(Step::put("a", "b"));
        client.revoke(first.lease().id()).await.unwrap();
        assert!(client.kv().transact(stale).await.unwrap().unmet.is_some(), "it does not hold any more");
    });
}

#[test]
fn an_election_can_be_observed() {
    run(3, |cluster, client| async move {
        let mut observer = connect(&cluster).await.observe("e").await.unwrap();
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
fn nobody_gets_a_number_twice_and_none_is_missing_in_the_end() {
    run(3, |cluster, client| async move {
        let takers = (0..4).map(|_| async {
            let ids = connect(&cluster).await.ids("n");
            let mut taken = Vec::new();
            for count in 1..=20 {
                taken.extend(ids.take(count).await.unwrap());
            }
            taken
        });
        let kill = async {
            let leader = cluster.ready().await.unwrap();
            cluster.kill(leader).await.unwrap();
            cluster.restart(leader).await.unwrap();
        };
        let mut takers = takers.map(Box::pin).collect::<Vec<_>>();
        let [a, b, c, d] = &mut takers[..] else { unreachable!("there are four") };
        let (a, b, c, d, ()) = tokio::join!(a, b, c, d, kill);
        let mut all = [a, b, c, d].concat();
        all.sort_unstable();
        assert_eq!(all, (0..4 * 210).collect::<Vec<_>>());

        let ids = client.ids("dense");
        let minute = Duration::from_secs(60);
        let (one, two) = (ids.reserve(5, minute).await.unwrap(), ids.reserve(5, minute).await.unwrap());
        assert_eq!((one.range.clone(), two.range.clone()), (0..5, 5..10));
        ids.confirm(&two).await.unwrap();
        client.revoke(two.claim).await.unwrap();
        ids.confirm(&two).await.expect("to repeat it is harmless, also when its time is over");
        let wrong = Reserved { range: two.range.start..two.range.end + 1, claim: two.claim };
        assert!(matches!(ids.confirm(&wrong).await, Err(IdsError::Gone)), "this was never reserved");
        let other = client.ids("other").confirm(&one).await;
        assert!(matches!(other, Err(IdsError::Gone)), "another name has other numbers");
        ids.give_back(&one).await.unwrap();
        assert!(matches!(ids.confirm(&one).await, Err(IdsError::Gone)));
        let again = ids.reserve(2, minute).await.unwrap();
        assert_eq!(again.range, 0..2, "what was given back comes first");
        client.revoke(again.claim).await.unwrap();
        let tally = ids.tally().await.unwrap();
        assert_eq!((tally.next, tally.reserved.len(), &tally.free[..]), (10, 0, &[0..2, 2..5][..]));
        for expected in [0..2, 2..5, 10..13] {
            let next = ids.reserve(3, minute).await.unwrap();
            assert_eq!(next.range, expected);
            ids.confirm(&next).await.unwrap();
        }
        assert!(matches!(ids.confirm(&again).await, Err(IdsError::Gone)), "too late");

        let mut supply = client.ids("many").supply(1000);
        for expected in 0..5000 {
            assert_eq!(supply.next().await.unwrap(), expected);
        }
    });
}
