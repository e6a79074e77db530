//! The state machine that a broker builds by applying the log. `ops/` defines what each operation does to it.
//!
//! Every operation is checked twice:
//!
//! 1. At *admission*, the leader evaluates a client's request against its speculative head state, with all policy:
//!    limits, permissions, "in use". The resulting effect goes into the log with its assignment: the values that the
//!    leader assigned, such as an offset or an id.
//! 2. At *apply*, every broker verifies only the assignment and the structural invariants. The leader may have run
//!    another version with another policy.
//!
//! If that verification fails, the broker's state has diverged from the leader's, and it stops before it sends any
//! response.

use std::{borrow::Cow, ops::Range, sync::Arc};

use sequor_protocol::{
    AppendResponse, GroupLag, KeyRange, Offset, OffsetSpan, OpenSessionRequest, ProducerId, Rejection,
    Response, Revision, Sequence, SequenceOutcome, Token, TopicError, UNNAMED_TOPIC,
    batch::Batch,
    stored::{KeyKind, StoredValue},
};
use sequor_wal::Index;
use thiserror::Error;

pub use super::ops::{EntryEffect, EvaluationResult, Operation};
use super::state_hash::StateHash;
use crate::{
    append::{
        consumer_group_lag::ConsumerGroupTable,
        producer_state::ProducerEntry,
        producer_table::{AppendDedupResult, ProducerTable},
    },
    cluster::{
        initial_state::InitialClusterConfig,
        members::ClusterMembership,
        ownership::{PrincipalId, PrincipalTable},
    },
    keys::{
        evaluated_txn::Commit,
        fences::{FenceTable, next_fencing_token},
        kv::{KvView, version_encoding::StoredValueRef},
    },
    leases::{
        sessions::SessionTable,
        txn_deduplication::{CommittedTxn, IdempotencyKeys},
    },
    ops::WindowStart,
    staging::table::StagingTable,
    topics::{topic::Topic, topic_table::TopicTable},
};

/// For how many milliseconds after a trim by a client the brokers write checkpoints without throttling them.
const URGENT_RECLAIM_MS: u64 = 300_000;

/// The replicated state after an entry of the log: producers, topics, sessions, keys, fences, groups and members. A
/// clone is O(1).
///
/// Invariants:
/// 1. `end_offset` is the number of records in all applied entries, because offsets have no gaps.
/// 2. `id_counter` never decreases. Each new producer or session id is allocated by incrementing it.
/// 3. `log_time_ms` is that of the last applied entry, and never decreases.
/// 4. The anonymous producers are exactly those in `sessions`.
/// 5. `principals` has the owner of each item.
/// 6. `trim_target`, the offset of `window_start` and `end_offset` ascend in this order, and never decrease.
#[derive(Clone, Debug)]
pub struct StateMachine {
    /// The initial members, and the settings that all brokers share.
    pub(crate) initial_config: Arc<InitialClusterConfig>,
    pub(crate) initial_config_hash: StateHash,
    pub(crate) members: Arc<ClusterMembership>,
    pub(crate) members_hash: StateHash,
    /// Feature level of the cluster, which every broker supports.
    pub(crate) feature_level: u16,
    pub(crate) log_time_ms: u64,
    pub(crate) window_start: WindowStart,
    pub(crate) end_offset: Offset,
    /// The log offset before which the records without a topic are to be deleted.
    pub(crate) trim_target: Offset,
    pub(crate) id_counter: Token,
    pub(crate) producers: ProducerTable,
    pub(crate) topics: TopicTable,
    pub(crate) staging: StagingTable,
    pub(crate) sessions: SessionTable,
    pub(crate) kv: KvView,
    pub(crate) fences: FenceTable,
    pub(crate) groups: ConsumerGroupTable,
    pub(crate) idempotency_keys: IdempotencyKeys,
    pub(crate) principals: PrincipalTable,
    /// The principal whose write is being applied. It is not in a checkpoint, because each entry resets it.
    pub(crate) entry_principal: PrincipalId,
    /// Raft index of the last trim or value rewrite, which made old segments deletable. 0 if that entry is in the
    /// checkpoint that this broker started from.
    pub(crate) last_reclaim_index: Index,
    /// Raft index of the last entry that aborted staged records. It is not in a checkpoint either.
    pub(crate) last_abort_index: Index,
    /// Until this log time, a client may be waiting for the disk space of a trim.
    pub(crate) urgent_reclaim_deadline_ms: u64,
    /// Raft index of the entry that is being applied, or was applied last.
    pub(crate) entry_index: Index,
    /// The wall-clock time of that entry, in milliseconds since the Unix epoch. It is only recorded, never compared.
    pub(crate) entry_wall_ms: u64,
}

