//! Dispatches each HTTP request to etcd's API, the log, id sequences or the web UI.

use std::sync::Arc;

use axum::{
    extract::Request,
    response::{IntoResponse as _, Response},
};
use futures_util::future::BoxFuture;

use crate::{
    etcd::{EtcdApi, EtcdCall},
    ids,
    log::{self, LogApi},
    server::{
        Connection, Protocol, auth::ConnectionAuth, error_response::HttpError, http_connection,
        per_principal_clients::AuthenticatedUser, shared_limit::SharedLimit, state::GatewayState,
    },
    web_ui::{self, WebUi},
};

/// The protocols that share the HTTP listeners.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    pub(crate) gateway: GatewayState,
    pub(crate) etcd: EtcdApi,
    pub(crate) log: LogApi,
    pub(crate) ui: WebUi,
    pub(crate) request_limit: Arc<SharedLimit>,
    /// Whether the log and id sequences are served.
    pub(crate) serves_http: bool,
    pub(crate) serves_web_ui: bool,
}

impl Protocol for Dispatcher {
    fn serve(self: Arc<Self>, connection: Connection) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let handler = |peer, request| Arc::clone(&self).handle(peer, request);
            http_connection::serve(connection, &self.gateway.auth, &self.request_limit, handler).await;
        })
    }

    fn overload_response(&self, limit: usize) -> Option<String> {
        Some(http_connection::overload_response(limit))
    }
}

impl Dispatcher {
    async fn handle(self: Arc<Self>, peer: ConnectionAuth, request: Request) -> Response {
        if let Some(call) = EtcdCall::from_request(&request) {
            return call.handle(&self.gateway, &self.etcd, &peer, request).await;
        }

        // A browser loads the web UI's files before the user can enter a token.
        let needs_token = !web_ui::is_static_file(request.uri().path());
        let route = async |request, caller| self.route(request, caller).await.into_response();
        // Box this large future, because each request moves its future several times. Unboxed, it would also inflate
        // the future of an etcd call.
        Box::pin(self.gateway.auth.authenticate_and_handle(&peer, request, needs_token, route)).await
    }

    /// Returns 501 for a path of a protocol that is switched off.
    fn check_enabled(&self, path: &str) -> Result<(), HttpError> {
        let (protocol, switch) =
            if !self.serves_http && (log::is_log_path(path) || path.starts_with(ids::PATH)) {
                ("the HTTP API", "--no-http")
            } else if !self.serves_web_ui && web_ui::is_web_ui_path(path) {
                ("the web UI", "--no-web-ui")
            } else {
                return Ok(());
            };
        Err(HttpError::new(
            501,
            format!("{protocol} is disabled at this gateway: start the gateway without {switch}"),
        ))
    }

    async fn route(
        &self,
        request: Request,
        caller: Option<AuthenticatedUser>,
    ) -> Result<Response, HttpError> {
        self.check_enabled(request.uri().path())?;
        let user = self.gateway.resolve_user(caller).await?;
        match request.uri().path() {
            path if log::is_log_path(path) => self.log.handle(user, request).await,
            path if path.starts_with(ids::PATH) => Box::pin(ids::allocate(&user, request)).await,
            web_ui::LIVE_PATH => self.ui.serve_live_updates(&user, &request),
            web_ui::VALUE_PATH => web_ui::serve_read(&user, request, web_ui::serve_full_value).await,
            web_ui::CONSOLE_PATH => web_ui::serve_read(&user, request, web_ui::serve_console).await,
            web_ui::BUTTON_PATH => self.ui.forward_button_press(&user, request).await,
            path => web_ui::serve_static_file(request.method(), path)
                .ok_or_else(|| HttpError::new(404, "not found: topics are at /v1/log/TOPIC")),
        }
    }
}
