//! The encoding of a Raft entry's data: a header, followed by the effects that the leader evaluated.
//!
//! ```text
//!  0         2        4         8            16          24
//!  | format  | level  | effects | log time   | wall time | effect … effect |
//!  | u16 = 1 | u16    | u32     | u64 ms     | u64 ms    |                 |
//!
//!  effect
//!  0        4        8
//!  | opcode | length | operation … | assignment … |
//!  | u32    | u32    | postcard    | postcard     |
//! ```
//!
//! The integers in this diagram are little-endian. The operation and the assignment (the values that the leader
//! assigned, such as an offset or an id) are encoded with postcard; `ops/` defines both. Only a batch
//! has its own format, described in [`stored_batch`](sequor_protocol::stored_batch): readers receive a batch exactly as
//! it is stored in the entry.
//!
//! An entry without data is a no-op. A new leader appends one to commit the entries of earlier terms (Ongaro and
//! Ousterhout 2014, section 8).

use bytes::{BufMut, Bytes, BytesMut};
use sequor_protocol::{Rejection, batch::Batch, encoding::encode_into};
use serde::{Serialize, de::DeserializeOwned};
use thiserror::Error;

pub use super::ops::{
    AppendOp, AssignedProducerEpoch, AssignedSessionId, ChangeStaged, Commit, EndSession, EntryEffect,
    FirstAbortedSequence, KeyChanges, LeaveJoint, LoggedOp, Placement, RaiseFeatureLevel, RelocateRecords,
    RelocateStaged, RelocateValues, RelocatedKey, StageBatch, TrimTopic,
};
pub use crate::feature_level::FEATURE_LEVEL;
use crate::feature_level::UnsupportedLevel;

/// Size in bytes of the header before the first effect of an entry.
pub const ENTRY_DATA_HEADER_BYTES: usize = 24;

/// Byte offset of the wall-clock time in the entry header.
pub const WALL_TIME_OFFSET: usize = 16;
const FORMAT: u16 = 1;
/// Size in bytes of the header of an effect.
pub(crate) const EFFECT_HEADER_BYTES: usize = 8;

/// Encodes an effect, followed by the raw bytes of `tail`.
pub(crate) fn encode_effect(kind: u16, body: &impl Serialize, tail: &[u8], out: &mut BytesMut) {
    out.put_u32_le(kind.into());
    let length_at = out.len();
    out.put_u32_le(0);
    encode_into(body, out);
    out.put_slice(tail);
    let length = out.len() - length_at - 4;
    let length = u32::try_from(length).expect("an effect fits an entry of less than 2 MiB");
    out[length_at..length_at + 4].copy_from_slice(&length.to_le_bytes());
}

/// Decodes the operation and the assignment of an effect. Also returns the remaining bytes.
pub(crate) fn decode_effect<T: DeserializeOwned>(body: &Bytes) -> Result<(T, Bytes), EntryDecodeError> {
    let (effect, rest) = postcard::take_from_bytes(body).map_err(|_| EntryDecodeError::Malformed)?;
    Ok((effect, body.slice_ref(rest)))
}

/// Parses and validates a batch before it goes into an entry. A committed entry is permanent, so the leader rejects a
/// batch whose records cannot be decoded. It also rejects a wrong digest, which could make different content pass as a
/// duplicate later. Also returns the decompressed size in bytes.
pub(crate) fn validate_batch(batch: Bytes) -> Result<(Batch, usize), Rejection> {
    let batch = Batch::parse(batch)?;
    let decompressed = batch.decompressed()?;
    crate::cpu_cost::charge_bytes(decompressed.bytes().len());
    decompressed.check_records()?;
    decompressed.check_timestamps()?;
    decompressed.verify_digest()?;
    Ok((batch, decompressed.bytes().len()))
}

/// The header of an entry's data, which applies to all of its effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryDataHeader {
    /// Feature level of the cluster after the entry.
    pub feature_level: u16,
    /// Log time in milliseconds, the only clock of the state machine.
    pub log_time_ms: u64,
    /// The wall-clock time that the brokers agreed on, in milliseconds since the Unix epoch. Only searches by timestamp
    /// use it: see `offset_for_time.rs`.
    pub wall_ms: u64,
}

