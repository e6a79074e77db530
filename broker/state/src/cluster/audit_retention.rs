//! The keys of a principal's audit records, and the records that new ones replace.
//!
//! The administrators share one sequence of records. Every other principal has its own, so it cannot displace the
//! records of an administrator. It displaces those of another client only while the clients' total is at its limit, and
//! only if that client has more records than itself.

use std::cmp::Reverse;

use bytes::Bytes;
use sequor_protocol::{
    AUDIT_ENTRIES_MAX, AuditEntry, KeyRange, Revision,
    stored::{AUDIT_ENTRIES_PER_CLIENT_MAX, CLIENT_AUDIT_ENTRIES_MAX, kinds},
};
use xxhash_rust::xxh3::xxh3_64;

use crate::{cpu_cost, state_machine::StateMachine};

/// The principals whose audit records share one limit.
pub(super) enum AuditOwner {
    Administrators,
    /// Any other principal, with the digest of its name.
    Client(String),
}

impl AuditOwner {
    /// Returns the key of the change with the given index within a revision.
    pub(super) fn record_key(&self, revision: Revision, index: u8) -> Bytes {
        match self {
            Self::Administrators => AuditEntry::storage_key(revision, index),
            Self::Client(digest) => {
                kinds::CLIENT_AUDIT_ENTRY.key_with_suffix(digest, format!("{:016x}{index:02x}", revision.0))
            }
        }
    }
}

impl StateMachine {
    pub(super) fn audit_owner(&self, principal: &str) -> AuditOwner {
        if self.kv.acl().is_administrator(principal) {
            AuditOwner::Administrators
        } else {
            AuditOwner::Client(format!("{:016x}", xxh3_64(principal.as_bytes())))
        }
    }

    /// Returns the keys of the records to delete when `owner` adds `added` records. They are at most `added`.
    pub(super) fn displaced_audit_records(&self, owner: &AuditOwner, added: usize) -> Vec<Bytes> {
        let surplus =
            |keys: &KeyRange, max| (self.kv.count_in_range(keys) + added).saturating_sub(max).min(added);
        let oldest = |keys: &KeyRange| {
            self.kv.scan_at_revision(keys, self.kv.revision(), false).map(|(key, _)| key).take(added)
        };
        let AuditOwner::Client(digest) = owner else {
            let all = kinds::AUDIT_ENTRY.all_keys();
            return oldest(&all).take(surplus(&all, AUDIT_ENTRIES_MAX)).collect();
        };

        let own = kinds::CLIENT_AUDIT_ENTRY.range_for_name(digest);
        let own_surplus = surplus(&own, AUDIT_ENTRIES_PER_CLIENT_MAX);
        let total_surplus = surplus(&kinds::CLIENT_AUDIT_ENTRY.all_keys(), CLIENT_AUDIT_ENTRIES_MAX);
        if total_surplus <= own_surplus {
            return oldest(&own).take(own_surplus).collect();
        }

        // The new records count, so that a client at its own limit always comes first.
        let mut clients = self.client_audit_ranges();
        clients.sort_by_cached_key(|keys| {
            Reverse(self.kv.count_in_range(keys) + if *keys == own { added } else { 0 })
        });
        clients.iter().flat_map(oldest).take(total_surplus).collect()
    }

    /// Returns the range of each client's audit records. The cost grows with the number of clients, not of records.
    fn client_audit_ranges(&self) -> Vec<KeyRange> {
        let (KeyRange::One(mut from) | KeyRange::Between { mut from, .. }) =
            kinds::CLIENT_AUDIT_ENTRY.all_keys();
        let mut ranges = Vec::new();
        while let Some((key, _)) = self.kv.iter_live_from(&from).next()
            && let Some((digest, _)) = kinds::CLIENT_AUDIT_ENTRY.parse(&key)
        {
            cpu_cost::charge_units(4);
            ranges.push(kinds::CLIENT_AUDIT_ENTRY.range_for_name(digest));
            // The suffixes consist of hexadecimal digits.
            from = kinds::CLIENT_AUDIT_ENTRY.key_with_suffix(digest, "g");
        }
        ranges
    }
}
