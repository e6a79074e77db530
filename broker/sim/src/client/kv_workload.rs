//! The key-value workload of a simulated client. It compares, writes, reads and watches keys in a separate session.
//!
//! All clients share a few keys, so that their changes conflict. Every request and every response is recorded in the
//! history.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use rand_chacha::ChaCha8Rng;
use sequor_broker::core::time::MonotonicTime;
use sequor_client::core::{
    BatchOutcome, CallId, ClientCoreEvent, LocalProducerId, LocalSubscriptionId, ProducerOptions,
    TargetBroker, Transaction,
};
use sequor_protocol::{
    FenceScope, KeyChange, KeyRange, Offset, OpResult, ProducerId, RangeQuery, RangeRequest, RangeResult,
    Response, RetainRequest, Revision, Sequence, Token, TransactionResult, TrimRequest, WatchBatch,
    WatchQuery,
};

use super::{
    super::random::{chance_per_mille, random_in_range},
    NEVER, REOPEN_DELAY_US, SimClient, TIMEOUT_US, TTL_US,
    history_recorder::HistoryRecorder,
    record_content,
    txn_generator::{LockState, SOMETIMES_FENCED_KEY, TxnPlan},
};
use crate::{
    checks::invariants::InvariantViolation,
    consistency_check::{
        FENCED_KEY, HistoryEvent, KEYS_PREFIX, KvHistoryEvent, KvHistoryRequest, OffsetRange,
        anonymous_producer_name, to_key_value_pair,
    },
};

/// Usual pause between two requests, in microseconds. The client sends several requests in a row, and then takes a long
/// pause.
const PAUSE_US: (u64, u64) = (0, 20_000);
const LONG_PAUSE_US: (u64, u64) = (0, 4_000_000);
const LONG_PAUSES_PER_MILLE: u64 = 250;
/// Share of requests, per mille, that are reads. Requests that fall into none of these shares are transactions.
const READS_PER_MILLE: u64 = 300;
const COMPACTIONS_PER_MILLE: u64 = 15;
/// Share of requests, per mille, that trim records which the client has read.
const TRIMS_PER_MILLE: u64 = 20;
const WATCHES_PER_MILLE: u64 = 20;
/// Share of requests, per mille, that set the retention of old revisions to a value in `HISTORY_MS`.
const RETAINS_PER_MILLE: u64 = 4;
/// Share of the transactions without a record, per mille, that use an idempotency key instead of the session.
const IDEMPOTENCY_KEY_PER_MILLE: u64 = 300;
const HISTORY_MS: (u64, u64) = (0, 60_000);
/// Maximum number of revisions that a read, watch or compaction goes back.
const REVISIONS_BACK_MAX: u64 = 60;
/// Maximum number of requests in flight.
const IN_FLIGHT_MAX: usize = 4;

/// The state of a client's key-value workload.
#[derive(Debug, Default)]
pub(super) struct KvWorkload {
    session_state: SessionState,
    /// All sessions of the client. Events for abandoned sessions may still arrive.
    pub(super) sessions: BTreeSet<LocalProducerId>,
    /// Transactions without an outcome, by their first sequence number.
    in_flight_txns: BTreeMap<(LocalProducerId, Sequence), PendingRequest>,
    /// The pending reads, and the pending transactions that use an idempotency key instead of the session.
    pending_calls: BTreeMap<CallId, PendingRequest>,
    /// The client's watch, and its id in the history.
    watch_and_history_id: Option<(LocalSubscriptionId, u64)>,
    /// The last values of the keys that the client has seen.
    pub(super) last_seen_values: BTreeMap<String, String>,
    /// The newest revision that the client has observed.
    max_seen_revision: u64,
    /// The newest revision that the client has observed since its last restart.
    max_seen_revision_since_restart: u64,
    /// The client's watch has delivered all changes up to this revision.
    watch_delivered_revision: u64,
    next_request_at: MonotonicTime,
    /// The client has sent a write after the last fault.
    wrote_after_faults: bool,
    /// The fencing tokens that the client holds.
    fencing_tokens: Vec<Token>,
    pub(super) lock_state: LockState,
}

