//! The audit log. It records which client changed ACLs, members or schedules, or deleted something permanently.
//!
//! ```text
//!   \0audit\0REVISION\0INDEX -> AuditEntry        with 16 and 2 hexadecimal digits
//! ```
//!
//! The leader writes these keys in the same entry as the change. Clients cannot write them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Revision;

/// The key prefix of the audit log.
pub const AUDIT_PREFIX: &[u8] = b"\0audit\0";
/// Maximum number of audit entries. The brokers keep the newest.
pub const AUDIT_ENTRIES_MAX: usize = 10_000;

/// One administrative change in the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// Cluster time of the change, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The principal whose ACL allowed the change, usually the name in the client's certificate.
    pub client: String,
    /// The kind of change, such as `rule given`.
    pub change: String,
    /// The object of the change. It is a name, never a value.
    pub target: String,
    /// The certificate name of the gateway that sent the request on behalf of the client, if any.
    pub gateway: Option<String>,
}

impl AuditEntry {
    /// Decodes the value of an audit key. Older entries have no `gateway` field.
    #[must_use]
    pub fn decode(value: &[u8]) -> Option<Self> {
        const NO_GATEWAY: u8 = 0;
        postcard::from_bytes(&[value, &[NO_GATEWAY]].concat()).ok()
    }

    /// Returns the key of the change with the given index within a revision.
    #[must_use]
    pub fn key(revision: Revision, index: u8) -> Bytes {
        [AUDIT_PREFIX, format!("{:016x}\0{index:02x}", revision.0).as_bytes()].concat().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_without_a_gateway_field_is_decoded() {
        let (client, change, of) =
            ("ops".to_owned(), "rule given".to_owned(), "billing: read log".to_owned());
        let first = postcard::to_stdvec(&(7_i64, &client, &change, &of)).unwrap();
        let mut entry = AuditEntry { at_ms: 7, client, change, target: of, gateway: None };
        assert_eq!(AuditEntry::decode(&first), Some(entry.clone()));
        for gateway in [None, Some("edge".to_owned())] {
            entry.gateway = gateway;
            assert_eq!(AuditEntry::decode(&postcard::to_stdvec(&entry).unwrap()), Some(entry.clone()));
        }
    }
}
