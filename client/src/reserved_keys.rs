//! Helpers for the coordination primitives that are built on reserved keys: locks, consumer groups, id generators and
//! jobs.
//!
//! Reserved keys start with a zero byte, and cannot be fenced. Each primitive has its own kinds of keys.

use bytes::Bytes;

use crate::protocol::limits::NAME_BYTES_MAX;

/// Returns the key prefix of the object with this kind and name.
#[must_use]
pub fn reserved_prefix(kind: &str, name: &str) -> Bytes {
    format!("\0{kind}\0{name}\0").into()
}

/// Returns whether `name` is valid for a lock, consumer group, id generator or job: 1 to 255 bytes without control
/// characters. A zero byte would make its keys collide with those of another name. Other control characters usually
/// come from Windows line endings, and would make two names look the same.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control)
}
