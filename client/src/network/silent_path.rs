//! Replaces a connection whose packets no longer reach the leader. QUIC's idle timeout would take too long for a lease.
//!
//! A connection is *silent* if it has sent packets, and none of them is acknowledged. A connection that is only slow
//! still gets acknowledgements. The old connection stays open until a new one works, so that no request is sent twice
//! without need. Idle and standby connections are left to the idle timeout: otherwise one paused broker would cause
//! handshakes from all clients.

use std::{future::pending, time::Duration};

use quinn::Connection;
use tokio::time::{sleep, timeout};

use crate::{
    core::CONNECT_TIMEOUT_ROUND_TRIPS,
    health::ConnectionHealth,
    network::{connection::ConnectionTask, connector::Connector},
};

/// How long a connection may be silent, in addition to two round trips, before the client tries another path.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between two samples of the connection's counters.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// The counters of a connection.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    /// Each acknowledgement of a new packet changes this estimate. Counting ACK frames would not do, because a broker
    /// that receives nothing repeats its old ones.
    round_trip: Duration,
    stream_frame_count: u64,
    ping_frame_count: u64,
}

impl Sample {
    fn from_connection(connection: &Connection) -> Self {
        let stats = connection.stats();
        Self {
            round_trip: stats.path.rtt,
            stream_frame_count: stats.frame_tx.stream,
            ping_frame_count: stats.frame_tx.ping,
        }
    }
}

/// Detects unacknowledged packets of a connection that has recently sent requests.
#[derive(Debug, Default)]
struct SilenceDetector {
    /// The first sample after the last acknowledgement.
    sample_after_last_ack: Sample,
    /// Number of stream frames at the acknowledgement before that.
    stream_frames_at_previous_ack: u64,
}

impl SilenceDetector {
    /// Returns whether the connection is busy, and has sent a packet since its last acknowledgement.
    fn has_unacknowledged_packets(&mut self, now: Sample) -> bool {
        if now.round_trip != self.sample_after_last_ack.round_trip {
            self.stream_frames_at_previous_ack =
                std::mem::replace(&mut self.sample_after_last_ack, now).stream_frame_count;
        }
        let packets = |sample: Sample| sample.stream_frame_count + sample.ping_frame_count;
        packets(now) > packets(self.sample_after_last_ack)
            && now.stream_frame_count > self.stream_frames_at_previous_ack
    }
}

/// Completes once the task's broker is reachable on a new path, while `connection` is still silent.
pub(super) async fn replace_path_when_silent(
    task: &ConnectionTask,
    connector: &Connector,
    connection: &Connection,
) {
    let is_needed = |health: &ConnectionHealth| health.leader.is_none_or(|id| id == task.destination.broker);
    let mut health = task.health.clone();
    let mut detector = SilenceDetector::default();
    while health.wait_for(is_needed).await.is_ok() {
        let sample = Sample::from_connection(connection);
        if !detector.has_unacknowledged_packets(sample) {
            sleep(SAMPLE_INTERVAL).await;
            continue;
        }

        sleep(SILENCE_TIMEOUT + 2 * sample.round_trip).await;
        let is_silent = || connection.rtt() == sample.round_trip && is_needed(&task.health.borrow());
        // A load balancer may send an attempt to the same failed relay. The next one can go elsewhere.
        let round_trip = connection.min_rtt();
        let attempt_timeout = SILENCE_TIMEOUT + CONNECT_TIMEOUT_ROUND_TRIPS * round_trip;
        while is_silent() {
            let attempt =
                connector.replace_silent_path(&task.destination, round_trip, &task.events, is_silent);
            match timeout(attempt_timeout, Box::pin(attempt)).await {
                Ok(true) => return,
                Ok(false) => break,
                Err(_elapsed) => {}
            }
        }
    }

    // The driver has stopped, and cancels the task.
    pending::<()>().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_connection_without_acknowledgements_is_silent() {
        let mut detector = SilenceDetector::default();
        for (round_trip_us, stream_frame_count, ping_frame_count, expected, case) in [
            (1, 5, 0, false, "acknowledged"),
            (1, 5, 0, false, "nothing was sent"),
            (1, 5, 1, true, "the probe for an earlier request"),
            (2, 5, 1, false, "acknowledged"),
            (2, 5, 2, false, "the keep-alive of an idle connection"),
            (2, 6, 2, true, "a new request"),
        ] {
            let sample = Sample {
                round_trip: Duration::from_micros(round_trip_us),
                stream_frame_count,
                ping_frame_count,
            };
            assert_eq!(detector.has_unacknowledged_packets(sample), expected, "{case}");
        }
    }
}
