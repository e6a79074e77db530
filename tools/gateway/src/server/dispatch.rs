//! Dispatches each request to the etcd API, the subscriptions, the streams, the log or the web UI.

use std::sync::Arc;

use axum::{
    Router,
    extract::Request,
    response::{IntoResponse as _, Response},
};
use tower::ServiceExt as _;

use crate::{
    etcd,
    server::{
        auth::{Authenticator, ConnectionAuth},
        error_response::HttpError,
        per_principal_clients::AuthenticatedUser,
    },
    streams::{
        routes::{GatewayState, STREAMS, TOPICS},
        subscriptions,
    },
    web_ui::{self, WebUi},
};

/// URL path prefix of subscriptions. No stream can have a name with this prefix.
const SUBSCRIPTIONS_PREFIX: &str = "/v1/stream/__ds/";

/// Authenticates each request and dispatches it to its handler.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    auth: Authenticator,
    gateway: GatewayState,
    /// This gateway as a member of the emulated etcd cluster.
    member: Arc<etcd::GatewayMember>,
    subscriptions: Router,
    ui: WebUi,
}

impl Dispatcher {
    pub(crate) fn new(
        auth: Authenticator,
        gateway: GatewayState,
        member: Arc<etcd::GatewayMember>,
        ui: WebUi,
    ) -> Self {
        let stream = async |gateway: GatewayState, request| gateway.stream(request).await;
        let subscriptions = subscriptions::routes().fallback(stream).with_state(gateway.clone());
        Self { auth, gateway, member, subscriptions, ui }
    }

    /// Returns the authentication state for a new connection. If the gateway requires no authentication, the connection
    /// starts out authenticated.
    pub(crate) fn new_connection(&self, certified: Option<AuthenticatedUser>) -> ConnectionAuth {
        let peer = ConnectionAuth::new(certified);
        if !self.auth.is_required() {
            peer.mark_authenticated();
        }
        peer
    }

    pub(crate) async fn handle(&self, peer: &ConnectionAuth, request: Request) -> Response {
        if let Some(call) = etcd::EtcdCall::from_request(&request) {
            return call.handle(&self.auth, &self.gateway, &self.member, peer, request).await;
        }
        // Box this large future, because each request moves its future several times. Unboxed, it would also inflate
        // the future of an etcd call to 10 kB.
        Box::pin(
            self.auth.intercept(peer, request, async |request, caller| self.route(request, caller).await),
        )
        .await
    }

    /// Routes an authenticated request. Stream requests bypass axum's router, which would allocate for each message.
    async fn route(&self, mut request: Request, caller: Option<AuthenticatedUser>) -> Response {
        if request.uri().path().starts_with(SUBSCRIPTIONS_PREFIX) {
            if let Some(caller) = caller {
                request.extensions_mut().insert(caller);
            }
            return self.subscriptions.clone().oneshot(request).await.unwrap_or_else(|never| match never {});
        }
        let scoped;
        let gateway = match caller {
            None => &self.gateway,
            Some(caller) => match self.gateway.for_caller(&caller).await {
                Ok(gateway) => {
                    scoped = gateway;
                    &scoped
                }
                Err(rejection) => return rejection.into_response(),
            },
        };
        match request.uri().path() {
            path if path == "/v1/log" || path.starts_with(TOPICS) => gateway.log(request).await,
            path if path.len() > STREAMS.len() && path.starts_with(STREAMS) => gateway.stream(request).await,
            web_ui::LIVE_PATH => self.ui.live(gateway, &request).into_response(),
            web_ui::VALUE_PATH => web_ui::full_value(gateway, request).await.into_response(),
            web_ui::CONSOLE_PATH => web_ui::console(gateway, request).await.into_response(),
            web_ui::BUTTON_PATH => self.ui.press(gateway, request).await.into_response(),
            path => web_ui::file(request.method(), path).unwrap_or_else(|| {
                HttpError::new(404, "not found: streams are at /v1/stream/NAME").into_response()
            }),
        }
    }
}
