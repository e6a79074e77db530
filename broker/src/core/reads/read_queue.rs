//! The queue of reads that are ready to be served.
//!
//! A request of a few bytes can have a response of a megabyte, and a client may send thousands at once. The core
//! therefore computes a response only when the driver polls for it. Streams are served round-robin. A stream that has
//! not consumed its earlier responses is skipped, and does not block the others.

use std::collections::{BTreeMap, VecDeque};

use super::{read_request::ReadRequest, read_result::DiskReadRetries};
use crate::core::client_principals::{RequestOrigin, StreamId};

/// A queued read: its sender, the request, and its number of disk retries.
type QueuedRead = (RequestOrigin, ReadRequest, DiskReadRetries);

/// A round-robin queue of reads, by stream.
///
/// Invariant: `round_robin_streams` contains each stream that has queued reads exactly once.
#[derive(Debug, Default)]
pub(super) struct ReadQueue {
    by_stream: BTreeMap<StreamId, VecDeque<QueuedRead>>,
    round_robin_streams: VecDeque<StreamId>,
}

impl ReadQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.by_stream.is_empty()
    }

    pub(super) fn push(&mut self, caller: RequestOrigin, read: ReadRequest, retries: DiskReadRetries) {
        let of_stream = self.by_stream.entry(caller.stream).or_insert_with(|| {
            self.round_robin_streams.push_back(caller.stream);
            VecDeque::new()
        });
        of_stream.push_back((caller, read, retries));
    }

    /// Returns the next read whose stream has capacity for a response.
    pub(super) fn pop_servable(&mut self, has_capacity: impl Fn(StreamId) -> bool) -> Option<QueuedRead> {
        let at = self.round_robin_streams.iter().position(|stream| has_capacity(*stream))?;
        let stream = self.round_robin_streams.remove(at)?;
        let of_stream = self.by_stream.get_mut(&stream)?;
        let next = of_stream.pop_front();
        if of_stream.is_empty() {
            _ = self.by_stream.remove(&stream);
        } else {
            self.round_robin_streams.push_back(stream);
        }
        next
    }

    /// Drops the reads of a closed stream.
    pub(super) fn remove_stream(&mut self, stream: StreamId) {
        if self.by_stream.remove(&stream).is_some() {
            self.round_robin_streams.retain(|other| *other != stream);
        }
    }

    /// Asserts that each stream with reads has exactly one turn.
    pub(super) fn check_invariants(&self) {
        let mut streams = Vec::from_iter(&self.round_robin_streams);
        streams.sort_unstable();
        assert!(self.by_stream.keys().eq(streams), "each stream with reads has one turn");
        assert!(!self.by_stream.values().any(VecDeque::is_empty), "each queued stream has a read");
    }
}

#[cfg(test)]
mod tests {
    use sequor_protocol::{GetEndRequest, RequestId};

    use super::*;

    #[test]
    fn streams_are_served_round_robin_and_a_full_stream_blocks_no_other() {
        let mut queue = ReadQueue::default();
        let enqueue = |queue: &mut ReadQueue, stream, id| {
            let caller =
                RequestOrigin { stream: StreamId(stream), id: RequestId(id), ..RequestOrigin::default() };
            queue.push(
                caller,
                ReadRequest::Plain(GetEndRequest::current().into()),
                DiskReadRetries::default(),
            );
        };
        [(1, 1), (1, 2), (1, 3), (2, 4), (3, 5)]
            .into_iter()
            .for_each(|(stream, id)| enqueue(&mut queue, stream, id));

        let next = |queue: &mut ReadQueue, full: u64| {
            let item = queue.pop_servable(|stream| stream != StreamId(full));
            item.map(|(caller, ..)| caller.id.0)
        };
        assert_eq!([next(&mut queue, 0), next(&mut queue, 2)], [Some(1), Some(5)]);
        assert_eq!([next(&mut queue, 0), next(&mut queue, 1)], [Some(4), None]);

        enqueue(&mut queue, 2, 6);
        queue.remove_stream(StreamId(2));
        assert_eq!([next(&mut queue, 0), next(&mut queue, 0), next(&mut queue, 0)], [Some(2), Some(3), None]);
        assert!(queue.is_empty());
    }
}
