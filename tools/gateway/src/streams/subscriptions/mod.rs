//! Subscriptions: a subscription tracks a cursor in each of many streams, and sends a worker a notification (a *wake*)
//! when there are new messages.
//!
//! ```text
//!   idle ──► new messages: a wake with the next generation ──► sent by webhook or stream ──► held by a worker
//!     ▲                                                                                            │
//!     └──────────────────────────── done, released, or the lease expires ◄─────────────────────────┘
//! ```
//!
//! A subscription's whole state is stored in one key, and each update is a compare-and-set. A worker that has been
//! replaced is therefore fenced, whichever gateway it uses. One gateway at a time checks for new messages
//! (`new_message_notifier.rs`); if it fails, another takes over.

mod glob;
mod new_message_notifier;
mod routes;
mod signing_keys;
mod webhook;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use sequor_client::{
    CasResult, KeyRange, RangeQuery,
    protocol::{Revision, limits::KV_BYTES_MAX},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(crate) use self::{new_message_notifier::run_notifier, routes::routes};
use crate::{
    server::error_response::HttpError,
    streams::{StreamHandle, StreamStore, offset::StreamOffset, stream_name::StreamName},
};

/// Maximum number of streams per subscription.
const STREAMS_MAX: usize = 4096;
/// Maximum stored size in bytes of a subscription, including a pending notification (wake). The rest of a transaction's
/// size limit is reserved for the key, the worker's name and counters.
const STORED_BYTES_MAX: usize = KV_BYTES_MAX - (16 << 10);
/// Maximum number of streams that are read concurrently.
const CONCURRENT_READS: usize = 64;

/// A subscription, as stored in its key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Subscription {
    id: String,
    wanted: SubscriptionConfig,
    /// The gateways' base URL, as seen by the client that created the subscription.
    base: String,
    created_at: Timestamp,
    /// The generation of the last notification (wake). It increases with each one, and fences earlier workers.
    generation: u64,
    wake: Option<WorkerNotification>,
    /// Number of consecutive failed webhook deliveries.
    failures: u32,
    /// Time of the next webhook attempt, in milliseconds since the Unix epoch.
    next_attempt_ms: i64,
    cursors: BTreeMap<String, StreamCursor>,
}

/// The configuration that a subscription was created with.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct SubscriptionConfig {
    kind: NotifyMethod,
    pattern: Option<String>,
    streams: BTreeSet<String>,
    lease_ttl_ms: i64,
    description: Option<String>,
}

/// How a subscription's workers are notified of new messages.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum NotifyMethod {
    /// By an HTTP request to this URL.
    Webhook(String),
    /// By a message appended to this stream.
    PullWake(String),
}

/// How far a stream has been processed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct StreamCursor {
    /// The last acknowledged offset, or `None` if nothing has been acknowledged.
    acked: Option<String>,
    is_explicit: bool,
    is_matched: bool,
}

/// A notification to a worker that there are new messages, either pending or delivered.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct WorkerNotification {
    id: String,
    /// The end offsets of the streams when the notification was created.
    tails: BTreeMap<String, String>,
    /// Whether the notification was delivered: the webhook has responded, or the message was appended to the wake
    /// stream.
    is_told: bool,
    holder: Option<String>,
    /// When the worker's lease on this notification expires, in milliseconds since the Unix epoch.
    until_ms: Option<i64>,
}

/// The status of one stream of a subscription, including whether it has unacknowledged messages.
#[derive(Clone, Debug, Serialize)]
struct StreamStatus {
    path: String,
    link_type: &'static str,
    acked_offset: String,
    tail_offset: String,
    has_pending: bool,
}

/// A worker's progress report: its acknowledgements, and whether it is done.
#[derive(Debug, Deserialize)]
struct WorkerReport {
    wake_id: String,
    generation: u64,
    #[serde(default)]
    acks: Vec<Ack>,
    #[serde(default)]
    done: bool,
}

