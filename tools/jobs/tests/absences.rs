//! Waiters, standbys, members of groups and workers of schedules are frozen, cut off and starved for longer than their
//! sessions and leases live. Meanwhile the log is trimmed, and brokers fail.
//!
//! | the judge says | if |
//! |---|---|
//! | LOST WAITER | a wait ends with an error, or work is left when all are back |
//! | TWO HOLDERS | a process works on a lock, a partition or a due time while another one is sure to have it |
//! | SKIPPED, DOUBLED | a record has no result and nobody was told, or it has two |
//! | FALSE ALARM | a group is told that it has missed records, and none was trimmed unread |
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
use sequor_broker::testing::{SimulatedCluster, SimulatedProcess, simulate};
use sequor_client::{
    Client, Config, Consumer, ConsumerError, Joining, KvError, Lease, Record,
    protocol::{Offset, ProducerId, Scope},
};
use sequor_jobs::{CatchUp, Interrupted, Outcome, Schedule, Schedules};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

const SEEDS: Range<u64> = 0..20;
/// These have found faults.
const OLD_SEEDS: [u64; 2] = [970, 1365];
const SECOND: Duration = Duration::from_secs(1);
/// For so long faults begin, and orders come.
const STORM: Duration = Duration::from_secs(40);
/// After the last fault, all work has to be done within this time.
const CALM: Duration = Duration::from_secs(180);
/// The first group takes the orders from Europe. The second one takes all, in partitions.
const GROUPS: [&str; 2] = ["europe", "shared"];
const PARTITIONS: NonZeroU32 = NonZeroU32::new(3).unwrap();
/// Due times that wait when the workers begin. Count.
const DUE_TIMES: i64 = 8;

/// What the processes of one run share.
#[derive(Clone)]
struct Scene(Arc<Mutex<Seen>>);

struct Seen {
    random: ChaCha8Rng,
    /// Who has worked last on each thing, and until when its lease was sure to live.
    holders: BTreeMap<String, (ProducerId, Instant)>,
    /// For each group and each order that it takes, how many results there are.
    results: BTreeMap<(&'static str, Offset), u32>,
    /// The end of what the judge has read of the log.
    read: Offset,
    /// Whether a trim may take records that a group has not processed.
    is_lossy: bool,
    /// How many records the operator has left out, and whether the brokers knew that exactly.
    left_out: (u64, bool),
}

impl Scene {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.0.lock().unwrap()
    }

    fn draw(&self, range: Range<u64>) -> u64 {
        self.seen().random.random_range(range)
    }

    fn time(&self, ms: Range<u64>) -> Duration {
        Duration::from_millis(self.draw(ms))
    }

    fn ttl(&self) -> Duration {
        SECOND * [2, 10, 30][self.draw(0..3) as usize]
    }

    /// Works on something for a while, if the lease is sure to live.
    async fn work(&self, what: &str, lease: &Lease, ms: Range<u64>) {
        let (now, own) = (Instant::now(), lease.id());
        if !lease.left().is_zero() {
            let before = self.seen().holders.insert(what.to_owned(), (own, now + lease.left()));
            assert!(
                before.is_none_or(|(other, until)| other == own || until <= now),
                "TWO HOLDERS of {what}"
            );
        }
        sleep(self.time(ms)).await;
    }

    /// Notes that a lease is given up.
    fn let_go(&self, lease: &Lease) {
        self.seen().holders.retain(|_, (holder, _)| *holder != lease.id());
    }

    /// The orders without a result, each once for each group that takes it.
    fn open(&self) -> Vec<Offset> {
        self.seen()
            .results
            .iter()
            .filter(|(_, results)| **results == 0)
            .map(|((_, order), _)| *order)
            .collect()
    }
}

/// Waits for the lock, and holds it for some seconds.
async fn wait_for_lock(scene: Scene, client: Client) {
    let locking = client.lock("nightly").ttl(scene.ttl()).guard(Scope::Prefix("nightly/".into()));
    let lock = locking.acquire().await.expect("LOST WAITER of the lock");
    for _ in 0..scene.draw(1..8) {
        scene.work("nightly", lock.lease(), 500..3000).await;
    }
    scene.let_go(lock.lease());
}

