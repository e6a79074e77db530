//! A watch's own watch on the brokers, with which it reads the events that no feed offers.
//!
//! It runs in a task, because a stream does not poll its watches while its client is slow. The task ends and frees its
//! memory if a batch is not taken in time. A user's watches take turns, so that few hold memory at once.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sequor_client::protocol::WatchQuery;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::{Instant, timeout},
};

use super::broker_watch::{BrokerWatch, EventBatch};
use crate::etcd::{CallContext, errors::Result};

/// Maximum number of watches of one user that catch up at the same time.
const CATCH_UPS_MAX: usize = 64;
/// The part of those that one stream can take or wait for.
pub(super) const STREAM_CATCH_UPS_MAX: usize = CATCH_UPS_MAX / 2;
/// How long a batch waits to be taken, and how long a watch catches up while others wait.
const TURN_DURATION: Duration = Duration::from_secs(1);

/// The result of [`BrokerWatch::read`].
type Read = Result<Option<EventBatch>>;

/// One permit for each watch of a user that may catch up.
#[derive(Debug)]
pub(super) struct CatchUpTurns(Semaphore);

impl Default for CatchUpTurns {
    fn default() -> Self {
        Self(Semaphore::new(CATCH_UPS_MAX))
    }
}

/// A read that its task can withdraw.
#[derive(Clone)]
struct Offer(Arc<Mutex<Option<Read>>>);

impl Offer {
    fn lock(&self) -> MutexGuard<'_, Option<Read>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An offer, and a sender that is dropped after it was taken.
type OfferMessage = (Offer, oneshot::Sender<()>);

/// The handle of the task, which ends when this is dropped.
pub(super) struct CatchUp(mpsc::Receiver<OfferMessage>);

impl CatchUp {
    pub(super) fn start(ctx: CallContext, query: WatchQuery, stream_permit: OwnedSemaphorePermit) -> Self {
        let (offers, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            let ended = tokio::select! {
                () = offers.closed() => return,
                ended = offer_batches(&ctx, query, stream_permit, &offers) => ended,
            };
            if let Err(status) = ended {
                offer(&offers, Err(status)).await;
            }
        });
        Self(receiver)
    }

    /// Waits for the next read. Returns `None` if the task has ended, so that the caller has to start another.
    pub(super) async fn recv(&mut self) -> Option<Read> {
        let (offer, _taken) = self.0.recv().await?;
        offer.lock().take()
    }
}

async fn offer_batches(
    ctx: &CallContext,
    query: WatchQuery,
    stream_permit: OwnedSemaphorePermit,
    offers: &mpsc::Sender<OfferMessage>,
) -> Result<()> {
    let CatchUpTurns(turns) = &ctx.user_state.shared_watches.catch_up_turns;
    let stream_turns = Arc::clone(stream_permit.semaphore());
    let mut permits = Some((stream_permit, turns.acquire().await));
    let turn_end = Instant::now() + TURN_DURATION;
    let known_revision = ctx.known_revision();
    // A watch without a feed stays here for good, and needs no turn once it has caught up.
    permits.take_if(|_| query.from > Some(known_revision));
    let mut watch = BrokerWatch::start(&ctx.kv, query).await?;
    loop {
        let batch = watch.read().await?;
        let revision = batch.as_ref().map(|batch| batch.complete_up_to);
        let is_taken = offer(offers, Ok(batch)).await;
        let Some(revision) = revision.filter(|_| is_taken) else { return Ok(()) };
        permits.take_if(|_| revision >= known_revision);
        let may_block_others = turns.available_permits() == 0 || stream_turns.available_permits() == 0;
        if permits.is_some() && may_block_others && Instant::now() >= turn_end {
            return Ok(());
        }
    }
}

/// Returns whether the read was taken in time.
async fn offer(offers: &mpsc::Sender<OfferMessage>, read: Read) -> bool {
    let offer = Offer(Arc::new(Mutex::new(Some(read))));
    let (sender, taken) = oneshot::channel();
    if offers.send((offer.clone(), sender)).await.is_ok() {
        let _closed = timeout(TURN_DURATION, taken).await;
    }
    offer.lock().take().is_none()
}
