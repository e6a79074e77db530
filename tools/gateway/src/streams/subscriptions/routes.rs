//! The paths of subscriptions, below `/v1/stream/__ds/`.

use std::collections::BTreeSet;

use axum::{
    Json, Router,
    extract::{Path, Request},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::{delete, get, post},
};
use jiff::Timestamp;
use sequor_client::{Keys, Swap};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::json;

use super::{Kind, Report, Subscription, Wanted, key, missing, webhook::Address};
use crate::{streams::{name::Name, routes::{Gateway, origin}}, server::refusal::Refusal};

/// Longest id of a subscription, and longest text in one. Bytes.
const TEXT_BYTES_MAX: usize = 1024;
/// How long the lease of a worker may be, and how long it is if nothing else is said. Milliseconds.
const LEASE_MS: (i64, i64, i64) = (1000, 600_000, 30_000);

/// All paths of subscriptions.
pub(crate) fn routes() -> Router<Gateway> {
    Router::new()
        .route("/v1/stream/__ds/jwks.json", get(keys))
        .route("/v1/stream/__ds/subscriptions/{id}", get(show).put(create).delete(remove))
        .route("/v1/stream/__ds/subscriptions/{id}/streams", post(add_streams))
        .route("/v1/stream/__ds/subscriptions/{id}/streams/{*name}", delete(remove_stream))
        .route("/v1/stream/__ds/subscriptions/{id}/claim", post(claim))
        .route("/v1/stream/__ds/subscriptions/{id}/ack", post(report))
        .route("/v1/stream/__ds/subscriptions/{id}/callback", post(report))
        .route("/v1/stream/__ds/subscriptions/{id}/release", post(release))
}

