//! What the buttons of the gateway's page do to a development cluster.
//!
//! `dev` does all of it, as an ordinary client or as the owner of the brokers' threads. The gateway only passes a press
//! on (`socket.rs`). So it keeps nothing: the lock and the writer outlive it.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use crate::broker_errors::to_failure;
use sequor_cli_common::dev_control::{Halt, Panel, Press, Pressed};
use tokio::{
    sync::{Mutex, OnceCell},
    time::timeout,
};

use sequor_broker::testing::Cluster;
use sequor_client::{
    Client, Config, Lock, LockError,
    protocol::{BrokerId, Refusal, Scope},
};

use super::writer::Writer;
use sequor_cli_common::{exit::{Exit, Failure}, terminal::visible::excerpt};

/// Longest wait of a button for the cluster.
const PATIENCE: Duration = Duration::from_secs(10);
/// For how long the writer waits for a leader: somebody may stop two brokers, and look at that for a while.
const OUTAGE: Duration = Duration::from_secs(600);
/// The lock for which two workers ask, and the key that it guards.
const LOCK: (&str, &str) = ("demo", "page/guarded");

/// See the file's header.
#[derive(Debug)]
pub(super) struct Buttons<'a> {
    cluster: &'a Cluster,
    halted: RefCell<BTreeMap<u64, Halt>>,
    /// Is held while a broker is stopped or started.
    turn: Mutex<()>,
    /// Each connects when a button first needs it.
    clients: [OnceCell<Client>; 2],
    writer: RefCell<Option<Writer>>,
    /// The lock of the contest, and what became of each worker.
    won: RefCell<Option<(Lock, String)>>,
}

impl<'a> Buttons<'a> {
    pub(super) fn new(cluster: &'a Cluster) -> Self {
        let (halted, turn, clients, writer, won) = Default::default();
        Self { cluster, halted, turn, clients, writer, won }
    }

    pub(super) async fn press(&self, press: Press) -> Pressed {
        let said = match press {
            Press::Look => Ok(String::new()),
            Press::Stop { broker } => self.halt(broker, Some(Halt::Stopped)).await,
            Press::Freeze { broker } => self.halt(broker, Some(Halt::Frozen)).await,
            Press::Start { broker } => self.halt(broker, None).await,
            Press::Append { text } => self.with_writer(|writer| writer.append(text)),
            Press::Write { on } => self.with_writer(|writer| Ok(writer.keep_writing(on))),
            Press::Put { key, value } => in_time(self.put(key, value)).await,
            Press::Contest => in_time(self.contest()).await,
            Press::Release => in_time(self.release()).await,
        };
        let won = self.won.borrow();
        let told = |(lock, outcome): &(Lock, String)| {
            match lock.tenure().left().is_zero() {
            true => "The worker with the lock has not reached a leader for a while. It does not act as the holder \
                     until a leader confirms that it still is."
                .to_owned(),
            false => outcome.clone(),
        }
        };
        let panel = Panel {
            halted: self.halted.borrow().clone(),
            writer: self.writer.borrow().as_ref().map(Writer::tally),
            contest: won.as_ref().map(told),
        };
        Pressed { said: said.map_err(|failure| failure.to_string()), panel }
    }

    /// Brings a broker into a state. None: it runs.
    async fn halt(&self, broker: u64, wanted: Option<Halt>) -> Result<String, Failure> {
        let (_turn, id) = (self.turn.lock().await, BrokerId(broker));
        let now = self.halted.borrow().get(&broker).copied();
        let said = match (now, wanted) {
            (_, Some(Halt::Stopped)) => {
                self.cluster.kill(id).await.map_err(to_failure)?;
                format!("You have stopped broker {broker}, as a power cut would.")
            }
            (_, Some(Halt::Frozen)) => {
                if now != wanted {
                    self.cluster.pause(id).await.map_err(to_failure)?;
                }
                format!("You have frozen broker {broker}. It keeps its memory, and does nothing.")
            }
            (Some(Halt::Stopped), None) => {
                self.cluster.restart(id).await.map_err(to_failure)?;
                format!("You have started broker {broker}. It goes on with the log on its disk.")
            }
            (_, None) => {
                self.cluster.resume(id).map_err(to_failure)?;
                format!("You have let broker {broker} go on.")
            }
        };
        match wanted {
            Some(halt) => self.halted.borrow_mut().insert(broker, halt),
            None => self.halted.borrow_mut().remove(&broker),
        };
        Ok(said)
    }

