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

use std::time::Instant;

use sequor_cli::local_cluster::{
    load_generator::{self, BatchAck, SESSION_TTL},
    open_loop::{self, SendSchedule},
};
use sequor_cli_common::exit_codes::CliError;
use sequor_client::{
    Client, Producer,
    protocol::{batch::BatchBuilder, limits::IN_FLIGHT_BATCHES_MAX},
};

use super::parameter_sweep::{LoadMode, SweepPoint};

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
        on_ack: impl FnMut(BatchAck),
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
            LoadMode::Rate(rate) => {
                let schedule = SendSchedule::new(Instant::now(), self.sweep_point.records_per_batch, rate);
                let sent =
                    open_loop::send_on_schedule(&self.producer, &self.batch, schedule, window.end, on_ack)
                        .await?;
                let first = schedule.request_count_before(window.start);
                Ok(schedule.request_count_before(window.end) - sent.max(first))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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
        assert!(
            Instant::now() >= window.end + open_loop::GRACE,
            "the load must run until the grace period ends"
        );
    }
}
