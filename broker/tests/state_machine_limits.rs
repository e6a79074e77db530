//! Limits of the state machine: lists are paginated, and every resource can be deleted even when its limit is reached.

use std::time::Duration;

use bytes::Bytes;
use sequor_client::{
    AppendError, Client, KvError, Op, Transaction,
    protocol::{
        BrokerId, FenceScope, LeaseId, LimitedResourceKind, ListLeasesRequest, Rejection, ResourceUsage,
        limits::FENCES_MAX,
    },
};

use crate::harness::with_cluster;

fn scope(number: usize) -> FenceScope {
    FenceScope::Prefix(format!("{:0>200}/", number).into())
}

async fn set_fences(
    client: &Client,
    lease: LeaseId,
    numbers: impl Iterator<Item = usize>,
) -> Result<(), KvError> {
    let fence_ops = numbers.map(|number| Op::Fence { scope: scope(number), lease });
    let transaction = fence_ops.fold(Transaction::new().then(Op::put("a", "")), Transaction::then);
    client.kv().transact(transaction).await.map(drop)
}

async fn usage_of(client: &Client, of: LimitedResourceKind) -> ResourceUsage {
    let health = client.cluster().status(BrokerId(1), Duration::from_secs(10)).await.unwrap().health;
    health.usage.into_iter().find(|usage| usage.of == of).unwrap()
}

#[test]
fn fence_can_be_removed_at_the_fence_limit() {
    with_cluster(1, |_cluster, client| async move {
        let lease = client.leases().grant(Duration::from_secs(60)).await.unwrap();
        for from in (0..FENCES_MAX).step_by(128) {
            if from + 128 == FENCES_MAX {
                set_fences(&client, lease, from..=FENCES_MAX)
                    .await
                    .expect_err("together they are one too many");
            }
            set_fences(&client, lease, from..from + 128).await.unwrap();
        }
        let limit = FENCES_MAX as u64;
        assert_eq!(
            usage_of(&client, LimitedResourceKind::Fences).await,
            ResourceUsage { of: LimitedResourceKind::Fences, client: None, count: limit, limit }
        );
        let rejected = set_fences(&client, lease, FENCES_MAX..=FENCES_MAX).await.unwrap_err();
        let KvError::Write(AppendError::Rejected(rejected)) = rejected else { panic!("{rejected:?}") };
        assert_eq!(rejected, Rejection::TooMany { of: LimitedResourceKind::Fences, limit });
        assert!(rejected.to_string().contains("sequor fence remove"), "{rejected}");

        // The full list is far larger than one response.
        let all: Vec<_> =
            client.fences().list().await.unwrap().into_iter().map(|fence| fence.scope).collect();
        assert_eq!(all, (0..FENCES_MAX).map(scope).collect::<Vec<_>>());
        assert!(client.fences().remove(scope(7)).await.unwrap());
        assert!(!client.fences().remove(scope(7)).await.unwrap(), "it is gone");
        set_fences(&client, lease, FENCES_MAX..=FENCES_MAX).await.unwrap();
    });
}

#[test]
fn keys_of_a_lease_are_paginated() {
    with_cluster(1, |_cluster, client| async move {
        let lease = client.leases().grant(Duration::from_secs(60)).await.unwrap();
        let key = |number| Bytes::from(format!("{number:0>80}"));
        let keys: Vec<_> = (0..2500).map(key).collect();
        let puts = keys.iter().map(|key| Op::put(key.clone(), "").with_lease(lease));
        client.kv().transact(puts.fold(Transaction::new(), Transaction::then)).await.unwrap();

        let mut found = Vec::new();
        let mut from = Some(Bytes::new());
        while let Some(next) = from {
            let page = client
                .call(ListLeasesRequest::for_session(lease.into(), next))
                .await
                .unwrap()
                .into_lease_info(lease.into())
                .unwrap();
            assert!(!page.keys.is_empty());
            found.extend(page.keys);
            from = page.next;
        }

        assert_eq!(found, keys);
        assert_eq!(
            usage_of(&client, LimitedResourceKind::Leases).await.count,
            1,
            "a writer session does not count as a lease"
        );
    });
}
