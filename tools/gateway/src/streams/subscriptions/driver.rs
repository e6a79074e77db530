//! Looks for what is new, and wakes workers. One gateway of a cluster does it at a time (`duty.rs`). If it dies, a
//! worker may be woken twice.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use sequor_client::{Keys, Watch, Watched, Watcher};
use serde_json::json;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

use super::{Kind, Subscription, Wanted, key, missing, webhook::Address};
use crate::{streams::{write::{append::Append, writer::Writers}, duty::Duty, name::Name, Streams}, server::refusal::{Refusal, causes}};

/// The duty of one gateway.
const WAKING: Duty = Duty {
    lock: "streams/subscriptions",
    keys: "streams/subscriptions/",
    what: "look for what wakes workers",
};
/// Pause after something could not be done.
const PAUSE: Duration = Duration::from_secs(1);
/// Pause after the first failure of a webhook. It doubles with each.
const RETRY_MS: i64 = 1000;
/// The longest one.
const RETRY_MS_MAX: i64 = 60_000;
/// Subscriptions are looked at again after this time, whatever was heard.
const LOOK: Duration = Duration::from_secs(30);

/// Wakes workers as long as this gateway runs.
pub(crate) async fn drive(streams: Streams, writers: Writers, serves_others: bool) {
    let work = |streams| {
        let (known, sent) = Default::default();
        Driver { streams, writers: writers.clone(), serves_others, known, sent }.run()
    };
    WAKING.attend(streams, work).await;
}

/// What the gateway that wakes workers knows.
struct Driver {
    streams: Streams,
    writers: Writers,
    serves_others: bool,
    known: BTreeMap<String, Known>,
    /// Webhooks on their way. They end with the lock.
    sent: JoinSet<()>,
}

/// A subscription.
struct Known {
    wanted: Wanted,
    followed: BTreeSet<String>,
    /// When to look at it again.
    due: Instant,
    /// The webhook that is on its way: its generation, and how many have failed before it.
    sending: Option<(u64, u32)>,
}

impl Driver {
    async fn run(mut self) -> Result<(), String> {
        let kv = self.streams.kv().clone();
        let watch = async |keys: Keys, snapshot: bool| -> Result<Watcher, String> {
            let watch = Watch::new(keys);
            kv.watch(if snapshot { watch.with_snapshot() } else { watch })
                .await
                .map_err(|error| causes(&error))
        };
        // What comes from now on is heard. What was there before is looked for once.
        let mut data = watch(Keys::prefix("streams/data/"), false).await?;
        let mut subscriptions = watch(Keys::prefix(WAKING.keys), true).await?;
        loop {
            let due =
                self.known.values().map(|known| known.due).min().unwrap_or_else(|| Instant::now() + LOOK);
            tokio::select! {
                told_of = subscriptions.next() => match told_of.map_err(|error| causes(&error))? {
                    Watched::Begin => self.known.clear(),
                    Watched::Until(_) => {}
                    Watched::Changed(changed) => self.take(&changed.now.key, changed.now.value.as_ref()).await,
                },
                new = data.next() => match new.map_err(|error| causes(&error))? {
                    Watched::Begin => return Err("changes were compacted before they were seen".to_owned()),
                    Watched::Until(_) => {}
                    Watched::Changed(changed) => self.notice(&changed.now.key).await,
                },
                () = sleep_until(due) => {
                    let now = Instant::now();
                    let due = self.known.iter().filter(|(_, known)| known.due <= now).map(|(id, _)| id.clone());
                    for id in due.collect::<Vec<_>>() {
                        self.look(&id, None).await;
                    }
                }
                Some(_) = self.sent.join_next() => {}
            }
        }
    }

    /// Hears of a subscription that has changed.
    async fn take(&mut self, changed: &Bytes, value: Option<&Bytes>) {
        let read = value.and_then(|value| serde_json::from_slice::<Subscription>(value).ok());
        let Some(now) = read else {
            self.known.retain(|id, _| key(id) != changed);
            return;
        };
        let is_new = !self.known.contains_key(&now.id);
        let followed = now.cursors.keys().cloned().collect();
        let known = Known { wanted: now.wanted.clone(), followed, due: Instant::now(), sending: None };
        let sending = self.known.insert(now.id.clone(), known).and_then(|before| before.sending);
        if let Some(known) = self.known.get_mut(&now.id) {
            known.sending = sending;
        }
        // Streams may have come while nobody looked.
        let missed = match &now.wanted.pattern {
            Some(pattern) if is_new => self.streams.matching(pattern).await.unwrap_or_default(),
            _ => Vec::new(),
        };
        let missed = missed.into_iter().filter(|name| !now.cursors.contains_key(name)).collect::<Vec<_>>();
        if missed.is_empty() {
            self.look(&now.id, None).await;
        }
        for name in missed {
            self.look(&now.id, Some(&name)).await;
        }
    }

    /// Hears of new data.
    async fn notice(&mut self, key: &Bytes) {
        let name =
            str::from_utf8(key).ok().and_then(|key| key.strip_prefix("streams/data/")?.split("//").next());
        let Some(name) = name else { return };
        let concerned =
            self.known.iter().filter(|(_, one)| one.followed.contains(name) || one.wanted.has(name));
        let concerned: Vec<_> = concerned.map(|(id, _)| id.clone()).collect();
        for id in concerned {
            self.look(&id, Some(name)).await;
        }
    }

