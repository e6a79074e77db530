//! A place in a stream, as clients see it.
//!
//! ```text
//!   0000000000000042_3141592653589793
//!   position         line
//! ```
//!
//! The position counts bytes, or messages in a stream of JSON. The line is drawn when a stream is created, and forks
//! have that of their source. So a reader of a stream that was deleted and created again is told so, and does not go on
//! in the middle of the new one. A restored cluster gives its streams other lines (`restored.rs`).

use std::fmt;

use crate::server::refusal::Refusal;

/// Digits of each part.
const DIGITS: usize = 16;
/// The first number that does not fit.
pub(crate) const END: u64 = 10_u64.pow(DIGITS as u32);

/// A position in a line of streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Offset {
    pub(crate) position: u64,
    pub(crate) line: u64,
}

/// Where a reader wants to begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// At the first message.
    Beginning,
    /// Behind the last one.
    Now,
    /// At this place.
    At(Offset),
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016}_{:016}", self.position, self.line)
    }
}

impl Offset {
    /// Reads what [`Offset`] shows.
    ///
    /// # Errors
    /// 400 if it is anything else.
    pub(crate) fn parse(text: &str) -> Result<Self, Refusal> {
        let number = |text: &str| {
            let is_one = text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_digit());
            text.parse().ok().filter(|_| is_one)
        };
        let parts =
            text.split_once('_').and_then(|(position, line)| Some((number(position)?, number(line)?)));
        let (position, line) = parts.ok_or_else(|| {
            Refusal::malformed("an offset is `-1`, `now`, or what a `Stream-Next-Offset` header has said")
        })?;
        Ok(Self { position, line })
    }
}

impl Start {
    /// Reads the value of the parameter `offset`.
    ///
    /// # Errors
    /// 400 if it is none.
    pub(crate) fn parse(text: &str) -> Result<Self, Refusal> {
        match text {
            "-1" => Ok(Self::Beginning),
            "now" => Ok(Self::Now),
            other => Offset::parse(other).map(Self::At),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_are_read_as_they_are_written_and_sort_as_text() {
        let offset = Offset { position: 42, line: 7 };
        assert_eq!(offset.to_string(), "0000000000000042_0000000000000007");
        assert_eq!(Offset::parse(&offset.to_string()).unwrap(), offset);
        assert!(offset.to_string() < Offset { position: 100, line: 1 }.to_string());
        for bad in
            ["", "42", "42_7", "+000000000000042_0000000000000007", "0000000000000042_0000000000000007 "]
        {
            assert!(Start::parse(bad).is_err(), "{bad}");
        }
    }
}
