//! The client of the null log baseline. It runs a closed loop of requests, each as large as a batch of records.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quinn::{RecvStream, SendStream};
use sequor_cli_common::exit_codes::{CliError, CliExitCode, wrap_action_error};
use tokio::time::timeout;

use super::node::COUNT_BYTES;
use crate::{measurement::LatencyStats, sweep_point::LoadPoint};

/// Maximum number of request bytes that are sent in one write.
const WRITE_BYTES_MAX: u64 = 1 << 20;
/// Timeout for the next acknowledgement.
const ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// A closed-loop load generator that sends requests over one QUIC stream to the leader.
#[derive(Debug)]
pub(crate) struct ClosedLoopLoad {
    request_stream: SendStream,
    ack_stream: RecvStream,
    point: LoadPoint,
    request_bytes: u64,
    /// A prebuilt buffer that holds many requests.
    prebuilt_requests: Bytes,
    /// The send time of each request in flight, oldest first.
    send_times: VecDeque<Instant>,
    acked_requests: u64,
}

impl ClosedLoopLoad {
    /// Creates a load with records of `size` bytes.
    pub(crate) fn new(
        (request_stream, ack_stream): (SendStream, RecvStream),
        point: LoadPoint,
        size: u64,
    ) -> Self {
        // A request needs at least one byte, because acknowledgements count bytes.
        let request_bytes = (point.batch * size).max(1);
        let many = (WRITE_BYTES_MAX / request_bytes).clamp(1, point.in_flight) * request_bytes;
        let prebuilt_requests = Bytes::from(vec![0x5a; usize::try_from(many).expect("it fits into memory")]);
        Self {
            request_stream,
            ack_stream,
            point,
            request_bytes,
            prebuilt_requests,
            send_times: VecDeque::new(),
            acked_requests: 0,
        }
    }

    /// Sends requests for `time`, and returns the latency statistics and the elapsed seconds. Requests that were
    /// already in flight at the start are counted, because equally many are still in flight at the end.
    ///
    /// # Errors
    /// Fails if the connection fails, or if nothing is acknowledged for `ACK_TIMEOUT`.
    pub(crate) async fn run(&mut self, time: Duration) -> Result<(LatencyStats, f64), CliError> {
        let start = Instant::now();
        let mut stats = LatencyStats::default();
        while start.elapsed() < time {
            self.fill_request_window().await?;
            let mut count = [0; COUNT_BYTES];
            let read = timeout(ACK_TIMEOUT, self.ack_stream.read_exact(&mut count)).await;
            let text = || format!("nothing was acknowledged for {} s", ACK_TIMEOUT.as_secs());
            read.map_err(|_late| CliExitCode::Unreachable.with_message(text()))?
                .map_err(wrap_action_error("read from the leader"))?;

            let done = u64::from_le_bytes(count) / self.request_bytes;
            let now = Instant::now();
            for _ in self.acked_requests..done {
                let sent = self.send_times.pop_front().expect("an acknowledged request was sent");
                let latency = now.duration_since(sent).as_micros();
                stats.record(u64::try_from(latency).unwrap_or(u64::MAX));
            }
            self.acked_requests = done;
        }
        Ok((stats, start.elapsed().as_secs_f64()))
    }

    /// Sends requests until the target number is in flight.
    async fn fill_request_window(&mut self) -> Result<(), CliError> {
        loop {
            let missing = self.point.in_flight - self.send_times.len() as u64;
            let bytes = (missing * self.request_bytes).min(self.prebuilt_requests.len() as u64);
            if bytes == 0 {
                return Ok(());
            }

            let now = Instant::now();
            self.send_times.extend((0..bytes / self.request_bytes).map(|_| now));
            let end = usize::try_from(bytes).expect("no more than `requests` has");
            self.request_stream
                .write_chunk(self.prebuilt_requests.slice(..end))
                .await
                .map_err(wrap_action_error("write to the leader"))?;
        }
    }
}
