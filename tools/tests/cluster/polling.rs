//! Polls a cluster through one open client. A process for each poll would take CPU time from the brokers.

use std::{
    path::Path,
    sync::{LazyLock, mpsc},
    time::Duration,
};

use sequor_cli_common::cluster_status::{BrokerStatusRow, KnownBrokers};
use sequor_client::{Client, Config};
use tokio::runtime::{Builder, Runtime};

/// A broker that takes longer than this counts as unreachable.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A client for the polls of one wait. It connects at the first poll that reaches a broker.
#[derive(Debug)]
pub(crate) struct Poller {
    config: Config,
    client: Option<Client>,
}

impl Poller {
    pub(super) fn new(context: &Path) -> Self {
        let mut config = Config::load(context).unwrap();
        config.request_timeout = TIMEOUT;
        config.unreachable_timeout = TIMEOUT;
        Self { config, client: None }
    }

    /// Runs a query, or returns `None` if the client cannot connect yet.
    pub(crate) fn poll<T, F>(&mut self, query: impl FnOnce(Client) -> F) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = Option<T>> + Send + 'static,
    {
        if self.client.is_none() {
            let config = self.config.clone();
            self.client = run(async move { Client::connect(&config).await.ok() });
        }
        run(query(self.client.clone()?))
    }

    /// Returns the rows that `sequor status` would print.
    pub(super) fn status(&mut self) -> Option<Vec<BrokerStatusRow>> {
        self.poll(|client| async move {
            let brokers = KnownBrokers::discover(&client, TIMEOUT).await.ok()?;
            Some(brokers.fetch_status_rows(&client, TIMEOUT).await)
        })
    }
}

/// Waits for a future on another thread, because `block_on` would panic in an async test.
fn run<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> T {
    static RUNTIME: LazyLock<Runtime> =
        LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());

    let (sender, receiver) = mpsc::channel();
    RUNTIME.spawn(async move { sender.send(future.await) });
    receiver.recv().unwrap()
}
