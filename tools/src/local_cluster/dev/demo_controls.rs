//! The demo controls that the gateway's web UI offers for a development cluster.
//!
//! `dev` performs every action, as an ordinary client or as the owner of the broker threads. The gateway only forwards
//! actions (`control_socket.rs`) and keeps no state, so the demo lock and the demo writer survive a restart of the
//! gateway.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use sequor_broker::testing::Cluster;
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::sanitize::printable_excerpt,
    web_ui_demo_actions::{BrokerDownReason, DemoClusterState, DemoUiCommand, DemoUiResponse},
};
use sequor_client::{
    Client, Config, Lock, LockError,
    protocol::{BrokerId, FenceScope, Rejection},
};
use tokio::{
    sync::{Mutex, OnceCell},
    time::timeout,
};

use super::demo_writer::DemoWriter;
use crate::broker_errors::to_failure;

/// Timeout for an action that needs the cluster.
const ACTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Request timeout of the demo clients. It is long because a user may leave two brokers stopped for a while.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(600);
/// The lock that the two demo workers compete for, and the key that it fences.
const LOCK: (&str, &str) = ("demo", "page/guarded");

/// Executes the web UI's control actions against a development cluster.
#[derive(Debug)]
pub(super) struct DemoController<'a> {
    cluster: &'a Cluster,
    halted_brokers: RefCell<BTreeMap<u64, BrokerDownReason>>,
    /// Held while a broker is being stopped or started.
    broker_start_stop_mutex: Mutex<()>,
    /// The two demo clients, each connected on first use.
    clients: [OnceCell<Client>; 2],
    writer: RefCell<Option<DemoWriter>>,
    /// The demo lock, once one of the two demo workers has acquired it, and a text that describes what happened to each
    /// worker.
    held_lock_and_summary: RefCell<Option<(Lock, String)>>,
}

