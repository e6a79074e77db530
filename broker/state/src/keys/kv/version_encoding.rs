//! The compact in-memory encoding of one version of a key.
//!
//! The value stays in the log, and the version stores only its location. Short values, such as a counter or the holder
//! of a lock, are stored inline.

use std::fmt::Debug;

use bytes::Bytes;
use sequor_protocol::{ProducerId, Rejection, Revision};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use crate::{cluster::ownership::PrincipalId, state_hash::StateHash};

/// Maximum size of an inline value in bytes. Every counter fits, so the leader never reads the log to add to one.
pub(super) const INLINE_BYTES_MAX: usize = 20;

/// Typical size of an encoded version in bytes.
pub(super) const ENCODED_BYTES: usize = 48;

/// One version of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyVersion<'a> {
    pub(crate) create_revision: Revision,
    /// The revision that wrote this version.
    pub mod_revision: Revision,
    /// Number of writes to the key since it was created, including the first one.
    pub(crate) version: u64,
    /// The value, or its location in the log.
    pub value: StoredValueRef<'a>,
    /// The lease that the key is attached to.
    pub(crate) lease: Option<ProducerId>,
    /// The principal that wrote this version.
    pub(super) owner: PrincipalId,
    /// Links to the older versions of the key.
    pub(super) older_versions: VersionChain,
}

/// Links to the older versions of a key, which are stored in the history (`version_history.rs`). The linked versions
/// may already be compacted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VersionChain {
    /// Number of older versions that the key has had.
    pub(super) len: u64,
    /// Id of the newest older version. Ids start at 1.
    pub(super) newest_id: u64,
    /// Id of the newest milestone version in the chain. In a milestone itself, this is the jump pointer to a much older
    /// version.
    pub(super) jump_target_id: u64,
}

impl VersionChain {
    /// Appends the encoded chain to `out`. The chain of a new key takes one byte.
    pub(super) fn encode_into(self, out: Vec<u8>) -> Vec<u8> {
        let encoded = match self.len {
            0 => postcard::to_extend(&self.len, out),
            _ => postcard::to_extend(&self, out),
        };
        encoded.expect("integers always serialize")
    }

    /// Decodes a chain, and returns it with the remaining bytes.
    pub(super) fn decode(content: &[u8]) -> (Self, &[u8]) {
        match content {
            [0, rest @ ..] => (Self::default(), rest),
            _ => postcard::take_from_bytes(content).expect("the bytes are an encoded version chain"),
        }
    }
}

/// An inline value, or the location of a value in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoredValueRef<'a> {
    /// The value is stored inline.
    Inline(#[serde(borrow)] &'a [u8]),
    /// The value is stored in the log.
    InLog(ValueLocation),
}

/// The location of a value in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueLocation {
    /// Raft index of the entry that contains the value.
    pub entry_index: Index,
    /// Byte offset of the value in the entry's data.
    pub byte_offset: u32,
    /// Length of the value in bytes.
    pub value_bytes: u32,
    /// CRC-32 of the value. A broker reads the value without the rest of the entry, so the entry's checksum cannot
    /// protect it.
    pub crc: u32,
}

/// Reads values from the log.
pub trait ValueReader: Debug {
    /// Returns the value at the given location.
    ///
    /// # Errors
    /// Returns [`Rejection::LogUnreadable`] if the value cannot be read. The broker must then stop.
    fn value(&self, location: ValueLocation) -> Result<Bytes, Rejection>;

    /// Reports the CPU work units that were charged to a request. See `keys/request_cost_budget.rs`.
    fn record_work(&self, _work_units: usize) {}
}

/// A reader without a log. Every read fails.
impl ValueReader for () {
    fn value(&self, _: ValueLocation) -> Result<Bytes, Rejection> {
        Err(Rejection::Unavailable)
    }
}

/// An in-memory log: the data of each entry, by Raft index. The item at index 0 is empty.
impl ValueReader for Vec<Bytes> {
    fn value(
        &self,
        ValueLocation { entry_index, byte_offset, value_bytes, .. }: ValueLocation,
    ) -> Result<Bytes, Rejection> {
        Ok(self[entry_index as usize].slice(byte_offset as usize..(byte_offset + value_bytes) as usize))
    }
}

