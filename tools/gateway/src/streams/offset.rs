//! A stream offset, as clients see it.
//!
//! ```text
//!   0000000000000042_3141592653589793
//!   position         generation
//! ```
//!
//! The position counts bytes, or messages in a JSON stream. The generation is chosen at random when a stream is
//! created, and forks inherit it from their source. So a reader of a stream that was deleted and recreated gets an
//! error, instead of continuing in the middle of the new stream. A restored cluster gives its streams new generations
//! (`restore_from_backup.rs`).

use std::fmt;

use crate::server::error_response::HttpError;

/// Number of digits in each part of an offset.
const DIGITS: usize = 16;
/// The exclusive upper bound of each part of an offset.
pub(crate) const OFFSET_PART_LIMIT: u64 = 10_u64.pow(DIGITS as u32);

/// A position in one generation of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamOffset {
    pub(crate) position: u64,
    pub(crate) generation: u64,
}

/// The position in a stream at which a read starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadStartPosition {
    /// At the first message.
    Beginning,
    /// After the last message.
    Now,
    /// At this offset.
    At(StreamOffset),
}

impl fmt::Display for StreamOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016}_{:016}", self.position, self.generation)
    }
}

impl StreamOffset {
    /// Parses the display format of a [`StreamOffset`].
    ///
    /// # Errors
    /// 400 if `text` has any other format.
    pub(crate) fn parse(text: &str) -> Result<Self, HttpError> {
        let number = |text: &str| {
            let is_valid = text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_digit());
            text.parse().ok().filter(|_| is_valid)
        };
        let parts = text
            .split_once('_')
            .and_then(|(position, generation)| Some((number(position)?, number(generation)?)));
        let (position, generation) = parts.ok_or_else(|| {
            HttpError::malformed(
                "an offset must be `-1`, `now`, or the value of a `Stream-Next-Offset` header",
            )
        })?;
        Ok(Self { position, generation })
    }
}

impl ReadStartPosition {
    /// Parses the value of the `offset` query parameter.
    ///
    /// # Errors
    /// 400 if the value is invalid.
    pub(crate) fn parse(text: &str) -> Result<Self, HttpError> {
        match text {
            "-1" => Ok(Self::Beginning),
            "now" => Ok(Self::Now),
            other => StreamOffset::parse(other).map(Self::At),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_round_trip_and_sort_as_text() {
        let offset = StreamOffset { position: 42, generation: 7 };
        assert_eq!(offset.to_string(), "0000000000000042_0000000000000007");
        assert_eq!(StreamOffset::parse(&offset.to_string()).unwrap(), offset);
        assert!(offset.to_string() < StreamOffset { position: 100, generation: 1 }.to_string());
        for bad in
            ["", "42", "42_7", "+000000000000042_0000000000000007", "0000000000000042_0000000000000007 "]
        {
            assert!(ReadStartPosition::parse(bad).is_err(), "{bad}");
        }
    }
}
