//! Consumer groups: one active member at a time reads the log, and each record is processed once.
//!
//! ```text
//!   the group's position and state   committed with the results in one transaction: see `group.rs`
//!   lock consumer/GROUP              held by the active member; the other members wait for it
//!   producer consumer/GROUP          appends the results
//! ```
//!
//! The members of a partitioned group divide the records by key hash: see `partitions.rs`.
//!
//! Results, state and position are always consistent: a commit moves the position only if it is unchanged. When a
//! paused member resumes after losing the lock, three checks reject its writes: the lock, the position and the producer
//! epoch.

use std::{
    collections::VecDeque,
    future::{pending, poll_fn},
    num::NonZeroU32,
    pin::pin,
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::{sync::watch, task::JoinHandle};

use crate::{
    client::Client,
    core::{NotAppliedError, Transaction},
    error::{AppendError, CallError, TailError},
    groups::{
        dead_letter::{DeadLetter, delete_dead_letter_ops, delete_orphaned_overflow, first_retry},
        error::ConsumerError,
        group::GroupExt as _,
        lag::LagCountMode,
        provenance_headers::{self, ProvenanceTracker},
    },
    keys::kv::KvError,
    locks::lock::{Lock, LockBuilder},
    protocol::{
        Compare, CompareOp, ConsumerGroupState, FenceScope, GroupLag, InvalidRequestPart, KeyRange, Offset,
        Op, RecordFilter, Rejection,
        batch::{BatchPushError, Record},
        limits::KV_BYTES_MAX,
    },
    records::{
        producer::Producer,
        tail::{Tail, TailRecord},
    },
};

/// Maximum size of a commit in bytes. Leaves a margin for what the brokers add to a transaction.
const COMMIT_BYTES_MAX: usize = KV_BYTES_MAX - (1 << 10);
/// Maximum length in bytes of the error message that [`Consumer::report_fault`] stores.
const FAULT_BYTES_MAX: usize = 256;
/// Maximum length of a dead letter's reason in bytes.
const REASON_BYTES_MAX: usize = 4 << 10;

/// Configures and joins a consumer group. Created by [`Client::consumer`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `join`"]
pub struct ConsumerBuilder {
    pub(crate) client: Client,
    pub(crate) group: String,
    pub(crate) filter: RecordFilter,
    pub(crate) may_change_filter: bool,
    pub(crate) from_end: bool,
    pub(crate) ttl: Duration,
    pub(crate) value: Bytes,
    /// The group's layout when this member first saw it or last joined it. Shared by clones, which are used to rejoin.
    pub(crate) seen_layout: Arc<Mutex<Option<GroupLayout>>>,
}

/// A group's filter and number of partitions.
type GroupLayout = (RecordFilter, Option<NonZeroU32>);

/// Whether a group already existed, as far as a joining member knows before it acquires the group's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupExistence {
    /// The member does not know whether the group exists, and may have to create it.
    Unknown,
    /// This member has just created the group at the first record of the log.
    New,
    /// The group existed. If it is missing now, it was deleted, and recreating it would process every record again.
    Existing,
}

impl ConsumerBuilder {
    /// Consumes only the records of this producer.
    pub fn producer(mut self, name: impl Into<String>) -> Self {
        self.filter.producer = Some(name.into());
        self
    }

    /// Consumes only the records whose key has this prefix.
    pub fn keys(mut self, prefix: impl Into<Bytes>) -> Self {
        self.filter.keys = Some(prefix.into());
        self
    }

    /// Replaces the group's filter if it differs from this builder's, instead of failing with
    /// [`ConsumerError::FilterMismatch`]. The group continues at its position and does not revisit records that the old
    /// filter skipped.
    ///
    /// If another client changes the filter later, this member does not change it back, but fails with
    /// [`ConsumerError::Reconfigured`].
    pub fn change_filter(mut self) -> Self {
        self.may_change_filter = true;
        self
    }

    /// Starts a new group at the end of the log instead of at the first record. An existing group always continues at
    /// its position.
    pub fn from_end(mut self) -> Self {
        self.from_end = true;
        self
    }

