//! Keeps the brokers from deleting the log entries that a backup has not copied yet.
//!
//! Every broker gets the hold, so that each of them can take over as the source. A hold is a lease in a broker's
//! memory. A background task renews it, because the application may not poll the backup for a long time. A renewal also
//! advances the hold, and creates it again on a broker that has restarted.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use tokio::{sync::watch, time::sleep};

use super::source_brokers::liveness_timeout;
use crate::{
    client::Client,
    core::TargetBroker,
    protocol::{BackupChunkRequest, BackupChunkResponse, BrokerId},
};

/// Interval between two renewals. It is much shorter than the lease, because the entries that were copied since the
/// last renewal still count toward the size limit of the hold.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

/// The hold of one backup on the logs of all brokers. Dropping it releases the hold, and [`Client::close`] waits for
/// that.
#[derive(Debug)]
pub(super) struct LogHold {
    client: Client,
    /// The index of the first entry that the backup still needs.
    first_needed_index: watch::Sender<u64>,
}

impl LogHold {
    /// Holds the whole log of each broker. Also returns the first index of each broker that responded in time. The
    /// others get the hold with a renewal.
    pub(super) async fn acquire(client: &Client, brokers: &[BrokerId]) -> (Self, BTreeMap<BrokerId, u64>) {
        let backup = client.config().random_seed();
        let (first_needed_index, receiver) = watch::channel(0);
        let hold = Self { client: client.clone(), first_needed_index };
        client.spawn(|client| renew_until_dropped(client, brokers.to_vec(), backup, receiver));
        let request = BackupChunkRequest::Hold { backup, from: 0 };
        let responses = brokers
            .iter()
            .map(|&broker| async move { Some((broker, send_hold_request(client, broker, request).await?)) });
        (hold, join_all(responses).await.into_iter().flatten().collect())
    }

    /// Lets the brokers delete the entries before `first_index`, from the next renewal on.
    pub(super) fn release_before(&self, first_index: u64) {
        self.first_needed_index.send_replace(first_index);
    }
}

impl Drop for LogHold {
    fn drop(&mut self) {
        self.client.update_pending_revoke_count(false);
    }
}

async fn renew_until_dropped(
    client: Client,
    brokers: Vec<BrokerId>,
    backup: u64,
    first_index: watch::Receiver<u64>,
) {
    join_all(brokers.iter().map(|broker| renew_on_broker(&client, *broker, backup, first_index.clone())))
        .await;
    client.update_pending_revoke_count(true);
}

/// Renews the hold on one broker until the sender of `first_index` is dropped, and then releases it. The requests are
/// sequential, so that no renewal is retried after the release.
async fn renew_on_broker(
    client: &Client,
    broker: BrokerId,
    backup: u64,
    mut first_index: watch::Receiver<u64>,
) {
    loop {
        tokio::select! {
            biased;
            () = async { while first_index.changed().await.is_ok() {} } => break,
            () = sleep(RENEWAL_INTERVAL) => {}
        }
        let from = *first_index.borrow();
        send_hold_request(client, broker, BackupChunkRequest::Hold { backup, from }).await;
    }
    send_hold_request(client, broker, BackupChunkRequest::Release { backup }).await;
}

/// Sends a request about the hold, and returns the first index of a held log. Ignores a failure: the next renewal,
/// or the end of the lease, makes up for it.
async fn send_hold_request(client: &Client, broker: BrokerId, request: BackupChunkRequest) -> Option<u64> {
    match client.call_with_timeout(request, TargetBroker::Broker(broker), liveness_timeout(client)).await {
        Ok(BackupChunkResponse::Held { first }) => Some(first),
        _ => None,
    }
}
