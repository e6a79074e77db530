//! The kinds of resources in the cluster state that have a limit.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A kind of resource in the cluster state that has a limit. The limits are separate, so exhausting one kind does not
/// affect the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum LimitedResourceKind {
    /// Leases granted by users.
    Leases,
    /// Lock holders and waiters.
    Locks,
    /// Sessions of anonymous producers.
    Writers,
    /// Producer names, including retired ones.
    Names,
    /// Fenced scopes other than producer names.
    Fences,
    /// Idempotency keys of transactions that may still be retried.
    IdempotencyKeys,
    /// The total size of the keys and values that a client wrote last, if it has a
    /// [`QuotaKind::Keys`](super::QuotaKind::Keys) quota.
    KeyBytes,
    /// Pending bulk deletions, whose deleted keys the brokers have not yet moved to the MVCC history.
    BulkDeletions,
    /// Topics.
    Topics,
    /// The size of a broker's newest checkpoint.
    CheckpointBytes,
    /// Staged transactions that are open, or have failed and are not aborted yet.
    Transactions,
    /// The anonymous memory of a broker. Its limit is that of the machine, or a lower one of the broker's cgroup.
    MemoryBytes,
    /// Retention rules, including the cluster's default.
    RetentionRules,
    /// Fenced producer names, as each elected producer and consumer group has one.
    ProducerFences,
    /// The stored size of the records that a client has written, if it has a
    /// [`QuotaKind::Records`](super::QuotaKind::Records) quota.
    RecordBytes,
    /// The retained records and values on the leader's disk.
    DiskBytes,
}

impl LimitedResourceKind {
    /// Returns advice on how to free resources of this kind.
    #[must_use]
    pub fn cleanup_advice(self) -> &'static str {
        match self {
            Self::Leases => {
                "`sequor lease list` shows them, and `sequor lease revoke --unused --yes` revokes those without keys"
            }
            Self::Locks => {
                "`sequor lease list --all` shows their leases, and `sequor lease revoke` revokes a lease"
            }
            Self::Writers => {
                "they end when their clients exit. `sequor lease list --all` shows them, and `sequor lease \
                 revoke` revokes a session"
            }
            Self::Names => {
                "`sequor producer list` shows them, and `sequor producer retire --delete` removes one"
            }
            Self::Fences => "`sequor fence list` shows them, and `sequor fence remove` removes one",
            Self::ProducerFences => {
                "`sequor fence list` shows them. `sequor producer retire` removes that of a finished election, and \
                 `sequor consumer delete` that of a group"
            }
            Self::RecordBytes => {
                "shorten a retention, trim a topic, or raise the client's `limit records` quota with `sequor access \
                 grant`"
            }
            Self::DiskBytes => "shorten a retention, trim a topic, delete keys or enlarge the volumes",
            Self::RetentionRules => {
                "`sequor retention list` shows them, and `sequor retention unset` removes one"
            }
            Self::Topics => "`sequor topic list` shows them, and `sequor topic delete` removes one",
            Self::CheckpointBytes => {
                "writes stop at the limit. `sequor kv retain --size SIZE` shrinks the key history. `sequor kv del` \
                 and then `sequor kv compact` remove keys. Fewer retained records shorten the index of the log"
            }
            Self::MemoryBytes => {
                "the kernel kills the broker at the limit. Give it more memory, or shrink the key history with \
                 `sequor kv retain --size SIZE`; see docs/sizing.md"
            }
            Self::Transactions => {
                "`sequor transaction list` shows them, and `sequor transaction abort` aborts one"
            }
            Self::IdempotencyKeys => "they expire shortly after their deadlines",
            Self::KeyBytes => {
                "delete keys, or raise the client's `limit keys` quota with `sequor access grant`"
            }
            Self::BulkDeletions => {
                "the brokers finish them in the background, and the client retries until its timeout"
            }
        }
    }
}

impl fmt::Display for LimitedResourceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leases => "leases",
            Self::Locks => "lock holders and waiters",
            Self::Writers => "anonymous producer sessions",
            Self::Names => "producer names",
            Self::Fences => "fenced scopes",
            Self::ProducerFences => "fenced producer names",
            Self::RecordBytes => "bytes of records",
            Self::DiskBytes => "bytes on the disk",
            Self::RetentionRules => "retention rules",
            Self::Topics => "topics",
            Self::Transactions => "staged transactions",
            Self::CheckpointBytes => "bytes in the checkpoint",
            Self::MemoryBytes => "bytes of memory",
            Self::IdempotencyKeys => "idempotency keys",
            Self::KeyBytes => "bytes of keys and values",
            Self::BulkDeletions => "pending deletions of more than 1024 keys",
        })
    }
}

/// The current usage of a limited resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceUsage {
    /// The kind of resource.
    pub of: LimitedResourceKind,
    /// The client whose quota or share this is, or `None` for a cluster-wide limit.
    pub client: Option<String>,
    /// The amount in use.
    pub count: u64,
    /// The maximum amount.
    pub limit: u64,
}
