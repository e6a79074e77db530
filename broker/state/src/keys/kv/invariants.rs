//! Checks the invariants of the key-value view.

use std::collections::BTreeSet;

use imbl::OrdMap;
use sequor_protocol::stored::kinds;

use super::{KvView, encoded_deletion_bytes_max, lease_index_key, version_encoding::KeyVersion};
use crate::cluster::acl::AclTable;

impl KvView {
    /// Recomputes the lease index, the ACL, the usage and the hashes. Asserts that each key has one state.
    pub(crate) fn check_invariants(&self) {
        assert!(self.oldest_progress_revision() <= self.revision, "the newest revision is not compacted");
        self.history.check_invariants();
        self.progress_history.check_invariants();
        self.keys_by_lease.check_invariants();

        let deleted = self.histories().into_iter().flat_map(|(history, ..)| history.deleted_keys(&[], None));
        let mut seen: BTreeSet<_> = deleted.map(|(key, _)| key).collect();
        let mut leased = BTreeSet::new();
        let mut deletion_bytes = OrdMap::new();
        for keys in self.bulk_deletions.iter().map(|it| &it.remaining_keys).chain([&self.live_keys]) {
            keys.check_invariants();
            for entry in keys.range(&[], None) {
                let key = entry.key();
                let version = KeyVersion::decode(entry.content);
                assert!(version.mod_revision <= self.revision, "{key:?} has a future revision");
                if let Some(lease) = version.lease {
                    leased.insert(lease_index_key(lease, &key));
                    *deletion_bytes.entry(lease).or_insert(0) += encoded_deletion_bytes_max(&key);
                }
                assert!(seen.insert(key), "{:?} has two states", entry.key());
            }
        }
        assert!(
            self.keys_by_lease.range(&[], None).map(|it| it.key()).eq(leased),
            "the index of leased keys"
        );
        assert_eq!(self.deletion_bytes_by_lease, deletion_bytes, "the sizes of the leased keys");

        let acl = AclTable::from_rule_keys(self.iter_live_of_kind(kinds::ACL_RULE).map(|(key, _)| key));
        assert_eq!(*self.acl, acl, "the ACL table");
        let recomputed = self.with_recomputed_hash_and_sizes();
        assert_eq!(self.usage, recomputed.usage, "the size of the keys by owner");
        assert_eq!(self.state_hash, recomputed.state_hash, "the hash of the keys");
    }
}