    /// Sets the TTL of the group's lock, which is how long other members wait if this member dies: 500 ms to an hour.
    /// Default: 10 s.
    ///
    /// A task on the same runtime renews the lock. If all runtime threads are blocked for the TTL, the member loses the
    /// lock and the record is delivered again. Run blocking work in `tokio::task::spawn_blocking`.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets a description of this member, which other clients can read from the group's lock.
    pub fn value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = value.into();
        self
    }

    /// Waits until this member is the active member, then continues at the group's position. Creates the group if it
    /// does not exist. Keeps waiting through outages.
    ///
    /// # Errors
    ///
    /// - [`ConsumerError::FilterMismatch`] or [`ConsumerError::Reconfigured`] if the group has a different filter.
    /// - [`ConsumerError::PartitionCountMismatch`] if the group is partitioned.
    /// - [`ConsumerError::NameTaken`] if the name belongs to a partition of another group.
    /// - [`ConsumerError::Trimmed`] if records were trimmed before the group processed them.
    /// - [`ConsumerError::Superseded`] if the group is deleted or moved while this member joins.
    /// - [`ConsumerError::Lock`] if the group's lock cannot be acquired, for example because the name or TTL is
    ///   invalid.
    /// - Any other variant if a broker rejects a request or the client is closed.
    pub async fn join(self) -> Result<Consumer, ConsumerError> {
        let group = ConsumerGroupState { name: self.group.clone(), ..ConsumerGroupState::default() };
        // Fail early if the group is incompatible, rather than after waiting for the lock. A read error is ignored,
        // because acquiring the lock waits until the cluster is reachable.
        let before = self.client.kv().get(group.key()).await.ok().flatten();
        if let Some(stored) = &before {
            self.check_compatible(&ConsumerGroupState::decode(stored)?, None)?;
        }
        let existence = if before.is_some() { GroupExistence::Existing } else { GroupExistence::Unknown };
        loop {
            let lock = self.lock(&group).fence(FenceScope::Producer(group.producer_name())).acquire().await?;
            let joined = tokio::select! {
                biased;
                // The lock was lost while joining, so another member may have made progress. Start over.
                () = lock.lost() => continue,
                joined = self.clone().activate(lock, None, existence) => joined,
            };
            match joined {
                Err(error) if error.is_outage() => {}
                joined => return joined,
            }
        }
    }

    /// Returns the builder for a group's lock.
    pub(crate) fn lock(&self, group: &ConsumerGroupState) -> LockBuilder {
        self.client.lock(group.producer_name()).ttl(self.ttl).value(self.value.clone())
    }

    /// Checks that the stored group is compatible with this builder's filter and with `partitions`.
    pub(crate) fn check_compatible(
        &self,
        existing: &ConsumerGroupState,
        partitions: Option<NonZeroU32>,
    ) -> Result<(), ConsumerError> {
        if existing.filter.partition != self.filter.partition {
            return Err(ConsumerError::NameTaken(existing.name.clone()));
        }
        if !self.may_change_filter && existing.filter != self.filter {
            return Err(ConsumerError::FilterMismatch(existing.filter.clone()));
        }
        let is_changed = self.has_layout_changed(existing);
        if is_changed && (&existing.filter, existing.partitions) != (&self.filter, partitions) {
            return Err(ConsumerError::Reconfigured);
        }
        match existing.partitions == partitions {
            true => Ok(()),
            false => Err(ConsumerError::PartitionCountMismatch(existing.partitions)),
        }
    }

    /// Returns whether the group's layout has changed since this member first saw it or last joined it.
    pub(crate) fn has_layout_changed(&self, existing: &ConsumerGroupState) -> bool {
        let layout = (existing.filter.clone(), existing.partitions);
        *self.seen_layout.lock().expect("mutex is not poisoned").get_or_insert(layout.clone()) != layout
    }

    /// Records that the group now has the layout that this member requested.
    pub(crate) fn record_joined(&self, partitions: Option<NonZeroU32>) {
        *self.seen_layout.lock().expect("mutex is not poisoned") = Some((self.filter.clone(), partitions));
    }

    /// Makes the holder of the group's lock its active member.
    pub(crate) async fn activate(
        self,
        lock: Lock,
        revoked: Option<watch::Receiver<bool>>,
        existence: GroupExistence,
    ) -> Result<Consumer, ConsumerError> {
        let new = ConsumerGroupState {
            name: self.group.clone(),
            filter: self.filter.clone(),
            ..ConsumerGroupState::default()
        };
        let (client, kv) = (self.client.clone(), lock.kv());
        let (stored, state) = tokio::try_join!(kv.get(new.key()), kv.get(new.state_key()))?;
        let existing = stored.as_ref().map(ConsumerGroupState::decode).transpose()?;
        existing.as_ref().map_or(Ok(()), |existing| self.check_compatible(existing, None))?;
        if existing.is_none() && existence != GroupExistence::Unknown {
            // The group was deleted or repartitioned. Acquiring the lock recreated the fence on the group's producer,
            // so remove that fence again.
            client.remove_fence(FenceScope::Producer(new.producer_name())).await?;
            return Err(ConsumerError::Superseded);
        }
        let writer = client.producer(new.producer_name()).open().await?;
        let is_new = existing
            .as_ref()
            .map_or(!self.from_end, |existing| existence == GroupExistence::New && existing.is_reset);
        let position = match &existing {
            Some(existing) if existing.filter == new.filter => None,
            Some(existing) => Some(existing.position),
            // Only the first member to join sets the group's position, so `from_end` has no effect for later members.
            None => Some(client.end().await.map(|log| if self.from_end { log.end } else { log.first })?),
        };
        let mut lag = match position {
            Some(position) => {
                set_position(&client, &lock, existing.as_ref(), (&new, position), is_new).await?
            }
            None => client.lag(&new).await?,
        };
        self.record_joined(None);
        let missed = client.missed_records(std::slice::from_ref(&lag)).await?[0];
        if missed > 0 && is_new {
            lag = set_position(&client, &lock, Some(&lag.group), (&new, lag.first), is_new).await?;
        } else if missed > 0 {
            return Err(ConsumerError::trimmed(&lag, missed));
        }
        // Skip ahead to the first offset at which the log can have a record for the group.
        let from = if is_new && !lag.is_exact { lag.first } else { lag.first_unprocessed.max(lag.first) };
        let tail = client.tail_filtered(from.max(lag.group.position), new.filter).await?;
        let mut consumer = Consumer {
            client,
            lock,
            revoked,
            producer: writer,
            tail,
            resume_task: None,
            group: lag.group,
            counted_from: lag.since,
            provenance: ProvenanceTracker::default(),
            uncommitted: VecDeque::new(),
            state: state.and_then(|state| state.value),
            next_state: None,
            retrying: Vec::new(),
        };
        if consumer.group.last_error.is_some() && lag.records == 0 {
            // Committing a record normally clears the group's `last_error`. No record is left to commit, so clear it
            // here.
            consumer
                .write(ConsumerGroupState { last_error: None, ..consumer.group.clone() }, Vec::new(), &[])
                .await?;
        }
        Ok(consumer)
    }
}

