//! The changes of an object that need the rule `manage NAMESPACE NAME`. The audit log records them.
//!
//! | object | managed change |
//! |---|---|
//! | any | writing or deleting its `definition` |
//! | id sequence | writing `definition` or `start`, except to create the sequence |
//! | consumer group | deleting its `offset`, or retiring its producer |
//! | migration set | changing or deleting a published `script` |
//!
//! Attaching a lease to one of these keys counts as deleting it.
//!
//! The leader checks the effects of a request, not its ops. The retry of a request that has created an object has no
//! effects, so it is not mistaken for a change of that object.

use bytes::Bytes;
use sequor_protocol::{
    AclPermission, KeyRange, Rejection, any_kind,
    stored::{GROUP_PRODUCER_PREFIX, IdSequenceDefinition, ReservedKey, StoredValue as _, kinds},
};

use super::authorization::{Principal, RequiredPermission};
use crate::{
    keys::kv::{KeyWrite, version_encoding::StoredValueRef},
    ops::EntryEffect,
    state_machine::StateMachine,
};

impl StateMachine {
    /// Checks that the principal may manage each object that `effects` redefine or delete.
    ///
    /// # Errors
    /// Returns [`Rejection::PermissionDenied`] with the first missing `manage` rule.
    pub fn check_managed_changes(
        &self,
        principal: &Principal,
        effects: &[EntryEffect],
    ) -> Result<(), Rejection> {
        let mut changed = Vec::new();
        for effect in effects {
            match effect {
                EntryEffect::Commit(commit) => {
                    changed.extend(commit.op.key_writes.iter().flat_map(|write| self.managed_keys(write)));
                }
                EntryEffect::Retire(retire) => {
                    let name = self.producers.name(retire.op.producer);
                    let group = name.and_then(|name| name.strip_prefix(GROUP_PRODUCER_PREFIX));
                    changed.extend(group.map(|group| KeyRange::One(kinds::GROUP_OFFSET.key(group))));
                }
                _ => {}
            }
        }
        if changed.is_empty() {
            return Ok(());
        }

        let permission =
            |keys| AclPermission::ManageObjects(any_kind::range_without_kind(&keys).unwrap_or(keys));
        let needs: Vec<_> = changed.into_iter().map(permission).map(RequiredPermission::Grant).collect();
        self.check_access(principal, &needs)
    }

    /// Returns the keys of a write whose change is managed.
    fn managed_keys(&self, write: &KeyWrite) -> Vec<KeyRange> {
        match write {
            KeyWrite::Put { key, lease, .. } if self.is_managed_put(key, lease.is_some()) => {
                vec![KeyRange::One(key.clone())]
            }
            KeyWrite::Put { .. } => Vec::new(),
            KeyWrite::Delete {
                keys: keys @ (KeyRange::One(from) | KeyRange::Between { from, .. }), ..
            } => {
                // Only an administrator may delete a range that spans namespaces.
                let managed = any_kind::namespace_prefix(from).into_iter().flat_map(managed_kinds);
                managed
                    .filter_map(|kind| kind.intersection(keys))
                    .filter(|deleted| {
                        self.kv.count_in_range(deleted) > 0 && !self.is_unpublished_script(deleted)
                    })
                    .collect()
            }
        }
    }

    fn is_managed_put(&self, key: &[u8], has_lease: bool) -> bool {
        let Some(ReservedKey { kind, .. }) = ReservedKey::parse(key) else { return false };
        match self.redefined_object_exists(key) {
            Some(exists) => exists || has_lease,
            None => kind == kinds::DEFINITION || has_lease && kinds::GROUP_OFFSET.contains(key),
        }
    }

    /// Returns whether the id sequence or migration script that this key defines exists. Returns `None` for any other
    /// key.
    pub(super) fn redefined_object_exists(&self, key: &[u8]) -> Option<bool> {
        if let Some(script) = main_script_key(key) {
            return Some(self.kv.mod_revision(script).is_some());
        }

        let (name, _) = kinds::ID_DEFINITION.parse(key).or_else(|| kinds::ID_START.parse(key))?;
        let is_deleted =
            match self.kv.get(&kinds::ID_DEFINITION.key(name), self.kv.revision()).map(|it| it.value) {
                Some(StoredValueRef::Inline(value)) => {
                    IdSequenceDefinition::from_bytes(value).is_ok_and(|definition| definition.is_deleted)
                }
                _ => false,
            };
        Some(!is_deleted && self.kv.mod_revision(&kinds::ID_COUNTER.key(name)).is_some())
    }

    /// Returns whether all keys are chunks of one script whose publication was interrupted.
    fn is_unpublished_script(&self, keys: &KeyRange) -> bool {
        let (KeyRange::One(from) | KeyRange::Between { from, .. }) = keys;
        main_script_key(from).is_some_and(|script| {
            let chunks = KeyRange::prefix(Bytes::from([script, b"\0"].concat()));
            chunks.contains_all(keys) && self.kv.mod_revision(script).is_none()
        })
    }
}

/// Returns the keys of the kinds whose deletion is managed. The definitions are those with the prefix `\0NAMESPACE\0`.
pub(super) fn managed_kinds(namespace: &[u8]) -> [KeyRange; 4] {
    let definitions = KeyRange::prefix([namespace, kinds::DEFINITION.as_bytes(), b"\0"].concat());
    [
        definitions,
        kinds::ID_START.all_keys(),
        kinds::GROUP_OFFSET.all_keys(),
        kinds::MIGRATION_SCRIPT.all_keys(),
    ]
}

/// Returns the key of the migration script that `key` stores, or is a chunk of.
fn main_script_key(key: &[u8]) -> Option<&[u8]> {
    let (_, suffix) = kinds::MIGRATION_SCRIPT.parse(key)?;
    let rank_len = suffix.iter().position(|byte| *byte == 0).unwrap_or(suffix.len());
    Some(&key[..key.len() - suffix.len() + rank_len])
}
