//! The limits that all principals share, and the share of each principal. The leader checks them at admission.
//!
//! A principal may hold 7/8 of what the others leave of a limit ([`principal_share`]). One application can therefore
//! use most of a table, and a second one still finds room. Administrators have no share.
//!
//! The state machine knows the limits of its tables. Only a broker knows those of its disk and its checkpoints, and
//! checks them with the same [`check_share`].

use std::collections::BTreeSet;

use sequor_protocol::{
    FenceScope, LimitedResourceKind, Rejection, ResourceUsage, SessionPurpose, TopicChange,
    batch::Batch,
    limits::{FENCES_MAX, KV_KEY_BYTES_MAX, NAME_BYTES_MAX, STAGED_TRANSACTIONS_MAX, principal_share},
    stored::kinds,
    stored_batch,
};
use smallvec::SmallVec;

use super::{authorization::Principal, ownership::UsageByOwner};
use crate::{
    keys::kv::{KeyWrite, is_progress_key},
    leases::txn_deduplication::IDEMPOTENCY_KEYS_MAX,
    ops::{ChangeStaged, ChangeTopic, Commit, EntryEffect, LoggedOp, SetPrincipal},
    state_machine::StateMachine,
};

/// The administrators' revocations and deletions may exceed the limit of idempotency keys by this many.
const ADMINISTRATIVE_IDEMPOTENCY_KEYS: u64 = 16_384;

/// Approximate size in a checkpoint of an item of a table without its name, in bytes.
const ITEM_CHECKPOINT_BYTES: usize = 64;
/// An update of an id counter or an offset with a value up to this size, in bytes, counts towards no share.
const PROGRESS_VALUE_BYTES_MAX: u32 = 1024;
/// Stored bytes of records in large batches that add one byte to the index in a checkpoint.
const RECORD_BYTES_PER_CHECKPOINT_BYTE: u64 = 4096;

/// What the effects of one request add to the shared resources.
#[derive(Debug, Default)]
pub struct ResourceGrowth {
    /// The table of each new item.
    items: SmallVec<[LimitedResourceKind; 4]>,
    /// The stored size of the appended and staged batches.
    pub record_bytes: u64,
    /// The size of the written keys and values. It omits small updates of id counters and offsets.
    pub key_value_bytes: u64,
    /// Whether the request adds a key, a note, or an item that does not expire.
    pub extends_checkpoint: bool,
    /// Whether the request adds a session, or extends the deduplication window or the aborted ranges of a producer.
    pub extends_producer: bool,
    /// Whether the request is a transaction that removes a fence, or only deletes keys and changes ACL rules.
    is_administrative: bool,
}

/// One of the tables that all principals share.
struct SharedTable<'a> {
    of: LimitedResourceKind,
    usage: &'a UsageByOwner,
    limit: u64,
}

/// Checks that `client`, which has `held` of the `total` in use, may get `added` more.
///
/// # Errors
/// Returns [`Rejection::ShareExceeded`] if that would exceed its share of the limit.
pub fn check_share(client: &str, held: u64, added: u64, total: &ResourceUsage) -> Result<(), Rejection> {
    let limit = principal_share(total.limit, total.count.saturating_sub(held));
    if held + added <= limit {
        return Ok(());
    }
    Err(Rejection::ShareExceeded { client: client.to_owned(), of: total.of, count: held, limit })
}

impl SharedTable<'_> {
    /// Returns the size of an item with the longest name in a checkpoint, apart from its entry in the producer table.
    fn item_bytes_max(&self) -> u64 {
        let name_bytes = match self.of {
            LimitedResourceKind::Names => return 0,
            LimitedResourceKind::Fences | LimitedResourceKind::Transactions => KV_KEY_BYTES_MAX,
            LimitedResourceKind::Topics | LimitedResourceKind::ProducerFences => NAME_BYTES_MAX,
            _ => 0,
        };
        (ITEM_CHECKPOINT_BYTES + name_bytes) as u64
    }

    fn total(&self) -> ResourceUsage {
        ResourceUsage { of: self.of, client: None, count: self.usage.total(), limit: self.limit }
    }
}

