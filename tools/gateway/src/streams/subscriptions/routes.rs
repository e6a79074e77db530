//! HTTP handlers for subscriptions, under `/v1/stream/__ds/`.

use std::collections::BTreeSet;

use axum::{
    Json, Router,
    extract::{Path, Request},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::{delete, get, post},
};
use jiff::Timestamp;
use sequor_client::{CasResult, KeyRange};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::json;

use super::{
    NotifyMethod, Subscription, SubscriptionConfig, WorkerReport, key, not_found, webhook::WebhookUrl,
};
use crate::{
    server::error_response::HttpError,
    streams::{
        routes::{GatewayState, origin},
        stream_name::StreamName,
    },
};

/// Maximum length in bytes of a subscription's ID, its description, and a worker's name.
const TEXT_BYTES_MAX: usize = 1024;
/// Minimum, maximum and default lease duration of a worker, in milliseconds.
const LEASE_MS: (i64, i64, i64) = (1000, 600_000, 30_000);

/// Returns the router for all subscription endpoints.
pub(crate) fn routes() -> Router<GatewayState> {
    Router::new()
        .route("/v1/stream/__ds/jwks.json", get(get_jwks))
        .route("/v1/stream/__ds/subscriptions/{id}", get(show).put(create).delete(remove))
        .route("/v1/stream/__ds/subscriptions/{id}/streams", post(add_streams))
        .route("/v1/stream/__ds/subscriptions/{id}/streams/{*name}", delete(remove_stream))
        .route("/v1/stream/__ds/subscriptions/{id}/claim", post(claim))
        .route("/v1/stream/__ds/subscriptions/{id}/ack", post(report))
        .route("/v1/stream/__ds/subscriptions/{id}/callback", post(report))
        .route("/v1/stream/__ds/subscriptions/{id}/release", post(release))
}

