//! `sequor bench --rate`: measures the latency from a producer to a reader that tails the log, in an open loop.
//!
//! ```text
//!   scheduled ──► sent ──► committed ─┬─► acknowledged     acknowledgement latency
//!                                     └─► read             end-to-end latency
//! ```
//!
//! Both latencies count from the scheduled time. They cover every batch that is scheduled after the warm-up, however
//! late it completes. The samples take 8 bytes of memory per batch.

use std::{
    pin::pin,
    time::{Duration, Instant},
};

use sequor_cli_common::{
    connection::with_timeout,
    exit_codes::{CliError, CliExitCode},
};
use sequor_client::{
    Client,
    protocol::{RecordFilter, Sequence},
};
use serde::Serialize;

use crate::local_cluster::{
    load_generator::{self, LoadParams, SESSION_TTL},
    open_loop::{self, SendSchedule},
};

/// Maximum number of intervals in the latency over time.
const INTERVALS_MAX: usize = 60;

/// The result of one measurement at a fixed rate.
#[derive(Debug, Serialize)]
pub(super) struct RateRow {
    /// The emulated round-trip time between the brokers in milliseconds, or 0.
    pub(super) rtt_ms: f64,
    /// Number of records per batch.
    pub(super) batch: u64,
    /// Size of a record's value in bytes.
    pub(super) record_bytes: u64,
    /// Duration of the measurement, without the warm-up.
    pub(super) seconds: f64,
    /// The target, in records per second.
    pub(super) rate: u64,
    /// The achieved rate: records per second that the reader received during the measurement.
    pub(super) records_per_second: f64,
    /// Whether the producer, the cluster and the reader kept up with the target.
    pub(super) sustained: bool,
    /// Number of records that were scheduled during the measurement and then read.
    pub(super) records: u64,
    /// Number of records that were scheduled during the measurement, but never sent.
    pub(super) unsent_records: u64,
    pub(super) ack: Percentiles,
    pub(super) end_to_end: Percentiles,
    pub(super) end_to_end_over_time: Vec<Interval>,
}

/// Latencies in milliseconds. A value is `None` if there are no samples, or if it falls on an unsent batch.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Percentiles {
    pub(super) p50_ms: Option<f64>,
    pub(super) p99_ms: Option<f64>,
    pub(super) p999_ms: Option<f64>,
    pub(super) max_ms: Option<f64>,
}

impl Percentiles {
    /// The names of [`Self::values`].
    pub(super) const NAMES: [&str; 4] = ["p50", "p99", "p99.9", "max"];

    /// Sorts the latencies of the first batches among `scheduled`. The others were not sent, and rank as the slowest.
    fn new(latencies_us: &mut [u32], scheduled: usize) -> Self {
        latencies_us.sort_unstable();
        let [p50_ms, p99_ms, p999_ms, max_ms] = [500, 990, 999, 1000].map(|per_mille: usize| {
            let index = (scheduled * per_mille).div_ceil(1000).checked_sub(1)?;
            latencies_us.get(index).map(|us| f64::from(*us) / 1e3)
        });
        Self { p50_ms, p99_ms, p999_ms, max_ms }
    }

    pub(super) fn values(self) -> [Option<f64>; 4] {
        [self.p50_ms, self.p99_ms, self.p999_ms, self.max_ms]
    }
}

/// The latency of the batches that were scheduled in one part of the measurement.
#[derive(Debug, Serialize)]
pub(super) struct Interval {
    /// Seconds since the start of the measurement.
    pub(super) start_seconds: f64,
    #[serde(flatten)]
    pub(super) latency: Percentiles,
}

