//! Counts responses against a [`BodyMemory`] until the transport has dropped their bytes.
//!
//! A reader never waits while it holds a [`Reservation`], so readers cannot deadlock. If its result does not fit, it
//! drops the result, waits, and reads again.

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::request_body::BodyMemory;

/// The memory for one response. A response below 1 KiB needs none, and one beyond the user's share needs the share.
#[derive(Debug)]
pub(crate) struct Reservation {
    budgets: BodyMemory,
    permits: Option<[OwnedSemaphorePermit; 2]>,
}

impl Reservation {
    /// Creates a reservation that holds no memory yet.
    pub(crate) fn new(budgets: &BodyMemory) -> Self {
        Self { budgets: budgets.clone(), permits: None }
    }

    fn held_kib(&self) -> usize {
        self.permits.as_ref().map_or(0, |[own, _]| own.num_permits())
    }

    fn needed_kib(&self, bytes: usize) -> usize {
        (bytes >> 10).min(self.budgets.user_kib_max)
    }

    /// Grows to at least `bytes` without waiting. Returns whether the memory was free.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        let kib = self.needed_kib(bytes).saturating_sub(self.held_kib());
        if kib == 0 {
            return true;
        }
        let Ok(more) = self.budgets.try_acquire_kib(kib) else { return false };
        match &mut self.permits {
            Some(held) => held.iter_mut().zip(more).for_each(|(held, more)| held.merge(more)),
            None => self.permits = Some(more),
        }
        true
    }

    /// Grows to at least `bytes`. Releases its memory while it waits.
    pub(crate) async fn grow(&mut self, bytes: usize) {
        if !self.try_grow(bytes) {
            self.permits = None;
            // Boxed, because each idle watch and long poll contains this future.
            self.permits = Some(Box::pin(self.budgets.acquire_kib(self.needed_kib(bytes))).await);
        }
    }

    /// Releases the memory beyond `bytes`.
    pub(crate) fn shrink(&mut self, bytes: usize) {
        let excess = self.held_kib().saturating_sub(self.needed_kib(bytes));
        for permit in self.permits.iter_mut().flatten() {
            drop(permit.split(excess));
        }
    }

    /// Returns the result of a read if its `bytes` fit. Otherwise drops it, and returns `None` when the caller can read
    /// again. The reservation then has twice the size, because the next result may be larger.
    pub(crate) async fn admit<T>(&mut self, result: T, bytes: usize) -> Option<T> {
        if self.try_grow(bytes) {
            return Some(result);
        }
        drop(result);
        self.grow(2 * bytes).await;
        None
    }

    /// Returns the same bytes, which hold the memory that they need until they are dropped.
    pub(crate) fn attach(mut self, bytes: Bytes) -> Bytes {
        self.shrink(bytes.len());
        if self.held_kib() == 0 { bytes } else { with_guard(bytes, self) }
    }
}

/// Returns the same bytes, which drop `guard` when their last clone is dropped.
pub(super) fn with_guard(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    struct Guarded<G> {
        bytes: Bytes,
        _guard: G,
    }

    impl<G> AsRef<[u8]> for Guarded<G> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    Bytes::from_owner(Guarded { bytes, _guard: guard })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn unread_response_delays_only_the_large_responses_of_its_user() {
        let gateway = BodyMemory::for_gateway();
        let greedy = gateway.for_user();
        let mut all = Reservation::new(&greedy);
        assert!(all.try_grow(usize::MAX), "a response beyond the share takes the share");
        let unread = all.attach(vec![0; 128 << 20].into());

        let mut next = Reservation::new(&greedy);
        assert!(next.try_grow(1023));
        assert!(Reservation::new(&gateway.for_user()).try_grow(128 << 20));
        assert!(!Reservation::new(&gateway).try_grow(385 << 20));
        let mut waiting = Box::pin(next.admit((), 1024));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        drop(unread);
        assert_eq!(waiting.now_or_never(), Some(None));
        assert_eq!(next.admit((), 2048).now_or_never(), Some(Some(())));
    }
}
