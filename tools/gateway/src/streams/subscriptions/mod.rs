//! Subscriptions: a cursor over many streams, which wakes a worker when there is something new.
//!
//! ```text
//!   idle ──► something is new: a wake, with the next generation ──► told by a webhook or a stream ──► a worker has it
//!     ▲                                                                                                   │
//!     └───────────────────────── done, released, or nothing heard for the time of the lease ◄─────────────┘
//! ```
//!
//! All that a subscription is lies in one key, and each change compares it. So a worker that was replaced changes
//! nothing more, whichever gateway it asks. One gateway at a time looks for what is new (`driver.rs`); if it dies,
//! another one does.

mod driver;
mod glob;
mod keyring;
mod routes;
mod webhook;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use sequor_client::{
    Keys, Query, Swap,
    protocol::{Revision, limits::KV_BYTES_MAX},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{streams::{name::Name, offset::Offset, Found, Streams}, server::refusal::Refusal};

pub(crate) use self::{driver::drive, routes::routes};

/// Streams that one subscription follows. Count.
const STREAMS_MAX: usize = 4096;
/// Maximum stored size of a subscription with a wake. The rest of a transaction is for its key, the worker's name and
/// counters. Bytes.
const STORED_BYTES_MAX: usize = KV_BYTES_MAX - (16 << 10);
/// Streams that are looked at at the same time. Count.
const READS: usize = 64;

/// A subscription, as it lies in its key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Subscription {
    id: String,
    wanted: Wanted,
    /// The address of gateways, as its creator knows it.
    base: String,
    created_at: Timestamp,
    /// Of the last wake.
    generation: u64,
    wake: Option<Wake>,
    /// Webhooks that have failed since the last one that has not.
    failures: u32,
    /// When the next one is due. Milliseconds since 1970.
    next_attempt_ms: i64,
    cursors: BTreeMap<String, Cursor>,
}

/// What its creator has asked for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Wanted {
    kind: Kind,
    pattern: Option<String>,
    streams: BTreeSet<String>,
    lease_ttl_ms: i64,
    description: Option<String>,
}

/// How workers are woken.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    /// By a request to this address.
    Webhook(String),
    /// By a message in this stream.
    PullWake(String),
}

/// How far a stream was processed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Cursor {
    /// None: nothing of it.
    acked: Option<String>,
    is_explicit: bool,
    is_matched: bool,
}

/// A worker was woken, or will be.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Wake {
    id: String,
    /// The ends of the streams at that time.
    tails: BTreeMap<String, String>,
    /// Whether the webhook has answered, or the stream has the message.
    is_told: bool,
    holder: Option<String>,
    /// When the lease ends. Milliseconds since 1970.
    until_ms: Option<i64>,
}

/// A stream of a subscription, and whether it has something new.
#[derive(Clone, Debug, Serialize)]
struct Followed {
    path: String,
    link_type: &'static str,
    acked_offset: String,
    tail_offset: String,
    has_pending: bool,
}

/// What a worker says.
#[derive(Debug, Deserialize)]
struct Report {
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

fn missing() -> Refusal {
    Refusal::coded(404, "SUBSCRIPTION_NOT_FOUND", "there is no such subscription")
}

impl Wanted {
    fn has(&self, name: &str) -> bool {
        self.pattern.as_ref().is_some_and(|pattern| glob::matches(pattern, name))
    }
}

impl Subscription {
    /// Follows a stream, unless it does.
    fn follow(&mut self, name: &str, acked: Option<String>, is_explicit: bool) -> Result<(), Refusal> {
        if self.cursors.len() >= STREAMS_MAX && !self.cursors.contains_key(name) {
            let text = format!("a subscription follows at most {STREAMS_MAX} streams");
            return Err(Refusal::coded(409, "INVALID_REQUEST", text));
        }
        let new = Cursor { acked, is_explicit: false, is_matched: false };
        let cursor = self.cursors.entry(name.to_owned()).or_insert(new);
        cursor.is_explicit |= is_explicit;
        cursor.is_matched |= !is_explicit;
        Ok(())
    }