impl StateMachine {
    fn shared_tables(&self) -> impl Iterator<Item = SharedTable<'_>> {
        let settings = self.initial_config.settings();
        let table =
            |of, usage, limit: u64| SharedTable { of, usage, limit: limit.min(settings.table_items_max) };
        let sessions = SessionPurpose::ALL
            .map(|it| table(it.resource_kind(), self.sessions.usage(it), it.sessions_max() as u64));
        sessions.into_iter().chain([
            table(LimitedResourceKind::Names, self.producers.name_usage(), settings.producers_max),
            table(LimitedResourceKind::Topics, self.topics.topic_usage(), settings.topics_max),
            table(LimitedResourceKind::Fences, self.fences.usage(), FENCES_MAX as u64),
            table(LimitedResourceKind::ProducerFences, self.fences.producer_usage(), settings.producers_max),
            table(LimitedResourceKind::Transactions, self.staging.usage(), STAGED_TRANSACTIONS_MAX as u64),
            table(
                LimitedResourceKind::IdempotencyKeys,
                self.idempotency_keys.usage(),
                IDEMPOTENCY_KEYS_MAX as u64,
            ),
        ])
    }

    /// Returns the effect that must precede the writes of this principal in the current entry, if any.
    #[must_use]
    pub fn build_set_principal_effect(&self, principal: &Principal) -> Option<EntryEffect> {
        (self.principals.id_of(&principal.name) != self.entry_principal)
            .then(|| EntryEffect::SetPrincipal(LoggedOp::new(SetPrincipal { name: principal.name.clone() })))
    }

    /// Returns what these effects would add to this state.
    #[must_use]
    pub fn resource_growth(&self, effects: &[EntryEffect]) -> ResourceGrowth {
        let mut growth = ResourceGrowth::default();
        let mut new_topics = BTreeSet::new();
        let mut add_batch = |growth: &mut ResourceGrowth, batch: &Batch| {
            growth.record_bytes += stored_batch::stored_bytes(batch) as u64;
            new_topics
                .extend(batch.topic().filter(|name| self.topics.get(name).is_none()).map(str::to_owned));
        };

        for effect in effects {
            match effect {
                EntryEffect::Append(append) => add_batch(&mut growth, &append.op.batch),
                EntryEffect::StageBatch(LoggedOp { op, .. }) => {
                    add_batch(&mut growth, &op.batch());
                    if op.begins.as_ref().is_some_and(|(owner, _)| self.staging.get_by_owner(owner).is_none())
                    {
                        growth.add_lasting_items(LimitedResourceKind::Transactions, 1);
                    }
                }
                EntryEffect::ChangeStaged(LoggedOp { op: ChangeStaged::Begin { .. }, .. }) => {
                    growth.add_lasting_items(LimitedResourceKind::Transactions, 1);
                }
                EntryEffect::Commit(commit) => self.add_growth_of_commit(&commit.op, &mut growth),
                EntryEffect::OpenSession(open) => {
                    growth.items.push(open.op.purpose.resource_kind());
                    growth.extends_producer = true;
                }
                EntryEffect::OpenProducer(open) if !self.producers.contains(open.leader_assignment.id) => {
                    growth.add_lasting_items(LimitedResourceKind::Names, 1);
                }
                EntryEffect::Annotate(_) => growth.extends_checkpoint = true,
                EntryEffect::Resolve(_) => growth.extends_producer = true,
                EntryEffect::ChangeTopic(change) => {
                    growth.add_lasting_items(LimitedResourceKind::Topics, self.new_topic_count(&change.op));
                }
                _ => {}
            }
        }
        growth.add_lasting_items(LimitedResourceKind::Topics, new_topics.len());
        growth
    }

    fn add_growth_of_commit(&self, commit: &Commit, growth: &mut ResourceGrowth) {
        growth.items.extend(commit.idempotency_key.map(|_| LimitedResourceKind::IdempotencyKeys));
        growth.extends_producer |= commit.first_unacked < commit.first_sequence;
        for write in &commit.key_writes {
            let KeyWrite::Put { key, version, bytes, .. } = write else { continue };
            if *version == 1 || *bytes > PROGRESS_VALUE_BYTES_MAX || !is_progress_key(key) {
                growth.key_value_bytes += key.len() as u64 + u64::from(*bytes);
                growth.extends_checkpoint |= *version == 1;
            }
        }
        growth.is_administrative = commit.key_writes.iter().all(|write| match write {
            KeyWrite::Put { key, .. } => kinds::ACL_RULE.contains(key),
            KeyWrite::Delete { .. } => true,
        }) || commit.fence_changes.iter().any(|(_, lease)| lease.is_none());

        for (scope, _) in commit.fence_changes.iter().filter(|(_, lease)| lease.is_some()) {
            let of = match scope {
                FenceScope::Producer(_) => LimitedResourceKind::ProducerFences,
                _ => LimitedResourceKind::Fences,
            };
            growth.add_lasting_items(of, usize::from(!self.fences.contains(scope)));
        }
    }

    fn new_topic_count(&self, ChangeTopic { name, change }: &ChangeTopic) -> usize {
        let is_created = matches!(change, TopicChange::Create(_) | TopicChange::CreateWithSubtopics(..));
        usize::from(is_created)
            + change.subtopic_names(name).filter(|it| self.topics.get(it).is_none()).count()
    }

    /// Checks that the shared tables have room for the new items of a principal.
    ///
    /// # Errors
    /// Returns [`Rejection::ShareExceeded`] if the principal would exceed its share of a table, and
    /// [`Rejection::TooMany`] if an administrator would exceed its limit.
    pub fn check_shared_tables(
        &self,
        principal: &Principal,
        growth: &ResourceGrowth,
    ) -> Result<(), Rejection> {
        if growth.items.is_empty() {
            return Ok(());
        }

        let owner = self.principals.id_of(&principal.name);
        for table in self.shared_tables() {
            let added = growth.items.iter().filter(|of| **of == table.of).count() as u64;
            if added == 0 {
                continue;
            }
            if self.has_share(principal) {
                check_share(&principal.name, table.usage.held_by(owner), added, &table.total())?;
                continue;
            }

            let has_reserve = table.of == LimitedResourceKind::IdempotencyKeys && growth.is_administrative;
            let reserve = if has_reserve { ADMINISTRATIVE_IDEMPOTENCY_KEYS } else { 0 };
            if table.usage.total() + added > table.limit + reserve {
                return Err(Rejection::TooMany { of: table.of, limit: table.limit });
            }
        }
        Ok(())
    }

    /// Returns whether shares apply to a principal, which they do unless it is an administrator.
    #[must_use]
    pub fn has_share(&self, principal: &Principal) -> bool {
        !self.kv.acl().is_administrator(&principal.name)
    }

    /// Returns the stored size in bytes of the retained and the staged records that a principal has written.
    #[must_use]
    pub fn record_bytes_of(&self, client: &str) -> u64 {
        let owner = self.principals.id_of(client);
        self.topics.byte_usage().held_by(owner) + self.staging.byte_usage().held_by(owner)
    }

    /// Returns the size in bytes of the keys that a principal wrote last, with their current values.
    pub(super) fn key_bytes_of(&self, client: &str) -> u64 {
        self.kv.usage().bytes.held_by(self.principals.id_of(client))
    }

    /// Returns the bytes that a principal's keys and their current and old values take on the disk.
    #[must_use]
    pub fn key_disk_bytes_of(&self, client: &str) -> u64 {
        self.kv.disk_bytes_of(self.principals.id_of(client))
    }

    /// Returns the bytes that a principal's records and keys take on the disk.
    #[must_use]
    pub fn disk_bytes_of(&self, client: &str) -> u64 {
        self.record_bytes_of(client) + self.key_disk_bytes_of(client)
    }

    /// Returns each principal that has ever written, apart from administrators.
    pub fn clients_with_shares(&self) -> impl Iterator<Item = &str> {
        self.principals.names().filter(|client| !self.kv.acl().is_administrator(client))
    }

    /// Returns an estimate of the bytes that a principal's items, keys and records take in a checkpoint.
    #[must_use]
    pub fn checkpoint_bytes_of(&self, client: &str) -> u64 {
        let owner = self.principals.id_of(client);
        let of_tables = self.shared_tables().map(|table| table.usage.held_by(owner) * table.item_bytes_max());
        of_tables.sum::<u64>()
            + self.producers.checkpoint_bytes_of(owner)
            + self.kv.usage().checkpoint_bytes.held_by(owner)
            + self.record_bytes_of(client) / RECORD_BYTES_PER_CHECKPOINT_BYTE
    }

    /// Returns each resource of which a principal holds some, with the amount.
    pub(crate) fn resources_held_by(&self, client: &str) -> Vec<(LimitedResourceKind, u64)> {
        let owner = self.principals.id_of(client);
        let items = self.shared_tables().map(|table| (table.of, table.usage.held_by(owner)));
        let records = (LimitedResourceKind::RecordBytes, self.record_bytes_of(client));
        let keys = (LimitedResourceKind::KeyBytes, self.key_bytes_of(client));
        items.chain([records, keys]).filter(|(_, held)| *held > 0).collect()
    }

    /// Returns the usage of each shared table, of each principal's share of it, and of each quota on stored bytes.
    #[must_use]
    pub fn resource_usage(&self) -> Vec<ResourceUsage> {
        let mut usage = Vec::from_iter(self.shared_tables().map(|table| table.total()));
        for SharedTable { of, usage: owners, limit } in self.shared_tables() {
            usage.extend(owners.iter().map(|(owner, count)| {
                let client = self.principals.name_of(owner);
                let share = principal_share(limit, owners.total() - count);
                let limit = if self.kv.acl().is_administrator(client) { limit } else { share };
                ResourceUsage { of, client: Some(client.to_owned()), count, limit }
            }));
        }
        usage.extend(self.quota_usage());
        usage
    }
}

impl ResourceGrowth {
    fn add_lasting_items(&mut self, of: LimitedResourceKind, count: usize) {
        self.items.extend(std::iter::repeat_n(of, count));
        self.extends_checkpoint |= count > 0;
    }

    /// Returns whether the request opens a session.
    pub(super) fn opens_session(&self) -> bool {
        SessionPurpose::ALL.iter().any(|purpose| self.items.contains(&purpose.resource_kind()))
    }
}