/// The state of this broker has diverged from the leader's: a committed operation does not fit it.
#[derive(Debug, Error)]
#[error(
    "this broker's state has diverged from the leader's: with the end offset {end_offset} and the revision \
     {revision}, it does not permit the entry's {logged_effect:?}"
)]
pub struct DivergenceError {
    /// The effect that the leader wrote to the log.
    pub logged_effect: Box<EntryEffect>,
    end_offset: Offset,
    revision: Revision,
}

impl StateMachine {
    /// Creates the state before the first entry of a cluster.
    #[must_use]
    pub fn new(initial_config: &InitialClusterConfig) -> Self {
        let members = ClusterMembership::initial(initial_config);
        Self {
            initial_config_hash: StateHash::of_numbers([
                StateHash::of_value(&initial_config.members()).0,
                initial_config.settings().producers_max,
                initial_config.settings().topics_max,
                initial_config.settings().table_items_max,
                initial_config.settings().batch_chain_bytes_max.into(),
            ]),
            feature_level: initial_config.settings().feature_level,
            initial_config: Arc::new(initial_config.clone()),
            members_hash: members.state_hash(),
            members: Arc::new(members),
            log_time_ms: 0,
            window_start: WindowStart::INITIAL,
            end_offset: Offset(0),
            trim_target: Offset(0),
            topics: TopicTable::new(initial_config.settings().default_retention),
            staging: StagingTable::default(),
            entry_wall_ms: 0,
            id_counter: Token(0),
            producers: ProducerTable::default(),
            sessions: SessionTable::default(),
            kv: KvView::default(),
            fences: FenceTable::default(),
            groups: ConsumerGroupTable::default(),
            idempotency_keys: IdempotencyKeys::default(),
            principals: PrincipalTable::default(),
            entry_principal: PrincipalId::ADMINISTRATOR,
            last_reclaim_index: 0,
            last_abort_index: 0,
            urgent_reclaim_deadline_ms: 0,
            entry_index: 0,
        }
    }

    /// Returns the initial members and settings of the cluster.
    #[must_use]
    pub fn initial_config(&self) -> &InitialClusterConfig {
        &self.initial_config
    }

    /// Returns the members of the cluster, in ascending order of id.
    #[must_use]
    pub fn members(&self) -> &Arc<ClusterMembership> {
        &self.members
    }

    pub(crate) fn set_members(&mut self, members: ClusterMembership) {
        self.members_hash = members.state_hash();
        self.members = Arc::new(members);
    }

    /// Returns the feature level of the cluster, which every broker supports.
    #[must_use]
    pub fn feature_level(&self) -> u16 {
        self.feature_level
    }

    /// Returns the log time of the last applied entry, in milliseconds.
    #[must_use]
    pub fn log_time_ms(&self) -> u64 {
        self.log_time_ms
    }

