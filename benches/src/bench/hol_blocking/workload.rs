//! The workload of each case. A case first prepares the cluster, and then its clients send requests as fast as they
//! can.
//!
//! Each client has its own thread and runtime, so that the OS schedules it like a separate process.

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
use sequor_cli::local_cluster::{
    cluster::{LocalCluster, POLL_INTERVAL, connect_with_retry, wait_for_leader},
    load_generator::{SESSION_TTL, build_batch},
};
use sequor_cli_common::{cluster_status, exit_codes::CliError, free_ports::reserve_free_addresses};
use sequor_client::{
    Client, Config, KeyRange, Op, RangeQuery, Transaction, WatchEvent, WatchQuery,
    protocol::{AclRule, BrokerId, Offset, QuotaKind},
};
use tokio::{
    sync::{Barrier, oneshot},
    task::JoinSet,
    time::{Instant, interval, sleep, timeout},
};

use super::{
    super::kv::populate_keys,
    args::{HolBlockingArgs, MB, WorkloadCase},
};

/// Number of puts per transaction.
const PUTS: u64 = 10_000;
/// Number of clients that list the keys concurrently.
const LISTINGS: u64 = 10;
/// Size in bytes of a watched value in the `watchers` case.
const VALUE_BYTES: usize = 100_000;
const LARGE_VALUE_BYTES: usize = 900_000;
/// The `large-values` case writes this many times fewer values than the `watchers` case.
const VALUES_PER_LARGE: u64 = 5;
/// Number of keys that the watched values are written to, round-robin.
const WATCHED_KEYS: u64 = 10;
/// Maximum number of concurrent handshakes. More would only queue up.
const HANDSHAKES: usize = 16;
/// Number of keys that the `reads` case reads.
const READ_KEYS: u64 = 40;
const READ_BYTES: usize = 500_000;
/// Number of reads that each concurrent reader performs, one after the other.
const READS_EACH: u64 = 3;
/// Number of records per batch that is written while the follower is down.
const MISSED_BATCH: u64 = 9;
const MISSED_BYTES: u64 = 100_000;
/// Timeout of one status request to the restarted follower.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for reading a broker's term after the workload.
const TERM_TIMEOUT: Duration = Duration::from_secs(2);
/// The request quota of each client in the `quotas` case. A client sends ten times that rate for `QUOTA_SECONDS`.
const QUOTA_PER_SECOND: u64 = 5;
const QUOTA_SECONDS: u64 = 10;
/// How long each client holds the semaphore.
const HOLD_TIME: Duration = Duration::from_millis(2);

/// A shared counter of the operations that a workload has completed.
#[derive(Clone, Debug, Default)]
pub(super) struct ThroughputCounter(Arc<AtomicU64>);

impl ThroughputCounter {
    fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The cluster that one benchmark case runs on.
pub(super) struct TestCluster {
    pub(super) cluster: LocalCluster,
    pub(super) config: Config,
    client: Client,
    initial_leader: BrokerId,
    pub(super) completed_operations: ThroughputCounter,
    /// Timeout for the workload.
    pub(super) workload_timeout: Duration,
}

impl TestCluster {
    pub(super) async fn start(dir: &Path, args: &HolBlockingArgs) -> Result<Self, CliError> {
        let mut cluster = LocalCluster::create(&dir.join("cluster"), &reserve_free_addresses(3)?)?;
        args.program.iter().for_each(|program| cluster.set_broker_binary(program));
        if args.quick {
            // Preallocating the default segments would take longer than the workload.
            cluster.set_env_var("SEQUOR_SEGMENT_BYTES".into(), (8 << 20).to_string().into());
        }
        cluster.start_all_brokers()?;
        let limit = Duration::from_secs(args.seconds);
        let request_timeout = limit.min(*Config::REQUEST_TIMEOUT_RANGE.end());
        let config = Config::load(cluster.context_path())?.with_request_timeout(request_timeout);
        let client = connect_with_retry(&mut cluster, &config).await?;
        let initial_leader = wait_for_leader(&mut cluster, &client, &config).await?;
        Ok(Self {
            cluster,
            config,
            client,
            initial_leader,
            completed_operations: ThroughputCounter::default(),
            workload_timeout: limit,
        })
    }

    /// Returns the process ID of the initial leader.
    pub(super) fn initial_leader_pid(&self) -> Option<u32> {
        self.cluster.pid(self.initial_leader)
    }

