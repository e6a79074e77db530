//! Consumer groups: one active member at a time reads the log, and each record is processed once.
//!
//! ```text
//!   the group's position and state   committed with the results in one transaction: see `group.rs`
//!   lock @group/GROUP                held by the active member; the other members wait for it
//!   producer consumer/GROUP          appends the results
//! ```
//!
//! The members of a partitioned group divide the records by key hash: see `partitions.rs`.
//!
//! Results, state and position are always consistent: a commit moves the position only if it is unchanged. When a
//! paused member resumes after losing the lock, three checks reject its writes: the lock, the position and the producer
//! epoch.

use std::{
    future::poll_fn,
    ops::RangeInclusive,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::{FutureExt as _, Stream};

use crate::{
    IntoBytes,
    client::Client,
    core::Transaction,
    error::{CallError, TailError},
    groups::{
        commit_limits::append_results,
        consumer_transaction::ConsumerTransaction,
        dead_letter::{
            DeadLetter, delete_dead_letter_ops, delete_orphaned_overflow_op, first_pending_retry,
            retry_is_pending,
        },
        error::ConsumerError,
        group::GroupExt as _,
        membership::{MemberTerm, Membership},
        provenance_headers,
        trim_recovery::GroupTail,
        uncommitted_records::UncommittedRecords,
    },
    keys::kv::KvError,
    locks::lock::Lock,
    protocol::{ConsumerGroupState, GroupLag, Offset, Op, batch::Record},
    records::{open_transaction::OpenTransaction, producer::Producer, tail::NO_END, tail_record::TailRecord},
    stored::{StoredValue as _, groups::ApplicationState},
};

/// Maximum length in bytes of the error message that [`Consumer::report_fault`] stores.
const FAULT_BYTES_MAX: usize = 256;
/// Maximum length of a dead letter's reason in bytes.
const REASON_BYTES_MAX: usize = 4 << 10;

/// Truncates `text` to `bytes_max` bytes, and appends an ellipsis if it was longer.
fn truncate_with_ellipsis(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max));
        text.push('…');
    }
    text
}

/// The active member of a consumer group, created by [`Client::consumer`] and then `run` or `join`. It reads
/// records, and commits its offset atomically with its results and its state. The results are therefore in the log
/// exactly once, whichever process is killed. Their producer is `consumer/` followed by the group's name.
///
/// Nothing is committed automatically. The next member receives all uncommitted records again, so side effects outside
/// a commit happen at least once. A consumer is a [`Stream`] that waits at the end of the log, and ends only after an
/// error.
///
/// Most programs need only a [`HandlerLoop`](crate::HandlerLoop), which also retries records and groups the commits.
///
/// ```no_run
/// use sequor_client::{ConsumerError, Record};
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let billing = client.consumer("billing").topic("orders");
/// billing.run(async |mut orders| {
///     while let Some(order) = orders.next().await {
///         let order = order?;
///         let invoice = Record::new(format!("invoice for {:?}", order.value)).with_topic("invoices");
///         orders.commit_with(&order, [invoice]).await?;
///     }
///     Ok::<_, ConsumerError>(())
/// }).await?;
/// # Ok(())
/// # }
/// ```
///
/// One commit per batch is much faster. This consumer also keeps state, the next invoice number:
///
/// ```no_run
/// use sequor_client::Record;
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut orders = client.consumer("billing").topic("orders").join().await?;
/// let mut number = match orders.state() {
///     Some(state) => std::str::from_utf8(state)?.parse()?,
///     None => 1,
/// };
/// loop {
///     let batch = orders.next_batch(500).await?;
///     let mut invoices = Vec::new();
///     for order in &batch {
///         invoices.push(Record::new(format!("invoice {number} for {:?}", order.text())).with_topic("invoices"));
///         number += 1;
///     }
///     orders.set_state(number.to_string());
///     // Atomically appends the invoices, saves the invoice number and marks the orders as processed.
///     orders.commit_with(&batch, invoices).await?;
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Consumer {
    client: Client,
    membership: Membership,
    producer: Producer,
    tail: GroupTail,
    uncommitted: UncommittedRecords,
    /// Whether the stream has yielded its error.
    is_terminated: bool,
    /// The group as this member last read or wrote it.
    group: ConsumerGroupState,
    /// The offset from which the brokers count this group's records: see [`GroupLag::since`].
    lag_counted_from: Offset,
    state: Option<Bytes>,
    /// The application state that the next commit writes.
    uncommitted_app_state: Option<Bytes>,
}