/// Encodes the data of one entry.
#[must_use]
pub fn encode_entry_data(header: EntryDataHeader, effects: &[EntryEffect]) -> Bytes {
    let bytes = ENTRY_DATA_HEADER_BYTES + effects.iter().map(EntryEffect::encoded_bytes).sum::<usize>();
    let mut out = BytesMut::with_capacity(bytes);
    out.put_u16_le(FORMAT);
    out.put_u16_le(header.feature_level);
    out.put_u32_le(
        u32::try_from(effects.len()).expect("an entry of less than 2 MiB has fewer effects than a u32"),
    );
    out.put_u64_le(header.log_time_ms);
    out.put_u64_le(header.wall_ms);
    for effect in effects {
        effect.encode(&mut out);
    }
    debug_assert_eq!(out.len(), bytes);
    out.freeze()
}

/// An error from decoding the data of an entry. The entry is committed, so the broker must stop.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EntryDecodeError {
    /// The data is truncated or inconsistent.
    #[error("the log entry's data is malformed")]
    Malformed,
    /// The entry has a format version that this build does not support.
    #[error("entry format {0} is not supported by this build, which supports format {FORMAT}")]
    UnknownFormat(u16),
    /// The entry needs a newer feature level than this build supports.
    #[error(transparent)]
    UnsupportedLevel(#[from] UnsupportedLevel),
    /// The entry has an effect type that this build does not support.
    #[error("effect kind {0} is unknown at feature level {FEATURE_LEVEL}: upgrade this broker")]
    UnknownEffect(u32),
    /// A batch in the entry cannot be decoded.
    #[error("a batch in the log entry cannot be read")]
    Batch(#[source] Rejection),
}

/// An iterator that decodes the effects of an entry, without copying batches.
#[derive(Debug)]
pub struct EntryEffectIter {
    /// The header of the entry.
    pub header: EntryDataHeader,
    /// Total size of the entry's data in bytes.
    entry_bytes: usize,
    remaining_effect_count: u32,
    remaining_data: Bytes,
}

impl EntryEffectIter {
    /// Starts decoding `data`, which must not be empty. (An empty entry is a no-op and has no header.)
    ///
    /// # Errors
    /// Returns [`EntryDecodeError::Malformed`] if `data` is shorter than the header, and
    /// [`EntryDecodeError::UnknownFormat`] if this build does not support its format.
    pub fn from_entry_data(mut data: Bytes) -> Result<Self, EntryDecodeError> {
        if data.len() < ENTRY_DATA_HEADER_BYTES {
            return Err(EntryDecodeError::Malformed);
        }

        let entry_bytes = data.len();
        let remaining_data = data.split_off(ENTRY_DATA_HEADER_BYTES);
        let format = u16_at(&data, 0);
        let feature_level = u16_at(&data, 2);
        if format != FORMAT {
            return Err(EntryDecodeError::UnknownFormat(format));
        }

        let header =
            EntryDataHeader { feature_level, log_time_ms: u64_at(&data, 8), wall_ms: u64_at(&data, 16) };
        Ok(Self { header, entry_bytes, remaining_effect_count: u32_at(&data, 4), remaining_data })
    }

    /// Returns the number of bytes that are not decoded yet.
    #[must_use]
    pub fn remaining_bytes(&self) -> usize {
        self.remaining_data.len()
    }

    /// Ends the iteration: after an error, the rest of the entry cannot be trusted.
    fn stop_with_error(&mut self) -> EntryDecodeError {
        self.remaining_effect_count = 0;
        self.remaining_data = Bytes::new();
        EntryDecodeError::Malformed
    }

    fn decode_next(&mut self) -> Result<EntryEffect, EntryDecodeError> {
        if self.remaining_data.len() < EFFECT_HEADER_BYTES {
            return Err(EntryDecodeError::Malformed);
        }

        let header = self.remaining_data.split_to(EFFECT_HEADER_BYTES);
        let kind = u32_at(&header, 0);
        let length = u32_at(&header, 4) as usize;
        if self.remaining_data.len() < length {
            return Err(EntryDecodeError::Malformed);
        }
        let body = self.remaining_data.split_to(length);
        EntryEffect::decode(kind, body, self.entry_bytes - self.remaining_data.len())
    }
}

impl Iterator for EntryEffectIter {
    type Item = Result<EntryEffect, EntryDecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.remaining_effect_count == 0 {
            return if self.remaining_data.is_empty() { None } else { Some(Err(self.stop_with_error())) };
        }
        self.remaining_effect_count -= 1;
        let effect = self.decode_next();
        if effect.is_err() {
            self.stop_with_error();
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

/// Reads the little-endian u64 at byte offset `at`.
#[must_use]
pub fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("the slice is 8 bytes long"))
}