/// Adds to a counter now and then. Only a write that was on its way may have an unknown outcome.
async fn count(scene: Scene, client: Client) {
    let (kv, mut last, mut unknown) = (client.kv(), 0, 0);
    for _ in 0..8 {
        sleep(scene.time(0..10_000)).await;
        match kv.add("visits", 1).await {
            Ok(sum) => {
                assert!(sum > last && sum <= last + 1 + unknown, "DOUBLED: {sum} after {last}");
                (unknown, last) = (unknown - (sum - last - 1), sum);
            }
            Err(error) => {
                assert!(error.is_outage(), "LOST WAITER: a write ends with {error:?}");
                unknown += u64::from(error.outcome().is_unknown());
            }
        }
    }
}

fn joining(client: &Client, group: &str) -> Joining {
    let joining = client.consumer(group).producer("orders");
    if group == GROUPS[0] { joining.keys("eu/") } else { joining }
}

/// Gives each record a result, until this member is no longer the active one.
async fn consume(scene: Scene, mut consumer: Consumer) {
    let over: Result<Infallible, ConsumerError> = async {
        loop {
            let order = consumer.next().await?;
            scene.work(&consumer.group().name, consumer.lock().lease(), 0..300).await;
            consumer.commit([Record::new(order.offset.to_string())]).await?;
        }
    }
    .await;
    scene.let_go(consumer.lock().lease());
    let Err(error) = over;
    if !error.is_outage() && !matches!(error, ConsumerError::Superseded) {
        wait_for_operator(&scene, error).await;
    }
}

/// A group stands still only if it has missed records.
async fn wait_for_operator(scene: &Scene, error: ConsumerError) {
    let is_lossy = scene.seen().is_lossy;
    match error {
        ConsumerError::Trimmed { .. } => assert!(is_lossy, "FALSE ALARM: {error}"),
        // The operator has moved the group.
        ConsumerError::Superseded if is_lossy => {}
        error => panic!("LOST WAITER of a group: {error:?}"),
    }
    sleep(SECOND).await;
}

async fn stand_by(scene: Scene, client: Client) {
    loop {
        match joining(&client, GROUPS[0]).ttl(scene.ttl()).join().await {
            Ok(consumer) => consume(scene.clone(), consumer).await,
            Err(error) => wait_for_operator(&scene, error).await,
        }
    }
}

async fn share(scene: Scene, client: Client, process: SimulatedProcess) {
    loop {
        let error = match joining(&client, GROUPS[1]).ttl(scene.ttl()).share(PARTITIONS).await {
            Ok(mut partitions) => loop {
                match partitions.next().await {
                    Ok(consumer) => drop(process.spawn(consume(scene.clone(), consumer))),
                    Err(error) if error.is_outage() => break None,
                    Err(error) => break Some(error),
                }
            },
            Err(error) => Some(error),
        };
        if let Some(error) = error {
            wait_for_operator(&scene, error).await;
        }
    }
}

/// Decides what is due whenever it has the lock for that.
async fn decide(scene: Scene, client: Client) {
    let schedules = Schedules::new(&client);
    loop {
        let lock = schedules.lead().ttl(scene.ttl()).acquire().await.expect("LOST WAITER of the schedules");
        while let Ok(now_ms) = client.time_ms().await
            && schedules.decide(&lock, now_ms).await.is_ok()
            && !lock.lease().left().is_zero()
        {
            scene.work("cron", lock.lease(), 1000..3000).await;
        }
        scene.let_go(lock.lease());
    }
}

/// Runs what is due, with a new lease after each error.
async fn run_due_times(scene: Scene, client: Client) {
    let schedules = Schedules::new(&client);
    loop {
        let Ok(lease) = schedules.lease(scene.ttl()).await else { continue };
        let _over: Result<(), KvError> = async {
            while !lease.left().is_zero() {
                if let Some(due) = schedules.open().await?.first()
                    && let Some(due) = schedules.claim(due, "worker", &lease).await?
                {
                    for _ in 0..3 {
                        scene.work(&format!("due time {}", due.due_ms), &lease, 0..2000).await;
                    }
                    let (worker, last_line, interruptions) =
                        (String::new(), String::new(), due.interruptions);
                    schedules
                        .end(&due, Outcome::Ran { worker, code: 0, took_ms: 0, last_line, interruptions })
                        .await?;
                } else {
                    sleep(2 * SECOND).await;
                }
            }
            Ok(())
        }
        .await;
        scene.let_go(&lease);
    }
}