    fn config(&self) -> Config {
        Config { deadline: OUTAGE, absence: OUTAGE, ..self.cluster.client_config() }
    }

    async fn client(&self, which: usize) -> Result<&Client, Failure> {
        let config = self.config();
        Ok(self.clients[which].get_or_try_init(|| Client::connect(&config)).await?)
    }

    /// A writer that has failed gives way to a new one.
    fn with_writer<T>(&self, act: impl FnOnce(&Writer) -> T) -> T {
        let mut writer = self.writer.borrow_mut();
        writer.take_if(|writer| writer.tally().trouble.is_some());
        act(writer.get_or_insert_with(|| Writer::start(self.config())))
    }

    async fn put(&self, key: String, value: String) -> Result<String, Failure> {
        if key.starts_with('\0') {
            return Err(Exit::Usage.because("keys that begin with a zero byte are sequor's own"));
        }
        let (shown_key, shown_value) = (excerpt(key.as_bytes()), excerpt(value.as_bytes()));
        let revision = self.client(0).await?.kv().put(key, value).await?;
        Ok(format!("You have put the key “{shown_key}”. It is “{shown_value}” since revision {revision}."))
    }

    async fn contest(&self) -> Result<String, Failure> {
        self.release().await?;
        let workers = [("worker A", self.client(0).await?), ("worker B", self.client(1).await?)];
        let take = |(name, client): (&'static str, &Client)| {
            let lock = client.lock(LOCK.0).value(name).guard(Scope::Prefix(LOCK.1.into()));
            Box::pin(lock.wait(Duration::ZERO).acquire())
        };
        let taken: [_; 2] = tokio::join!(take(workers[0]), take(workers[1])).into();
        let (mut won, mut outcomes) = (None, Vec::new());
        for ((name, client), taken) in workers.into_iter().zip(taken) {
            let got = match taken {
                Ok(lock) => format!("has the lock, with token {}", won.insert(lock).token()),
                Err(LockError::Held { .. }) => "was refused the lock".to_owned(),
                Err(error) => return Err(error.into()),
            };
            let write = match client.kv().put(LOCK.1, name).await {
                Ok(_) => "accepted",
                Err(error) if matches!(error.refusal(), Some(Refusal::Guarded { .. })) => "refused",
                Err(error) => return Err(error.into()),
            };
            outcomes.push(format!("“{name}” {got}, and its write to a key was {write}."));
        }
        self.won.replace(won.map(|lock| (lock, outcomes.join(" "))));
        Ok(format!(
            "You have had two workers ask for the lock “{}” at once. Then both have tried to write.",
            LOCK.0
        ))
    }

    async fn release(&self) -> Result<String, Failure> {
        let Some((lock, _)) = self.won.take() else { return Ok("No worker has the lock.".to_owned()) };
        lock.release().await?;
        Ok(format!("You have released the lock “{}”.", LOCK.0))
    }
}

async fn in_time(act: impl Future<Output = Result<String, Failure>>) -> Result<String, Failure> {
    timeout(PATIENCE, Box::pin(act)).await.unwrap_or_else(|_| {
        Err(Exit::Unreachable.because(format!(
            "no leader has answered for {} s. It may still be done when a majority of the brokers runs again",
            PATIENCE.as_secs()
        )))
    })
}
