//! What the state of a cluster can hold only so many of.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What the state can hold only so many of. Each has a limit of its own, so that whoever uses one of them up takes
/// nothing else from the other clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Limited {
    /// Leases that users have granted.
    Leases,
    /// Locks: their holders, and those who wait for them.
    Locks,
    /// Sessions of clients that write without a name.
    Writers,
    /// Names of producers, with the retired ones.
    Names,
    /// Guarded scopes.
    Guards,
    /// Transactions without a producer that may still be repeated.
    IdempotencyKeys,
    /// Bytes of the keys that a client may write, if it has a [`Quota::Keys`](super::Quota::Keys).
    KeyBytes,
    /// Deletions of large intervals whose keys the brokers still have to move to the history.
    BulkDeletions,
}

impl Limited {
    /// How to make room for more.
    #[must_use]
    pub fn way_out(self) -> &'static str {
        match self {
            Self::Leases => {
                "`sequor lease list` shows them, and `sequor lease revoke --unused --yes` ends those without keys"
            }
            Self::Locks => {
                "`sequor lease list --all` shows their leases, and `sequor lease revoke` ends some of them"
            }
            Self::Writers => {
                "they end when their clients do. `sequor lease list --all` shows them, and `sequor lease revoke` ends \
                 some of them"
            }
            Self::Names => {
                "`sequor producer list` shows them, and `sequor producer retire --forget` removes one"
            }
            Self::Guards => {
                "`sequor guard list` shows them, and `sequor guard remove` removes one. `sequor consumer delete` \
                 removes a consumer group with its guard"
            }
            Self::IdempotencyKeys => "the brokers forget them soon after their deadlines",
            Self::KeyBytes => "it can delete keys, and `sequor access grant` gives it a higher `limit keys`",
            Self::BulkDeletions => {
                "the brokers finish them in the background, and the client retries until its timeout"
            }
        }
    }
}

impl fmt::Display for Limited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leases => "leases",
            Self::Locks => "holders of locks and clients that wait for one",
            Self::Writers => "sessions of clients that write without a name",
            Self::Names => "names of producers",
            Self::Guards => "guarded scopes",
            Self::IdempotencyKeys => "single writes that clients may still repeat",
            Self::KeyBytes => "bytes of keys and values",
            Self::BulkDeletions => "pending deletions of more than 1024 keys",
        })
    }
}

/// How much of a limit is used up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// What there is.
    pub of: Limited,
    /// The client that has this limit. `None`: all clients together.
    pub client: Option<String>,
    /// How many there are. Count.
    pub count: u64,
    /// How many there can be. Count.
    pub limit: u64,
}