    /// Waits for a leader, and returns the highest term of any broker.
    pub(super) async fn highest_term(&mut self) -> u64 {
        // The term is still informative if no leader is elected.
        let _ignored = wait_for_leader(&mut self.cluster, &self.client, &self.config).await;
        let rows = cluster_status::fetch_status_rows(&self.client, &self.config.brokers, TERM_TIMEOUT).await;
        rows.iter().filter_map(|row| row.term).max().unwrap_or(0)
    }
}

/// Runs a client on its own thread, and cancels it after `limit`.
pub(super) async fn run_on_own_thread<W>(
    limit: Duration,
    work: impl FnOnce() -> W + Send + 'static,
) -> Result<(), CliError>
where
    W: Future<Output = Result<(), CliError>>,
{
    let (sender, receiver) = oneshot::channel();
    thread::spawn(move || {
        let result = sequor_cli_common::process_lifecycle::block_on(async {
            timeout(limit, work()).await.unwrap_or(Ok(()))
        });
        let _ignored = sender.send(result);
    });
    receiver.await.expect("the thread does not panic")
}

impl WorkloadCase {
    pub(super) fn name(self) -> String {
        self.to_possible_value().expect("no case is hidden").get_name().to_owned()
    }

    /// Returns the number of threads that the case's clients use. A follower that catches up counts as one.
    pub(super) fn client_thread_count(self) -> u64 {
        match self {
            Self::Listings => LISTINGS,
            Self::Watchers | Self::LargeValues => 2,
            Self::Quotas => 0,
            _ => 1,
        }
    }

    /// Returns the number of operations that the case must complete.
    pub(super) fn required_operations(self, args: &HolBlockingArgs) -> u64 {
        match self {
            Self::Delete => args.keys,
            Self::Transactions => args.transactions,
            Self::Listings => args.keys * LISTINGS,
            Self::Watchers => args.values * args.watchers,
            Self::LargeValues => args.values / VALUES_PER_LARGE * args.watchers,
            Self::Follower => catch_up_record_count(args),
            Self::Reads => args.reads * READS_EACH,
            Self::Semaphore => args.waiters,
            Self::Quotas => args.quota_clients * QUOTA_PER_SECOND * QUOTA_SECONDS,
        }
    }

    /// Prepares the cluster. Returns a time limit for the workload if the case derives one from a baseline run.
    pub(super) async fn prepare_cluster(
        self,
        test_cluster: &mut TestCluster,
        args: &HolBlockingArgs,
    ) -> Result<Option<Duration>, CliError> {
        match self {
            Self::Delete | Self::Listings => populate_keys(&test_cluster.client, args.keys, 1).await?,
            Self::Follower => {
                test_cluster.cluster.kill(pick_follower(test_cluster))?;
                let batch = build_batch(MISSED_BATCH, MISSED_BYTES)?;
                let session = test_cluster.client.anonymous_producer(SESSION_TTL).open().await?;
                for _ in 0..catch_up_record_count(args) / MISSED_BATCH {
                    session.send_batch(batch.clone()).await?.await?;
                }
            }
            Self::Reads => {
                for number in 0..READ_KEYS {
                    test_cluster.client.kv().put(format!("read/{number}"), vec![b'x'; READ_BYTES]).await?;
                }
            }
            Self::Semaphore => {
                let started = Instant::now();
                let completed = ThroughputCounter::default();
                contend_for_semaphore(test_cluster, args.waiters, 1, &completed).await?;
                return Ok(Some(started.elapsed() * 2));
            }
            Self::Quotas => {
                let rules =
                    [AclRule::Write(String::new()), AclRule::Limit(QuotaKind::Requests, QUOTA_PER_SECOND)];
                for number in 0..args.quota_clients {
                    test_cluster.client.acls().grant(&quota_client_name(number), &rules).await?;
                }
            }
            Self::Transactions | Self::Watchers | Self::LargeValues => {}
        }
        Ok(None)
    }

