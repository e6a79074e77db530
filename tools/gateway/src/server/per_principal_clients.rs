//! One cluster client per authenticated principal. The gateway opens a connection for each token's name, and
//! impersonates that name. So the brokers enforce the principal's ACL, and the gateway does not need to know it.
//!
//! Requests that need no token have the permissions of the gateway's own certificate.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use sequor_client::{Client, Config, ConnectError};
use tokio::sync::OnceCell;

/// The principal that a bearer token or a client certificate belongs to.
#[derive(Clone, Debug)]
pub(crate) struct AuthenticatedUser(pub(crate) Arc<str>);

/// A value for each authenticated principal, which is built around a client with that principal's permissions.
#[derive(Debug)]
pub(crate) struct PerPrincipal<T> {
    /// The configuration of the gateway's own client.
    config: Config,
    /// Has at most one entry for each name in the token file, and in the certificates that clients have presented.
    by_name: Mutex<HashMap<Arc<str>, Arc<OnceCell<T>>>>,
}

impl<T: Clone> PerPrincipal<T> {
    pub(crate) fn new(config: Config) -> Self {
        Self { config, by_name: Mutex::default() }
    }

    /// Returns the value of a principal. The first successful call connects to the brokers, and calls `build`.
    pub(crate) async fn get_or_connect(
        &self,
        name: &Arc<str>,
        build: impl FnOnce(Client) -> T,
    ) -> Result<T, ConnectError> {
        let value = {
            let mut by_name = self.by_name.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(by_name.entry(Arc::clone(name)).or_default())
        };
        let connect = async || {
            let config = self.config.clone().impersonating(name.to_string());
            Client::connect(&config).await.map(build)
        };
        value.get_or_try_init(connect).await.cloned()
    }
}