/// Moves a group to a position if the stored group still equals `existing`, and computes the group's lag.
async fn set_position(
    client: &Client,
    lock: &Lock,
    existing: Option<&ConsumerGroupState>,
    (group, position): (&ConsumerGroupState, Offset),
    is_new: bool,
) -> Result<GroupLag, ConsumerError> {
    let absent = Compare::Version(KeyRange::One(group.key()), CompareOp::Equal, 0);
    let put = Op::put(group.key(), group.reset_to(position, client.wall_clock_ms()).encode());
    let txn = Transaction::new().when(existing.map_or(absent, ConsumerGroupState::unchanged)).then(put);
    if lock.kv().transact(txn).await?.failed_compare.is_some() {
        return Err(ConsumerError::Superseded);
    }
    let mut lag = [client.lag(group).await?];
    client
        .count_lags(&mut lag, if is_new { LagCountMode::NewGroup } else { LagCountMode::TimeLimited })
        .await?;
    let [lag] = lag;
    Ok(lag)
}

/// Returns the offset at which to resume after the log was trimmed past the tail's offset `read`, or an error if the
/// group missed records. `seen` counts the group's committed records plus this member's uncommitted ones.
async fn resume_after_trim(
    client: Client,
    group: ConsumerGroupState,
    read: Offset,
    seen: u64,
) -> Result<Offset, ConsumerError> {
    let mut lag = client.lag(&group).await?;
    let passed = lag.group.processed.earlier + lag.group.processed.later;
    (lag.records, lag.first_unprocessed) =
        ((lag.records + passed).saturating_sub(seen), lag.first_unprocessed.max(read));
    match client.missed_records(std::slice::from_ref(&lag)).await?[0] {
        0 => Ok(lag.first),
        missed => Err(ConsumerError::trimmed(&lag, missed)),
    }
}

