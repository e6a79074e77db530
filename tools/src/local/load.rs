//! A load: one producer that keeps so many batches in flight, each the same bytes again, and tells of every answer. And
//! what came of it in one window, as a row of a table.
//!
//! The content is made before the clock runs. What is left for each batch is a copy of its bytes, its digest and its
//! checksum: nothing is allocated or encoded for a record. A batch counts when it is confirmed: when a majority of the
//! brokers has it on stable storage.
//!
//! Whoever sends and whoever listens are two: a producer that takes nothing more until something is answered holds up
//! the next batch, and not the notes of what is answered meanwhile.

use std::time::{Duration, Instant};

use rand_chacha::{
    ChaCha8Rng,
    rand_core::{Rng as _, SeedableRng as _},
};
use serde::Serialize;
use tokio::sync::{Semaphore, mpsc};

use sequor_client::{
    AppendError, Client, Producer,
    protocol::{batch::BatchBuilder, limits::BATCH_BYTES_MAX},
};

use sequor_cli_common::{exit::{Exit, Failure}, terminal::{table::{Table, Tone}, words::{count, grouped}}};

/// How long a load's session lives when nobody keeps it alive: longer than any election.
pub const SESSION_TTL: Duration = Duration::from_secs(30);
/// What the content of records is drawn from: the same in each run, and nothing that could be packed.
const CONTENT_SEED: u64 = 7;

/// What is measured in one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Load {
    /// Records in a batch.
    pub(crate) batch: u64,
    /// Batches in flight.
    pub(crate) in_flight: usize,
    /// Bytes of a record's value.
    pub(crate) record_bytes: u64,
    /// For how long batches are sent.
    pub(crate) time: Duration,
}

/// What came of it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Row {
    /// Records in a batch.
    pub(crate) batch: u64,
    /// Batches in flight.
    pub(crate) in_flight: usize,
    /// Bytes of a record's value.
    pub(crate) record_bytes: u64,
    /// Records that were confirmed.
    pub(crate) records: u64,
    /// From the first batch sent to the last one confirmed. Seconds.
    pub(crate) seconds: f64,
    /// Records confirmed per second.
    pub(crate) records_per_second: f64,
    /// Median time from sending a batch to its confirmation. Milliseconds.
    pub(crate) p50_ms: f64,
    /// 99 of 100 batches are confirmed within this time. Milliseconds.
    pub(crate) p99_ms: f64,
}

/// Loads the cluster in one way, and measures.
///
/// # Errors
/// If the producer cannot be opened, or a batch is not confirmed.
pub(crate) async fn measure(client: &Client, load: Load) -> Result<Row, Failure> {
    let Load { batch, in_flight, record_bytes, time } = load;
    let content = self::batch(batch, record_bytes)?;
    let producer = client.session(SESSION_TTL).in_flight(in_flight).open().await?;
    let (mut latencies, mut records) = (Vec::new(), 0);
    let start = Instant::now();
    let note = |answered: Answered| {
        latencies.push(answered.took());
        records += answered.records;
    };
    run(&producer, &content, in_flight, |now| now < start + time, note).await?;
    let seconds = start.elapsed().as_secs_f64();
    let (p50_ms, p99_ms) = (1e3 * quantile(&mut latencies, 0.5), 1e3 * quantile(&mut latencies, 0.99));
    let records_per_second = records as f64 / seconds;
    Ok(Row { batch, in_flight, record_bytes, records, seconds, records_per_second, p50_ms, p99_ms })
}

/// A batch that was answered.
#[derive(Clone, Copy, Debug)]
pub struct Answered {
    /// When it left, or if a clock decides, when it was meant to.
    pub begun: Instant,
    /// When it was answered.
    pub at: Instant,
    /// Records in it.
    pub records: u64,
}

impl Answered {
    /// How long it took.
    pub fn took(&self) -> Duration {
        self.at.saturating_duration_since(self.begun)
    }
}

/// Sends a batch again and again while it shall, the next one when one is answered, and waits for all answers.
///
/// # Errors
/// If a batch is not confirmed.
pub async fn run(
    producer: &Producer,
    batch: &BatchBuilder,
    in_flight: usize,
    shall: impl Fn(Instant) -> bool,
    mut note: impl FnMut(Answered),
) -> Result<(), AppendError> {
    let room = &Semaphore::new(in_flight);
    let (flying, mut landing) = mpsc::unbounded_channel();
    let send = async move {
        loop {
            let place = room.acquire().await.expect("nobody closes it");
            let begun = Instant::now();
            // Whoever listens has failed, and says why.
            if !shall(begun)
                || flying.send((begun, producer.send_batch(batch.clone()).await?, place)).is_err()
            {
                return Ok(());
            }
        }
    };
    let listen = async {
        // They are answered in their order.
        while let Some((begun, next, place)) = landing.recv().await {
            next.await?;
            drop(place);
            note(Answered { begun, at: Instant::now(), records: batch.count() as u64 });
        }
        Ok(())
    };
    tokio::try_join!(listen, send).map(drop)
}

/// The latency that this share of all batches did not exceed. Seconds.
fn quantile(latencies: &mut [Duration], share: f64) -> f64 {
    let at = (latencies.len() as f64 * share) as usize;
    match latencies.len() {
        0 => 0.0,
        _ => latencies.select_nth_unstable(at).1.as_secs_f64(),
    }
}

/// A batch of so many records, each with a value of so many bytes.
///
/// # Errors
/// If it does not fit a request.
pub fn batch(records: u64, size: u64) -> Result<BatchBuilder, Failure> {
    let mut value = vec![0; usize::try_from(size).expect("it has a limit")];
    ChaCha8Rng::seed_from_u64(CONTENT_SEED).fill_bytes(&mut value);
    let mut builder = BatchBuilder::new();
    for _ in 0..records {
        builder.push_value(None, &value, 0).map_err(|_| {
            let (records, bytes) = (count(records, "record"), count(size, "byte"));
            Exit::Usage.because(format!(
                "{records} of {bytes} do not fit one request: its batch has at most {BATCH_BYTES_MAX} bytes"
            ))
        })?;
    }
    Ok(builder)
}

/// The rows as a table for people.
pub(crate) fn render(rows: &[Row]) -> String {
    let mut table = Table::new(["batch", "in flight", "records/s", "MB/s", "p50 ms", "p99 ms"]);
    for row in rows {
        let megabytes = row.records_per_second * row.record_bytes as f64 / 1e6;
        table.row(
            Tone::Plain,
            [
                grouped(row.batch),
                grouped(row.in_flight as u64),
                grouped(row.records_per_second as u64),
                format!("{megabytes:.1}"),
                format!("{:.2}", row.p50_ms),
                format!("{:.2}", row.p99_ms),
            ],
        );
    }
    table.text(..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_does_not_fit_a_request_is_named() {
        assert_eq!(batch(1024, 256).unwrap().count(), 1024);
        let error = batch(4096, 256).unwrap_err().to_string();
        assert!(error.starts_with("4,096 records of 256 bytes do not fit"), "{error}");
        assert!(batch(1, 1 << 20).is_err());
    }
}
