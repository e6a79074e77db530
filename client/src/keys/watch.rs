//! A watcher follows keys: it delivers their changes, and on request their current values first.

use std::{collections::VecDeque, sync::Arc};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::{
    client::Client,
    core::SubscriptionKey,
    error::{CallError, TailError},
    network::command::{Command, DELIVERIES_MAX, Follower, Released, Told},
    protocol::{Changed, Revision, Watch},
};

/// An item that a [`Watcher`] delivers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Watched {
    /// Forget everything that came before. The current values of the keys follow, each as a change. A snapshot begins
    /// like this. The item also comes if a compaction has removed changes that were still due.
    Begin,
    /// A key has changed.
    Changed(Changed),
    /// All changes up to this revision were delivered. A program that has applied them has the state of that revision.
    Until(Revision),
}

/// The changes of keys, in order and each exactly once, also across changes of leader: see
/// [`Kv::watch`](crate::Kv::watch). The client stops reading from the broker while the program takes nothing.
#[derive(Debug)]
pub struct Watcher {
    key: SubscriptionKey,
    client: Client,
    /// Counts towards the client's limit of subscriptions.
    _stream: OwnedSemaphorePermit,
    told: mpsc::UnboundedReceiver<Result<Told, TailError>>,
    waiting: VecDeque<Watched>,
    /// The permit of the delivery that `waiting` comes from.
    place: Option<OwnedSemaphorePermit>,
}

impl Watcher {
    pub(crate) async fn begin(client: Client, watch: Watch) -> Result<Self, CallError> {
        let stream = client.reserve_subscription()?;
        let places = Arc::new(Semaphore::new(DELIVERIES_MAX));
        let (changes, told) = mpsc::unbounded_channel();
        let command = |reply| Command::Watch { watch, places, follower: Follower::Keys(changes), reply };
        let key = client.command(command).await.ok_or(CallError::Closed)?;
        Ok(Self { key, client, _stream: stream, told, waiting: VecDeque::new(), place: None })
    }

    /// The next item. Waits without a limit; cancel safe.
    ///
    /// # Errors
    ///
    /// [`TailError`]; the watcher then stops working.
    pub async fn next(&mut self) -> Result<Watched, TailError> {
        loop {
            if let Some(next) = self.waiting.pop_front() {
                return Ok(next);
            }
            self.place = None;
            let Told { changes, place } = self.told.recv().await.unwrap_or(Err(TailError::Closed))?;
            self.waiting.extend(changes.begins.then_some(Watched::Begin));
            self.waiting.extend(changes.items.into_iter().map(Watched::Changed));
            self.waiting.extend(changes.until.map(Watched::Until));
            self.place = place;
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.client.release(Released::Tail(self.key));
    }
}
