//! The key-value view: reads, writes and transactions.
//!
//! Reads are linearizable unless the caller allows stale reads ([`Kv::with_reads`]). Each write is a transaction and is
//! applied at most once, across retries and leader changes.
//!
//! | write | how the brokers deduplicate a retry | log entries |
//! |---|---|---|
//! | the first of a handle, for up to 16 handles per minute | by an idempotency key, until its deadline | one |
//! | all others | by the sequence numbers of the client's session (`write_session.rs`) | one, and two for the session |
//!
//! A program that writes only once therefore adds only one log entry. Later writes of the handle wait for the first
//! one, to preserve their order. If the brokers have no room for one of the two, the write uses the other.
//!
//! The session is internal. If it expires while the process is paused or disconnected, the client opens a new one. Only
//! a write that was in flight at that time has an unknown outcome.

use std::{mem, sync::Arc, time::Duration};

use bytes::Bytes;
use thiserror::Error;
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::Instant,
};
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    IntoBytes,
    client::Client,
    core::{SubscriptionFailure, Transaction},
    error::{AppendError, CallError, OpenProducerError, TailError, is_outage},
    keys::{watch::Watcher, write_session::SessionKind},
    network::driver_commands::DriverCommand,
    protocol::{
        AclRule, Compare, CompareOp, FailedCompare, GetEndRequest, Instance, KeepAliveRequest, KeyRange,
        KeyValue, LimitedResourceKind, Offset, OffsetSpec, Op, OpResult, RangeQuery, RangeRequest,
        RangeResult, ReadConsistency, Rejection, Response, RetainRequest, Revision, SessionPurpose,
        TransactionResult, WatchQuery,
    },
    stored::DecodeError,
};

/// A handle to the cluster's key-value view, created by [`Client::kv`]. Cheap to clone. The writes of a handle and
/// its clones keep their order. All handles of a client share its session.
///
/// Reads are linearizable unless [`Kv::with_reads`] allows stale reads. Writes are retried automatically and
/// deduplicated, so each is applied at most once. A key has at most 4 KiB, and a transaction at most 960 KiB.
///
/// ```no_run
/// use sequor_client::{CasResult, Compare, KeyRange, Op, RangeQuery, Transaction};
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let kv = client.kv();
/// kv.put("config/mode", "fast").await?;
/// let mode = kv.get("config/mode").await?.expect("the key was just written");
/// println!("{:?} since revision {}", mode.value, mode.modified);
///
/// // Compare-and-set: writes only if the key is unchanged.
/// if let CasResult::Conflict { current } = kv.update("config/mode", "safe", mode.modified).await? {
///     println!("another client changed the key: {current:?}");
/// }
///
/// // A transaction is atomic.
/// let acquire = Transaction::new()
///     .when(Compare::absent("locks/deploy"))
///     .then(Op::put("locks/deploy", "me"))
///     .otherwise(Op::get(RangeQuery::new(KeyRange::one("locks/deploy"))));
/// println!("acquired: {}", kv.transact(acquire).await?.failed_compare.is_none());
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Kv {
    client: Client,
    session_kind: SessionKind,
    /// Whether the handle has written. A write holds this FIFO lock until no later one can overtake it.
    has_written: Arc<Mutex<bool>>,
    read_consistency: ReadConsistency,
}

/// The result of a conditional write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CasResult {
    /// The key was written.
    Written {
        /// The new revision.
        revision: Revision,
    },
    /// The condition did not hold, and nothing was written.
    Conflict {
        /// The current value of the key, or `None` if the key does not exist.
        current: Option<KeyValue>,
    },
}