    /// Starts applying the entry at `index`, and advances the log time. Returns `false` if `log_time_ms` is earlier
    /// than the log time of the previous entry.
    #[must_use]
    pub fn begin_entry(&mut self, index: Index, log_time_ms: u64, wall_ms: u64) -> bool {
        let follows = log_time_ms >= self.log_time_ms;
        self.log_time_ms = self.log_time_ms.max(log_time_ms);
        self.entry_index = index;
        self.entry_wall_ms = wall_ms;
        self.entry_principal = PrincipalId::ADMINISTRATOR;
        self.producers.remove_trimmed_chains(self.window_start.offset);
        self.kv.compact_expired_versions(self.log_time_ms);
        self.idempotency_keys.remove_expired(self.log_time_ms);
        follows
    }

    /// Returns the offset of the first record that any topic retains. Later ones may be removed.
    #[must_use]
    pub fn first_offset(&self) -> Offset {
        self.topics.first_log_offset().unwrap_or(self.end_offset)
    }

    /// Returns the point from which the log has all records in their original entries, whether retained or not.
    #[must_use]
    pub fn window_start(&self) -> WindowStart {
        self.window_start
    }

    /// Returns the end offset: the offset that the next record will get.
    #[must_use]
    pub fn end_offset(&self) -> Offset {
        self.end_offset
    }

