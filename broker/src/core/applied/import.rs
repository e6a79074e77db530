//! Keys and leases of another system, as the first state of a cluster. Each key keeps its revisions and its version.
//!
//! Values lie in the log, so the state comes with entries that hold them. As after a restore, nobody applies these.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::limits::{ENTRY_BYTES_MAX, KV_BYTES_MAX, KV_KEY_BYTES_MAX, LEASE_KEYS_BYTES_MAX, LEASE_TTL_MS_MAX, LEASES_MAX, SESSION_TTL_MS_MIN};
use sequor_protocol::{ClusterId, Instance, KeyValue, OpenSession, ProducerId, Purpose, Revision};
use sequor_state::cluster::genesis::Genesis;
use sequor_state::effect::{self, Begun, Effect, Effects, Envelope};
use sequor_state::keys::kv::{Written, load_of};
use sequor_state::ops::{Commit, Done};
use sequor_wal::{Entry, Kind, Position};
use thiserror::Error;

use crate::core::Start;

/// What a cluster is to begin with.
#[derive(Clone, Debug, Default)]
pub struct Import {
    /// The newest revision. No key has a later one.
    pub revision: Revision,
    /// Each key once. The lease of each is among `leases`.
    pub keys: Vec<KeyValue>,
    /// The time to live of each lease, by a number of [`OpenSession::CHOSEN`]. Milliseconds.
    pub leases: BTreeMap<ProducerId, u64>,
}

/// What a cluster cannot hold.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ImportError {
    /// Some keys.
    #[error("{count} of its keys cannot be kept, such as {}: {why}", .first.escape_ascii())]
    Keys {
        /// How many.
        count: usize,
        /// The beginning of the first one.
        first: Bytes,
        /// What is wrong with that one.
        why: String,
    },
    /// So many leases.
    #[error("it has {0} leases, and a cluster has {LEASES_MAX} at most")]
    Leases(usize),
}

impl Import {
    fn check(&self) -> Result<(), ImportError> {
        if self.leases.len() > LEASES_MAX {
            return Err(ImportError::Leases(self.leases.len()));
        }
        let mut loads = BTreeMap::new();
        let mut flawed = self.keys.iter().filter_map(|item| {
            let bytes = item.key.len() + item.value.as_ref().map_or(0, Bytes::len);
            let load = item.lease.map(|lease| {
                *loads.entry(lease).and_modify(|sum| *sum += load_of(&item.key)).or_insert(load_of(&item.key))
            });
            let why = match item.key.first() {
                None | Some(0) => "keys that begin with the byte 0 are reserved".to_owned(),
                _ if item.key.len() > KV_KEY_BYTES_MAX => {
                    format!("a key has {KV_KEY_BYTES_MAX} bytes at most")
                }
                _ if bytes > KV_BYTES_MAX - 1024 => {
                    format!("it has {bytes} bytes with its value, and may have 959 KiB")
                }
                _ if load > Some(LEASE_KEYS_BYTES_MAX) => "its lease has too many keys".to_owned(),
                _ if item.lease.is_some_and(|lease| !self.leases.contains_key(&lease)) => {
                    "its lease is missing".to_owned()
                }
                _ if item.version == 0 || !(Revision(2)..=self.revision).contains(&item.modified) => {
                    "it has a revision that cannot be".to_owned()
                }
                _ => return None,
            };
            Some((item.key.slice(..item.key.len().min(100)), why))
        });
        flawed
            .next()
            .map_or(Ok(()), |(first, why)| Err(ImportError::Keys { count: 1 + flawed.count(), first, why }))
    }

    fn effects(&self) -> impl Iterator<Item = Effect> {
        let leases = self.leases.iter().map(|(id, ttl_ms)| {
            let (instance, ttl_ms) = (
                Instance(u128::from(id.0).to_be_bytes()),
                (*ttl_ms).clamp(SESSION_TTL_MS_MIN, LEASE_TTL_MS_MAX),
            );
            let op = OpenSession { instance, ttl_ms, purpose: Purpose::Lease, chosen: Some(*id) };
            Effect::OpenSession(Done { op, stamp: Begun { id: *id } })
        });
        let keys =
            self.keys.iter().cloned().map(|KeyValue { key, value, created, modified, version, lease }| {
                let values = value.unwrap_or_default();
                let bytes = u32::try_from(values.len()).expect("it was checked");
                let written = vec![Written::Put { key, bytes, created, version, lease }];
                let op = Commit::unasked(Revision(modified.0 - 1), written, values);
                Effect::Commit(Done { op, stamp: () })
            });
        leases.chain(keys)
    }

    /// A log from entry 1 on, and the state after it. `now_ms` is the time of day, in milliseconds since 1970.
    ///
    /// # Errors
    /// If a cluster cannot hold all of it.
    pub fn log(
        &self,
        cluster: ClusterId,
        genesis: &Genesis,
        now_ms: u64,
    ) -> Result<(Vec<Entry>, Start), ImportError> {
        self.check()?;
        let envelope = Envelope { level: genesis.settings().level, log_time_ms: 0, wall_ms: now_ms };
        let (mut data, mut next, mut bytes) = (vec![Bytes::new()], Vec::new(), 0);
        for effect in self.effects() {
            if bytes + effect.bytes() > KV_BYTES_MAX && !next.is_empty() {
                data.push(effect::encode(envelope, &std::mem::take(&mut next)));
                bytes = 0;
            }
            bytes += effect.bytes();
            next.push(effect);
        }
        data.push(effect::encode(envelope, &next));
        let entries: Vec<_> =
            (1..).zip(data).map(|(index, data)| Entry { index, term: 1, kind: Kind::Normal, data }).collect();

        let mut start = Start::genesis(cluster, genesis);
        for Entry { index, data, .. } in &entries[1..] {
            assert!(data.len() <= ENTRY_BYTES_MAX, "no key is so large");
            assert!(start.state.begin(*index, 0), "log time stands still");
            // Only an effect that is read from its entry knows where its values lie.
            for effect in Effects::open(data.clone()).expect("it was just made") {
                let effect = effect.expect("it was just made");
                if let Effect::Commit(done) = &effect {
                    start.state.begin_keys_at(done.op.at);
                }
                start.state.absorb(&effect);
            }
        }
        start.state.begin_keys_at(self.revision.max(Revision(1)));
        let position = entries.iter().fold(start.position(), Position::then);
        Ok((entries, Start { position, ..start }))
    }
}