impl Consumer {
    /// Creates the active member. `tail` starts at the first record of `lag.group`, and `state` is the stored state.
    pub(crate) async fn start(
        client: Client,
        membership: Membership,
        producer: Producer,
        tail: GroupTail,
        lag: GroupLag,
        state: Option<Bytes>,
    ) -> Result<Self, ConsumerError> {
        let mut consumer = Self {
            client,
            membership,
            producer,
            tail,
            uncommitted: UncommittedRecords::default(),
            is_terminated: false,
            group: lag.group,
            lag_counted_from: lag.since,
            state,
            uncommitted_app_state: None,
        };

        // Committing a record normally clears the group's `last_error`. If no record is left, it is cleared here.
        let last_error = consumer.group.last_error.clone().filter(|_| lag.records > 0);
        let started = ConsumerGroupState { last_error, starts_at_first: false, ..consumer.group.clone() };
        if started != consumer.group {
            consumer.write_group_if_unchanged(started, Vec::new()).await?;
        }
        Ok(consumer)
    }

    /// Waits for the next record, without a timeout. A group without a topic skips its own results, and records
    /// that other groups derived from them. Cancel safe.
    ///
    /// # Errors
    ///
    /// - [`ConsumerError::Superseded`] if this member has lost its lock, or if its partition was revoked and nothing is
    ///   left to commit.
    /// - [`ConsumerError::ShuttingDown`] after the shutdown of
    ///   [`ConsumerBuilder::run_until`](crate::ConsumerBuilder::run_until).
    /// - [`ConsumerError::Trimmed`] if records were trimmed before the group processed them.
    /// - [`ConsumerError::Tail`] if the log cannot be read or the client is closed.
    /// - [`ConsumerError::Call`] if the request that checks for missed records after a trim fails.
    #[doc(alias = "poll")]
    pub async fn recv(&mut self) -> Result<TailRecord, ConsumerError> {
        Ok(self.next_before(NO_END).await?.expect("no log reaches this offset"))
    }

    /// Like [`Consumer::recv`], but returns `None` after an error. This is `StreamExt::next` without the import.
    pub async fn next(&mut self) -> Option<Result<TailRecord, ConsumerError>> {
        futures_util::StreamExt::next(self).await
    }

    /// Waits for the next record, and returns it with the records that are already buffered: at least one and at most
    /// `max`. Commit them together, because a commit costs much more than a record. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Consumer::recv`]: when this member is superseded, unprocessed records were
    /// trimmed, or the log cannot be read.
    pub async fn next_batch(&mut self, max: usize) -> Result<Vec<TailRecord>, ConsumerError> {
        let mut batch = vec![self.recv().await?];
        // An error ends the batch, and the next call returns it.
        while batch.len() < max
            && let Some(Ok(Some(next))) =
                poll_fn(|context| self.poll_deliverable(context, NO_END)).now_or_never()
        {
            batch.push(next);
        }
        Ok(batch)
    }

    /// Like [`Consumer::recv`], but returns `None` if the group has no more records before the offset `end`.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Consumer::recv`]: when this member is superseded, unprocessed records were
    /// trimmed, or the log cannot be read.
    pub async fn next_before(&mut self, end: Offset) -> Result<Option<TailRecord>, ConsumerError> {
        poll_fn(|context| self.poll_next_before(context, end)).await
    }

