//! All streams of a cluster, as this gateway reaches them. It keeps nothing that another gateway would need.

pub(crate) mod lifecycle;
pub(crate) mod read;
pub(crate) mod write;
pub(crate) mod storage;
pub(crate) mod routes;
pub(crate) mod name;
pub(crate) mod offset;
pub(crate) mod json;
pub(crate) mod duty;
pub(crate) mod transaction;
pub(crate) mod subscriptions;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use sequor_client::{
    Client, Compare, Keys, Kv, Query, Relation, Step, Transaction,
    protocol::{KeepAlive, KeyValue, ProducerId, Revision, Transacted},
};
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, watch};

use self::{storage::{about::About, chunk::Chunk, keys::{self, Place}}, write::group::Group, read::news::News};
use name::Name;
use crate::server::{refusal::Refusal, watch_limit::{LOG_READS_MAX, WatchLimit}};

/// The part of its time to live that a stream may live longer, so that not each read has to renew it.
const SLACK: u32 = 10;
/// Leases whose last renewal is remembered. Count.
const RENEWALS_MAX: usize = 10_000;
/// Bodies that are in memory at one time. Others wait for room. KiB.
pub(crate) const BODIES_KIB_MAX: usize = 512 << 10;
/// What one name takes of that room. So who sends slowly, and may write nothing, holds up no other name. KiB.
pub(crate) const BODIES_KIB_OF_NAME: usize = BODIES_KIB_MAX / 4;

/// All streams of a cluster. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Streams {
    pub(crate) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) client: Client,
    pub(crate) kv: Kv,
    /// Joins what the writers of streams write.
    pub(crate) group: Group,
    /// The streams that readers wait for. Each feed ends with its last reader.
    pub(crate) feeds: Mutex<HashMap<Place, Weak<watch::Sender<News>>>>,
    pub(crate) watches: WatchLimit,
    /// One permit per read of the log that is in progress.
    pub(crate) log_reads: Semaphore,
    /// When this gateway has last renewed the lease of a stream.
    renewals: Mutex<HashMap<ProducerId, Instant>>,
    /// Distinguishes the history of the cluster from others. A restored cluster has another one.
    pub(crate) history: u64,
    /// Room for the bodies of whoever asks.
    pub(crate) room: Arc<Semaphore>,
    /// Whose streams these are, and the gateway itself. None: they are those of the gateway.
    caller: Option<(Arc<str>, Streams)>,
}

/// A stream that is there.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub(crate) place: Place,
    pub(crate) about: Arc<About>,
    /// The revision that has written `about`.
    pub(crate) modified: Revision,
}

impl Found {
    /// Reads one of its chunks.
    pub(crate) fn chunk(&self, item: &KeyValue) -> Result<Chunk, Refusal> {
        let chunk = Chunk::decode(&item.value.clone().unwrap_or_default(), self.about.is_json());
        chunk.map_err(|error| Refusal::new(500, format!("{}: {error}", item.key.escape_ascii())))
    }
}

impl Streams {
    /// The streams of a cluster with this history.
    pub(crate) fn new(
        client: Client,
        history: u64,
        max_watches: u16,
        caller: Option<(Arc<str>, Self)>,
    ) -> Self {
        let (kv, feeds, renewals) = (client.kv(), Mutex::default(), Mutex::default());
        let (group, room) = (Group::start(kv.clone()), room(caller.is_some()));
        let (watches, log_reads) = (WatchLimit::new(max_watches), Semaphore::new(LOG_READS_MAX));
        let shared = Shared { client, kv, group, feeds, watches, log_reads, renewals, history, room, caller };
        Self { shared: Arc::new(shared) }
    }

    pub(crate) fn kv(&self) -> &Kv {
        &self.shared.kv
    }

    /// The gateway itself. It cleans up what no caller may, or wants to.
    pub(crate) fn keeper(&self) -> &Self {
        self.shared.caller.as_ref().map_or(self, |(_, keeper)| keeper)
    }

    /// Whose streams these are. None: those of the gateway itself.
    pub(crate) fn caller(&self) -> Option<&Arc<str>> {
        self.shared.caller.as_ref().map(|(name, _)| name)
    }

