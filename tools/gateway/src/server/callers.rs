//! Who comes in with a token is a client of the cluster in its own right: the gateway has a connection for each name,
//! and asks in that name. So the brokers decide by the name's rules, and the gateway knows none of them.
//!
//! Who needs no token has the rights of the gateway's own certificate.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use sequor_client::{Client, Config};
use tokio::sync::OnceCell;

use crate::{server::refusal::{Refusal, causes}, streams::Streams};

/// The name that belongs to the token of a request.
#[derive(Clone, Debug)]
pub(crate) struct Caller(pub(crate) Arc<str>);

/// The streams, as each caller may use them.
#[derive(Debug)]
pub(crate) struct Callers {
    config: Config,
    own: Streams,
    /// As many as there are names in the file with the tokens.
    known: Mutex<HashMap<Arc<str>, Arc<OnceCell<Streams>>>>,
}

impl Callers {
    /// `own` is the gateway itself, and `config` its own.
    pub(crate) fn new(config: Config, own: Streams) -> Self {
        Self { config, own, known: Mutex::default() }
    }

    pub(crate) async fn streams(&self, Caller(name): &Caller) -> Result<Streams, Refusal> {
        let known = {
            let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(known.entry(Arc::clone(name)).or_default())
        };
        let connect = async || {
            let config = Config { impersonates: Some(name.to_string()), ..self.config.clone() };
            let client = Client::connect(&config).await.map_err(|error| {
                Refusal::later(format!("nothing was done: the cluster cannot be reached: {}", causes(&error)))
            })?;
            let caller = (Arc::clone(name), self.own.clone());
            let own = &self.own.shared;
            Ok(Streams::new(client, own.history, own.watches.max, Some(caller)))
        };
        known.get_or_try_init(connect).await.cloned()
    }
}