#[derive(Clone, Copy, Debug, Default)]
enum SessionState {
    #[default]
    Closed,
    Opening(LocalProducerId),
    Open {
        key: LocalProducerId,
        id: ProducerId,
        next: Sequence,
    },
}

/// A request in flight.
#[derive(Debug)]
struct PendingRequest {
    id: u64,
    request: KvHistoryRequest,
    /// The ID of the append attempt in the history, if the transaction appends a record.
    append_attempt_id: Option<u64>,
}

impl KvWorkload {
    /// Returns whether the client has no request in flight, has sent its final write, and has watched all changes up to
    /// `newest`.
    pub(super) fn is_done(&self, newest: Revision) -> bool {
        self.wrote_after_faults
            && self.in_flight_txns.is_empty()
            && self.pending_calls.is_empty()
            && self.watch_delivered_revision == newest.0
    }

    /// Resets the workload when the client restarts. Keeps only the newest observed revision.
    pub(super) fn reset(&mut self, now: MonotonicTime) {
        *self = Self { next_request_at: now, max_seen_revision: self.max_seen_revision, ..Self::default() };
    }

    /// Makes the client write once more, because the fault phase is over.
    pub(super) fn end_fault_phase(&mut self, now: MonotonicTime) {
        self.next_request_at = now;
        self.wrote_after_faults = false;
    }

    /// Returns the session and its next sequence number, if it is open.
    pub(super) fn current_session(&self) -> Option<(LocalProducerId, ProducerId, Sequence)> {
        let SessionState::Open { key, id, next } = self.session_state else { return None };
        Some((key, id, next))
    }

    fn owns_session(&self, producer: LocalProducerId) -> bool {
        self.sessions.contains(&producer)
    }

    fn is_current_session(&self, producer: LocalProducerId) -> bool {
        match self.session_state {
            SessionState::Closed => false,
            SessionState::Opening(key) | SessionState::Open { key, .. } => key == producer,
        }
    }

    fn observe_revision(&mut self, revision: u64) {
        self.max_seen_revision = self.max_seen_revision.max(revision);
        self.max_seen_revision_since_restart = self.max_seen_revision_since_restart.max(revision);
    }

    fn observe_value(&mut self, key: &str, value: Option<&str>) {
        match value {
            Some(value) => _ = self.last_seen_values.insert(key.to_owned(), value.to_owned()),
            None => _ = self.last_seen_values.remove(key),
        }
    }

    pub(super) fn random_recent_revision(&self, random: &mut ChaCha8Rng) -> u64 {
        random_in_range(
            random,
            (self.max_seen_revision.saturating_sub(REVISIONS_BACK_MAX).max(1), self.max_seen_revision.max(1)),
        )
    }
}

