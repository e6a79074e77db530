//! Tests one client with many locks. Exceeding a limit fails only the request that exceeds it.
//!
//! The tests run in virtual time, so that they do not depend on the speed of the machine.

use std::{convert::Infallible, time::Duration};

use futures_util::future::try_join_all;
use sequor_client::{
    CallError, Client, KeyRange, Lock, Op, RangeQuery, Record, Transaction, WatchEvent, WatchQuery,
    protocol::{
        FenceScope, InvalidRequestPart, Rejection, Token,
        limits::{TOKENS_MAX, UNSCOPED_TOKENS_MAX},
    },
};
use sequor_jobs::JobsExt;
use sequor_sim::{NetworkProfile, simulate};
use tokio::{
    sync::Barrier,
    time::{sleep, timeout},
};

const HOUR: Duration = Duration::from_secs(3600);

/// Acquires `count` locks concurrently. Lock `n` fences the keys `n/*`.
async fn fenced_locks(client: &Client, count: usize) -> Vec<Lock> {
    let lock = |n| client.lock(format!("{n}")).ttl(HOUR).fence(FenceScope::Prefix(format!("{n}/").into()));
    try_join_all((0..count).map(|n| lock(n).acquire())).await.unwrap()
}

fn is_too_large(rejection: Option<&Rejection>, field: InvalidRequestPart) -> bool {
    matches!(rejection, Some(Rejection::TooLarge { what, .. }) if *what == field)
}

#[test]
fn one_client_holds_10_000_locks_and_runs_1_000_once_calls_concurrently() {
    const TTL: Duration = Duration::from_secs(2);
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let locks = (0..10_000).map(|n| client.lock(format!("user/{n}")).ttl(TTL).acquire());
        let locks = try_join_all(locks).await.unwrap();
        let lost: Vec<_> = locks.iter().map(|lock| tokio::spawn(lock.lost())).collect();

        let all_running = std::sync::Arc::new(Barrier::new(1000));
        let work = |_| async move {
            all_running.wait().await;
            sleep(3 * TTL).await;
            Ok::<_, Infallible>("done")
        };
        let calls = (0..1000).map(|n| client.once(format!("order/{n}")).ttl(TTL).run(work.clone()));
        try_join_all(calls).await.unwrap();

        assert_eq!(lost.iter().filter(|lost| lost.is_finished()).count(), 0);
        assert_eq!(client.locks().holders_with_prefix("user/").await.unwrap().items.len(), locks.len());
    });
}

#[test]
fn many_sessions_are_renewed_together_also_after_a_leader_change() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producers = (0..200).map(|_| client.anonymous_producer(Duration::from_secs(6)).open());
        let producers = try_join_all(producers).await.unwrap();
        let before = client.stats().requests;
        cluster.kill_leader().await.unwrap();
        sleep(Duration::from_secs(20)).await;
        let requests = client.stats().requests - before;
        assert!(requests < 50, "{requests} requests for ten renewals of each session");
        try_join_all(producers.iter().map(|producer| producer.append(Record::new("alive")))).await.unwrap();
    });
}

#[test]
fn a_lease_that_is_too_short_for_the_network_does_not_end_the_other_leases() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let short = client.lease(Duration::from_millis(500)).await.unwrap();
        let long = client.lease(Duration::from_secs(30)).await.unwrap();
        let one_way = Duration::from_millis(400);
        cluster.set_network_profile(&NetworkProfile::default().delay(one_way..=one_way));
        short.lost().await;
        timeout(Duration::from_secs(120), long.lost()).await.expect_err("the long lease is renewed in time");
    });
}

#[test]
fn a_transaction_that_needs_too_many_fencing_tokens_fails_alone() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let locks = fenced_locks(&client, TOKENS_MAX + 1).await;
        let kv = client.kv();
        let put_in = |scopes| {
            let puts = (0..scopes).map(|n| Op::put(format!("{n}/key"), "value"));
            kv.transact(puts.fold(Transaction::new(), Transaction::then))
        };

        // The first write of a `Kv` has no session, and later ones have one.
        for _ in 0..2 {
            let (above, at) = tokio::join!(put_in(TOKENS_MAX + 1), put_in(TOKENS_MAX));
            let above = above.unwrap_err();
            assert!(is_too_large(above.rejection(), InvalidRequestPart::Tokens), "{above:?}");
            at.unwrap();
        }

        assert_eq!(kv.delete(KeyRange::between("10/", "12/")).await.unwrap(), 22);
        assert!(locks.iter().all(|lock| !lock.validity().remaining().is_zero()));
    });
}

