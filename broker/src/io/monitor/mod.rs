//! The monitor: a thread that serves metrics and health checks, and samples disk space and memory usage.
//!
//! ```text
//!   driver ──► status, ten times a second ──► shared state ──► /metrics  /livez  /readyz
//!   driver ◄── disk space and memory usage, every ten seconds ── the OS
//! ```
//!
//! The broker's thread never blocks on the monitor. It publishes its status to the shared state, and skips an update if
//! a reader holds the lock. So frequent or slow scrapes do not affect the broker's clients, and `/livez` responds even
//! when the broker's thread is stuck.
//!
//! The monitor thread starts before the broker reads its log, which can take a long time. It keeps running while the
//! broker repairs itself.

pub(super) mod commit_latency;
pub(super) mod event_loop_timer;
pub(super) mod histogram;
pub(super) mod http;
pub(super) mod metrics;
pub(super) mod published_status;

use std::{
    future::ready,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Instant, SystemTime},
};

use rustix::fs::statvfs;
use sequor_protocol::{DiskSpace, LimitedResourceKind, ResourceUsage};
use tokio::{
    sync::{oneshot, watch},
    time::interval,
};

use self::{
    http::HttpResponse,
    published_status::{MonitorState, StatusSnapshot},
};
use super::{
    ServeError,
    host_environment::new_runtime,
    limits::{
        APPLY_LAG_MAX, DISK_SPACE_POLL_INTERVAL, MEMORY_POLL_INTERVAL, MONITOR_UPDATE_INTERVAL,
        THREAD_JOIN_POLL_INTERVAL, THREAD_JOIN_TIMEOUT,
    },
    relay::RelayMetrics,
};
use crate::platform;

/// The activity that a broker reports during startup, before it serves clients.
pub(super) const READING_LOG: &str = "reading its log";

/// The driver's handle to the monitor thread. Dropping it stops the thread.
#[derive(Debug)]
pub(super) struct MonitorHandle {
    shared_state: Arc<MonitorState>,
    last_published: Option<Instant>,
    lag: ApplyLag,
    disk_space_samples: watch::Receiver<Option<DiskSpace>>,
    /// Stops the monitor thread when it is dropped. `None` only while the monitor is being dropped.
    stop_sender: Option<oneshot::Sender<()>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl MonitorHandle {
    /// Starts the monitor thread. It samples the disk that holds the directory `data`, and serves HTTP at the address
    /// `http`.
    ///
    /// # Errors
    ///
    /// Fails if the address cannot be bound, or if the thread cannot be started.
    pub(super) fn start(data: &Path, http: Option<SocketAddr>) -> Result<Self, ServeError> {
        let system = |source| ServeError::System { what: "monitor", source };
        let listener = http.map(listen).transpose()?;
        let snapshot = Mutex::default();
        let not_serving_reason = Mutex::new(READING_LOG.to_owned());
        let disk_space = watch::Sender::new(None);
        let memory_usage = watch::Sender::new(None);
        let shared_state = Arc::new(MonitorState {
            start_time: SystemTime::now(),
            snapshot,
            not_serving_reason,
            disk_space,
            memory_usage,
            relay: Arc::default(),
        });

        let (end, ended) = oneshot::channel();
        let thread_shared = Arc::clone(&shared_state);
        let data = data.to_path_buf();
        let runtime = new_runtime()?;
        let http_shared = Arc::clone(&shared_state);
        let handler = move |path: String| ready(route(&path, &http_shared));
        let thread = thread::Builder::new().name("sequor-monitor".to_owned()).spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _dropped = ended => {}
                    () = sample_disk_space(&thread_shared, data) => {}
                    () = sample_memory(&thread_shared) => {}
                    never = http::serve(listener, handler) => match never {},
                }
            });
        });

        let thread = Some(thread.map_err(system)?);
        Ok(Self {
            disk_space_samples: shared_state.disk_space.subscribe(),
            shared_state,
            last_published: None,
            lag: ApplyLag::default(),
            stop_sender: Some(end),
            thread,
        })
    }

    /// Sets the activity to report while the broker is not serving.
    pub(super) fn set_not_serving_reason(&self, activity: &str) {
        activity.clone_into(
            &mut self.shared_state.not_serving_reason.lock().unwrap_or_else(PoisonError::into_inner),
        );
        self.shared_state.snapshot.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Returns the counters that the relay updates.
    pub(super) fn relay_metrics(&self) -> Arc<RelayMetrics> {
        Arc::clone(&self.shared_state.relay)
    }

    /// Returns whether the next status update is due.
    pub(super) fn is_publish_due(&self) -> bool {
        self.last_published.is_none_or(|published| published.elapsed() >= MONITOR_UPDATE_INTERVAL)
    }

    /// Returns the disk space if it has been sampled since the last call.
    pub(super) fn take_disk_space_sample(&mut self) -> Option<DiskSpace> {
        self.disk_space_samples.has_changed().ok()?.then(|| *self.disk_space_samples.borrow_and_update())?
    }

    /// Returns the last sampled disk space, and the process's memory usage with its limit.
    pub(super) fn disk_and_memory_usage(&self) -> (Option<DiskSpace>, Option<ResourceUsage>) {
        (*self.shared_state.disk_space.borrow(), self.shared_state.memory_usage.borrow().clone())
    }

    /// Publishes a status snapshot, unless a reader currently holds the lock.
    pub(super) fn publish(&mut self, mut snapshot: StatusSnapshot) {
        snapshot.is_apply_lagging =
            self.lag.is_behind(snapshot.taken_at, snapshot.status.commit, snapshot.status.applied);
        self.last_published = Some(snapshot.taken_at);
        if let Ok(mut slot) = self.shared_state.snapshot.try_lock() {
            *slot = Some(Arc::new(snapshot));
        }
    }
}

