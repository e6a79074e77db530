//! The permissions that ACL rules grant, and that requests require.

use crate::{FenceScope, KeyRange, parent_or_own_name};

/// A single permission that an ACL rule grants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AclPermission {
    /// All permissions.
    Everything,
    /// Permission to list and look up producers, topics, fences and leases.
    ReadState,
    /// Permission to compact the old versions of all keys.
    Compact,
    /// Permission to take backups.
    Backup,
    /// Permission to read all records.
    ReadLog,
    /// Permission to append records without a topic.
    AppendLog,
    /// Permission to use these producers. It does not include a permission to append records.
    Producers(NamePattern),
    /// Permission to read, append to or manage these topics.
    Topics(TopicAccess, NamePattern),
    /// Permission to read these keys, and optionally to write them.
    Keys {
        /// The key or key range that the permission covers. Reserved keys are in [`any_kind`](super::any_kind) form.
        keys: KeyRange,
        /// Whether the client may also write the keys.
        write: bool,
    },
    /// Permission to change the definitions of the objects with these keys, and to delete the objects. The keys are in
    /// [`any_kind`](super::any_kind) form.
    ManageObjects(KeyRange),
    /// Permission to set and remove the fences within this scope, and to use their fencing tokens.
    Fence(FenceScope),
    /// Permission to act on behalf of these clients.
    Impersonate(NamePattern),
}

impl AclPermission {
    /// Returns whether this permission implies `other`.
    #[must_use]
    pub fn implies(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Everything, _) | (Self::ReadLog, Self::Topics(TopicAccess::Read, _)) => true,
            (Self::Topics(access, names), Self::Topics(wanted, others)) => {
                // A rule for a topic covers its subtopics. Readers write that as `NAME#*`.
                let whole_topic = names.0.strip_suffix("#*").unwrap_or(&names.0);
                access == wanted
                    && (names.contains_all(others) || whole_topic == parent_or_own_name(&others.0))
            }
            (Self::Producers(names), Self::Producers(others))
            | (Self::Impersonate(names), Self::Impersonate(others)) => names.contains_all(others),
            (Self::Keys { keys, write }, Self::Keys { keys: others, write: wanted }) => {
                (*write || !wanted) && keys.contains_all(others)
            }
            (Self::ManageObjects(keys), Self::ManageObjects(others)) => keys.contains_all(others),
            (Self::Fence(scope), Self::Fence(other)) => match (scope, other) {
                (FenceScope::Prefix(prefix), FenceScope::Prefix(other)) => other.starts_with(prefix),
                (FenceScope::Producer(names), FenceScope::Producer(other))
                | (FenceScope::Topic(names), FenceScope::Topic(other)) => pattern_contains(names, other),
                _ => scope == other,
            },
            _ => self == other,
        }
    }
}

/// What a client may do with a topic. No kind of access implies another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicAccess {
    /// Reading its records.
    Read,
    /// Appending records, which creates the topic with an inherited retention if it does not exist.
    Append,
    /// Creating, altering, trimming and deleting it.
    Manage,
}

impl TopicAccess {
    pub(super) const ALL: [Self; 3] = [Self::Read, Self::Append, Self::Manage];

    pub(super) fn keyword(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Append => "append",
            Self::Manage => "manage",
        }
    }
}

/// An exact name, or a prefix that ends with `*`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NamePattern(pub(super) String);

impl From<&str> for NamePattern {
    fn from(name: &str) -> Self {
        Self(name.to_owned())
    }
}

fn pattern_contains(pattern: &str, other: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == other, |prefix| other.starts_with(prefix))
}

impl NamePattern {
    fn contains_all(&self, others: &Self) -> bool {
        pattern_contains(&self.0, &others.0)
    }

    /// Returns this pattern, and for an exact name also the pattern of the names below it.
    pub(super) fn with_descendants(&self) -> impl Iterator<Item = Self> {
        let descendants = (!self.0.ends_with('*')).then(|| Self(format!("{}/*", self.0)));
        [self.clone()].into_iter().chain(descendants)
    }

    /// Returns the keys of any kind that the matching objects have in a namespace.
    pub(super) fn keys_in_namespace(&self, namespace: &str) -> KeyRange {
        KeyRange::prefix(match self.0.strip_suffix('*') {
            Some(prefix) => format!("\0{namespace}\0\0{prefix}"),
            None => format!("\0{namespace}\0\0{}\0", self.0),
        })
    }
}
