//! Which part of the gateway answers a request: etcd's API, the subscriptions, the streams, the log or the page.

use std::sync::Arc;

use axum::{
    Router,
    extract::Request,
    response::{IntoResponse as _, Response},
};
use tower::ServiceExt as _;

use crate::{server::{callers::Caller, door::{Door, Guest}, refusal::Refusal}, etcd, page::{self, Pages}, streams::{routes::{Gateway, STREAMS}, subscriptions}};

/// Where subscriptions are. No stream can be called so.
const SUBSCRIPTIONS: &str = "/v1/stream/__ds/";

/// Answers all requests that the gateway lets in.
#[derive(Debug)]
pub(crate) struct Site {
    door: Door,
    gateway: Gateway,
    /// The gateway, as clients of etcd know it.
    member: Arc<etcd::Member>,
    subscriptions: Router,
    pages: Pages,
}

impl Site {
    pub(crate) fn new(door: Door, gateway: Gateway, member: Arc<etcd::Member>, pages: Pages) -> Self {
        let stream = async |gateway: Gateway, request| gateway.stream(request).await;
        let subscriptions = subscriptions::routes().fallback(stream).with_state(gateway.clone());
        Self { door, gateway, member, subscriptions, pages }
    }

    /// The client of a new connection. Without tokens, it does not need to authenticate.
    pub(crate) fn guest(&self) -> Guest {
        let guest = Guest::default();
        if !self.door.has_tokens() {
            guest.welcome();
        }
        guest
    }

    pub(crate) async fn answer(&self, guest: &Guest, request: Request) -> Response {
        if let Some(call) = etcd::Call::of(&request) {
            return call.answer(&self.door, &self.gateway, &self.member, guest, request).await;
        }
        // Each request copies its future several times. Without the box, that of etcd's calls would have 10 kB.
        Box::pin(self.door.guard(guest, request, async |request, caller| self.found(request, caller).await))
            .await
    }

    /// Streams do without axum's router, which would allocate memory for each message.
    async fn found(&self, mut request: Request, caller: Option<Caller>) -> Response {
        if request.uri().path().starts_with(SUBSCRIPTIONS) {
            if let Some(caller) = caller {
                request.extensions_mut().insert(caller);
            }
            return self.subscriptions.clone().oneshot(request).await.unwrap_or_else(|never| match never {});
        }
        let of_caller;
        let gateway = match caller {
            None => &self.gateway,
            Some(caller) => match self.gateway.of(&caller).await {
                Ok(gateway) => {
                    of_caller = gateway;
                    &of_caller
                }
                Err(refusal) => return refusal.into_response(),
            },
        };
        match request.uri().path() {
            "/v1/log" => gateway.log(request).await,
            path if path.len() > STREAMS.len() && path.starts_with(STREAMS) => gateway.stream(request).await,
            page::LIVE => self.pages.live(gateway, &request).into_response(),
            page::PRESS => self.pages.press(gateway, request).await.into_response(),
            path => page::file(request.method(), path).unwrap_or_else(|| {
                Refusal::new(404, "nothing is here: streams are at /v1/stream/NAME").into_response()
            }),
        }
    }
}
