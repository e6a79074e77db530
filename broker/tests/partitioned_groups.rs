//! Partitioned consumer groups: the members divide the records among themselves.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
    time::Duration,
};

use sequor_client::{
    Client, Consumer, ConsumerError, PartitionedConsumer, Record,
    protocol::{Offset, RecordFilter},
};
use sequor_sim::{SimulatedCluster, simulate};
use tokio::{task::JoinSet, time::sleep};

const SECOND: Duration = Duration::from_secs(1);
/// Number of simulation seeds.
const SEEDS: u64 = 6;
const ORDERS: u64 = 300;
const CUSTOMERS: u64 = 30;

fn non_zero(count: u32) -> NonZeroU32 {
    NonZeroU32::new(count).unwrap()
}

/// Writes one order every 20 ms, keyed by customer.
async fn write_orders(client: &Client, numbers: std::ops::Range<u64>) {
    let producer = client.producer("orders").open().await.unwrap();
    for number in numbers {
        let record = Record::new(number.to_string()).with_key(format!("customer {}", number % CUSTOMERS));
        producer.append(record).await.unwrap();
        sleep(SECOND / 50).await;
    }
}

async fn join_partitioned_group(
    client: &Client,
    member: &str,
    partitions: u32,
) -> Result<PartitionedConsumer, ConsumerError> {
    let builder = client.consumer("bill").producer("orders").ttl(2 * SECOND).value(member.to_owned());
    builder.join_partitioned(non_zero(partitions)).await
}

/// Revokes all leases of a member, as if they had expired. The member does not notice yet.
async fn revoke_leases(client: &Client, member: &str) {
    let locks = client.locks().holders_with_prefix("@group/bill").await.unwrap().items;
    for (_, holder) in locks.iter().filter(|(_, holder)| holder.value == member) {
        client.leases().revoke(holder.lease).await.unwrap();
    }
}

/// Writes an invoice with the name of the member for each order.
async fn bill_orders(mut orders: Consumer, member: &str) -> Result<(), ConsumerError> {
    loop {
        let order = orders.recv().await?;
        let value = order.text().unwrap();
        orders
            .commit_with(
                &order,
                [Record::new(format!("{value} by {member}")).with_key(order.key.clone().unwrap())],
            )
            .await?;
    }
}

/// Runs a member until its task is aborted or it loses its membership.
async fn run_member(client: Client, member: &'static str) -> ConsumerError {
    let mut partitions = join_partitioned_group(&client, member, 4).await.unwrap();
    let mut bills = JoinSet::new();
    loop {
        match partitions.next().await {
            Ok(orders) => _ = bills.spawn(bill_orders(orders, member)),
            Err(error) => return error,
        }
    }
}

/// Reads all invoices. Returns the orders of each customer in processing order, and the number of orders that each
/// member processed.
async fn read_invoices(client: &Client) -> (BTreeMap<String, Vec<u64>>, BTreeMap<String, usize>) {
    let end = client.end().await.unwrap().end;
    let filter = RecordFilter { producer: Some("consumer/bill/*".into()), ..RecordFilter::default() };
    let mut tail = client.tail_filtered(Offset(0), filter).await.unwrap();
    let mut orders = BTreeMap::<_, Vec<_>>::new();
    let mut members = BTreeMap::new();
    while let Some(invoice) = tail.next_before(end).await.unwrap() {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let value = text(&invoice.value.unwrap());
        let (order, member) = value.split_once(" by ").unwrap();
        orders.entry(text(&invoice.key.unwrap())).or_default().push(order.parse().unwrap());
        *members.entry(member.to_owned()).or_default() += 1;
    }
    (orders, members)
}

/// Waits until the group has processed all orders.
async fn wait_until_processed(client: &Client) {
    loop {
        let log = client.end().await.unwrap();
        let mut open = 0;
        for partition in client.groups().partitions("bill").await.unwrap() {
            open += usize::from(client.groups().first_unprocessed(&partition, &log).await.unwrap().is_some());
        }
        if open == 0 {
            return;
        }
        sleep(SECOND).await;
    }
}