#[derive(Debug, Deserialize)]
struct Ack {
    #[serde(alias = "path")]
    stream: String,
    offset: String,
}

fn key(id: &str) -> Bytes {
    format!("streams/subscriptions/{id}").into()
}

fn not_found() -> HttpError {
    HttpError::with_code(404, "SUBSCRIPTION_NOT_FOUND", "there is no such subscription")
}

impl SubscriptionConfig {
    fn matches(&self, name: &str) -> bool {
        self.pattern.as_ref().is_some_and(|pattern| glob::matches(pattern, name))
    }
}

impl Subscription {
    /// Adds a stream to the subscription, unless it is already included.
    fn add_stream(&mut self, name: &str, acked: Option<String>, is_explicit: bool) -> Result<(), HttpError> {
        if self.cursors.len() >= STREAMS_MAX && !self.cursors.contains_key(name) {
            let text = format!("a subscription can follow at most {STREAMS_MAX} streams");
            return Err(HttpError::with_code(409, "INVALID_REQUEST", text));
        }
        let new = StreamCursor { acked, is_explicit: false, is_matched: false };
        let cursor = self.cursors.entry(name.to_owned()).or_insert(new);
        cursor.is_explicit |= is_explicit;
        cursor.is_matched |= !is_explicit;
        Ok(())
    }

    /// Checks that the subscription would still fit into its key at its largest: with an acknowledged offset for each
    /// stream, and with a pending notification, which lists all streams again. Otherwise the subscription would be
    /// accepted but could never notify a worker.
    fn check_size(&self) -> Result<(), HttpError> {
        let (mut largest, offset) = (self.clone(), StreamOffset { position: 0, generation: 0 }.to_string());
        largest.cursors.values_mut().for_each(|cursor| cursor.acked = Some(offset.clone()));
        largest.start_wake(&[]).tails =
            self.cursors.keys().map(|name| (name.clone(), offset.clone())).collect();
        let bytes = serde_json::to_vec(&largest).expect("the subscription serializes to JSON").len();
        if bytes > STORED_BYTES_MAX {
            let text = format!(
                "the subscription would take {bytes} bytes, and the limit is {STORED_BYTES_MAX}: follow fewer streams, \
                 or give them shorter names"
            );
            return Err(HttpError::with_code(409, "INVALID_REQUEST", text));
        }
        Ok(())
    }

    /// Drops a notification (wake) whose lease has expired, and creates a new one if there are pending messages. `name`
    /// is a stream that has new data; it is added to the subscription if it matches the pattern. Returns whether it was
    /// newly added.
    fn advance(
        &mut self,
        name: Option<&str>,
        followed: &[StreamStatus],
        now_ms: i64,
    ) -> Result<bool, HttpError> {
        if let Some(name) = name.filter(|name| self.wanted.matches(name)) {
            let is_added = !self.cursors.contains_key(name);
            self.add_stream(name, None, false)?;
            if is_added {
                self.check_size()?;
            }
        }
        self.wake.take_if(|wake| wake.until_ms.is_some_and(|until| until <= now_ms));
        let is_new = name.is_some_and(|name| followed.iter().all(|one| one.path != name));
        // The end offset of a newly added stream is not known until the next call.
        if self.wake.is_none() && !is_new && followed.iter().any(|one| one.has_pending) {
            self.start_wake(followed);
        }
        Ok(is_new && self.cursors.contains_key(name.unwrap_or_default()))
    }

    /// Creates a new worker notification (wake) with the next generation.
    fn start_wake(&mut self, followed: &[StreamStatus]) -> &mut WorkerNotification {
        self.generation += 1;
        let tails = followed.iter().map(|one| (one.path.clone(), one.tail_offset.clone())).collect();
        let id = format!("w_{:016x}", rand::random::<u64>());
        self.wake.insert(WorkerNotification { id, tails, is_told: false, holder: None, until_ms: None })
    }

