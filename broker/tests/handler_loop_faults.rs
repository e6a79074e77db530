//! The handler loop is exact while members and brokers are killed, paused and cut off, and while its handler fails.
//!
//! `SEQUOR_TEST_ROUNDS` sets the number of seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU32,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use proptest::prelude::RngExt as _;
use rand_chacha::{ChaCha8Rng, rand_core::SeedableRng as _};
use sequor_client::{Client, HandlerError, Offset, Record, TailRecord};
use sequor_sim::{SimulatedCluster, SimulatedProcess, simulate};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use crate::record_helpers::open_producer;

const SECOND: Duration = Duration::from_secs(1);
const FAULTS: u64 = 8;
const ORDERS_PER_FAULT: u64 = 30;
const ORDERS: u64 = FAULTS * ORDERS_PER_FAULT;

/// What makes the handler fail, for all members.
#[derive(Default)]
struct HandlerFaults {
    /// The flaky orders that have failed once.
    failed: Mutex<BTreeSet<Offset>>,
    /// Whether bad orders succeed.
    is_fixed: AtomicBool,
}

fn is_bad(order: u64) -> bool {
    order % 37 == 11
}

/// Numbers the invoices of a partition. The state is the last number.
async fn bill(
    orders: Vec<TailRecord>,
    mut number: u64,
    faults: &HandlerFaults,
) -> Result<(Vec<Record>, u64), HandlerError> {
    let mut invoices = Vec::new();
    for TailRecord { offset, .. } in orders {
        number += 1;
        invoices.push(Record::json(&(number, offset.0))?.with_topic("invoices"));
        if offset.0 % 5 == 0 {
            sleep(SECOND / 20).await;
        }

        let is_flaky = offset.0 % 23 == 7 && faults.failed.lock().unwrap().insert(offset);
        if is_flaky || (is_bad(offset.0) && !faults.is_fixed.load(Relaxed)) {
            return Err("declined".into());
        }
    }
    Ok((invoices, number))
}

struct Member {
    process: SimulatedProcess,
    task: JoinHandle<()>,
}

/// The seed selects the number of partitions and the size of a call.
async fn start_member(cluster: &SimulatedCluster, seed: u64, faults: &Arc<HandlerFaults>) -> Member {
    let process = cluster.process();
    let client = process.client().await.unwrap();
    let faults = Arc::clone(faults);
    let task = process.spawn(async move {
        let group = client.consumer("g").topic("orders").ttl(2 * SECOND).handler_loop().warn_with(|_| {});
        let group = group.max_attempts(2).backoff(SECOND / 50, SECOND);
        let group =
            if seed.is_multiple_of(2) { group } else { group.partitions(NonZeroU32::new(3).unwrap()) };
        let records_max = if seed % 4 < 2 { 1 } else { 4 };
        let ended = group
            .run_batches_with_state(records_max, async |orders, number| bill(orders, number, &faults).await);
        panic!("the member has ended: {:?}", ended.await);
    });
    Member { process, task }
}

/// Returns the orders that have an invoice, sorted. Checks the numbers of each partition.
async fn billed_orders(client: &Client) -> Vec<u64> {
    let end = client.bounds(Some("invoices")).await.unwrap().end;
    let mut tail = client.tail_topic("invoices", Offset(0)).await.unwrap();
    let mut last_numbers = BTreeMap::new();
    let mut orders = Vec::new();
    while let Some(invoice) = tail.next_before(end).await.unwrap() {
        let (number, order): (u64, u64) = invoice.json().unwrap();
        let last = last_numbers.insert(invoice.producer, number).unwrap_or(0);
        assert_eq!(number, last + 1, "the invoice numbers have a gap or a duplicate");
        orders.push(order);
    }
    orders.sort_unstable();
    orders
}

/// Returns each dead letter's partition and offset.
async fn dead_letters(client: &Client) -> Vec<(String, Offset)> {
    let mut all = Vec::new();
    for partition in client.groups().partitions("g").await.unwrap() {
        let letters = client.dead_letters().list(&partition.name, Offset(0)).await.unwrap();
        all.extend(letters.iter().map(|letter| (partition.name.clone(), letter.record.offset)));
    }
    all.sort_by_key(|(_, offset)| *offset);
    all
}