impl Drop for MonitorHandle {
    fn drop(&mut self) {
        drop(self.stop_sender.take());
        let Some(thread) = self.thread.take() else { return };
        let until = Instant::now() + THREAD_JOIN_TIMEOUT;
        while !thread.is_finished() && Instant::now() < until {
            thread::sleep(THREAD_JOIN_POLL_INTERVAL);
        }
        if thread.is_finished() && thread.join().is_err() {
            tracing::error!("the monitor panicked");
        }
    }
}

/// Detects whether the applied index lags behind the commit index.
///
/// The detector samples one committed entry at a time, and takes the next sample when that entry is applied. So
/// detection can be late by the allowed lag, but there are no false positives.
#[derive(Debug, Default)]
struct ApplyLag {
    sampled_commit: Option<(u64, Instant)>,
}

impl ApplyLag {
    fn is_behind(&mut self, now: Instant, commit: u64, applied: u64) -> bool {
        let (index, since) = *self.sampled_commit.get_or_insert((commit, now));
        if index <= applied {
            self.sampled_commit = Some((commit, now));
            return false;
        }
        now.duration_since(since) >= APPLY_LAG_MAX
    }
}

fn listen(address: SocketAddr) -> Result<TcpListener, ServeError> {
    let listener = TcpListener::bind(address).and_then(|listener| {
        listener.set_nonblocking(true)?;
        tracing::info!(address = %listener.local_addr()?, "serving /metrics, /livez and /readyz over HTTP");
        Ok(listener)
    });
    listener.map_err(|source| ServeError::Http { address, source })
}

/// Routes an HTTP request.
///
/// | path | response |
/// |---|---|
/// | `/metrics` | 200, and the metrics in the Prometheus text format. They contain no keys or records |
/// | `/livez` | 200, or 503 if the broker's thread is stuck and the broker must be restarted |
/// | `/readyz` | 200 if the broker participates in the cluster, or 503 and what it is waiting for |
fn route(path: &str, shared_state: &MonitorState) -> HttpResponse {
    let or_503 = |body: Result<String, String>| match body {
        Ok(body) => HttpResponse::new(hyper::StatusCode::OK, body),
        Err(body) => HttpResponse::unavailable(body),
    };
    match path {
        "/metrics" => HttpResponse::metrics(metrics::render(shared_state)),
        "/livez" => or_503(shared_state.liveness_error().map_or(Ok("alive".to_owned()), Err)),
        "/readyz" => or_503(shared_state.check_readiness()),
        _ => HttpResponse::not_found("/metrics, /livez and /readyz"),
    }
}

async fn sample_disk_space(shared_state: &MonitorState, data: PathBuf) {
    let mut ticks = interval(DISK_SPACE_POLL_INTERVAL);
    loop {
        ticks.tick().await;
        let disk_space = statvfs(&data).ok();
        let disk_space = disk_space.map(|disk| DiskSpace {
            free: disk.f_bavail * disk.f_frsize,
            size: disk.f_blocks * disk.f_frsize,
        });
        shared_state.disk_space.send_replace(disk_space);
    }
}

async fn sample_memory(shared_state: &MonitorState) {
    let mut ticks = interval(MEMORY_POLL_INTERVAL);
    loop {
        ticks.tick().await;
        let memory = platform::anonymous_memory_bytes().zip(platform::memory_limit_bytes());
        shared_state.memory_usage.send_replace(memory.map(|(count, limit)| ResourceUsage {
            of: LimitedResourceKind::MemoryBytes,
            client: None,
            count,
            limit,
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn broker_is_behind_if_a_committed_entry_is_not_applied_within_a_second() {
        let mut lag = ApplyLag::default();
        let start = Instant::now();
        let mut at = |ms, commit, applied| lag.is_behind(start + Duration::from_millis(ms), commit, applied);
        assert!(!at(0, 10, 5) && !at(900, 90, 8), "one second of lag is allowed");
        assert!(at(1_000, 95, 9), "entry 10 is not applied yet");
        assert!(!at(1_100, 99, 10), "entry 10 is applied");
        assert!(!at(2_000, 200, 98) && at(2_100, 200, 98), "the timer restarts with entry 99");
        assert!(!at(2_200, 200, 200) && !at(60_000, 200, 200), "all entries are applied");
    }
}