impl<'a> DemoController<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            halted_brokers: RefCell::default(),
            broker_start_stop_mutex: Mutex::default(),
            clients: Default::default(),
            writer: RefCell::default(),
            held_lock_and_summary: RefCell::default(),
        }
    }

    pub(super) async fn execute(&self, command: DemoUiCommand) -> DemoUiResponse {
        let message = match command {
            DemoUiCommand::Look => Ok(String::new()),
            DemoUiCommand::Stop { broker } => {
                self.set_broker_state(broker, Some(BrokerDownReason::Stopped)).await
            }
            DemoUiCommand::Freeze { broker } => {
                self.set_broker_state(broker, Some(BrokerDownReason::Frozen)).await
            }
            DemoUiCommand::Start { broker } => self.set_broker_state(broker, None).await,
            DemoUiCommand::Append { text } => self.with_writer(|writer| writer.enqueue_record(text)),
            DemoUiCommand::Write { on } => self.with_writer(|writer| Ok(writer.set_continuous_mode(on))),
            DemoUiCommand::Put { key, value } => with_action_timeout(self.put(key, value)).await,
            DemoUiCommand::Contest => with_action_timeout(self.run_lock_contention_demo()).await,
            DemoUiCommand::Release => with_action_timeout(self.release_demo_lock()).await,
        };

        let won = self.held_lock_and_summary.borrow();
        let describe = |(lock, outcome): &(Lock, String)| {
            if lock.validity().remaining().is_zero() {
                "The worker that holds the lock has not reached a leader for a while. It does not act as the \
                 holder until a leader confirms its lease."
                    .to_owned()
            } else {
                outcome.clone()
            }
        };

        let panel = DemoClusterState {
            halted: self.halted_brokers.borrow().clone(),
            writer: self.writer.borrow().as_ref().map(DemoWriter::stats),
            contest: won.as_ref().map(describe),
        };
        DemoUiResponse { message: message.map_err(|failure| failure.to_string()), panel }
    }

    /// Stops or suspends a broker, or makes it run again if `wanted` is `None`.
    async fn set_broker_state(
        &self,
        broker: u64,
        wanted: Option<BrokerDownReason>,
    ) -> Result<String, CliError> {
        let _turn = self.broker_start_stop_mutex.lock().await;
        let id = BrokerId(broker);
        let now = self.halted_brokers.borrow().get(&broker).copied();
        let message = match (now, wanted) {
            (_, Some(BrokerDownReason::Stopped)) => {
                self.cluster.kill(id).await.map_err(to_failure)?;
                format!("You stopped broker {broker}, simulating a power failure.")
            }
            (_, Some(BrokerDownReason::Frozen)) => {
                if now != wanted {
                    self.cluster.pause(id).await.map_err(to_failure)?;
                }
                format!("You froze broker {broker}. It keeps its memory, but does not run.")
            }
            (Some(BrokerDownReason::Stopped), None) => {
                self.cluster.restart(id).await.map_err(to_failure)?;
                format!("You started broker {broker}. It recovers from the log on its disk.")
            }
            (_, None) => {
                self.cluster.resume(id).map_err(to_failure)?;
                format!("You resumed broker {broker}.")
            }
        };

        match wanted {
            Some(halt) => self.halted_brokers.borrow_mut().insert(broker, halt),
            None => self.halted_brokers.borrow_mut().remove(&broker),
        };
        Ok(message)
    }

    fn client_config(&self) -> Config {
        self.cluster
            .client_config()
            .with_request_timeout(CLIENT_TIMEOUT)
            .with_unreachable_timeout(CLIENT_TIMEOUT)
    }

    async fn client(&self, which: usize) -> Result<&Client, CliError> {
        let config = self.client_config();
        Ok(self.clients[which].get_or_try_init(|| Client::connect(&config)).await?)
    }

    /// Calls `action` with the demo writer, replacing the writer first if it has failed.
    fn with_writer<T>(&self, action: impl FnOnce(&DemoWriter) -> T) -> T {
        let mut writer = self.writer.borrow_mut();
        writer.take_if(|writer| writer.stats().error.is_some());
        action(writer.get_or_insert_with(|| DemoWriter::start(self.client_config())))
    }

    async fn put(&self, key: String, value: String) -> Result<String, CliError> {
        if key.starts_with('\0') {
            return Err(
                CliExitCode::Usage.with_message("keys that start with a zero byte are reserved for sequor")
            );
        }
        let shown_key = printable_excerpt(key.as_bytes());
        let shown_value = printable_excerpt(value.as_bytes());
        let revision = self.client(0).await?.kv().put(key, value).await?;
        Ok(format!("You set the key “{shown_key}” to “{shown_value}” at revision {revision}."))
    }

    async fn run_lock_contention_demo(&self) -> Result<String, CliError> {
        self.release_demo_lock().await?;
        let workers = [("worker A", self.client(0).await?), ("worker B", self.client(1).await?)];
        let take = |(name, client): (&'static str, &Client)| {
            let lock = client.lock(LOCK.0).value(name).fence(FenceScope::Prefix(LOCK.1.into()));
            Box::pin(lock.wait(Duration::ZERO).acquire())
        };
        let taken: [_; 2] = tokio::join!(take(workers[0]), take(workers[1])).into();
        let mut won = None;
        let mut outcomes = Vec::new();
        for ((name, client), taken) in workers.into_iter().zip(taken) {
            let got = match taken {
                Ok(lock) => format!("acquired the lock with fencing token {}", won.insert(lock).token()),
                Err(LockError::Held { .. }) => "did not get the lock".to_owned(),
                Err(error) => return Err(error.into()),
            };

            let write = match client.kv().put(LOCK.1, name).await {
                Ok(_) => "accepted",
                Err(error) if matches!(error.rejection(), Some(Rejection::FencingTokenRequired { .. })) => {
                    "rejected"
                }
                Err(error) => return Err(error.into()),
            };
            outcomes.push(format!("“{name}” {got}, and its write to a key was {write}."));
        }

        self.held_lock_and_summary.replace(won.map(|lock| (lock, outcomes.join(" "))));
        Ok(format!("Two workers raced for the lock “{}”. Then both tried to write.", LOCK.0))
    }

    async fn release_demo_lock(&self) -> Result<String, CliError> {
        let Some((lock, _)) = self.held_lock_and_summary.take() else {
            return Ok("No worker holds the lock.".to_owned());
        };
        lock.release().await?;
        Ok(format!("You released the lock “{}”.", LOCK.0))
    }
}

async fn with_action_timeout(
    action: impl Future<Output = Result<String, CliError>>,
) -> Result<String, CliError> {
    timeout(ACTION_TIMEOUT, Box::pin(action)).await.unwrap_or_else(|_| {
        Err(CliExitCode::Unreachable.with_message(format!(
            "no leader responded within {} s. The action may still be applied once a majority of the brokers is \
             running again",
            ACTION_TIMEOUT.as_secs()
        )))
    })
}