    /// Returns the wall-clock time of the entry that is being applied, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn entry_wall_ms(&self) -> u64 {
        self.entry_wall_ms
    }

    /// Returns the log offset before which the records without a topic are to be deleted.
    #[must_use]
    pub fn trim_target(&self) -> Offset {
        self.trim_target
    }

    /// Returns the log offset up to which the leader has reached the [target](StateMachine::trim_target).
    #[must_use]
    pub fn trim_progress(&self) -> Offset {
        let oldest = self.topics.get(UNNAMED_TOPIC).and_then(Topic::oldest_extent);
        oldest.map_or(self.trim_target, |oldest| oldest.first_log_offset.min(self.trim_target))
    }

    /// Returns the readable offsets of a topic, or of the log.
    #[must_use]
    pub fn readable_offsets(&self, topic: Option<&str>) -> Range<Offset> {
        topic.map_or_else(|| self.first_offset()..self.end_offset, |name| self.topics.readable_offsets(name))
    }

    /// Returns the rejection for an offset that is outside [`StateMachine::readable_offsets`].
    #[must_use]
    pub fn out_of_range_rejection(&self, topic: Option<&str>, requested: Offset) -> Rejection {
        let Range { start: first, end } = self.readable_offsets(topic);
        match topic {
            Some(name) if self.topics.get(name).is_none() => TopicError::NotFound.into_rejection(name),
            _ => Rejection::OffsetOutOfRange { requested, first, end, topic: topic.map(str::to_owned) },
        }
    }

    /// Returns the topics.
    #[must_use]
    pub fn topics(&self) -> &TopicTable {
        &self.topics
    }

    /// Returns the staged transactions.
    #[must_use]
    pub fn staging(&self) -> &StagingTable {
        &self.staging
    }

    /// Clears the producer table. Only an injected bug calls this.
    #[cfg(sequor_bugs)]
    pub fn clear_producers(&mut self) {
        self.producers = ProducerTable::default();
    }

    /// Returns the producer table.
    #[must_use]
    pub fn producers(&self) -> &ProducerTable {
        &self.producers
    }

    /// Returns the producer or session with this id, or a rejection if it is unknown or has expired.
    pub(crate) fn producer(&self, id: ProducerId) -> Result<Cow<'_, ProducerEntry>, Rejection> {
        self.producers.get(id, self.id_counter.0)
    }

    /// Returns the key-value view.
    #[must_use]
    pub fn kv(&self) -> &KvView {
        &self.kv
    }

    /// Installs the key-value view that the leader computed at admission. Call this after
    /// [`StateMachine::apply_except_keys`].
    pub fn set_kv_view(&mut self, keys: KvView) {
        self.kv = keys;
    }

    /// Sets the revision of the key-value view and drops its history. Only a restore or an import does that.
    pub fn set_initial_revision(&mut self, revision: Revision) {
        self.kv.set_initial_revision(revision);
    }

    /// Returns the Raft index of the entry that is being applied, or was applied last.
    #[must_use]
    pub fn entry_index(&self) -> Index {
        self.entry_index
    }

    /// Returns the Raft index of the last trim or value rewrite, which made old segments deletable.
    #[must_use]
    pub fn last_reclaim_index(&self) -> Index {
        self.last_reclaim_index
    }

    /// Returns the Raft index of the last entry that aborted staged records.
    #[must_use]
    pub fn last_abort_index(&self) -> Index {
        self.last_abort_index
    }

    /// Returns whether a recent trim asked for its disk space to be reclaimed immediately.
    #[must_use]
    pub fn is_reclaim_urgent(&self) -> bool {
        self.log_time_ms < self.urgent_reclaim_deadline_ms
    }

    /// Asks all brokers to free the disk space that they can, immediately.
    pub(crate) fn request_urgent_reclaim(&mut self) {
        self.last_reclaim_index = self.entry_index;
        self.urgent_reclaim_deadline_ms = self.log_time_ms.saturating_add(URGENT_RECLAIM_MS);
    }

    /// Returns the first `limit` keys of a kind with their values. Omits values that are not in memory or not a `T`.
    pub fn decode_inline_values<T: StoredValue>(
        &self,
        kind: KeyKind,
        limit: usize,
    ) -> impl Iterator<Item = (bytes::Bytes, T)> {
        self.kv.iter_live_of_kind(kind).take(limit).filter_map(|(key, version)| {
            let StoredValueRef::Inline(value) = version.value else { return None };
            Some((key, T::from_bytes(value).ok()?))
        })
    }

    /// Returns the live sessions.
    #[must_use]
    pub fn sessions(&self) -> &SessionTable {
        &self.sessions
    }

    /// Returns the lag at `log_time_ms` of each consumer group whose state key is in `keys`.
    pub fn group_lags(&self, keys: &KeyRange, log_time_ms: u64) -> impl Iterator<Item = GroupLag> {
        self.groups.lags(keys, self, log_time_ms)
    }

    /// Returns the outcome of one sequence number of a producer.
    ///
    /// # Errors
    /// Returns [`Rejection::UnknownProducer`] or [`Rejection::SessionExpired`] if the producer does not exist, and
    /// [`Rejection::Retired`] if it is retired.
    pub fn sequence_outcome(&self, id: ProducerId, sequence: Sequence) -> Result<SequenceOutcome, Rejection> {
        self.producer(id)?.sequence_outcome(sequence)
    }

    /// Evaluates `operation` against this state without changing it. A transaction that needs to read values from the
    /// log is rejected.
    #[must_use]
    pub fn evaluate(&self, operation: &Operation) -> EvaluationResult {
        operation.evaluate(self, &())
    }

    /// Checks the epoch and sequence numbers of a batch against the producer table, to classify it as new or as a
    /// duplicate.
    ///
    /// # Errors
    /// Returns a rejection in the same cases as [`ProducerTable::evaluate_append`].
    pub fn evaluate_append(&self, batch: &Batch) -> Result<AppendDedupResult, Rejection> {
        self.producers.evaluate_append(batch, self.id_counter.0)
    }

    /// Returns whether `batch` is a re-batched retry that can no longer be compared with the original records, because
    /// the first of them precedes the window.
    pub fn is_original_batch_trimmed(&self, batch: &Batch) -> bool {
        match self.evaluate_append(batch) {
            Ok(AppendDedupResult::Rebatched { spans }) => spans[0].offset < self.window_start.offset,
            _ => false,
        }
    }

    /// Returns the untracked sessions that have expired by this log time, the longest overdue first.
    pub fn expired_sessions(&self, log_time_ms: u64) -> impl Iterator<Item = ProducerId> {
        self.sessions.expired_ids(log_time_ms)
    }

    /// Ends a session and deletes its state. Its id is still recognised as expired, because it is at or below the id
    /// counter but not in the producer table.
    pub(crate) fn end_session(&mut self, id: ProducerId) {
        self.sessions.apply_expiry(id);
        self.producers.apply_delete(id);
        self.abort_transaction_of(id);
    }

    /// Returns the id that the next new producer or session gets.
    pub(crate) fn next_producer_id(&self) -> ProducerId {
        ProducerId(self.id_counter.plus(1).0)
    }

    /// Returns whether a producer or session ever had this id. Always true for ids that clients can choose, because
    /// their use is not tracked.
    pub(crate) fn was_id_assigned(&self, id: ProducerId) -> bool {
        id.0 != 0 && id.0 <= self.id_counter.0 || OpenSessionRequest::CLIENT_CHOSEN_IDS.contains(&id)
    }

    /// Applies everything that a transaction does, except its writes to keys.
    pub(crate) fn apply_commit_except_keys(&mut self, commit: &Commit) {
        match commit.idempotency_key {
            Some(once) => {
                let recorded = CommittedTxn {
                    request_digest: commit.request_digest,
                    outcome: commit.outcome(),
                    end_offset: self.end_offset,
                    owner: self.entry_principal,
                };
                self.idempotency_keys.insert(once, recorded);
            }
            None if commit.is_internal() => {}
            None => self.producers.apply_commit(commit, self.end_offset),
        }

        let end_of = |topic: Option<&str>| {
            topic.map_or(self.end_offset, |name| self.topics.readable_offsets(name).end)
        };
        self.groups.apply_commit(commit, end_of, self.topics.removals().upper_bound().end, self.log_time_ms);
        let token = next_fencing_token(commit.base_revision);
        for (scope, lease) in &commit.fence_changes {
            match lease {
                Some(lease) => self.fences.set(scope, *lease, token, self.entry_principal),
                None => self.fences.remove(scope),
            }
        }
    }

    /// Builds the response to an append. `start` is the first contiguous offset range of the records, and `rest` holds
    /// any further ranges.
    pub fn build_append_response(
        &self,
        start: OffsetSpan,
        duplicate: bool,
        rest: Vec<OffsetSpan>,
    ) -> AppendResponse {
        let OffsetSpan { offset: first, topic_offset, count, epoch } = start;
        let count = count + rest.iter().map(|span| span.count).sum::<u32>();
        AppendResponse { first, topic_offset, count, epoch, duplicate, end: self.end_offset, rest }
    }

    /// Applies an effect that [`StateMachine::evaluate`] has just returned for this state, without evaluating it again.
    /// Returns the response for the client.
    pub fn apply_unchecked(&mut self, effect: &EntryEffect) -> Response {
        effect.apply(self)
    }

    /// Applies a committed effect, after verifying its assignment and the structural invariants. Returns the response
    /// for the client.
    ///
    /// # Errors
    /// Returns [`DivergenceError`] if the effect does not fit this state. The broker must stop.
    pub fn apply(&mut self, effect: &EntryEffect) -> Result<Response, DivergenceError> {
        if !effect.is_applicable(self) {
            return Err(DivergenceError {
                logged_effect: Box::new(effect.clone()),
                end_offset: self.end_offset(),
                revision: self.kv.revision(),
            });
        }
        Ok(self.apply_unchecked(effect))
    }

    /// Applies an effect to everything except the keys. The leader has already computed the new keys at admission, and
    /// installs them itself.
    ///
    /// # Errors
    /// Returns [`DivergenceError`] if the effect does not fit this state. The broker must stop.
    pub fn apply_except_keys(&mut self, effect: &EntryEffect) -> Result<(), DivergenceError> {
        match effect {
            EntryEffect::Commit(done) => self.apply_commit_except_keys(&done.op),
            EntryEffect::EndSession(done) => self.end_session(done.op.session),
            EntryEffect::RelocateValues(done) => done.op.request_segment_reclaim(self),
            EntryEffect::Retain(_) | EntryEffect::RelocateChanges(_) => {}
            other => _ = self.apply(other)?,
        }
        Ok(())
    }
}