/// An error from reading or writing keys.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum KvError {
    /// A request was rejected or timed out, or the client is closed. No key was written.
    #[error(transparent)]
    Read(#[from] CallError),
    /// The session for writes could not be opened. Nothing was written.
    #[error("cannot open a session for writes")]
    Session(#[from] OpenProducerError),
    /// The write failed, or its outcome is unknown.
    #[error(transparent)]
    Write(#[from] AppendError),
    /// The range to delete covers all keys, as an empty prefix does. Nothing was deleted.
    #[error(
        "nothing was deleted: an empty prefix matches every key. Call `Kv::delete_all` to delete all keys"
    )]
    EmptyPrefix,
    /// The caller expected a value, but the key does not exist.
    #[error("there is no key {}", String::from_utf8_lossy(.key))]
    NoSuchKey {
        /// The key that does not exist.
        key: Bytes,
    },
    /// The value of a reserved key has an unknown format version, or is malformed.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

impl From<TailError> for KvError {
    /// Converts the error that ended a watch.
    fn from(error: TailError) -> Self {
        match error {
            TailError::Failed(SubscriptionFailure::Rejected(rejection)) => {
                CallError::Rejected(rejection).into()
            }
            TailError::TooManySubscriptions(limit) => CallError::from(limit).into(),
            _ => CallError::Closed.into(),
        }
    }
}

impl KvError {
    /// Converts the error of a write that was sent without a session.
    fn from_sessionless_write(error: CallError) -> Self {
        match error {
            CallError::Rejected(rejection) => Self::Write(AppendError::from_rejection(rejection)),
            CallError::Unknown { last, source } => Self::Write(AppendError::Unknown { last, source }),
            CallError::Closed => Self::Write(AppendError::Closed),
            not_applied => Self::Read(not_applied),
        }
    }

    /// Returns whether the cluster did not respond in time. A write may still have been applied: see
    /// [`KvError::outcome`].
    #[must_use]
    #[doc(hidden)]
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Read(error) => error.is_outage(),
            Self::Session(OpenProducerError::TimedOut { last, .. })
            | Self::Write(AppendError::Unknown { last, .. } | AppendError::TimedOut { last, .. }) => {
                is_outage(last.as_ref())
            }
            _ => false,
        }
    }

    /// Returns the brokers' rejection, if the request was rejected.
    #[must_use]
    pub fn rejection(&self) -> Option<&Rejection> {
        match self {
            Self::Read(CallError::Rejected(rejection)) => Some(rejection),
            Self::Session(error) => error.rejection(),
            Self::Write(error) => error.rejection(),
            _ => None,
        }
    }

    /// Replaces a missing rule `NAMESPACE NAME` with `manage NAMESPACE NAME`. A call that manages an object reads it
    /// first, so the brokers name a rule that does not suffice for the call.
    #[must_use]
    #[doc(hidden)]
    pub fn with_manage_rule(mut self) -> Self {
        if let Self::Read(CallError::Rejected(rejection)) | Self::Write(AppendError::Rejected(rejection)) =
            &mut self
            && let Rejection::PermissionDenied { missing_rule, .. } = rejection
            && let Ok(AclRule::Use { namespace, names }) = missing_rule.parse()
        {
            *missing_rule = AclRule::Manage { namespace, names }.to_string();
        }
        self
    }
}

impl Client {
    /// Returns a handle to the cluster's key-value view.
    #[must_use]
    pub fn kv(&self) -> Kv {
        self.kv_in_session(SessionKind::Keys)
    }

    pub(crate) fn kv_in_session(&self, session_kind: SessionKind) -> Kv {
        Kv {
            client: self.clone(),
            session_kind,
            has_written: Arc::default(),
            read_consistency: ReadConsistency::Leader,
        }
    }
}