    fn poll_next_before(
        &mut self,
        context: &mut Context<'_>,
        end: Offset,
    ) -> Poll<Result<Option<TailRecord>, ConsumerError>> {
        self.poll_deliverable(context, end).map_err(|error| self.membership.term.record_error(error))
    }

    /// Polls for the next record. Unlike [`Consumer::recv`], this does not record an error in the term.
    pub(super) fn poll_deliverable(
        &mut self,
        context: &mut Context<'_>,
        end: Offset,
    ) -> Poll<Result<Option<TailRecord>, ConsumerError>> {
        loop {
            let is_idle = !self.uncommitted.awaits_commit();
            if !ready!(self.membership.poll_is_active(context)) || (is_idle && self.is_revoked()) {
                let error = if self.membership.term.is_shutting_down() {
                    ConsumerError::ShuttingDown
                } else if self.client.is_closed() {
                    TailError::Closed.into()
                } else {
                    ConsumerError::Superseded
                };
                return Poll::Ready(Err(error));
            }

            let next = self.tail.poll_next_before(context, end, &self.group, self.uncommitted.count());
            let Poll::Ready(next) = next else {
                ready!(self.membership.poll_changed(context));
                continue;
            };
            let Some(record) = next? else { return Poll::Ready(Ok(None)) };

            let groups = provenance_headers::provenance_groups(&record.headers);
            if !provenance_headers::is_skipped_by(&groups, &self.group)
                && record.offset >= self.group.position
            {
                self.tail.record_delivery();
                self.uncommitted.push(record.offset, groups);
                return Poll::Ready(Ok(Some(record)));
            }
        }
    }

