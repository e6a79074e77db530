//! Access to the streams of a cluster. The gateway is stateless: it holds nothing that another gateway would need.

pub(crate) mod json;
pub(crate) mod lifecycle;
pub(crate) mod offset;
pub(crate) mod read;
pub(crate) mod routes;
pub(crate) mod singleton_task;
pub(crate) mod storage;
pub(crate) mod stream_name;
pub(crate) mod subscriptions;
pub(crate) mod txn_retry;
pub(crate) mod write;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use sequor_client::{
    Client, Compare, CompareOp, KeyRange, Kv, Op, RangeQuery, Transaction,
    protocol::{KeepAliveRequest, KeyValue, ProducerId, Revision, TxnResponse},
};
use serde::de::DeserializeOwned;
use stream_name::StreamName;
use tokio::sync::{Semaphore, watch};

use self::{
    read::fanout_buffer::FeedBuffer,
    storage::{
        key_layout::{self, StreamKeys},
        message_chunk::Chunk,
        metadata::StreamMetadata,
    },
    write::group_commit::GroupCommitter,
};
use crate::{
    etcd::EtcdUserState,
    log::{anonymous_sessions::SessionPool, log_producer::RequestOrder},
    server::{
        error_response::HttpError,
        watch_limit::{LOG_READS_MAX, WatchLimit},
    },
};

/// A stream may outlive its TTL by up to `TTL / SLACK`, so that not every read has to renew the stream's lease.
const TTL_SLACK_DIVISOR: u32 = 10;
/// Maximum number of leases whose last renewal time is cached.
const RENEWALS_MAX: usize = 10_000;
/// Maximum total size in KiB of the request bodies in memory. Further requests wait.
pub(crate) const BODIES_KIB_MAX: usize = 512 << 10;
/// One user's share of `BODIES_KIB_MAX`, in KiB. The per-user limit keeps a slow sender, which may not even have write
/// permission, from blocking other users.
pub(crate) const BODIES_KIB_PER_USER: usize = BODIES_KIB_MAX / 4;

/// A handle to the streams of a cluster, with the permissions of one user or of the gateway. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct StreamStore {
    pub(crate) shared: Arc<StreamStoreInner>,
}

#[derive(Debug)]
pub(crate) struct StreamStoreInner {
    pub(crate) client: Client,
    pub(crate) kv: Kv,
    /// Group commit for the transactions of the stream writers.
    pub(crate) group_committer: GroupCommitter,
    /// The change feeds of the streams that have live readers. A feed stops when its last reader is dropped.
    pub(crate) feeds: Mutex<HashMap<StreamKeys, Weak<watch::Sender<FeedBuffer>>>>,
    pub(crate) watches: WatchLimit,
    pub(crate) etcd: Arc<EtcdUserState>,
    /// One permit per read of the log that is in progress.
    pub(crate) log_reads: Semaphore,
    pub(crate) log_sessions: SessionPool,
    pub(crate) log_order: RequestOrder,
    /// When this gateway last renewed each stream's lease.
    renewals: Mutex<HashMap<ProducerId, Instant>>,
    /// Identifies the cluster's timeline. A restore changes it.
    pub(crate) timeline: u64,
    /// This user's memory budget for request bodies. One permit is 1 KiB.
    pub(crate) body_memory: Arc<Semaphore>,
    /// The user that this handle acts for, and the gateway's own handle. `None` if this is the gateway's own handle.
    caller: Option<(Arc<str>, StreamStore)>,
}

/// An existing stream: its key layout and its metadata.
#[derive(Clone, Debug)]
pub(crate) struct StreamHandle {
    pub(crate) keys: StreamKeys,
    pub(crate) metadata: Arc<StreamMetadata>,
    /// The revision at which the stream's metadata was last modified.
    pub(crate) mod_revision: Revision,
}

impl StreamHandle {
    /// Decodes a key-value pair as a chunk of this stream.
    pub(crate) fn chunk(&self, item: &KeyValue) -> Result<Chunk, HttpError> {
        let chunk = Chunk::decode(&item.value.clone().unwrap_or_default(), self.metadata.is_json());
        chunk.map_err(|error| HttpError::new(500, format!("{}: {error}", item.key.escape_ascii())))
    }
}

impl StreamStore {
    /// Creates a handle to the streams of a cluster on the given timeline.
    pub(crate) fn new(
        client: Client,
        timeline: u64,
        max_watches: u16,
        caller: Option<(Arc<str>, Self)>,
    ) -> Self {
        let (kv, feeds, renewals) = (client.kv(), Mutex::default(), Mutex::default());
        let (group, body_memory) = (GroupCommitter::start(kv.clone()), body_memory_budget(caller.is_some()));
        let (watches, log_reads) = (WatchLimit::new(max_watches), Semaphore::new(LOG_READS_MAX));
        let shared = StreamStoreInner {
            client,
            kv,
            group_committer: group,
            feeds,
            watches,
            etcd: Arc::default(),
            log_reads,
            log_sessions: SessionPool::default(),
            log_order: RequestOrder::default(),
            renewals,
            timeline,
            body_memory,
            caller,
        };
        Self { shared: Arc::new(shared) }
    }

