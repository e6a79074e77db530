//! Reserved keys, and the versioned values that they hold. `docs/stored-values.md` is the specification.

mod namespace;
mod value;

pub use namespace::{KeyKind, Namespace, ReservedKey, is_valid_name};
pub use value::{Counter, DecodeError, DecodeErrorKind, StoredType, StoredValue};
