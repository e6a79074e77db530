//! The conversion of an application's keys and values to bytes.

use bytes::{Bytes, BytesMut};

/// A key or a value. An owned `String`, `Vec<u8>` or `Bytes` is moved, and a reference such as `&str` is copied.
#[diagnostic::on_unimplemented(
    note = "format a number with `to_string()`, and serialize a struct with `Record::json` or `serde_json::to_vec`"
)]
pub trait IntoBytes {
    /// Converts the value.
    fn into_bytes(self) -> Bytes;
}

impl<T: AsRef<[u8]> + ?Sized> IntoBytes for &T {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(self.as_ref())
    }
}

impl<const N: usize> IntoBytes for [u8; N] {
    fn into_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self)
    }
}

macro_rules! impl_without_copy {
    ($($owned:ty),*) => {$(
        impl IntoBytes for $owned {
            fn into_bytes(self) -> Bytes {
                self.into()
            }
        }
    )*};
}

impl_without_copy!(Bytes, BytesMut, String, Vec<u8>, Box<[u8]>);