    pub(crate) fn kv(&self) -> &Kv {
        &self.shared.kv
    }

    /// Returns the handle with the gateway's own permissions. It is used for cleanup that a caller is not permitted or
    /// not expected to do.
    pub(crate) fn as_gateway(&self) -> &Self {
        self.shared.caller.as_ref().map_or(self, |(_, own)| own)
    }

    /// Returns the user that this handle acts for, or `None` for the gateway itself.
    pub(crate) fn caller(&self) -> Option<&Arc<str>> {
        self.shared.caller.as_ref().map(|(name, _)| name)
    }

    /// Reads a stream's metadata, even if the stream is deleted and only kept for its forks. A stream that was restored
    /// from a backup is first migrated to the current timeline.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub(crate) async fn lookup(&self, name: &StreamName) -> Result<Option<StreamHandle>, HttpError> {
        match self.lookup_raw(name).await? {
            Some(found) if found.metadata.history != self.shared.timeline => self.adopt(&found).await,
            found => Ok(found),
        }
    }

    /// Like `lookup`, but does not migrate a restored stream, so the result may belong to an older timeline.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub(crate) async fn lookup_raw(&self, name: &StreamName) -> Result<Option<StreamHandle>, HttpError> {
        let metadata = self.kv().get(key_layout::metadata(name)).await.map_err(HttpError::from_read_error)?;
        metadata.map(|metadata| parse_stream(name, &metadata)).transpose()
    }

    /// Returns the stream with this name unless it is deleted. Does not check whether it has expired.
    ///
    /// # Errors
    /// Returns 404 if the stream does not exist, 410 if it is deleted, or an error if the cluster is unavailable.
    pub(crate) async fn find(&self, name: &StreamName) -> Result<StreamHandle, HttpError> {
        let found = self.lookup(name).await?.ok_or_else(HttpError::stream_not_found)?;
        if found.metadata.deleted { Err(HttpError::gone()) } else { Ok(found) }
    }

    /// Returns the stream with this name unless it is deleted or has expired.
    ///
    /// # Errors
    /// Returns 404 if the stream does not exist or has expired, 410 if it is deleted, or an error if the cluster is
    /// unavailable.
    pub(crate) async fn find_unexpired(&self, name: &StreamName) -> Result<StreamHandle, HttpError> {
        let found = self.find(name).await?;
        if self.is_alive(&found).await? { Ok(found) } else { Err(self.remove_expired(&found).await) }
    }

    /// Like `find_unexpired`, and also resets the stream's idle timeout.
    ///
    /// # Errors
    /// Returns 404 if the stream does not exist or has expired, 410 if it is deleted, or an error if the cluster is
    /// unavailable.
    pub(crate) async fn find_and_renew(&self, name: &StreamName) -> Result<StreamHandle, HttpError> {
        let found = self.find(name).await?;
        let is_alive = match found.metadata.idle_lease() {
            Some(_) => self.renew(&found).await?,
            None => self.is_alive(&found).await?,
        };
        if is_alive { Ok(found) } else { Err(self.remove_expired(&found).await) }
    }

    /// Returns `true` if the stream has not expired. A `true` result also proves that the lease in the stream's
    /// metadata belongs to the stream: a writer could put another client's lease ID into the metadata, but cannot
    /// attach the liveness key to that lease.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub(crate) async fn is_alive(&self, found: &StreamHandle) -> Result<bool, HttpError> {
        let Some(expiry) = &found.metadata.expiry else { return Ok(true) };
        let alive = self.kv().get(found.keys.liveness_key()).await.map_err(HttpError::from_read_error)?;
        Ok(alive.is_some_and(|alive| alive.lease == Some(ProducerId(expiry.lease))))
    }

    /// Returns whether this stream still exists, and has not been replaced by a new one with the same name.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub(crate) async fn still_exists(&self, found: &StreamHandle) -> Result<bool, HttpError> {
        if found.keys.is_log() {
            return Ok(true);
        }
        match self.find_unexpired(&found.keys.name).await {
            Ok(now) => Ok(now.keys == found.keys),
            Err(rejection) if rejection.status() < 500 => Ok(false),
            Err(rejection) => Err(rejection),
        }
    }

    /// Removes an expired stream, and returns the 404 to respond with.
    pub(crate) async fn remove_expired(&self, found: &StreamHandle) -> HttpError {
        // Delete with the gateway's own permissions, because the caller may have only read permission. The stream
        // counts as deleted even if the deletion fails.
        if let Err(rejection) = self.as_gateway().remove(found).await {
            tracing::debug!("cannot remove the expired stream {}: {rejection:?}", found.keys.name);
        }
        HttpError::stream_not_found()
    }

    /// Checks that the caller may write a stream. Changes nothing.
    ///
    /// # Errors
    /// Fails if the caller lacks permission, or if the cluster is unavailable.
    pub(crate) async fn check_writable(&self, name: &StreamName) -> Result<(), HttpError> {
        let key = KeyRange::One(key_layout::metadata(name));
        // The brokers check the ACL for all ops of a transaction, even if its compare can never succeed.
        let never = Compare::Version(key.clone(), CompareOp::Less, 0);
        self.transact(Transaction::new().when(never).then(Op::delete(key))).await.map(drop)
    }

    /// Renews the lease of a stream that has an idle timeout. Returns `false` if the stream has expired.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub(crate) async fn renew(&self, found: &StreamHandle) -> Result<bool, HttpError> {
        let Some((lease, seconds)) = found.metadata.idle_lease() else { return Ok(true) };
        let now = Instant::now();
        let renewals = || self.shared.renewals.lock().unwrap_or_else(PoisonError::into_inner);
        let slack = Duration::from_secs(seconds) / TTL_SLACK_DIVISOR;
        if renewals().get(&lease).is_some_and(|last| now.duration_since(*last) < slack) {
            return Ok(true);
        }
        if !self.is_alive(found).await? {
            return Ok(false);
        }
        let alive = self.shared.client.call(KeepAliveRequest { sessions: vec![lease] }).await;
        let is_alive = alive.map_err(HttpError::from_read_error)?.ttls_ms != [0];
        let mut renewals = renewals();
        if renewals.len() >= RENEWALS_MAX {
            renewals.clear();
        }
        if is_alive {
            renewals.insert(lease, now);
        }
        Ok(is_alive)
    }

    /// Returns the end position of a stream's own (not inherited) data, and whether the stream is closed.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub(crate) async fn end_position(&self, found: &StreamHandle) -> Result<(u64, bool), HttpError> {
        let last = RangeQuery::new(found.keys.data()).descending().limit(1).keys_only();
        let last = self.kv().range(last).await.map_err(HttpError::from_read_error)?;
        let end = last.page.items.first().and_then(|item| found.keys.parse_data_key(&item.key));
        Ok(end.unwrap_or((found.metadata.start_position(), false)))
    }

    /// Executes a transaction with retries. See [`txn_retry::execute`].
    pub(crate) fn transact(
        &self,
        transaction: Transaction,
    ) -> impl Future<Output = Result<TxnResponse, HttpError>> {
        txn_retry::execute(self.kv(), transaction)
    }

    /// Returns the cluster's time in milliseconds since the Unix epoch.
    pub(crate) async fn now_ms(&self) -> Result<i64, HttpError> {
        self.shared.client.time_ms().await.map_err(HttpError::from_read_error)
    }

    /// Returns all key-value pairs in a key range.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub(crate) async fn range_all(&self, keys: KeyRange) -> Result<Vec<KeyValue>, HttpError> {
        let all = self.kv().all(RangeQuery::new(keys)).await.map_err(HttpError::from_read_error)?;
        Ok(all.page.items)
    }
}