/// What a creator sends.
#[derive(Debug, Deserialize)]
struct Asked {
    #[serde(rename = "type")]
    kind: String,
    pattern: Option<String>,
    #[serde(default)]
    streams: Vec<String>,
    webhook: Option<Webhook>,
    wake_stream: Option<String>,
    lease_ttl_ms: Option<i64>,
    description: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Webhook {
    url: String,
}

#[derive(Debug, Deserialize)]
struct Streams {
    streams: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Claim {
    worker: String,
}

fn wrong(text: impl Into<String>) -> Refusal {
    Refusal::coded(400, "INVALID_REQUEST", text)
}

async fn read<T: DeserializeOwned>(gateway: &Gateway, request: Request) -> Result<T, Refusal> {
    let (parts, body) = request.into_parts();
    let (body, _room) = gateway.body(&parts.headers, body).await?;
    serde_json::from_slice(&body)
        .map_err(|error| wrong(format!("the body is not what belongs here: {error}")))
}

/// A name without slashes around it, if a stream can be called so.
fn name(text: &str) -> Result<String, Refusal> {
    let name = text.trim_matches('/');
    Name::new(name)
        .map(|name| name.to_string())
        .map_err(|_| wrong(format!("no stream can be called {text:?}")))
}

fn token(request: &Request) -> Option<String> {
    let value = request.headers().get(header::AUTHORIZATION)?.to_str().ok()?;
    value.strip_prefix("Bearer ").map(str::to_owned)
}

impl Asked {
    fn wanted(self, serves_others: bool) -> Result<Wanted, Refusal> {
        let kind = match (&*self.kind, self.webhook, self.wake_stream) {
            ("webhook", Some(Webhook { url }), _) => {
                Address::parse(&url, serves_others)
                    .map_err(|why| Refusal::coded(400, "WEBHOOK_URL_REJECTED", why))?;
                Kind::Webhook(url)
            }
            ("webhook", None, _) => return Err(wrong("a subscription of type webhook needs webhook.url")),
            ("pull-wake", _, Some(stream)) => Kind::PullWake(name(&stream)?),
            ("pull-wake", _, None) => {
                return Err(wrong("a subscription of type pull-wake needs wake_stream"));
            }
            _ => return Err(wrong("type is webhook or pull-wake")),
        };
        let pattern = self.pattern.map(|pattern| name(&pattern)).transpose()?;
        let streams: BTreeSet<_> = self.streams.iter().map(|one| name(one)).collect::<Result<_, _>>()?;
        if pattern.is_none() && streams.is_empty() {
            return Err(wrong("a subscription has a pattern, or streams, or both"));
        }
        let (least, most, usual) = LEASE_MS;
        let lease_ttl_ms = self.lease_ttl_ms.unwrap_or(usual);
        if !(least..=most).contains(&lease_ttl_ms) {
            return Err(wrong(format!("lease_ttl_ms is from {least} to {most}")));
        }
        if self.description.as_ref().is_some_and(|text| text.len() > TEXT_BYTES_MAX) {
            return Err(wrong(format!("the description has at most {TEXT_BYTES_MAX} bytes")));
        }
        Ok(Wanted { kind, pattern, streams, lease_ttl_ms, description: self.description })
    }
}

async fn keys(gateway: Gateway) -> Result<Response, Refusal> {
    let keys = gateway.streams.keyring().await?.public().to_string();
    let headers =
        [(header::CONTENT_TYPE, "application/jwk-set+json"), (header::CACHE_CONTROL, "public, max-age=300")];
    Ok((headers, keys).into_response())
}

async fn create(gateway: Gateway, Path(id): Path<String>, request: Request) -> Result<Response, Refusal> {
    if id.is_empty() || id.len() > TEXT_BYTES_MAX || id.chars().any(char::is_control) {
        return Err(wrong(format!(
            "the id of a subscription has 1 to {TEXT_BYTES_MAX} bytes, and no control characters"
        )));
    }
    let base = origin(request.headers(), gateway.is_secure);
    let wanted = read::<Asked>(&gateway, request).await?.wanted(gateway.serves_others)?;
    let streams = &gateway.streams;
    if let Kind::PullWake(stream) = &wanted.kind {
        // The gateway writes there later, and not in the name of the creator.
        streams.check_writable(&Name::new(stream)?).await?;
    }
    let key_id = streams.keyring().await?.key_id();
    loop {
        if let Some((there, _)) = streams.subscription(&id).await? {
            if there.wanted != wanted {
                let text = "there is a subscription with this id, and it is another one";
                return Err(Refusal::coded(409, "SUBSCRIPTION_ALREADY_EXISTS", text));
            }
            return Ok(Json(there.shown(&streams.followed(&there).await?, &key_id)).into_response());
        }
        let mut new = Subscription {
            id: id.clone(),
            wanted: wanted.clone(),
            base: base.clone(),
            created_at: Timestamp::from_millisecond(streams.now_ms().await?).unwrap_or_default(),
            generation: 0,
            wake: None,
            failures: 0,
            next_attempt_ms: 0,
            cursors: Default::default(),
        };
        // What is there already wakes nobody.
        for name in &wanted.streams {
            new.follow(name, Some(streams.tail(name).await?.to_string()), true)?;
        }
        if let Some(pattern) = &wanted.pattern {
            for name in streams.matching(pattern).await? {
                new.follow(&name, Some(streams.tail(&name).await?.to_string()), false)?;
            }
        }
        new.check_size()?;
        let value = serde_json::to_vec(&new).expect("it has string keys");
        let created = streams.kv().create(key(&id), value).await.map_err(Refusal::unwritten)?;
        if matches!(created, Swap::Done { .. }) {
            let shown = new.shown(&streams.followed(&new).await?, &key_id);
            return Ok((StatusCode::CREATED, Json(shown)).into_response());
        }
    }
}

async fn show(gateway: Gateway, Path(id): Path<String>) -> Result<Response, Refusal> {
    let (subscription, _) = gateway.streams.subscription(&id).await?.ok_or_else(missing)?;
    let followed = gateway.streams.followed(&subscription).await?;
    Ok(Json(subscription.shown(&followed, &gateway.streams.keyring().await?.key_id())).into_response())
}

async fn remove(gateway: Gateway, Path(id): Path<String>) -> Result<StatusCode, Refusal> {
    gateway.streams.kv().delete(Keys::One(key(&id))).await.map_err(Refusal::unwritten)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn add_streams(
    gateway: Gateway,
    Path(id): Path<String>,
    request: Request,
) -> Result<StatusCode, Refusal> {
    let mut ends = Vec::new();
    for stream in read::<Streams>(&gateway, request).await?.streams {
        let name = name(&stream)?;
        let end = gateway.streams.tail(&name).await?.to_string();
        ends.push((name, end));
    }
    let changed = gateway.streams.change(&id, |subscription, _| {
        ends.iter().try_for_each(|(name, end)| subscription.follow(name, Some(end.clone()), true))?;
        subscription.check_size()
    });
    changed.await.map(|_| StatusCode::NO_CONTENT)
}

async fn remove_stream(
    gateway: Gateway,
    Path((id, name)): Path<(String, String)>,
) -> Result<StatusCode, Refusal> {
    let name = name.trim_matches('/');
    let changed = gateway.streams.change(&id, |subscription, _| {
        if let Some(cursor) = subscription.cursors.get_mut(name) {
            cursor.is_explicit = false;
            if !cursor.is_matched {
                subscription.cursors.remove(name);
            }
        }
        Ok(())
    });
    changed.await.map(|_| StatusCode::NO_CONTENT)
}

async fn claim(gateway: Gateway, Path(id): Path<String>, request: Request) -> Result<Response, Refusal> {
    let Claim { worker } = read(&gateway, request).await?;
    if worker.is_empty() || worker.len() > TEXT_BYTES_MAX {
        return Err(wrong("a worker has a name"));
    }
    let now_ms = gateway.streams.now_ms().await?;
    let claimed = gateway.streams.change(&id, |subscription, followed| {
        if !matches!(subscription.wanted.kind, Kind::PullWake(_)) {
            return Err(wrong("the workers of this subscription are woken by a webhook, and claim nothing"));
        }
        let (generation, ttl) = (subscription.generation, subscription.wanted.lease_ttl_ms);
        let held =
            subscription.wake.as_ref().filter(|wake| wake.until_ms.is_some_and(|until| until > now_ms));
        if let Some(holder) = held.and_then(|wake| wake.holder.as_ref()) {
            let fields = json!({"current_holder": holder, "generation": generation});
            return Err(Refusal::coded_with(409, "ALREADY_CLAIMED", format!("{holder} works on it"), fields));
        }
        if !followed.iter().any(|one| one.has_pending) {
            return Err(Refusal::coded(409, "NO_PENDING_WORK", "there is nothing to do"));
        }
        // A lease that has ended ends its wake: the worker before is fenced.
        let is_over = subscription.wake.as_ref().is_none_or(|wake| wake.holder.is_some());
        if is_over {
            subscription.wake(followed);
        }
        let wake = subscription.wake.as_mut().expect("there is one");
        (wake.holder, wake.until_ms, wake.is_told) = (Some(worker.clone()), Some(now_ms + ttl), true);
        Ok(wake.id.clone())
    });
    let (wake_id, subscription, followed) = claimed.await?;
    let token = gateway.streams.keyring().await?.token(&id, subscription.generation);
    Ok(Json(json!({
        "wake_id": wake_id,
        "generation": subscription.generation,
        "token": token,
        "streams": followed,
        "lease_ttl_ms": subscription.wanted.lease_ttl_ms,
    }))
    .into_response())
}

/// What a worker has done, or that it is still there.
async fn report(gateway: Gateway, Path(id): Path<String>, request: Request) -> Result<Response, Refusal> {
    let report = check(&gateway, &id, request).await?;
    let now_ms = gateway.streams.now_ms().await?;
    let changed =
        gateway.streams.change(&id, |subscription, followed| subscription.report(&report, followed, now_ms));
    let (_, subscription, _) = changed.await?;
    let next_wake =
        report.done && gateway.streams.followed(&subscription).await?.iter().any(|one| one.has_pending);
    Ok(Json(json!({"ok": true, "next_wake": next_wake})).into_response())
}

async fn release(gateway: Gateway, Path(id): Path<String>, request: Request) -> Result<StatusCode, Refusal> {
    let report = check(&gateway, &id, request).await?;
    let changed = gateway.streams.change(&id, |subscription, _| {
        subscription.check_wake(&report)?;
        subscription.wake = None;
        Ok(())
    });
    changed.await.map(|_| StatusCode::NO_CONTENT)
}

/// Reads what a worker says, if it has shown the token of its wake.
async fn check(gateway: &Gateway, id: &str, request: Request) -> Result<Report, Refusal> {
    let token = token(&request);
    let generation = gateway.streams.keyring().await?.generation(id, token.as_deref())?;
    let report: Report = read(gateway, request).await?;
    if generation != report.generation {
        return Err(Refusal::coded(409, "FENCED", "this token is of another generation"));
    }
    Ok(report)
}
