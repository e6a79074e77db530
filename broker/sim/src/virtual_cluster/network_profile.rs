//! The latency, bandwidth and fault rates of the simulated network.

use std::{ops::RangeInclusive, time::Duration};

use crate::embedded_cluster;

/// The latency, bandwidth and fault rates of a simulated cluster's network. On client connections, messages are only
/// delayed, as if lost packets were retransmitted. Between brokers, each message is delayed, dropped or duplicated
/// independently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkProfile {
    /// The one-way delay of a message: a random time in this range, in whole microseconds. At most an hour.
    pub delay: RangeInclusive<Duration>,
    /// Share of the messages between brokers that are dropped, per mille.
    pub lost_per_mille: u64,
    /// Share of the messages between brokers that are duplicated, per mille.
    pub duplicated_per_mille: u64,
    /// Share of the messages that take ten times as long, per mille.
    pub delay_spike_per_mille: u64,
    /// The bytes per second that each broker can send to the other brokers together, or `None` for no limit. With a
    /// limit, messages wait in a queue of 128 MiB and keep their order, but heartbeats and votes overtake entries.
    /// Client connections are not limited. 0 counts as 1.
    pub bytes_per_second: Option<u64>,
}

/// Longest delay that is simulated.
const DELAY_MAX: Duration = Duration::from_secs(3600);
/// The bytes that a real broker can queue for one peer, in its own queue and in QUIC's send buffer.
const QUEUE_BYTES: usize = 128 << 20;

impl Default for NetworkProfile {
    /// Returns the initial profile of a cluster: delays of 50 to 500 microseconds, unlimited bandwidth, and no faults.
    fn default() -> Self {
        let delay = Duration::from_micros(50)..=Duration::from_micros(500);
        Self {
            delay,
            lost_per_mille: 0,
            duplicated_per_mille: 0,
            delay_spike_per_mille: 0,
            bytes_per_second: None,
        }
    }
}

impl NetworkProfile {
    /// Sets the range of the delays.
    #[must_use]
    pub fn delay(mut self, delay: RangeInclusive<Duration>) -> Self {
        self.delay = delay;
        self
    }

    /// Sets the share of the messages between brokers that are dropped, per mille.
    #[must_use]
    pub fn message_loss(mut self, per_mille: u64) -> Self {
        self.lost_per_mille = per_mille;
        self
    }

    /// Limits the bytes per second that each broker can send to the other brokers together.
    #[must_use]
    pub fn bandwidth(mut self, bytes_per_second: u64) -> Self {
        self.bytes_per_second = Some(bytes_per_second);
        self
    }

    /// Converts the profile to the simulator's representation. An empty range of delays becomes its lower bound.
    pub(super) fn to_conditions(&self) -> embedded_cluster::NetworkConditions {
        let low = micros(*self.delay.start());
        embedded_cluster::NetworkConditions {
            delay_range_us: (low, micros(*self.delay.end()).max(low)),
            loss_per_mille: self.lost_per_mille,
            duplicate_per_mille: self.duplicated_per_mille,
            delay_spike_per_mille: self.delay_spike_per_mille,
            uplink: self.bytes_per_second.map(|bytes_per_second| embedded_cluster::UplinkCapacity {
                bytes_per_second: bytes_per_second.max(1),
                stream_queue_bytes_max: QUEUE_BYTES,
                reorder_per_mille: 0,
                retransmit_per_mille: 0,
            }),
        }
    }
}

fn micros(delay: Duration) -> u64 {
    u64::try_from(delay.min(DELAY_MAX).as_micros()).expect("an hour in microseconds fits a u64")
}