    /// Applies a worker's progress report, if that worker still holds the lease on the current notification.
    fn apply_report(
        &mut self,
        report: &WorkerReport,
        followed: &[StreamStatus],
        now_ms: i64,
    ) -> Result<(), HttpError> {
        self.check_wake(report)?;
        for ack in &report.acks {
            let invalid_offset =
                |text: &str| HttpError::with_code(409, "INVALID_OFFSET", format!("{}: {text}", ack.stream));
            let name = ack.stream.trim_matches('/');
            let stream = followed.iter().find(|one| one.path == name);
            let stream =
                stream.ok_or_else(|| invalid_offset("the subscription does not follow this stream"))?;
            let offset = StreamOffset::parse(&ack.offset)?;
            if StreamOffset::parse(&stream.tail_offset)? < offset {
                return Err(invalid_offset("the offset is past the end of the stream"));
            }
            let cursor = self.cursors.get_mut(name).expect("a followed stream has a cursor");
            if cursor
                .acked
                .as_ref()
                .is_some_and(|acked| *acked > ack.offset && !is_from_different_stream(acked, &ack.offset))
            {
                return Err(invalid_offset("a later offset has already been acknowledged"));
            }
            cursor.acked = Some(ack.offset.clone());
        }
        if report.done {
            self.wake = None;
        } else if let Some(wake) = &mut self.wake {
            wake.until_ms = Some(now_ms + self.wanted.lease_ttl_ms);
        }
        Ok(())
    }

    fn check_wake(&self, report: &WorkerReport) -> Result<(), HttpError> {
        let is_current = self.wake.as_ref().is_some_and(|wake| wake.id == report.wake_id);
        if is_current && self.generation == report.generation {
            return Ok(());
        }
        Err(HttpError::with_code(409, "FENCED", "this wake has ended, and a newer one may have started"))
    }

    /// Returns the subscription as the HTTP API represents it.
    fn to_api_json(&self, followed: &[StreamStatus], key_id: &str) -> Value {
        let streams: Vec<_> = followed
            .iter()
            .map(
                |one| json!({"path": one.path, "link_type": one.link_type, "acked_offset": one.acked_offset}),
            )
            .collect();
        let (kind, webhook, wake_stream) = match &self.wanted.kind {
            NotifyMethod::Webhook(url) => {
                let jwks = format!("{}/v1/stream/__ds/jwks.json", self.base);
                let signing = json!({"alg": "ed25519", "kid": key_id, "jwks_url": jwks});
                ("webhook", Some(json!({"url": url, "signing": signing})), None)
            }
            NotifyMethod::PullWake(stream) => ("pull-wake", None, Some(stream)),
        };
        json!({
            "id": self.id,
            "subscription_id": self.id,
            "type": kind,
            "pattern": self.wanted.pattern,
            "streams": streams,
            "webhook": webhook,
            "wake_stream": wake_stream,
            "lease_ttl_ms": self.wanted.lease_ttl_ms,
            "created_at": self.created_at,
            "status": if self.failures > 0 { "failed" } else { "active" },
            "description": self.wanted.description,
        })
    }
}

/// Returns whether two offsets belong to different streams with the same name.
fn is_from_different_stream(one: &str, other: &str) -> bool {
    one.split('_').nth(1) != other.split('_').nth(1)
}

impl StreamStore {
    async fn subscription(&self, id: &str) -> Result<Option<(Subscription, Revision)>, HttpError> {
        let Some(item) = self.kv().get(key(id)).await.map_err(HttpError::from_read_error)? else {
            return Ok(None);
        };
        let read = serde_json::from_slice(item.value.as_deref().unwrap_or_default());
        let read = read
            .map_err(|error| HttpError::new(500, format!("the subscription {id} cannot be read: {error}")))?;
        Ok(Some((read, item.modified)))
    }

