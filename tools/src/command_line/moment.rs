//! A moment as a user names it: how long ago it was, or its date and time.

use std::time::Duration;

use jiff::Timestamp;
use sequor_client::{CallError, Client, protocol::Offset};

use sequor_cli_common::global::duration;

/// A moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Moment {
    /// So long before now.
    Ago(Duration),
    /// This date and time.
    At(Timestamp),
}

/// Reads a moment.
///
/// # Errors
/// What it should look like.
pub(crate) fn moment(text: &str) -> Result<Moment, String> {
    // Without a zone, a date and time could be meant as that of this machine or of the brokers.
    let at = text.parse().map(Moment::At);
    at.or_else(|_| duration(text).map(Moment::Ago)).map_err(|_| {
        "it has to be how long ago, such as 10m, or a time with its zone, such as 2026-12-20T12:00:00Z"
            .to_owned()
    })
}

impl Moment {
    /// The moment in milliseconds since 1970, if it is `now_ms`.
    pub(crate) fn time_ms(self, now_ms: i64) -> i64 {
        match self {
            Self::Ago(time) => now_ms.saturating_sub(i64::try_from(time.as_millis()).unwrap_or(i64::MAX)),
            Self::At(at) => at.as_millisecond(),
        }
    }

    /// The first record that was written at or after the moment.
    ///
    /// # Errors
    /// As of [`Client::offset_at`].
    pub(crate) async fn offset(self, client: &Client) -> Result<Offset, CallError> {
        client.offset_at(self.time_ms(client.time_ms().await?)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_a_time_ago_or_a_date_with_its_zone() {
        let now_ms = 1_800_000_000_000;
        let time_ms = |text| moment(text).map(|moment| moment.time_ms(now_ms));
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
