//! The parameters of a sweep: parsers for their flags, and the combinations that are measured.

use std::{ops::RangeInclusive, time::Duration};

use serde::Serialize;

/// Maximum round-trip time.
const RTT_MAX: Duration = Duration::from_secs(2);
/// Minimum nonzero round-trip time. Results are in whole microseconds, so less would be reported as 0.
const RTT_MIN: Duration = Duration::from_micros(1);
/// Number of heartbeat intervals per minimum election timeout, as in the default configuration.
const HEARTBEATS_PER_ELECTION: u64 = 5;
/// The default heartbeat interval in milliseconds.
const HEARTBEAT_MS: u64 = 30;
/// The brokers' tick in milliseconds. Their timeouts are multiples of it.
const TICK_MS: u64 = 10;

/// Parses a round-trip time such as `0`, `500us` or `5ms`.
///
/// # Errors
/// Fails if the text is not a duration, or if a nonzero value is outside `RTT_MIN..=RTT_MAX`.
pub(super) fn parse_rtt(text: &str) -> Result<Duration, String> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let time = humantime::parse_duration(text)
        .map_err(|error| format!("{error}; expected a duration such as 5ms"))?;
    if !time.is_zero() && time < RTT_MIN {
        return Err(format!("must be 0 or at least {}", humantime::format_duration(RTT_MIN)));
    }
    if time > RTT_MAX {
        return Err(format!("must be at most {}", humantime::format_duration(RTT_MAX)));
    }
    Ok(time)
}

/// Returns a parser for an integer within `bounds`.
pub(super) fn integer_in_range(bounds: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| match text.parse() {
        Ok(number) if bounds.contains(&number) => Ok(number),
        _ => Err(format!("must be an integer from {} to {}", bounds.start(), bounds.end())),
    }
}

/// A cluster to measure: the number of brokers, and the round-trip time between any two processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClusterSetup {
    pub(super) brokers: u64,
    pub(super) rtt: Duration,
}

/// The brokers' heartbeat interval and election timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) struct RaftTimeouts {
    pub(super) heartbeat_ms: u64,
    /// The minimum election timeout. The maximum is twice as long.
    pub(super) election_ms: u64,
}

impl RaftTimeouts {
    /// Applies overrides from broker configuration keys. Invalid values are ignored here, and left for the brokers to
    /// reject.
    pub(super) fn with_overrides(self, set: &[(String, String)]) -> Self {
        let value_of =
            |name: &str| set.iter().rfind(|(key, _)| key == name).and_then(|(_, value)| value.parse().ok());
        Self {
            heartbeat_ms: value_of("heartbeat_ms").unwrap_or(self.heartbeat_ms),
            election_ms: value_of("election_ms").unwrap_or(self.election_ms),
        }
    }
}

impl ClusterSetup {
    /// Returns the timing for this round-trip time. The heartbeat interval is the default or one round trip, whichever
    /// is longer. An election takes two round trips, and must finish before another broker times out.
    pub(super) fn timing(&self) -> RaftTimeouts {
        let rtt_ms = u64::try_from(self.rtt.as_millis()).unwrap_or(u64::MAX);
        let heartbeat_ms = rtt_ms.next_multiple_of(TICK_MS).max(HEARTBEAT_MS);
        RaftTimeouts { heartbeat_ms, election_ms: heartbeat_ms * HEARTBEATS_PER_ELECTION }
    }
}

/// The parameters of one append load: batch size, record size, and concurrency or rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SweepPoint {
    /// Number of records per request.
    pub(super) batch: u64,
    /// Size of a record in bytes.
    pub(super) size: u64,
    pub(super) load_mode: LoadMode,
}

/// Determines when the next request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoadMode {
    /// Closed loop: keeps this many requests in flight.
    InFlight(u64),
    /// Open loop: sends this many records per second on a fixed schedule.
    Rate(u64),
}

/// All combinations of the benchmark parameters. Cluster setups are the outer loop, so that each cluster is started
/// once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ParameterSweep {
    pub(super) setups: Vec<ClusterSetup>,
    pub(super) points: Vec<SweepPoint>,
}

impl ParameterSweep {
    pub(super) fn new(
        (brokers, rtts): (&[u64], &[Duration]),
        (sizes, batches): (&[u64], &[u64]),
        modes: &[LoadMode],
    ) -> Self {
        let setup = |brokers: u64| rtts.iter().map(move |rtt| ClusterSetup { brokers, rtt: *rtt });
        let setups = brokers.iter().flat_map(|brokers| setup(*brokers)).collect();
        let mut points = Vec::new();
        for size in sizes {
            for load_mode in modes {
                let point = |batch: &u64| SweepPoint { batch: *batch, size: *size, load_mode: *load_mode };
                points.extend(batches.iter().map(point));
            }
        }
        Self { setups, points }
    }

    /// Returns the number of measurements.
    pub(super) fn count(&self) -> usize {
        self.setups.len() * self.points.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nonzero_round_trip_needs_a_unit() {
        assert_eq!(parse_rtt("0"), Ok(Duration::ZERO));
        assert_eq!(parse_rtt("0s"), Ok(Duration::ZERO));
        assert_eq!(parse_rtt("500us"), Ok(Duration::from_micros(500)));
        for wrong in ["", "5", "3s", "-1ms", "1ns"] {
            assert!(parse_rtt(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn election_timeouts_follow_the_round_trip() {
        let timing = |ms| {
            let RaftTimeouts { heartbeat_ms, election_ms } =
                ClusterSetup { brokers: 3, rtt: Duration::from_millis(ms) }.timing();
            (heartbeat_ms, election_ms)
        };
        assert_eq!(timing(0), (30, 150), "the defaults");
        assert_eq!(timing(30), (30, 150));
        assert_eq!(timing(31), (40, 200));
        assert_eq!(timing(200), (200, 1000));
    }

    #[test]
    fn a_sweep_is_every_combination() {
        let modes = [LoadMode::InFlight(1), LoadMode::Rate(1000)];
        let sweep = ParameterSweep::new((&[1, 3], &[Duration::ZERO]), (&[256], &[1, 10, 100]), &modes);
        assert_eq!((sweep.setups.len(), sweep.points.len(), sweep.count()), (2, 6, 12));
        assert_eq!(sweep.points[3], SweepPoint { batch: 1, size: 256, load_mode: LoadMode::Rate(1000) });
    }

    #[test]
    fn timing_reflects_config_overrides() {
        let set = |words: &[(&str, &str)]| -> Vec<(String, String)> {
            words.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
        };
        let own = ClusterSetup { brokers: 3, rtt: Duration::ZERO }.timing();
        assert_eq!(own.with_overrides(&set(&[("spares", "3")])), own);
        let slow = own.with_overrides(&set(&[
            ("election_ms", "400"),
            ("election_ms", "500"),
            ("heartbeat_ms", "100"),
        ]));
        assert_eq!(slow, RaftTimeouts { heartbeat_ms: 100, election_ms: 500 });
    }
}