async fn inject_fault(
    cluster: &SimulatedCluster,
    members: &mut [Member],
    fault: u64,
    duration: Duration,
    start_member: impl AsyncFn() -> Member,
) {
    let leader = cluster.leader().await.unwrap();
    match fault {
        // A process that is never thawed is a killed one.
        0 => {
            for member in members {
                assert!(!member.task.is_finished());
                member.process.freeze();
                *member = start_member().await;
            }
        }
        1 | 2 => {
            let process = &members[fault as usize - 1].process;
            process.freeze();
            sleep(duration).await;
            process.thaw();
        }
        3 | 4 => {
            let process = &members[fault as usize - 3].process;
            process.cut_off();
            sleep(duration).await;
            process.reconnect();
        }
        5 => {
            cluster.partition(&[leader]).unwrap();
            sleep(duration).await;
            cluster.heal();
        }
        6 => {
            cluster.pause(leader).unwrap();
            sleep(duration).await;
            cluster.resume(leader).unwrap();
        }
        // The leader applies commits, and dies with their responses.
        _ => {
            cluster.drop_replies(leader, true).unwrap();
            sleep(duration / 4).await;
            cluster.kill(leader).unwrap();
            cluster.restart(leader).unwrap();
            cluster.drop_replies(leader, false).unwrap();
        }
    }
}

async fn wait_until(what: &str, condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + 120 * SECOND;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        sleep(SECOND).await;
    }
}

fn check_seed(seed: u64) {
    simulate(seed, 3, async |cluster| {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let faults = Arc::new(HandlerFaults::default());
        let start = async || start_member(&cluster, seed, &faults).await;
        let mut members = [start().await, start().await];

        for round in 0..FAULTS {
            let orders = (0..ORDERS_PER_FAULT)
                .map(|key| Record::new("").with_key(key.to_string()).with_topic("orders"));
            producer.append_batch(orders).await.unwrap();
            sleep(Duration::from_millis(random.random_range(0..200))).await;
            let duration = Duration::from_millis(random.random_range(500..7000));
            inject_fault(&cluster, &mut members, (seed + round) % FAULTS, duration, &start).await;
            sleep(Duration::from_millis(random.random_range(0..3000))).await;
        }

        let (bad, good): (Vec<_>, Vec<_>) = (0..ORDERS).partition(|order| is_bad(*order));
        wait_until("the good orders", async || billed_orders(&client).await.len() >= good.len()).await;
        wait_until("the dead letters", async || dead_letters(&client).await.len() >= bad.len()).await;
        assert_eq!(billed_orders(&client).await, good);
        let letters = dead_letters(&client).await;
        assert!(letters.iter().map(|(_, offset)| offset.0).eq(bad), "{letters:?}");

        faults.is_fixed.store(true, Relaxed);
        for (partition, offset) in letters {
            assert!(client.dead_letters().retry(&partition, offset).await.unwrap());
        }
        sleep(Duration::from_millis(random.random_range(0..1000))).await;
        inject_fault(&cluster, &mut members, random.random_range(0..FAULTS), 3 * SECOND, &start).await;
        wait_until("the retries", async || dead_letters(&client).await.is_empty()).await;
        assert_eq!(billed_orders(&client).await, Vec::from_iter(0..ORDERS));
        assert!(members.iter().all(|member| !member.task.is_finished()));
    });
}

#[test]
fn each_order_has_one_invoice_and_their_numbers_have_no_gap() {
    let seeds = std::env::var("SEQUOR_TEST_ROUNDS").map_or(4, |seeds| seeds.parse().unwrap());
    (0..seeds).for_each(check_seed);
}

#[cfg(sequor_bugs)]
#[test]
#[should_panic(expected = "the invoice numbers have a gap or a duplicate")]
fn check_finds_a_commit_with_an_outdated_state() {
    sequor_injected_bugs::Bug::GroupCommitKeepsFirstState.activate_on_this_thread();
    check_seed(0);
}
