//! The producer table: the epoch and next sequence number of each producer, and the outcome of its earlier ones.
//!
//! The producer table prevents the following causes of duplicates in other logs:
//!
//! * *Producer state expires.* Other logs evict a producer after some time or when there are too many, so a late retry
//!   looks new. Here a name is deleted only on request, and its id is never reused, so a late retry is rejected. A
//!   retired name stays in the table, closed.
//! * *The sequence restarts.* If a new incarnation counts from 0 again, a late retry of the old one can hit a free
//!   sequence number. Here the sequence continues across epochs, so each (name, sequence number) is written at most
//!   once.
//! * *Two copies in flight pass the same check.* Here the leader checks against its speculative head state, which
//!   includes every effect that it has proposed. Every broker checks again when it applies the entry.
//! * *A restart loses the state.* Here the table is in every checkpoint (`checkpoint.rs`), and a broker replays all
//!   later entries before it evaluates anything.
//!
//! `producer_state.rs` evaluates the requests of a single producer, and `producer_store.rs` holds them.

use std::borrow::Cow;

use bytes::Bytes;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    self as wire, BatchLocation, Epoch, Instance, Offset, OffsetSpan, ProducerId, Rejection, RetireResponse,
    Sequence, TopicRecordCounts, batch::Batch, encoding::encoded_size,
};
use serde::{Deserialize, Serialize};

pub use super::producer_state::{AppendDedupResult, TxnDedupResult};
use super::{
    dedup_window::WriteKind,
    producer_index::{FullChain, ProducerIndex},
    producer_state::ProducerEntry,
    producer_store::{ProducerStore, ProducerStoreCheckpoint},
};
use crate::{
    cluster::ownership::{Ownership, PrincipalId, UsageByOwner},
    keys::evaluated_txn::Commit,
    pagination::take_page,
    shared_block::CheckpointBlocks,
    staging::table::Run,
    state_hash::StateHash,
    state_machine::StateMachine,
};

/// The table of all producers and sessions. A clone is O(1), through structural sharing.
///
/// Invariants:
/// 1. No id is above the id counter.
/// 2. `state_hash` is the sum of the hashes of all producers, `byte_usage` that of their sizes, and `name_usage` counts
///    the named ones.
#[derive(Clone, Debug, Default)]
pub struct ProducerTable {
    store: ProducerStore,
    batch_index: ProducerIndex,
    name_usage: UsageByOwner,
    byte_usage: UsageByOwner,
    state_hash: StateHash,
}

/// The table as it is stored in a checkpoint, where the blocks of the store follow.
pub(crate) type ProducerTableCheckpoint = (ProducerStoreCheckpoint, Vec<FullChain>);

/// The result of evaluating a request to open a producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpenProducerDecision {
    /// The name is new. It gets the first epoch, and an id that the caller allocates.
    Create,
    /// The name keeps this id and gets this new epoch.
    BumpEpoch(ProducerId, Epoch),
    /// The same instance has already opened the name. Nothing changes.
    AlreadyOpen(wire::ProducerInfo),
}

/// The id and epoch that the leader assigns when a producer is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedProducerEpoch {
    /// The id that represents the producer's name.
    pub id: ProducerId,
    /// The new epoch.
    pub epoch: Epoch,
}

impl ProducerTable {
    /// Evaluates a request by `instance` to open the producer `name`.
    ///
    /// # Errors
    /// Returns [`Rejection::Retired`] if the producer is retired, and [`Rejection::Fenced`] if its epoch is not
    /// `expected`.
    pub fn evaluate_open(
        &self,
        name: &str,
        instance: Instance,
        expected: Epoch,
    ) -> Result<OpenProducerDecision, Rejection> {
        let Some((id, producer)) = self.get_by_name(name) else {
            return if expected == Epoch(0) {
                Ok(OpenProducerDecision::Create)
            } else {
                Err(Rejection::Fenced { by: Epoch(0), at: Offset(0), next: Sequence(0) })
            };
        };

        producer.check_not_retired()?;
        if producer.instance == instance {
            return Ok(OpenProducerDecision::AlreadyOpen(producer.describe(id)));
        }

        producer.check_epoch(expected)?;
        inject_bug!(EpochReused, return Ok(OpenProducerDecision::BumpEpoch(id, producer.epoch)));
        Ok(OpenProducerDecision::BumpEpoch(id, producer.epoch.plus(1)))
    }