impl<'a> StoredValueRef<'a> {
    /// Creates the value that starts at byte `byte_offset` in the data of the entry `entry_index`.
    pub(crate) fn new(value: &'a [u8], entry_index: Index, byte_offset: usize) -> Self {
        if value.len() <= INLINE_BYTES_MAX {
            return Self::Inline(value);
        }
        let byte_offset = u32::try_from(byte_offset).expect("an entry has less than 2 MiB");
        let value_bytes = u32::try_from(value.len()).expect("a value is smaller than an entry");
        Self::InLog(ValueLocation { entry_index, byte_offset, value_bytes, crc: crc32fast::hash(value) })
    }

    /// Returns the length of the value in bytes.
    pub(crate) fn value_bytes(&self) -> usize {
        match self {
            Self::Inline(value) => value.len(),
            Self::InLog(location) => location.value_bytes as usize,
        }
    }

    fn checksum(&self) -> u32 {
        match self {
            Self::Inline(value) => crc32fast::hash(value),
            Self::InLog(location) => location.crc,
        }
    }
}

impl<'a> KeyVersion<'a> {
    /// Returns the location of the value in the log, or `None` if the value is inline.
    #[must_use]
    pub fn value_location(&self) -> Option<ValueLocation> {
        match self.value {
            StoredValueRef::InLog(location) => Some(location),
            StoredValueRef::Inline(_) => None,
        }
    }

    /// Returns this version with its value at `copy`, if the revision `modified` wrote it and the copy matches.
    pub(super) fn with_relocated_value(self, modified: Revision, copy: ValueLocation) -> Option<Self> {
        let original = self.value_location().filter(|_| self.mod_revision == modified)?;
        let is_same = original.value_bytes == copy.value_bytes && original.crc == copy.crc;
        is_same.then_some(Self { value: StoredValueRef::InLog(copy), ..self })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        self.encode_into(Vec::with_capacity(ENCODED_BYTES))
    }

    /// Appends the encoded version to `out`.
    pub(super) fn encode_into(&self, out: Vec<u8>) -> Vec<u8> {
        let age = self.mod_revision.0 - self.create_revision.0;
        let content = (self.mod_revision.0, age, self.version, self.value);
        let out = self
            .older_versions
            .encode_into(postcard::to_extend(&content, out).expect("a version always serializes"));
        // Most keys have no lease, so an absent lease takes no bytes.
        let encoded = match self.lease {
            Some(lease) => postcard::to_extend(&(self.owner, lease), out),
            None => postcard::to_extend(&self.owner, out),
        };
        encoded.expect("integers always serialize")
    }

    pub(super) fn decode(content: &'a [u8]) -> Self {
        let content = postcard::take_from_bytes::<(u64, u64, u64, StoredValueRef<'a>)>(content);
        let ((modified, age, version, value), rest) = content.expect("blocks contain only encoded versions");
        let (trail, rest) = VersionChain::decode(rest);
        let (owner, rest) = postcard::take_from_bytes(rest).expect("the owner follows the version chain");
        let lease =
            (!rest.is_empty()).then(|| postcard::from_bytes(rest).expect("only the lease follows the owner"));
        Self {
            create_revision: Revision(modified - age),
            mod_revision: Revision(modified),
            version,
            value,
            lease,
            owner,
            older_versions: trail,
        }
    }

    /// Returns the hash of this version. It does not depend on the location of the value or of older versions.
    pub(super) fn state_hash(&self, key: &[u8]) -> StateHash {
        self.state_hash_with_key(StateHash::of_bytes(key))
    }

    /// Returns the hash of this version, given the precomputed hash of its key.
    pub(super) fn state_hash_with_key(&self, StateHash(key): StateHash) -> StateHash {
        let value = u64::from(self.value.checksum()) << 32 | self.value.value_bytes() as u64;
        let lease = self.lease.unwrap_or_default().0;
        StateHash::of_numbers([
            key,
            self.create_revision.0,
            self.mod_revision.0,
            self.version,
            value,
            lease,
            self.owner.0,
        ])
    }
}
