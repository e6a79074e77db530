//! Chaos test: lock waiters, standbys, group members and cron workers are frozen, partitioned and starved for longer
//! than the TTL of their sessions and leases. Meanwhile the log is trimmed, and brokers fail.
//!
//! | violation | condition |
//! |---|---|
//! | LOST WAITER | a wait fails, or work remains after all processes have recovered |
//! | TWO HOLDERS | a process works on a lock, a partition or a scheduled run while another has a valid lease on it |
//! | SKIPPED, DUPLICATED | a record has no result and no error was reported, or it has two results |
//! | FALSE ALARM | a group gets an error about missed records, although no unread record was trimmed |
//!
//! `SEQUOR_TEST_SEEDS=100..200` runs other seeds.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    num::NonZeroU32,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use sequor_client::{
    Client, Consumer, ConsumerBuilder, ConsumerError, Lease, Record,
    protocol::{FenceScope, LeaseId, Offset, TrimRequest},
};
use sequor_jobs::{
    MissedRunPolicy, RetryOn, Schedule, ScheduleClient, TaskAction, TaskError, TaskResult, WorkOutcome,
};
use sequor_sim::{SimulatedCluster, SimulatedProcess, simulate};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

const SEEDS: Range<u64> = 0..12;
/// Seeds that have found bugs.
const REGRESSION_SEEDS: [u64; 2] = [970, 1365];
const SECOND: Duration = Duration::from_secs(1);
/// The duration of the phase in which faults are injected and orders are produced.
const FAULT_PHASE: Duration = Duration::from_secs(40);
/// After the last fault, all pending records and runs must be processed within this time.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// The first group consumes the orders from Europe. The second group is partitioned and consumes all orders.
const GROUPS: [&str; 2] = ["europe", "shared"];
const PARTITIONS: NonZeroU32 = NonZeroU32::new(3).unwrap();
/// Number of scheduled runs that are pending when the workers start.
const PENDING_RUNS: i64 = 8;

/// A handle to the state that all processes of one test run share.
#[derive(Clone)]
struct Harness(Arc<Mutex<CheckerState>>);

struct CheckerState {
    random: ChaCha8Rng,
    /// For each resource, the lease that last used it, and until when that lease was guaranteed valid.
    holders: BTreeMap<String, (LeaseId, Instant)>,
    /// Number of results for each group and each order that the group consumes.
    results: BTreeMap<(&'static str, Offset), u32>,
    /// The offset up to which the checker has read the log.
    read: Offset,
    /// Whether a trim may delete records that a group has not processed.
    is_lossy: bool,
    /// Number of records that the operator skipped, and whether the brokers counted them exactly.
    skipped: (u64, bool),
}

impl Harness {
    fn state(&self) -> MutexGuard<'_, CheckerState> {
        self.0.lock().unwrap()
    }

    fn random_in(&self, range: Range<u64>) -> u64 {
        self.state().random.random_range(range)
    }

    fn random_duration(&self, ms: Range<u64>) -> Duration {
        Duration::from_millis(self.random_in(ms))
    }

    fn ttl(&self) -> Duration {
        SECOND * [2, 10, 30][self.random_in(0..3) as usize]
    }

    /// Simulates using a resource for a random time. If the lease is valid, checks that no other valid lease holds the
    /// resource.
    async fn work(&self, resource: &str, lease: &Lease, ms: Range<u64>) {
        let now = Instant::now();
        let own = lease.id();
        if !lease.remaining().is_zero() {
            let before = self.state().holders.insert(resource.to_owned(), (own, now + lease.remaining()));
            assert!(
                before.is_none_or(|(other, until)| other == own || until <= now),
                "TWO HOLDERS of {resource}"
            );
        }
        sleep(self.random_duration(ms)).await;
    }

    /// Records that a lease was released.
    fn release(&self, lease: &Lease) {
        self.state().holders.retain(|_, (holder, _)| *holder != lease.id());
    }

    /// Returns the orders without a result, once for each group that consumes them.
    fn unprocessed(&self) -> Vec<Offset> {
        self.state()
            .results
            .iter()
            .filter(|(_, results)| **results == 0)
            .map(|((_, order), _)| *order)
            .collect()
    }
}

/// Waits for the lock, and holds it for some seconds.
async fn wait_for_lock(harness: Harness, client: Client) {
    let builder = client.lock("nightly").ttl(harness.ttl()).fence(FenceScope::Prefix("nightly/".into()));
    let lock = builder.acquire().await.expect("LOST WAITER of the lock");
    for _ in 0..harness.random_in(1..8) {
        harness.work("nightly", lock.lease(), 500..3000).await;
    }
    harness.release(lock.lease());
}