    pub(crate) fn get_by_name(&self, name: &str) -> Option<(ProducerId, Cow<'_, ProducerEntry>)> {
        let id = self.store.id_by_name(name)?;
        Some((id, self.store.get(id)?))
    }

    /// Classifies a batch as new or as a duplicate.
    ///
    /// `id_counter` is the highest id allocated so far. An id at or below it that is not in the table belonged to a
    /// session that has ended.
    ///
    /// # Errors
    /// - [`Rejection::UnknownProducer`], [`Rejection::SessionExpired`] or [`Rejection::Retired`] if the producer cannot
    ///   write.
    /// - [`Rejection::Fenced`] if the batch has an old epoch and is not a duplicate.
    /// - [`Rejection::Aborted`] if one of its sequence numbers is aborted.
    /// - [`Rejection::SequenceGap`] or [`Rejection::PartlyCommitted`] if it skips sequence numbers, or only some of
    ///   them are written.
    /// - [`Rejection::SequenceReused`] if its sequence numbers were written with different content.
    /// - [`Rejection::AlreadyCommitted`] if they are written, but too old to be compared.
    /// - [`Rejection::SequenceInDoubt`] if one of them is staged, or its outcome is no longer known.
    pub fn evaluate_append(&self, batch: &Batch, id_counter: u64) -> Result<AppendDedupResult, Rejection> {
        self.get(batch.producer(), id_counter)?.evaluate_append(batch)
    }

    /// Returns whether `first` is the producer's next sequence number and `epoch` is its current epoch.
    pub(crate) fn is_next_sequence(&self, id: ProducerId, epoch: Epoch, first: Sequence) -> bool {
        let is_expected =
            |producer: &ProducerEntry| (producer.epoch, producer.next_sequence) == (epoch, first);
        self.store.get(id).is_some_and(|producer| !producer.is_retired && is_expected(&producer))
    }

    /// Returns the description of the producer with this name, if it exists.
    #[must_use]
    pub fn describe(&self, name: &str) -> Option<wire::ProducerInfo> {
        self.describe_by_id(self.store.id_by_name(name)?)
    }

    /// Returns one page of at most `limit` producers in name order, starting at the name `from`.
    #[must_use]
    pub fn list(&self, from: &str, limit: u32) -> wire::ProducerPage {
        let all = self.store.named_producer_ids(from).filter_map(|id| self.describe_by_id(id));
        let (producers, next) = take_page(all, limit, encoded_size);
        wire::ProducerPage { producers, next: next.map(|next| next.name) }
    }

    /// Iterates over the named producers in name order, starting at the name `from`.
    pub(crate) fn iter_named_from(
        &self,
        from: &str,
    ) -> impl Iterator<Item = (ProducerId, Cow<'_, ProducerEntry>)> {
        self.store.named_producer_ids(from).filter_map(|id| Some((id, self.store.get(id)?)))
    }

    /// Returns the number of names, including retired ones.
    pub(crate) fn name_usage(&self) -> &UsageByOwner {
        &self.name_usage
    }

    /// Returns the estimated size of all producers and sessions in a checkpoint, in bytes.
    #[must_use]
    pub fn checkpoint_bytes(&self) -> u64 {
        self.byte_usage.total()
    }

    /// Returns the same size for those of one owner.
    pub(crate) fn checkpoint_bytes_of(&self, owner: PrincipalId) -> u64 {
        self.byte_usage.held_by(owner)
    }

    /// Returns the description of the named producer or session with this id, if it exists.
    #[must_use]
    pub fn describe_by_id(&self, id: ProducerId) -> Option<wire::ProducerInfo> {
        Some(self.store.get(id)?.describe(id))
    }

    /// Returns the name of the producer with this id, or `None` for a session or an unknown id.
    #[must_use]
    pub fn name(&self, id: ProducerId) -> Option<&str> {
        self.store.name(id).filter(|name| !name.is_empty())
    }

    /// Returns whether a named producer or a session has this id.
    pub(crate) fn contains(&self, id: ProducerId) -> bool {
        self.store.name(id).is_some()
    }

