//! An offset, as HTTP clients see it.
//!
//! ```text
//!   0000000000000042_3141592653589793
//!   position         generation
//! ```
//!
//! The position is the offset in the log or in the topic. The generation changes when the cluster is restored, and when
//! a topic is created again. A reader then gets an error, instead of continuing in the middle of other records.
//!
//! A reader from the start of the log skips the records that topics had removed by then. Until it reaches the end, its
//! offsets have a third part: the id of the last such removal.

use std::fmt;

use sequor_client::protocol::{RemovalId, TopicId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::server::error_response::HttpError;

/// Number of digits in each part of an offset.
const DIGITS: usize = 16;
/// The exclusive upper bound of each part of an offset.
const OFFSET_PART_LIMIT: u64 = 10_u64.pow(DIGITS as u32);

/// Returns the generation of the offsets of a topic, or of the log.
pub(super) fn offset_generation(timeline: u64, topic: Option<TopicId>) -> u64 {
    topic.map_or(timeline, |id| xxh3_64_with_seed(&id.0.to_le_bytes(), timeline)) % OFFSET_PART_LIMIT
}

/// A position in one generation of the log or a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HttpOffset {
    pub(super) position: u64,
    pub(super) generation: u64,
    pub(super) last_skipped_removal: RemovalId,
}

/// The position at which a read starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadStartPosition {
    /// At the first record.
    Beginning,
    /// After the last record.
    Now,
    /// At this offset.
    At(HttpOffset),
}

impl fmt::Display for HttpOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016}_{:016}", self.position, self.generation)?;
        if self.last_skipped_removal != RemovalId::NONE {
            write!(f, "_{:016}", self.last_skipped_removal.0)?;
        }
        Ok(())
    }
}

impl HttpOffset {
    /// Creates the offset of a reader that skips no removed record.
    pub(super) fn new(position: u64, generation: u64) -> Self {
        Self { position, generation, last_skipped_removal: RemovalId::NONE }
    }

    /// Parses the display format of a [`HttpOffset`].
    ///
    /// # Errors
    /// 400 if `text` has any other format.
    pub(super) fn parse(text: &str) -> Result<Self, HttpError> {
        let number = |text: &str| {
            let is_valid = text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_digit());
            text.parse().ok().filter(|_| is_valid)
        };
        match text.split('_').map(number).collect::<Option<Vec<u64>>>().as_deref() {
            Some(&[position, generation]) => Ok(Self::new(position, generation)),
            Some(&[position, generation, removal]) => {
                Ok(Self { position, generation, last_skipped_removal: RemovalId(removal) })
            }
            _ => Err(HttpError::malformed(
                "an offset must be `-1`, `now`, or the value of a `Stream-Next-Offset` header",
            )),
        }
    }
}

impl ReadStartPosition {
    /// Parses the value of the `offset` query parameter.
    ///
    /// # Errors
    /// 400 if the value is invalid.
    pub(super) fn parse(text: &str) -> Result<Self, HttpError> {
        match text {
            "-1" => Ok(Self::Beginning),
            "now" => Ok(Self::Now),
            other => HttpOffset::parse(other).map(Self::At),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_round_trip_and_sort_as_text() {
        let offset = HttpOffset::new(42, 7);
        assert_eq!(offset.to_string(), "0000000000000042_0000000000000007");
        assert_eq!(HttpOffset::parse(&offset.to_string()).unwrap(), offset);
        assert!(offset.to_string() < HttpOffset::new(100, 1).to_string());
        for bad in
            ["", "42", "42_7", "+000000000000042_0000000000000007", "0000000000000042_0000000000000007 "]
        {
            assert!(ReadStartPosition::parse(bad).is_err(), "{bad}");
        }
    }
}
