//! The *latency probe* of the head-of-line blocking benchmark: a client that writes one key in a loop and records the
//! latency.
//!
//! A plain mean would hide a stall, because only one request waits through it. The histogram is therefore corrected for
//! coordinated omission: a long wait also counts for the writers that would have arrived during it, one every 10 ms.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use hdrhistogram::Histogram;
use sequor_cli_common::exit_codes::CliError;
use sequor_client::{Client, Config};
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{Instant, sleep, timeout_at},
};

use super::{
    super::latency_recorder::{micros, new_latency_histogram},
    workload::run_on_own_thread,
};

/// The expected interval between writes in microseconds, for the coordinated omission correction.
const EXPECTED_INTERVAL_US: u64 = 10_000;
/// Backoff after a failed write. The recorded latency of a write includes its retries.
const RETRY_BACKOFF: Duration = Duration::from_millis(10);
/// How long the last write may take after the workload has ended.
const GRACE: Duration = Duration::from_secs(30);

/// A running client that writes one key in a loop and records the latency of each write.
pub(super) struct LatencyProbeClient {
    shared: Arc<LatencyProbeState>,
    writer_task: JoinHandle<Result<(), CliError>>,
}

struct LatencyProbeState {
    should_stop: AtomicBool,
    latencies: Mutex<Histogram<u64>>,
}

impl LatencyProbeClient {
    /// Starts writing on a separate thread, and returns after the first write.
    pub(super) async fn start(config: &Config, limit: Duration) -> Result<Self, CliError> {
        let shared = Arc::new(LatencyProbeState {
            should_stop: AtomicBool::new(false),
            latencies: Mutex::new(new_latency_histogram()),
        });
        let (ready, started) = oneshot::channel();
        let config = config.clone();
        let own = Arc::clone(&shared);
        let deadline = Instant::now() + limit + GRACE;
        let work = move || async move { run_probe_writes(&config, deadline, &own, ready).await };
        let writer_task = tokio::spawn(run_on_own_thread(limit + 2 * GRACE, work));
        // If the task fails before its first write, `stop` returns the error.
        let _failed = started.await;
        Ok(Self { shared, writer_task })
    }

    /// Stops after the current write. Returns the write latencies in microseconds.
    pub(super) async fn stop(self) -> Result<Histogram<u64>, CliError> {
        self.shared.should_stop.store(true, Ordering::Relaxed);
        self.writer_task.await.expect("the writer task does not panic")?;
        let latencies = self.shared.latencies.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(latencies.clone())
    }
}

async fn run_probe_writes(
    config: &Config,
    deadline: Instant,
    shared: &LatencyProbeState,
    ready: oneshot::Sender<()>,
) -> Result<(), CliError> {
    let client = Client::connect(config).await?;
    let kv = client.kv();
    kv.put("bystander", "0").await?;
    let _ignored = ready.send(());

    while !shared.should_stop.load(Ordering::Relaxed) && Instant::now() < deadline {
        let started = Instant::now();
        let written = async {
            while kv.put("bystander", "1").await.is_err() {
                sleep(RETRY_BACKOFF).await;
            }
        };

        // A write that is incomplete at the deadline is recorded with the time that it has taken so far.
        let _late = timeout_at(deadline, written).await;
        let mut latencies = shared.latencies.lock().unwrap_or_else(PoisonError::into_inner);
        latencies
            .record_correct(micros(started.elapsed()), EXPECTED_INTERVAL_US)
            .expect("the latency is within the histogram's range");
    }
    Ok(())
}
