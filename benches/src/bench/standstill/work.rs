//! The work of each case. Each has two parts: it prepares the cluster, and then its clients work as fast as they can.
//!
//! Each client has a thread with a runtime of its own, so that to the scheduler it is like a process.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use clap::ValueEnum as _;
use tokio::{
    sync::{Barrier, oneshot},
    task::JoinSet,
    time::{Instant, interval, sleep, timeout},
};

use sequor_client::{
    Client, Config, Keys, Query, Step, Transaction, Watch, Watched,
    protocol::{BrokerId, Offset, Quota, Rule},
};

use super::{
    super::kv::fill,
    args::{Case, MB, StandstillArgs},
};
use sequor_cli_common::{exit::Failure, ports::free_addresses, cluster_status};
use sequor_cli::local::{cluster::{Cluster, LOOK, connect, wait_for_leader}, load::{SESSION_TTL, batch}};

/// Puts in a transaction. Count.
const PUTS: u64 = 10_000;
/// Clients that list at once. Count.
const LISTINGS: u64 = 10;
/// Values that are watched. Bytes.
const VALUE_BYTES: usize = 100_000;
const LARGE_VALUE_BYTES: usize = 900_000;
/// There is one large value for so many others.
const VALUES_PER_LARGE: u64 = 5;
/// Keys that these are written to, one after the other. Count.
const WATCHED_KEYS: u64 = 10;
/// Connections that are made at once: more of them would wait for their handshakes. Count.
const HANDSHAKES: usize = 16;
/// Values that are read, and their size. Count, and bytes.
const READ_KEYS: u64 = 40;
const READ_BYTES: usize = 500_000;
/// How often each of the reads in flight is repeated. Count.
const READS_EACH: u64 = 3;
/// What a follower missed: records in a batch, and their size. Count, and bytes.
const MISSED_BATCH: u64 = 9;
const MISSED_BYTES: u64 = 100_000;
/// Longest wait for one answer of a broker that was away.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest wait for one broker to say its term, when the work is over.
const TERM_TIMEOUT: Duration = Duration::from_secs(2);
/// Clients with a limit, what each may ask for, and how long they try ten times as much. Count, requests a second, and
/// seconds.
const LIMITED: u64 = 100;
const LIMIT: u64 = 5;
const LIMITED_SECONDS: u64 = 10;
/// How long each holder has the semaphore.
const HELD: Duration = Duration::from_millis(2);

/// How much is done.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally(Arc<AtomicU64>);

impl Tally {
    fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A cluster under work.
pub(super) struct Stage {
    pub(super) cluster: Cluster,
    pub(super) config: Config,
    client: Client,
    leader: BrokerId,
    pub(super) tally: Tally,
    /// Longest time for the work.
    pub(super) limit: Duration,
}

impl Stage {
    pub(super) async fn begin(dir: &Path, args: &StandstillArgs) -> Result<Self, Failure> {
        let mut cluster = Cluster::make(&dir.join("cluster"), &free_addresses(3)?)?;
        args.program.iter().for_each(|program| cluster.run_by(program));
        cluster.launch_all()?;
        let limit = Duration::from_secs(args.seconds);
        let config = Config { deadline: limit, ..Config::load(cluster.context())? };
        let client = connect(&mut cluster, &config).await?;
        let leader = wait_for_leader(&mut cluster, &client, &config).await?;
        Ok(Self { cluster, config, client, leader, tally: Tally::default(), limit })
    }

    /// The process of the broker that led at first.
    pub(super) fn process(&self) -> Option<u32> {
        self.cluster.process(self.leader)
    }

    /// The newest term that a broker knows, once there is a leader again.
    pub(super) async fn term(&mut self) -> u64 {
        // Without a leader, the term still says something.
        let _nobody = wait_for_leader(&mut self.cluster, &self.client, &self.config).await;
        let rows = cluster_status::ask(&self.client, &self.config.brokers, TERM_TIMEOUT).await;
        rows.iter().filter_map(|row| row.term).max().unwrap_or(0)
    }
}

/// Runs a client in a thread of its own, and gives it up at the limit.
pub(super) async fn apart<W>(
    limit: Duration,
    work: impl FnOnce() -> W + Send + 'static,
) -> Result<(), Failure>
where
    W: Future<Output = Result<(), Failure>>,
{
    let (tell, told) = oneshot::channel();
    thread::spawn(move || {
        let worked = sequor_cli_common::program::block_on(async { timeout(limit, work()).await.unwrap_or(Ok(())) });
        let _nobody = tell.send(worked);
    });
    told.await.expect("the thread does not panic")
}

impl Case {
    pub(super) fn name(self) -> String {
        self.to_possible_value().expect("none is hidden").get_name().to_owned()
    }

    /// Threads that its clients have. A broker that catches up counts as one.
    pub(super) fn clients(self) -> u64 {
        match self {
            Self::Listings => LISTINGS,
            Self::Watchers | Self::LargeValues => 2,
            Self::Limits => 0,
            _ => 1,
        }
    }

