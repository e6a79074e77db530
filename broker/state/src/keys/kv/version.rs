//! One version of a key, in few bytes.
//!
//! The value itself stays in the log, and the version holds only its place. Short values are the exception: a version
//! holds them itself. Examples are a counter, or the holder of a lock.

use std::fmt::Debug;

use bytes::Bytes;
use sequor_protocol::{ProducerId, Refusal, Revision};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use crate::tally::Tally;

/// Longest value that a version holds itself. Bytes.
const HERE_BYTES_MAX: usize = 16;

/// Usual size of an encoded version. Bytes.
pub(super) const ENCODED_BYTES: usize = 48;

/// One version of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version<'a> {
    pub(crate) created: Revision,
    /// The revision that has written it.
    pub modified: Revision,
    /// Number of writes to the key since it was created, including the first one.
    pub(crate) version: u64,
    /// Its value, or where that lies.
    pub value: Value<'a>,
    /// The session whose end deletes the key.
    pub(crate) lease: Option<ProducerId>,
    /// Where the versions before this one are.
    pub(super) trail: Trail,
}

/// Where the older versions of a key are in `past.rs`. It can lead to versions that are forgotten.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trail {
    /// How many there have been.
    pub(super) len: u64,
    /// Number of the newest one. Numbers begin at 1.
    pub(super) last: u64,
    /// Number of the newest milestone. That of a milestone leads to a much older one.
    pub(super) jump: u64,
}

impl Trail {
    /// Appends the encoded trail to `out`. That of a new key takes one byte.
    pub(super) fn put(self, out: Vec<u8>) -> Vec<u8> {
        let encoded = match self.len {
            0 => postcard::to_extend(&self.len, out),
            _ => postcard::to_extend(&self, out),
        };
        encoded.expect("numbers have a postcard form")
    }

    /// Reads a trail, and returns what follows it.
    pub(super) fn take(content: &[u8]) -> (Self, &[u8]) {
        match content {
            [0, rest @ ..] => (Self::default(), rest),
            _ => postcard::take_from_bytes(content).expect("only trails are put there"),
        }
    }
}

/// A value, or its place in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Value<'a> {
    /// The value itself.
    Here(#[serde(borrow)] &'a [u8]),
    /// Its place in the log.
    There(Place),
}

/// Where a value lies in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// Index of the entry.
    pub index: Index,
    /// Where the value begins in the entry's data. Bytes.
    pub at: u32,
    /// Length of the value. Bytes.
    pub bytes: u32,
    /// CRC-32 of the value. A broker reads the value without the rest of the entry, so the entry's checksum cannot
    /// protect it.
    pub crc: u32,
}

/// Values that lie in the log.
pub trait Values: Debug {
    /// The value at this place.
    ///
    /// # Errors
    /// [`Refusal::LogUnreadable`]: the broker must stop.
    fn value(&self, place: Place) -> Result<Bytes, Refusal>;

    /// Receives the steps that a request has been charged: see `keys/budget.rs`.
    fn looked_at(&self, _steps: usize) {}
}

/// None of them.
impl Values for () {
    fn value(&self, _: Place) -> Result<Bytes, Refusal> {
        Err(Refusal::Unavailable)
    }
}

/// The data of all entries of a log, for a caller that has them in memory. The first item is empty.
impl Values for Vec<Bytes> {
    fn value(&self, Place { index, at, bytes, .. }: Place) -> Result<Bytes, Refusal> {
        Ok(self[index as usize].slice(at as usize..(at + bytes) as usize))
    }
}

impl<'a> Value<'a> {
    /// A value that begins at byte `at` in the data of the entry `index`.
    pub(crate) fn new(value: &'a [u8], index: Index, at: usize) -> Self {
        if value.len() <= HERE_BYTES_MAX {
            return Self::Here(value);
        }
        let at = u32::try_from(at).expect("an entry has at most 1 MiB");
        let bytes = u32::try_from(value.len()).expect("a value is smaller than an entry");
        Self::There(Place { index, at, bytes, crc: crc32fast::hash(value) })
    }

    /// Length of the value. Bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Here(value) => value.len(),
            Self::There(place) => place.bytes as usize,
        }
    }

    fn checksum(&self) -> u32 {
        match self {
            Self::Here(value) => crc32fast::hash(value),
            Self::There(place) => place.crc,
        }
    }
}

impl<'a> Version<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        self.put(Vec::with_capacity(ENCODED_BYTES))
    }

    /// Appends the encoded version to `out`.
    pub(super) fn put(&self, out: Vec<u8>) -> Vec<u8> {
        let age = self.modified.0 - self.created.0;
        let content = (self.modified.0, age, self.version, self.value);
        let out = self.trail.put(postcard::to_extend(&content, out).expect("it has a postcard form"));
        // Most keys have no lease, and then it takes no bytes.
        match self.lease {
            Some(lease) => postcard::to_extend(&lease, out).expect("a number has a postcard form"),
            None => out,
        }
    }

    pub(super) fn decode(content: &'a [u8]) -> Self {
        let content = postcard::take_from_bytes::<(u64, u64, u64, Value<'a>)>(content);
        let ((modified, age, version, value), rest) = content.expect("only versions are put into blocks");
        let (trail, rest) = Trail::take(rest);
        let lease = (!rest.is_empty()).then(|| postcard::from_bytes(rest).expect("nothing else follows"));
        Self { created: Revision(modified - age), modified: Revision(modified), version, value, lease, trail }
    }

    /// The hash of this version. It depends neither on where the value lies, nor on where the older versions are.
    pub(super) fn tally(&self, key: &[u8]) -> Tally {
        self.tally_of(Tally::of_bytes(key))
    }

    /// The same, with the hash of the key.
    pub(super) fn tally_of(&self, Tally(key): Tally) -> Tally {
        let value = u64::from(self.value.checksum()) << 32 | self.value.bytes() as u64;
        let lease = self.lease.unwrap_or_default().0;
        Tally::of([key, self.created.0, self.modified.0, self.version, value, lease])
    }
}
