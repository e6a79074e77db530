//! The audit log. It records which client changed ACLs, members or definitions, or deleted something permanently.
//!
//! ```text
//!   \0audit\0entry\0REVISION\0INDEX                   the change of an administrator
//!   \0audit\0client-entry\0PRINCIPAL\0REVISION INDEX    the change of any other principal
//! ```
//!
//! The revision and the digest of the principal's name have 16 hexadecimal digits, and the index has 2.
//!
//! The leader writes these keys in the same entry as the change. Clients cannot write them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{StoredValue, kinds};
use crate::Revision;

/// Maximum number of audit entries of all administrators together. The brokers keep the newest.
pub const AUDIT_ENTRIES_MAX: usize = 10_000;
/// Maximum number of audit entries of one principal that is not an administrator. The brokers keep its newest.
pub const AUDIT_ENTRIES_PER_CLIENT_MAX: usize = 1000;
/// Maximum number of audit entries of all such principals. The principal with the most entries loses its oldest.
pub const CLIENT_AUDIT_ENTRIES_MAX: usize = 20_000;

/// One administrative change in the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// Cluster time of the change, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The principal whose ACL allowed the change, usually the name in the client's certificate.
    pub client: String,
    /// The kind of change, such as `rule granted`.
    pub change: String,
    /// The object of the change. It is a name, never a value.
    pub target: String,
    /// The certificate name of the proxy that sent the request on behalf of the client, if any.
    pub impersonator: Option<String>,
}

impl StoredValue for AuditEntry {
    const FORMAT: u8 = 1;
}

impl AuditEntry {
    /// Returns the key of an administrator's change with the given index within a revision.
    #[must_use]
    pub fn storage_key(revision: Revision, index: u8) -> Bytes {
        kinds::AUDIT_ENTRY.key_with_suffix(&format!("{:016x}", revision.0), format!("{index:02x}"))
    }
}
