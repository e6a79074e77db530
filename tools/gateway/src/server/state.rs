//! The state that the protocols of the HTTP listeners share.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use prometheus_client::registry::Registry;
use sequor_client::{Client, Kv};

use super::{
    auth::Authenticator,
    error_response::{HttpError, format_error_chain},
    per_principal_clients::{AuthenticatedUser, PerPrincipal},
    request_body::BodyMemory,
    tls::ReloadingAcceptor,
    watch_limit::WatchLimit,
};

/// The authenticator and the users of a gateway.
#[derive(Debug)]
pub(crate) struct GatewayState {
    pub(crate) auth: Authenticator,
    /// The gateway itself. Requests that need no authentication run as this user.
    pub(crate) gateway_user: Arc<User>,
    /// The memory for the requests of clients that have not authenticated yet.
    pub(crate) anonymous_body_budget: BodyMemory,
    pub(crate) tls: Option<ReloadingAcceptor>,
    /// The metrics that the protocols have registered.
    pub(crate) metrics: Registry,
    users: PerPrincipal<Arc<User>>,
}

impl GatewayState {
    pub(crate) fn new(
        auth: Authenticator,
        tls: Option<ReloadingAcceptor>,
        client: Client,
        watches_max: u16,
        response_budget: BodyMemory,
        metrics: Registry,
    ) -> Self {
        let users = PerPrincipal::new(client.config().clone());
        let gateway_user = User::new(None, client, watches_max, BodyMemory::for_gateway(), response_budget);
        let anonymous_body_budget = gateway_user.request_body_budget.for_user();
        Self { auth, gateway_user, anonymous_body_budget, tls, metrics, users }
    }

    /// Returns the user that a request runs as. A principal's first request connects to the brokers.
    ///
    /// # Errors
    /// 503 if that connection fails.
    pub(crate) async fn resolve_user(
        &self,
        caller: Option<AuthenticatedUser>,
    ) -> Result<Arc<User>, HttpError> {
        let own = &self.gateway_user;
        let Some(AuthenticatedUser(name)) = caller else { return Ok(Arc::clone(own)) };

        let build = |client| {
            User::new(
                Some(Arc::clone(&name)),
                client,
                own.watch_limit.max,
                own.request_body_budget.for_user(),
                own.response_budget.for_user(),
            )
        };
        self.users.get_or_connect(&name, build).await.map_err(|error| {
            let error = format_error_chain(&error);
            HttpError::unavailable(format!("nothing was done: the cluster cannot be reached: {error}"))
        })
    }
}

/// A principal's client, and the limits that all its requests share.
#[derive(Debug)]
pub(crate) struct User {
    /// `None` for the gateway itself.
    pub(crate) name: Option<Arc<str>>,
    pub(crate) client: Client,
    pub(crate) kv: Kv,
    pub(crate) watch_limit: WatchLimit,
    pub(crate) request_body_budget: BodyMemory,
    pub(crate) response_budget: BodyMemory,
}

impl User {
    fn new(
        name: Option<Arc<str>>,
        client: Client,
        watches_max: u16,
        request_body_budget: BodyMemory,
        response_budget: BodyMemory,
    ) -> Arc<Self> {
        Arc::new(Self {
            name,
            kv: client.kv(),
            client,
            watch_limit: WatchLimit::new(watches_max),
            request_body_budget,
            response_budget,
        })
    }
}

/// The state that one protocol keeps for each [`User`].
#[derive(Debug, Default)]
pub(crate) struct PerUser<T> {
    gateway_value: Arc<T>,
    by_name: Mutex<HashMap<Arc<str>, Arc<T>>>,
}

impl<T: Default> PerUser<T> {
    pub(crate) fn get(&self, user: &User) -> Arc<T> {
        let Some(name) = &user.name else { return Arc::clone(&self.gateway_value) };
        let mut by_name = self.by_name.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(by_name.entry(Arc::clone(name)).or_default())
    }
}
