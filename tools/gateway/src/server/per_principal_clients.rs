//! One cluster client per authenticated principal. The gateway opens a connection for each token's name, and
//! impersonates that name. So the brokers enforce the principal's ACL, and the gateway does not need to know it.
//!
//! Requests that need no token have the permissions of the gateway's own certificate.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use sequor_client::{Client, Config};
use tokio::sync::OnceCell;

use crate::{
    server::error_response::{HttpError, error_chain},
    streams::StreamStore,
};

/// The principal that a request's bearer token belongs to.
#[derive(Clone, Debug)]
pub(crate) struct AuthenticatedUser(pub(crate) Arc<str>);

/// A cache of [`StreamStore`] handles, one for each authenticated principal, with that principal's permissions.
#[derive(Debug)]
pub(crate) struct UserHandleCache {
    config: Config,
    gateway_store: StreamStore,
    /// The handle of each principal. Has at most one entry for each name in the token file.
    by_name: Mutex<HashMap<Arc<str>, Arc<OnceCell<StreamStore>>>>,
}

impl UserHandleCache {
    /// Creates an empty cache. `own` and `config` are the gateway's own handle and client configuration.
    pub(crate) fn new(config: Config, own: StreamStore) -> Self {
        Self { config, gateway_store: own, by_name: Mutex::default() }
    }

    pub(crate) async fn streams(
        &self,
        AuthenticatedUser(name): &AuthenticatedUser,
    ) -> Result<StreamStore, HttpError> {
        let known = {
            let mut known = self.by_name.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(known.entry(Arc::clone(name)).or_default())
        };
        let connect = async || {
            let config = Config { impersonates: Some(name.to_string()), ..self.config.clone() };
            let client = Client::connect(&config).await.map_err(|error| {
                HttpError::unavailable(format!(
                    "nothing was done: the cluster cannot be reached: {}",
                    error_chain(&error)
                ))
            })?;
            let caller = (Arc::clone(name), self.gateway_store.clone());
            let own = &self.gateway_store.shared;
            Ok(StreamStore::new(client, own.timeline, own.watches.max, Some(caller)))
        };
        known.get_or_try_init(connect).await.cloned()
    }
}