/// Truncates `text` to `bytes_max` bytes, and appends an ellipsis if it was longer.
fn truncated(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max));
        text.push('…');
    }
    text
}

/// The active member of a consumer group. Reads records, and commits its position atomically with its results.
///
/// ```no_run
/// use sequor_client::Record;
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut orders = client.consumer("billing").producer("orders").join().await?;
/// let mut number = match orders.state() {
///     Some(state) => std::str::from_utf8(state)?.parse()?,
///     None => 1,
/// };
/// loop {
///     let mut invoices = Vec::new();
///     for order in orders.next_batch(500).await? {
///         invoices.push(Record::new(format!("invoice {number} for {:?}", order.text())));
///         number += 1;
///     }
///     orders.set_state(number.to_string());
///     // Atomically appends the invoices, saves the invoice number and marks the orders as processed.
///     orders.commit(invoices).await?;
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Consumer {
    client: Client,
    lock: Lock,
    /// True once a rebalance has assigned this partition to another member.
    revoked: Option<watch::Receiver<bool>>,
    producer: Producer,
    tail: Tail,
    /// Finds the offset at which to resume after the log was trimmed past the tail's position. Runs as a tokio task so
    /// that `next` stays cancel safe.
    resume_task: Option<JoinHandle<Result<Offset, ConsumerError>>>,
    /// The group as this member last read or wrote it.
    group: ConsumerGroupState,
    /// The offset from which the brokers count this group's records: see [`GroupLag::since`].
    counted_from: Offset,
    provenance: ProvenanceTracker,
    /// The offsets of the records that were returned to the caller but not yet committed.
    uncommitted: VecDeque<Offset>,
    state: Option<Bytes>,
    /// The application state that the next commit writes.
    next_state: Option<Bytes>,
    /// The dead letters being retried, in offset order. While this list is not empty, a commit marks these records as
    /// processed instead of records from the log.
    retrying: Vec<TailRecord>,
}

impl Consumer {
    /// Waits for the next record, without a timeout. Skips the group's own results and records that other groups
    /// derived from them. Cancel safe.
    ///
    /// # Errors
    ///
    /// - [`ConsumerError::Superseded`] if this member has lost its lock, or if its partition was revoked and nothing is
    ///   left to commit.
    /// - [`ConsumerError::Trimmed`] if records were trimmed before the group processed them.
    /// - [`ConsumerError::Tail`] if the log cannot be read or the client is closed.
    /// - [`ConsumerError::Call`] if the request that checks for missed records after a trim fails.
    pub async fn next(&mut self) -> Result<TailRecord, ConsumerError> {
        loop {
            if let Some(record) = self.next_before(Offset(u64::MAX)).await? {
                return Ok(record);
            }
        }
    }

    /// Waits for the next record, and returns it with the records that are already buffered: at least one and at most
    /// `max`. Commit them together, because a commit costs much more than a record. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Consumer::next`]: when this member is superseded, unprocessed records were
    /// trimmed, or the log cannot be read.
    pub async fn next_batch(&mut self, max: usize) -> Result<Vec<TailRecord>, ConsumerError> {
        let mut batch = vec![self.next().await?];
        while batch.len() < max
            && let Some(next) = self.next().now_or_never()
        {
            batch.push(next?);
        }
        Ok(batch)
    }

