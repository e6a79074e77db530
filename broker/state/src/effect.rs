//! Effects: the decisions of the leader, as the data of one Raft entry.
//!
//! ```text
//!  0         2        4         8            16          24
//!  | format  | level  | effects | log time   | wall time | effect … effect |
//!  | u16 = 1 | u16    | u32     | u64 ms     | u64 ms    |                 |
//!
//!  effect
//!  0        4        8
//!  | number | length | operation … | stamp … |
//!  | u32    | u32    | as it was asked, and what the leader chose |
//! ```
//!
//! The integers in this drawing are little-endian. The operation and the stamp are encoded with postcard, as on the
//! wire; `ops/` defines both. Only a batch has a form of its own, drawn in
//! [`placed`](sequor_protocol::placed): readers receive a batch exactly as it lies in the entry.
//!
//! An entry without data is a no-op. A new leader writes one to commit the entries of its predecessors.

use bytes::{BufMut, Bytes, BytesMut};
use sequor_protocol::encoding::put;
use sequor_protocol::{Refusal, batch::Batch};
use serde::{Serialize, de::DeserializeOwned};
use thiserror::Error;

pub use super::ops::{
    Begun, Carried, Carry, Commit, Done, Effect, EndSession, From, Granted, KeysChange, Place, RaiseLevel,
    SettleMembers, Write,
};

/// The newest feature level that this build knows.
pub const LEVEL: u16 = 1;
/// Bytes before the first effect of an entry.
pub const ENVELOPE_BYTES: usize = 24;
/// Where log time lies in the envelope. Bytes.
pub const LOG_TIME_AT: usize = 8;
/// Where the time of day lies there. Bytes.
pub const WALL_TIME_AT: usize = 16;
const FORMAT: u16 = 1;
/// Bytes of an effect before its operation.
pub(crate) const EFFECT_HEADER_BYTES: usize = 8;

/// Writes an effect, followed by `tail` as it is.
pub(crate) fn put_effect(number: u16, body: &impl Serialize, tail: &[u8], out: &mut BytesMut) {
    out.put_u32_le(number.into());
    let length_at = out.len();
    out.put_u32_le(0);
    put(body, out);
    out.put_slice(tail);
    let length = out.len() - length_at - 4;
    let length = u32::try_from(length).expect("an effect fits an entry of at most 1 MiB");
    out[length_at..length_at + 4].copy_from_slice(&length.to_le_bytes());
}

/// Reads the operation and the stamp of an effect. Also returns the bytes behind them.
pub(crate) fn take_effect<T: DeserializeOwned>(body: &Bytes) -> Result<(T, Bytes), EntryError> {
    let (effect, rest) = postcard::take_from_bytes(body).map_err(|_| EntryError::Malformed)?;
    Ok((effect, body.slice_ref(rest)))
}

/// Reads a batch that is to go into an entry. What is written stays written, so the leader refuses two kinds of
/// batches. One has records that no reader could read. The other has a wrong digest, with which other content could
/// later pass for a repetition.
pub(crate) fn readable(batch: Bytes) -> Result<Batch, Refusal> {
    let batch = Batch::parse(batch)?;
    let readable = batch.unpacked()?;
    crate::work::spend_on(readable.bytes().len());
    readable.check_records()?;
    readable.verify_digest()?;
    Ok(batch)
}

/// What all effects of an entry have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// Feature level of the cluster when the leader wrote the entry.
    pub level: u16,
    /// Log time, in milliseconds: the only clock of the state.
    pub log_time_ms: u64,
    /// The time of day on which the brokers agreed, in milliseconds since 1970. Only searches for a moment depend on
    /// it: see `time_search.rs`.
    pub wall_ms: u64,
}

