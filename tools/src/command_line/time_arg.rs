//! A point in time given on the command line: relative to now, or as a date and time.

use std::time::Duration;

use jiff::Timestamp;
use sequor_cli_common::global_flags::parse_duration;

/// A point in time given on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeArg {
    /// A duration before the current time.
    Ago(Duration),
    /// An absolute date and time.
    At(Timestamp),
}

/// Parses a relative time such as `10m`, or a timestamp with a time zone.
///
/// # Errors
/// Returns a message that describes the accepted formats if `text` matches neither.
pub(crate) fn parse_time_arg(text: &str) -> Result<TimeArg, String> {
    // The zone is required: without it, the time could be local to this machine or to the brokers.
    let at = text.parse().map(TimeArg::At);
    at.or_else(|_| parse_duration(text).map(TimeArg::Ago)).map_err(|_| {
        "expected a duration ago such as 10m, or a timestamp with a time zone such as 2026-12-20T12:00:00Z"
            .to_owned()
    })
}

impl TimeArg {
    /// Returns the time in milliseconds since the Unix epoch, given the current time `now_ms`.
    pub(crate) fn to_unix_ms(self, now_ms: i64) -> i64 {
        match self {
            Self::Ago(time) => now_ms.saturating_sub(i64::try_from(time.as_millis()).unwrap_or(i64::MAX)),
            Self::At(at) => at.as_millisecond(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_relative_times_and_timestamps_with_a_zone() {
        let now_ms = 1_800_000_000_000;
        let time_ms = |text| parse_time_arg(text).map(|moment| moment.to_unix_ms(now_ms));
        for (text, expected) in [
            ("10m", now_ms - 600_000),
            ("1h 30m", now_ms - 5_400_000),
            ("30", now_ms - 30_000),
            ("0", now_ms),
            ("2026-12-20T12:00:00Z", 1_797_768_000_000),
            ("2026-12-20T12:00:00.250Z", 1_797_768_000_250),
            ("2026-12-20 13:00:00+01:00", 1_797_768_000_000),
            ("1969-12-31T23:59:59Z", -1000),
        ] {
            assert_eq!(time_ms(text), Ok(expected), "{text}");
        }

        for wrong in ["", "soon", "-1", "2026-12-20", "12:00", "2026-12-20T12:00:00"] {
            assert!(time_ms(wrong).is_err(), "{wrong}");
        }
    }
}
