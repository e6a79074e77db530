//! What a capture of a database notes of itself every few seconds. Clients write it. The leader reads it, too: so its
//! metrics tell of a capture that nobody runs.
//!
//! ```text
//!   \0captured\0NAME\0 -> | at_s | lag_s | lag_kib | held_kib |      four bytes each, the highest first
//! ```
//!
//! The value is so short that a broker has it in memory.

use bytes::Buf as _;

/// The beginning of the keys that hold a [`Captured`].
pub const CAPTURED: &[u8] = b"\0captured\0";

/// See the file's header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Captured {
    /// When the capture has last read from its database. Seconds since 1970, as the brokers agree on them.
    pub at_s: u32,
    /// For how long changes had waited then. Seconds.
    pub lag_s: u32,
    /// WAL of the database that it had not read. KiB.
    pub lag_kib: u32,
    /// WAL that the database kept for it. KiB.
    pub held_kib: u32,
}

impl Captured {
    /// The value of its key.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        [self.at_s, self.lag_s, self.lag_kib, self.held_kib].map(u32::to_be_bytes).concat()
    }

    /// Reads a key and its value: the name of the capture, and its note. None if they are something else.
    #[must_use]
    pub fn decode<'a>(key: &'a [u8], mut value: &[u8]) -> Option<(&'a str, Self)> {
        let name = str::from_utf8(key.strip_prefix(CAPTURED)?.strip_suffix(b"\0")?).ok()?;
        let mut next = || value.try_get_u32().ok();
        Some((name, Self { at_s: next()?, lag_s: next()?, lag_kib: next()?, held_kib: next()? }))
    }

    /// How old this note is at a time in milliseconds since 1970. Seconds.
    #[must_use]
    pub fn age_s(self, now_ms: i64) -> u64 {
        u64::try_from(now_ms / 1000 - i64::from(self.at_s)).unwrap_or(0)
    }
}
