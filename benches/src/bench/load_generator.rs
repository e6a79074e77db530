//! The load generator, in a closed or an open loop: [`sequor_cli::local_cluster::load_generator`] with a measurement
//! window.
//!
//! `bench append --raw-limits` reports the cost of sending a prebuilt batch, and of building one record by record.
//! Requests are never coalesced: a batch is the records of one request frame.
//!
//! ```text
//!   window               |◄───────────────►|◄── grace ──►|
//!   intended, open loop  │ │ │ │ │ │ │ │ │ │             |     requests scheduled in the window are timed,
//!   sent                 │ │   │    │    │     │  │    │ |     however late their responses arrive;
//!   never sent           |                 |             |     those unsent after the grace period are counted
//! ```

use std::time::{Duration, Instant};

use sequor_cli::local_cluster::load_generator::{self, BatchAck, SESSION_TTL};
use sequor_cli_common::exit_codes::CliError;
use sequor_client::{
    AckFuture, AppendError, Client, Producer,
    protocol::{batch::BatchBuilder, limits::IN_FLIGHT_BATCHES_MAX},
};
use tokio::{sync::mpsc, time::timeout_at};

use super::{
    open_loop_schedule::{SendSchedule, Timer},
    parameter_sweep::{LoadMode, SweepPoint},
};

/// How long an open loop keeps sending overdue requests after the measurement window ends. Longer than a leader
/// election takes.
pub(super) const GRACE: Duration = Duration::from_secs(5);

/// The measurement window. The time before it is the warm-up.
#[derive(Clone, Copy, Debug)]
pub(super) struct MeasurementWindow {
    pub(super) start: Instant,
    pub(super) end: Instant,
}

impl MeasurementWindow {
    pub(super) fn contains(&self, instant: Instant) -> bool {
        (self.start..self.end).contains(&instant)
    }
}

/// Appends the same prebuilt batch repeatedly, in a closed or an open loop.
#[derive(Debug)]
pub(super) struct AppendLoad {
    producer: Producer,
    batch: BatchBuilder,
    sweep_point: SweepPoint,
}

impl AppendLoad {
    /// Opens a producer session for the load.
    pub(super) async fn prepare(client: &Client, point: &SweepPoint) -> Result<Self, CliError> {
        let in_flight = match point.load_mode {
            LoadMode::InFlight(count) => usize::try_from(count).expect("the count is bounded"),
            // In an open loop, only the send schedule should limit the rate, so allow the maximum number of batches in
            // flight.
            LoadMode::Rate(_) => IN_FLIGHT_BATCHES_MAX,
        };
        let batch = load_generator::build_batch(point.records_per_batch, point.record_bytes)?;
        let producer = client.anonymous_producer(SESSION_TTL).in_flight(in_flight).open().await?;
        Ok(Self { producer, batch, sweep_point: *point })
    }

    /// Writes until the window ends and all requests have completed, calling `on_ack` for each. Returns the number of
    /// requests that were scheduled in the window but never sent, which is 0 in a closed loop.
    pub(super) async fn run(
        self,
        window: MeasurementWindow,
        mut on_ack: impl FnMut(BatchAck),
    ) -> Result<u64, CliError> {
        match self.sweep_point.load_mode {
            LoadMode::InFlight(count) => {
                let in_flight = usize::try_from(count).expect("the count is bounded");
                load_generator::send_batches(
                    &self.producer,
                    &self.batch,
                    in_flight,
                    |now| now < window.end,
                    on_ack,
                )
                .await?;
                Ok(0)
            }
            LoadMode::Rate(rate) => self.run_open_loop(rate, window, &mut on_ack).await,
        }
    }

    async fn send_batch(&self) -> Result<AckFuture, AppendError> {
        self.producer.send_batch(self.batch.clone()).await
    }

