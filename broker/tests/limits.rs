//! What the state can hold only so many of: lists have pages, and whatever was made can be removed, also at the limit.

use std::time::Duration;

use bytes::Bytes;
use sequor_client::protocol::limits::GUARDS_MAX;
use sequor_client::protocol::{BrokerId, Limited, ListLeases, ProducerId, Refusal, Scope, Usage};
use sequor_client::{AppendError, Client, KvError, Step, Transaction, core::Failure};

use crate::one_cluster::run;

fn scope(number: usize) -> Scope {
    Scope::Prefix(format!("{:0>200}/", number).into())
}

async fn guard(
    client: &Client,
    lease: ProducerId,
    numbers: impl Iterator<Item = usize>,
) -> Result<(), KvError> {
    let guards = numbers.map(|number| Step::Guard { scope: scope(number), lease });
    let transaction = guards.fold(Transaction::new().then(Step::put("a", "")), Transaction::then);
    client.kv().transact(transaction).await.map(drop)
}

async fn usage_of(client: &Client, of: Limited) -> Usage {
    let health = client.status(BrokerId(1), Duration::from_secs(10)).await.unwrap().health;
    health.usage.into_iter().find(|usage| usage.of == of).unwrap()
}

#[test]
fn a_guard_can_be_removed_when_there_are_as_many_as_there_can_be() {
    run(1, |_cluster, client| async move {
        let lease = client.grant(Duration::from_secs(60)).await.unwrap();
        for from in (0..GUARDS_MAX).step_by(128) {
            if from + 128 == GUARDS_MAX {
                guard(&client, lease, from..=GUARDS_MAX).await.expect_err("together they are one too many");
            }
            guard(&client, lease, from..from + 128).await.unwrap();
        }
        let limit = GUARDS_MAX as u64;
        assert_eq!(
            usage_of(&client, Limited::Guards).await,
            Usage { of: Limited::Guards, client: None, count: limit, limit }
        );
        let refused = guard(&client, lease, GUARDS_MAX..=GUARDS_MAX).await.unwrap_err();
        let KvError::Write(AppendError::Failed(Failure::Refused(refused))) = refused else {
            panic!("{refused:?}")
        };
        assert_eq!(refused, Refusal::TooMany { of: Limited::Guards, limit });
        assert!(refused.to_string().contains("sequor guard remove"), "{refused}");

        // All of them together are far larger than an answer can be.
        let all: Vec<_> = client.guards().await.unwrap().into_iter().map(|guard| guard.scope).collect();
        assert_eq!(all, (0..GUARDS_MAX).map(scope).collect::<Vec<_>>());
        assert!(client.unguard(scope(7)).await.unwrap());
        assert!(!client.unguard(scope(7)).await.unwrap(), "it is gone");
        guard(&client, lease, GUARDS_MAX..=GUARDS_MAX).await.unwrap();
    });
}

#[test]
fn the_keys_of_a_lease_come_in_pages() {
    run(1, |_cluster, client| async move {
        let lease = client.grant(Duration::from_secs(60)).await.unwrap();
        let key = |number| Bytes::from(format!("{number:0>80}"));
        let keys: Vec<_> = (0..2500).map(key).collect();
        let puts = keys.iter().map(|key| Step::put(key.clone(), "").with_lease(lease));
        client.kv().transact(puts.fold(Transaction::new(), Transaction::then)).await.unwrap();
        let (mut found, mut from) = (Vec::new(), Some(Bytes::new()));
        while let Some(next) = from {
            let page = client.call(ListLeases::one(lease, next)).await.unwrap().only(lease).unwrap();
            assert!(!page.keys.is_empty());
            found.extend(page.keys);
            from = page.next;
        }
        assert_eq!(found, keys);
        assert_eq!(usage_of(&client, Limited::Leases).await.count, 1, "a session that writes is no lease");
    });
}
