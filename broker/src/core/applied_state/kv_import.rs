//! Imports the keys and leases of another system as a cluster's initial state. Each key keeps its revisions and its
//! version.
//!
//! Values are stored in the log, so an import also builds log entries that contain the imported values. The brokers
//! never apply these entries, because their initial state already includes them.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::{
    ClusterId, Instance, KeyValue, OpenSessionRequest, ProducerId, Revision, SessionPurpose,
    limits::{
        ENTRY_BYTES_MAX, KV_BYTES_MAX, KV_KEY_BYTES_MAX, LEASE_KEYS_BYTES_MAX, LEASE_TTL_MS_MAX, LEASES_MAX,
        SESSION_TTL_MS_MIN,
    },
};
use sequor_state::{
    cluster::initial_state::InitialClusterConfig,
    entry_effects::{self, AssignedSessionId, EntryDataHeader, EntryEffect, EntryEffectIter},
    keys::kv::{KeyWrite, encoded_deletion_bytes_max},
    ops::{Commit, LoggedOp},
};
use sequor_wal::{Entry, EntryId, EntryKind};
use thiserror::Error;

use crate::core::CoreStartupState;

/// The keys and leases that a new cluster starts with.
#[derive(Clone, Debug, Default)]
pub struct ImportedKvData {
    /// The latest revision. No key has a later one.
    pub revision: Revision,
    /// The keys, without duplicates. The lease of each must be in `lease_ttls_ms`.
    pub keys: Vec<KeyValue>,
    /// The TTL of each lease in milliseconds, by an ID in the range [`OpenSessionRequest::CLIENT_CHOSEN_IDS`].
    pub lease_ttls_ms: BTreeMap<ProducerId, u64>,
}

/// The imported data exceeds a limit or is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ImportError {
    /// Some keys cannot be imported.
    #[error("{count} of the source's keys cannot be imported, such as {}: {reason}", .first.escape_ascii())]
    InvalidKeys {
        /// Number of keys that cannot be imported.
        count: usize,
        /// The first invalid key, truncated to 100 bytes.
        first: Bytes,
        /// Why the first invalid key cannot be imported.
        reason: String,
    },
    /// There are too many leases. Holds their number.
    #[error("the import source has {0} leases; the limit is {LEASES_MAX}")]
    TooManyLeases(usize),
}

impl ImportedKvData {
    fn validate(&self) -> Result<(), ImportError> {
        if self.lease_ttls_ms.len() > LEASES_MAX {
            return Err(ImportError::TooManyLeases(self.lease_ttls_ms.len()));
        }

        let mut loads = BTreeMap::new();
        let mut invalid = self.keys.iter().filter_map(|item| {
            let bytes = item.key.len() + item.value.as_ref().map_or(0, Bytes::len);
            let load = item.lease.map(|lease| {
                *loads
                    .entry(lease)
                    .and_modify(|sum| *sum += encoded_deletion_bytes_max(&item.key))
                    .or_insert(encoded_deletion_bytes_max(&item.key))
            });

            let reason = match item.key.first() {
                None | Some(0) => "keys that start with a NUL byte are reserved".to_owned(),
                _ if item.key.len() > KV_KEY_BYTES_MAX => {
                    format!("the key exceeds {KV_KEY_BYTES_MAX} bytes")
                }
                _ if bytes > KV_BYTES_MAX - 1024 => {
                    format!("key and value have {bytes} bytes; the limit is 959 KiB")
                }
                _ if load > Some(LEASE_KEYS_BYTES_MAX) => "its lease has too many keys".to_owned(),
                _ if item.lease.is_some_and(|lease| !self.lease_ttls_ms.contains_key(&lease.into())) => {
                    "its lease is missing".to_owned()
                }
                _ if item.version == 0 || !(Revision(2)..=self.revision).contains(&item.modified) => {
                    "its revision or version is invalid".to_owned()
                }
                _ => return None,
            };
            Some((item.key.slice(..item.key.len().min(100)), reason))
        });
        invalid.next().map_or(Ok(()), |(first, reason)| {
            Err(ImportError::InvalidKeys { count: 1 + invalid.count(), first, reason })
        })
    }

