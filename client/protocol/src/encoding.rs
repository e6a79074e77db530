//! Helpers that encode and decode values with postcard. Maps and references are not supported.

use bytes::{BufMut as _, BytesMut};
use postcard::ser_flavors::{Flavor, Size};
use serde::{Serialize, de::DeserializeOwned};

use super::{InvalidRequestPart, Rejection};

/// A postcard output that appends to a buffer.
struct BufferWriter<'a>(&'a mut BytesMut);

impl Flavor for BufferWriter<'_> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.put_u8(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.put_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// The `expect` message for serialization. Postcard fails only on maps and sequences of unknown length.
pub(super) const ALWAYS_SERIALIZES: &str = "a message without maps and references always serializes";

/// Appends the encoded value to `into`.
///
/// # Panics
///
/// Panics if the value contains a map or a sequence of unknown length.
pub fn encode_into<T: Serialize>(value: &T, into: &mut BytesMut) {
    postcard::serialize_with_flavor(value, BufferWriter(into)).expect(ALWAYS_SERIALIZES);
}

/// Returns the number of bytes that [`encode_into`] would append.
///
/// # Panics
///
/// Panics if the value contains a map or a sequence of unknown length, like [`encode_into`].
pub fn encoded_size<T: Serialize>(value: &T) -> usize {
    postcard::serialize_with_flavor(value, Size::default()).expect(ALWAYS_SERIALIZES)
}

/// Decodes a value that [`encode_into`] encoded. The value must use all of `bytes`.
///
/// # Errors
///
/// Returns [`Rejection::Malformed`] if decoding fails or bytes are left over.
pub fn decode_exact<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Rejection> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        _ => Err(Rejection::Malformed { what: InvalidRequestPart::Body }),
    }
}

/// Decodes a value, and ignores trailing bytes that a newer version may have added.
pub(super) fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}