    /// Sends one batch, or returns `None` if that is not possible before the deadline.
    async fn send_batch_before(&self, instant: Instant) -> Result<Option<AckFuture>, AppendError> {
        if Instant::now() >= instant {
            return Ok(None);
        }
        timeout_at(instant.into(), self.send_batch()).await.ok().transpose()
    }

    /// Runs an open loop, which sends each request at its scheduled time.
    async fn run_open_loop(
        &self,
        rate: u64,
        window: MeasurementWindow,
        on_ack: &mut impl FnMut(BatchAck),
    ) -> Result<u64, CliError> {
        let timer = Timer::new()?;
        let (sent_tx, mut sent_rx) = mpsc::unbounded_channel();
        let pace = SendSchedule::new(Instant::now(), self.sweep_point.records_per_batch, rate);
        let send = async move {
            let first = pace.request_count_before(window.start);
            let end = pace.request_count_before(window.end);
            for request in 0..end {
                let intended_at = pace.scheduled_time(request);
                timer.sleep_until(intended_at).await?;
                let Some(sent) = self.send_batch_before(window.end + GRACE).await? else {
                    return Ok(end - request.max(first));
                };
                // The channel is closed only if the code that awaits the acknowledgements has failed. That code reports
                // the error.
                if sent_tx.send((intended_at, sent)).is_err() {
                    break;
                }
            }
            Ok(0)
        };

        let receive = async {
            while let Some((intended_at, next)) = sent_rx.recv().await {
                next.await?;
                on_ack(BatchAck {
                    sent_at: intended_at,
                    acked_at: Instant::now(),
                    record_count: self.sweep_point.records_per_batch,
                });
            }
            Ok::<(), CliError>(())
        };
        tokio::try_join!(send, receive).map(|(unsent, ())| unsent)
    }
}

#[cfg(test)]
mod tests {
    use sequor_broker::testing::Cluster;

    use super::*;

    /// Returns a load whose producer has buffer capacity for only one request at a time.
    async fn backpressured_load(pressure: LoadMode) -> (Cluster, AppendLoad) {
        let point = SweepPoint { records_per_batch: 1, record_bytes: 100_000, load_mode: pressure };
        let cluster = Cluster::start(1).await.unwrap();
        let config = cluster.client_config().with_in_flight_bytes(
            load_generator::build_batch(1, point.record_bytes).unwrap().uncompressed_bytes(),
        );
        let client = Client::connect(&config).await.unwrap();
        let load = AppendLoad::prepare(&client, &point).await.unwrap();
        (cluster, load)
    }

    #[tokio::test]
    async fn responses_are_recorded_promptly_under_backpressure() {
        let (_cluster, load) = backpressured_load(LoadMode::InFlight(4096)).await;
        let from = Instant::now();
        let window = MeasurementWindow { start: from, end: from + Duration::from_millis(300) };
        let mut in_window = 0;
        let running = load.run(window, |ack| in_window += u64::from(window.contains(ack.acked_at)));
        assert_eq!(running.await.unwrap(), 0);
        // No machine completes 4096 such requests in this time. If responses were recorded only after all were sent,
        // none would fall in the window.
        assert!(in_window > 0, "no response was recorded in the window");
    }

    #[tokio::test]
    async fn lagging_open_loop_stops_after_the_grace_period_and_counts_unsent_requests() {
        let (_cluster, load) = backpressured_load(LoadMode::Rate(1_000_000)).await;
        let start = Instant::now();
        let window = MeasurementWindow {
            start: start + Duration::from_secs(1),
            end: start + Duration::from_millis(1100),
        };
        let mut scheduled = 0;
        let running = load.run(window, |ack| scheduled += u64::from(window.contains(ack.sent_at)));
        let unsent = running.await.unwrap();

        // The schedule started shortly after `start`, with one request per microsecond.
        assert_eq!(unsent + scheduled, 100_000);
        assert!(unsent > 0, "some were sent, not all: {unsent}");
        assert!(Instant::now() >= window.end + GRACE, "the load must run until the grace period ends");
    }
}
