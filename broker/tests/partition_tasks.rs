//! Simulation tests of the loop that runs an application's task for each assigned partition.

use std::{
    future::pending,
    num::NonZeroU32,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use sequor_client::{Client, Consumer, ConsumerBuilder, Offset, Record};
use sequor_sim::simulate;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    outages::for_each_outage,
    record_helpers::{open_producer, read_values},
    run_loops::AppError,
};

const SECOND: Duration = Duration::from_secs(1);
const PARTITIONS: NonZeroU32 = NonZeroU32::new(2).unwrap();
const ORDERS: u64 = 20;

fn group(client: &Client) -> ConsumerBuilder {
    client.consumer("g").topic("orders")
}

async fn append_orders(client: &Client) {
    let orders = (0..ORDERS).map(|key| Record::new("order").with_key(key.to_string()).with_topic("orders"));
    open_producer(client).await.append_batch(orders).await.unwrap();
}

/// Takes two seconds for each order. Returns `Ok` after the last one, but also when it notices a rebalance.
async fn bill(mut orders: Consumer) -> Result<(), AppError> {
    while !orders.is_revoked()
        && let Some(order) = orders.next_before(Offset(ORDERS)).await?
    {
        sleep(2 * SECOND).await;
        orders.commit_with(&order, [Record::new(order.offset.to_string()).with_topic("invoices")]).await?;
    }
    Ok(())
}

/// Returns the sorted offsets of the orders that have an invoice.
async fn billed_orders(client: &Client) -> Vec<u64> {
    let mut offsets: Vec<_> =
        read_values(client).await.iter().filter_map(|value| value.parse().ok()).collect();
    offsets.sort_unstable();
    offsets
}

#[test]
fn member_with_its_own_error_type_bills_each_order_once_despite_any_outage() {
    for_each_outage(async |cluster, outage, duration| {
        let process = cluster.process();
        let client = process.client().await.unwrap();
        append_orders(&client).await;
        let billing = process.spawn(group(&client).run_partitioned(PARTITIONS, pending::<()>(), bill));

        sleep(3 * SECOND).await;
        outage.inject_for(duration, &cluster, &process).await;
        assert_eq!(billing.await.unwrap(), Ok(Some(())), "{outage:?}, {duration:?}");
        assert_eq!(billed_orders(&client).await, Vec::from_iter(0..ORDERS));
    });
}

#[test]
fn member_takes_a_revoked_partition_back_when_the_second_member_shuts_down() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append_orders(&client).await;
        let first = tokio::spawn(group(&client).run_partitioned(PARTITIONS, pending::<()>(), bill));
        sleep(SECOND).await;

        let assignments = AtomicU32::new(0);
        // The lease outlasts the test, so only leaving hands the partition over.
        let second =
            group(&client).ttl(600 * SECOND).run_partitioned(PARTITIONS, sleep(4 * SECOND), |orders| {
                assignments.fetch_add(1, Relaxed);
                bill(orders)
            });
        assert_eq!((second.await, assignments.load(Relaxed)), (Ok(None), 1));
        assert_eq!(timeout(60 * SECOND, first).await.unwrap().unwrap(), Ok(Some(())));
        assert_eq!(billed_orders(&client).await, Vec::from_iter(0..ORDERS));
    });
}

#[test]
fn five_members_finish_the_maximum_number_of_partitions() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append_orders(&client).await;
        let mut members = JoinSet::new();
        for _ in 0..5 {
            let group = group(&cluster.client().await.unwrap());
            members.spawn(group.run_partitioned(NonZeroU32::new(60).unwrap(), pending::<()>(), bill));
        }

        for ended in timeout(120 * SECOND, members.join_all()).await.unwrap() {
            assert_eq!(ended, Ok(Some(())));
        }
        assert_eq!(billed_orders(&client).await, Vec::from_iter(0..ORDERS));
    });
}

#[test]
fn error_of_one_task_ends_the_member_after_the_other_task_has_committed() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append_orders(&client).await;
        let member = group(&client).run_partitioned(PARTITIONS, pending::<()>(), async |orders| {
            if orders.group().name == "g/0" {
                return bill(orders).await;
            }
            sleep(SECOND).await;
            Err(AppError("no price".into()))
        });

        assert_eq!(member.await, Err(AppError("no price".into())));
        assert_eq!(billed_orders(&client).await.len(), 1);
    });
}

#[test]
fn interrupted_task_restarts_with_backoff() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let calls = AtomicU32::new(0);
        let member = group(&client).run_partitioned(NonZeroU32::MIN, sleep(60 * SECOND), async |orders| {
            calls.fetch_add(1, Relaxed);
            orders.lock().release().await?;
            bill(orders).await
        });

        assert_eq!(member.await, Ok(None));
        assert!((10..20).contains(&calls.load(Relaxed)), "{calls:?}");
    });
}

#[test]
fn group_that_was_deleted_during_an_outage_is_not_created_again() {
    simulate(1, 1, async |cluster| {
        let operator = cluster.client().await.unwrap();
        append_orders(&operator).await;
        let process = cluster.process();
        let client = process.client().await.unwrap();
        let billing = process.spawn(group(&client).run_partitioned(PARTITIONS, pending::<()>(), bill));

        sleep(3 * SECOND).await;
        process.cut_off();
        sleep(60 * SECOND).await;
        operator.groups().delete("g").await.unwrap();
        process.reconnect();

        assert_eq!(billing.await.unwrap(), Err(AppError("Deleted".into())));
        assert_eq!(operator.groups().list().await.unwrap().items, []);
    });
}
