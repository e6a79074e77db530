//! Requests the next chunks of the log before they are needed.
//!
//! Appends are pipelined, so a backup that waited for each chunk would fall behind retention on a busy or distant
//! broker. A request names a range of entries, but a response is limited in bytes. So the client estimates the ranges
//! from the recent entries, and requests the rest of a range that did not fit.

use std::{collections::BTreeMap, time::Duration};

use tokio::task::JoinHandle;

use crate::{
    client::Client,
    core::TargetBroker,
    error::CallError,
    protocol::{BackupChunkRequest, BackupChunkResponse, BrokerId, LogChunk, limits::ENTRY_BYTES_MAX},
};

/// Maximum number of chunks that are in flight or buffered.
const CHUNKS_MAX: usize = 8;
/// The intended size of a range in bytes. It is below the size of a full response, because it is an estimate.
const RANGE_BYTES: u64 = ENTRY_BYTES_MAX as u64 * 3 / 4;
/// Read-ahead stops after a wait this long for one chunk, because the queued requests could time out.
const SLOW_CHUNK: Duration = Duration::from_secs(1);

type ChunkTask = JoinHandle<Result<BackupChunkResponse, CallError>>;

/// The log requests to one broker.
#[derive(Debug)]
pub(super) struct ReadAhead {
    client: Client,
    broker: BrokerId,
    /// The last index and the task of each requested range, by its first index. The ranges do not overlap.
    requests_by_first_index: BTreeMap<u64, (u64, ChunkTask)>,
    /// Number of ranges to request ahead. It grows by one with each chunk that arrives quickly.
    prefetch_depth: usize,
    /// Decaying sums over the recent chunks.
    decayed_entry_count: u64,
    decayed_byte_count: u64,
}

impl ReadAhead {
    pub(super) fn new(client: &Client, broker: BrokerId) -> Self {
        Self {
            client: client.clone(),
            broker,
            requests_by_first_index: BTreeMap::new(),
            prefetch_depth: 0,
            decayed_entry_count: 0,
            decayed_byte_count: 0,
        }
    }

    /// Fetches the first entries of `from..=until`, and requests the following ones.
    pub(super) async fn fetch_entries(
        &mut self,
        from: u64,
        until: u64,
    ) -> Result<BackupChunkResponse, CallError> {
        let range_entries =
            (self.decayed_entry_count * RANGE_BYTES).checked_div(self.decayed_byte_count).unwrap_or(u64::MAX);
        let range_end = |first: u64| until.min(first.saturating_add(range_entries.saturating_sub(1)));
        let (mut last, task) = self
            .requests_by_first_index
            .remove(&from)
            .unwrap_or_else(|| self.request_range(from, range_end(from)));

        for _ in 0..self.prefetch_depth {
            if last >= until || self.requests_by_first_index.len() + 1 >= CHUNKS_MAX {
                break;
            }
            let first = last + 1;
            let range = self
                .requests_by_first_index
                .remove(&first)
                .unwrap_or_else(|| self.request_range(first, range_end(first)));
            last = range.0;
            self.requests_by_first_index.insert(first, range);
        }
        task.await.unwrap_or(Err(CallError::Closed))
    }

    /// Requests the entries `from..=until`, or those before the next requested range.
    fn request_range(&self, from: u64, until: u64) -> (u64, ChunkTask) {
        let until =
            self.requests_by_first_index.range(from..).next().map_or(until, |(next, _)| until.min(next - 1));
        let target = TargetBroker::Broker(self.broker);
        let task = self.client.spawn(|client| async move {
            let timeout = client.config().request_timeout;
            client.call_with_timeout(BackupChunkRequest::Log { from, until }, target, timeout).await
        });
        (until, task)
    }

    /// Adapts the read-ahead to a chunk that starts at index `from`, and for which the caller has `waited`.
    pub(super) fn adjust_prefetch(&mut self, from: u64, chunk: &LogChunk, waited: Duration) {
        let bytes = chunk.entries.len() as u64;
        self.decayed_entry_count += chunk.next.saturating_sub(from).min(bytes);
        self.decayed_byte_count += bytes;
        if self.decayed_byte_count > 2 * CHUNKS_MAX as u64 * RANGE_BYTES {
            self.decayed_entry_count /= 2;
            self.decayed_byte_count /= 2;
        }
        self.prefetch_depth =
            if waited < SLOW_CHUNK { (self.prefetch_depth + 1).min(CHUNKS_MAX / 2) } else { 0 };
    }
}