/// Writes orders among other records. Returns the end of the log after them.
async fn order(scene: Scene, client: Client) -> Offset {
    let (orders, noise) = (client.producer("orders").open().await, client.producer("noise").open().await);
    let (orders, noise, end) = (orders.unwrap(), noise.unwrap(), Instant::now() + STORM);
    while Instant::now() < end {
        let key = format!("{}/{}", ["eu", "us"][scene.draw(0..2) as usize], scene.draw(0..5));
        orders.append(Record::new("order").with_key(key)).await.unwrap();
        for _ in 0..scene.draw(0..3) {
            noise.append(Record::new("noise").with_key("eu/noise")).await.unwrap();
        }
        sleep(scene.time(0..3000)).await;
    }
    client.end().await.unwrap().end
}

/// Notes each order and each result.
async fn read(scene: Scene, client: Client) {
    let mut tail = client.tail(Offset(0)).await.unwrap();
    loop {
        let read = tail.next().await.unwrap();
        let (producer, mut seen) = (&*read.producer, scene.seen());
        let is_european = read.record.key.as_ref().is_some_and(|key| key.starts_with(b"eu/"));
        for group in GROUPS {
            if producer == "orders" && (is_european || group == GROUPS[1]) {
                seen.results.insert((group, read.offset), 0);
            } else if producer.starts_with(&format!("consumer/{group}")) {
                let order = str::from_utf8(read.record.value.as_ref().unwrap()).unwrap().parse().unwrap();
                let results = seen.results.get_mut(&(group, Offset(order))).unwrap();
                *results += 1;
                assert_eq!(*results, 1, "DOUBLED: order {order} in {group}");
            }
        }
        seen.read = read.offset.plus(1);
    }
}

/// Trims the log, and lets the groups go on that have missed records.
async fn operate(scene: Scene, client: Client) {
    loop {
        sleep(scene.time(0..8000)).await;
        let (read, is_lossy) = {
            let seen = scene.seen();
            (seen.read, seen.is_lossy)
        };
        let unread = scene.open().into_iter().min().filter(|_| !is_lossy);
        client.trim(unread.unwrap_or(read)).await.unwrap();
        sleep(scene.time(0..8000)).await;
        for group in GROUPS {
            for (lag, missed) in client.skip_trimmed(group).await.into_iter().flatten() {
                assert!(is_lossy, "FALSE ALARM: {lag:?}");
                let left_out = &mut scene.seen().left_out;
                *left_out = (left_out.0 + missed, left_out.1 && lag.is_counted);
            }
        }
    }
}

/// Keeps a process away again and again.
async fn trouble(scene: Scene, process: SimulatedProcess) {
    let end = Instant::now() + STORM;
    sleep(scene.time(0..20_000)).await;
    while Instant::now() < end {
        let length = scene.time(500..45_000);
        match scene.draw(0..3) {
            0 => process.freeze(),
            1 => process.cut_off(),
            _ => {
                // It starves: it runs for a few milliseconds in seconds.
                let fed = Instant::now() + length;
                while Instant::now() < fed {
                    process.freeze();
                    sleep(scene.time(500..8000)).await;
                    process.thaw();
                    sleep(scene.time(1..5)).await;
                }
                continue;
            }
        }
        sleep(length).await;
        process.thaw();
        process.reconnect();
        sleep(scene.time(0..15_000)).await;
    }
}