/// Increments a counter periodically. Only a write that was in flight may have an unknown outcome.
async fn count(harness: Harness, client: Client) {
    let kv = client.kv();
    let mut last = 0;
    let mut unknown = 0;
    for _ in 0..8 {
        sleep(harness.random_duration(0..10_000)).await;
        match kv.add("visits", 1).await {
            Ok(sum) => {
                assert!(sum > last && sum <= last + 1 + unknown, "DUPLICATED: {sum} after {last}");
                unknown -= sum - last - 1;
                last = sum;
            }
            Err(error) => {
                assert!(error.is_outage(), "LOST WAITER: a write failed with {error:?}");
                unknown += u64::from(error.outcome().is_unknown());
            }
        }
    }
}

fn consumer_builder(client: &Client, group: &str) -> ConsumerBuilder {
    let consumer_builder = client.consumer(group).producer("orders");
    if group == GROUPS[0] { consumer_builder.keys("eu/") } else { consumer_builder }
}

/// Commits a result for each record, until this member is no longer the active one.
async fn consume(harness: Harness, mut consumer: Consumer) {
    let result: Result<Infallible, ConsumerError> = async {
        let mut reported = 0;
        loop {
            let received = timeout(10 * SECOND, consumer.recv()).await;
            // The first member of a revived group skips what is trimmed before its first record.
            let missed =
                consumer.missed_records() - std::mem::replace(&mut reported, consumer.missed_records());
            if missed > 0 && harness.state().is_lossy {
                let skipped = &mut harness.state().skipped;
                *skipped = (skipped.0 + missed, false);
            }

            let Ok(order) = received else { continue };
            let order = order?;
            harness.work(&consumer.group().name, consumer.lock().lease(), 0..300).await;
            consumer.commit_with(&order, [Record::new(order.offset.to_string())]).await?;
        }
    }
    .await;

    harness.release(consumer.lock().lease());
    let Err(error) = result;
    if !error.is_outage() && !matches!(error, ConsumerError::Superseded) {
        wait_for_operator(&harness, error).await;
    }
}

/// Checks that a consumer group fails only if it has missed trimmed records, then waits for the simulated operator to
/// move the group.
async fn wait_for_operator(harness: &Harness, error: ConsumerError) {
    let is_lossy = harness.state().is_lossy;
    match error {
        ConsumerError::Trimmed { .. } => assert!(is_lossy, "FALSE ALARM: {error}"),
        // The operator has moved the group.
        ConsumerError::Superseded if is_lossy => {}
        error => panic!("LOST WAITER of a group: {error:?}"),
    }
    sleep(SECOND).await;
}

async fn run_standby(harness: Harness, client: Client) {
    loop {
        match consumer_builder(&client, GROUPS[0]).ttl(harness.ttl()).join().await {
            Ok(consumer) => consume(harness.clone(), consumer).await,
            Err(error) => wait_for_operator(&harness, error).await,
        }
    }
}

async fn run_partitioned_member(harness: Harness, client: Client, process: SimulatedProcess) {
    loop {
        let error = match consumer_builder(&client, GROUPS[1])
            .ttl(harness.ttl())
            .join_partitioned(PARTITIONS)
            .await
        {
            Ok(mut partitions) => loop {
                match partitions.next().await {
                    Ok(consumer) => drop(process.spawn(consume(harness.clone(), consumer))),
                    Err(error) if error.is_outage() => break None,
                    Err(error) => break Some(error),
                }
            },
            Err(error) => Some(error),
        };
        if let Some(error) = error {
            wait_for_operator(&harness, error).await;
        }
    }
}

/// Acts as the scheduler whenever it holds the scheduler lock.
async fn run_scheduler(harness: Harness, client: Client) {
    let schedules = ScheduleClient::new(&client);
    loop {
        let lock = schedules
            .scheduler_lock()
            .ttl(harness.ttl())
            .acquire()
            .await
            .expect("LOST WAITER of the schedules");

        while let Ok(now_ms) = client.time_ms().await
            && schedules.tick(&lock, now_ms).await.is_ok()
            && !lock.lease().remaining().is_zero()
        {
            harness.work("cron", lock.lease(), 1000..3000).await;
        }
        harness.release(lock.lease());
    }
}