    /// What the tally shows when all is done.
    pub(super) fn total(self, args: &StandstillArgs) -> u64 {
        match self {
            Self::Delete => args.keys,
            Self::Transactions => args.transactions,
            Self::Listings => args.keys * LISTINGS,
            Self::Watchers => args.values * args.watchers,
            Self::LargeValues => args.values / VALUES_PER_LARGE * args.watchers,
            Self::Follower => records_missed(args),
            Self::Reads => args.reads * READS_EACH,
            Self::Semaphore => args.waiters,
            Self::Limits => LIMITED * LIMIT * LIMITED_SECONDS,
        }
    }

    /// Prepares the cluster. Says how long the work may take, if that is found out here.
    pub(super) async fn prepare(
        self,
        stage: &mut Stage,
        args: &StandstillArgs,
    ) -> Result<Option<Duration>, Failure> {
        match self {
            Self::Delete | Self::Listings => fill(&stage.client, args.keys, 1).await?,
            Self::Follower => {
                stage.cluster.kill(follower(stage))?;
                let (batch, session) =
                    (batch(MISSED_BATCH, MISSED_BYTES)?, stage.client.session(SESSION_TTL).open().await?);
                for _ in 0..records_missed(args) / MISSED_BATCH {
                    session.send_batch(batch.clone()).await?.await?;
                }
            }
            Self::Reads => {
                for number in 0..READ_KEYS {
                    stage.client.kv().put(format!("read/{number}"), vec![b'x'; READ_BYTES]).await?;
                }
            }
            Self::Semaphore => {
                let (begun, tally) = (Instant::now(), Tally::default());
                hold(stage, args.waiters, 1, &tally).await?;
                return Ok(Some(begun.elapsed() * 2));
            }
            Self::Limits => {
                let rules = [Rule::Write(String::new()), Rule::Limit(Quota::Requests, LIMIT)];
                for number in 0..LIMITED {
                    stage.client.allow(&limited(number), &rules).await?;
                }
            }
            Self::Transactions | Self::Watchers | Self::LargeValues => {}
        }
        Ok(None)
    }