    /// Writes a subscription if its key is unchanged since `modified`. Returns whether it was written.
    async fn compare_and_set_subscription(
        &self,
        subscription: &Subscription,
        modified: Revision,
    ) -> Result<bool, HttpError> {
        let value = serde_json::to_vec(subscription).expect("the subscription serializes to JSON");
        let swap = self.kv().update(key(&subscription.id), value, modified).await;
        Ok(matches!(swap.map_err(HttpError::from_write_error)?, CasResult::Written { .. }))
    }

    /// Applies `change` to the current state of a subscription, retrying on conflicts.
    async fn update_subscription<T>(
        &self,
        id: &str,
        change: impl Fn(&mut Subscription, &[StreamStatus]) -> Result<T, HttpError>,
    ) -> Result<(T, Subscription, Vec<StreamStatus>), HttpError> {
        loop {
            let (mut subscription, modified) = self.subscription(id).await?.ok_or_else(not_found)?;
            let followed = self.stream_statuses(&subscription).await?;
            let before = subscription.clone();
            let result = change(&mut subscription, &followed)?;
            if subscription == before || self.compare_and_set_subscription(&subscription, modified).await? {
                return Ok((result, subscription, followed));
            }
        }
    }

    /// Reads the current status of each stream of a subscription.
    async fn stream_statuses(&self, subscription: &Subscription) -> Result<Vec<StreamStatus>, HttpError> {
        let reads = subscription
            .cursors
            .iter()
            .map(|(name, cursor)| self.clone().stream_status(name.clone(), cursor.clone()));
        let reads: Vec<_> = reads.collect();
        stream::iter(reads).buffered(CONCURRENT_READS).try_collect().await
    }

    async fn stream_status(self, name: String, cursor: StreamCursor) -> Result<StreamStatus, HttpError> {
        let found = self.lookup_undeleted(&name).await?;
        let tail = self.end_offset_of(found.as_ref()).await?;
        let acked = cursor.acked.as_ref().and_then(|acked| StreamOffset::parse(acked).ok());
        let done = acked.zip(found).and_then(|(acked, found)| found.metadata.position(acked).ok());
        Ok(StreamStatus {
            has_pending: tail.position > done.unwrap_or_default(),
            path: name,
            link_type: if cursor.is_explicit { "explicit" } else { "glob" },
            acked_offset: cursor.acked.unwrap_or_else(|| "-1".to_owned()),
            tail_offset: tail.to_string(),
        })
    }

    /// Returns the end offset of a stream, or position 0 if the stream does not exist.
    async fn end_offset(&self, name: &str) -> Result<StreamOffset, HttpError> {
        self.end_offset_of(self.lookup_undeleted(name).await?.as_ref()).await
    }

    async fn end_offset_of(&self, found: Option<&StreamHandle>) -> Result<StreamOffset, HttpError> {
        let Some(found) = found else { return Ok(StreamOffset { position: 0, generation: 0 }) };
        Ok(StreamOffset { position: self.end_position(found).await?.0, generation: found.metadata.line })
    }

    async fn lookup_undeleted(&self, name: &str) -> Result<Option<StreamHandle>, HttpError> {
        Ok(self.lookup(&StreamName::new(name)?).await?.filter(|found| !found.metadata.deleted))
    }

    /// Returns the names of all streams that match a pattern.
    async fn streams_matching(&self, pattern: &str) -> Result<Vec<String>, HttpError> {
        let prefix = "streams/about/";
        let query = RangeQuery::new(KeyRange::prefix(format!("{prefix}{}", glob::literal_prefix(pattern))))
            .keys_only();
        let all = self.kv().all(query).await.map_err(HttpError::from_read_error)?.page.items;
        let names = all.iter().filter_map(|item| str::from_utf8(&item.key).ok()?.strip_prefix(prefix));
        Ok(names.filter(|name| glob::matches(pattern, name)).map(str::to_owned).collect())
    }
}
