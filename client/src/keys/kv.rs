//! The key-value view: reading, writing and comparing keys.
//!
//! A read sees every write that was acknowledged before it, unless the caller allows older answers ([`Kv::reading`]).
//! Each write is a transaction, and happens once, through all retries and changes of leader.
//!
//! | write of a handle | by what the brokers recognise a retry | entries in the log |
//! |---|---|---|
//! | the first one | an id of its own, until its deadline has passed | one |
//! | the others | the numbers of a session, which is opened then | one each, and two for the session |
//!
//! So a program that writes once pays for one write. The others wait for the first one, to keep their order.
//!
//! The program never sees the session. If it has ended while the program was frozen or cut off, the handle opens another
//! one. Only a write that was on its way at that time has an unknown outcome.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use thiserror::Error;
use tokio::{sync::Mutex, time::Instant};
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    client::Client,
    core::{Failure, OpenFailure, SubscriptionFailure, Transaction},
    error::{AppendError, CallError, OpenError, TailError, is_outage},
    keys::watch::Watcher,
    network::command::Command,
    protocol::{
        Compare, GetEnd, Instance, KeepAlive, KeyValue, Keys, Moment, Offset, Purpose, Query, Range, Ranged,
        Reads, Refusal, Relation, Response, Retain, Revision, Step, StepResult, Transacted, Unmet, Watch,
    },
    records::producer::Producer,
};

/// How long a session lives when nobody keeps it alive. After its end, the brokers refuse its late writes.
const SESSION_TTL: Duration = Duration::from_secs(30);
/// Maximum number of transactions in flight. Others wait. Count.
const IN_FLIGHT: usize = 1024;

/// The keys of a cluster, from [`Client::kv`]. Cheap to clone. Clones share one session, in which their writes keep
/// their order.
///
/// ```no_run
/// use sequor_client::{Compare, Keys, Query, Step, Swap, Transaction};
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let kv = client.kv();
/// kv.put("config/mode", "fast").await?;
/// let mode = kv.get("config/mode").await?.expect("it was put a line above");
/// println!("{:?} since revision {}", mode.value, mode.modified);
///
/// // Only if nobody has changed it since.
/// if let Swap::Unmet { found } = kv.update("config/mode", "safe", mode.modified).await? {
///     println!("somebody was faster: {found:?}");
/// }
///
/// // Several things at once, or none of them.
/// let take = Transaction::new()
///     .when(Compare::absent("locks/deploy"))
///     .then(Step::put("locks/deploy", "me"))
///     .otherwise(Step::get(Query::new(Keys::one("locks/deploy"))));
/// println!("taken: {}", kv.transact(take).await?.unmet.is_none());
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Kv {
    client: Client,
    writing: Arc<Mutex<Writing>>,
    reads: Reads,
}

/// How the next write goes.
#[derive(Debug, Default)]
enum Writing {
    /// Alone: it may be the only one.
    #[default]
    Once,
    /// In a session that is not open yet.
    Several,
    /// In this session.
    Session(Arc<Producer>),
}

/// The result of a write with a condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Swap {
    /// The key was written.
    Done {
        /// The new revision.
        revision: Revision,
    },
    /// The condition did not hold, and nothing was written.
    Unmet {
        /// The current value of the key. None if the key does not exist.
        found: Option<KeyValue>,
    },
}