    /// Does the work, until all is done or the time is over.
    pub(super) async fn work(self, stage: &mut Stage, args: &StandstillArgs) -> Result<(), Failure> {
        let (limit, config, tally) = (stage.limit, stage.config.clone(), stage.tally.clone());
        match self {
            Self::Delete => apart(limit, || delete(config, tally)).await,
            Self::Transactions => {
                let count = args.transactions;
                apart(limit, move || transact(config, count, tally)).await
            }
            Self::Listings => {
                let mut clients = JoinSet::new();
                for _ in 0..LISTINGS {
                    let (config, tally) = (config.clone(), tally.clone());
                    clients.spawn(apart(limit, || list(config, tally)));
                }
                all(clients).await
            }
            Self::Watchers => watch(stage, args.watchers, args.values, VALUE_BYTES).await,
            Self::LargeValues => {
                watch(stage, args.watchers, args.values / VALUES_PER_LARGE, LARGE_VALUE_BYTES).await
            }
            Self::Follower => catch_up(stage, records_missed(args)).await,
            Self::Reads => {
                let count = args.reads;
                apart(limit, move || read(config, count, tally)).await
            }
            Self::Semaphore => hold(stage, args.waiters, 2, &tally).await,
            Self::Limits => apart(limit, move || insist(config, tally)).await,
        }
    }
}

/// Waits for all of them, or for the first that fails.
async fn all(mut tasks: JoinSet<Result<(), Failure>>) -> Result<(), Failure> {
    while let Some(done) = tasks.join_next().await {
        done.expect("nobody panics")?;
    }
    Ok(())
}

async fn delete(config: Config, tally: Tally) -> Result<(), Failure> {
    let client = Client::connect(&config).await?;
    tally.add(client.kv().delete(Keys::prefix("bench/")).await?);
    Ok(())
}

async fn transact(config: Config, count: u64, tally: Tally) -> Result<(), Failure> {
    let kv = Client::connect(&config).await?.kv();
    for number in 0..count {
        let puts = (0..PUTS).map(|put| Step::put(format!("k/{number}/{put}"), "v"));
        kv.transact(puts.fold(Transaction::new(), Transaction::then)).await?;
        tally.add(1);
    }
    Ok(())
}

async fn list(config: Config, tally: Tally) -> Result<(), Failure> {
    let kv = Client::connect(&config).await?.kv();
    let mut next = Some(Query::new(Keys::prefix("bench/")));
    while let Some(query) = next {
        let page = kv.range(query.clone()).await?;
        tally.add(page.selection.items.len() as u64);
        next = query.following(&page);
    }
    Ok(())
}

/// Many watch what one writes. The first of two threads has all watchers, each with a connection of its own.
async fn watch(stage: &Stage, watchers: u64, values: u64, size: usize) -> Result<(), Failure> {
    let (limit, tally, config) = (stage.limit, stage.tally.clone(), stage.config.clone());
    let (ready, begun) = oneshot::channel();
    let watching = apart(limit, move || async move {
        let (mut tasks, handshakes) = (JoinSet::new(), Arc::new(tokio::sync::Semaphore::new(HANDSHAKES)));
        let all_there = Arc::new(Barrier::new(usize::try_from(watchers).expect("it has a limit") + 1));
        for _ in 0..watchers {
            let (config, tally, handshakes, all_there) =
                (config.clone(), tally.clone(), Arc::clone(&handshakes), Arc::clone(&all_there));
            tasks.spawn(async move {
                let turn = handshakes.acquire_owned().await.expect("nobody closes it");
                let client = Client::connect(&config).await?;
                let mut watcher = client.kv().watch(Watch::new(Keys::prefix("big/"))).await?;
                drop(turn);
                all_there.wait().await;
                let mut seen = 0;
                while seen < values {
                    if matches!(watcher.next().await?, Watched::Changed(_)) {
                        seen += 1;
                        tally.add(1);
                    }
                }
                Ok(())
            });
        }
        all_there.wait().await;
        let _nobody = ready.send(());
        all(tasks).await
    });
    let config = stage.config.clone();
    let writing = apart(limit, move || async move {
        let kv = Client::connect(&config).await?.kv();
        if begun.await.is_ok() {
            for number in 0..values {
                kv.put(format!("big/{}", number % WATCHED_KEYS), vec![b'x'; size]).await?;
            }
        }
        Ok(())
    });
    tokio::try_join!(watching, writing).map(drop)
}

fn records_missed(args: &StandstillArgs) -> u64 {
    (args.missed * MB / MISSED_BYTES).next_multiple_of(MISSED_BATCH)
}

fn follower(stage: &Stage) -> BrokerId {
    stage.cluster.ids().into_iter().find(|id| *id != stage.leader).expect("there are three")
}

/// Starts the broker that was away, and waits until it has all records.
async fn catch_up(stage: &mut Stage, records: u64) -> Result<(), Failure> {
    let (follower, begun) = (follower(stage), Instant::now());
    stage.cluster.launch(follower)?;
    while stage.tally.get() < records && begun.elapsed() < stage.limit {
        if let Ok(report) = stage.client.status(follower, ANSWER_TIMEOUT).await {
            let Offset(end) = report.status.end;
            stage.tally.add(end.saturating_sub(stage.tally.get()));
        }
        sleep(LOOK).await;
    }
    Ok(())
}

async fn read(config: Config, count: u64, tally: Tally) -> Result<(), Failure> {
    let (kv, mut reads) = (Client::connect(&config).await?.kv(), JoinSet::new());
    for number in 0..count {
        let (kv, tally) = (kv.clone(), tally.clone());
        reads.spawn(async move {
            for time in 0..READS_EACH {
                kv.get(format!("read/{}", (number + time) % READ_KEYS)).await?;
                tally.add(1);
            }
            Ok(())
        });
    }
    all(reads).await
}

/// Many wait for a lock with so many slots, and each holds it for a moment.
async fn hold(stage: &Stage, waiters: u64, slots: usize, tally: &Tally) -> Result<(), Failure> {
    let (config, tally) = (stage.config.clone(), tally.clone());
    apart(stage.limit, move || async move {
        let (client, mut waiting) = (Client::connect(&config).await?, JoinSet::new());
        for _ in 0..waiters {
            let (lock, tally) = (client.lock(format!("herd-{slots}")).slots(slots), tally.clone());
            waiting.spawn(async move {
                let held = lock.acquire().await?;
                sleep(HELD).await;
                held.release().await?;
                tally.add(1);
                Ok(())
            });
        }
        all(waiting).await
    })
    .await
}

fn limited(number: u64) -> String {
    format!("limited-{number}")
}

/// Clients that each send ten times as many requests as they may, until they have had what they may.
async fn insist(config: Config, tally: Tally) -> Result<(), Failure> {
    let mut clients = JoinSet::new();
    for number in 0..LIMITED {
        let config = Config { impersonates: Some(limited(number)), ..config.clone() };
        clients.spawn(async move { Ok::<_, Failure>((number, Client::connect(&config).await?)) });
    }
    let mut insisting = JoinSet::new();
    while let Some(client) = clients.join_next().await {
        let ((number, client), tally) = (client.expect("nobody panics")?, tally.clone());
        insisting.spawn(async move {
            let (mut puts, mut done) = (JoinSet::new(), 0);
            let mut clock = interval(Duration::from_secs(1) / (10 * LIMIT as u32));
            while done < LIMIT * LIMITED_SECONDS {
                tokio::select! {
                    _ = clock.tick() => {
                        let kv = client.kv();
                        puts.spawn(async move { kv.put(format!("limited/{number}"), "x").await });
                    }
                    Some(put) = puts.join_next() => {
                        put.expect("nobody panics")?;
                        done += 1;
                        tally.add(1);
                    }
                }
            }
            Ok(())
        });
    }
    all(insisting).await
}
