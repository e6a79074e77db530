//! A queue of in-flight items, ordered by delivery time.

use std::{
    cmp::Ordering,
    collections::BinaryHeap,
    time::{Duration, Instant},
};

/// A min-heap of items by delivery time. Items with the same time come out in insertion order.
#[derive(Debug)]
pub(super) struct DelayLine<T> {
    heap: BinaryHeap<DelayedItem<T>>,
    pushed_count: u64,
}

#[derive(Debug)]
struct DelayedItem<T> {
    due_at: Instant,
    insertion_order: u64,
    item: T,
}

impl<T> DelayLine<T> {
    pub(super) fn new() -> Self {
        Self { heap: BinaryHeap::new(), pushed_count: 0 }
    }

    /// Queues an item for delivery at `due_at`.
    pub(super) fn push(&mut self, due_at: Instant, item: T) {
        self.pushed_count += 1;
        self.heap.push(DelayedItem { due_at, insertion_order: self.pushed_count, item });
    }

    /// Removes and returns the next item whose delivery time has come.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<T> {
        self.heap.peek().filter(|first| first.due_at <= now)?;
        self.heap.pop().map(|first| first.item)
    }

    /// Returns the time until the next item is due, or `None` if the queue is empty.
    pub(super) fn time_until_next(&self, now: Instant) -> Option<Duration> {
        self.heap.peek().map(|first| first.due_at.saturating_duration_since(now))
    }
}

// `BinaryHeap` is a max-heap, so reverse the order to pop the earliest item first.
impl<T> Ord for DelayedItem<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.due_at, other.insertion_order).cmp(&(self.due_at, self.insertion_order))
    }
}

impl<T> PartialOrd for DelayedItem<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> PartialEq for DelayedItem<T> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<T> Eq for DelayedItem<T> {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_pop_by_time_then_insertion_order() {
        let now = Instant::now();
        let at = |ms| now + Duration::from_millis(ms);
        let mut line = DelayLine::new();
        for (ms, item) in [(5, 'd'), (2, 'a'), (2, 'b'), (3, 'c')] {
            line.push(at(ms), item);
        }
        assert_eq!(line.time_until_next(now), Some(Duration::from_millis(2)));
        assert_eq!(line.pop_due(at(1)), None);

        let out: String = std::iter::from_fn(|| line.pop_due(at(3))).collect();
        assert_eq!(out, "abc");
        assert_eq!(
            (line.pop_due(at(9)), line.pop_due(at(9)), line.time_until_next(now)),
            (Some('d'), None, None)
        );
    }
}