/// Executes pending runs, with a new lease after each error.
async fn run_cron_worker(harness: Harness, client: Client) {
    let schedules = ScheduleClient::new(&client);
    loop {
        let Ok(lease) = schedules.grant_worker_lease(harness.ttl()).await else { continue };
        let _over: Result<(), TaskError> = async {
            while !lease.remaining().is_zero() {
                if let Some(run) = schedules.pending_runs(None).await?.items.first()
                    && let Some(run) = schedules.claim(run, "worker", &lease).await?
                {
                    let mut attempt = schedules.task_attempt(&run, &lease);
                    if attempt.next_action().await? == TaskAction::Work {
                        for _ in 0..3 {
                            harness
                                .work(&format!("scheduled run {}", run.fire_time_ms), &lease, 0..2000)
                                .await;
                        }
                        attempt.report_work(WorkOutcome::Done(TaskResult::Absent)).await?;
                    }
                    schedules.finish_run(&run).await?;
                } else {
                    sleep(2 * SECOND).await;
                }
            }
            Ok(())
        }
        .await;
        harness.release(&lease);
    }
}

/// Writes orders among other records. Returns the end of the log after them.
async fn produce_orders(harness: Harness, client: Client) -> Offset {
    let orders = client.producer("orders").open().await;
    let noise = client.producer("noise").open().await;
    let orders = orders.unwrap();
    let noise = noise.unwrap();
    let end = Instant::now() + FAULT_PHASE;

    while Instant::now() < end {
        let key = format!("{}/{}", ["eu", "us"][harness.random_in(0..2) as usize], harness.random_in(0..5));
        orders.append(Record::new("order").with_key(key)).await.unwrap();
        for _ in 0..harness.random_in(0..3) {
            noise.append(Record::new("noise").with_key("eu/noise")).await.unwrap();
        }
        sleep(harness.random_duration(0..3000)).await;
    }
    client.end().await.unwrap().end
}

/// Tails the log and records each order and each result for the checker.
async fn check_log(harness: Harness, client: Client) {
    let mut tail = client.tail(Offset(0)).await.unwrap();
    loop {
        let read = tail.recv().await.unwrap();
        let producer = &*read.producer;
        let mut state = harness.state();
        let is_european = read.key.as_ref().is_some_and(|key| key.starts_with(b"eu/"));
        for group in GROUPS {
            if producer == "orders" && (is_european || group == GROUPS[1]) {
                state.results.insert((group, read.offset), 0);
            } else if producer.starts_with(&format!("consumer/{group}")) {
                let order = str::from_utf8(read.value.as_ref().unwrap()).unwrap().parse().unwrap();
                let results = state.results.get_mut(&(group, Offset(order))).unwrap();
                *results += 1;
                assert_eq!(*results, 1, "DUPLICATED: order {order} in {group}");
            }
        }
        state.read = read.offset.plus(1);
    }
}

/// Trims the log, and resumes the groups that have missed records.
async fn run_operator(harness: Harness, client: Client) {
    loop {
        sleep(harness.random_duration(0..8000)).await;
        let (read, is_lossy) = {
            let state = harness.state();
            (state.read, state.is_lossy)
        };
        let unread = harness.unprocessed().into_iter().min().filter(|_| !is_lossy);
        // The checker would not learn what a member has skipped if its join then fails.
        let is_revived =
            client.groups().list().await.unwrap().items.iter().any(|group| group.starts_at_first);
        if !(is_lossy && is_revived) {
            client.call(TrimRequest { before: unread.unwrap_or(read), reclaim_now: true }).await.unwrap();
        }
        sleep(harness.random_duration(0..8000)).await;

        for group in GROUPS {
            for (lag, missed) in client.groups().skip_trimmed(group).await.into_iter().flatten() {
                assert!(is_lossy, "FALSE ALARM: {lag:?}");
                let skipped = &mut harness.state().skipped;
                *skipped = (skipped.0 + missed, skipped.1 && lag.is_exact);
            }
        }
    }
}

/// Repeatedly freezes, partitions or starves a process.
async fn inject_process_faults(harness: Harness, process: SimulatedProcess) {
    let end = Instant::now() + FAULT_PHASE;
    sleep(harness.random_duration(0..20_000)).await;
    while Instant::now() < end {
        let length = harness.random_duration(500..45_000);
        match harness.random_in(0..3) {
            0 => process.freeze(),
            1 => process.cut_off(),
            _ => {
                // Starvation: the process runs for only a few milliseconds every few seconds.
                let starved_until = Instant::now() + length;
                while Instant::now() < starved_until {
                    process.freeze();
                    sleep(harness.random_duration(500..8000)).await;
                    process.thaw();
                    sleep(harness.random_duration(1..5)).await;
                }
                continue;
            }
        }

        sleep(length).await;
        process.thaw();
        process.reconnect();
        sleep(harness.random_duration(0..15_000)).await;
    }
}