#[test]
fn a_deposed_holder_of_many_locks_is_rejected_in_that_scope_only() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let other = cluster.client().await.unwrap();
        let locks = fenced_locks(&client, 100).await;
        let kv = client.kv();
        other.leases().revoke(locks[7].lease().id()).await.unwrap();
        let scope = FenceScope::Prefix("7/".into());
        let next = other.lock("7").fence(scope.clone()).acquire().await.unwrap();

        let rejected = kv.put("7/key", "stale").await.unwrap_err();
        assert_eq!(
            rejected.rejection(),
            Some(&Rejection::FencingTokenRequired { scope, token: next.token(), is_held: true })
        );
        kv.put("70/key", "fresh").await.unwrap();
        let notes = kv.all(RangeQuery::new(KeyRange::prefix("\0fence\0rejected-write\0"))).await.unwrap();
        assert_eq!(notes.page.items.len(), 1, "the other fencing tokens are not noted as superseded");
    });
}

#[test]
fn only_the_holder_retires_a_fenced_producer_by_its_id() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let other = cluster.client().await.unwrap();
        let lock = |n| client.lock(format!("{n}")).fence(FenceScope::Producer(format!("p{n}"))).acquire();
        let _locks = try_join_all((0..=TOKENS_MAX).map(lock)).await.unwrap();
        let producer = client.producer("p7").open().await.unwrap();
        producer.append(Record::new("x")).await.unwrap();

        let id = producer.initial_state().id;
        let epoch = producer.epoch();
        let rejected = other.producers().retire(id, epoch).await.unwrap_err();
        assert!(
            matches!(rejected, CallError::Rejected(Rejection::FencingTokenRequired { .. })),
            "{rejected:?}"
        );
        client.producers().retire(id, epoch).await.unwrap();
    });
}

#[test]
fn carrying_one_fencing_token_too_many_is_rejected_and_the_others_stay_valid() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let holder = cluster.client().await.unwrap();
        let locks = fenced_locks(&holder, UNSCOPED_TOKENS_MAX).await;
        try_join_all(locks.iter().map(|lock| client.add_fencing_token(lock.token()))).await.unwrap();
        let Err(CallError::Rejected(rejected)) = client.add_fencing_token(Token(u64::MAX)).await else {
            panic!("accepted")
        };
        assert!(is_too_large(Some(&rejected), InvalidRequestPart::UnscopedTokens), "{rejected:?}");
        let _own = client.lock("own").fence(FenceScope::Prefix("own/".into())).acquire().await.unwrap();
        let both = Transaction::new().then(Op::put("own/key", "")).then(Op::put("7/key", ""));
        client.kv().transact(both).await.unwrap();
    });
}

#[test]
fn first_write_of_a_handle_does_not_use_a_later_fencing_token() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let holder = cluster.client().await.unwrap();
        let locks = fenced_locks(&holder, 1).await;
        let kv = client.kv();
        let (early, carried) =
            tokio::join!(biased; kv.put("0/key", "early"), client.add_fencing_token(locks[0].token()));
        carried.unwrap();
        assert!(matches!(early.unwrap_err().rejection(), Some(Rejection::FencingTokenRequired { .. })));
        kv.put("0/key", "late").await.unwrap();
    });
}

/// A watch that searches the log reports its progress after every few MiB.
#[test]
fn a_watch_of_an_unchanged_key_catches_up_without_searching_the_log() {
    simulate(1, 1, async |cluster| {
        let kv = cluster.client().await.unwrap().kv();
        let written = kv.put("key", "value").await.unwrap();
        for _ in 0..10 {
            kv.put("other", vec![0; 512 << 10]).await.unwrap();
        }
        let (newest, _) = kv.revision().await.unwrap();
        let watch = |from| kv.watch(WatchQuery::new(KeyRange::one("key")).since(from));
        assert_eq!(watch(written.plus(1)).await.unwrap().recv().await.unwrap(), WatchEvent::Progress(newest));
        assert!(matches!(watch(written).await.unwrap().recv().await.unwrap(), WatchEvent::Changed(_)));
    });
}
