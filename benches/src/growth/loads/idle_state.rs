//! What idle clients and idle producer names cost.

use std::time::{Duration, Instant};

use sequor_cli::local_cluster::{cluster::POLL_INTERVAL, process_stats::ProcessStats};
use sequor_cli_common::exit_codes::{CliError, CliExitCode, wrap_action_error};
use sequor_client::Record;
use tokio::{task::JoinSet, time::sleep};

use super::{MeasuredCluster, PointSettings, RECORD_VALUE, repeat_concurrently};

/// How long after the last grant every lease and session has been renewed once. A first renewal is logged, and must not
/// be extrapolated. The write session of a lock has the longest TTL, and is first renewed after 10 s.
const FIRST_RENEWALS_TIME: Duration = Duration::from_secs(12);
/// How long the allocator gets to return the memory of finished requests.
pub(super) const MEMORY_RELEASE_TIME: Duration = Duration::from_secs(2);
const CONCURRENT_PRODUCERS: u64 = 256;
const DAY_S: f64 = 86_400.0;
pub(super) const MEGABYTE: f64 = 1e6;

/// Returns the leader's log growth beside `size` each of lock holders, waiters and consumer groups. Each of them has
/// its own client and the default TTL.
pub(super) async fn measure_idle_log_mb_per_day(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    let clients = cluster.connect_clients(3 * settings.load_size).await?;
    let mut locks = Vec::new();
    let mut waiting = JoinSet::new();
    for (index, [holder, waiter, member]) in clients.as_chunks().0.iter().enumerate() {
        let name = format!("idle-{index}");
        locks.push(holder.lock(&name).acquire().await?);
        let lock = waiter.lock(&name);
        waiting.spawn(async move { lock.acquire().await.is_ok() });
        let mut consumer = member.consumer(&name).join().await?;
        waiting.spawn(async move { consumer.recv().await.is_ok() });
        while holder.locks().entries(&name).await?.len() < 2 {
            waiting.try_join_next().map_or(Ok(()), |_| Err(lease_expired_error()))?;
            sleep(POLL_INTERVAL).await;
        }
    }
    sleep(settings.scaled_wait_time(FIRST_RENEWALS_TIME)).await;

    let before = cluster.leader_counters().await?;
    let start = Instant::now();
    sleep(settings.scaled_wait_time(settings.idle_time)).await;
    let bytes = cluster.leader_counters().await?.block_bytes - before.block_bytes;
    let days = start.elapsed().as_secs_f64() / DAY_S;

    if waiting.try_join_next().is_some() || locks.iter().any(|lock| lock.lease().remaining().is_zero()) {
        return Err(lease_expired_error());
    }
    Ok(bytes as f64 / MEGABYTE / days)
}

fn lease_expired_error() -> CliError {
    CliExitCode::Error.with_message("a lease expired during the measurement: repeat it on an idle machine")
}

/// Returns the leader's memory after `size` producers have written one record each.
pub(super) async fn measure_producers_memory_mb(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    let append =
        |index| cluster.client.append_once(format!("producer-{index:07}"), [Record::new(RECORD_VALUE)]);
    repeat_concurrently(settings.load_size, CONCURRENT_PRODUCERS, append)
        .await
        .map_err(wrap_action_error("create the producers"))?;
    sleep(settings.scaled_wait_time(MEMORY_RELEASE_TIME)).await;
    Ok(ProcessStats::read(&[cluster.leader_pid()])?.largest_process_memory_bytes as f64 / MEGABYTE)
}
