//! A value as bytes, and back: postcard, without maps and references.

use bytes::{BufMut as _, BytesMut};
use postcard::ser_flavors::{Flavor, Size};
use serde::{Serialize, de::DeserializeOwned};

use super::{Field, Refusal};

/// Where postcard writes to.
struct Into<'a>(&'a mut BytesMut);

impl Flavor for Into<'_> {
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

/// Why postcard cannot fail here: it does not know what to do with a map or a sequence of unknown length, and nothing
/// else can go wrong.
pub(super) const HAS_A_FORM: &str = "a message without maps and references always has a postcard form";

/// Puts the bytes of a value behind those that are there.
///
/// # Panics
///
/// If it holds a map, or a sequence of unknown length.
pub fn put<T: Serialize>(value: &T, into: &mut BytesMut) {
    postcard::serialize_with_flavor(value, Into(into)).expect(HAS_A_FORM);
}

/// How many bytes [`put`] puts.
///
/// # Panics
///
/// As [`put`].
pub fn size_of<T: Serialize>(value: &T) -> usize {
    postcard::serialize_with_flavor(value, Size::default()).expect(HAS_A_FORM)
}

/// Reads a value that [`put`] has put: all of the bytes, and no byte more.
///
/// # Errors
///
/// [`Refusal::Malformed`].
pub fn exactly<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refusal> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        _ => Err(Refusal::Malformed { what: Field::Body }),
    }
}

/// What is known of it; there may be more.
pub(super) fn at_least<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}