impl Kv {
    /// Returns the client that this handle uses.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns a handle that reads with the given consistency level, which can allow brokers other than the leader to
    /// serve reads. [`ReadConsistency::Any`] takes load off the leader. [`ReadConsistency::Stale`] is served
    /// immediately, even without a quorum. Writes still go to the leader, and watches are not affected.
    ///
    /// ```no_run
    /// use sequor_client::ReadConsistency;
    ///
    /// # async fn example(kv: sequor_client::Kv) -> Result<(), sequor_client::KvError> {
    /// let possibly_stale = kv.with_reads(ReadConsistency::Stale).get("config/mode").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_reads(&self, reads: ReadConsistency) -> Self {
        Self { read_consistency: reads, ..self.clone() }
    }

    /// Returns the value and metadata of a key, or `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the read is rejected (for example, by an ACL) or times out, or if the client is
    /// closed.
    pub async fn get(&self, key: impl IntoBytes) -> Result<Option<KeyValue>, KvError> {
        let mut read = self.range(RangeQuery::new(KeyRange::One(key.into_bytes()))).await?;
        Ok(read.page.items.pop())
    }

    /// Returns one page of the keys that match a query. A page holds less than 1 MiB. If more keys remain,
    /// [`RangeQuery::next_page`] returns the query for the next page. [`Kv::all`] handles the paging.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the read is rejected or times out, or if the client is closed. The rejection is
    /// [`Rejection::Compacted`] or [`Rejection::FutureRevision`] if the query's revision is not available.
    pub async fn range(&self, query: RangeQuery) -> Result<RangeResult, KvError> {
        Ok(self.client.read(RangeRequest { query, history: false }, self.read_consistency).await?)
    }

    /// Returns all keys that match a query, using as many requests as necessary. All pages are read at the same
    /// revision.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed. The rejection is
    /// [`Rejection::Compacted`] if the revision is compacted before the last page is read.
    pub async fn all(&self, query: RangeQuery) -> Result<RangeResult, KvError> {
        let mut all = self.range(query.clone()).await?;
        let mut next = query.next_page(&all);
        while let Some(query) = next {
            let page = self.range(query.clone()).await?;
            next = query.next_page(&page);
            all.page.items.extend(page.page.items);
            all.page.rest = page.page.rest;
        }
        Ok(all)
    }

    /// Returns the past values of a key, newest first, as far back as the brokers retain them ([`Kv::set_retention`],
    /// [`Kv::compact`]). With `before`, returns only values from earlier revisions. A deletion is an item with
    /// version 0. Returns at most `limit` items or, if `limit` is 0, as many as fit into one response.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the read is rejected or times out, or if the client is closed.
    pub async fn history(
        &self,
        key: impl IntoBytes,
        before: Option<Revision>,
        limit: u32,
    ) -> Result<RangeResult, KvError> {
        let at = before.map(|before| Revision(before.0.saturating_sub(1)));
        let query = RangeQuery { at, ..RangeQuery::new(KeyRange::one(key)).limit(limit) };
        Ok(self.client.read(RangeRequest { query, history: true }, self.read_consistency).await?)
    }

    /// Sets the value of a key. Returns the new revision.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected (for example, because the key exceeds 4 KiB) or times out, or if
    /// the client is closed. The write may still have been applied: see [`Kv::transact`].
    pub async fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Result<Revision, KvError> {
        Ok(self.transact(Transaction::new().then(Op::put(key, value))).await?.revision)
    }

    /// Sets the value of a key that expires after `ttl` (500 ms to ten years) unless it is put again. Returns the new
    /// revision.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the key's lease cannot be granted, for example because `ttl` is out of range.
    /// Otherwise fails if the write or the lease renewal is rejected or times out: see [`Kv::transact`].
    pub async fn put_with_ttl(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        ttl: Duration,
    ) -> Result<Revision, KvError> {
        let key = key.into_bytes();
        let value = value.into_bytes();
        // Derive the lease's instance id from the key and the TTL, so that repeated puts reuse one lease.
        let instance_hash = xxh3_128(&[&ttl.as_millis().to_le_bytes()[..], &key].concat());
        let mut is_retry = false;
        loop {
            let lease = self
                .client
                .leases()
                .grant_for_instance(Instance(instance_hash.to_le_bytes()), ttl, SessionPurpose::Lease)
                .await?;

            let put = Transaction::new().then(Op::put(key.clone(), value.clone()).with_lease(lease));
            let (renewed, done) = tokio::join!(
                self.client.call(KeepAliveRequest { sessions: vec![lease.into()] }),
                self.transact(put)
            );
            match renewed {
                Ok(alive) if alive.ttls_ms != [0] => return Ok(done?.revision),
                // The renewal failed. Report an error even if the key was written, because it may still expire at the
                // time set by the previous put.
                Err(error) => {
                    return Err(done.err().unwrap_or_else(|| KvError::from_sessionless_write(error)));
                }
                Ok(_) if is_retry => return Err(CallError::Rejected(Rejection::NoSuchLease { lease }).into()),
                Ok(_) => {}
            }

            // The reused lease has just expired, which deletes the key. Retry once with a new lease.
            is_retry = true;
        }
    }

    /// Sets the value of a key only if the key does not exist.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected (for example, because the key exceeds 4 KiB) or times out, or if
    /// the client is closed. The write may still have been applied: see [`Kv::transact`].
    pub async fn create(&self, key: impl IntoBytes, value: impl IntoBytes) -> Result<CasResult, KvError> {
        let key = key.into_bytes();
        self.write_if(Compare::absent(key.clone()), Op::put(key, value)).await
    }

    /// Sets the value of a key only if its last modification was at the revision `modified`. The key keeps its lease.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected (for example, because the key exceeds 4 KiB) or times out, or if
    /// the client is closed. The write may still have been applied: see [`Kv::transact`].
    pub async fn update(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        modified: Revision,
    ) -> Result<CasResult, KvError> {
        let key = key.into_bytes();
        let unchanged = Compare::Modified(KeyRange::One(key.clone()), CompareOp::Equal, modified);
        self.write_if(unchanged, Op::put(key, value).keeping_lease()).await
    }

    /// Compare-and-set: sets the value of a key only if it has the expected value. If `expected` is `None`, the key
    /// must not exist. The key keeps its lease.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::NoSuchKey`] if a value is expected and the key does not exist. Otherwise fails if the write
    /// is rejected or times out, or if the client is closed: see [`Kv::transact`].
    pub async fn cas(
        &self,
        key: impl IntoBytes,
        expected: Option<Bytes>,
        value: impl IntoBytes,
    ) -> Result<CasResult, KvError> {
        let key = key.into_bytes();
        let Some(expected) = expected else { return self.create(key, value).await };
        let same = Compare::Value(KeyRange::One(key.clone()), CompareOp::Equal, expected);
        match self.write_if(same, Op::put(key.clone(), value).keeping_lease()).await? {
            CasResult::Conflict { current: None } => Err(KvError::NoSuchKey { key }),
            swap => Ok(swap),
        }
    }

    /// Atomically adds to a counter and returns its new value: see [`Op::Add`]. Concurrent additions do not conflict,
    /// so no client has to retry.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Write`] with [`Rejection::InvalidCounter`] if the value or the sum is not an integer from 0
    /// to 2^64 - 1. Otherwise fails if the write is rejected or times out, or if the client is closed: see
    /// [`Kv::transact`].
    pub async fn add(&self, key: impl IntoBytes, by: i64) -> Result<u64, KvError> {
        let key = key.into_bytes();
        match self.transact(Transaction::new().then(Op::add(key.clone(), by))).await?.results[..] {
            [OpResult::Added { sum }] => Ok(sum),
            _ => Err(DecodeError::malformed(&key).into()),
        }
    }

    /// Deletes keys. Returns the number of keys deleted.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::EmptyPrefix`] if the range covers all keys: use [`Kv::delete_all`] for that. Returns another
    /// [`KvError`] if the write is rejected or times out, or if the client is closed. The keys may then have been
    /// deleted: see [`Kv::transact`].
    pub async fn delete(&self, keys: KeyRange) -> Result<u64, KvError> {
        if keys.contains_all(&KeyRange::all()) {
            return Err(KvError::EmptyPrefix);
        }
        self.delete_range(keys).await
    }

    /// Deletes all keys except the reserved keys. Returns the number of keys deleted.
    ///
    /// # Errors
    ///
    /// Returns a [`KvError`] if the write is rejected or times out, or if the client is closed. The keys may still have
    /// been deleted: see [`Kv::transact`].
    pub async fn delete_all(&self) -> Result<u64, KvError> {
        self.delete_range(KeyRange::all()).await
    }

    async fn delete_range(&self, keys: KeyRange) -> Result<u64, KvError> {
        let done = self.transact(Transaction::new().then(Op::delete(keys))).await?;
        Ok(match done.results.first() {
            Some(OpResult::Deleted { count, .. }) => *count,
            _ => 0,
        })
    }

    async fn write_if(&self, condition: Compare, op: Op) -> Result<CasResult, KvError> {
        let keys = condition.keys().cloned();
        let done = self.transact(Transaction::new().when(condition).then(op)).await?;
        Ok(match (done.failed_compare, keys) {
            (None, _) => CasResult::Written { revision: done.revision },
            // The response to a duplicate may lack the value that the first attempt found, so read the key.
            (Some(FailedCompare { found: None, .. }), Some(KeyRange::One(key))) if done.duplicate => {
                CasResult::Conflict { current: self.get(key).await? }
            }
            (Some(failed), _) => CasResult::Conflict { current: failed.found },
        })
    }

    /// Runs a transaction atomically. A failed compare is not an error: the response reports it.
    ///
    /// # Errors
    ///
    /// - [`KvError::Write`] if the brokers reject the transaction (for example, because of a size limit, an ACL or a
    ///   fence), if it times out, or if the client is closed. The transaction may have been applied: see
    ///   [`KvError::outcome`].
    /// - [`KvError::Session`] if the client's session cannot be opened. Nothing was written.
    /// - [`KvError::Read`] if the handle's first write times out and was definitely not applied.
    pub async fn transact(&self, mut transaction: Transaction) -> Result<TransactionResult, KvError> {
        let deadline = Instant::now() + self.client.config().request_timeout;
        transaction.newest_token_at_submit = Some(self.client.highest_fencing_token());
        let mut has_written = Arc::clone(&self.has_written).lock_owned().await;
        let is_first = !mem::replace(&mut *has_written, true);
        let outcome = if is_first
            && transaction.sequence_count() == 1
            && self.client.write_sessions().try_write_without_session(&transaction)
        {
            self.spawn_write(|kv| async move {
                match kv.write_without_session(transaction.clone(), deadline).await {
                    Err(error) if is_full(&error, LimitedResourceKind::IdempotencyKeys) => {
                        Box::pin(kv.write_in_session(transaction, deadline, has_written)).await
                    }
                    outcome => outcome,
                }
            })
            .await
        } else {
            self.write_in_session(transaction, deadline, has_written).await
        };

        match outcome {
            Ok(done) => Ok(done),
            Err(error) => Err(self.report_if_stale_holder(error).await),
        }
    }

    /// Sends a transaction in the client's session. `turn` keeps later writes of this handle from overtaking it.
    async fn write_in_session(
        &self,
        transaction: Transaction,
        deadline: Instant,
        mut turn: OwnedMutexGuard<bool>,
    ) -> Result<TransactionResult, KvError> {
        loop {
            let session =
                match self.client.write_session(self.session_kind, deadline).await.map_err(KvError::from) {
                    Err(error)
                        if transaction.sequence_count() == 1
                            && is_full(&error, LimitedResourceKind::Writers) =>
                    {
                        let write = self.spawn_write(|kv| async move {
                            let _turn = turn;
                            kv.write_without_session(transaction, deadline).await
                        });
                        return write.await;
                    }
                    session => session?,
                };
            drop(turn);
            let error = match session.transact_with_deadline(transaction.clone(), deadline).await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };

            // A rejected write's sequence number is aborted, and the session stays usable. After any other error, the
            // next write opens a new session.
            if is_content_rejection(&error) {
                return Err(error.into());
            }
            self.client.write_sessions().get(self.session_kind).discard(&session);
            if !is_session_failure(&error) {
                return Err(error.into());
            }
            turn = Arc::clone(&self.has_written).lock_owned().await;
        }
    }

    /// Sends a transaction with an idempotency key.
    async fn write_without_session(
        &self,
        transaction: Transaction,
        deadline: Instant,
    ) -> Result<TransactionResult, KvError> {
        let done = self
            .client
            .send_command(|reply| DriverCommand::IdempotentTxn { transaction, deadline, reply })
            .await;
        match done.unwrap_or(Err(CallError::Closed)) {
            Ok(Response::Txn(done)) => Ok(done),
            Ok(other) => unreachable!("{other:?} is not a response to a transaction"),
            Err(error) => Err(KvError::from_sessionless_write(error)),
        }
    }

    /// Runs a write in a task, so that the handle's next write waits for it even if the caller cancels.
    async fn spawn_write<F>(&self, write: impl FnOnce(Self) -> F) -> Result<TransactionResult, KvError>
    where
        F: Future<Output = Result<TransactionResult, KvError>> + Send + 'static,
    {
        let task = self.client.spawn(|_| write(self.clone()));
        task.await.unwrap_or_else(|_| Err(KvError::from_sessionless_write(CallError::Closed)))
    }

    /// Reports this client as a stale lock holder if the write was rejected because it lost its lock. Returns the error
    /// unchanged.
    async fn report_if_stale_holder(&self, error: KvError) -> KvError {
        if let KvError::Write(error) = &error {
            Box::pin(self.client.report_if_stale_holder(error)).await;
        }
        error
    }

    /// Opens the write session now if it is not open yet, and makes all writes of this handle use it.
    pub(crate) async fn open_session(&self) -> Result<(), KvError> {
        let deadline = Instant::now() + self.client.config().request_timeout;
        *self.has_written.lock().await = true;
        self.client.write_session(self.session_kind, deadline).await?;
        Ok(())
    }

    /// Watches keys: from now on, from a given revision, or starting with a snapshot of their current values. A watch
    /// from now on delivers every change that is written after this call returns.
    ///
    /// ```no_run
    /// use sequor_client::{KeyRange, WatchQuery, WatchEvent};
    ///
    /// # async fn example(kv: sequor_client::Kv) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut watcher = kv.watch(WatchQuery::new(KeyRange::prefix("config/")).with_snapshot()).await?;
    /// loop {
    ///     match watcher.recv().await? {
    ///         WatchEvent::Reset => println!("a snapshot follows"),
    ///         WatchEvent::Changed(change) => println!("{:?} is {:?}", change.current.key, change.current.value),
    ///         WatchEvent::Progress(revision) => println!("up to date at revision {revision}"),
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond in time, if the client is closed, or if it has reached
    /// its limit of open watches and tails ([`CallError::TooManySubscriptions`]). The watcher itself reports later
    /// rejections.
    pub async fn watch(&self, mut watch: WatchQuery) -> Result<Watcher, KvError> {
        // Fail here if the cluster is unreachable.
        let (newest, _) = self.revision().await?;
        if watch.from.is_none() && !watch.snapshot {
            // Set the start revision explicitly. Otherwise the watch would start when the broker receives the request,
            // and would miss changes if the client has to reconnect first.
            watch.from = Some(newest.plus(1));
        }
        Ok(Watcher::start(self.client.clone(), watch).await?)
    }

    /// Compacts the key history: the brokers discard all values that were replaced or deleted at or before `revision`.
    /// Returns the oldest revision that can still be read.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the request is rejected or times out, or if the client is closed. It is safe to
    /// retry.
    pub async fn compact(&self, revision: Revision) -> Result<Revision, KvError> {
        Ok(self
            .client
            .call(RetainRequest { oldest: Some(revision), history_ms: None, history_bytes: None })
            .await?
            .oldest)
    }

    /// Returns how long past values of keys stay readable. Default: one hour.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the request is rejected or times out, or if the client is closed.
    pub async fn retention(&self) -> Result<Duration, KvError> {
        Ok(Duration::from_millis(
            self.client
                .call(RetainRequest { oldest: None, history_ms: None, history_bytes: None })
                .await?
                .history_ms,
        ))
    }

    /// Sets how long past values of keys stay readable: at most ten years, or [`Duration::ZERO`] to keep none. The
    /// setting applies to the whole cluster. It does not restore values that are already compacted.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the request is rejected or times out, or if the client is closed. It is safe to
    /// retry.
    pub async fn set_retention(&self, history: Duration) -> Result<(), KvError> {
        let history_ms = u64::try_from(history.as_millis()).unwrap_or(u64::MAX);
        self.client
            .call(RetainRequest { oldest: None, history_ms: Some(history_ms), history_bytes: None })
            .await?;
        Ok(())
    }

    /// Returns how many bytes of a broker's memory the past versions of keys may take. Default: 64 MiB.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the request is rejected or times out, or if the client is closed.
    pub async fn retention_bytes(&self) -> Result<u64, KvError> {
        Ok(self
            .client
            .call(RetainRequest { oldest: None, history_ms: None, history_bytes: None })
            .await?
            .history_bytes)
    }

    /// Sets how many bytes of a broker's memory the past versions of keys may take, for the whole cluster. Beyond that,
    /// the brokers compact the oldest versions before their retention time ends. A version counts 48 to 68 bytes, and a
    /// deleted one also twice its key. Id sequences and group offsets share a further sixteenth of this size.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the request is rejected or times out, or if the client is closed. It is safe to
    /// retry.
    pub async fn set_retention_bytes(&self, bytes: u64) -> Result<(), KvError> {
        self.client
            .call(RetainRequest { oldest: None, history_ms: None, history_bytes: Some(bytes) })
            .await?;
        Ok(())
    }

    /// Returns the revision at the time the record at `offset` was written, including the record's own transaction. A
    /// program that replays the log can use it to read the keys as they were then. For the end offset, returns the
    /// latest revision.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the request is rejected or times out, or if the client is closed.
    pub async fn revision_at(&self, offset: Offset) -> Result<Revision, KvError> {
        Ok(self.client.call(GetEndRequest { at: OffsetSpec::Offset(offset), topic: None }).await?.revision)
    }

    /// Returns the latest revision and the end offset of the log.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the request is rejected or times out, or if the client is closed.
    pub async fn revision(&self) -> Result<(Revision, Offset), KvError> {
        let end = self.client.end().await?;
        Ok((end.revision, end.end))
    }
}

/// Returns whether the brokers rejected a request because this client can get no more of a resource.
fn is_full(error: &KvError, resource: LimitedResourceKind) -> bool {
    use Rejection::{ShareExceeded, TooMany};
    matches!(error.rejection(), Some(TooMany { of, .. } | ShareExceeded { of, .. }) if *of == resource)
}

/// Returns whether the brokers rejected a write because of its content rather than its session.
fn is_content_rejection(error: &AppendError) -> bool {
    matches!(error, AppendError::Rejected(rejection) if *rejection != Rejection::SessionExpired)
}

/// Returns whether a write definitely failed, and only because its session expired or an earlier write broke the
/// session.
fn is_session_failure(error: &AppendError) -> bool {
    matches!(error, AppendError::Broken | AppendError::Rejected(Rejection::SessionExpired))
}