/// Freezes all brokers for a while, or kills the leader, or does nothing.
async fn inject_broker_faults(harness: Harness, cluster: SimulatedCluster) {
    sleep(harness.random_duration(0..40_000)).await;
    match harness.random_in(0..3) {
        0 => {
            cluster.brokers().into_iter().for_each(|id| cluster.pause(id).unwrap());
            sleep(harness.random_duration(1000..40_000)).await;
            cluster.brokers().into_iter().for_each(|id| cluster.resume(id).unwrap());
        }
        1 => {
            let dead = cluster.kill_leader().await.unwrap();
            sleep(harness.random_duration(0..20_000)).await;
            cluster.restart(dead).unwrap();
        }
        _ => {}
    }
}

async fn run_scenario(harness: Harness, cluster: SimulatedCluster) {
    let config = cluster.client_config().with_request_timeout(10 * RECOVERY_TIMEOUT / 3);
    let client = Client::connect(&config).await.unwrap();
    consumer_builder(&client, GROUPS[0]).join().await.unwrap().leave().await.unwrap();
    drop(consumer_builder(&client, GROUPS[1]).join_partitioned(PARTITIONS).await.unwrap());
    let schedules = ScheduleClient::new(&client);
    let now_ms = client.time_ms().await.unwrap();
    let mut bill = Schedule::new("* * * * *", ["bill"]);
    bill.catch_up = MissedRunPolicy::All;
    bill.retry.retry_on = Some(RetryOn::Any);
    schedules.add("bill", bill, now_ms - PENDING_RUNS * 60_000).await.unwrap();

    // The finite tasks and the fault injectors end on their own. The other tasks run until the test ends.
    let mut finite_tasks = Vec::new();
    let mut faults = JoinSet::new();
    let mut endless_tasks = vec![];
    for role in 0..10 {
        let process = cluster.process();
        let harness = harness.clone();
        let deadline = [10, 60][harness.random_in(0..2) as usize] * SECOND;
        let client = Client::connect(&process.client_config().with_request_timeout(deadline)).await.unwrap();
        faults.spawn(inject_process_faults(harness.clone(), process.clone()));

        match role {
            0..3 => finite_tasks.push(process.spawn(wait_for_lock(harness, client))),
            3 => finite_tasks.push(process.spawn(count(harness, client))),
            4..6 => endless_tasks.push(process.spawn(run_standby(harness, client))),
            6..8 => {
                endless_tasks.push(process.spawn(run_partitioned_member(harness, client, process.clone())));
            }
            _ => endless_tasks.extend([
                process.spawn(run_scheduler(harness.clone(), client.clone())),
                process.spawn(run_cron_worker(harness, client)),
            ]),
        }
    }
    faults.spawn(inject_broker_faults(harness.clone(), cluster.clone()));
    endless_tasks.push(tokio::spawn(check_log(harness.clone(), client.clone())));
    endless_tasks.push(tokio::spawn(run_operator(harness.clone(), client.clone())));
    let end = produce_orders(harness.clone(), client.clone()).await;
    faults.join_all().await;

    let finished = timeout(RECOVERY_TIMEOUT, async {
        for task in finite_tasks {
            task.await.unwrap();
        }
        while harness.state().read < end
            || harness.unprocessed().len() as u64 > harness.state().skipped.0
            || schedules.history("bill", 100).await.unwrap().len() < PENDING_RUNS as usize
        {
            sleep(SECOND).await;
        }
    });
    let finished = finished.await;
    assert!(endless_tasks.iter().all(|task| !task.is_finished()), "a process has ended: see above");
    let open = harness.unprocessed();
    let (skipped, is_exact) = harness.state().skipped;
    assert!(
        finished.is_ok(),
        "LOST WAITER, or SKIPPED: {open:?} have no result, and the operator skipped {skipped}"
    );
    assert!(
        !is_exact || open.len() as u64 == skipped,
        "FALSE ALARM: the operator skipped {skipped} of {open:?}"
    );
    let history = schedules.history("bill", 100).await.unwrap();
    assert!(history.iter().all(|past| past.outcome.is_done()), "SKIPPED: {history:?}");
}

#[test]
fn nothing_is_lost_or_duplicated_during_client_outages() {
    for seed in super::seeds(SEEDS.chain(REGRESSION_SEEDS)) {
        let state = CheckerState {
            random: ChaCha8Rng::seed_from_u64(seed),
            holders: BTreeMap::new(),
            results: BTreeMap::new(),
            read: Offset(0),
            is_lossy: seed % 3 == 2,
            skipped: (0, true),
        };
        let brokers = if seed % 4 == 3 { 3 } else { 1 };
        simulate(seed, brokers, |cluster| run_scenario(Harness(Arc::new(Mutex::new(state))), cluster));
    }
}
