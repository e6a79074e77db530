//! The load parameters of one benchmark run: the number of records per request, and the number of requests in flight.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// Maximum number of records in flight: batch size times requests in flight.
const RECORDS_IN_FLIGHT_MAX: u64 = 64 << 20;

/// The batch size and concurrency of a benchmark run. `1000x16` means 16 requests in flight with 1000 records each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct LoadPoint {
    /// Number of records per request.
    pub(crate) batch: u64,
    /// Number of requests in flight.
    pub(crate) in_flight: u64,
}

impl FromStr for LoadPoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "invalid point {text:?}: expected BATCHxIN_FLIGHT, such as 1000x16, with both numbers at least 1"
            )
        };
        let (batch, in_flight) = text.split_once('x').ok_or_else(invalid)?;
        let batch: u64 = batch.parse().map_err(|_| invalid())?;
        let in_flight: u64 = in_flight.parse().map_err(|_| invalid())?;
        let records = batch.checked_mul(in_flight).ok_or_else(invalid)?;
        if !(1..=RECORDS_IN_FLIGHT_MAX).contains(&records) {
            return Err(invalid());
        }
        Ok(Self { batch, in_flight })
    }
}

impl fmt::Display for LoadPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.batch, self.in_flight)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn point_round_trips_through_text() {
        let point: LoadPoint = "1000x16".parse().unwrap();
        assert_eq!(point, LoadPoint { batch: 1000, in_flight: 16 });
        assert_eq!(point.to_string(), "1000x16");
    }

    #[test]
    fn invalid_points_are_rejected() {
        for text in ["", "x", "1", "0x1", "1x0", "1x", "ax1", "1x1x1", "99999999999x99999999999"] {
            assert!(text.parse::<LoadPoint>().is_err(), "{text}");
        }
    }
}
