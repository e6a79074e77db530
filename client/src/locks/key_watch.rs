//! Watches the key of a held lock, so that the holder learns of its deletion before the next keep-alive.

use std::time::Duration;

use bytes::Bytes;
use tokio::{sync::watch, task::AbortHandle, time::sleep};

use crate::{
    client::Client,
    keys::watch::{WatchEvent, Watcher},
    protocol::{KeyRange, Revision, Token, WatchQuery},
};

/// Reports when a lock's key is deleted, either directly or because its lease has ended. Dropping it ends the watch.
#[derive(Debug)]
pub(super) struct KeyWatch {
    is_deleted: watch::Sender<bool>,
    task: AbortHandle,
}

impl KeyWatch {
    /// After `delay`, opens a watch of the changes since the key was written with `token`. If the watch cannot be
    /// opened, the lease still reports the loss of the lock.
    pub(super) fn start(client: &Client, key: Bytes, token: Token, delay: Duration) -> Self {
        let is_deleted = watch::Sender::new(false);
        let sender = is_deleted.clone();
        let request = WatchQuery::new(KeyRange::One(key)).since(Revision(token.0 + 1));
        let task = client.spawn(|client| async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            let _permit = client.lease_renewer().lock_watch_permits.acquire().await;
            if let Ok(watcher) = Watcher::start(client.clone(), request).await
                && wait_for_deletion(watcher).await
            {
                sender.send_replace(true);
            }
        });
        Self { is_deleted, task: task.abort_handle() }
    }

    pub(super) fn is_deleted(&self) -> watch::Receiver<bool> {
        self.is_deleted.subscribe()
    }

    pub(super) fn stop(&self) {
        self.task.abort();
    }

    /// Reports a deletion that the holder itself has made.
    pub(super) fn mark_deleted(&self) {
        self.is_deleted.send_replace(true);
    }
}

impl Drop for KeyWatch {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Waits until the watched key is deleted. Returns `false` if the watch fails.
async fn wait_for_deletion(mut watcher: Watcher) -> bool {
    let mut exists = true;
    loop {
        match watcher.recv().await {
            Ok(WatchEvent::Reset) => exists = false,
            Ok(WatchEvent::Changed(change)) => exists = change.current.value.is_some(),
            Ok(WatchEvent::Progress(_)) if !exists => return true,
            Ok(WatchEvent::Progress(_)) => {}
            Err(_) => return false,
        }
    }
}