/// Encodes the data of one entry.
#[must_use]
pub fn encode(envelope: Envelope, effects: &[Effect]) -> Bytes {
    let bytes = ENVELOPE_BYTES + effects.iter().map(Effect::bytes).sum::<usize>();
    let mut out = BytesMut::with_capacity(bytes);
    out.put_u16_le(FORMAT);
    out.put_u16_le(envelope.level);
    out.put_u32_le(
        u32::try_from(effects.len()).expect("an entry of at most 1 MiB has fewer effects than a u32"),
    );
    out.put_u64_le(envelope.log_time_ms);
    out.put_u64_le(envelope.wall_ms);
    for effect in effects {
        effect.encode(&mut out);
    }
    debug_assert_eq!(out.len(), bytes);
    out.freeze()
}

/// Why a broker cannot apply the data of an entry. The entry is committed, so the broker must stop.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EntryError {
    /// The bytes end early or contradict themselves.
    #[error("the entry's data is malformed")]
    Malformed,
    /// A format that this build does not know.
    #[error("entry format {0} is not known to this build (it knows {FORMAT})")]
    UnknownFormat(u16),
    /// A feature level that is newer than this build.
    #[error("the entry needs level {0}, this build has level {LEVEL}: upgrade this broker")]
    NewerLevel(u16),
    /// An effect that this build does not know.
    #[error("effect kind {0} is not known at level {LEVEL}: upgrade this broker")]
    UnknownEffect(u32),
    /// A batch that cannot be read.
    #[error("a batch in the entry cannot be read")]
    Batch(#[source] Refusal),
}

/// Reads the effects of an entry one after the other, without copying batches.
#[derive(Debug)]
pub struct Effects {
    /// What all effects of the entry have in common.
    pub envelope: Envelope,
    /// Length of the entry's data. Bytes.
    bytes: usize,
    left: u32,
    rest: Bytes,
}

impl Effects {
    /// Begins to read `data`, which must not be empty. (An empty entry is a no-op and has no envelope.)
    ///
    /// # Errors
    /// If this build cannot read the envelope.
    pub fn open(mut data: Bytes) -> Result<Self, EntryError> {
        if data.len() < ENVELOPE_BYTES {
            return Err(EntryError::Malformed);
        }
        let bytes = data.len();
        let rest = data.split_off(ENVELOPE_BYTES);
        let (format, level) = (u16_at(&data, 0), u16_at(&data, 2));
        if format != FORMAT {
            return Err(EntryError::UnknownFormat(format));
        }
        let envelope = Envelope { level, log_time_ms: u64_at(&data, 8), wall_ms: u64_at(&data, 16) };
        Ok(Self { envelope, bytes, left: u32_at(&data, 4), rest })
    }

    /// Bytes of the entry's data that are not read yet.
    #[must_use]
    pub fn left_bytes(&self) -> usize {
        self.rest.len()
    }

    /// Ends the iteration: after an error, the rest of the entry cannot be trusted.
    fn give_up(&mut self) -> EntryError {
        self.left = 0;
        self.rest = Bytes::new();
        EntryError::Malformed
    }

    fn read(&mut self) -> Result<Effect, EntryError> {
        if self.rest.len() < EFFECT_HEADER_BYTES {
            return Err(EntryError::Malformed);
        }
        let header = self.rest.split_to(EFFECT_HEADER_BYTES);
        let (number, length) = (u32_at(&header, 0), u32_at(&header, 4) as usize);
        if self.rest.len() < length {
            return Err(EntryError::Malformed);
        }
        let body = self.rest.split_to(length);
        Effect::decode(number, body, self.bytes - self.rest.len())
    }
}

impl Iterator for Effects {
    type Item = Result<Effect, EntryError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            return if self.rest.is_empty() { None } else { Some(Err(self.give_up())) };
        }
        self.left -= 1;
        let effect = self.read();
        if effect.is_err() {
            self.give_up();
        }
        Some(effect)
    }
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes[at..at + 2].try_into().expect("the slice is 2 bytes long"))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("the slice is 4 bytes long"))
}

/// The little-endian number that begins at this byte.
#[must_use]
pub fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("the slice is 8 bytes long"))
}
