//! The client library rejects calls that would lose, skip or repeat records or work, or that would have no effect.

use std::{convert::Infallible, num::NonZeroU32, time::Duration};

use sequor_client::{
    AclError, AppendOnceError, CallError, Client, ConnectError, ConsumerError, KeyRange, KvError, LockError,
    Op, RangeQuery, Record, Transaction, UnprocessedPolicy,
    protocol::{
        AclRule, BrokerId, ChangeMemberRequest, FenceScope, InvalidRequestPart, MemberChange, Offset,
        QuotaKind, Rejection, Sequence, batch::BatchBuilder, limits::BATCH_BYTES_MAX,
    },
};
use sequor_jobs::{HostIdentity, JobsExt, RebootLockError, TaskError};
use sequor_sim::simulate;

use crate::record_helpers::{append, open_producer};

const TTL: Duration = Duration::from_secs(10);

/// Asserts that a result is an error that matches the pattern.
macro_rules! assert_fails {
    ($result:expr, $($pattern:tt)+) => {{
        let error = $result.map(drop).unwrap_err();
        assert!(matches!(&error, $($pattern)+), "{error:?}");
    }};
}

fn with_client(test: impl AsyncFnOnce(Client)) {
    simulate(1, 1, async |cluster| test(cluster.client().await.unwrap()).await);
}