    /// Returns the name by which filters select a producer. That of a session is `#` and its id.
    #[must_use]
    pub fn filter_name(&self, id: ProducerId) -> Cow<'_, str> {
        self.name(id).map_or_else(|| format!("#{id}").into(), Cow::Borrowed)
    }

    /// Returns the number of names in the table, including retired ones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.store.named_producer_count()
    }

    /// Returns whether the table has no names.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the location of a named producer's newest batch.
    pub(crate) fn last_batch_location(&self, id: ProducerId) -> Option<BatchLocation> {
        Some(self.store.get(id)?.newest_batch_chain?.last_location)
    }

    /// Returns the last batch of the producer's first chain that may have a record at or after the offset `from`, and
    /// the offset at which its next chain starts, if there is one. Returns `None` if the name has no records.
    #[must_use]
    pub fn first_chain_from(&self, name: &str, from: Offset) -> Option<(BatchLocation, Option<Offset>)> {
        let id = self.store.id_by_name(name)?;
        match self.batch_index.first_chain_from(id, from) {
            Some((_, until, last)) => Some((last, Some(until))),
            None => Some((self.last_batch_location(id)?, None)),
        }
    }

    /// Returns how many records the producer with this name has committed to each topic.
    #[must_use]
    pub fn record_counts(&self, name: &str) -> TopicRecordCounts {
        self.get_by_name(name).map(|(_, producer)| producer.record_counts.clone()).unwrap_or_default()
    }

    /// See [`ProducerIndex::remove_trimmed`].
    pub(crate) fn remove_trimmed_chains(&mut self, first: Offset) {
        self.batch_index.remove_trimmed(first);
    }

    /// Returns the hash of all producers and of their index.
    pub(crate) fn state_hash(&self) -> StateHash {
        StateHash::of_numbers([self.state_hash.0, self.batch_index.state_hash().0])
    }

    /// Returns the table's metadata and blocks for a checkpoint.
    pub(crate) fn to_checkpoint(&self) -> (ProducerTableCheckpoint, Vec<Bytes>) {
        let (store, blocks) = self.store.to_checkpoint();
        ((store, self.batch_index.to_checkpoint()), blocks)
    }

    /// Restores the table from a checkpoint. Returns `None` if it is malformed.
    pub(crate) fn from_checkpoint(
        (checkpoint, chains): ProducerTableCheckpoint,
        blocks: CheckpointBlocks,
    ) -> Option<Self> {
        let store = ProducerStore::from_checkpoint(checkpoint, blocks)?;
        let (name_usage, byte_usage, state_hash) = count_and_hash(&store);
        Some(Self {
            store,
            batch_index: ProducerIndex::from_checkpoint(chains),
            name_usage,
            byte_usage,
            state_hash,
        })
    }

    pub(crate) fn apply_open(
        &mut self,
        name: &str,
        instance: Instance,
        granted: AssignedProducerEpoch,
        principal: PrincipalId,
        end: Offset,
    ) {
        let AssignedProducerEpoch { id, epoch } = granted;
        if self.store.name(id).is_none() {
            let mut producer = ProducerEntry::new(name.into(), end);
            producer.ownership = Ownership::new(principal);
            self.name_usage.add(principal, 1);
            self.add(id, producer);
        }
        self.update_producer(id, |producer| {
            producer.ownership = producer.ownership.used_by(principal);
            producer.apply_open(instance, epoch, end);
        });
    }

    /// Adds a session: an anonymous producer in its first and only epoch.
    pub(crate) fn apply_open_session(
        &mut self,
        id: ProducerId,
        instance: Instance,
        owner: PrincipalId,
        end: Offset,
    ) {
        let mut producer = ProducerEntry::new("".into(), end);
        producer.ownership = Ownership::new(owner);
        producer.apply_open(instance, Epoch(1), end);
        self.add(id, producer);
    }

    /// Deletes a named producer, or a session that has ended. Later requests with its id get `SessionExpired`, because
    /// the id is not above the id counter.
    pub(crate) fn apply_delete(&mut self, id: ProducerId) {
        if let Some(producer) = self.store.remove(id) {
            self.name_usage.subtract(producer.ownership.owner, (!producer.name.is_empty()).into());
            self.byte_usage.subtract(producer.ownership.owner, producer.checkpoint_bytes());
            self.state_hash -= producer.state_hash(id);
        }
    }

    pub(crate) fn apply_append(
        &mut self,
        batch: &Batch,
        span: OffsetSpan,
        first_unacked: Sequence,
        run: Run,
        chain_bytes_max: u32,
    ) {
        let full = self.update_producer(batch.producer(), |producer| {
            producer.apply_batch(batch, WriteKind::Append, span, first_unacked);
            producer.add_committed_run(batch.topic(), run, chain_bytes_max)
        });
        if let Some(full) = full {
            self.batch_index.insert((batch.producer(), span.offset, full));
        }
    }

    /// Adds committed staged batches, which start at `offset`, to the index of their producer.
    pub(crate) fn apply_placement(
        &mut self,
        id: ProducerId,
        topic: Option<&str>,
        offset: Offset,
        run: Run,
        chain_bytes_max: u32,
    ) {
        if let Some(full) =
            self.update_producer(id, |producer| producer.add_committed_run(topic, run, chain_bytes_max))
        {
            self.batch_index.insert((id, offset, full));
        }
    }

    pub(crate) fn apply_commit(&mut self, commit: &Commit, offset: Offset) {
        self.update_producer(commit.producer, |producer| producer.apply_commit(commit, offset));
    }

    /// Aborts the sequence numbers in `first..end`.
    pub(crate) fn apply_abort(&mut self, id: ProducerId, first: Sequence, end: Sequence) {
        self.update_producer(id, |producer| producer.apply_abort(first, end));
    }

    /// Retires a producer permanently. Returns its final next sequence number.
    pub(crate) fn apply_retire(&mut self, id: ProducerId) -> RetireResponse {
        self.update_producer(id, |producer| {
            producer.apply_retire();
            RetireResponse { next: producer.next_sequence }
        })
    }

    fn add(&mut self, id: ProducerId, producer: ProducerEntry) {
        self.byte_usage.add(producer.ownership.owner, producer.checkpoint_bytes());
        self.state_hash += producer.state_hash(id);
        self.store.insert(id, producer);
    }

    /// Applies `change` to a producer, and updates the hash and the size.
    pub(crate) fn update_producer<T>(
        &mut self,
        id: ProducerId,
        change: impl FnOnce(&mut ProducerEntry) -> T,
    ) -> T {
        let changed = self.store.update(id, |producer| {
            self.state_hash -= producer.state_hash(id);
            let bytes_before = producer.checkpoint_bytes();
            let changed = change(producer);
            self.byte_usage.replace(producer.ownership.owner, bytes_before, producer.checkpoint_bytes());
            self.state_hash += producer.state_hash(id);
            changed
        });
        changed.expect("an effect is applied only after it was evaluated")
    }

    /// Returns the producer with this id.
    ///
    /// # Errors
    /// Returns [`Rejection::SessionExpired`] if the id was granted earlier, and [`Rejection::UnknownProducer`]
    /// otherwise.
    pub(crate) fn get(&self, id: ProducerId, id_counter: u64) -> Result<Cow<'_, ProducerEntry>, Rejection> {
        self.store.get(id).ok_or_else(|| self.unknown_producer_error(id, id_counter))
    }

    /// Returns the rejection for an id that is not in the table. An id that was granted earlier belonged to a session
    /// that has ended.
    pub(crate) fn unknown_producer_error(&self, id: ProducerId, id_counter: u64) -> Rejection {
        let was_granted = id.0 != 0 && id.0 <= id_counter && self.store.name(id).is_none();
        if was_granted { Rejection::SessionExpired } else { Rejection::UnknownProducer }
    }

    /// Checks each producer, asserts that the anonymous ones are the sessions of `state`, and recomputes the hash.
    pub(crate) fn check_invariants(&self, state: &StateMachine) {
        self.store.check_invariants();
        self.batch_index.check_invariants();

        let mut session_count = 0;
        for (id, producer) in self.store.iter() {
            producer.check_invariants(&state.staging);
            assert!(state.was_id_assigned(id), "producer {id} is above the id counter");
            assert_eq!(producer.name.is_empty(), state.sessions.is_alive(id), "whether {id} is a session");
            session_count += usize::from(producer.name.is_empty());
        }
        assert_eq!(state.sessions.len(), session_count, "each session has a producer");

        let (name_usage, byte_usage, state_hash) = count_and_hash(&self.store);
        assert_eq!(self.byte_usage, byte_usage, "the sizes of the producers");
        assert_eq!(self.name_usage, name_usage, "the owners of the producer names");
        assert_eq!(self.state_hash, state_hash, "the hash of the producers");
    }
}

/// Returns the number of names and the size of the producers of each owner, and the sum of the hashes of all producers.
fn count_and_hash(store: &ProducerStore) -> (UsageByOwner, UsageByOwner, StateHash) {
    let mut byte_usage = UsageByOwner::default();
    let mut name_usage = UsageByOwner::default();
    let mut state_hash = StateHash::default();
    for (id, producer) in store.iter() {
        name_usage.add(producer.ownership.owner, (!producer.name.is_empty()).into());
        byte_usage.add(producer.ownership.owner, producer.checkpoint_bytes());
        state_hash += producer.state_hash(id);
    }
    (name_usage, byte_usage, state_hash)
}
