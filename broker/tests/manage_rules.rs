//! Using an object is separate from managing it, and the audit log records each managed change.

use std::time::Duration;

use sequor_client::{
    Client, ConsumerGroupState, FenceScope, IdSequenceOptions, KeyRange, Op, Transaction,
    protocol::{
        Response,
        stored::{StoredValue as _, kinds},
    },
};
use sequor_jobs::{Schedule, ScheduleClient, chunked_value};

use crate::{
    access_control::txn_request,
    harness::with_cluster,
    manual_cluster::ManualCluster,
    principals::{assert_needs, audited_changes, connect_as, grant},
};

#[test]
fn user_of_a_sequence_creates_it_but_does_not_change_it() {
    with_cluster(1, |cluster, admin| async move {
        let app = connect_as(&cluster, &admin, "app", "ids n").await;
        let ids = app.ids("n");
        assert_eq!(app.ids("n").start_at(100).take(1).await.unwrap(), 100..101);
        assert_needs(app.ids("n").start_at(900).take(1).await, "manage ids n");
        assert_needs(ids.alter(IdSequenceOptions::default().max(200)).await, "manage ids n");
        assert_needs(ids.delete().await, "manage ids n");

        // The first use of a deleted sequence creates it again.
        admin.ids("n").delete().await.unwrap();
        assert_eq!(ids.take(1).await.unwrap(), 101..102);

        grant(&admin, "app", "manage ids n").await;
        assert_eq!(app.ids("n").start_at(900).take(1).await.unwrap(), 900..901);
        ids.alter(IdSequenceOptions::default().start(950)).await.unwrap();
        let expected = ["created", "changed", "changed"].map(|event| format!("definition {event}: ids n"));
        assert_eq!(audited_changes(&admin, "app").await, expected);
    });
}

#[test]
fn member_of_a_group_does_not_delete_it() {
    with_cluster(1, |cluster, admin| async move {
        let app = connect_as(&cluster, &admin, "app", "group g, read log").await;
        let _member = app.consumer("g").join().await.unwrap();
        let key = kinds::GROUP_OFFSET.key("g");
        let stored = app.kv().get(key.clone()).await.unwrap().unwrap().value.unwrap();
        let lease = app.leases().grant(Duration::from_secs(60)).await.unwrap();

        assert_needs(app.groups().delete("g").await, "manage group g");
        for op in [Op::delete(KeyRange::One(key.clone())), Op::put(key, stored).with_lease(lease)] {
            assert_needs(app.kv().transact(Transaction::new().then(op)).await, "manage group g");
        }
        assert_eq!(admin.fences().list().await.unwrap().len(), 1, "the member keeps its fence");

        let operator = connect_as(&cluster, &admin, "operator", "manage group g").await;
        assert!(operator.groups().delete("g").await.unwrap());
        assert_eq!(audited_changes(&admin, "operator").await.last().unwrap(), "group deleted: g");
        assert!(admin.fences().list().await.unwrap().is_empty());

        // The same holds for the fence of a member that has not opened its producer yet.
        let group = ConsumerGroupState { name: "g".into(), ..ConsumerGroupState::default() };
        let fence = Op::Fence { scope: FenceScope::Producer(group.output_producer_name()), lease };
        let create = Transaction::new().then(Op::put(group.storage_key(), group.encode())).then(fence);
        app.kv().transact(create).await.unwrap();
        assert_needs(app.groups().delete("g").await, "manage group g");
        assert_eq!(admin.fences().list().await.unwrap().len(), 1);
        assert!(operator.groups().delete("g").await.unwrap());
        assert!(admin.fences().list().await.unwrap().is_empty());
    });
}

#[test]
fn user_of_a_schedule_does_not_define_it() {
    with_cluster(1, |cluster, admin| async move {
        let worker = ScheduleClient::new(&connect_as(&cluster, &admin, "worker", "cron *").await);
        let owner = ScheduleClient::new(&connect_as(&cluster, &admin, "owner", "manage cron a").await);
        let schedule = || Schedule::new("@daily", ["true"]);
        let now_ms = admin.time_ms().await.unwrap();
        owner.add("a", schedule(), now_ms).await.unwrap();

        assert_needs(worker.add("b", schedule(), now_ms).await, "manage cron b");
        assert_needs(worker.replace("a", schedule(), now_ms).await, "manage cron a");
        assert_needs(worker.pause("a").await, "manage cron a");
        assert_needs(worker.remove("a").await, "manage cron a");
        owner.remove("a").await.unwrap();
        let expected = ["definition created: cron a", "definition deleted: cron a"];
        assert_eq!(audited_changes(&admin, "owner").await, expected);
    });
}

/// Writes a migration script as `Migrator::publish` does. If `is_complete` is false, writes only its chunks.
async fn publish(client: &Client, script: &[u8], is_complete: bool) -> Result<(), sequor_client::KvError> {
    let kv = client.kv();
    let key = kinds::MIGRATION_SCRIPT.key_with_suffix("shop", format!("{:020}", 0));
    let ops = chunked_value::write_chunks(&kv, &Transaction::new(), &key, script).await?.unwrap();
    if is_complete {
        kv.transact(ops.into_iter().fold(Transaction::new(), Transaction::then)).await?;
    }
    Ok(())
}

#[test]
fn user_of_a_migration_set_publishes_scripts_but_does_not_replace_them() {
    with_cluster(1, |cluster, admin| async move {
        let staging = connect_as(&cluster, &admin, "staging", "migrate shop").await;
        let [first, second] = [1, 2].map(|byte| vec![byte; 300_000]);
        for (script, is_complete) in [(&first, false), (&second, false), (&second, true)] {
            publish(&staging, script, is_complete).await.unwrap();
        }

        for script in [&first[..], b"DROP TABLE orders"] {
            assert_needs(publish(&staging, script, true).await, "manage migrate shop");
        }
        let scripts = kinds::MIGRATION_SCRIPT.range_for_name("shop");
        assert_needs(staging.kv().delete(scripts).await, "manage migrate shop");

        grant(&admin, "staging", "manage migrate shop").await;
        publish(&staging, b"DROP TABLE users", true).await.unwrap();
        assert_eq!(audited_changes(&admin, "staging").await, ["script replaced: shop: script 1"]);
    });
}

#[test]
fn retry_of_a_creation_is_a_duplicate_and_not_a_denied_change() {
    let mut cluster = ManualCluster::with_leader();
    cluster.commit_ops([Op::put(kinds::ACL_RULE.key_with_suffix("app", "migrate shop"), "")]);
    let app = cluster.core(1).register_client("app", None).unwrap();
    let create = txn_request(1, vec![Op::put(kinds::MIGRATION_SCRIPT.key_with_suffix("shop", "0"), "")]);
    for is_duplicate in [false, true] {
        let response = cluster.call_as(app, create.clone());
        assert!(matches!(&response, Response::Txn(done) if done.duplicate == is_duplicate), "{response:?}");
    }
}
