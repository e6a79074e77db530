//! Transactions of many streams, joined into one. Each costs the brokers about as much as one of them.
//!
//! Only a few are on their way at a time. All that come meanwhile go into the next one, and no timer holds anything
//! back. If a condition of one stream does not hold, nothing is written, and each stream tries alone.

use std::sync::Arc;

use sequor_client::{Compare, Kv, Step, Transaction};
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::{streams::{storage::chunk::PART_BYTES_MAX, transaction::carry_out}, server::refusal::Refusal};

/// Joined transactions on their way. Count.
const IN_FLIGHT: usize = 4;
/// Streams in one of them. Count.
const STREAMS_MAX: usize = 256;
/// Writers that wait. Others wait for a place. Count.
const WAITING_MAX: usize = 1024;

/// What one stream wants written, and on which conditions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Draft {
    pub(crate) when: Vec<Compare>,
    pub(crate) then: Vec<Step>,
    /// About how large it is.
    pub(crate) bytes: usize,
}

/// Whether it was written.
type Outcome = Result<bool, Refusal>;

/// Joins the drafts of all writers.
#[derive(Clone, Debug)]
pub(crate) struct Group(mpsc::Sender<(Draft, oneshot::Sender<Outcome>)>);

impl Draft {
    /// The transaction of this stream alone.
    pub(crate) fn alone(self) -> Transaction {
        joined([self])
    }
}

fn joined(drafts: impl IntoIterator<Item = Draft>) -> Transaction {
    drafts.into_iter().fold(Transaction::new(), |transaction, draft| {
        let transaction = draft.when.into_iter().fold(transaction, Transaction::when);
        draft.then.into_iter().fold(transaction, Transaction::then)
    })
}

impl Group {
    /// Starts the task that writes for it.
    pub(crate) fn start(kv: Kv) -> Self {
        let (sender, queue) = mpsc::channel(WAITING_MAX);
        tokio::spawn(run(Arc::new(kv), queue));
        Self(sender)
    }

    /// Writes a draft together with others. False: nothing is written, or it is not known, and the stream has to try
    /// alone.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn write(&self, draft: Draft) -> Outcome {
        let (reply, outcome) = oneshot::channel();
        if self.0.send((draft, reply)).await.is_err() {
            return Ok(false);
        }
        outcome.await.unwrap_or(Ok(false))
    }
}

async fn run(kv: Arc<Kv>, mut queue: mpsc::Receiver<(Draft, oneshot::Sender<Outcome>)>) {
    let places = Arc::new(Semaphore::new(IN_FLIGHT));
    let mut next = None;
    loop {
        let place = Arc::clone(&places).acquire_owned().await;
        let first = match next.take() {
            Some(first) => Some(first),
            None => queue.recv().await,
        };
        let Some((draft, reply)) = first else { return };
        let (mut bytes, mut drafts, mut replies) = (draft.bytes, vec![draft], vec![reply]);
        while drafts.len() < STREAMS_MAX
            && let Ok((draft, reply)) = queue.try_recv()
        {
            bytes += draft.bytes;
            if bytes > PART_BYTES_MAX {
                next = Some((draft, reply));
                break;
            }
            drafts.push(draft);
            replies.push(reply);
        }
        let kv = Arc::clone(&kv);
        tokio::spawn(async move {
            let outcome = match carry_out(&kv, joined(drafts)).await {
                Ok(done) => Ok(done.unmet.is_none()),
                Err(refusal) if refusal.status() == 503 => Err(refusal),
                // It is the fault of one of them.
                Err(_) => Ok(false),
            };
            for reply in replies {
                // Its writer may have gone.
                let _gone = reply.send(outcome.clone());
            }
            drop(place);
        });
    }
}