    /// Checks that the subscription can still be stored at its largest: with an acknowledged offset for each stream,
    /// and a wake, which lists all streams again. Otherwise it would be accepted, and never wake a worker.
    fn check_size(&self) -> Result<(), Refusal> {
        let (mut largest, offset) = (self.clone(), Offset { position: 0, line: 0 }.to_string());
        largest.cursors.values_mut().for_each(|cursor| cursor.acked = Some(offset.clone()));
        largest.wake(&[]).tails = self.cursors.keys().map(|name| (name.clone(), offset.clone())).collect();
        let bytes = serde_json::to_vec(&largest).expect("it has string keys").len();
        if bytes > STORED_BYTES_MAX {
            let text = format!(
                "the subscription would take {bytes} bytes, and the limit is {STORED_BYTES_MAX}: follow fewer streams, \
                 or give them shorter names"
            );
            return Err(Refusal::coded(409, "INVALID_REQUEST", text));
        }
        Ok(())
    }

    /// Ends a wake whose lease is over, and begins one if something is new. `name` is a stream that has news. Whether
    /// that one is followed from now on.
    fn look(&mut self, name: Option<&str>, followed: &[Followed], now_ms: i64) -> Result<bool, Refusal> {
        if let Some(name) = name.filter(|name| self.wanted.has(name)) {
            let is_added = !self.cursors.contains_key(name);
            self.follow(name, None, false)?;
            if is_added {
                self.check_size()?;
            }
        }
        self.wake.take_if(|wake| wake.until_ms.is_some_and(|until| until <= now_ms));
        let is_new = name.is_some_and(|name| followed.iter().all(|one| one.path != name));
        // Of a stream that was not followed before, the end is known the next time.
        if self.wake.is_none() && !is_new && followed.iter().any(|one| one.has_pending) {
            self.wake(followed);
        }
        Ok(is_new && self.cursors.contains_key(name.unwrap_or_default()))
    }

    /// Begins a wake.
    fn wake(&mut self, followed: &[Followed]) -> &mut Wake {
        self.generation += 1;
        let tails = followed.iter().map(|one| (one.path.clone(), one.tail_offset.clone())).collect();
        let id = format!("w_{:016x}", rand::random::<u64>());
        self.wake.insert(Wake { id, tails, is_told: false, holder: None, until_ms: None })
    }