async fn kill_a_leader(cluster: &SimulatedCluster) {
    let dead = cluster.kill_leader().await.unwrap();
    sleep(SECOND).await;
    cluster.restart(dead).unwrap();
}

#[test]
fn each_order_is_processed_once_despite_rebalances_and_leader_crashes() {
    for seed in 0..SEEDS {
        simulate(seed, 3, |cluster| async move {
            let client = cluster.client().await.unwrap();
            let members = async {
                let first = tokio::spawn(run_member(cluster.client().await.unwrap(), "first"));
                sleep(SECOND).await;
                let second = tokio::spawn(run_member(cluster.client().await.unwrap(), "second"));
                kill_a_leader(&cluster).await;

                let third = tokio::spawn(run_member(cluster.client().await.unwrap(), "third"));
                sleep(2 * SECOND).await;
                match seed % 2 {
                    0 => first.abort(),
                    _ => revoke_leases(&client, "first").await,
                }
                kill_a_leader(&cluster).await;
                (second, third)
            };
            let ((), (second, third)) = tokio::join!(write_orders(&client, 0..ORDERS), members);
            wait_until_processed(&client).await;

            let (orders, members) = read_invoices(&client).await;
            for customer in 0..CUSTOMERS {
                let expected: Vec<_> = (customer..ORDERS).step_by(CUSTOMERS as usize).collect();
                assert_eq!(orders[&format!("customer {customer}")], expected, "seed {seed}: {members:?}");
            }

            let names: BTreeSet<_> = members.keys().map(String::as_str).collect();
            assert_eq!(names, BTreeSet::from(["first", "second", "third"]), "seed {seed}: {members:?}");
            assert!(!second.is_finished() && !third.is_finished(), "seed {seed}");
            for member in ["second", "third"] {
                assert!(members[member] > ORDERS as usize / 10, "seed {seed}: {members:?}");
            }
        });
    }
}

#[test]
fn group_can_be_repartitioned_only_when_all_partitions_are_at_the_same_offset() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        write_orders(&client, 0..100).await;
        let mut alone = client.consumer("bill").producer("orders").join().await.unwrap();
        for _ in 0..10 {
            let order = alone.recv().await.unwrap();
            alone.commit(&order).await.unwrap();
        }
        alone.leave().await.unwrap();

        let mut four = join_partitioned_group(&client, "member", 4).await.unwrap();
        let mut one = four.next().await.unwrap();
        let order = one.recv().await.unwrap();
        assert!(order.offset >= Offset(10), "the partition resumes at the offset of the unpartitioned group");
        one.commit(&order).await.unwrap();
        drop((four, one));
        for rejected in [
            join_partitioned_group(&client, "member", 8).await.map(drop),
            client.consumer("bill").producer("orders").join().await.map(drop),
        ] {
            assert!(
                matches!(rejected, Err(ConsumerError::PartitionCountMismatch(Some(four))) if four == non_zero(4)),
                "{rejected:?}"
            );
        }

        let worker = tokio::spawn(run_member(client.clone(), "worker"));
        wait_until_processed(&client).await;
        worker.abort();
        let mut two = join_partitioned_group(&client, "member", 2).await.unwrap();
        let partitions: Vec<_> = client.groups().partitions("bill").await.unwrap();
        let names: Vec<_> = partitions.iter().map(|partition| &*partition.name).collect();
        assert_eq!(names, ["bill/0", "bill/1"]);
        let one = two.next().await.unwrap();
        let other = two.next().await.unwrap();
        write_orders(&client, 100..150).await;
        let mut bills = JoinSet::new();
        bills.spawn(bill_orders(one, "one"));
        bills.spawn(bill_orders(other, "other"));
        wait_until_processed(&client).await;
        let (orders, members) = read_invoices(&client).await;
        assert_eq!(orders.values().map(Vec::len).sum::<usize>(), 139, "{members:?}");
        assert!(orders.values().all(|orders| orders.is_sorted()), "{orders:?}");
    });
}
