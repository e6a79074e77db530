//! The conversions of an application's keys, values and topic names.

use std::{borrow::Cow, sync::Arc};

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

/// The topic of a record: any string, or a reference to one. An `Arc<str>` is shared, and everything else is copied.
pub trait IntoTopicName {
    /// Converts the name.
    fn into_topic_name(self) -> Arc<str>;
}

impl<T: AsRef<str> + ?Sized> IntoTopicName for &T {
    fn into_topic_name(self) -> Arc<str> {
        self.as_ref().into()
    }
}

macro_rules! impl_for_owned_names {
    ($($owned:ty),*) => {$(
        impl IntoTopicName for $owned {
            fn into_topic_name(self) -> Arc<str> {
                self.into()
            }
        }
    )*};
}

impl_for_owned_names!(Arc<str>, Box<str>, Cow<'_, str>, String);