/// Freezes all brokers for a while, or kills the leader, or does nothing.
async fn trouble_brokers(scene: Scene, cluster: SimulatedCluster) {
    sleep(scene.time(0..40_000)).await;
    match scene.draw(0..3) {
        0 => {
            cluster.brokers().into_iter().for_each(|id| cluster.pause(id).unwrap());
            sleep(scene.time(1000..40_000)).await;
            cluster.brokers().into_iter().for_each(|id| cluster.resume(id).unwrap());
        }
        1 => {
            let dead = cluster.kill_leader().await.unwrap();
            sleep(scene.time(0..20_000)).await;
            cluster.restart(dead).unwrap();
        }
        _ => {}
    }
}

async fn run(scene: Scene, cluster: SimulatedCluster) {
    let patient = Config { deadline: 10 * CALM / 3, ..cluster.client_config() };
    let client = Client::connect(&patient).await.unwrap();
    joining(&client, GROUPS[0]).join().await.unwrap().leave().await.unwrap();
    drop(joining(&client, GROUPS[1]).share(PARTITIONS).await.unwrap());
    let (schedules, now_ms) = (Schedules::new(&client), client.time_ms().await.unwrap());
    let bill = Schedule {
        catch_up: CatchUp::All,
        interrupted: Interrupted::Again,
        ..Schedule::new("* * * * *", ["bill"])
    };
    schedules.add("bill", bill, now_ms - DUE_TIMES * 60_000).await.unwrap();

    // The first end by themselves, and so do the faults. The others work until the run is over.
    let (mut ending, mut faults, mut endless) = (Vec::new(), JoinSet::new(), vec![]);
    for role in 0..10 {
        let (process, scene) = (cluster.process(), scene.clone());
        let deadline = [10, 60][scene.draw(0..2) as usize] * SECOND;
        let client = Client::connect(&Config { deadline, ..process.client_config() }).await.unwrap();
        faults.spawn(trouble(scene.clone(), process.clone()));
        match role {
            0..3 => ending.push(process.spawn(wait_for_lock(scene, client))),
            3 => ending.push(process.spawn(count(scene, client))),
            4..6 => endless.push(process.spawn(stand_by(scene, client))),
            6..8 => endless.push(process.spawn(share(scene, client, process.clone()))),
            _ => endless.extend([
                process.spawn(decide(scene.clone(), client.clone())),
                process.spawn(run_due_times(scene, client)),
            ]),
        }
    }
    faults.spawn(trouble_brokers(scene.clone(), cluster.clone()));
    endless.push(tokio::spawn(read(scene.clone(), client.clone())));
    endless.push(tokio::spawn(operate(scene.clone(), client.clone())));
    let end = order(scene.clone(), client.clone()).await;
    faults.join_all().await;

    let finished = timeout(CALM, async {
        for task in ending {
            task.await.unwrap();
        }
        while scene.seen().read < end
            || scene.open().len() as u64 > scene.seen().left_out.0
            || schedules.history("bill", 100).await.unwrap().len() < DUE_TIMES as usize
        {
            sleep(SECOND).await;
        }
    });
    let finished = finished.await;
    assert!(endless.iter().all(|task| !task.is_finished()), "a process has ended: see above");
    let (open, (left_out, is_exact)) = (scene.open(), scene.seen().left_out);
    assert!(
        finished.is_ok(),
        "LOST WAITER, or SKIPPED: {open:?} have no result, and {left_out} were left out"
    );
    assert!(!is_exact || open.len() as u64 == left_out, "FALSE ALARM: {left_out} were left out, of {open:?}");
    let history = schedules.history("bill", 100).await.unwrap();
    assert!(history.iter().all(|past| matches!(past.outcome, Outcome::Ran { .. })), "SKIPPED: {history:?}");
}

#[test]
fn nothing_is_lost_or_doubled_while_clients_are_away() {
    for seed in super::seeds(SEEDS.chain(OLD_SEEDS)) {
        let seen = Seen {
            random: ChaCha8Rng::seed_from_u64(seed),
            holders: BTreeMap::new(),
            results: BTreeMap::new(),
            read: Offset(0),
            is_lossy: seed % 3 == 2,
            left_out: (0, true),
        };
        let brokers = if seed % 4 == 3 { 3 } else { 1 };
        simulate(seed, brokers, |cluster| run(Scene(Arc::new(Mutex::new(seen))), cluster));
    }
}
