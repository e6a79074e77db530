//! One run of a load on a cluster: wait until idle, warm up, measure, and drain the requests in flight.

use std::time::{Duration, Instant};

use sequor_cli_common::exit_codes::CliError;

use super::{
    latency_recorder::AckRecorder,
    load_generator::{AppendLoad, MeasurementWindow},
    parameter_sweep::SweepPoint,
    progress_bar::SweepProgress,
    resource_usage::BrokerResourceUsage,
    target_cluster::ClusterUnderTest,
};

/// Duration of the warm-up, in which connections reach full speed and files are first written.
pub(super) const WARM_UP: Duration = Duration::from_millis(500);

/// The raw results of running one load on one cluster.
#[derive(Debug)]
pub(super) struct TrialResult<R> {
    pub(super) recorder: R,
    /// Number of requests that an open loop scheduled in the window and had not sent by the end of the grace period.
    pub(super) unsent_requests: u64,
    pub(super) resource_usage: BrokerResourceUsage,
    /// Number of datagrams that the latency-injecting UDP proxy dropped because of overflow.
    pub(super) proxy_overflow_drops: u64,
}

impl<R: AckRecorder> TrialResult<R> {
    /// Runs a load on a cluster, with a measurement window of duration `length`.
    pub(super) async fn run(
        target: &mut ClusterUnderTest,
        point: &SweepPoint,
        length: Duration,
        progress: &SweepProgress,
        recorder: impl FnOnce(MeasurementWindow) -> R,
    ) -> Result<Self, CliError> {
        target.wait_until_disks_idle(progress).await;
        let load = AppendLoad::prepare(&target.client, point).await?;
        let start = Instant::now();
        let from = start + WARM_UP + target.setup.latency.slow_start_duration();
        let window = MeasurementWindow { start: from, end: from + length };
        let overflowed = target.proxy_overflow_drops();
        let mut recorder = recorder(window);

        // Run the load as a separate task, so that it is not polled whenever another future here wakes up.
        let run = tokio::spawn(async move {
            let unsent_requests = load.run(window, |ack| recorder.record(ack)).await?;
            Ok::<(R, u64), CliError>((recorder, unsent_requests))
        });
        let progress_bar = progress.animate(start, window.end - start);
        let sampling = async {
            tokio::select! {
                never = progress_bar => match never {},
                costs = target.measure_resource_usage(window, point.record_bytes) => costs,
            }
        };

        let load_result =
            async { run.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())) };
        // If the load fails, return without waiting for the window to end.
        let (costs, (recorder, unsent_requests)) = tokio::try_join!(sampling, load_result)?;
        target.check_running()?;
        let overflowed = target.proxy_overflow_drops() - overflowed;
        Ok(Self { recorder, unsent_requests, resource_usage: costs, proxy_overflow_drops: overflowed })
    }
}
