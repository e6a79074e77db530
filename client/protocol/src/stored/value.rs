//! The encoding of the values in reserved keys.
//!
//! ```text
//!   | format: u8 | the fields in declaration order, in postcard's wire format |
//! ```

use std::any::type_name;

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use thiserror::Error;

use super::{KeyKind, ReservedKey};
use crate::KeyValue;

/// A type that is stored in reserved keys, with a format version.
///
/// Fields have no tags, so every change to them needs a new [`FORMAT`](Self::FORMAT). The type then overrides
/// [`from_bytes`](Self::from_bytes) to read the older formats as well.
///
/// Old and new clients share the keys. So a client writes the new format only after the cluster's feature level was
/// raised: see "Changing a format" in `docs/stored-values.md`.
pub trait StoredValue: Serialize + DeserializeOwned {
    /// The format version that [`encode`](Self::encode) writes as the first byte. The first version is 1.
    const FORMAT: u8;

    /// Encodes the value.
    ///
    /// # Panics
    ///
    /// Panics if the type serializes a sequence or a map of unknown length.
    fn encode(&self) -> Bytes {
        postcard::to_extend(self, vec![Self::FORMAT]).expect("a stored value has a known length").into()
    }

    /// Decodes the result of [`encode`](Self::encode). Prefer [`decode`](Self::decode), whose error names the key.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeErrorKind::UnknownFormat`] if the first byte is another format version, and
    /// [`DecodeErrorKind::Malformed`] if the fields are truncated, invalid or followed by further bytes.
    fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeErrorKind> {
        let (&format, fields) = bytes.split_first().ok_or(DecodeErrorKind::Malformed)?;
        if format != Self::FORMAT {
            return Err(DecodeErrorKind::UnknownFormat(format));
        }

        match postcard::take_from_bytes(fields) {
            Ok((value, [])) => Ok(value),
            _ => Err(DecodeErrorKind::Malformed),
        }
    }

    /// Decodes the value of a key.
    ///
    /// # Errors
    ///
    /// Returns an error that names the key if [`from_bytes`](Self::from_bytes) fails, or if `item` has no value.
    fn decode(item: &KeyValue) -> Result<Self, DecodeError> {
        let bytes = item.value.as_deref().unwrap_or_default();
        Self::from_bytes(bytes).map_err(|kind| DecodeError { key: item.key.clone(), kind })
    }
}

/// A number that the brokers increment with [`Op::Add`](crate::Op::Add).
///
/// That operation defines the encoding: decimal ASCII digits, without a format byte. A later format would start with a
/// format byte, which is not a digit, so both this type and the brokers would reject it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counter(pub u64);

impl StoredValue for Counter {
    const FORMAT: u8 = 1;

    fn encode(&self) -> Bytes {
        self.0.to_string().into()
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeErrorKind> {
        if let Some(&format) = bytes.first().filter(|first| first.is_ascii_control()) {
            return Err(DecodeErrorKind::UnknownFormat(format));
        }

        let number = str::from_utf8(bytes).ok().and_then(|digits| digits.parse().ok());
        number.map(Self).ok_or(DecodeErrorKind::Malformed)
    }
}

/// A reserved key whose value cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("cannot decode the key {}: {kind}", .key.escape_ascii())]
pub struct DecodeError {
    /// The key.
    pub key: Bytes,
    /// Why its value cannot be decoded.
    pub kind: DecodeErrorKind,
}

impl DecodeError {
    /// Returns the error for a key whose suffix or value breaks a rule of its type.
    #[must_use]
    pub fn malformed(key: &Bytes) -> Self {
        Self { key: key.clone(), kind: DecodeErrorKind::Malformed }
    }

    /// Returns the name of the object that the key belongs to, or `None` if the key has another layout.
    #[must_use]
    pub fn object_name(&self) -> Option<&str> {
        Some(ReservedKey::parse(&self.key)?.name)
    }
}

/// The reason for a [`DecodeError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum DecodeErrorKind {
    /// The value has this format version, which this program does not know.
    #[error(
        "its value has the unknown format version {0}. If a newer version wrote it, upgrade this program"
    )]
    UnknownFormat(u8),
    /// The value does not follow its format.
    #[error("its value is malformed. Restore or delete it as docs/stored-values.md describes")]
    Malformed,
    /// The key must be attached to a lease, and is not.
    #[error("it is not attached to a lease, so it never expires")]
    MissingLease,
}

/// A kind of key, with the decoder of its values. A feature lists its types, so that they can be verified.
#[derive(Clone, Copy, Debug)]
pub struct StoredType {
    /// The keys that hold values of this type.
    pub kind: KeyKind,
    check_decodable: fn(&KeyValue) -> Result<(), DecodeError>,
    is_valid_suffix: fn(&[u8]) -> bool,
    type_name: fn() -> &'static str,
}

impl StoredType {
    /// Declares that all keys of `kind` hold a `T`.
    #[must_use]
    pub const fn new<T: StoredValue>(kind: KeyKind) -> Self {
        Self {
            kind,
            check_decodable: |item| T::decode(item).map(drop),
            is_valid_suffix: |_| true,
            type_name: type_name::<T>,
        }
    }

    /// Restricts the suffixes of the keys.
    #[must_use]
    pub const fn with_suffix(self, is_valid_suffix: fn(&[u8]) -> bool) -> Self {
        Self { is_valid_suffix, ..self }
    }

    /// Checks that the value of a key can be decoded, and that the key fits the type.
    ///
    /// # Errors
    ///
    /// Returns the error of [`StoredValue::decode`], or [`DecodeErrorKind::Malformed`] if the key does not fit.
    pub fn check_decodable(&self, item: &KeyValue) -> Result<(), DecodeError> {
        (self.check_decodable)(item)?;
        let fits = self.kind.parse(&item.key).is_some_and(|(_, suffix)| (self.is_valid_suffix)(suffix));
        if fits { Ok(()) } else { Err(DecodeError::malformed(&item.key)) }
    }

    /// Returns the name of the Rust type, for diagnostics.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        (self.type_name)()
    }
}
