//! The order in which readers get their deliveries, and the limit on the deliveries in memory.

use std::collections::{BTreeMap, VecDeque};

use super::watch_index::ReaderId;
use crate::core::ClientId;

/// Maximum total size of the unconsumed deliveries in bytes. The last delivery may exceed it.
const UNCONSUMED_BYTES_MAX: usize = 128 << 20;
/// A connection with fewer unconsumed bytes is served beyond that limit, so that no client can stop another's readers.
const CONNECTION_RESERVE_BYTES: usize = 2 << 20;

/// The readers that are ready for a delivery, in round-robin order.
///
/// Invariant: `held_bytes` is the sum of `held_bytes_by_client`. Neither map has an empty entry.
#[derive(Debug, Default)]
pub(super) struct DeliveryQueue {
    ready: VecDeque<(ClientId, ReaderId)>,
    /// The readers whose turn came while their client had no room.
    postponed: BTreeMap<ClientId, VecDeque<ReaderId>>,
    held_bytes: usize,
    held_bytes_by_client: BTreeMap<ClientId, usize>,
}

impl DeliveryQueue {
    pub(super) fn push(&mut self, client: ClientId, reader: ReaderId) {
        self.ready.push_back((client, reader));
    }

    /// Removes and returns the next reader whose client has room for a delivery.
    pub(super) fn pop(&mut self) -> Option<ReaderId> {
        if let Some(client) = self.postponed.keys().copied().find(|client| self.has_room(*client)) {
            let mut readers = self.postponed.remove(&client)?;
            let next = readers.pop_front();
            if !readers.is_empty() {
                self.postponed.insert(client, readers);
            }
            return next;
        }
        loop {
            let (client, reader) = self.ready.pop_front()?;
            if self.has_room(client) {
                return Some(reader);
            }
            self.postponed.entry(client).or_default().push_back(reader);
        }
    }

    fn has_room(&self, client: ClientId) -> bool {
        self.held_bytes < UNCONSUMED_BYTES_MAX
            || self.held_bytes_by_client.get(&client).is_none_or(|held| *held < CONNECTION_RESERVE_BYTES)
    }

    /// Counts unconsumed deliveries of a client.
    pub(super) fn hold(&mut self, client: ClientId, bytes: usize) {
        if bytes > 0 {
            self.held_bytes += bytes;
            *self.held_bytes_by_client.entry(client).or_default() += bytes;
        }
    }

    /// Reverses [`DeliveryQueue::hold`].
    pub(super) fn release(&mut self, client: ClientId, bytes: usize) {
        if bytes > 0 {
            self.held_bytes -= bytes;
            let held = self.held_bytes_by_client.get_mut(&client).expect("the client holds these bytes");
            *held -= bytes;
            if *held == 0 {
                self.held_bytes_by_client.remove(&client);
            }
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    pub(super) fn readers(&self) -> impl Iterator<Item = ReaderId> {
        self.ready.iter().map(|(_, reader)| reader).chain(self.postponed.values().flatten()).copied()
    }
}
