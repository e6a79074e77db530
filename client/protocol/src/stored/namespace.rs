//! The layout of reserved keys.
//!
//! ```text
//!   \0 NAMESPACE \0 KIND        \0 NAME    \0 SUFFIX
//!      group        dead-letter    billing    00000000000000000042
//! ```
//!
//! The kind precedes the name, so a listing of one kind never scans the others.

use bytes::Bytes;

use crate::{KeyRange, limits::NAME_BYTES_MAX};

/// The reserved keys of one feature or extension. The ACL rule `NAMESPACE NAME` grants access to one of its objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Namespace(&'static str);

impl Namespace {
    /// ACL rules. Only an administrator can write them.
    pub const ACL: Self = Self::new("acl");
    /// The audit log. Only the leader can write it.
    pub const AUDIT: Self = Self::new("audit");
    /// The time of the last backup. The ACL rule `backup` allows writing it.
    pub const BACKUP: Self = Self::new("backup");
    /// Reports about fences. The ACL rule `fence SCOPE` allows writing those of its scope.
    pub const FENCE: Self = Self::new("fence");
    /// Consumer groups.
    pub const GROUP: Self = Self::new("group");
    /// The health reports of extensions.
    pub const HEALTH: Self = Self::new("health");
    /// Id sequences.
    pub const IDS: Self = Self::new("ids");
    /// Locks, semaphores and elections.
    pub const LOCK: Self = Self::new("lock");
    /// The recovery after a restore. Only an administrator can write it. Every principal that may write a key can read
    /// it.
    pub const RECOVERY: Self = Self::new("recovery");

    /// Declares a namespace. The namespace of a third-party extension contains a dot, as in `example.billing`.
    ///
    /// # Panics
    ///
    /// Panics unless `name` has 1 to 64 lowercase ASCII letters, digits, hyphens and dots. In a constant, that is a
    /// compile error.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        assert!(
            is_valid_namespace_or_kind(name),
            "a namespace has 1 to 64 lowercase letters, digits, hyphens and dots"
        );
        Self(name)
    }

    /// Returns the name of the namespace.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        self.0
    }

    /// Declares a kind of key. The brokers audit each change to a key of the kind `definition` that has no suffix.
    ///
    /// # Panics
    ///
    /// Panics if `kind` breaks the rules of [`Namespace::new`].
    #[must_use]
    pub const fn kind(self, kind: &'static str) -> KeyKind {
        assert!(
            is_valid_namespace_or_kind(kind),
            "a kind has 1 to 64 lowercase letters, digits, hyphens and dots"
        );
        KeyKind { namespace: self, kind }
    }

    /// Returns the keys of all kinds and names. Access to them requires the ACL rule `NAMESPACE *`.
    #[must_use]
    pub fn all_keys(self) -> KeyRange {
        KeyRange::prefix(format!("\0{}\0", self.0))
    }

    /// Returns `@NAMESPACE/NAME`, the name of an object's internal lock. The object's ACL rule covers that lock.
    #[must_use]
    pub fn lock_name(self, name: &str) -> String {
        format!("@{}/{name}", self.0)
    }

    /// Splits the name of an internal lock into a namespace and a name. Returns `None` for a user's lock.
    #[must_use]
    pub fn parse_lock_name(lock: &str) -> Option<(&str, &str)> {
        lock.strip_prefix('@')?.split_once('/')
    }
}

/// The keys of a [`Namespace`] that hold one type of value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeyKind {
    namespace: Namespace,
    kind: &'static str,
}

impl KeyKind {
    /// Returns the namespace.
    #[must_use]
    pub const fn namespace(self) -> Namespace {
        self.namespace
    }

