//! Congestion control: the choice of the algorithm, and a cap on its window.
//!
//! ```text
//!   window = min(the algorithm's window, max(WINDOW_BYTES_MIN, rate × (2 × minimum round trip + SAMPLE_TIME_MIN)))
//! ```
//!
//! Two kinds of connections need the cap. A relayed connection sees no loss, because its carrier is reliable. Its
//! window would grow without limit, and the excess would wait in the buffers of the carrier and of TCP proxies, where
//! urgent messages cannot overtake it. And quinn's BBR overestimates the window until it loses up to half of its
//! packets. A direct connection with Cubic has no cap, because it would then lose against TCP flows on the same link.

use std::{
    any::Any,
    str::FromStr,
    sync::Arc,
    time::{Duration, Instant},
};

use quinn::congestion::{BbrConfig, Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;
use serde::{
    Deserialize,
    de::{IntoDeserializer as _, value},
};

/// The initial window of a capped connection, and the lowest cap, in bytes.
const WINDOW_BYTES_MIN: u64 = 65_000;
/// Minimum duration of a sample of the rate. A sample also lasts at least one round trip.
const SAMPLE_TIME_MIN: Duration = Duration::from_millis(20);
/// Number of recent samples. The best of them is the rate.
const SAMPLES: usize = 10;

/// The congestion control algorithm for the data that one end of a connection sends. The two ends need not agree.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CongestionControl {
    /// Cubic (RFC 9438). It shares a link fairly with TCP, but treats every lost packet as congestion.
    #[default]
    Cubic,
    /// BBR version 1. It is much faster on a long path with random loss, but takes bandwidth from TCP flows.
    Bbr,
}

impl CongestionControl {
    /// Returns the controller factory for a direct connection. Cubic starts with `initial_window` bytes.
    pub(crate) fn direct_controller_factory(
        self,
        initial_window: u64,
    ) -> Arc<dyn ControllerFactory + Send + Sync> {
        match self {
            Self::Cubic => cubic(initial_window),
            Self::Bbr => self.capped_controller_factory(),
        }
    }

    /// Returns the controller factory for a connection whose window has a cap.
    pub(crate) fn capped_controller_factory(self) -> Arc<dyn ControllerFactory + Send + Sync> {
        Arc::new(CappedControllerFactory(self))
    }
}

impl FromStr for CongestionControl {
    type Err = value::Error;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::deserialize(name.into_deserializer())
    }
}

fn cubic(initial_window: u64) -> Arc<CubicConfig> {
    let mut config = CubicConfig::default();
    config.initial_window(initial_window);
    Arc::new(config)
}

struct CappedControllerFactory(CongestionControl);

struct CappedController {
    algorithm: CongestionControl,
    inner: Box<dyn Controller>,
    cap: WindowCap,
}

/// Derives the cap from the acknowledged bytes.
#[derive(Clone, Debug)]
struct WindowCap {
    /// The recent rates in bytes per second, newest first.
    rate_samples_bytes_per_s: [f64; SAMPLES],
    sample_start: Instant,
    sample_bytes: u64,
    /// Whether the sender ran out of data during the current sample.
    is_app_limited: bool,
    cap_bytes: u64,
}

impl WindowCap {
    fn new(now: Instant) -> Self {
        let rate_samples_bytes_per_s = [0.0; SAMPLES];
        let cap_bytes = WINDOW_BYTES_MIN;
        Self {
            rate_samples_bytes_per_s,
            sample_start: now,
            sample_bytes: 0,
            is_app_limited: false,
            cap_bytes,
        }
    }

    fn on_ack(&mut self, now: Instant, bytes: u64, is_app_limited: bool, min_rtt: Duration) {
        self.sample_bytes += bytes;
        self.is_app_limited |= is_app_limited;
        let elapsed = now.saturating_duration_since(self.sample_start);
        if elapsed < min_rtt.max(SAMPLE_TIME_MIN) {
            return;
        }

        let rate = self.sample_bytes as f64 / elapsed.as_secs_f64();
        // A sender without data shows only that the path is at least this fast.
        if !self.is_app_limited || rate > self.peak_bytes_per_s() {
            self.rate_samples_bytes_per_s.rotate_right(1);
            self.rate_samples_bytes_per_s[0] = rate;
        }

        self.sample_start = now;
        self.sample_bytes = 0;
        self.is_app_limited = false;
        let cap = self.peak_bytes_per_s() * (2 * min_rtt + SAMPLE_TIME_MIN).as_secs_f64();
        self.cap_bytes = WINDOW_BYTES_MIN.max(cap.round() as u64);
    }

    fn peak_bytes_per_s(&self) -> f64 {
        self.rate_samples_bytes_per_s.into_iter().fold(0.0, f64::max)
    }
}

impl ControllerFactory for CappedControllerFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let inner = match self.0 {
            CongestionControl::Cubic => cubic(WINDOW_BYTES_MIN).build(now, current_mtu),
            CongestionControl::Bbr => Arc::new(BbrConfig::default()).build(now, current_mtu),
        };
        Box::new(CappedController { algorithm: self.0, inner, cap: WindowCap::new(now) })
    }
}

impl Controller for CappedController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        // Cubic's window must not grow while the cap is the limit, or a loss would not reduce the effective window.
        let must_not_grow =
            self.algorithm == CongestionControl::Cubic && self.inner.window() > self.cap.cap_bytes;
        self.inner.on_ack(now, sent, bytes, app_limited || must_not_grow, rtt);
        self.cap.on_ack(now, bytes, app_limited, rtt.min());
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.inner.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.inner.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.inner.window().min(self.cap.cap_bytes)
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { algorithm: self.algorithm, inner: self.inner.clone_box(), cap: self.cap.clone() })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window().min(WINDOW_BYTES_MIN)
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cap_follows_the_rate_and_ignores_an_idle_sender() {
        let mut now = Instant::now();
        let round_trip = Duration::from_millis(40);
        let mut cap = WindowCap::new(now);
        let mut cap_after = |round_trips, bytes, is_app_limited| {
            for _ in 0..round_trips {
                now += round_trip;
                cap.on_ack(now, bytes, is_app_limited, round_trip);
            }
            cap.cap_bytes
        };
        assert_eq!(cap_after(1000, 400_000, false), 1_000_000, "10 MB/s for 100 ms, however long it lasts");
        assert_eq!(cap_after(100, 100, true), 1_000_000);
        assert_eq!(cap_after(SAMPLES, 40_000, false), 100_000, "the path has become slower");
        assert_eq!(cap_after(SAMPLES, 400, false), WINDOW_BYTES_MIN);
    }
}