/// Appends `rate` records per second through `writer`, and reads them through `reader`.
///
/// # Errors
/// Fails if an append or a read fails, if the reader waits longer than `read_timeout` for an acknowledged record, or if
/// it does not receive every record once and in order.
pub(super) async fn measure_rate(
    writer: &Client,
    reader: &Client,
    load: LoadParams,
    rate: u64,
    read_timeout: Duration,
) -> Result<RateRow, CliError> {
    let batch = load.records_per_batch;
    let content = load_generator::build_batch(batch, load.record_bytes)?;
    let producer = writer.anonymous_producer(SESSION_TTL).in_flight(load.batches_in_flight).open().await?;
    let bounds = reader.end().await?;
    // An existing cluster may have other writers.
    let filter = RecordFilter {
        producer: Some(format!("#{}", producer.initial_state().id)),
        last_skipped_removal: bounds.last_removal,
        ..RecordFilter::default()
    };
    let mut tail = reader.tail_filtered(bounds.end, filter).await?;

    let now = Instant::now();
    let schedule = SendSchedule::new(now, batch, rate);
    let start = now + load.warm_up_duration();
    let window = start..start + load.duration;
    let mut order = OrderCheck { first: producer.initial_state().next, record_count: 0 };
    let mut ack_us = Vec::new();
    let mut end_to_end_us = Vec::new();
    let mut read_in_window = 0;
    let mut on_record = |order: &mut OrderCheck, sequence: Sequence| {
        order.check_next(sequence)?;
        if order.record_count.is_multiple_of(batch) {
            let read_at = Instant::now();
            let scheduled_at = schedule.scheduled_time(order.record_count / batch - 1);
            read_in_window += u64::from(window.contains(&read_at));
            if scheduled_at >= start {
                end_to_end_us.push(micros(read_at - scheduled_at));
            }
        }
        Ok::<(), CliError>(())
    };

    let sent = {
        let mut sending =
            pin!(open_loop::send_on_schedule(&producer, &content, schedule, window.end, |ack| {
                if ack.sent_at >= start {
                    ack_us.push(micros(ack.latency()));
                }
            }));
        loop {
            tokio::select! {
                sent = &mut sending => break sent?,
                record = tail.recv() => on_record(&mut order, record?.sequence)?,
            }
        }
    };
    while order.record_count < sent * batch {
        let record = with_timeout(read_timeout, tail.recv()).await??;
        on_record(&mut order, record.sequence)?;
    }
    let end = reader.end().await?.end;
    if with_timeout(read_timeout, tail.next_before(end)).await??.is_some() {
        return Err(
            CliExitCode::Error.with_message("the reader received more records than the producer sent")
        );
    }

    let scheduled = schedule.request_count_before(window.end) - schedule.request_count_before(start);
    let completed = end_to_end_us.len() as u64;
    let seconds = load.duration.as_secs_f64();
    // This needs the samples in their original order, so it precedes the overall percentiles.
    let end_to_end_over_time = split_into_intervals(&mut end_to_end_us, batch as f64 / rate as f64);
    Ok(RateRow {
        rtt_ms: load.added_latency.rtt.as_micros() as f64 / 1e3,
        batch,
        record_bytes: load.record_bytes,
        seconds,
        rate,
        records_per_second: (read_in_window * batch) as f64 / seconds,
        sustained: completed == scheduled && open_loop::is_rate_achieved(scheduled as f64, read_in_window),
        records: completed * batch,
        unsent_records: (scheduled - completed) * batch,
        ack: Percentiles::new(&mut ack_us, scheduled as usize),
        end_to_end: Percentiles::new(&mut end_to_end_us, scheduled as usize),
        end_to_end_over_time,
    })
}

/// Checks that a producer's records arrive once and in order.
struct OrderCheck {
    first: Sequence,
    /// Number of records that have passed the check.
    record_count: u64,
}

impl OrderCheck {
    fn check_next(&mut self, sequence: Sequence) -> Result<(), CliError> {
        let expected = self.first.plus(self.record_count);
        if sequence != expected {
            return Err(CliExitCode::Error.with_message(format!(
                "the reader received record {sequence} instead of {expected}: a record is lost, repeated or reordered"
            )));
        }
        self.record_count += 1;
        Ok(())
    }
}

/// Summarizes consecutive parts of the latencies of batches that were scheduled `spacing_seconds` apart.
fn split_into_intervals(latencies_us: &mut [u32], spacing_seconds: f64) -> Vec<Interval> {
    let length = latencies_us.len().div_ceil(INTERVALS_MAX).max(1);
    let summarize = |(index, part): (usize, &mut [u32])| {
        let count = part.len();
        Interval {
            start_seconds: (index * length) as f64 * spacing_seconds,
            latency: Percentiles::new(part, count),
        }
    };
    latencies_us.chunks_mut(length).enumerate().map(summarize).collect()
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsent_batches_rank_as_the_slowest() {
        let mut latencies: Vec<u32> = (1..=1000).rev().map(|ms| ms * 1000).collect();
        assert_eq!(Percentiles::new(&mut latencies, 1000).values(), [500.0, 990.0, 999.0, 1000.0].map(Some));
        assert_eq!(Percentiles::new(&mut latencies, 2000).values(), [Some(1000.0), None, None, None]);
        assert_eq!(Percentiles::new(&mut [], 0).values(), [None; 4]);
    }

    #[test]
    fn stall_appears_in_the_interval_of_its_scheduled_time() {
        let mut latencies = [1000; 120];
        latencies[20] = 80_000;
        let intervals = split_into_intervals(&mut latencies, 0.5);
        let slow = intervals.iter().filter(|interval| interval.latency.max_ms == Some(80.0));
        assert_eq!(slow.map(|interval| interval.start_seconds).collect::<Vec<_>>(), [10.0]);
    }

    #[test]
    fn lost_or_repeated_record_fails_the_check() {
        let mut order = OrderCheck { first: Sequence(5), record_count: 0 };
        order.check_next(Sequence(5)).unwrap();
        assert!(order.check_next(Sequence(5)).is_err());
        assert!(order.check_next(Sequence(7)).is_err());
        order.check_next(Sequence(6)).unwrap();
    }
}