impl SimClient {
    /// Sends the key-value requests that are due. Returns the time of the next request.
    pub(super) fn run_kv_workload(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<MonotonicTime, InvariantViolation> {
        if self.kv_workload.watch_and_history_id.is_none() {
            self.start_watch(now, None, recorder)?;
        }
        if self.kv_workload.next_request_at > now {
            return Ok(self.kv_workload.next_request_at);
        }

        let is_full =
            self.kv_workload.in_flight_txns.len() + self.kv_workload.pending_calls.len() >= IN_FLIGHT_MAX;
        match self.kv_workload.session_state {
            SessionState::Closed => {
                let ttl = Duration::from_micros(random_in_range(&mut self.random, TTL_US));
                let deadline = self.random_deadline(now, TIMEOUT_US);
                let key = self.core.open_anonymous_producer(
                    self.local_time(now),
                    ttl,
                    ProducerOptions::default(),
                    deadline,
                );
                self.kv_workload.sessions.insert(key);
                self.kv_workload.session_state = SessionState::Opening(key);
                Ok(NEVER)
            }
            SessionState::Open { .. }
                if self.has_fault_phase_ended && (self.kv_workload.wrote_after_faults || is_full) =>
            {
                Ok(NEVER)
            }
            SessionState::Open { .. } if !is_full => {
                let is_long = chance_per_mille(&mut self.random, LONG_PAUSES_PER_MILLE);
                self.kv_workload.next_request_at =
                    now + random_in_range(&mut self.random, if is_long { LONG_PAUSE_US } else { PAUSE_US });
                let draw = if self.has_fault_phase_ended {
                    1000
                } else {
                    random_in_range(&mut self.random, (0, 999))
                };

                if draw < READS_PER_MILLE {
                    self.read_keys(now, recorder)?;
                } else if draw < READS_PER_MILLE + COMPACTIONS_PER_MILLE {
                    let revision = Revision(self.kv_workload.random_recent_revision(&mut self.random));
                    let deadline = self.random_deadline(now, TIMEOUT_US);
                    self.core.call(
                        self.local_time(now),
                        RetainRequest { oldest: Some(revision), history_ms: None, history_bytes: None },
                        deadline,
                    );
                } else if draw < READS_PER_MILLE + COMPACTIONS_PER_MILLE + TRIMS_PER_MILLE && self.trims_log {
                    let read = self.core.subscription_position(self.subscription).unwrap_or_default().0;
                    let before = Offset(random_in_range(&mut self.random, (read - read / 4, read)));
                    let deadline = self.random_deadline(now, TIMEOUT_US);
                    self.core.call(self.local_time(now), TrimRequest { before, reclaim_now: true }, deadline);
                } else if draw < READS_PER_MILLE + COMPACTIONS_PER_MILLE + TRIMS_PER_MILLE + WATCHES_PER_MILLE
                {
                    let from = self.kv_workload.random_recent_revision(&mut self.random) + 1;
                    self.start_watch(now, Some(from), recorder)?;
                } else if draw < 1000 - RETAINS_PER_MILLE || self.has_fault_phase_ended {
                    self.send_next_txn(now, recorder)?;
                } else {
                    let history_ms = Some(random_in_range(&mut self.random, HISTORY_MS));
                    // From one version to far more than a run writes.
                    let history_bytes = history_ms.map(|ms| 64 << (ms % 20));
                    let deadline = self.random_deadline(now, TIMEOUT_US);
                    self.core.call(
                        self.local_time(now),
                        RetainRequest { oldest: None, history_ms, history_bytes },
                        deadline,
                    );
                }
                Ok(self.kv_workload.next_request_at)
            }
            SessionState::Opening(_) | SessionState::Open { .. } => Ok(NEVER),
        }
    }

    fn start_watch(
        &mut self,
        now: MonotonicTime,
        from: Option<u64>,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        if let Some((subscription, _)) = self.kv_workload.watch_and_history_id.take() {
            self.core.unsubscribe(subscription);
        }

        let watch = WatchQuery::new(KeyRange::prefix(KEYS_PREFIX));
        let watch = from.map_or(watch.clone().with_snapshot(), |from| watch.since(Revision(from)));
        let subscription = self.core.watch(self.local_time(now), watch);
        let watcher = recorder.next_id();
        self.kv_workload.watch_and_history_id = Some((subscription, watcher));
        self.kv_workload.watch_delivered_revision = from.map_or(0, |from| from - 1);
        recorder.record(&HistoryEvent::Keys(KvHistoryEvent::WatchStarted { watcher, from }))
    }

    fn read_keys(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        self.maybe_send_large_read(now);
        let at = chance_per_mille(&mut self.random, 300)
            .then(|| self.kv_workload.random_recent_revision(&mut self.random));
        let query = RangeQuery { at: at.map(Revision), ..RangeQuery::new(KeyRange::prefix(KEYS_PREFIX)) };
        let deadline = self.random_deadline(now, TIMEOUT_US);
        let target = match random_in_range(&mut self.random, (0, 3)) {
            0 => TargetBroker::Any { stale: false },
            1 => TargetBroker::Any { stale: true },
            _ => TargetBroker::Leader,
        };
        let call =
            self.core.call_to(self.local_time(now), target, RangeRequest { query, history: false }, deadline);
        let min_revision = (target == TargetBroker::Any { stale: true })
            .then_some(self.kv_workload.max_seen_revision_since_restart);
        let request = KvHistoryRequest { min_revision, ..KvHistoryRequest::read_all(at) };
        let id = recorder.next_id();
        recorder.record(&HistoryEvent::Keys(KvHistoryEvent::Request { id, request: request.clone() }))?;
        self.kv_workload.pending_calls.insert(call, PendingRequest { id, request, append_attempt_id: None });
        Ok(())
    }

    fn send_next_txn(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        let SessionState::Open { key, id: producer, next } = self.kv_workload.session_state else {
            return Ok(());
        };
        let id = recorder.next_id();
        let TxnPlan { request, fence_op, appends_record } = self.plan_txn(now, id, producer);
        let ops = fence_op.into_iter().chain(self.txn_padding_ops());
        let mut transaction = ops.fold(request.to_transaction(), Transaction::then);

        // The first sequence number belongs to the transaction itself.
        let name = anonymous_producer_name(producer);
        let sequence = next.plus(1);
        let append_attempt_id = appends_record.then(|| record_content::record(&name, sequence));
        if let Some(append_attempt_id) = &append_attempt_id {
            transaction = transaction.append(append_attempt_id).expect("a small record fits");
        }

        if !appends_record && chance_per_mille(&mut self.random, IDEMPOTENCY_KEY_PER_MILLE) {
            let deadline = self.random_deadline(now, TIMEOUT_US);
            let call = self.core.transact_idempotent(self.local_time(now), transaction, deadline);
            self.kv_workload.wrote_after_faults = self.has_fault_phase_ended;
            recorder.record(&HistoryEvent::Keys(KvHistoryEvent::Request { id, request: request.clone() }))?;
            self.kv_workload
                .pending_calls
                .insert(call, PendingRequest { id, request, append_attempt_id: None });
            return Ok(());
        }

        if !self.try_send_session_txn(now, transaction) {
            return Ok(());
        }

        self.kv_workload.wrote_after_faults = self.has_fault_phase_ended;
        recorder.record(&HistoryEvent::Keys(KvHistoryEvent::Request { id, request: request.clone() }))?;
        let append_attempt_id = append_attempt_id.map(|append_attempt_id| {
            let attempt = recorder.next_id();
            let digest = record_content::digest(&name, sequence, &append_attempt_id);
            let first = sequence.0;
            let invoked =
                HistoryEvent::Invoked { id: attempt, producer: name, epoch: 1, first, count: 1, digest };
            recorder.record(&invoked).map(|()| attempt)
        });
        let append_attempt_id = append_attempt_id.transpose()?;
        self.kv_workload
            .in_flight_txns
            .insert((key, next), PendingRequest { id, request, append_attempt_id });
        Ok(())
    }

    /// Sends a transaction with the next sequence numbers of the session. Returns `false` if the session has ended.
    pub(super) fn try_send_session_txn(&mut self, now: MonotonicTime, transaction: Transaction) -> bool {
        let SessionState::Open { key, id, next } = self.kv_workload.session_state else { return false };
        let sequence_count = transaction.sequence_count();
        let deadline = self.random_deadline(now, TIMEOUT_US);
        let Ok(first) = self.core.transact(self.local_time(now), key, transaction, deadline) else {
            self.reopen_kv_session(now);
            return false;
        };

        assert_eq!(first, next, "the library assigns sequence numbers without gaps");
        self.kv_workload.session_state =
            SessionState::Open { key, id, next: next.plus(sequence_count.into()) };
        true
    }

    /// Abandons the session, and opens a new one after a pause. The outcomes of its transactions in flight stay
    /// unknown.
    fn reopen_kv_session(&mut self, now: MonotonicTime) {
        if let SessionState::Opening(key) | SessionState::Open { key, .. } = self.kv_workload.session_state {
            self.core.close_producer(key);
        }

        let lease = std::mem::take(&mut self.kv_workload.lock_state).lease_session();
        lease.into_iter().for_each(|lease| self.core.close_producer(lease));
        self.kv_workload.session_state = SessionState::Closed;
        self.kv_workload.fencing_tokens.drain(..).for_each(|token| self.core.remove_fencing_token(token));
        self.kv_workload.in_flight_txns.clear();
        self.kv_workload.wrote_after_faults = false;
        self.kv_workload.next_request_at = now + random_in_range(&mut self.random, REOPEN_DELAY_US);
    }

    fn handle_session_lost(&mut self, now: MonotonicTime, producer: LocalProducerId) {
        if self.kv_workload.is_current_session(producer) {
            self.reopen_kv_session(now);
        }
    }

    /// Handles an event of the key-value workload. Returns any other event to the caller.
    pub(super) fn handle_kv_event(
        &mut self,
        now: MonotonicTime,
        event: ClientCoreEvent,
        recorder: &mut HistoryRecorder,
    ) -> Result<Option<ClientCoreEvent>, InvariantViolation> {
        match event {
            ClientCoreEvent::Opened { producer, state } if self.kv_workload.owns_session(producer) => {
                if self.kv_workload.is_current_session(producer) {
                    self.kv_workload.session_state =
                        SessionState::Open { key: producer, id: state.id, next: state.next };
                } else if self.kv_workload.lock_state.lease_session() == Some(producer) {
                    self.kv_workload.lock_state = LockState::Leased(producer, state.id);
                }
            }
            ClientCoreEvent::OpenFailed { producer, .. } if self.kv_workload.owns_session(producer) => {
                if self.kv_workload.lock_state.lease_session() == Some(producer) {
                    self.kv_workload.lock_state = LockState::NoLease;
                }
                self.handle_session_lost(now, producer);
            }
            ClientCoreEvent::WriteFinished { producer, first, outcome, .. }
                if self.kv_workload.owns_session(producer) =>
            {
                self.on_txn_outcome(now, (producer, first), outcome, recorder)?;
            }
            ClientCoreEvent::CallSucceeded { call, response: Response::Range(response) } => {
                if let Some(pending) = self.kv_workload.pending_calls.remove(&call) {
                    self.on_range_response(&pending, &response, recorder)?;
                }
            }
            ClientCoreEvent::CallSucceeded { call, response: Response::Txn(transacted) } => {
                if let Some(pending) = self.kv_workload.pending_calls.remove(&call) {
                    self.on_txn_response(&pending, &transacted, recorder)?;
                }
            }
            ClientCoreEvent::CallFailed { call, .. }
                if self.kv_workload.pending_calls.contains_key(&call) =>
            {
                if let Some(PendingRequest { id, .. }) = self.kv_workload.pending_calls.remove(&call) {
                    recorder.record(&HistoryEvent::Keys(KvHistoryEvent::Rejected { id }))?;
                }
            }
            ClientCoreEvent::CallUnknown { call, .. }
                if self.kv_workload.pending_calls.remove(&call).is_some() => {}
            ClientCoreEvent::Changes { subscription, changes } => {
                if let Some((_, watcher)) =
                    self.kv_workload.watch_and_history_id.filter(|(watch, _)| *watch == subscription)
                {
                    self.on_watch_changes(watcher, changes, recorder)?;
                }
            }
            other => return Ok(Some(other)),
        }
        Ok(None)
    }

    fn on_txn_outcome(
        &mut self,
        now: MonotonicTime,
        (producer, first): (LocalProducerId, Sequence),
        outcome: BatchOutcome,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        match (outcome, self.kv_workload.in_flight_txns.remove(&(producer, first))) {
            (BatchOutcome::TxnCommitted(transacted), Some(pending)) => {
                self.on_txn_response(&pending, &transacted, recorder)?;
            }
            (BatchOutcome::Failed(_), Some(PendingRequest { id, append_attempt_id, .. })) => {
                recorder.record(&HistoryEvent::Keys(KvHistoryEvent::Rejected { id }))?;
                record_not_appended(append_attempt_id, recorder)?;
                self.handle_session_lost(now, producer);
            }
            (BatchOutcome::Failed(_) | BatchOutcome::Unknown { .. }, _) => {
                self.handle_session_lost(now, producer);
            }
            // The transaction is committed, but the brokers have evicted its cached response.
            (BatchOutcome::AlreadyCommitted, _) | (BatchOutcome::TxnCommitted(_), None) => {}
            (BatchOutcome::Written(_), _) => unreachable!("the key-value workload sends no batches"),
        }
        Ok(())
    }

    fn on_txn_response(
        &mut self,
        PendingRequest { id, request, append_attempt_id }: &PendingRequest,
        transacted: &TransactionResult,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        let done = transacted.failed_compare.is_none();
        let revision = transacted.revision.0;
        for result in &transacted.results {
            if let OpResult::Fenced { token } = result {
                let scope = FenceScope::Prefix(
                    if request.acquires_lock() { FENCED_KEY } else { SOMETIMES_FENCED_KEY }.into(),
                );
                self.core
                    .add_fencing_token(*token, vec![scope])
                    .expect("only tokens without scopes are limited");
                self.kv_workload.fencing_tokens.push(*token);
            }
        }

        if let LockState::Leased(key, lease) = self.kv_workload.lock_state
            && done
            && request.acquires_lock()
            && request.lease == Some(lease.0)
        {
            self.kv_workload.lock_state = LockState::Locked(key, lease);
        }

        for (key, value) in request.write.iter().filter(|_| done) {
            self.kv_workload.observe_value(key, value.as_deref());
        }

        let found = transacted.failed_compare.as_ref().and_then(|unmet| unmet.found.as_ref());
        if let Some((key, value)) = found.map(to_key_value_pair) {
            self.kv_workload.observe_value(&key, value.as_deref());
        }
        self.kv_workload.observe_revision(revision);
        recorder.record(&HistoryEvent::Keys(KvHistoryEvent::from_txn_response(*id, transacted)))?;

        match (transacted.offset, append_attempt_id) {
            (Some(offset), Some(id)) => {
                let ranges = vec![OffsetRange { offset: offset.0, count: 1 }];
                recorder.record(&HistoryEvent::Written { id: *id, ranges, duplicate: transacted.duplicate })
            }
            _ => record_not_appended(*append_attempt_id, recorder),
        }
    }

    fn on_range_response(
        &mut self,
        pending: &PendingRequest,
        response: &RangeResult,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        self.kv_workload.observe_revision(response.revision.0);
        recorder.record(&HistoryEvent::Keys(KvHistoryEvent::from_range_response(
            pending.id,
            pending.request.at,
            response,
        )))
    }

    fn on_watch_changes(
        &mut self,
        watcher: u64,
        changes: WatchBatch,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        if changes.starts_snapshot {
            recorder.record(&HistoryEvent::Keys(KvHistoryEvent::WatchReset { watcher }))?;
        }

        for KeyChange { current: now, .. } in changes.items {
            let (key, value) = to_key_value_pair(&now);
            self.kv_workload.observe_value(&key, value.as_deref());
            recorder.record(&HistoryEvent::Keys(KvHistoryEvent::from_watched_change(watcher, &now)))?;
        }

        let Some(Revision(revision)) = changes.until else { return Ok(()) };
        self.kv_workload.watch_delivered_revision = revision;
        self.kv_workload.observe_revision(revision);
        recorder.record(&HistoryEvent::Keys(KvHistoryEvent::WatchProgress { watcher, revision }))
    }
}

fn record_not_appended(
    record: Option<u64>,
    recorder: &mut HistoryRecorder,
) -> Result<(), InvariantViolation> {
    let reason = "nothing of the transaction was done".to_owned();
    record.map_or(Ok(()), |id| recorder.record(&HistoryEvent::Rejected { id, reason }))
}