/// Creates the memory budget for request bodies, either for one user or for the whole gateway.
pub(crate) fn body_memory_budget(per_user: bool) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(if per_user { BODIES_KIB_PER_USER } else { BODIES_KIB_MAX }))
}

/// Returns the lease TTL for a stream with this idle timeout. Renewals are skipped for a fraction of the timeout, so
/// the TTL is longer by that fraction.
pub(crate) fn lease_ttl_for_idle_timeout(idle: Duration) -> Duration {
    idle + idle / TTL_SLACK_DIVISOR
}

/// Parses the stream metadata stored under [`key_layout::metadata`].
///
/// # Errors
/// Returns 500 if the value is not valid metadata.
pub(crate) fn parse_stream(name: &StreamName, item: &KeyValue) -> Result<StreamHandle, HttpError> {
    let value = item.value.as_ref().map_or(&[][..], Bytes::as_ref);
    let metadata: StreamMetadata =
        serde_json::from_slice(value).map_err(|error| HttpError::corrupt_value(item, &error))?;
    let keys = StreamKeys { name: name.clone(), id: metadata.id };
    Ok(StreamHandle { keys, metadata: Arc::new(metadata), mod_revision: item.modified })
}

/// Decodes a postcard-encoded value.
///
/// # Errors
/// Returns 500 if the value cannot be decoded.
pub(crate) fn postcard_value<T: DeserializeOwned>(item: &KeyValue) -> Result<T, HttpError> {
    postcard::from_bytes(item.value.as_deref().unwrap_or_default())
        .map_err(|error| HttpError::corrupt_value(item, &error))
}