    /// Reads what is fixed of a stream, also of a deleted one that has forks.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn look(&self, name: &Name) -> Result<Option<Found>, Refusal> {
        match self.look_as_it_is(name).await? {
            Some(found) if found.about.history != self.shared.history => self.take_over(&found).await,
            found => Ok(found),
        }
    }

    /// The same. The stream may belong to an older history of the cluster.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn look_as_it_is(&self, name: &Name) -> Result<Option<Found>, Refusal> {
        let about = self.kv().get(keys::about(name)).await.map_err(Refusal::unread)?;
        about.map(|about| found(name, &about)).transpose()
    }

    /// The stream of this name, if it is not deleted. It may have expired.
    ///
    /// # Errors
    /// 404, 410, or if the cluster does not answer.
    pub(crate) async fn find(&self, name: &Name) -> Result<Found, Refusal> {
        let found = self.look(name).await?.ok_or_else(Refusal::no_stream)?;
        if found.about.deleted { Err(Refusal::gone()) } else { Ok(found) }
    }

    /// The stream of this name, if it lives.
    ///
    /// # Errors
    /// 404, 410, or if the cluster does not answer.
    pub(crate) async fn find_living(&self, name: &Name) -> Result<Found, Refusal> {
        let found = self.find(name).await?;
        if self.lives(&found).await? { Ok(found) } else { Err(self.expired(&found).await) }
    }

    /// The same. Reading the stream puts off its end.
    ///
    /// # Errors
    /// 404, 410, or if the cluster does not answer.
    pub(crate) async fn find_to_read(&self, name: &Name) -> Result<Found, Refusal> {
        let found = self.find(name).await?;
        let lives = match found.about.renewed() {
            Some(_) => self.renew(&found).await?,
            None => self.lives(&found).await?,
        };
        if lives { Ok(found) } else { Err(self.expired(&found).await) }
    }

    /// Whether a stream has not expired. If so, the lease that it names is its own: whoever may write the stream could
    /// name that of somebody else there, but cannot give it the key.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn lives(&self, found: &Found) -> Result<bool, Refusal> {
        let Some(expiry) = &found.about.expiry else { return Ok(true) };
        let alive = self.kv().get(found.place.alive()).await.map_err(Refusal::unread)?;
        Ok(alive.is_some_and(|alive| alive.lease == Some(ProducerId(expiry.lease))))
    }

    /// Whether this very stream is still there, and not another one of the same name.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn is_there(&self, found: &Found) -> Result<bool, Refusal> {
        if found.place.is_log() {
            return Ok(true);
        }
        match self.find_living(&found.place.name).await {
            Ok(now) => Ok(now.place == found.place),
            Err(refusal) if refusal.status() < 500 => Ok(false),
            Err(refusal) => Err(refusal),
        }
    }

    /// Cleans up behind an expired stream.
    pub(crate) async fn expired(&self, found: &Found) -> Refusal {
        // Who may only read it may not delete it. Whatever comes of it, the stream is gone.
        if let Err(refusal) = self.keeper().remove(found).await {
            tracing::debug!("{} has expired, and stays: {refusal:?}", found.place.name);
        }
        Refusal::no_stream()
    }

    /// Checks whether the caller may write a stream. Changes nothing.
    ///
    /// # Errors
    /// If a rule is missing, or the cluster does not answer.
    pub(crate) async fn check_writable(&self, name: &Name) -> Result<(), Refusal> {
        let key = Keys::One(keys::about(name));
        // The rules count for what a transaction would do, also if its condition never holds.
        let never = Compare::Version(key.clone(), Relation::Less, 0);
        self.transact(Transaction::new().when(never).then(Step::delete(key))).await.map(drop)
    }

    /// Puts off the end of a stream that ends when nobody uses it. Whether it still lives.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn renew(&self, found: &Found) -> Result<bool, Refusal> {
        let Some((lease, seconds)) = found.about.renewed() else { return Ok(true) };
        let now = Instant::now();
        let renewals = || self.shared.renewals.lock().unwrap_or_else(PoisonError::into_inner);
        let slack = Duration::from_secs(seconds) / SLACK;
        if renewals().get(&lease).is_some_and(|last| now.duration_since(*last) < slack) {
            return Ok(true);
        }
        if !self.lives(found).await? {
            return Ok(false);
        }
        let alive = self.shared.client.call(KeepAlive { sessions: vec![lease] }).await;
        let lives = alive.map_err(Refusal::unread)?.ttls_ms != [0];
        let mut renewals = renewals();
        if renewals.len() >= RENEWALS_MAX {
            renewals.clear();
        }
        if lives {
            renewals.insert(lease, now);
        }
        Ok(lives)
    }

    /// The end of a stream's own data, and whether it is closed.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn end(&self, found: &Found) -> Result<(u64, bool), Refusal> {
        let last = Query::new(found.place.data()).descending().limit(1).keys_only();
        let last = self.kv().range(last).await.map_err(Refusal::unread)?;
        let end = last.selection.items.first().and_then(|item| found.place.end(&item.key));
        Ok(end.unwrap_or((found.about.begin(), false)))
    }

    /// See [`transaction::carry_out`].
    pub(crate) fn transact(
        &self,
        transaction: Transaction,
    ) -> impl Future<Output = Result<Transacted, Refusal>> {
        transaction::carry_out(self.kv(), transaction)
    }

    /// The time of the cluster. Milliseconds since 1970.
    pub(crate) async fn now_ms(&self) -> Result<i64, Refusal> {
        self.shared.client.time_ms().await.map_err(Refusal::unread)
    }

    /// All keys of an interval.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn all(&self, keys: Keys) -> Result<Vec<KeyValue>, Refusal> {
        let all = self.kv().all(Query::new(keys)).await.map_err(Refusal::unread)?;
        Ok(all.selection.items)
    }
}

/// Room for bodies: all, or what one name takes of it.
pub(crate) fn room(is_of_name: bool) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(if is_of_name { BODIES_KIB_OF_NAME } else { BODIES_KIB_MAX }))
}

/// How long the lease of a stream lives that may be idle for so long. It is renewed when a part of that time is over,
/// and must not end early for that.
pub(crate) fn with_slack(idle: Duration) -> Duration {
    idle + idle / SLACK
}

/// Reads the value of [`keys::about`].
///
/// # Errors
/// 500 if it is none.
pub(crate) fn found(name: &Name, item: &KeyValue) -> Result<Found, Refusal> {
    let value = item.value.as_ref().map_or(&[][..], Bytes::as_ref);
    let about: About = serde_json::from_slice(value).map_err(|error| Refusal::unreadable(item, &error))?;
    let place = Place { name: name.clone(), id: about.id };
    Ok(Found { place, about: Arc::new(about), modified: item.modified })
}

/// Reads a value in postcard form.
///
/// # Errors
/// 500 if it is none.
pub(crate) fn postcard_value<T: DeserializeOwned>(item: &KeyValue) -> Result<T, Refusal> {
    postcard::from_bytes(item.value.as_deref().unwrap_or_default())
        .map_err(|error| Refusal::unreadable(item, &error))
}
