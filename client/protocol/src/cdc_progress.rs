//! The progress that a change data capture (CDC) job stores every few seconds. Clients write it. The leader reads it
//! too, so its metrics also cover captures that are not running.
//!
//! ```text
//!   \0captured\0NAME\0 -> | at_s | lag_s | lag_kib | retained_kib |      a big-endian u32 each
//! ```
//!
//! The encoded progress is short enough to be stored inline, so a broker has it in memory.

use bytes::Buf as _;

/// The prefix of the keys that hold a [`CdcProgress`].
pub const CAPTURE_PROGRESS_PREFIX: &[u8] = b"\0captured\0";

/// The last reported progress of a change data capture (CDC) job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CdcProgress {
    /// When the capture last read from its database, in seconds since the Unix epoch (cluster time).
    pub at_s: u32,
    /// The capture's lag at that read: how long the changes had been waiting, in seconds.
    pub lag_s: u32,
    /// The database WAL that the capture had not read yet, in KiB.
    pub lag_kib: u32,
    /// The WAL that the database retained for the capture, in KiB.
    pub retained_kib: u32,
}

impl CdcProgress {
    /// Encodes the progress as the value of its key.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        [self.at_s, self.lag_s, self.lag_kib, self.retained_kib].map(u32::to_be_bytes).concat()
    }

    /// Decodes a key and its value into the capture's name and progress. Returns `None` if they have another format.
    #[must_use]
    pub fn decode<'a>(key: &'a [u8], mut value: &[u8]) -> Option<(&'a str, Self)> {
        let name = str::from_utf8(key.strip_prefix(CAPTURE_PROGRESS_PREFIX)?.strip_suffix(b"\0")?).ok()?;
        let mut next = || value.try_get_u32().ok();
        Some((name, Self { at_s: next()?, lag_s: next()?, lag_kib: next()?, retained_kib: next()? }))
    }

    /// Returns the age of this report in seconds. `now_ms` is in milliseconds since the Unix epoch.
    #[must_use]
    pub fn age_s(self, now_ms: i64) -> u64 {
        u64::try_from(now_ms / 1000 - i64::from(self.at_s)).unwrap_or(0)
    }
}
