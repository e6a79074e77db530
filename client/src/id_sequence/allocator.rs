//! Single ids from prefetched blocks, for applications that need millions of ids.

use std::{
    future::poll_fn,
    ops::Range,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
};

use tokio::{task::JoinHandle, time::timeout};

use super::{IdSequence, IdSequenceError};
use crate::error::CallError;

impl IdSequence {
    /// Returns an allocator that prefetches `ids_per_block` ids at a time (1 to 2^40), for applications that need
    /// millions of ids.
    #[must_use]
    pub fn allocator(&self, ids_per_block: u64) -> IdAllocator {
        IdAllocator { sequence: self.clone(), ids_per_block, cache: Arc::default() }
    }

    /// Takes `count` ids, or the rest of the sequence. Keeps trying through outages.
    async fn take_block(self, mut count: u64) -> Result<Range<u64>, IdSequenceError> {
        loop {
            match self.take(count).await {
                Err(IdSequenceError::Exhausted { next, max, .. }) if next <= max => count = max - next + 1,
                Err(error) if error.is_outage() => {}
                taken => return taken,
            }
        }
    }
}

/// Returns ids one at a time from prefetched blocks. Created by [`IdSequence::allocator`]. Clones share their blocks.
///
/// The ids that remain when the last clone is dropped are never used. Altering or deleting the sequence does not affect
/// the ids that are already prefetched, which are at most one and a half blocks.
#[derive(Clone, Debug)]
pub struct IdAllocator {
    sequence: IdSequence,
    ids_per_block: u64,
    cache: Arc<Mutex<BlockCache>>,
}

#[derive(Debug, Default)]
struct BlockCache {
    remaining_ids: Range<u64>,
    prefetch_task: Option<JoinHandle<Result<Range<u64>, IdSequenceError>>>,
    /// The FIFO queue of the callers that wait for a block. Each of them holds one reference.
    queue: Arc<tokio::sync::Mutex<()>>,
}

impl BlockCache {
    fn remaining_count(&self) -> u64 {
        self.remaining_ids.end - self.remaining_ids.start
    }

    fn waiter_count(&self) -> u64 {
        Arc::strong_count(&self.queue) as u64 - 1
    }

    /// Moves the prefetched block into the empty cache. Only the first caller in the queue may poll.
    fn poll_refill(&mut self, context: &mut Context<'_>) -> Poll<Result<(), IdSequenceError>> {
        let prefetch = self.prefetch_task.as_mut().expect("an empty cache has a prefetch");
        let fetched = ready!(Pin::new(prefetch).poll(context));
        self.prefetch_task = None;
        self.remaining_ids = fetched.unwrap_or(Err(CallError::Closed.into()))?;
        Poll::Ready(Ok(()))
    }
}

impl Drop for BlockCache {
    fn drop(&mut self) {
        self.prefetch_task.iter().for_each(JoinHandle::abort);
    }
}

impl IdAllocator {
    /// Returns the next id. Waits only if the prefetched ids have run out. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::TimedOut`] if no block arrives within the request timeout, and the other errors of
    /// [`IdSequence::take`]. The next call retries.
    pub async fn next(&self) -> Result<u64, IdSequenceError> {
        if let Some(id) = self.pop_unreserved() {
            return Ok(id);
        }

        let waited = timeout(self.sequence.client().config().request_timeout, self.wait_for_block()).await;
        waited.map_err(|_| CallError::TimedOut { last: None, source: None })?
    }

    async fn wait_for_block(&self) -> Result<u64, IdSequenceError> {
        let queue = Arc::clone(&self.cache().queue);
        let _turn = queue.lock().await;
        // The first error may be an old one, whose cause has been fixed since.
        let mut has_failed = false;
        loop {
            if let Some(id) = self.pop_and_prefetch(&mut self.cache()) {
                return Ok(id);
            }

            match poll_fn(|context| self.cache().poll_refill(context)).await {
                Ok(()) => {}
                Err(error) if has_failed => return Err(error),
                Err(_) => has_failed = true,
            }
        }
    }

    fn cache(&self) -> MutexGuard<'_, BlockCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a cached id without queueing. One id stays reserved for each waiter, so that no waiter starves.
    fn pop_unreserved(&self) -> Option<u64> {
        let mut cache = self.cache();
        if cache.remaining_count() > cache.waiter_count() { self.pop_and_prefetch(&mut cache) } else { None }
    }

    /// Returns a cached id, and starts to fetch the next block once half of this one is used.
    fn pop_and_prefetch(&self, cache: &mut BlockCache) -> Option<u64> {
        if cache.prefetch_task.is_none() && cache.remaining_count() <= self.ids_per_block / 2 {
            let fetch = self.sequence.clone().take_block(self.ids_per_block);
            cache.prefetch_task = Some(self.sequence.client().config().spawn(fetch));
        }
        cache.remaining_ids.next()
    }
}
