//! Interleaved topics: one writer sends single records to many topics in turn, as fast as it can.
//!
//! As in `send-100-topics` of `benches/perf/guide`, the time ends with the last acknowledgement.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use bytes::Bytes;
use serde::Serialize;

use crate::{
    load::PeerError,
    records::{Ack, Writer},
};

/// The parameters of one measurement.
#[derive(Debug)]
pub(crate) struct TopicsLoad {
    pub(crate) topic_count: usize,
    /// Size of a record's value in bytes.
    pub(crate) size: usize,
    /// How long the writer sends.
    pub(crate) time: Duration,
}

/// The acknowledged records and value bytes per second.
#[derive(Debug, Serialize)]
pub(crate) struct Throughput {
    records_per_s: f64,
    bytes_per_s: f64,
}

impl TopicsLoad {
    /// Runs the load with at most `in_flight_max` unacknowledged records. Fails if any record fails.
    pub(crate) async fn run(
        &self,
        writer: &impl Writer,
        in_flight_max: usize,
    ) -> Result<Throughput, PeerError> {
        let value = Bytes::from(vec![0x5a; self.size]);
        // The first record of each topic is not timed, because it may wait for a leader or a connection.
        for number in 0..self.topic_count {
            writer.send(number, value.clone()).await?.await?;
        }

        let started = Instant::now();
        let mut in_flight = VecDeque::<Ack>::new();
        let mut count = 0;
        while started.elapsed() < self.time {
            in_flight.push_back(writer.send(count, value.clone()).await?);
            count += 1;
            if in_flight.len() == in_flight_max {
                in_flight.pop_front().expect("the limit is positive").await?;
            }
        }
        for ack in in_flight {
            ack.await?;
        }

        let records_per_s = count as f64 / started.elapsed().as_secs_f64();
        Ok(Throughput { records_per_s, bytes_per_s: records_per_s * self.size as f64 })
    }
}