    /// Returns the name of the kind.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        self.kind
    }

    /// Returns the key of an object, without a suffix. `name` must not contain a zero byte: see
    /// [`is_valid_object_name`].
    #[must_use]
    pub fn key(self, name: &str) -> Bytes {
        self.key_with_suffix(name, "")
    }

    /// Returns the key of an object with a suffix, which may contain any bytes.
    #[must_use]
    pub fn key_with_suffix(self, name: &str, suffix: impl AsRef<[u8]>) -> Bytes {
        let parts =
            [b"", self.namespace.0.as_bytes(), self.kind.as_bytes(), name.as_bytes(), suffix.as_ref()];
        parts.join(&0).into()
    }

    /// Returns the keys of one object, with any suffix.
    #[must_use]
    pub fn range_for_name(self, name: &str) -> KeyRange {
        KeyRange::prefix(self.key(name))
    }

    /// Returns the keys of the objects whose names start with `prefix`.
    #[must_use]
    pub fn range_for_name_prefix(self, prefix: &str) -> KeyRange {
        KeyRange::prefix(format!("\0{}\0{}\0{prefix}", self.namespace.0, self.kind))
    }

    /// Returns the keys of all objects.
    #[must_use]
    pub fn all_keys(self) -> KeyRange {
        self.range_for_name_prefix("")
    }

    /// Returns whether a key is in [`KeyKind::all_keys`]. Does not allocate.
    #[must_use]
    pub fn contains(self, key: &[u8]) -> bool {
        let parts = ["\0", self.namespace.0, "\0", self.kind, "\0"];
        parts.into_iter().try_fold(key, |rest, part| rest.strip_prefix(part.as_bytes())).is_some()
    }

    /// Returns the name and the suffix of a key, or `None` if the key is not of this kind.
    #[must_use]
    pub fn parse(self, key: &[u8]) -> Option<(&str, &[u8])> {
        let key = ReservedKey::parse(key)?;
        (key.namespace == self.namespace.0 && key.kind == self.kind).then_some((key.name, key.suffix))
    }
}

/// The parts of a reserved key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReservedKey<'a> {
    /// The feature or extension that owns the key.
    pub namespace: &'a str,
    /// The kind, which determines the type of the value.
    pub kind: &'a str,
    /// The name of the object, such as a lock or a consumer group.
    pub name: &'a str,
    /// Distinguishes the object's keys of one kind. Often empty.
    pub suffix: &'a [u8],
}

impl<'a> ReservedKey<'a> {
    /// Splits a key into its parts. Returns `None` for a user's key, and for a reserved key with another layout.
    #[must_use]
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        let mut parts = key.strip_prefix(b"\0")?.splitn(4, |byte| *byte == 0);
        let mut next_text = || str::from_utf8(parts.next()?).ok();
        Some(Self { namespace: next_text()?, kind: next_text()?, name: next_text()?, suffix: parts.next()? })
    }
}

/// Returns whether `name` is valid for an object: 1 to 255 bytes without control characters.
///
/// A zero byte would make the object's keys collide with those of another name. Other control characters usually come
/// from Windows line endings, and would make two names look the same.
#[must_use]
pub fn is_valid_object_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control)
}

/// Returns whether `text` is valid as a namespace or a kind.
pub(crate) const fn is_valid_namespace_or_kind(text: &str) -> bool {
    const BYTES_MAX: usize = 64;

    let mut unchecked = text.as_bytes();
    while let [b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.', rest @ ..] = unchecked {
        unchecked = rest;
    }
    unchecked.is_empty() && !text.is_empty() && text.len() <= BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    const INVOICE: KeyKind = Namespace::new("example.billing").kind("invoice");

    #[test]
    fn key_round_trips_with_zero_bytes_in_its_suffix() {
        let key = INVOICE.key_with_suffix("eu", "x\0a");
        assert_eq!(key, "\0example.billing\0invoice\0eu\0x\0a".as_bytes());
        assert_eq!(INVOICE.parse(&key), Some(("eu", &b"x\0a"[..])));
        assert_eq!(INVOICE.namespace().kind("in").parse(&key), None);
    }

    #[test]
    fn range_of_a_name_excludes_longer_names() {
        assert!(INVOICE.range_for_name("eu").contains(&INVOICE.key_with_suffix("eu", "7")));
        assert!(!INVOICE.range_for_name("eu").contains(&INVOICE.key("europe")));
        assert!(INVOICE.range_for_name_prefix("eu").contains(&INVOICE.key("europe")));
    }
}