    /// Takes what a worker has done, if it still has the wake.
    fn report(&mut self, report: &Report, followed: &[Followed], now_ms: i64) -> Result<(), Refusal> {
        self.check_wake(report)?;
        for ack in &report.acks {
            let wrong = |text: &str| Refusal::coded(409, "INVALID_OFFSET", format!("{}: {text}", ack.stream));
            let name = ack.stream.trim_matches('/');
            let stream = followed.iter().find(|one| one.path == name);
            let stream = stream.ok_or_else(|| wrong("the subscription does not follow this stream"))?;
            let offset = Offset::parse(&ack.offset)?;
            if Offset::parse(&stream.tail_offset)? < offset {
                return Err(wrong("the stream ends before this offset"));
            }
            let cursor = self.cursors.get_mut(name).expect("it is followed");
            if cursor
                .acked
                .as_ref()
                .is_some_and(|acked| *acked > ack.offset && !is_of_another(acked, &ack.offset))
            {
                return Err(wrong("more of this stream is done already"));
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

    fn check_wake(&self, report: &Report) -> Result<(), Refusal> {
        let is_current = self.wake.as_ref().is_some_and(|wake| wake.id == report.wake_id);
        if is_current && self.generation == report.generation {
            return Ok(());
        }
        Err(Refusal::coded(409, "FENCED", "this wake is over: another one may have begun"))
    }

    /// What others are told of it.
    fn shown(&self, followed: &[Followed], key_id: &str) -> Value {
        let streams: Vec<_> = followed
            .iter()
            .map(
                |one| json!({"path": one.path, "link_type": one.link_type, "acked_offset": one.acked_offset}),
            )
            .collect();
        let (kind, webhook, wake_stream) = match &self.wanted.kind {
            Kind::Webhook(url) => {
                let jwks = format!("{}/v1/stream/__ds/jwks.json", self.base);
                let signing = json!({"alg": "ed25519", "kid": key_id, "jwks_url": jwks});
                ("webhook", Some(json!({"url": url, "signing": signing})), None)
            }
            Kind::PullWake(stream) => ("pull-wake", None, Some(stream)),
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

/// Whether two offsets are of different streams of the same name.
fn is_of_another(one: &str, other: &str) -> bool {
    one.split('_').nth(1) != other.split('_').nth(1)
}

impl Streams {
    async fn subscription(&self, id: &str) -> Result<Option<(Subscription, Revision)>, Refusal> {
        let Some(item) = self.kv().get(key(id)).await.map_err(Refusal::unread)? else {
            return Ok(None);
        };
        let read = serde_json::from_slice(item.value.as_deref().unwrap_or_default());
        let read = read
            .map_err(|error| Refusal::new(500, format!("the subscription {id} cannot be read: {error}")))?;
        Ok(Some((read, item.modified)))
    }

    /// Writes a subscription, if nobody else has since.
    async fn replace(&self, subscription: &Subscription, modified: Revision) -> Result<bool, Refusal> {
        let value = serde_json::to_vec(subscription).expect("it has string keys");
        let swap = self.kv().update(key(&subscription.id), value, modified).await;
        Ok(matches!(swap.map_err(Refusal::unwritten)?, Swap::Done { .. }))
    }

    /// Changes a subscription: as it is now, whatever others do meanwhile.
    async fn change<T>(
        &self,
        id: &str,
        change: impl Fn(&mut Subscription, &[Followed]) -> Result<T, Refusal>,
    ) -> Result<(T, Subscription, Vec<Followed>), Refusal> {
        loop {
            let (mut subscription, modified) = self.subscription(id).await?.ok_or_else(missing)?;
            let followed = self.followed(&subscription).await?;
            let before = subscription.clone();
            let result = change(&mut subscription, &followed)?;
            if subscription == before || self.replace(&subscription, modified).await? {
                return Ok((result, subscription, followed));
            }
        }
    }

    /// The streams of a subscription, as they are now.
    async fn followed(&self, subscription: &Subscription) -> Result<Vec<Followed>, Refusal> {
        let looks = subscription
            .cursors
            .iter()
            .map(|(name, cursor)| self.clone().look_at(name.clone(), cursor.clone()));
        let looks: Vec<_> = looks.collect();
        stream::iter(looks).buffered(READS).try_collect().await
    }

    async fn look_at(self, name: String, cursor: Cursor) -> Result<Followed, Refusal> {
        let found = self.living(&name).await?;
        let tail = self.tail_of(found.as_ref()).await?;
        let acked = cursor.acked.as_ref().and_then(|acked| Offset::parse(acked).ok());
        let done = acked.zip(found).and_then(|(acked, found)| found.about.position(acked).ok());
        Ok(Followed {
            has_pending: tail.position > done.unwrap_or_default(),
            path: name,
            link_type: if cursor.is_explicit { "explicit" } else { "glob" },
            acked_offset: cursor.acked.unwrap_or_else(|| "-1".to_owned()),
            tail_offset: tail.to_string(),
        })
    }

    /// The end of a stream. One that is not there ends at 0.
    async fn tail(&self, name: &str) -> Result<Offset, Refusal> {
        self.tail_of(self.living(name).await?.as_ref()).await
    }

    async fn tail_of(&self, found: Option<&Found>) -> Result<Offset, Refusal> {
        let Some(found) = found else { return Ok(Offset { position: 0, line: 0 }) };
        Ok(Offset { position: self.end(found).await?.0, line: found.about.line })
    }

    async fn living(&self, name: &str) -> Result<Option<Found>, Refusal> {
        Ok(self.look(&Name::new(name)?).await?.filter(|found| !found.about.deleted))
    }

    /// The names of all streams that have a pattern.
    async fn matching(&self, pattern: &str) -> Result<Vec<String>, Refusal> {
        let prefix = "streams/about/";
        let query = Query::new(Keys::prefix(format!("{prefix}{}", glob::beginning(pattern)))).keys_only();
        let all = self.kv().all(query).await.map_err(Refusal::unread)?.selection.items;
        let names = all.iter().filter_map(|item| str::from_utf8(&item.key).ok()?.strip_prefix(prefix));
        Ok(names.filter(|name| glob::matches(pattern, name)).map(str::to_owned).collect())
    }
}