    /// Like [`Consumer::next`], but returns `None` if the group has no more records before the offset `end`.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Consumer::next`]: when this member is superseded, unprocessed records were
    /// trimmed, or the log cannot be read.
    pub async fn next_before(&mut self, end: Offset) -> Result<Option<TailRecord>, ConsumerError> {
        loop {
            if let Some(resume_task) = &mut self.resume_task {
                let from = resume_task.await.unwrap_or(Err(TailError::Closed.into()));
                // Store the result, so that the next call reuses it if this call is cancelled or fails before the new
                // tail is open.
                self.resume_task = Some(self.client.config().spawn(std::future::ready(from.clone())));
                self.tail = self.client.tail_filtered(from?, self.group.filter.clone()).await?;
                self.resume_task = None;
            }
            let lease = self.lock.lease();
            let is_idle = self.provenance.is_empty() && self.retrying.is_empty();
            if !lease.is_alive().await || (is_idle && self.is_revoked()) {
                return Err(ConsumerError::Superseded);
            }
            let revoked = async {
                match &mut self.revoked {
                    Some(revoked) if is_idle => _ = revoked.wait_for(|is_revoked| *is_revoked).await,
                    _ => pending().await,
                }
            };
            let next = {
                let (mut next, mut revoked) = (pin!(self.tail.next_before(end)), pin!(revoked));
                // The process may have been paused since the last lease check. A record taken from the tail must be
                // returned, so check the lease before polling.
                poll_fn(|context| {
                    if lease.remaining().is_zero() || revoked.as_mut().poll(context).is_ready() {
                        return Poll::Ready(None);
                    }
                    next.as_mut().poll(context).map(Some)
                })
                .await
            };
            let Some(next) = next else { continue };
            if next.as_ref().is_err_and(|error| error.trimmed_before().is_some()) {
                let seen =
                    self.group.processed.earlier + self.group.processed.later + self.uncommitted.len() as u64;
                let resume =
                    resume_after_trim(self.client.clone(), self.group.clone(), self.read_position(), seen);
                self.resume_task = Some(self.client.config().spawn(resume));
                continue;
            }
            let Some(record) = next? else { return Ok(None) };
            let groups = provenance_headers::groups(&record.record);
            if !groups.contains(self.group.base_name().as_bytes()) && record.offset >= self.group.position {
                self.provenance.push(record.offset, groups);
                self.uncommitted.push_back(record.offset);
                return Ok(Some(record));
            }
        }
    }

