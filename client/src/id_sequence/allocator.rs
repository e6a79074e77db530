//! Single ids from prefetched blocks, for applications that need millions of ids.

use std::{ops::Range, sync::Arc};

use tokio::{sync::Mutex, task::JoinHandle, time::timeout};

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
        if let Ok(mut cache) = self.cache.try_lock()
            && let Some(id) = self.pop_and_prefetch(&mut cache)
        {
            return Ok(id);
        }

        let waited = timeout(self.sequence.client().config().request_timeout, self.wait_for_block()).await;
        waited.map_err(|_| CallError::TimedOut { last: None, source: None })?
    }

    async fn wait_for_block(&self) -> Result<u64, IdSequenceError> {
        let mut cache = self.cache.lock().await;
        // The first error may be an old one, whose cause has been fixed since.
        let mut has_failed = false;
        loop {
            if let Some(id) = self.pop_and_prefetch(&mut cache) {
                return Ok(id);
            }

            let fetched = cache.prefetch_task.as_mut().expect("an empty cache has a prefetch").await;
            cache.prefetch_task = None;
            match fetched.unwrap_or(Err(CallError::Closed.into())) {
                Ok(ids) => cache.remaining_ids = ids,
                Err(error) if has_failed => return Err(error),
                Err(_) => has_failed = true,
            }
        }
    }

    /// Returns a cached id, and starts to fetch the next block once half of this one is used.
    fn pop_and_prefetch(&self, cache: &mut BlockCache) -> Option<u64> {
        let remaining = cache.remaining_ids.end - cache.remaining_ids.start;
        if cache.prefetch_task.is_none() && remaining <= self.ids_per_block / 2 {
            let fetch = self.sequence.clone().take_block(self.ids_per_block);
            cache.prefetch_task = Some(self.sequence.client().config().spawn(fetch));
        }
        cache.remaining_ids.next()
    }
}