/// Why keys were not read or written.
#[derive(Clone, Debug, Error)]
pub enum KvError {
    /// The cluster did not answer, or refused to. Nothing was read or written.
    #[error(transparent)]
    Read(#[from] CallError),
    /// There is no session to write in. Nothing was written.
    #[error("no session could be opened to write in")]
    Session(#[from] OpenError),
    /// The write failed, or its outcome is unknown.
    #[error(transparent)]
    Write(#[from] AppendError),
    /// The caller expected a value, but the key does not exist.
    #[error("there is no key {}", String::from_utf8_lossy(.key))]
    NoSuchKey {
        /// The key.
        key: Bytes,
    },
    /// The value of a key that is reserved for a recipe has another form, or not all of its pieces.
    #[error("the value of {} cannot be read: a newer version of this program may have written it", .key.escape_ascii())]
    Unreadable {
        /// The key.
        key: Bytes,
    },
}

impl From<TailError> for KvError {
    /// Why a watch has ended.
    fn from(error: TailError) -> Self {
        match error {
            TailError::Failed(SubscriptionFailure::Refused(refusal)) => CallError::Refused(refusal).into(),
            TailError::TooManySubscriptions(limit) => CallError::from(limit).into(),
            _ => CallError::Closed.into(),
        }
    }
}

impl KvError {
    /// The same error, of a write without a session.
    fn of_write(error: CallError) -> Self {
        match error {
            CallError::Refused(refusal) => Self::Write(AppendError::Failed(Failure::Refused(refusal))),
            CallError::Unknown { last, source } => Self::Write(AppendError::Unknown { last, source }),
            CallError::Closed => Self::Write(AppendError::Closed),
            unanswered => Self::Read(unanswered),
        }
    }

    /// Whether the cluster has not answered in time. A write may have happened all the same: see
    /// [`KvError::outcome`].
    #[must_use]
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Read(error) => error.is_outage(),
            Self::Session(OpenError::Unanswered { last, .. })
            | Self::Write(AppendError::Unknown { last, .. } | AppendError::Unanswered { last, .. }) => {
                is_outage(last.as_ref())
            }
            _ => false,
        }
    }

    /// The refusal of the brokers, if they have refused it.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Read(CallError::Refused(refusal))
            | Self::Session(OpenError::Failed(OpenFailure::Refused(refusal)))
            | Self::Write(AppendError::Failed(Failure::Refused(refusal))) => Some(refusal),
            _ => None,
        }
    }
}

impl Client {
    /// The key-value view of the cluster.
    #[must_use]
    pub fn kv(&self) -> Kv {
        Kv { client: self.clone(), writing: Arc::default(), reads: Reads::Leader }
    }
}

