//! What `once` costs, and what finished tasks and schedules add to `sequor check`.

use std::{
    convert::Infallible,
    time::{Duration, Instant},
};

use sequor_cli_common::exit_codes::{CliError, wrap_action_error};
use sequor_client::Client;
use sequor_jobs::{JobsExt, Schedule, ScheduleClient};
use tokio::process::Command;

use super::{MeasuredCluster, PointSettings, VALUE, repeat_concurrently};
use crate::growth::sibling_binary_path;

/// Number of calls in flight while the tasks or schedules are created.
const SETUP_CONCURRENCY: u64 = 60;
/// Number of calls that `once-cpu` makes for each call in flight, and the minimum of all its calls.
const CALLS_PER_SLOT: u64 = 60;
const CALLS_MIN: u64 = 300;
/// `once-cpu` makes this many puts for each `once`, so that both take a similar time.
const PUTS_PER_ONCE: u64 = 5;
/// `check` is repeated this often, or until [`CHECK_TIME`] has passed.
const CHECKS_MAX: u64 = 20;
const CHECK_TIME: Duration = Duration::from_secs(2);

/// Returns the mean number of entries of `size` consecutive calls of `once`.
pub(super) async fn log_entries_per_once_call(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    // A client's first call also creates what its later calls share.
    run_noop_tasks(&cluster.client, "warm-up", 1, 1).await?;
    let before = cluster.leader_counters().await?;
    run_noop_tasks(&cluster.client, "task", settings.load_size, 1).await?;
    Ok((cluster.leader_counters().await?.proposals - before.proposals) as f64 / settings.load_size as f64)
}

/// Returns the brokers' CPU time for a `once`, divided by that for a put. Both have `size` calls in flight.
pub(super) async fn once_to_put_cpu_ratio(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    let kv = cluster.client.kv();
    let calls = settings.scaled_repetitions(CALLS_MIN.max(CALLS_PER_SLOT * settings.load_size));
    let meter = cluster.start_cpu_meter()?;
    repeat_concurrently(calls * PUTS_PER_ONCE, settings.load_size, |index| {
        kv.put(format!("key-{index:07}"), VALUE)
    })
    .await?;

    let puts_ms = meter.used_cpu_ms()?;
    let meter = cluster.start_cpu_meter()?;
    run_noop_tasks(&cluster.client, "task", calls, settings.load_size).await?;
    Ok(meter.used_cpu_ms()? * PUTS_PER_ONCE as f64 / puts_ms)
}

/// Returns the brokers' CPU time for one `sequor check` beside `size` finished tasks.
pub(super) async fn cli_check_cpu_ms_with_tasks(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    run_noop_tasks(&cluster.client, "task", settings.load_size, SETUP_CONCURRENCY).await?;
    measure_cli_check_cpu_ms(cluster, settings).await
}

/// Returns the brokers' CPU time for one `sequor check` beside `size` schedules that are not due.
pub(super) async fn cli_check_cpu_ms_with_schedules(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    let schedules = ScheduleClient::new(&cluster.client);
    let now_ms = cluster.client.wall_clock_ms();
    let add = async |index| {
        schedules.add(&format!("schedule-{index:07}"), Schedule::new("0 0 1 1 *", ["true"]), now_ms).await
    };
    repeat_concurrently(settings.load_size, SETUP_CONCURRENCY, add).await?;
    measure_cli_check_cpu_ms(cluster, settings).await
}

/// Runs `count` new tasks whose work does nothing.
async fn run_noop_tasks(client: &Client, prefix: &str, count: u64, concurrency: u64) -> Result<(), CliError> {
    let once =
        |index| client.once(format!("{prefix}-{index:07}")).run(|_| async { Ok::<_, Infallible>("done") });
    Ok(repeat_concurrently(count, concurrency, once).await?)
}

/// Runs `sequor check` repeatedly, and returns the median of the brokers' CPU times. The median excludes background
/// work that the setup has left, such as a checkpoint.
async fn measure_cli_check_cpu_ms(
    cluster: &MeasuredCluster,
    settings: &PointSettings<'_>,
) -> Result<f64, CliError> {
    cluster.wait_until_preallocated().await?;
    let mut command = Command::new(sibling_binary_path("sequor")?);
    command
        .args(["check", "--disk-free", "0", "--context"])
        .arg(cluster.context_file_path()?)
        .kill_on_drop(true);

    let start = Instant::now();
    let mut times_ms = Vec::new();
    while (times_ms.len() as u64) < CHECKS_MAX {
        let meter = cluster.start_cpu_meter()?;
        let output = command.output().await.map_err(wrap_action_error("run `sequor check`"))?;
        times_ms.push(meter.used_cpu_ms()?);
        // The exit code 1 is a warning, such as that no worker runs the schedules.
        if !matches!(output.status.code(), Some(0 | 1)) {
            let printed = [output.stdout, output.stderr].concat();
            return Err(wrap_action_error("measure `sequor check`")(String::from_utf8_lossy(&printed)));
        }
        if start.elapsed() > settings.scaled_wait_time(CHECK_TIME) {
            break;
        }
    }

    times_ms.sort_by(f64::total_cmp);
    Ok(times_ms[times_ms.len() / 2])
}