    /// Returns whether a rebalance has assigned this partition to another member. If so, commit and leave: once nothing
    /// is left to commit, [`Consumer::next`] returns [`ConsumerError::Superseded`].
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        // A dropped `PartitionedConsumer` can no longer signal a revocation, so a closed channel counts as revoked.
        let is_revoked =
            |revoked: &watch::Receiver<bool>| *revoked.borrow() || revoked.has_changed().is_err();
        self.revoked.as_ref().is_some_and(is_revoked)
    }

    /// Returns the next dead letter that is queued for retry ([`Client::retry_dead_letter`]), or `None` if there is
    /// none. Until all records returned by this method are committed, commits apply only to them.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Kv`] if a request is rejected or times out, or if the dead letter cannot be decoded.
    pub async fn next_retry(&mut self) -> Result<Option<TailRecord>, ConsumerError> {
        let from = self.retrying.last().map_or(Offset(0), |last| last.offset.plus(1));
        let next = first_retry(self.lock.kv(), &self.group.name, from).await?;
        self.retrying.extend(next.clone());
        Ok(next)
    }

    /// Returns whether a dead letter is queued for retry: see [`Consumer::next_retry`].
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Kv`] if a request is rejected or times out, or if the dead letter cannot be decoded.
    pub async fn has_retry(&self) -> Result<bool, ConsumerError> {
        Ok(first_retry(self.lock.kv(), &self.group.name, Offset(0)).await?.is_some())
    }

    /// Returns the group as this member last read or wrote it: its name, its position and the failure count of its
    /// first uncommitted record.
    #[must_use]
    pub fn group(&self) -> &ConsumerGroupState {
        &self.group
    }

    /// Returns the offset up to which this member has read the log, including the records that it skipped.
    #[must_use]
    pub fn read_position(&self) -> Offset {
        self.tail.position()
    }

    /// Returns the lock that makes this member the active member.
    #[must_use]
    pub fn lock(&self) -> &Lock {
        &self.lock
    }

    /// Returns the application state that is stored with the group's position, or the uncommitted state from
    /// [`Consumer::set_state`]. Returns `None` if no state was ever set.
    #[must_use]
    pub fn state(&self) -> Option<&Bytes> {
        self.next_state.as_ref().or(self.state.as_ref())
    }

    /// Sets the application state. The next commit writes it in the same transaction as the results and the position.
    /// If that commit fails, the state reverts to its previous value.
    pub fn set_state(&mut self, state: impl Into<Bytes>) {
        self.next_state = Some(state.into());
    }

    /// Commits all records that [`Consumer::next`] has returned and appends the results, in one transaction.
    ///
    /// # Errors
    ///
    /// - [`ConsumerError::Superseded`] if this member is no longer active or the position was moved. Nothing was
    ///   written.
    /// - [`ConsumerError::Write`] if the write failed or its outcome is unknown.
    /// - [`ConsumerError::TooLarge`] if the results and the state do not fit into one transaction (959 KiB).
    /// - [`ConsumerError::Record`] if a result exceeds a record limit.
    ///
    /// After `Superseded` or `Write`, join the group again. After `TooLarge` or `Record`, calling [`Consumer::rewind`]
    /// is enough.
    pub async fn commit(&mut self, results: impl IntoIterator<Item = Record>) -> Result<(), ConsumerError> {
        self.commit_up_to(self.read_position(), results).await
    }

    /// Commits the records before the offset `end` and appends the results, in one transaction.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Consumer::commit`]: when this member is superseded, the write fails, or the
    /// results are too large.
    pub async fn commit_up_to(
        &mut self,
        end: Offset,
        results: impl IntoIterator<Item = Record>,
    ) -> Result<(), ConsumerError> {
        self.commit_each([(end, results)]).await
    }

    /// Applies several commits in one transaction. Each commit is a pair of the exclusive end offset of the processed
    /// records, and the result records to append.
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`Consumer::commit`]: when this member is superseded, the write fails, or the
    /// results are too large.
    pub async fn commit_each<R: IntoIterator<Item = Record>>(
        &mut self,
        commits: impl IntoIterator<Item = (Offset, R)>,
    ) -> Result<(), ConsumerError> {
        let (mut position, mut all, mut retried) = (self.group.position, Vec::new(), 0);
        for (end, results) in commits {
            let mut groups = if self.retrying.is_empty() {
                self.provenance.common(std::mem::replace(&mut position, end), end)
            } else {
                let these = self.retrying[retried..].iter().take_while(|record| record.offset < end);
                let each: Vec<_> = these.map(|record| provenance_headers::groups(&record.record)).collect();
                retried += each.len();
                each.into_iter().reduce(|common, groups| &common & &groups).unwrap_or_default()
            };
            groups.insert(self.group.base_name().to_owned().into());
            all.extend(results.into_iter().map(|result| provenance_headers::with_groups(result, &groups)));
        }
        let delete_ops = |record: &TailRecord| delete_dead_letter_ops(&self.group.name, record.offset);
        let mut ops: Vec<_> = self.retrying[..retried].iter().flat_map(delete_ops).collect();
        let state = self.next_state.take();
        ops.extend(state.clone().map(|state| Op::put(self.group.state_key(), state)));
        let mut group = self.advanced_to(position);
        if retried > 0 {
            group.consecutive_dead_letters = 0;
        }
        if self.group.failures > 0 && group.failures == 0 {
            // An earlier member may have died between the two writes of a large dead letter. Delete the overflow key
            // that it would have left.
            ops.push(delete_orphaned_overflow(&group.name, self.group.position));
        }
        self.write(group, ops, &all).await?;
        self.retrying.drain(..retried);
        self.state = state.or(self.state.take());
        Ok(())
    }

    /// Writes `group`, applies `ops` and appends `records` in one transaction, provided that the stored group is
    /// unchanged.
    async fn write(
        &mut self,
        group: ConsumerGroupState,
        ops: Vec<Op>,
        records: &[Record],
    ) -> Result<(), ConsumerError> {
        let group = ConsumerGroupState { is_reset: false, updated_ms: self.client.wall_clock_ms(), ..group };
        let write =
            self.lock.transaction().when(self.group.unchanged()).then(Op::put(group.key(), group.encode()));
        let base_bytes = write.bytes();
        let mut write = ops.into_iter().fold(write, Transaction::then);
        let ops_bytes = write.bytes() - base_bytes;
        let results = records.iter().map(|record| {
            record.key.as_ref().map_or(0, Bytes::len) + record.value.as_ref().map_or(0, Bytes::len)
        });
        let too_large =
            ConsumerError::TooLarge { bytes: ops_bytes + results.sum::<usize>(), limit: COMMIT_BYTES_MAX };
        for record in records {
            write = match write.append(record) {
                Ok(write) => write,
                Err(BatchPushError::Record(rejection))
                    if !matches!(
                        rejection,
                        Rejection::TooLarge { what: InvalidRequestPart::Records, .. }
                    ) =>
                {
                    return Err(BatchPushError::Record(rejection).into());
                }
                Err(_) => return Err(too_large),
            };
        }
        if write.bytes() > COMMIT_BYTES_MAX {
            return Err(too_large);
        }
        match self.producer.transact(write).await {
            Ok(done) if done.failed_compare.is_none() => {}
            // Another client moved the position, joined the group, or deleted the group and its producer.
            Ok(_)
            | Err(AppendError::Failed(NotAppliedError::Rejected(
                Rejection::SessionExpired | Rejection::Fenced { .. } | Rejection::FencingTokenRequired { .. },
            ))) => {
                return Err(ConsumerError::Superseded);
            }
            Err(error) => return Err(error.into()),
        }
        self.provenance.discard_before(group.position);
        self.uncommitted.drain(..self.uncommitted.partition_point(|offset| *offset < group.position));
        self.group = group;
        Ok(())
    }

    /// Returns the group as it will be once the records before `end` are committed. The position skips ahead to the
    /// next uncommitted record that this member has received, so that a trim up to that record is not mistaken for
    /// missed records.
    fn advanced_to(&self, end: Offset) -> ConsumerGroupState {
        let done = self.uncommitted.partition_point(|offset| *offset < end);
        let earlier = self.uncommitted.partition_point(|offset| *offset < end.min(self.counted_from));
        let position = self.uncommitted.get(done).copied().unwrap_or(end).max(self.group.position);
        let mut group = ConsumerGroupState { position, ..self.group.clone() };
        group.processed.earlier += earlier as u64;
        group.processed.later += (done - earlier) as u64;
        // Reset the failure counters only if a record was processed, not if the position merely moved past skipped
        // records.
        if done > 0 {
            ConsumerGroupState { failures: 0, consecutive_dead_letters: 0, last_error: None, ..group }
        } else {
            group
        }
    }

    /// Stores an error message that explains why this member cannot make progress. `sequor check` and the metrics
    /// report the error until the group processes a record. The message is truncated to 256 bytes.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Superseded`] if this member is no longer active or the position was moved, and
    /// [`ConsumerError::Write`] if the write fails or its outcome is unknown.
    pub async fn report_fault(&mut self, fault: impl Into<String>) -> Result<(), ConsumerError> {
        let fault = Some(truncated(fault.into(), FAULT_BYTES_MAX));
        self.write(
            ConsumerGroupState { last_error: fault, ..self.advanced_to(self.group.position) },
            Vec::new(),
            &[],
        )
        .await
    }

    /// Records a failed attempt to process the first uncommitted record. Returns the number of failed attempts,
    /// including those of earlier members. Committing the record resets the count.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Superseded`] if this member is no longer active or the position was moved, and
    /// [`ConsumerError::Write`] if the write fails or its outcome is unknown.
    pub async fn record_failure(&mut self) -> Result<u32, ConsumerError> {
        let failures = self.group.failures.saturating_add(1);
        self.write(ConsumerGroupState { failures, ..self.advanced_to(self.group.position) }, Vec::new(), &[])
            .await?;
        Ok(failures)
    }

    /// Commits the records up to and including `offset`, and stores that record as a dead letter with the given reason
    /// (truncated to 4 KiB), in one transaction. A record from [`Consumer::next_retry`] becomes a dead letter again.
    /// [`Client::dead_letters`] lists the dead letters.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Superseded`] if this member is no longer active or the position was moved, and
    /// [`ConsumerError::Write`] if the write fails or its outcome is unknown. Returns [`ConsumerError::Tail`] if the
    /// record cannot be read from the log, for example because it was trimmed.
    pub async fn dead_letter(
        &mut self,
        offset: Offset,
        reason: impl Into<String>,
    ) -> Result<(), ConsumerError> {
        let (reason, at_ms) = (truncated(reason.into(), REASON_BYTES_MAX), self.client.wall_clock_ms());
        let (record, group) = match self.retrying.iter().find(|retried| retried.offset == offset) {
            Some(retried) => (retried.clone(), self.group.clone()),
            None => {
                let record = self.client.tail(offset).await?.next().await?;
                // After a rewind, the record may be missing from `uncommitted`, because this member has not read it
                // again yet.
                if let Err(at) = self.uncommitted.binary_search(&offset) {
                    self.uncommitted.insert(at, offset);
                }
                let is_first = self.uncommitted.front() == Some(&offset);
                let consecutive_dead_letters =
                    if is_first { self.group.consecutive_dead_letters.saturating_add(1) } else { 1 };
                (record, ConsumerGroupState { consecutive_dead_letters, ..self.advanced_to(offset.plus(1)) })
            }
        };
        let (overflow, ops) =
            DeadLetter { record, reason, at_ms, is_retry_pending: false }.into_ops(&self.group.name)?;
        if let Some(rest) = overflow {
            self.write(self.group.clone(), vec![rest], &[]).await?;
        }
        self.write(group, ops.into(), &[]).await?;
        self.retrying.retain(|retried| retried.offset != offset);
        Ok(())
    }

    /// Rewinds to the first uncommitted record, and restores the state of the last commit.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Tail`] if the client is closed or has reached its limit of open watches and tails.
    pub async fn rewind(&mut self) -> Result<(), ConsumerError> {
        self.tail = self.client.tail_filtered(self.group.position, self.group.filter.clone()).await?;
        (self.provenance, self.next_state, self.retrying, self.resume_task) =
            (ProvenanceTracker::default(), None, Vec::new(), None);
        self.uncommitted.clear();
        Ok(())
    }

    /// Returns whether the stored group is unchanged since this member last read or wrote it. [`Client::seek`] may have
    /// moved its position.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn is_current(&self) -> Result<bool, KvError> {
        let stored = self.lock.kv().get(self.group.key()).await?;
        Ok(stored.is_some_and(|stored| stored.value == Some(self.group.encode())))
    }

    /// Leaves the group, so that the next member can take over immediately.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] if the request to release the lock is rejected or times out, or if the client is closed.
    /// The next member then takes over when the lease expires.
    pub async fn leave(self) -> Result<(), CallError> {
        self.lock.release().await
    }
}

impl Client {
    /// Returns a builder for the consumer group with this name, which must have 1 to 246 bytes and no NUL byte. Call
    /// [`ConsumerBuilder::join`] to join the group.
    pub fn consumer(&self, group: impl Into<String>) -> ConsumerBuilder {
        let (group, ttl) = (group.into(), Duration::from_secs(10));
        ConsumerBuilder {
            client: self.clone(),
            group,
            filter: RecordFilter::default(),
            may_change_filter: false,
            from_end: false,
            ttl,
            value: Bytes::new(),
            seen_layout: Arc::default(),
        }
    }
}