impl Kv {
    /// The client that reads and writes these keys.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The same keys, with other brokers allowed to answer reads. [`Reads::Any`] takes load off the leader.
    /// [`Reads::Stale`] is answered at once, even if no majority is left. Watches and writes still go to the leader.
    ///
    /// ```no_run
    /// use sequor_client::protocol::Reads;
    ///
    /// # async fn example(kv: sequor_client::Kv) -> Result<(), sequor_client::KvError> {
    /// let perhaps_old = kv.reading(Reads::Stale).get("config/mode").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn reading(&self, reads: Reads) -> Self {
        Self { reads, ..self.clone() }
    }

    /// The value and metadata of a key. None if the key does not exist.
    ///
    /// # Errors
    ///
    /// [`KvError::Read`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, KvError> {
        let mut read = self.range(Query::new(Keys::One(key.into()))).await?;
        Ok(read.selection.items.pop())
    }

    /// The values of several keys. One answer holds less than a MiB. If there is more, the answer says so, and the next
    /// query starts after its last key. [`Kv::all`] does that for you.
    ///
    /// # Errors
    ///
    /// [`KvError::Read`].
    pub async fn range(&self, query: Query) -> Result<Ranged, KvError> {
        Ok(self.client.read(Range { query, history: false }, self.reads).await?)
    }

    /// All keys of a query, in as many requests as necessary. All of them belong to the same revision.
    ///
    /// # Errors
    ///
    /// [`KvError::Read`].
    pub async fn all(&self, query: Query) -> Result<Ranged, KvError> {
        let mut all = self.range(query.clone()).await?;
        let mut next = query.following(&all);
        while let Some(query) = next {
            let page = self.range(query.clone()).await?;
            next = query.following(&page);
            all.selection.items.extend(page.selection.items);
            all.selection.rest = page.selection.rest;
        }
        Ok(all)
    }

    /// The earlier values of a key, the newest first, as far back as the brokers keep them ([`Kv::retain`],
    /// [`Kv::compact`]). A deletion is an item with version 0. At most `limit` items; with 0, as many as fit into the
    /// answer.
    ///
    /// # Errors
    ///
    /// [`KvError::Read`].
    pub async fn history(
        &self,
        key: impl Into<Bytes>,
        before: Option<Revision>,
        limit: u32,
    ) -> Result<Ranged, KvError> {
        let at = before.map(|before| Revision(before.0.saturating_sub(1)));
        let query = Query { at, ..Query::new(Keys::one(key)).limit(limit) };
        Ok(self.client.read(Range { query, history: true }, self.reads).await?)
    }

    /// Sets the value of a key. Returns the new revision.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Revision, KvError> {
        Ok(self.transact(Transaction::new().then(Step::put(key, value))).await?.revision)
    }

    /// Sets the value of a key that is deleted after `ttl` (500 ms to ten years), unless it is put again before.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn put_for(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Revision, KvError> {
        let (key, value) = (key.into(), value.into());
        // Who puts the key again and again needs one lease, and not one for each time.
        let own = xxh3_128(&[&ttl.as_millis().to_le_bytes()[..], &key].concat());
        let mut is_again = false;
        loop {
            let lease = self.client.grant_to(Instance(own.to_le_bytes()), ttl, Purpose::Lease).await?;
            let put = Transaction::new().then(Step::put(key.clone(), value.clone()).with_lease(lease));
            let (renewed, done) =
                tokio::join!(self.client.call(KeepAlive { sessions: vec![lease] }), self.transact(put));
            match renewed {
                Ok(alive) if alive.ttls_ms != [0] => return Ok(done?.revision),
                // The key is written, but it may end as early as the last put said.
                Err(error) => return Err(done.err().unwrap_or_else(|| KvError::of_write(error))),
                Ok(_) if is_again => return Err(CallError::Refused(Refusal::NoSuchLease { lease }).into()),
                Ok(_) => {}
            }
            // The lease of the last time has just ended, and the key with it.
            is_again = true;
        }
    }

    /// Sets the value of a key only if the key does not exist.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn create(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Swap, KvError> {
        let key = key.into();
        self.swap(Compare::absent(key.clone()), Step::put(key, value)).await
    }

    /// Sets the value of a key only if nobody has changed it since this revision. The key keeps its lease.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn update(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        modified: Revision,
    ) -> Result<Swap, KvError> {
        let key = key.into();
        let unchanged = Compare::Modified(Keys::One(key.clone()), Relation::Equal, modified);
        self.swap(unchanged, Step::put(key, value).keeping_lease()).await
    }

    /// Compare-and-set: sets the value of a key only if it has the expected value. With no expected value, the key must
    /// not exist. The key keeps its lease.
    ///
    /// # Errors
    ///
    /// [`KvError`]. [`KvError::NoSuchKey`] if a value is expected and the key does not exist.
    pub async fn cas(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Swap, KvError> {
        let key = key.into();
        let Some(expected) = expected else { return self.create(key, value).await };
        let same = Compare::Value(Keys::One(key.clone()), Relation::Equal, expected);
        match self.swap(same, Step::put(key.clone(), value).keeping_lease()).await? {
            Swap::Unmet { found: None } => Err(KvError::NoSuchKey { key }),
            swap => Ok(swap),
        }
    }

    /// Adds to a counter, and returns its new value: see [`Step::Add`]. Any number of clients can do that at once, and
    /// none of them has to try again.
    ///
    /// # Errors
    ///
    /// [`KvError`], with [`Refusal::NoCounter`] if the value or the sum is no whole number from 0 to 2^64 - 1.
    pub async fn add(&self, key: impl Into<Bytes>, by: i64) -> Result<u64, KvError> {
        let key = key.into();
        match self.transact(Transaction::new().then(Step::add(key.clone(), by))).await?.results[..] {
            [StepResult::Added { sum }] => Ok(sum),
            _ => Err(KvError::Unreadable { key }),
        }
    }

    /// Deletes keys. Returns how many there were.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn delete(&self, keys: Keys) -> Result<u64, KvError> {
        let done = self.transact(Transaction::new().then(Step::delete(keys))).await?;
        Ok(match done.results.first() {
            Some(StepResult::Deleted { count, .. }) => *count,
            _ => 0,
        })
    }

    async fn swap(&self, condition: Compare, step: Step) -> Result<Swap, KvError> {
        let keys = condition.keys().cloned();
        let done = self.transact(Transaction::new().when(condition).then(step)).await?;
        Ok(match (done.unmet, keys) {
            (None, _) => Swap::Done { revision: done.revision },
            // The brokers may have forgotten what the first attempt has found.
            (Some(Unmet { found: None, .. }), Some(Keys::One(key))) if done.duplicate => {
                Swap::Unmet { found: self.get(key).await? }
            }
            (Some(unmet), _) => Swap::Unmet { found: unmet.found },
        })
    }

    /// Runs a transaction in one atomic step.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn transact(&self, mut transaction: Transaction) -> Result<Transacted, KvError> {
        let deadline = Instant::now() + self.client.config().deadline;
        transaction.newest_token = Some(self.client.newest_token());
        let mut writing = Arc::clone(&self.writing).lock_owned().await;
        if matches!(*writing, Writing::Once) && transaction.numbers() == 1 {
            *writing = Writing::Several;
            // If the caller loses interest, the next write still waits for the end of this one.
            let alone = self.client.spawn(|client| async move {
                let done = client.command(|reply| Command::Once { transaction, deadline, reply }).await;
                drop(writing);
                done.unwrap_or(Err(CallError::Closed))
            });
            return match alone.await.unwrap_or(Err(CallError::Closed)) {
                Ok(Response::Transacted(done)) => Ok(done),
                Ok(other) => unreachable!("{other:?} answers no transaction"),
                Err(error) => Err(self.noted(KvError::of_write(error)).await),
            };
        }
        loop {
            let session = self.session(&mut writing, deadline).await?;
            drop(writing);
            let error = match session.transact_by(transaction.clone(), deadline).await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            // A refused write is sealed, and its session goes on. After any other error the next write opens a new one.
            if is_for_the_write(&error) {
                return Err(self.noted(error.into()).await);
            }
            writing = Arc::clone(&self.writing).lock_owned().await;
            if matches!(&*writing, Writing::Session(open) if Arc::ptr_eq(open, &session)) {
                *writing = Writing::Several;
            }
            if !is_for_the_session(&error) {
                drop(writing);
                return Err(self.noted(error.into()).await);
            }
        }
    }

    /// Notes a write that was refused because this client has lost its lock. Returns the error.
    async fn noted(&self, error: KvError) -> KvError {
        if let KvError::Write(error) = &error {
            Box::pin(self.client.note_refused(error)).await;
        }
        error
    }

    /// Opens the session for writes, if there is none yet. Else the second write does it.
    pub(crate) async fn open(&self) -> Result<(), KvError> {
        let deadline = Instant::now() + self.client.config().deadline;
        self.session(&mut *self.writing.lock().await, deadline).await?;
        Ok(())
    }

    /// A session that lives: the one that is open, or a new one.
    async fn session(&self, writing: &mut Writing, deadline: Instant) -> Result<Arc<Producer>, OpenError> {
        let left = || deadline.saturating_duration_since(Instant::now());
        if let Writing::Session(open) = writing
            && open.is_alive_within(left()).await.unwrap_or(false)
        {
            return Ok(Arc::clone(open));
        }
        let opening = self.client.session(SESSION_TTL).in_flight(IN_FLIGHT).deadline(left());
        let open = Arc::new(opening.open().await?);
        *writing = Writing::Session(Arc::clone(&open));
        Ok(open)
    }

    /// Watches keys: from now on, from a revision on, or starting with their current values. A watch from now on
    /// delivers every change that is written after this call has returned.
    ///
    /// ```no_run
    /// use sequor_client::{Keys, Watch, Watched};
    ///
    /// # async fn example(kv: sequor_client::Kv) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut watcher = kv.watch(Watch::new(Keys::prefix("config/")).with_snapshot()).await?;
    /// loop {
    ///     match watcher.next().await? {
    ///         Watched::Begin => println!("from the beginning"),
    ///         Watched::Changed(changed) => println!("{:?} is {:?}", changed.now.key, changed.now.value),
    ///         Watched::Until(revision) => println!("that is all up to revision {revision}"),
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`KvError::Read`], with [`CallError::TooManySubscriptions`] if the client is at its limit of open watches and
    /// tails. The watcher reports later refusals of the brokers.
    pub async fn watch(&self, mut watch: Watch) -> Result<Watcher, KvError> {
        // If the cluster cannot be reached, the caller learns it here.
        let (newest, _) = self.revision().await?;
        if watch.from.is_none() && !watch.snapshot {
            // For a broker, "now" is the moment at which it gets the request. After a reconnect, that would be too
            // late. So the request names the revision.
            watch.from = Some(newest.plus(1));
        }
        Ok(Watcher::begin(self.client.clone(), watch).await?)
    }

    /// Compacts the history of keys: the brokers forget all values that were replaced or deleted before a revision.
    /// Returns the oldest revision that can still be read.
    ///
    /// # Errors
    ///
    /// [`KvError::Read`]; repeating it is harmless.
    pub async fn compact(&self, revision: Revision) -> Result<Revision, KvError> {
        Ok(self.client.call(Retain { oldest: Some(revision), history_ms: None }).await?.oldest)
    }

    /// How long earlier values of keys stay readable. Default: one hour.
    ///
    /// # Errors
    ///
    /// [`KvError::Read`].
    pub async fn retention(&self) -> Result<Duration, KvError> {
        Ok(Duration::from_millis(
            self.client.call(Retain { oldest: None, history_ms: None }).await?.history_ms,
        ))
    }

    /// Sets how long earlier values of keys stay readable: at most ten years, or [`Duration::ZERO`] for not at all. The
    /// setting holds for the whole cluster. Values that the brokers have forgotten do not come back.
    ///
    /// # Errors
    ///
    /// [`KvError::Read`]; repeating it is harmless.
    pub async fn retain(&self, history: Duration) -> Result<(), KvError> {
        let history_ms = u64::try_from(history.as_millis()).unwrap_or(u64::MAX);
        self.client.call(Retain { oldest: None, history_ms: Some(history_ms) }).await?;
        Ok(())
    }

    /// The newest revision at the time when the record at `offset` was written, its own transaction included. A program
    /// that reads the log again can use it to read the keys as they were then. At the end of the log, this is the
    /// newest revision.
    ///
    /// # Errors
    ///
    /// [`KvError::Read`].
    pub async fn revision_at(&self, offset: Offset) -> Result<Revision, KvError> {
        Ok(self.client.call(GetEnd { at: Moment::Offset(offset) }).await?.revision)
    }

    /// The newest revision, and the end of the log.
    ///
    /// # Errors
    ///
    /// [`KvError::Read`].
    pub async fn revision(&self) -> Result<(Revision, Offset), KvError> {
        let end = self.client.end().await?;
        Ok((end.revision, end.end))
    }
}

/// Whether the brokers have refused a write for what it asks, and not for the session that it came in.
fn is_for_the_write(error: &AppendError) -> bool {
    matches!(error, AppendError::Failed(Failure::Refused(refusal))
        if !matches!(refusal, Refusal::SessionExpired | Refusal::Fenced { .. }))
}

/// Whether a write has certainly not happened, and only because its session is over or another write has broken it.
fn is_for_the_session(error: &AppendError) -> bool {
    matches!(
        error,
        AppendError::Broken
            | AppendError::Failed(Failure::Abandoned | Failure::Refused(Refusal::SessionExpired))
    )
}
