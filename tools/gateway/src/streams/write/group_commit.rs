//! Group commit across streams: merges the transactions of many streams into one, which costs the brokers about as much
//! as a single one.
//!
//! Only a few merged transactions are in flight at a time. All writes that arrive meanwhile go into the next one; there
//! is no linger timer. If a compare of one stream fails, nothing is written, and each stream retries on its own.

use std::sync::Arc;

use sequor_client::{Compare, Kv, Op, Transaction};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::{
    server::error_response::HttpError,
    streams::{storage::message_chunk::PART_BYTES_MAX, txn_retry::execute},
};

/// Maximum number of merged transactions in flight.
const IN_FLIGHT_MAX: usize = 4;
/// Maximum number of streams in one merged transaction.
const STREAMS_MAX: usize = 256;
/// Capacity of the queue of waiting writes. Further writers wait for capacity (backpressure).
const WAITING_MAX: usize = 1024;

/// The compares and ops of one stream's write, before it is merged into a transaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct StreamWrite {
    pub(crate) compares: Vec<Compare>,
    pub(crate) ops: Vec<Op>,
    /// The approximate encoded size in bytes.
    pub(crate) bytes: usize,
}

/// Whether a write was committed as part of a merged transaction.
type CommitResult = Result<bool, HttpError>;

/// Merges the writes of all streams into shared transactions.
#[derive(Clone, Debug)]
pub(crate) struct GroupCommitter(mpsc::Sender<(StreamWrite, oneshot::Sender<CommitResult>)>);

impl StreamWrite {
    /// Converts this write into a transaction of its own.
    pub(crate) fn into_transaction(self) -> Transaction {
        merge([self])
    }
}

fn merge(writes: impl IntoIterator<Item = StreamWrite>) -> Transaction {
    writes.into_iter().fold(Transaction::new(), |transaction, write| {
        let transaction = write.compares.into_iter().fold(transaction, Transaction::when);
        write.ops.into_iter().fold(transaction, Transaction::then)
    })
}

impl GroupCommitter {
    /// Spawns the task that commits the merged transactions.
    pub(crate) fn start(kv: Kv) -> Self {
        let (sender, queue) = mpsc::channel(WAITING_MAX);
        tokio::spawn(run(Arc::new(kv), queue));
        Self(sender)
    }

    /// Commits a stream's write in a transaction shared with other streams. Returns `false` if it was not written or
    /// its outcome is unknown; the stream must then retry in a transaction of its own.
    ///
    /// # Errors
    /// 503 if the cluster does not respond.
    pub(crate) async fn write(&self, write: StreamWrite) -> CommitResult {
        let (reply, outcome) = oneshot::channel();
        if self.0.send((write, reply)).await.is_err() {
            return Ok(false);
        }
        outcome.await.unwrap_or(Ok(false))
    }
}

async fn run(kv: Arc<Kv>, mut queue: mpsc::Receiver<(StreamWrite, oneshot::Sender<CommitResult>)>) {
    let permits = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
    let mut next = None;
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await;
        let first = match next.take() {
            Some(first) => Some(first),
            None => queue.recv().await,
        };
        let Some((write, reply)) = first else { return };
        let (mut bytes, mut writes, mut replies) = (write.bytes, vec![write], vec![reply]);
        while writes.len() < STREAMS_MAX
            && let Ok((write, reply)) = queue.try_recv()
        {
            bytes += write.bytes;
            if bytes > PART_BYTES_MAX {
                next = Some((write, reply));
                break;
            }
            writes.push(write);
            replies.push(reply);
        }
        let kv = Arc::clone(&kv);
        tokio::spawn(async move {
            let outcome = match execute(&kv, merge(writes)).await {
                Ok(done) => Ok(done.failed_compare.is_none()),
                Err(rejection) if rejection.status() == 503 => Err(rejection),
                // One of the writes caused the error, so let each retry on its own.
                Err(_) => Ok(false),
            };
            for reply in replies {
                // The writer may have been dropped.
                let _ignored = reply.send(outcome.clone());
            }
            drop(permit);
        });
    }
}
