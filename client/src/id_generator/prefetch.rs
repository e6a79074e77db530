//! Single ids from prefetched blocks, for applications that need millions of ids.

use std::ops::Range;

use tokio::task::JoinHandle;

use super::{IdAllocationError, IdGenerator};
use crate::error::CallError;

impl IdGenerator {
    /// Returns an allocator that prefetches `ids_per_block` ids at a time (1 to 2^40), for applications that need
    /// millions of ids.
    #[must_use]
    pub fn allocator(&self, ids_per_block: u64) -> PrefetchingIdGenerator {
        PrefetchingIdGenerator {
            generator: self.clone(),
            ids_per_block,
            remaining_ids: 0..0,
            prefetch_task: None,
        }
    }
}

/// Returns ids one at a time from prefetched blocks. Created by [`IdGenerator::allocator`]. The ids that remain when it
/// is dropped are never used.
#[derive(Debug)]
pub struct PrefetchingIdGenerator {
    generator: IdGenerator,
    ids_per_block: u64,
    remaining_ids: Range<u64>,
    prefetch_task: Option<JoinHandle<Result<Range<u64>, IdAllocationError>>>,
}

impl PrefetchingIdGenerator {
    /// Returns the next id. Waits only if the prefetched ids have run out.
    ///
    /// # Errors
    ///
    /// Returns the error of [`IdGenerator::take`] if a block cannot be fetched. The next call retries.
    pub async fn next(&mut self) -> Result<u64, IdAllocationError> {
        loop {
            if self.prefetch_task.is_none()
                && self.remaining_ids.end - self.remaining_ids.start <= self.ids_per_block / 2
            {
                let ids = self.generator.clone();
                let block = self.ids_per_block;
                self.prefetch_task =
                    Some(self.generator.client.spawn(|_| async move { ids.take(block).await }));
            }

            if let Some(next) = self.remaining_ids.next() {
                return Ok(next);
            }

            let fetching = self.prefetch_task.as_mut().expect("the fetch was started above");
            let fetched = fetching.await.unwrap_or(Err(IdAllocationError::Call(CallError::Closed)));
            self.prefetch_task = None;
            self.remaining_ids = fetched?;
        }
    }
}
