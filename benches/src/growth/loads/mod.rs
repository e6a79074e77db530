//! The load of each row. A load returns one value, in the unit of its row.
//!
//! | file | rows |
//! |---|---|
//! | `idle_state.rs` | `idle-leases`, `producer-names` |
//! | `readers.rs` | `filtered-readers`, `log-readers` |
//! | `jobs.rs` | `once-entries`, `once-cpu`, `check-tasks`, `check-schedules` |
//! | `separate_clients.rs` | `clients` |
//! | `topics.rs` | `quiet-topic`, `quiet-producer`, `topic-appends`, `topic-memory` |
//! | `etcd_api.rs` | `watch-creation`, `unrelated-watches`, `paging` |

mod etcd_api;
mod idle_state;
mod jobs;
mod readers;
mod separate_clients;
mod topics;

use std::{path::Path, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use sequor_cli_common::{
    exit_codes::{CliError, wrap_action_error},
    global_flags::GlobalArgs,
};
use tokio::time::timeout;

use super::{etcd_servers::EtcdApiServers, measured_cluster::MeasuredCluster, rows::Row};

/// The value of every key.
pub(super) const VALUE: Bytes = Bytes::from_static(&[b'v'; 256]);
/// The value of every record.
const RECORD_VALUE: Bytes = Bytes::from_static(&[b'r'; 128]);
/// Timeout for a point, in addition to its idle time.
const POINT_TIMEOUT: Duration = Duration::from_secs(1800);
/// The highest number of repetitions in a short run.
const SHORT_REPETITIONS_MAX: u64 = 4;

/// The parameters of one point.
#[derive(Debug)]
pub(super) struct PointSettings<'a> {
    pub(super) load_size: u64,
    /// An empty directory for the servers' files.
    pub(super) dir: &'a Path,
    pub(super) is_short_run: bool,
    pub(super) idle_time: Duration,
    /// The etcd program, if the point is measured on etcd.
    pub(super) etcd_program: Option<&'a Path>,
    pub(super) global: &'a GlobalArgs,
}

impl PointSettings<'_> {
    /// Returns the number of brokers or etcd members.
    pub(super) fn server_count(&self) -> usize {
        if self.is_short_run { 1 } else { 3 }
    }

    /// Returns how often to repeat an operation that a full run repeats `full` times.
    fn scaled_repetitions(&self, full: u64) -> u64 {
        if self.is_short_run { full.min(SHORT_REPETITIONS_MAX) } else { full }
    }

    /// Returns the length of a wait that takes `full` in a full run.
    fn scaled_wait_time(&self, full: Duration) -> Duration {
        if self.is_short_run { full.min(Duration::from_millis(10)) } else { full }
    }
}

/// Starts the servers, and measures one point on them.
pub(super) async fn measure_point(row: Row, settings: &PointSettings<'_>) -> Result<f64, CliError> {
    let measurement = match settings.etcd_program {
        Some(etcd) => measure_etcd(row, etcd, settings).boxed_local(),
        None => measure_sequor(row, settings).boxed_local(),
    };
    timeout(POINT_TIMEOUT + settings.idle_time, measurement)
        .await
        .map_err(wrap_action_error("finish the measurement"))?
}

async fn measure_etcd(row: Row, program: &Path, settings: &PointSettings<'_>) -> Result<f64, CliError> {
    etcd_api::measure_cpu_ms(row, EtcdApiServers::start_etcd(program, settings).await?, settings).await
}

async fn measure_sequor(row: Row, settings: &PointSettings<'_>) -> Result<f64, CliError> {
    let mut cluster = MeasuredCluster::start(settings).await?;
    let load = match row {
        Row::IdleLeases => idle_state::measure_idle_log_mb_per_day(&cluster, settings).boxed_local(),
        Row::ProducerNames => idle_state::measure_producers_memory_mb(&cluster, settings).boxed_local(),
        Row::FilteredReaders => readers::append_cpu_us_with_idle_readers(&cluster, settings).boxed_local(),
        Row::LogReaders => readers::full_log_read_leader_cpu_ms(&cluster, settings).boxed_local(),
        Row::OnceEntries => jobs::log_entries_per_once_call(&cluster, settings).boxed_local(),
        Row::OnceCpu => jobs::once_to_put_cpu_ratio(&cluster, settings).boxed_local(),
        Row::CheckTasks => jobs::cli_check_cpu_ms_with_tasks(&cluster, settings).boxed_local(),
        Row::CheckSchedules => jobs::cli_check_cpu_ms_with_schedules(&cluster, settings).boxed_local(),
        Row::Clients => separate_clients::cpu_us_per_append(&cluster, settings).boxed_local(),
        Row::QuietTopic => {
            topics::measure_sparse_read_cpu_us(&cluster, settings, topics::sparse_topic_filter())
                .boxed_local()
        }
        Row::QuietProducer => {
            topics::measure_sparse_read_cpu_us(&cluster, settings, topics::sparse_producer_filter())
                .boxed_local()
        }
        Row::TopicAppends => topics::measure_append_us_per_batch(&cluster, settings).boxed_local(),
        Row::TopicMemory => topics::memory_growth_megabytes(&cluster, settings).boxed_local(),
        Row::WatchCreation | Row::UnrelatedWatches | Row::Paging => {
            let gateway = EtcdApiServers::start_gateway(&cluster, settings).await?;
            etcd_api::measure_cpu_ms(row, gateway, settings).boxed_local()
        }
    };
    let value = load.await?;
    cluster.check_no_exit_or_election().await?;
    Ok(value)
}

/// Calls `operation` with each number below `count`, with up to `concurrency` calls in flight.
async fn repeat_concurrently<T, E, F>(
    count: u64,
    concurrency: u64,
    operation: impl Fn(u64) -> F,
) -> Result<(), E>
where
    F: Future<Output = Result<T, E>>,
{
    let calls = stream::iter(0..count).map(operation).buffer_unordered(concurrency.max(1) as usize);
    calls.try_for_each(async |_| Ok(())).await
}
