//! Requests and readers that wait for a disk read.
//!
//! Records and values are stored in the log, and old ones may have been evicted from the page cache. The core's
//! thread must not block on the disk, because it also sends the heartbeats. The core therefore parks the request or
//! reader while another thread reads the data:
//!
//! ```text
//!   request or reader ──► not in memory ──► parked ──► disk read on another thread
//!          ▲                                                          │
//!          └──────────────── retried ◄── read completes ◄─────────────┘
//! ```
//!
//! The OS can evict the data from the page cache again before the core retries. After `DISK_RETRIES_MAX` attempts
//! without progress, the core blocks on the disk itself, so that a broker that is short of memory still responds.

use std::collections::{BTreeMap, VecDeque};

use sequor_protocol::ProducerId;
use sequor_wal::PrefetchTask;

use super::{DiskReadRetries, ReadRequest, watch_index::ReaderId};
use crate::core::{client_principals::RequestOrigin, replica::EntryFetchRequest};

/// A task that reads log data from disk into the page cache. Any thread can run it. The driver then calls
/// [`BrokerCore::handle_disk_read`](crate::core::BrokerCore::handle_disk_read).
#[derive(Debug)]
pub struct DiskReadTask {
    id: u64,
    fetches: Vec<PrefetchTask>,
}

/// Identifies a completed [`DiskReadTask`].
#[derive(Debug)]
pub struct DiskReadCompletion {
    id: u64,
}

impl DiskReadTask {
    /// Reads the data. Blocks on disk I/O.
    #[must_use]
    pub fn run(&self) -> DiskReadCompletion {
        PrefetchTask::run_all(&self.fetches);
        DiskReadCompletion { id: self.id }
    }
}

/// The operation that waits for a disk read to complete.
#[derive(Debug)]
pub(in crate::core) enum DiskReadWaiter {
    Read(RequestOrigin, Box<ReadRequest>, DiskReadRetries),
    /// The parked requests of a producer: see `RequestQueue`.
    Producer(ProducerId),
    Reader(ReaderId),
    /// The leader's relocation of values and records.
    Relocation,
    /// The leader's search for the offset at which to trim a topic.
    TopicTrim,
    /// Entries that Raft needs to send to a follower, or to apply.
    Entries(EntryFetchRequest),
}

/// The pending disk reads and their waiters.
#[derive(Debug, Default)]
pub(super) struct PendingDiskReads {
    waiters_by_task_id: BTreeMap<u64, DiskReadWaiter>,
    tasks: VecDeque<DiskReadTask>,
    last_id: u64,
}

impl PendingDiskReads {
    /// Returns whether nothing waits for a disk read.
    pub(super) fn is_empty(&self) -> bool {
        self.waiters_by_task_id.is_empty()
    }

    pub(super) fn schedule(&mut self, waiter: DiskReadWaiter, fetches: Vec<PrefetchTask>) {
        self.last_id += 1;
        self.waiters_by_task_id.insert(self.last_id, waiter);
        self.tasks.push_back(DiskReadTask { id: self.last_id, fetches });
    }

    /// Returns the next disk read to run.
    pub(super) fn next_task(&mut self) -> Option<DiskReadTask> {
        self.tasks.pop_front()
    }

    /// Removes and returns the waiter of a completed disk read.
    pub(super) fn take_waiter(&mut self, read: &DiskReadCompletion) -> Option<DiskReadWaiter> {
        self.waiters_by_task_id.remove(&read.id)
    }
}