/// The body of a request that creates a subscription.
#[derive(Debug, Deserialize)]
struct CreateSubscriptionRequest {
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
struct AddStreamsRequest {
    streams: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct ClaimRequest {
    worker: String,
}

fn invalid_request(text: impl Into<String>) -> HttpError {
    HttpError::with_code(400, "INVALID_REQUEST", text)
}

async fn read_json<T: DeserializeOwned>(gateway: &GatewayState, request: Request) -> Result<T, HttpError> {
    let (parts, body) = request.into_parts();
    let (body, _permits) = gateway.read_body(&parts.headers, body).await?;
    serde_json::from_slice(&body).map_err(|error| invalid_request(format!("invalid request body: {error}")))
}

/// Validates a stream name, and returns it without leading and trailing slashes.
fn name(text: &str) -> Result<String, HttpError> {
    let name = text.trim_matches('/');
    StreamName::new(name)
        .map(|name| name.to_string())
        .map_err(|_| invalid_request(format!("invalid stream name {text:?}")))
}

fn token(request: &Request) -> Option<String> {
    let value = request.headers().get(header::AUTHORIZATION)?.to_str().ok()?;
    value.strip_prefix("Bearer ").map(str::to_owned)
}

impl CreateSubscriptionRequest {
    fn into_config(self, allows_remote: bool) -> Result<SubscriptionConfig, HttpError> {
        let kind = match (&*self.kind, self.webhook, self.wake_stream) {
            ("webhook", Some(Webhook { url }), _) => {
                WebhookUrl::parse(&url, allows_remote)
                    .map_err(|reason| HttpError::with_code(400, "WEBHOOK_URL_REJECTED", reason))?;
                NotifyMethod::Webhook(url)
            }
            ("webhook", None, _) => {
                return Err(invalid_request("a subscription of type webhook needs webhook.url"));
            }
            ("pull-wake", _, Some(stream)) => NotifyMethod::PullWake(name(&stream)?),
            ("pull-wake", _, None) => {
                return Err(invalid_request("a subscription of type pull-wake needs wake_stream"));
            }
            _ => return Err(invalid_request("type must be webhook or pull-wake")),
        };
        let pattern = self.pattern.map(|pattern| name(&pattern)).transpose()?;
        let streams: BTreeSet<_> = self.streams.iter().map(|one| name(one)).collect::<Result<_, _>>()?;
        if pattern.is_none() && streams.is_empty() {
            return Err(invalid_request("a subscription needs a pattern, a list of streams, or both"));
        }
        let (min, max, default) = LEASE_MS;
        let lease_ttl_ms = self.lease_ttl_ms.unwrap_or(default);
        if !(min..=max).contains(&lease_ttl_ms) {
            return Err(invalid_request(format!("lease_ttl_ms must be between {min} and {max}")));
        }
        if self.description.as_ref().is_some_and(|text| text.len() > TEXT_BYTES_MAX) {
            return Err(invalid_request(format!("description must be at most {TEXT_BYTES_MAX} bytes long")));
        }
        Ok(SubscriptionConfig { kind, pattern, streams, lease_ttl_ms, description: self.description })
    }
}

async fn get_jwks(gateway: GatewayState) -> Result<Response, HttpError> {
    let keys = gateway.streams.keyring().await?.jwks().to_string();
    let headers =
        [(header::CONTENT_TYPE, "application/jwk-set+json"), (header::CACHE_CONTROL, "public, max-age=300")];
    Ok((headers, keys).into_response())
}

async fn create(
    gateway: GatewayState,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response, HttpError> {
    if id.is_empty() || id.len() > TEXT_BYTES_MAX || id.chars().any(char::is_control) {
        return Err(invalid_request(format!(
            "a subscription ID must be 1 to {TEXT_BYTES_MAX} bytes long and contain no control characters"
        )));
    }
    let base = origin(request.headers(), gateway.is_secure);
    let config = read_json::<CreateSubscriptionRequest>(&gateway, request)
        .await?
        .into_config(gateway.allows_remote)?;
    let streams = &gateway.streams;
    if let NotifyMethod::PullWake(stream) = &config.kind {
        // Check the creator's permission now, because the gateway later writes to the wake stream under its own
        // identity.
        streams.check_writable(&StreamName::new(stream)?).await?;
    }
    let key_id = streams.keyring().await?.key_id();
    loop {
        if let Some((existing, _)) = streams.subscription(&id).await? {
            if existing.wanted != config {
                let text = "a subscription with this ID already exists with a different configuration";
                return Err(HttpError::with_code(409, "SUBSCRIPTION_ALREADY_EXISTS", text));
            }
            return Ok(Json(existing.to_api_json(&streams.stream_statuses(&existing).await?, &key_id))
                .into_response());
        }
        let mut new = Subscription {
            id: id.clone(),
            wanted: config.clone(),
            base: base.clone(),
            created_at: Timestamp::from_millisecond(streams.now_ms().await?).unwrap_or_default(),
            generation: 0,
            wake: None,
            failures: 0,
            next_attempt_ms: 0,
            cursors: Default::default(),
        };
        // Start at the end of each stream: existing messages do not trigger a wake.
        for name in &config.streams {
            new.add_stream(name, Some(streams.end_offset(name).await?.to_string()), true)?;
        }
        if let Some(pattern) = &config.pattern {
            for name in streams.streams_matching(pattern).await? {
                new.add_stream(&name, Some(streams.end_offset(&name).await?.to_string()), false)?;
            }
        }
        new.check_size()?;
        let value = serde_json::to_vec(&new).expect("the subscription serializes to JSON");
        let created = streams.kv().create(key(&id), value).await.map_err(HttpError::from_write_error)?;
        if matches!(created, CasResult::Written { .. }) {
            let body = new.to_api_json(&streams.stream_statuses(&new).await?, &key_id);
            return Ok((StatusCode::CREATED, Json(body)).into_response());
        }
    }
}

async fn show(gateway: GatewayState, Path(id): Path<String>) -> Result<Response, HttpError> {
    let (subscription, _) = gateway.streams.subscription(&id).await?.ok_or_else(not_found)?;
    let followed = gateway.streams.stream_statuses(&subscription).await?;
    Ok(Json(subscription.to_api_json(&followed, &gateway.streams.keyring().await?.key_id())).into_response())
}

async fn remove(gateway: GatewayState, Path(id): Path<String>) -> Result<StatusCode, HttpError> {
    gateway.streams.kv().delete(KeyRange::One(key(&id))).await.map_err(HttpError::from_write_error)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn add_streams(
    gateway: GatewayState,
    Path(id): Path<String>,
    request: Request,
) -> Result<StatusCode, HttpError> {
    let mut ends = Vec::new();
    for stream in read_json::<AddStreamsRequest>(&gateway, request).await?.streams {
        let name = name(&stream)?;
        let end = gateway.streams.end_offset(&name).await?.to_string();
        ends.push((name, end));
    }
    let changed = gateway.streams.update_subscription(&id, |subscription, _| {
        ends.iter().try_for_each(|(name, end)| subscription.add_stream(name, Some(end.clone()), true))?;
        subscription.check_size()
    });
    changed.await.map(|_| StatusCode::NO_CONTENT)
}

async fn remove_stream(
    gateway: GatewayState,
    Path((id, name)): Path<(String, String)>,
) -> Result<StatusCode, HttpError> {
    let name = name.trim_matches('/');
    let changed = gateway.streams.update_subscription(&id, |subscription, _| {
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

async fn claim(
    gateway: GatewayState,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response, HttpError> {
    let ClaimRequest { worker } = read_json(&gateway, request).await?;
    if worker.is_empty() || worker.len() > TEXT_BYTES_MAX {
        return Err(invalid_request("the worker name must not be empty or too long"));
    }
    let now_ms = gateway.streams.now_ms().await?;
    let claimed = gateway.streams.update_subscription(&id, |subscription, followed| {
        if !matches!(subscription.wanted.kind, NotifyMethod::PullWake(_)) {
            return Err(invalid_request(
                "this subscription uses a webhook: only pull-wake subscriptions can be claimed",
            ));
        }
        let (generation, ttl) = (subscription.generation, subscription.wanted.lease_ttl_ms);
        let held =
            subscription.wake.as_ref().filter(|wake| wake.until_ms.is_some_and(|until| until > now_ms));
        if let Some(holder) = held.and_then(|wake| wake.holder.as_ref()) {
            let fields = json!({"current_holder": holder, "generation": generation});
            return Err(HttpError::with_code_and_fields(
                409,
                "ALREADY_CLAIMED",
                format!("the wake is already claimed by {holder}"),
                fields,
            ));
        }
        if !followed.iter().any(|one| one.has_pending) {
            return Err(HttpError::with_code(409, "NO_PENDING_WORK", "there are no pending messages"));
        }
        // A notification (wake) whose lease has expired is replaced. The new generation fences the previous worker.
        let needs_new_wake = subscription.wake.as_ref().is_none_or(|wake| wake.holder.is_some());
        if needs_new_wake {
            subscription.start_wake(followed);
        }
        let wake = subscription.wake.as_mut().expect("the wake exists or was just started");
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

/// Handles a worker's acknowledgements. A report without `done` also serves as a heartbeat.
async fn report(
    gateway: GatewayState,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response, HttpError> {
    let report = authenticated_report(&gateway, &id, request).await?;
    let now_ms = gateway.streams.now_ms().await?;
    let changed = gateway.streams.update_subscription(&id, |subscription, followed| {
        subscription.apply_report(&report, followed, now_ms)
    });
    let (_, subscription, _) = changed.await?;
    let next_wake = report.done
        && gateway.streams.stream_statuses(&subscription).await?.iter().any(|one| one.has_pending);
    Ok(Json(json!({"ok": true, "next_wake": next_wake})).into_response())
}

async fn release(
    gateway: GatewayState,
    Path(id): Path<String>,
    request: Request,
) -> Result<StatusCode, HttpError> {
    let report = authenticated_report(&gateway, &id, request).await?;
    let changed = gateway.streams.update_subscription(&id, |subscription, _| {
        subscription.check_wake(&report)?;
        subscription.wake = None;
        Ok(())
    });
    changed.await.map(|_| StatusCode::NO_CONTENT)
}

/// Verifies the worker's token and parses its report.
async fn authenticated_report(
    gateway: &GatewayState,
    id: &str,
    request: Request,
) -> Result<WorkerReport, HttpError> {
    let token = token(&request);
    let generation = gateway.streams.keyring().await?.verify_token(id, token.as_deref())?;
    let report: WorkerReport = read_json(gateway, request).await?;
    if generation != report.generation {
        return Err(HttpError::with_code(409, "FENCED", "the token belongs to a different generation"));
    }
    Ok(report)
}
