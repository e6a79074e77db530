//! A closed-loop load generator: one producer keeps a fixed number of identical batches in flight, and reports each
//! acknowledgement. Also summarizes one measurement as a table row.
//!
//! The batch is built before the clock starts. Each send only copies its bytes and computes its digest and checksum;
//! nothing is allocated or encoded per record. A batch counts once it is committed, that is, once a quorum has it on
//! stable storage.
//!
//! Sending and receiving are separate futures, so that backpressure on the producer delays the next batch but not the
//! timestamps of acknowledgements.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use rand_chacha::{
    ChaCha8Rng,
    rand_core::{Rng as _, SeedableRng as _},
};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::humanize::format_count_with_noun,
};
use sequor_client::{
    AppendError, Client, Producer,
    protocol::{batch::BatchBuilder, limits::BATCH_BYTES_MAX},
};
use serde::Serialize;
use tokio::sync::{Semaphore, mpsc};

use crate::local_cluster::network_latency::NetworkLatency;

/// TTL of the load generator's session. Longer than any election.
pub const SESSION_TTL: Duration = Duration::from_secs(30);
/// Seed for the record contents, which are reproducible and incompressible.
const CONTENT_SEED: u64 = 7;
/// Duration of the warm-up as a share of the measurement, in addition to the time for slow start.
const WARM_UP_SHARE: f64 = 0.1;

/// The parameters of one measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LoadParams {
    /// Number of records per batch.
    pub(crate) records_per_batch: u64,
    /// Number of batches in flight.
    pub(crate) batches_in_flight: usize,
    /// Size of a record's value in bytes.
    pub(crate) record_bytes: u64,
    /// Duration of the measurement.
    pub(crate) duration: Duration,
    /// The latency that was added to the cluster's network.
    pub(crate) added_latency: NetworkLatency,
}

impl LoadParams {
    /// Returns how long the load runs before the measurement starts.
    pub(crate) fn warm_up_duration(self) -> Duration {
        self.duration.mul_f64(WARM_UP_SHARE) + self.added_latency.slow_start_duration()
    }
}

/// The result of one measurement.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct BenchRow {
    /// The emulated round-trip time between the brokers in milliseconds, or 0.
    pub(crate) rtt_ms: f64,
    /// The emulated round-trip time between the client and the leader in milliseconds, or 0.
    pub(crate) client_rtt_ms: f64,
    /// Number of records per batch.
    pub(crate) batch: u64,
    /// Number of batches in flight.
    pub(crate) in_flight: usize,
    /// Size of a record's value in bytes.
    pub(crate) record_bytes: u64,
    /// Number of committed records.
    pub(crate) records: u64,
    /// Seconds from sending the first batch to the acknowledgement of the last one.
    pub(crate) seconds: f64,
    /// Committed records per second.
    pub(crate) records_per_second: f64,
    /// The rate if a commit took only the emulated round trips. `None` without them.
    pub(crate) limit_records_per_second: Option<f64>,
    /// Median latency of a batch in milliseconds, from sending to acknowledgement.
    pub(crate) p50_ms: f64,
    /// 99th percentile of the latency of a batch in milliseconds.
    pub(crate) p99_ms: f64,
}

impl BenchRow {
    /// Summarizes the latencies of the batches that were committed within `elapsed`.
    pub(crate) fn new(load: LoadParams, mut latencies: Vec<Duration>, elapsed: Duration) -> Self {
        let LoadParams {
            records_per_batch: batch,
            batches_in_flight: in_flight,
            record_bytes,
            added_latency,
            ..
        } = load;
        let [rtt_ms, client_rtt_ms] =
            [added_latency.rtt, added_latency.client_rtt()].map(|rtt| rtt.as_micros() as f64 / 1e3);
        let records = batch * latencies.len() as u64;
        let seconds = elapsed.as_secs_f64();
        let records_in_flight = (batch * in_flight as u64) as f64;
        Self {
            rtt_ms,
            client_rtt_ms,
            batch,
            in_flight,
            record_bytes,
            records,
            seconds,
            records_per_second: records as f64 / seconds,
            limit_records_per_second: (rtt_ms > 0.0)
                .then(|| records_in_flight * 1e3 / (rtt_ms + client_rtt_ms)),
            p50_ms: 1e3 * quantile_seconds(&mut latencies, 0.5),
            p99_ms: 1e3 * quantile_seconds(&mut latencies, 0.99),
        }
    }
}

