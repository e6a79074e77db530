//! The emulated round-trip times of a benchmark, and the brokers' configured timeouts.
//!
//! ```text
//!   client ◄── 0, or RTT for a remote client ──► leader ◄── RTT ──► followers
//! ```

use std::time::Duration;

/// Maximum round-trip time. The most distant cloud regions are about this far apart.
const RTT_MAX: Duration = Duration::from_millis(400);
/// Minimum nonzero round-trip time. Results are in whole microseconds, so less would be reported as 0.
const RTT_MIN: Duration = Duration::from_micros(1);
/// Number of round trips in a warm-up, because the congestion window doubles once per round trip (slow start).
const SLOW_START_ROUND_TRIPS: u32 = 20;

/// Parses a round-trip time such as `0`, `500us` or `5ms`.
///
/// # Errors
/// Fails if the text is not a duration, or if a nonzero value is below 1 microsecond or above 400 milliseconds.
pub fn parse_rtt(text: &str) -> Result<Duration, String> {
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

/// The latency that a benchmark adds to the links of its cluster. The default adds none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetworkLatency {
    /// The round-trip time between any two brokers.
    pub rtt: Duration,
    /// Whether the client is one round trip away from the brokers. Otherwise its links have no delay, so it is beside
    /// whichever broker leads.
    pub remote_client: bool,
}

impl NetworkLatency {
    /// Returns the round-trip time between the client and the leader.
    pub fn client_rtt(self) -> Duration {
        if self.remote_client { self.rtt } else { Duration::ZERO }
    }

    /// Returns how long a load must run until QUIC's slow start no longer limits it.
    pub fn slow_start_duration(self) -> Duration {
        self.rtt * SLOW_START_ROUND_TRIPS
    }
}

/// The brokers' configured heartbeat interval and election timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTimeouts {
    /// The heartbeat interval in milliseconds.
    pub heartbeat_ms: u64,
    /// The minimum election timeout in milliseconds. The brokers extend it to four round trips.
    pub election_ms: u64,
}

impl RaftTimeouts {
    /// The brokers' defaults.
    pub(super) const DEFAULT: Self = Self { heartbeat_ms: 30, election_ms: 150 };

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nonzero_round_trip_needs_a_unit() {
        assert_eq!(parse_rtt("0"), Ok(Duration::ZERO));
        assert_eq!(parse_rtt("0s"), Ok(Duration::ZERO));
        assert_eq!(parse_rtt("500us"), Ok(Duration::from_micros(500)));
        for wrong in ["", "5", "401ms", "-1ms", "1ns"] {
            assert!(parse_rtt(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn timeouts_reflect_config_overrides() {
        let set = |words: &[(&str, &str)]| -> Vec<(String, String)> {
            words.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
        };
        let own = RaftTimeouts::DEFAULT;
        assert_eq!(own.with_overrides(&set(&[("spares", "3")])), own);

        let slow = own.with_overrides(&set(&[
            ("election_ms", "400"),
            ("election_ms", "500"),
            ("heartbeat_ms", "100"),
        ]));
        assert_eq!(slow, RaftTimeouts { heartbeat_ms: 100, election_ms: 500 });
    }
}
