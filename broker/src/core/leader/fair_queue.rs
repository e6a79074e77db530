//! A queue that shares bytes equally between streams, and keeps the order within each stream.
//!
//! This is self-clocked fair queueing (Golestani 1994). Each item gets a *finish tag*: its size, plus the tag of its
//! stream's previous item or, if there is none, of the item that left the queue last. Items leave in the order of their
//! tags. A small item of an idle stream therefore overtakes the backlog of all other streams.

use std::collections::BTreeMap;

use crate::core::client_principals::StreamId;

/// The position of an item: its finish tag, and its arrival number, which breaks ties.
type Position = (u64, u64);

/// A fair queue of items, by stream.
///
/// Invariant: `last_position_by_stream` has the highest position of each stream in `items`, and no other streams.
#[derive(Debug)]
pub(super) struct FairQueue<T> {
    items: BTreeMap<Position, (StreamId, T)>,
    last_position_by_stream: BTreeMap<StreamId, Position>,
    /// The finish tag of the item that left the queue last.
    last_virtual_finish_time: u64,
    arrival_count: u64,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            items: BTreeMap::new(),
            last_position_by_stream: BTreeMap::new(),
            last_virtual_finish_time: 0,
            arrival_count: 0,
        }
    }
}

impl<T> FairQueue<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns whether the queue has an item of this stream.
    pub(super) fn contains_stream(&self, stream: StreamId) -> bool {
        self.last_position_by_stream.contains_key(&stream)
    }

    pub(super) fn push(&mut self, stream: StreamId, bytes: usize, item: T) {
        let start =
            self.last_position_by_stream.get(&stream).map_or(self.last_virtual_finish_time, |(tag, _)| *tag);
        self.arrival_count += 1;
        let position = (start + bytes as u64, self.arrival_count);
        self.last_position_by_stream.insert(stream, position);
        self.items.insert(position, (stream, item));
    }

    /// Removes the items of a stream, and returns them.
    pub(super) fn remove_stream(&mut self, stream: StreamId) -> Vec<T> {
        let Some(last) = self.last_position_by_stream.remove(&stream) else { return Vec::new() };
        self.items.extract_if(..=last, |_, (owner, _)| *owner == stream).map(|(_, (_, item))| item).collect()
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        let (position, (stream, item)) = self.items.pop_first()?;
        self.last_virtual_finish_time = position.0;
        if self.last_position_by_stream.get(&stream) == Some(&position) {
            self.last_position_by_stream.remove(&stream);
        }
        Some(item)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.items.values().map(|(_, item)| item)
    }

    /// Recomputes the last position of each stream.
    pub(super) fn check_invariants(&self) {
        let mut last_positions = BTreeMap::new();
        last_positions.extend(self.items.iter().map(|(position, (stream, _))| (*stream, *position)));
        assert_eq!(self.last_position_by_stream, last_positions, "the last positions of the streams");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_get_equal_bytes_and_keep_their_order() {
        let mut queue = FairQueue::default();
        for (stream, bytes, item) in [(1, 100, 'A'), (1, 0, 'B'), (1, 100, 'C'), (1, 100, 'D')] {
            queue.push(StreamId(stream), bytes, item);
        }
        assert_eq!(queue.pop(), Some('A'));
        "abcde".chars().for_each(|item| queue.push(StreamId(2), 45, item));
        assert_eq!(std::iter::from_fn(|| queue.pop()).collect::<String>(), "BabCcdDe");
        assert!(
            queue.is_empty() && !queue.contains_stream(StreamId(1)) && !queue.contains_stream(StreamId(2))
        );
    }
}
