//! Arrays of bytes, as serde itself writes them: one byte after the other, without a length.
//!
//! What serde brings along for reading is unrolled. For 32 bytes, that is one of the longest functions of each program
//! that reads a message. Here it is a loop. To use it: `#[serde(with = "array")]`.

use std::fmt;

use serde::{
    Deserializer, Serializer,
    de::{self, SeqAccess, Visitor},
    ser::SerializeTuple as _,
};

/// Writes the bytes.
///
/// # Errors
/// Those of the serializer.
pub fn serialize<S: Serializer, const N: usize>(bytes: &[u8; N], serializer: S) -> Result<S::Ok, S::Error> {
    let mut tuple = serializer.serialize_tuple(N)?;
    bytes.iter().try_for_each(|byte| tuple.serialize_element(byte))?;
    tuple.end()
}

/// Reads as many bytes as the array has.
///
/// # Errors
/// Those of the deserializer, and if there are fewer bytes.
pub fn deserialize<'de, D: Deserializer<'de>, const N: usize>(deserializer: D) -> Result<[u8; N], D::Error> {
    deserializer.deserialize_tuple(N, Bytes::<N>)
}

struct Bytes<const N: usize>;

impl<'de, const N: usize> Visitor<'de> for Bytes<N> {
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
    struct Looped(#[serde(with = "super")] [u8; 16]);

    #[test]
    fn the_bytes_are_those_of_serde() {
        let bytes: [u8; 16] = std::array::from_fn(|at| 250u8.wrapping_add(u8::try_from(at).unwrap()));
        let written = postcard::to_stdvec(&Looped(bytes)).unwrap();
        assert_eq!(written, postcard::to_stdvec(&bytes).unwrap());
        assert_eq!(postcard::from_bytes::<Looped>(&written), Ok(Looped(bytes)));
        assert_eq!(
            postcard::from_bytes::<Looped>(&written[..15]),
            Err(postcard::Error::DeserializeUnexpectedEnd)
        );
    }
}
