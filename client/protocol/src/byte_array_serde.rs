//! Serializes byte arrays in serde's own format: the bytes in order, without a length.
//!
//! Serde's built-in array deserializer is unrolled. For 32 bytes, it is one of the largest functions in every program
//! that reads a message. This module uses a loop. Enable it with `#[serde(with = "byte_array_serde")]`.

use std::fmt;

use serde::{
    Deserializer, Serializer,
    de::{self, SeqAccess, Visitor},
    ser::SerializeTuple as _,
};

/// Serializes a byte array.
///
/// # Errors
/// Returns the serializer's error.
pub fn serialize<S: Serializer, const N: usize>(bytes: &[u8; N], serializer: S) -> Result<S::Ok, S::Error> {
    let mut tuple = serializer.serialize_tuple(N)?;
    bytes.iter().try_for_each(|byte| tuple.serialize_element(byte))?;
    tuple.end()
}

/// Deserializes an array of `N` bytes.
///
/// # Errors
/// Returns the deserializer's error, or an error if fewer than `N` bytes remain.
pub fn deserialize<'de, D: Deserializer<'de>, const N: usize>(deserializer: D) -> Result<[u8; N], D::Error> {
    deserializer.deserialize_tuple(N, ArrayVisitor::<N>)
}

struct ArrayVisitor<const N: usize>;

impl<'de, const N: usize> Visitor<'de> for ArrayVisitor<N> {
    type Value = [u8; N];

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an array of {N} bytes")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<[u8; N], A::Error> {
        let mut bytes = [0; N];
        for (at, byte) in bytes.iter_mut().enumerate() {
            *byte = sequence.next_element()?.ok_or_else(|| de::Error::invalid_length(at, &self))?;
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct ArrayWrapper(#[serde(with = "super")] [u8; 16]);

    #[test]
    fn encoding_matches_serde_arrays() {
        let bytes: [u8; 16] = std::array::from_fn(|at| 250u8.wrapping_add(u8::try_from(at).unwrap()));
        let written = postcard::to_stdvec(&ArrayWrapper(bytes)).unwrap();
        assert_eq!(written, postcard::to_stdvec(&bytes).unwrap());
        assert_eq!(postcard::from_bytes::<ArrayWrapper>(&written), Ok(ArrayWrapper(bytes)));
        assert_eq!(
            postcard::from_bytes::<ArrayWrapper>(&written[..15]),
            Err(postcard::Error::DeserializeUnexpectedEnd)
        );
    }
}