    /// Returns whether a rebalance has assigned this partition to another member. If so, commit and leave: once nothing
    /// is left to commit, [`Consumer::recv`] returns [`ConsumerError::Superseded`].
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.membership.is_revoked()
    }

    /// Returns whether the member is shutting down, or its partition is revoked.
    pub(super) fn must_stop(&self) -> bool {
        self.membership.term.is_shutting_down() || self.is_revoked()
    }

    /// Waits until the member [must stop](Self::must_stop).
    pub(super) fn poll_must_stop(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while !self.must_stop() {
            ready!(self.membership.poll_changed(context));
        }
        Poll::Ready(())
    }

    /// Returns whether all delivered records are committed.
    pub(super) fn is_idle(&self) -> bool {
        !self.uncommitted.awaits_commit()
    }

    /// Forgets the uncommitted records from [`Consumer::next_retry`]. They stay queued for retry.
    pub(super) fn discard_retries(&mut self) {
        self.uncommitted.retried.clear();
    }

    /// Reverts [`Consumer::set_state`].
    pub(super) fn discard_uncommitted_state(&mut self) {
        self.uncommitted_app_state = None;
    }

    /// Returns the next dead letter that is queued for retry ([`DeadLetters::retry`](crate::DeadLetters::retry)), or
    /// `None` if there is none. Until all records returned by this method are committed, commits apply only to them.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Kv`] if a request is rejected or times out, or if the dead letter cannot be decoded.
    pub(super) async fn next_retry(&mut self) -> Result<Option<TailRecord>, ConsumerError> {
        let from = self.uncommitted.retried.last().map_or(Offset(0), |last| last.offset.plus(1));
        let next = first_pending_retry(self.lock().kv(), &self.group.name, from).await;
        let next = next.map_err(|error| self.membership.term.record_error(error))?;
        self.uncommitted.retried.extend(next.clone());
        Ok(next)
    }

    /// Returns whether a dead letter is queued for retry: see [`Consumer::next_retry`].
    pub(super) async fn has_retry(&self) -> Result<bool, KvError> {
        Ok(first_pending_retry(self.lock().kv(), &self.group.name, Offset(0)).await?.is_some())
    }

    /// Returns the group as this member last read or wrote it: its name, its position and the failure count of its
    /// first uncommitted record.
    #[must_use]
    pub fn group(&self) -> &ConsumerGroupState {
        &self.group
    }

    /// Returns the lock that makes this member the active member.
    #[must_use]
    pub fn lock(&self) -> &Lock {
        &self.membership.term.lock
    }

    pub(crate) fn term(&self) -> Arc<MemberTerm> {
        Arc::clone(&self.membership.term)
    }

    /// Returns the number of trimmed records that this member has skipped since it joined: see
    /// [`ConsumerBuilder::skip_trimmed`](crate::ConsumerBuilder::skip_trimmed). It is an upper bound unless the
    /// group reads a whole topic.
    #[must_use]
    pub fn missed_records(&self) -> u64 {
        self.tail.missed_records()
    }

    /// Returns the application state that is stored with the group's position, or the uncommitted state from
    /// [`Consumer::set_state`]. Returns `None` if no state was ever set.
    #[must_use]
    pub fn state(&self) -> Option<&Bytes> {
        self.uncommitted_app_state.as_ref().or(self.state.as_ref())
    }

    /// Sets the application state. The next commit writes it in the same transaction as the results and the position.
    /// If that commit is too large, the state reverts to its previous value.
    pub fn set_state(&mut self, state: impl IntoBytes) {
        self.uncommitted_app_state = Some(state.into_bytes());
    }

    /// Commits a record or a batch as processed: `commit(&record)` or `commit(&batch)`. The next member continues after
    /// it. Records must be committed in the order of their delivery, without leaving one out.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::commit_with`].
    #[doc(alias = "ack", alias = "commit_message", alias = "commit_sync")]
    pub async fn commit(&mut self, processed: impl AsRef<[TailRecord]>) -> Result<(), ConsumerError> {
        self.commit_with(processed, []).await
    }

    /// Commits a record or a batch as processed and appends its results, in one transaction. Records must be committed
    /// in the order of their delivery, without leaving one out. A commit without records only writes the state from
    /// [`Consumer::set_state`], and the results that belong to it. Each result may have its own
    /// [topic](Record::with_topic).
    ///
    /// # Errors
    ///
    /// - [`ConsumerError::AlreadyCommitted`], [`ConsumerError::NotDelivered`], [`ConsumerError::Skipped`] or
    ///   [`ConsumerError::NoProgress`] if the commit would duplicate results or skip a record.
    /// - [`ConsumerError::ForeignRecord`] if a record was read from another topic.
    /// - [`ConsumerError::TooLarge`] if the results and the state do not fit into one request (959 KiB). Use
    ///   [`Consumer::begin`] for more results.
    /// - [`ConsumerError::TooManyTopicChanges`] if the results need more than 1,024 batches.
    /// - [`ConsumerError::Record`] if a result exceeds a record limit.
    /// - [`ConsumerError::Superseded`] if this member is no longer active or the position was moved.
    /// - [`ConsumerError::Write`] if the write failed or its outcome is unknown.
    ///
    /// Except for `Write`, nothing was written. After `Superseded` or `Write`, join the group again, as
    /// [`ConsumerBuilder::run`](crate::ConsumerBuilder::run) does. A cancelled commit may still be applied. It is safe
    /// to repeat: the second one then returns `Superseded`.
    #[doc(alias = "send_offsets_to_transaction")]
    pub async fn commit_with(
        &mut self,
        processed: impl AsRef<[TailRecord]>,
        results: impl IntoIterator<Item = Record>,
    ) -> Result<(), ConsumerError> {
        let results: Vec<_> = results.into_iter().collect();
        let processed = self.offsets_of(processed.as_ref())?;
        let end = self.check_commit(&processed, !results.is_empty())?;
        let is_retry = !processed.is_empty() && self.uncommitted.is_retrying();
        self.write_commit([(end, results)], is_retry, None).await
    }

    /// Begins a transaction for up to 256 MiB of results of a record or a batch. It expires after one hour.
    /// [`Consumer::commit_transaction`] commits both.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Consumer::commit_with`] that concern the order of the records. Returns
    /// [`ConsumerError::Write`] if the consumer's previous transaction is still open after the request timeout.
    pub async fn begin(
        &self,
        processed: impl AsRef<[TailRecord]>,
    ) -> Result<ConsumerTransaction, ConsumerError> {
        let processed = self.offsets_of(processed.as_ref())?;
        self.begin_for_offsets(processed).await
    }

    /// Like [`Consumer::begin`], for the first `count` uncommitted records.
    pub(super) async fn begin_for_next(&self, count: usize) -> Result<ConsumerTransaction, ConsumerError> {
        self.begin_for_offsets(self.uncommitted.first_offsets(count)).await
    }

    async fn begin_for_offsets(&self, processed: Vec<Offset>) -> Result<ConsumerTransaction, ConsumerError> {
        let end = self.check_commit(&processed, false)?;
        let provenance =
            self.uncommitted.provenance_of(&self.group, self.group.position..end, 0..processed.len());
        let term = self.term();
        match self.producer.begin().await {
            Ok(results) => Ok(ConsumerTransaction { results, processed, provenance, term }),
            Err(error) => Err(term.record_error(ConsumerError::from_write(error))),
        }
    }

    /// Commits the input records of a transaction as processed, and appends its results, atomically. The state from
    /// [`Consumer::set_state`] may have 511 KiB.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::commit_with`], and aborts the transaction. The error is [`ConsumerError::Superseded`] if
    /// another consumer has begun it.
    pub async fn commit_transaction(
        &mut self,
        transaction: ConsumerTransaction,
    ) -> Result<(), ConsumerError> {
        let ConsumerTransaction { results, processed, .. } = transaction;
        if !results.producer().is_same(&self.producer) {
            return Err(ConsumerError::Superseded);
        }
        let end = self.check_commit(&processed, true)?;
        let is_retry = !processed.is_empty() && self.uncommitted.is_retrying();
        self.write_commit([(end, [])], is_retry, Some(results)).await
    }

    /// Returns the offsets of records, unless one of them was read from another topic.
    fn offsets_of(&self, records: &[TailRecord]) -> Result<Vec<Offset>, ConsumerError> {
        match records.iter().find(|record| !record.is_read_from(self.group.filter.topic.as_deref())) {
            Some(foreign) => Err(ConsumerError::ForeignRecord(foreign.offset)),
            None => Ok(records.iter().map(|record| record.offset).collect()),
        }
    }

    /// Checks that a commit of these records neither skips a record nor repeats results. Returns the offset after them.
    fn check_commit(&self, processed: &[Offset], has_results: bool) -> Result<Offset, ConsumerError> {
        let Some(&last) = processed.last() else {
            if has_results && self.state() == self.state.as_ref() {
                return Err(ConsumerError::NoProgress);
            }
            return Ok(self.group.position);
        };
        for (index, offset) in processed.iter().enumerate() {
            self.uncommitted.check_is_next(&self.group, *offset, index)?;
        }
        Ok(last.plus(1))
    }

    /// Applies several commits in one transaction. Each pair has the offsets of its first and its last processed
    /// record, and the results of those and all records in between.
    ///
    /// # Errors
    ///
    /// Fails like [`Consumer::commit_with`].
    pub(super) async fn commit_ranges<R: IntoIterator<Item = Record>>(
        &mut self,
        processed: impl IntoIterator<Item = (RangeInclusive<Offset>, R)>,
    ) -> Result<(), ConsumerError> {
        let mut ranges = Vec::new();
        let mut acked = 0;
        for (offsets, results) in processed {
            self.uncommitted.check_is_next(&self.group, *offsets.start(), acked)?;
            acked = self.uncommitted.index_of(&self.group, *offsets.end(), acked)? + 1;
            ranges.push((offsets.end().plus(1), results));
        }

        self.write_commit(ranges, self.uncommitted.is_retrying(), None).await
    }

    /// Moves the group's position past the records before `end` that this member has read and skipped, so that the next
    /// member does not scan them again. It never passes an uncommitted record. Returns whether the position has moved.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Superseded`] if this member is no longer active or the position was moved, and
    /// [`ConsumerError::Write`] if the write fails or its outcome is unknown.
    pub(super) async fn commit_skipped(&mut self, end: Offset) -> Result<bool, ConsumerError> {
        let end = end.min(self.uncommitted.first_offset().unwrap_or(self.tail.position()));
        let has_moved = end > self.group.position;
        if has_moved {
            self.write_group_if_unchanged(self.group_advanced_to(end), Vec::new()).await?;
        }
        Ok(has_moved)
    }

    /// Commits consecutive ranges of records, given as their exclusive end offsets with their results. With `is_retry`,
    /// the records are retried dead letters.
    async fn write_commit<R: IntoIterator<Item = Record>>(
        &mut self,
        ranges: impl IntoIterator<Item = (Offset, R)>,
        is_retry: bool,
        staged: Option<OpenTransaction>,
    ) -> Result<(), ConsumerError> {
        let mut position = self.group.position;
        let mut all = Vec::new();
        let mut retried = 0;
        for (end, results) in ranges {
            let groups = if is_retry {
                let first = retried;
                retried += self.uncommitted.retried[first..].partition_point(|record| record.offset < end);
                self.uncommitted.provenance_of(&self.group, position..position, first..retried)
            } else {
                self.uncommitted.provenance_of(&self.group, std::mem::replace(&mut position, end)..end, 0..0)
            };
            all.extend(
                results.into_iter().map(|result| provenance_headers::with_provenance(result, &groups)),
            );
        }

        let delete_ops = |record: &TailRecord| delete_dead_letter_ops(&self.group.name, record.offset);
        let mut ops: Vec<_> = self.uncommitted.retried[..retried].iter().flat_map(delete_ops).collect();
        ops.extend(
            self.uncommitted_app_state
                .clone()
                .map(|state| Op::put(self.group.state_key(), ApplicationState(state).encode())),
        );

        let mut group = self.group_advanced_to(position);
        if retried > 0 {
            group.consecutive_dead_letters = 0;
        }
        if self.group.failures > 0 && group.failures == 0 {
            // An earlier member may have died between the two writes of a large dead letter. Delete the overflow key
            // that it would have left.
            ops.push(delete_orphaned_overflow_op(&group.name, self.group.position));
        }

        let written = self.write_group_with_results(group, ops, &all, staged).await;
        // A repeated commit needs the same state, but a smaller commit must not write it.
        if written.as_ref().is_err_and(ConsumerError::exceeds_commit_limit) {
            self.uncommitted_app_state = None;
        }
        written?;
        self.uncommitted.retried.drain(..retried);
        self.state = self.uncommitted_app_state.take().or(self.state.take());
        Ok(())
    }

    /// Writes `group` and applies `ops` in one transaction, provided that the stored group is unchanged.
    async fn write_group_if_unchanged(
        &mut self,
        group: ConsumerGroupState,
        ops: Vec<Op>,
    ) -> Result<(), ConsumerError> {
        self.write_group_with_results(group, ops, &[], None).await
    }

    /// Like [`Consumer::write_group_if_unchanged`], but also appends `records` and commits `staged`.
    async fn write_group_with_results(
        &mut self,
        group: ConsumerGroupState,
        ops: Vec<Op>,
        records: &[Record],
        staged: Option<OpenTransaction>,
    ) -> Result<(), ConsumerError> {
        // Every write changes the stored group, so that a repetition of a cancelled write fails its compare.
        let now = self.client.wall_clock_ms();
        let group = ConsumerGroupState {
            is_reset: false,
            updated_ms: now + i64::from(now == self.group.updated_ms),
            ..group
        };
        let write = self
            .lock()
            .transaction()
            .when(self.group.unchanged())
            .then(Op::put(group.storage_key(), group.encode()));
        let retries =
            self.uncommitted.retried.iter().map(|record| retry_is_pending(&group.name, record.offset));
        let write = retries.fold(write, Transaction::when);
        let write = append_results(ops.into_iter().fold(write, Transaction::then), records);

        let term = &self.membership.term;
        let write = write.map_err(|error| term.record_error(error))?;
        let written = match staged {
            Some(staged) => staged.commit_with(write).await,
            None => self.producer.transact(write).await,
        };
        match written {
            Ok(done) if done.failed_compare.is_none() => term.record_write(),
            // Another client has moved the position, or deleted a dead letter during its retry.
            Ok(_) => return Err(term.record_error(ConsumerError::Superseded)),
            Err(error) => return Err(term.record_error(ConsumerError::from_write(error))),
        }

        self.uncommitted.discard_before(group.position);
        self.group = group;
        Ok(())
    }

    /// Returns the group as it will be once the records before `end` are committed. The position skips ahead to the
    /// next uncommitted record that this member has received, so that a trim up to that record is not mistaken for
    /// missed records.
    fn group_advanced_to(&self, end: Offset) -> ConsumerGroupState {
        let done = self.uncommitted.delivered_before(end);
        let earlier = self.uncommitted.delivered_before(end.min(self.lag_counted_from));
        let position = self.uncommitted.first_delivered_from(end).unwrap_or(end).max(self.group.position);
        let mut group = ConsumerGroupState { position, ..self.group.clone() };
        group.last_skipped_removal = group.last_skipped_removal.max(self.tail.last_skipped_removal());
        group.processed.earlier += earlier as u64;
        group.processed.later += (done - earlier) as u64;

        let has_skipped = self.group.position < self.tail.resumed_at()
            || self.group.last_skipped_removal < group.last_skipped_removal;
        // Reset the failure counters only if a record was processed, not if the position merely moved past skipped
        // records.
        if done > 0 {
            ConsumerGroupState { failures: 0, consecutive_dead_letters: 0, last_error: None, ..group }
        } else if has_skipped && self.group.position < position {
            // The record that has failed is trimmed.
            ConsumerGroupState { failures: 0, ..group }
        } else {
            group
        }
    }

    /// Stores an error message that explains why this member cannot make progress. `sequor check` and the metrics
    /// report the error until the group processes a record. The message is truncated to 256 bytes.
    pub(super) async fn report_fault(&mut self, fault: impl Into<String>) -> Result<(), ConsumerError> {
        let fault = Some(truncate_with_ellipsis(fault.into(), FAULT_BYTES_MAX));
        self.write_group_if_unchanged(
            ConsumerGroupState { last_error: fault, ..self.group_advanced_to(self.group.position) },
            Vec::new(),
        )
        .await
    }

    /// Records a failed attempt to process the first uncommitted record, and stores its error message like
    /// [`Consumer::report_fault`]. The count includes the attempts of earlier members. Committing the record resets it.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Superseded`] if this member is no longer active or the position was moved, and
    /// [`ConsumerError::Write`] if the write fails or its outcome is unknown.
    pub(super) async fn record_failure(&mut self, fault: String) -> Result<(), ConsumerError> {
        let last_error = Some(truncate_with_ellipsis(fault, FAULT_BYTES_MAX));
        let group = self.group_advanced_to(self.group.position);
        let failures = group.failures.saturating_add(1);
        self.write_group_if_unchanged(ConsumerGroupState { failures, last_error, ..group }, Vec::new()).await
    }

    /// Commits the first uncommitted record, which is at `offset`, and stores it as a dead letter with the given reason
    /// (truncated to 4 KiB), in one transaction. [`DeadLetters::list`](crate::DeadLetters::list) lists the dead
    /// letters. Only a [`HandlerLoop`](crate::HandlerLoop) retries them.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Superseded`] if this member is no longer active or the position was moved, and
    /// [`ConsumerError::Write`] if the write fails or its outcome is unknown. Returns [`ConsumerError::Tail`] if the
    /// record cannot be read from the log, and [`ConsumerError::Trimmed`] if it was trimmed. Fails like
    /// [`Consumer::commit_with`] if it is not the first record that was delivered and is not committed.
    pub async fn dead_letter(
        &mut self,
        offset: Offset,
        reason: impl Into<String>,
    ) -> Result<(), ConsumerError> {
        let reason = truncate_with_ellipsis(reason.into(), REASON_BYTES_MAX);
        let at_ms = self.client.wall_clock_ms();
        let (record, group) = match self.uncommitted.retried.iter().find(|retried| retried.offset == offset) {
            Some(retried) => (retried.clone(), self.group.clone()),
            None if self.uncommitted.is_retrying() => return Err(ConsumerError::NotDelivered(offset)),
            None => {
                self.uncommitted.check_is_next(&self.group, offset, 0)?;
                let Some(record) = self.client.groups().read_record(&self.group, offset).await? else {
                    return self.skip_trimmed_failure(offset).await;
                };
                let consecutive_dead_letters = self.group.consecutive_dead_letters.saturating_add(1);
                (
                    record,
                    ConsumerGroupState { consecutive_dead_letters, ..self.group_advanced_to(offset.plus(1)) },
                )
            }
        };

        let (overflow, ops) =
            DeadLetter { record, reason, at_ms, is_retry_pending: false }.into_write_ops(&self.group.name)?;
        if let Some(rest) = overflow {
            self.write_group_if_unchanged(self.group.clone(), vec![rest]).await?;
        }
        self.write_group_if_unchanged(group, ops.into()).await?;
        self.uncommitted.retried.retain(|retried| retried.offset != offset);
        Ok(())
    }

    /// Commits a failed record that was trimmed before it could be stored as a dead letter, if the member may skip it.
    async fn skip_trimmed_failure(&mut self, offset: Offset) -> Result<(), ConsumerError> {
        if !self.tail.skips_trimmed() {
            let group = self.group.parent_or_own_name().to_owned();
            return Err(ConsumerError::Trimmed {
                group,
                records: 1,
                is_counted: true,
                offsets: offset..offset.plus(1),
            });
        }
        self.write_group_if_unchanged(self.group_advanced_to(offset.plus(1)), Vec::new()).await?;
        self.tail.record_missed_dead_letter(&self.group.name, offset);
        Ok(())
    }

    /// Rewinds to the first uncommitted record, and restores the state of the last commit.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Tail`] if the client is closed or has reached its limit of open watches and tails.
    pub async fn rewind(&mut self) -> Result<(), ConsumerError> {
        self.tail.rewind(&self.group, self.uncommitted.first_offset()).await?;
        self.uncommitted = UncommittedRecords::default();
        self.uncommitted_app_state = None;
        self.is_terminated = false;
        Ok(())
    }

    /// Returns whether the stored group is unchanged since this member last read or wrote it.
    /// [`Groups::seek`](crate::Groups::seek) may have moved its position.
    pub(super) async fn is_stored_group_unchanged(&self) -> Result<bool, KvError> {
        let stored = self.lock().kv().get(self.group.storage_key()).await?;
        Ok(stored.is_some_and(|stored| stored.value == Some(self.group.encode())))
    }

    /// Leaves the group, so that the next member can take over immediately.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] if the request to release the lock is rejected or times out, or if the client is closed.
    /// The next member then takes over when the lease expires.
    pub async fn leave(self) -> Result<(), CallError> {
        self.membership.term.leave().await
    }
}

impl Stream for Consumer {
    type Item = Result<TailRecord, ConsumerError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_terminated {
            return Poll::Ready(None);
        }
        let next = ready!(self.poll_next_before(context, NO_END));
        self.is_terminated = next.is_err();
        Poll::Ready(next.transpose())
    }
}