    /// Looks whether a subscription needs something. An error is no end: it is looked at again.
    async fn look(&mut self, id: &str, name: Option<&str>) {
        let looked = self.try_to_look(id, name).await;
        let Some(known) = self.known.get_mut(id) else { return };
        known.due = match looked {
            Ok(wait) => Instant::now() + wait.min(LOOK),
            Err(refusal) => {
                tracing::warn!("cannot wake the workers of {id}: {refusal:?}");
                Instant::now() + PAUSE
            }
        };
    }

    /// How long there is nothing to do.
    async fn try_to_look(&mut self, id: &str, name: Option<&str>) -> Result<Duration, Refusal> {
        let now_ms = self.streams.now_ms().await?;
        let changed =
            self.streams.change(id, |subscription, followed| subscription.look(name, followed, now_ms));
        let (is_new, subscription, followed) = match changed.await {
            Err(refusal) if refusal.status() == 404 => return Ok(LOOK),
            changed => changed?,
        };
        if is_new {
            return Ok(Duration::ZERO);
        }
        let Some(wake) = &subscription.wake else { return Ok(LOOK) };
        if wake.is_told || wake.holder.is_some() {
            let left = wake.until_ms.map_or(LOOK.as_millis() as i64, |until| until - now_ms);
            return Ok(Duration::from_millis(u64::try_from(left).unwrap_or_default()));
        }
        match &subscription.wanted.kind {
            Kind::PullWake(wake_stream) => {
                let pending = followed.iter().find(|one| one.has_pending).map(|one| one.path.clone());
                self.tell(&subscription, wake_stream, pending.unwrap_or_default(), now_ms).await?;
                Ok(LOOK)
            }
            Kind::Webhook(url) => {
                let wait = subscription.next_attempt_ms - now_ms;
                if wait > 0 {
                    return Ok(Duration::from_millis(wait.unsigned_abs()));
                }
                let known = self.known.get_mut(id).ok_or_else(missing)?;
                let this = Some((subscription.generation, subscription.failures));
                if known.sending != this {
                    known.sending = this;
                    let address =
                        Address::parse(url, self.serves_others).map_err(|why| Refusal::new(500, why))?;
                    let streams = self.streams.clone();
                    let body = json!({
                        "subscription_id": subscription.id,
                        "wake_id": wake.id,
                        "generation": subscription.generation,
                        "streams": followed,
                        "callback_url": format!("{}/v1/stream/__ds/subscriptions/{id}/callback", subscription.base),
                    });
                    self.sent.spawn(async move {
                        if let Err(refusal) = streams.deliver(&subscription, &address, body).await {
                            tracing::warn!("the webhook of {} has no outcome: {refusal:?}", subscription.id);
                        }
                    });
                }
                Ok(LOOK)
            }
        }
    }

    /// Writes a wake into its stream. If this gateway dies in between, it is written again.
    async fn tell(
        &self,
        subscription: &Subscription,
        wake_stream: &str,
        stream: String,
        ts: i64,
    ) -> Result<(), Refusal> {
        let (id, generation) = (&subscription.id, subscription.generation);
        let event = json!({"type": "wake", "subscription_id": id, "stream": stream, "generation": generation, "ts": ts});
        let content_type = Some("application/json".to_owned());
        let append = Append { data: event.to_string().into(), count: 1, content_type, ..Append::default() };
        self.writers.append(&self.streams, &Name::new(wake_stream)?, append).await?;
        let changed = self.streams.change(id, |now, _| {
            if let Some(wake) = now.wake.as_mut().filter(|_| now.generation == generation) {
                wake.is_told = true;
            }
            Ok(())
        });
        changed.await.map(|_| ())
    }
}

impl Streams {
    /// Sends a webhook, and takes its answer.
    async fn deliver(
        &self,
        subscription: &Subscription,
        address: &Address,
        mut body: serde_json::Value,
    ) -> Result<(), Refusal> {
        let keyring = self.keyring().await?;
        body["callback_token"] = keyring.token(&subscription.id, subscription.generation).into();
        let body = body.to_string();
        let signature = keyring.sign(&body, self.now_ms().await? / 1000);
        let answered = address.send(body, &signature).await;
        let now_ms = self.now_ms().await?;
        if let Err(error) = &answered {
            tracing::info!("the webhook of {} has failed: {error}", subscription.id);
        }
        let is_done = answered.as_ref().is_ok_and(|is_done| *is_done);
        let has_failed = answered.is_err();
        let changed = self.change(&subscription.id, |now, _| {
            if has_failed {
                let pause = RETRY_MS.saturating_mul(1 << now.failures.min(16)).min(RETRY_MS_MAX);
                now.next_attempt_ms = now_ms + pause + rand::random_range(-pause / 5..=pause / 5);
                now.failures += 1;
                return Ok(());
            }
            (now.failures, now.next_attempt_ms) = (0, 0);
            let until_ms = now_ms + now.wanted.lease_ttl_ms;
            // The receiver may have called back already.
            let Some(wake) = now.wake.as_mut().filter(|_| now.generation == subscription.generation) else {
                return Ok(());
            };
            (wake.is_told, wake.until_ms) = (true, wake.until_ms.max(Some(until_ms)));
            if is_done {
                for (name, tail) in std::mem::take(&mut wake.tails) {
                    if let Some(cursor) = now.cursors.get_mut(&name) {
                        cursor.acked = Some(tail);
                    }
                }
                now.wake = None;
            }
            Ok(())
        });
        changed.await.map(|_| ())
    }
}