/// Runs one load against the cluster, and measures it after a warm-up.
///
/// The measurement starts and ends with no batch in flight, and has at least one batch. So the rate is exact even if
/// only a few round trips fit into the duration.
///
/// # Errors
/// Fails if the producer cannot be opened, or if an append fails.
pub(crate) async fn measure_load(client: &Client, load: LoadParams) -> Result<BenchRow, CliError> {
    let content = build_batch(load.records_per_batch, load.record_bytes)?;
    let producer = client.anonymous_producer(SESSION_TTL).in_flight(load.batches_in_flight).open().await?;
    let run_for = async |duration: Duration| {
        let start = Instant::now();
        let is_first = Cell::new(true);
        let mut latencies = Vec::new();
        let should_continue = |now| is_first.replace(false) || now < start + duration;
        send_batches(&producer, &content, load.batches_in_flight, should_continue, |ack| {
            latencies.push(ack.latency());
        })
        .await?;
        Ok::<_, AppendError>((latencies, start.elapsed()))
    };
    run_for(load.warm_up_duration()).await?;
    let (latencies, elapsed) = run_for(load.duration).await?;
    Ok(BenchRow::new(load, latencies, elapsed))
}

/// The timing of one acknowledged batch.
#[derive(Clone, Copy, Debug)]
pub struct BatchAck {
    /// When the batch was sent. In an open-loop load, when it was scheduled to be sent.
    pub sent_at: Instant,
    /// When the batch was acknowledged.
    pub acked_at: Instant,
    /// Number of records in the batch.
    pub record_count: u64,
}

impl BatchAck {
    /// Returns the time from sending to acknowledgement.
    pub fn latency(&self) -> Duration {
        self.acked_at.saturating_duration_since(self.sent_at)
    }
}

/// Sends `batch` repeatedly while `should_continue` returns true, with at most `in_flight` batches in flight. Waits for
/// all acknowledgements.
///
/// # Errors
/// Returns the error of the first append that fails.
pub async fn send_batches(
    producer: &Producer,
    batch: &BatchBuilder,
    in_flight: usize,
    should_continue: impl Fn(Instant) -> bool,
    mut on_ack: impl FnMut(BatchAck),
) -> Result<(), AppendError> {
    let permits = &Semaphore::new(in_flight);
    let (sent_tx, mut sent_rx) = mpsc::unbounded_channel();
    let send = async move {
        loop {
            let permit = permits.acquire().await.expect("the semaphore is never closed");
            let sent_at = Instant::now();
            // If the channel is closed, the receiving future has failed and will return its error.
            if !should_continue(sent_at)
                || sent_tx.send((sent_at, producer.send_batch(batch.clone()).await?, permit)).is_err()
            {
                return Ok(());
            }
        }
    };

    let receive = async {
        // Batches are acknowledged in order.
        while let Some((sent_at, next, permit)) = sent_rx.recv().await {
            next.await?;
            drop(permit);
            on_ack(BatchAck { sent_at, acked_at: Instant::now(), record_count: batch.record_count() as u64 });
        }
        Ok(())
    };
    tokio::try_join!(receive, send).map(drop)
}

/// Returns the given quantile of the latencies, in seconds.
fn quantile_seconds(latencies: &mut [Duration], share: f64) -> f64 {
    let at = (latencies.len() as f64 * share) as usize;
    match latencies.len() {
        0 => 0.0,
        _ => latencies.select_nth_unstable(at).1.as_secs_f64(),
    }
}

/// Builds a batch of `records` records, each with a value of `size` bytes.
///
/// # Errors
/// Fails with a usage error if the batch does not fit into a request.
pub fn build_batch(records: u64, size: u64) -> Result<BatchBuilder, CliError> {
    let mut value = vec![0; usize::try_from(size).expect("the record size is bounded")];
    ChaCha8Rng::seed_from_u64(CONTENT_SEED).fill_bytes(&mut value);
    let mut builder = BatchBuilder::new();
    for _ in 0..records {
        builder.push_value(None, &value, 0).map_err(|_| {
            let records = format_count_with_noun(records, "record");
            let bytes = format_count_with_noun(size, "byte");
            CliExitCode::Usage.with_message(format!(
                "{records} of {bytes} each do not fit one request: a batch is limited to {BATCH_BYTES_MAX} bytes"
            ))
        })?;
    }
    Ok(builder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_batch_is_rejected_with_its_size() {
        assert_eq!(build_batch(1024, 256).unwrap().record_count(), 1024);
        let error = build_batch(8192, 256).unwrap_err().to_string();
        assert!(error.starts_with("8,192 records of 256 bytes each do not fit"), "{error}");
        assert!(build_batch(1, 2 << 20).is_err());
    }
}
