//! Imports the keys and leases of another system as a cluster's initial state. Each key keeps its revisions and its
//! version.
//! The cluster's own revision continues far higher, as after a restore, because the other system may have kept running.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::{
    ClusterId, Instance, KeyValue, ProducerId, Revision, SessionPurpose,
    limits::{
        KV_BYTES_MAX, KV_KEY_BYTES_MAX, LEASE_KEYS_BYTES_MAX, LEASE_TTL_MS_MAX, LEASES_MAX,
        SESSION_TTL_MS_MIN,
    },
};
use sequor_state::{
    cluster::{initial_state::InitialClusterConfig, restore::first_revision_at},
    entry_effects::{AssignedSessionId, EntryEffect},
    keys::kv::{KeyWrite, encoded_deletion_bytes_max},
    ops::{Commit, LoggedOp, OpenSession},
};
use sequor_wal::{Entry, EntryKind};
use thiserror::Error;

use super::{LogWriter, RestoreFailure, RestoreTarget, SyntheticEntries, check_clock};
use crate::core::CoreStartupState;

/// The keys and leases that a new cluster starts with.
#[derive(Clone, Debug, Default)]
pub struct ImportedKvData {
    /// The latest revision. No key has a later one.
    pub revision: Revision,
    /// The keys, without duplicates. The lease of each must be in `lease_ttls_ms`.
    pub keys: Vec<KeyValue>,
    /// The TTL of each lease in milliseconds, by an ID in the range `OpenSessionRequest::CLIENT_CHOSEN_IDS`.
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

    /// Writes the log and the checkpoints of a new cluster to each target, and returns its revision. `now_ms` is the
    /// wall-clock time in milliseconds since the Unix epoch. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreFailure::Import`] if there are too many leases, or if a key is reserved or too large, has an
    /// invalid revision, or has a missing or overfull lease. Otherwise fails like a restore.
    pub fn import(
        &self,
        cluster: ClusterId,
        config: &InitialClusterConfig,
        now_ms: u64,
        targets: &[RestoreTarget],
    ) -> Result<Revision, RestoreFailure> {
        self.validate()?;
        let start = CoreStartupState::initial(cluster, config);
        let mut writer = LogWriter::new(start.last_entry(), targets);
        writer.append(Entry { index: 1, term: 1, kind: EntryKind::Normal, data: Bytes::new() })?;
        let mut new = SyntheticEntries::new(start, 0, now_ms);

        for (&id, &ttl_ms) in &self.lease_ttls_ms {
            let op = OpenSession {
                instance: Instance(u128::from(id.0).to_be_bytes()),
                ttl_ms: ttl_ms.clamp(SESSION_TTL_MS_MIN, LEASE_TTL_MS_MAX),
                purpose: SessionPurpose::Lease,
                requested_id: Some(id),
            };
            new.add(
                EntryEffect::OpenSession(LoggedOp { op, leader_assignment: AssignedSessionId { id } }),
                &mut writer,
            )?;
        }

        for KeyValue { key, value, created, modified, version, lease } in self.keys.iter().cloned() {
            let value = value.unwrap_or_default();
            let bytes = u32::try_from(value.len()).expect("it was checked");
            let put = KeyWrite::Put { key, bytes, created, version, lease: lease.map(Into::into) };
            new.add_commit(Commit::new_internal(Revision(modified.0 - 1), vec![put], value), &mut writer)?;
        }

        new.state().set_initial_revision(self.revision);
        check_clock(now_ms, 0, new.state())?;
        new.state().start_timeline(config.members().to_vec(), first_revision_at(now_ms))?;
        Ok(new.finish(writer)?.state().kv().revision())
    }
}
