//! Limits the deliveries that subscriptions hold in memory before the application consumes them.
//!
//! A stream is not read while its next delivery waits for room. QUIC and the broker then buffer several megabytes for
//! it, so the client closes such a stream after a [timeout](ReadAhead::stall_timeout).
//! The waiting delivery has not reached the client core, and the next stream starts with it.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::protocol::{Response, batch::Batch};

/// Maximum size of the deliveries of one subscription that the application has not consumed yet, in bytes.
const UNCONSUMED_BYTES_MAX: usize = 4 << 20;
const UNCONSUMED_KIB_MAX: usize = UNCONSUMED_BYTES_MAX >> 10;
/// How long a delivery waits for room before its stream is closed.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The same within a snapshot or a revision. The next stream repeats all of it, so each stall doubles this time, until
/// the application is fast enough.
const PARTIAL_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the KiB that a delivery counts as.
fn counted_kib(bytes: usize) -> usize {
    1 + (bytes >> 10)
}

/// The memory that the subscriptions of a client share: see [`Config::read_ahead_bytes`](crate::Config).
#[derive(Clone, Debug)]
pub(crate) struct ReadAheadBudget {
    /// One permit is 1 KiB.
    permits: Arc<Semaphore>,
    kib_max: usize,
}

impl ReadAheadBudget {
    pub(crate) fn new(bytes: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(bytes >> 10)), kib_max: bytes >> 10 }
    }

    /// Returns whether the free memory is needed for subscriptions without a delivery.
    fn is_low(&self) -> bool {
        self.permits.available_permits() < self.kib_max / 2
    }
}

/// The room that one delivery takes until the application has consumed it.
#[derive(Debug)]
pub(crate) struct DeliveryPermit {
    _own: OwnedSemaphorePermit,
    _shared: Option<OwnedSemaphorePermit>,
}

/// The room for the deliveries of one subscription. It outlives the subscription's streams.
#[derive(Debug)]
pub(crate) struct ReadAhead {
    /// One permit is 1 KiB.
    permits: Arc<Semaphore>,
    budget: Option<ReadAheadBudget>,
    /// The memory for the first delivery after a stall, which must not wait again.
    reserved: Mutex<Option<OwnedSemaphorePermit>>,
    partial_stall_count: AtomicU32,
}

impl ReadAhead {
    pub(crate) fn new(budget: Option<ReadAheadBudget>) -> Self {
        let permits = Arc::new(Semaphore::new(UNCONSUMED_KIB_MAX));
        Self { permits, budget, reserved: Mutex::default(), partial_stall_count: 0.into() }
    }

    fn reserved(&self) -> MutexGuard<'_, Option<OwnedSemaphorePermit>> {
        self.reserved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the size of a response in the client's memory, where its batches are decompressed.
    pub(crate) fn buffered_bytes(&self, response: &Response) -> usize {
        let Response::Delivery(delivery) = response else { return response.delivered_bytes() };
        // Without a budget, only a very large batch matters, and a broker delivers that alone.
        let stored = delivery.batches().flatten().take(if self.budget.is_some() { usize::MAX } else { 1 });
        let batches = stored.filter_map(|stored| Batch::parse_trusted(stored.batch).ok());
        batches.map(|batch| batch.decompressed_bytes()).sum::<usize>().max(response.delivered_bytes())
    }

    /// Waits until there is room for a delivery. One below 1 KiB never waits for another subscription.
    pub(crate) async fn admit(&self, bytes: usize) -> DeliveryPermit {
        let kib = counted_kib(bytes);
        let is_low = self.budget.as_ref().is_some_and(ReadAheadBudget::is_low);
        let mut own =
            acquire(&self.permits, if is_low { UNCONSUMED_KIB_MAX } else { kib.min(UNCONSUMED_KIB_MAX) })
                .await;
        drop(own.split(own.num_permits().saturating_sub(kib)));

        let Some(budget) = self.budget.as_ref().filter(|_| kib > 1 || !is_low) else {
            return DeliveryPermit { _own: own, _shared: None };
        };
        let kib = kib.min(budget.kib_max);
        let reserved = self.reserved().take().and_then(|mut reserved| reserved.split(kib));
        let shared = match reserved {
            Some(shared) => shared,
            None => acquire(&budget.permits, kib).await,
        };
        DeliveryPermit { _own: own, _shared: Some(shared) }
    }

    /// Returns how long a delivery may wait for room. `is_partial` says that it continues a snapshot or a revision.
    pub(crate) fn stall_timeout(&self, is_partial: bool) -> Duration {
        let factor = 2_u32.saturating_pow(self.partial_stall_count.load(Ordering::Relaxed));
        if is_partial { PARTIAL_STALL_TIMEOUT * factor } else { STALL_TIMEOUT }
    }

    /// Waits until the application has consumed all deliveries, and reserves memory for the one that was dropped.
    pub(crate) async fn wait_until_resumable(&self, stall: Stall) {
        self.partial_stall_count.fetch_add(stall.is_partial.into(), Ordering::Relaxed);
        *self.reserved() = None;
        drop(acquire(&self.permits, UNCONSUMED_KIB_MAX).await);
        if let Some(budget) = self.budget.as_ref().filter(|_| counted_kib(stall.dropped_bytes) > 1) {
            // The log may have grown, and the delivery with it.
            let kib = counted_kib(2 * stall.dropped_bytes).min(budget.kib_max);
            let memory = acquire(&budget.permits, kib).await;
            *self.reserved() = Some(memory);
        }
    }
}

/// A delivery has found no room in time, so it was dropped with its stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stall {
    pub(crate) dropped_bytes: usize,
    pub(crate) is_partial: bool,
}

async fn acquire(semaphore: &Arc<Semaphore>, count: usize) -> OwnedSemaphorePermit {
    Arc::clone(semaphore).acquire_many_owned(count as u32).await.expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// The largest delivery that counts as 1 MiB.
    const DELIVERY_BYTES: usize = (1 << 20) - 1;

    fn admit_all(subscription: &ReadAhead, bytes: usize) -> Vec<DeliveryPermit> {
        std::iter::from_fn(|| subscription.admit(bytes).now_or_never()).collect()
    }

    #[test]
    fn half_of_the_budget_is_left_for_subscriptions_without_a_delivery() {
        let budget = ReadAheadBudget::new(12 << 20);
        let subscriptions = [(); 8].map(|()| ReadAhead::new(Some(budget.clone())));
        let held = subscriptions.each_ref().map(|subscription| admit_all(subscription, DELIVERY_BYTES));
        assert_eq!(held.each_ref().map(Vec::len), [4, 3, 1, 1, 1, 1, 1, 0]);
        assert_eq!(admit_all(&subscriptions[7], 1023).len(), 1);
    }

    #[test]
    fn resumed_subscription_does_not_wait_for_memory_again() {
        let budget = ReadAheadBudget::new(2 << 20);
        let [resumed, other] = [(); 2].map(|()| ReadAhead::new(Some(budget.clone())));
        let stall = Stall { dropped_bytes: DELIVERY_BYTES, is_partial: false };
        let unread = admit_all(&resumed, DELIVERY_BYTES);
        assert!(resumed.wait_until_resumable(stall).now_or_never().is_none());
        drop(unread);
        assert!(resumed.wait_until_resumable(stall).now_or_never().is_some());
        assert!(other.admit(DELIVERY_BYTES).now_or_never().is_none());
        assert!(resumed.admit(DELIVERY_BYTES).now_or_never().is_some());
    }
}