    /// Runs the workload until it is complete or times out.
    pub(super) async fn run_workload(
        self,
        test_cluster: &mut TestCluster,
        args: &HolBlockingArgs,
    ) -> Result<(), CliError> {
        let limit = test_cluster.workload_timeout;
        let config = test_cluster.config.clone();
        let completed = test_cluster.completed_operations.clone();
        match self {
            Self::Delete => run_on_own_thread(limit, || run_deletes(config, completed)).await,
            Self::Transactions => {
                let count = args.transactions;
                run_on_own_thread(limit, move || run_transactions(config, count, completed)).await
            }
            Self::Listings => {
                let mut clients = JoinSet::new();
                for _ in 0..LISTINGS {
                    let config = config.clone();
                    let completed = completed.clone();
                    clients.spawn(run_on_own_thread(limit, || list_keys(config, completed)));
                }
                join_all(clients).await
            }
            Self::Watchers => run_watchers(test_cluster, args.watchers, args.values, VALUE_BYTES).await,
            Self::LargeValues => {
                run_watchers(test_cluster, args.watchers, args.values / VALUES_PER_LARGE, LARGE_VALUE_BYTES)
                    .await
            }
            Self::Follower => catch_up_follower(test_cluster, catch_up_record_count(args)).await,
            Self::Reads => {
                let count = args.reads;
                run_on_own_thread(limit, move || run_reads(config, count, completed)).await
            }
            Self::Semaphore => contend_for_semaphore(test_cluster, args.waiters, 2, &completed).await,
            Self::Quotas => {
                let count = args.quota_clients;
                run_on_own_thread(limit, move || run_over_quota_clients(config, count, completed)).await
            }
        }
    }
}

/// Waits until all tasks have finished, or the first one fails.
async fn join_all(mut tasks: JoinSet<Result<(), CliError>>) -> Result<(), CliError> {
    while let Some(done) = tasks.join_next().await {
        done.expect("the task does not panic")?;
    }
    Ok(())
}

async fn run_deletes(config: Config, completed: ThroughputCounter) -> Result<(), CliError> {
    let client = Client::connect(&config).await?;
    completed.add(client.kv().delete(KeyRange::prefix("bench/")).await?);
    Ok(())
}

async fn run_transactions(config: Config, count: u64, completed: ThroughputCounter) -> Result<(), CliError> {
    let kv = Client::connect(&config).await?.kv();
    for number in 0..count {
        let puts = (0..PUTS).map(|put| Op::put(format!("k/{number}/{put}"), "v"));
        kv.transact(puts.fold(Transaction::new(), Transaction::then)).await?;
        completed.add(1);
    }
    Ok(())
}

async fn list_keys(config: Config, completed: ThroughputCounter) -> Result<(), CliError> {
    let kv = Client::connect(&config).await?.kv();
    let mut next = Some(RangeQuery::new(KeyRange::prefix("bench/")));
    while let Some(query) = next {
        let page = kv.range(query.clone()).await?;
        completed.add(page.page.items.len() as u64);
        next = query.next_page(&page);
    }
    Ok(())
}

/// Runs one writer and many watchers. All watchers share one thread, but each has its own connection.
async fn run_watchers(
    test_cluster: &TestCluster,
    watchers: u64,
    values: u64,
    size: usize,
) -> Result<(), CliError> {
    let limit = test_cluster.workload_timeout;
    let completed = test_cluster.completed_operations.clone();
    let config = test_cluster.config.clone();
    let (ready, started) = oneshot::channel();
    let watching = run_on_own_thread(limit, move || async move {
        let mut tasks = JoinSet::new();
        let handshakes = Arc::new(tokio::sync::Semaphore::new(HANDSHAKES));
        let barrier = Arc::new(Barrier::new(usize::try_from(watchers).expect("the count is bounded") + 1));
        for _ in 0..watchers {
            let config = config.clone();
            let completed = completed.clone();
            let handshakes = Arc::clone(&handshakes);
            let barrier = Arc::clone(&barrier);
            tasks.spawn(async move {
                let permit = handshakes.acquire_owned().await.expect("the semaphore is never closed");
                let client = Client::connect(&config).await?;
                let mut watcher = client.kv().watch(WatchQuery::new(KeyRange::prefix("big/"))).await?;
                drop(permit);
                barrier.wait().await;

                let mut seen = 0;
                while seen < values {
                    if matches!(watcher.recv().await?, WatchEvent::Changed(_)) {
                        seen += 1;
                        completed.add(1);
                    }
                }
                Ok(())
            });
        }

        barrier.wait().await;
        let _ignored = ready.send(());
        join_all(tasks).await
    });

    let config = test_cluster.config.clone();
    let writing = run_on_own_thread(limit, move || async move {
        let kv = Client::connect(&config).await?.kv();
        if started.await.is_ok() {
            for number in 0..values {
                kv.put(format!("big/{}", number % WATCHED_KEYS), vec![b'x'; size]).await?;
            }
        }
        Ok(())
    });
    tokio::try_join!(watching, writing).map(drop)
}

fn catch_up_record_count(args: &HolBlockingArgs) -> u64 {
    (args.missed * MB / MISSED_BYTES).next_multiple_of(MISSED_BATCH)
}

fn pick_follower(test_cluster: &TestCluster) -> BrokerId {
    test_cluster
        .cluster
        .broker_ids()
        .into_iter()
        .find(|id| *id != test_cluster.initial_leader)
        .expect("the cluster has three brokers")
}

/// Restarts the killed follower and waits until it has all records.
async fn catch_up_follower(test_cluster: &mut TestCluster, records: u64) -> Result<(), CliError> {
    let follower = pick_follower(test_cluster);
    let started = Instant::now();
    test_cluster.cluster.start_broker(follower)?;

    while test_cluster.completed_operations.get() < records
        && started.elapsed() < test_cluster.workload_timeout
    {
        if let Ok(report) = test_cluster.client.cluster().status(follower, RESPONSE_TIMEOUT).await {
            let Offset(end) = report.status.end;
            test_cluster
                .completed_operations
                .add(end.saturating_sub(test_cluster.completed_operations.get()));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn run_reads(config: Config, count: u64, completed: ThroughputCounter) -> Result<(), CliError> {
    let kv = Client::connect(&config).await?.kv();
    let mut reads = JoinSet::new();
    for number in 0..count {
        let kv = kv.clone();
        let completed = completed.clone();
        reads.spawn(async move {
            for time in 0..READS_EACH {
                kv.get(format!("read/{}", (number + time) % READ_KEYS)).await?;
                completed.add(1);
            }
            Ok(())
        });
    }
    join_all(reads).await
}

/// Makes `waiters` clients contend for a semaphore with `slots` slots. Each client holds its slot briefly.
async fn contend_for_semaphore(
    test_cluster: &TestCluster,
    waiters: u64,
    slots: usize,
    completed: &ThroughputCounter,
) -> Result<(), CliError> {
    let config = test_cluster.config.clone();
    let completed = completed.clone();
    run_on_own_thread(test_cluster.workload_timeout, move || async move {
        let client = Client::connect(&config).await?;
        let mut waiting = JoinSet::new();
        for _ in 0..waiters {
            let lock = client.lock(format!("herd-{slots}")).slots(slots);
            let completed = completed.clone();
            waiting.spawn(async move {
                let held = lock.acquire().await?;
                sleep(HOLD_TIME).await;
                held.release().await?;
                completed.add(1);
                Ok(())
            });
        }
        join_all(waiting).await
    })
    .await
}

fn quota_client_name(number: u64) -> String {
    format!("limited-{number}")
}

/// Runs clients that each send ten times their quota, until each has completed as many requests as its quota allows.
async fn run_over_quota_clients(
    config: Config,
    count: u64,
    completed: ThroughputCounter,
) -> Result<(), CliError> {
    let mut clients = JoinSet::new();
    for number in 0..count {
        let config = config.clone().impersonating(quota_client_name(number));
        clients.spawn(async move { Ok::<_, CliError>((number, Client::connect(&config).await?)) });
    }

    let mut senders = JoinSet::new();
    while let Some(client) = clients.join_next().await {
        let (number, client) = client.expect("the task does not panic")?;
        let completed = completed.clone();
        senders.spawn(async move {
            let mut puts = JoinSet::new();
            let mut done = 0;
            let mut clock = interval(Duration::from_secs(1) / (10 * QUOTA_PER_SECOND as u32));
            while done < QUOTA_PER_SECOND * QUOTA_SECONDS {
                tokio::select! {
                    _ = clock.tick() => {
                        let kv = client.kv();
                        puts.spawn(async move { kv.put(format!("limited/{number}"), "x").await });
                    }
                    Some(put) = puts.join_next() => {
                        put.expect("the task does not panic")?;
                        done += 1;
                        completed.add(1);
                    }
                }
            }
            Ok(())
        });
    }
    join_all(senders).await
}
