//! The shortest natural programs, run many times, leave nothing in the shared tables.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use sequor_broker::testing::Cluster;
use sequor_client::{
    AppendError, Client, ElectionError, KeyRange, LimitedResourceKind, Op, Record, StagedAction, Transaction,
    protocol::{BrokerId, TransactionOwner},
};
use sequor_sim::simulate;
use tokio::time::sleep;

use crate::{
    harness::{run_with_timeout, with_cluster},
    principals::connect_as,
};

/// Returns `default`, or the larger count of a long run.
fn scaled_count(default: u64, full: u64) -> u64 {
    if std::env::var_os("SEQUOR_TEST_FULL_SIZE").is_some() { full } else { default }
}

async fn count_of(client: &Client, of: LimitedResourceKind) -> u64 {
    let health = client.cluster().status(BrokerId(1), Duration::from_secs(10)).await.unwrap().health;
    health.usage.into_iter().find(|usage| usage.of == of).unwrap().count
}

#[test]
fn one_line_calls_share_the_sessions_of_their_client() {
    with_cluster(1, |cluster, admin| async move {
        let client = &connect_as(&cluster, &admin, "shop", "write keys:shop/, ids shop, lock shop/*").await;
        let calls = stream::iter(0..scaled_count(2000, 1_000_000)).for_each_concurrent(256, async |number| {
            match number % 100 {
                0 => client.lock(format!("shop/{number}")).acquire().await.unwrap().release().await.unwrap(),
                1..50 => _ = client.ids("shop").take(1).await.unwrap(),
                key => _ = client.kv().put(format!("shop/{key}"), "x").await.unwrap(),
            }
        });
        calls.await;

        // The administrator's grant has used one more idempotency key.
        assert!(count_of(&admin, LimitedResourceKind::IdempotencyKeys).await <= 17);
        assert_eq!(count_of(&admin, LimitedResourceKind::Writers).await, 2);
    });
}

#[test]
fn write_uses_a_session_if_there_is_no_room_for_its_idempotency_key_and_the_reverse() {
    run_with_timeout(async {
        let cluster = Cluster::builder().broker_count(1).table_items_max(8).start().await.unwrap();
        let admin = Client::connect(&cluster.client_config()).await.unwrap();
        let busy = connect_as(&cluster, &admin, "busy", "write keys:").await;
        for sum in 1..=10 {
            assert_eq!(busy.kv().add("first", 1).await.unwrap(), sum);
        }

        let cluster = Cluster::builder().broker_count(1).table_items_max(8).start().await.unwrap();
        let admin = Client::connect(&cluster.client_config()).await.unwrap();
        let busy = connect_as(&cluster, &admin, "busy", "write keys:").await;
        while busy.anonymous_producer(Duration::from_secs(60)).open().await.is_ok() {}
        let kv = busy.kv();
        for sum in 1..=3 {
            assert_eq!(kv.add("later", 1).await.unwrap(), sum);
        }
    });
}

#[test]
fn shared_session_ends_when_it_is_idle_or_its_client_is_dropped() {
    simulate(1, 1, async |cluster| {
        let observer = cluster.client().await.unwrap();
        let client = cluster.client().await.unwrap();
        let session_count_after = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            count_of(&observer, LimitedResourceKind::Writers).await
        };
        let write = async || {
            for _ in 0..20 {
                client.kv().put("key", "x").await.unwrap();
            }
        };

        write().await;
        assert_eq!([session_count_after(40).await, session_count_after(120).await], [1, 0]);
        write().await;
        drop(client);
        assert_eq!(session_count_after(40).await, 0);
    });
}

#[test]
fn finished_elections_take_no_fence_slot_and_still_reject_other_writers() {
    with_cluster(1, |cluster, admin| async move {
        let rules = "lock import/*, append producer:import/*, append topic:orders";
        let client = &connect_as(&cluster, &admin, "shop", rules).await;
        let order = || Record::new("tea").with_topic("orders");
        let import = async |number| {
            let run = client.elected_producer(format!("import/{number}")).run(async |producer, next| {
                producer.append(order()).await?;
                Ok::<_, ElectionError>(next)
            });
            Box::pin(run).await.unwrap()
        };
        let imports = stream::iter(0..scaled_count(50, 10_000));
        imports.for_each_concurrent(64, async |number| assert_eq!(import(number).await, 0)).await;
        assert_eq!(count_of(&admin, LimitedResourceKind::Fences).await, 0);

        let unelected = client.producer("import/0").open().await;
        assert!(format!("{unelected:?}").contains("FencingTokenRequired"), "{unelected:?}");
        assert_eq!(import(0).await, 1);

        let leader = client.elected_producer("import/1").campaign().await.unwrap();
        let held = admin.producers().delete("import/1").await;
        assert!(format!("{held:?}").contains("FencingTokenRequired"), "{held:?}");
        leader.resign().await.unwrap();

        let fence_count = count_of(&admin, LimitedResourceKind::ProducerFences).await;
        assert!(admin.producers().delete("import/1").await.unwrap());
        assert_eq!(count_of(&admin, LimitedResourceKind::ProducerFences).await, fence_count - 1);
        leader.append(order()).await.expect_err("the former leader's producer is gone");
    });
}

#[test]
fn failed_transaction_keeps_its_entry_only_while_its_owner_could_commit_a_part() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let owners = async || {
            Vec::from_iter(client.transactions().list().await.unwrap().into_iter().map(|it| it.owner))
        };
        let key = |name: &'static str| TransactionOwner::Key(name.into());
        client.kv().put("existing", "").await.unwrap();
        for (name, timeout_ms) in [("existing", 1000), ("expires", 1000), ("aborted", 3_600_000)] {
            let open = Op::Staged(key(name), StagedAction::Open { timeout_ms });
            client.kv().transact(Transaction::new().then(open)).await.unwrap();
        }
        let aborted = client.transactions().get(key("aborted")).await.unwrap().unwrap();
        assert!(client.transactions().abort(&aborted).await.unwrap());

        let producer = client.producer("import").open().await.unwrap();
        let mut transaction = producer.begin_with_timeout(Duration::from_secs(1)).await.unwrap();
        transaction.append(Record::new("x")).await.unwrap();
        transaction.flush().await.unwrap();

        sleep(Duration::from_secs(5)).await;
        assert_eq!(
            owners().await,
            [key("existing"), TransactionOwner::Producer(producer.initial_state().id)]
        );
        // The simulator skips idle time, so requests have to keep the leader awake.
        let owners_after = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            for _ in 0..30 {
                owners().await;
                sleep(Duration::from_millis(10)).await;
            }
            owners().await
        };
        assert_eq!(owners_after(600).await, [key("existing")]);
        client.kv().delete(KeyRange::one("existing")).await.unwrap();
        assert_eq!(owners_after(1).await, []);

        let late = async {
            transaction.append(Record::new("y")).await?;
            transaction.commit().await
        };
        assert!(matches!(late.await, Err(AppendError::Rejected(_))));
        assert_eq!(client.end().await.unwrap().end.0, 0);
    });
}
