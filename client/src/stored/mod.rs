//! Reserved keys and versioned values, for features and extensions that keep their state in the cluster.

mod golden;

pub use golden::GoldenSamples;

pub use crate::protocol::stored::{
    Counter, DecodeError, DecodeErrorKind, KeyKind, Namespace, ReservedKey, StoredType, StoredValue,
    is_valid_name,
};