fn records<const N: usize>(values: [&'static str; N]) -> [Record; N] {
    values.map(Record::new)
}

/// Appends five records, of which the group `g` processes two.
async fn create_lagging_group(client: &Client) {
    client.append_once("p", records(["a", "b", "c", "d", "e"])).await.unwrap();
    let mut member = client.consumer("g").join().await.unwrap();
    for _ in 0..2 {
        let record = member.recv().await.unwrap();
        member.commit(&record).await.unwrap();
    }
    member.leave().await.unwrap();
}

#[test]
fn seek_outside_the_log_is_rejected() {
    with_client(async |client| {
        create_lagging_group(&client).await;
        client.cluster().trim_log(Offset(1)).await.unwrap();
        for outside in [0, 6] {
            assert_fails!(
                client.groups().seek("g", Offset(outside)).await,
                ConsumerError::Call(CallError::Rejected(Rejection::OffsetOutOfRange { .. }))
            );
        }

        assert_eq!(client.groups().list().await.unwrap().items[0].position, Offset(2));
        for inside in [1, 5] {
            assert!(client.groups().seek("g", Offset(inside)).await.unwrap());
        }
    });
}

#[test]
fn trim_deletes_unprocessed_records_only_on_request() {
    with_client(async |client| {
        create_lagging_group(&client).await;
        assert_eq!(
            client.cluster().trim_log(Offset(5)).await.unwrap_err().to_string(),
            "nothing was trimmed: the consumer group g has not processed 3 records, starting at offset 2"
        );
        assert_eq!(client.end().await.unwrap().first, Offset(0));

        for (policy, first) in [(UnprocessedPolicy::Keep, 2), (UnprocessedPolicy::Delete, 4)] {
            let trimmed = client.cluster().trim_log_with(Offset(4), policy).await.unwrap();
            assert_eq!((trimmed.first, trimmed.unprocessed.len()), (Offset(first), 1));
        }

        assert_eq!(
            client.cluster().trim_log(Offset(4)).await.unwrap(),
            Offset(4),
            "lost records do not block a trim"
        );
    });
}

#[test]
fn empty_group_name_is_rejected() {
    with_client(async |client| {
        assert_fails!(client.consumer("").join().await, ConsumerError::InvalidName);
        assert_fails!(
            client.consumer("").join_partitioned(NonZeroU32::MIN).await,
            ConsumerError::InvalidName
        );
        client.consumer("g".repeat(246)).join().await.unwrap();
    });
}

#[test]
fn append_once_rejects_a_producer_with_aborted_sequence_numbers() {
    with_client(async |client| {
        let state = open_producer(&client).await.initial_state().clone();
        client.producers().resolve(state.id, state.epoch, Sequence(0), true).await.unwrap();
        append(&open_producer(&client).await, "b").await;
        assert_fails!(
            client.append_once("p", records(["a", "b", "c"])).await,
            AppendOnceError::Aborted { indexes, .. } if *indexes == (0..1)
        );
    });
}

#[test]
fn append_once_detects_a_change_before_the_last_record_even_after_a_trim() {
    with_client(async |client| {
        let producer = open_producer(&client).await;
        let mut batch = BatchBuilder::with_limits(3, BATCH_BYTES_MAX);
        records(["a", "b", "c"]).iter().try_for_each(|record| batch.push(record)).unwrap();
        producer.send_batch(batch).await.unwrap().await.unwrap();

        for first in [0, 3] {
            client.cluster().trim_log(Offset(first)).await.unwrap();
            assert_fails!(
                client.append_once("p", records(["A", "b", "c", "d"])).await,
                AppendOnceError::Changed { indexes, .. } if *indexes == (0..3)
            );
        }
        assert_eq!(append(&producer, "d").await, 3, "the rejected calls wrote nothing, and fenced no writer");
    });
}

#[test]
fn append_once_rejects_a_producer_that_wrote_a_transaction() {
    with_client(async |client| {
        open_producer(&client).await.transact(Transaction::new().then(Op::put("k", "v"))).await.unwrap();
        assert_fails!(client.append_once("p", records(["a", "b"])).await, AppendOnceError::Aborted { .. });
    });
}

#[test]
fn reserved_lock_names_are_rejected() {
    with_client(async |client| {
        for name in ["@group/g", "@example.billing/eu"] {
            assert_fails!(client.lock(name).acquire().await, LockError::ReservedName(_));
        }
        client.lock("@example.billing/eu").allow_reserved_name().acquire().await.unwrap();
    });
}

#[test]
fn invalid_slots_and_fences_are_rejected() {
    with_client(async |client| {
        for slots in [0, 10_001] {
            assert_fails!(client.lock("l").slots(slots).acquire().await, LockError::InvalidSlots);
        }
        let fenced = |prefix: &'static str| client.lock("l").fence(FenceScope::Prefix(prefix.into()));
        assert_fails!(fenced("a/").slots(2).acquire().await, LockError::FencedSemaphore);
        assert_fails!(fenced("").acquire().await, LockError::EmptyFencePrefix);
        assert!(client.fences().list().await.unwrap().is_empty());
    });
}

#[test]
fn reboot_lock_needs_a_fleet_and_a_slot() {
    with_client(async |client| {
        let host = HostIdentity { name: "web-1".into(), id: String::new() };
        let acquire =
            async |fleet: &str, slots| client.reboot_lock(fleet).acquire(&host, slots, Some(TTL)).await;
        assert_fails!(acquire("web", 0).await, RebootLockError::Lock(LockError::InvalidSlots));
        assert_fails!(acquire("", 1).await, RebootLockError::Lock(LockError::InvalidName));
    });
}

#[test]
fn once_inside_its_own_work_is_rejected() {
    with_client(async |client| {
        let outer = client.once("outer");
        let inner = client.once("inner");
        let innermost = client.once("outer");
        let inner_work = |_| async {
            assert_fails!(innermost.run(|_| async { Ok::<_, Infallible>("") }).await, TaskError::Nested(_));
            Ok::<_, Infallible>("done")
        };
        let outer_work = |_| async { inner.run(inner_work).await.map(|done| done.result.unwrap()) };
        assert_eq!(outer.run(outer_work).await.unwrap().result.unwrap(), "done");
    });
}

#[test]
fn only_delete_all_deletes_all_keys() {
    with_client(async |client| {
        let kv = client.kv();
        kv.put("a", "").await.unwrap();
        assert_fails!(kv.delete(KeyRange::prefix("")).await, KvError::EmptyPrefix);
        assert_eq!(kv.delete_all().await.unwrap(), 1);
    });
}

#[test]
fn range_with_an_empty_start_excludes_the_reserved_keys() {
    with_client(async |client| {
        let kv = client.kv();
        let _lock = client.lock("l").acquire().await.unwrap();
        kv.put("a", "").await.unwrap();
        for keys in [KeyRange::between("", "z"), KeyRange::starting_at("")] {
            assert_eq!(kv.all(RangeQuery::new(keys)).await.unwrap().page.items.len(), 1);
        }
    });
}

#[test]
fn acl_changes_that_would_not_take_effect_are_rejected() {
    with_client(async |client| {
        let quota = |max| AclRule::Limit(QuotaKind::Leases, max);
        client.acls().grant("shop", &[quota(5), quota(5)]).await.unwrap();
        assert_fails!(client.acls().grant("shop", &[quota(0)]).await, AclError::InvalidRule(_));
        assert_fails!(
            client.acls().grant("shop", &[quota(1), quota(2)]).await,
            AclError::ConflictingQuotas(..)
        );
        assert_fails!(
            client.acls().grant("shop", &[AclRule::Write("a/*".into())]).await,
            AclError::WildcardInKeyPrefix(_)
        );
        assert_fails!(client.acls().grant("shop ", &[AclRule::ReadLog]).await, AclError::InvalidClient);
        assert_fails!(client.acls().grant("admin", &[quota(1)]).await, AclError::Administrator);
        assert_fails!(client.acls().revoke("admin", &[AclRule::Admin]).await, AclError::Administrator);
        assert_fails!(
            client.acls().revoke("shop", &[quota(5), AclRule::ReadLog]).await,
            AclError::NoSuchRule { rule: AclRule::ReadLog, .. }
        );
        client.acls().revoke("shop", &[]).await.unwrap();
        assert_eq!(client.acls().list().await.unwrap().items, [("shop".to_owned(), vec![quota(5)])]);
    });
}

#[test]
fn member_address_without_a_valid_host_and_port_is_rejected() {
    with_client(async |client| {
        for address in ["db1", "db 1:7400", "10.0.0.256:7400"] {
            let change = MemberChange::SetAddress { address: address.into() };
            assert_fails!(
                client.call(ChangeMemberRequest { member: BrokerId(1), change }).await,
                CallError::Rejected(Rejection::Malformed { what: InvalidRequestPart::Member })
            );
        }
    });
}

#[test]
fn request_timeout_out_of_range_is_rejected_by_connect_and_clamped_by_a_producer() {
    with_client(async |client| {
        for request_timeout in [Duration::ZERO, Duration::MAX] {
            let config = client.config().clone().with_request_timeout(request_timeout);
            assert_fails!(Client::connect(&config).await, ConnectError::InvalidTimeout(_));
        }
        let producer = client.producer("p").request_timeout(Duration::MAX).open().await.unwrap();
        assert_eq!(append(&producer, "a").await, 0);
    });
}