    fn to_entry_effects(&self) -> impl Iterator<Item = EntryEffect> {
        let leases = self.lease_ttls_ms.iter().map(|(id, ttl_ms)| {
            let instance = Instance(u128::from(id.0).to_be_bytes());
            let ttl_ms = (*ttl_ms).clamp(SESSION_TTL_MS_MIN, LEASE_TTL_MS_MAX);
            let op = OpenSessionRequest {
                instance,
                ttl_ms,
                purpose: SessionPurpose::Lease,
                requested_id: Some(*id),
            };
            EntryEffect::OpenSession(LoggedOp { op, leader_assignment: AssignedSessionId { id: *id } })
        });

        let keys =
            self.keys.iter().cloned().map(|KeyValue { key, value, created, modified, version, lease }| {
                let values = value.unwrap_or_default();
                let bytes = u32::try_from(values.len()).expect("it was checked");
                let written =
                    vec![KeyWrite::Put { key, bytes, created, version, lease: lease.map(Into::into) }];
                let op = Commit::new_internal(Revision(modified.0 - 1), written, values);
                EntryEffect::Commit(LoggedOp { op, leader_assignment: () })
            });
        leases.chain(keys)
    }

    /// Builds a log that starts at entry 1, and the state after its last entry. `now_ms` is the wall-clock time in
    /// milliseconds since the Unix epoch.
    ///
    /// # Errors
    ///
    /// Returns [`ImportError::TooManyLeases`] if there are too many leases, and [`ImportError::InvalidKeys`] if a key
    /// is reserved or too large, has an invalid revision, or has a missing or overfull lease.
    pub fn build_log(
        &self,
        cluster: ClusterId,
        genesis: &InitialClusterConfig,
        now_ms: u64,
    ) -> Result<(Vec<Entry>, CoreStartupState), ImportError> {
        self.validate()?;
        let envelope = EntryDataHeader {
            feature_level: genesis.settings().feature_level,
            log_time_ms: 0,
            wall_ms: now_ms,
        };
        let mut data = vec![Bytes::new()];
        let mut next = Vec::new();
        let mut bytes = 0;
        for effect in self.to_entry_effects() {
            if bytes + effect.encoded_bytes() > KV_BYTES_MAX && !next.is_empty() {
                data.push(entry_effects::encode_entry_data(envelope, &std::mem::take(&mut next)));
                bytes = 0;
            }
            bytes += effect.encoded_bytes();
            next.push(effect);
        }
        data.push(entry_effects::encode_entry_data(envelope, &next));
        let entries: Vec<_> = (1..)
            .zip(data)
            .map(|(index, data)| Entry { index, term: 1, kind: EntryKind::Normal, data })
            .collect();

        let mut start = CoreStartupState::initial(cluster, genesis);
        for Entry { index, data, .. } in &entries[1..] {
            assert!(data.len() <= ENTRY_BYTES_MAX, "no key exceeds the size of an entry");
            assert!(start.state.begin_entry(*index, 0, 0), "log time is constant");
            // An effect knows the location of its values only after it is decoded from its entry.
            for effect in EntryEffectIter::from_entry_data(data.clone()).expect("the entry was just encoded")
            {
                let effect = effect.expect("the entry was just encoded");
                if let EntryEffect::Commit(done) = &effect {
                    start.state.set_initial_revision(done.op.base_revision);
                }
                start.state.apply_unchecked(&effect);
            }
        }
        start.state.set_initial_revision(self.revision.max(Revision(1)));
        let last_entry = entries.iter().fold(start.last_entry(), EntryId::successor);
        Ok((entries, CoreStartupState { last_entry, ..start }))
    }
}
