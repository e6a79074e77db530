//! The reads that the partitions of one group member share.
//!
//! ```text
//!   offsets ──────────────────────────────────────────────────────────────►
//!              [ buffer of read 2 ]◄─ tail         [ buffer of read 1 ]◄─ tail
//!                       ▲                             ▲       ▲     ▲
//!                  partition 3                  partitions 0,     1 and 2
//! ```
//!
//! Most batches have records of all partitions, so a tail for each partition would read the whole topic many times. A
//! shared read has one tail for all partitions, and buffers its newest records. The partition that reaches the end of
//! the buffer reads on. If the buffer is full, it waits briefly for the slower partitions, because unequal partitions
//! would otherwise drift apart. Then it evicts the oldest records, so a stalled partition delays the others only once.
//!
//! A partition keeps its own position, and uses any read whose buffer has all of its records from there on. If there is
//! none, it opens a read, which other partitions can use too. At the end of a buffer, it moves to the read that is
//! furthest ahead, so reads merge when one catches up. A read ends when its last partition has left it.
//!
//! Partitions share a read only if they skip the same removals, and a partition gets a read's error only at the end of
//! its buffer. So a partition learns of every removal that may concern it (`trim_recovery.rs`).

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    mem,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Wake, Waker, ready},
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::{
    task::JoinHandle,
    time::{Instant, Sleep, sleep},
};

use crate::{
    client::Client,
    error::TailError,
    groups::partition_buffer::PartitionBuffer,
    protocol::{HashPartition, Offset, RecordFilter, RemovalId},
    records::{
        tail::{NO_END, Tail},
        tail_record::TailRecord,
    },
};

/// The size in bytes at which the buffer of a read is full. It can exceed that by one batch.
const BUFFERED_BYTES_MAX: usize = 16 << 20;
/// How long a read with a full buffer waits until its partitions have received the older half.
const SLOW_PARTITION_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a read with a full buffer checks whether it can continue.
const FULL_BUFFER_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How many bytes a read that has no backlog keeps of the records that all of its partitions have received.
const HISTORY_BYTES_MAX: usize = 1 << 20;
/// How long a new read with a full buffer waits for the member's next partition. Without this wait, each partition
/// would be far into a backlog before the next one starts.
const NEXT_PARTITION_TIMEOUT: Duration = Duration::from_secs(2);

/// Identifies a read or a [`PartitionTail`] of one member. An older one has a lower id.
type Id = u64;

/// The reads of one group member. Its clones are the same reads.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedReads(Arc<Mutex<MemberReads>>);

impl SharedReads {
    fn lock(&self) -> MutexGuard<'_, MemberReads> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Decides whether to share reads, from the member's number of partitions and the group's number of members.
    ///
    /// With large batches, sharing divides the traffic by `partitions`. With batches of one record, it multiplies the
    /// traffic by `members`, because the brokers cannot skip the batches of the other members.
    pub(super) fn set_share(&self, partitions: usize, members: usize) {
        self.lock().is_sharing = partitions >= members.max(2);
    }

    /// Sets whether the member is about to acquire another partition.
    pub(super) fn expect_partition(&self, is_expected: bool) {
        self.lock().next_partition_deadline = is_expected.then(|| Instant::now() + NEXT_PARTITION_TIMEOUT);
    }

    /// Reads the records of `partition` that match `filter`, from an offset.
    pub(super) fn tail(
        &self,
        client: &Client,
        from: Offset,
        filter: RecordFilter,
        partition: HashPartition,
    ) -> PartitionTail {
        // A reader of one topic skips no removal, so that field must not keep its partitions apart.
        let removal = if filter.topic.is_some() { RemovalId::NONE } else { filter.last_skipped_removal };
        let filter = filter.skipping_removals_up_to(removal);
        let shared_filter = RecordFilter { partition: None, ..filter.clone() };

        let mut member = self.lock();
        let id = member.next_id();
        let mut cursor = Cursor {
            id,
            client: client.clone(),
            partition,
            filter,
            shared_filter,
            position: from,
            read: None,
        };
        member.select_read(&mut cursor);
        PartitionTail { shared: self.clone(), cursor, full_buffer_timer: None }
    }
}

/// Invariant: a [`Cursor`] is listed in the `positions` of its read and of no other, and each read has a cursor.
#[derive(Debug, Default)]
struct MemberReads {
    reads: BTreeMap<Id, SharedRead>,
    last_id: Id,
    /// If false, each read has the filter of one partition.
    is_sharing: bool,
    next_partition_deadline: Option<Instant>,
}

impl MemberReads {
    fn next_id(&mut self) -> Id {
        self.last_id += 1;
        self.last_id
    }

    fn read_of(&mut self, cursor: &Cursor) -> &mut SharedRead {
        cursor.read.and_then(|id| self.reads.get_mut(&id)).expect("a read exists while it has a cursor")
    }

    /// Moves a cursor to the read that covers its position and is furthest ahead, or to a new one. Returns whether it
    /// has moved.
    fn select_read(&mut self, cursor: &mut Cursor) -> bool {
        let filter = if self.is_sharing { &cursor.shared_filter } else { &cursor.filter };
        let usable = self.reads.iter().filter(|(id, read)| {
            read.buffer.covers(cursor.partition, cursor.position)
                && read.filter == *filter
                && (cursor.read == Some(**id) || !matches!(read.source, Source::Failed(_)))
        });
        let best = usable.max_by_key(|(id, read)| (read.buffer.end(), Reverse(**id))).map(|(id, _)| *id);
        let has_moved = best.is_none() || best != cursor.read;
        if has_moved {
            self.leave_read(cursor);
            cursor.read = Some(best.unwrap_or_else(|| self.open_read(cursor, filter.clone())));
        }
        self.read_of(cursor).positions.insert(cursor.id, cursor.position);
        has_moved
    }

    fn open_read(&mut self, cursor: &Cursor, filter: RecordFilter) -> Id {
        let from = cursor.position;
        let tail_filter = filter.clone();
        let opening =
            cursor.client.spawn(|client| async move { client.tail_filtered(from, tail_filter).await });
        let read = SharedRead {
            filter,
            source: Source::Opening(opening),
            buffer: PartitionBuffer::new(from, cursor.partition.of),
            positions: BTreeMap::new(),
            awaited_offset: NO_END,
            full_since: None,
            waiters: Arc::default(),
        };
        let id = self.next_id();
        self.reads.insert(id, read);
        id
    }

    fn leave_read(&mut self, cursor: &Cursor) {
        let Some(id) = cursor.read else { return };
        let read = self.read_of(cursor);
        read.positions.remove(&cursor.id);
        read.waiters.lock().remove(&cursor.id);
        if read.positions.is_empty() {
            self.reads.remove(&id);
        }
    }
}

/// A tail with its newest records.
#[derive(Debug)]
struct SharedRead {
    filter: RecordFilter,
    source: Source,
    buffer: PartitionBuffer,
    /// The cursors that use this read, each with a lower bound of its position.
    positions: BTreeMap<Id, Offset>,
    /// The lowest offset that a cursor waits for, which the broker is asked to report without delay.
    awaited_offset: Offset,
    /// Since when the read waits for its slower cursors.
    full_since: Option<Instant>,
    waiters: Arc<Waiters>,
}

#[derive(Debug)]
enum Source {
    Opening(JoinHandle<Result<Tail, TailError>>),
    Open(Box<Tail>),
    Failed(TailError),
}

impl SharedRead {
    /// Returns the position of the slowest cursor that has not fallen behind the buffer.
    fn slowest_position(&self) -> Offset {
        let positions = self.positions.values().copied();
        positions.filter(|position| *position >= self.buffer.evicted_end()).min().unwrap_or(NO_END)
    }

    /// Evicts half of a full buffer. Returns `false` if the read has to wait for that.
    fn make_room(&mut self, next_partition_deadline: Option<Instant>) -> bool {
        if self.full_since.is_none() && self.buffer.bytes() < BUFFERED_BYTES_MAX {
            return true;
        }
        let now = Instant::now();
        let is_new = self.buffer.evicted_end() == Offset(0);
        if is_new && next_partition_deadline.is_some_and(|deadline| now < deadline) {
            return false;
        }

        let has_timed_out = now >= *self.full_since.get_or_insert(now) + SLOW_PARTITION_TIMEOUT;
        let before = if has_timed_out { NO_END } else { self.slowest_position() };
        self.buffer.evict(BUFFERED_BYTES_MAX / 2, before);
        self.full_since.take_if(|_| self.buffer.bytes() <= BUFFERED_BYTES_MAX / 2).is_some()
    }

    /// Advances the read by one step towards `end`, which is after the end of the buffer. If the result is pending, all
    /// `waiters` are woken when the read can continue.
    fn poll_advance(&mut self, end: Offset) -> Poll<Result<(), TailError>> {
        let waker = Waker::from(Arc::clone(&self.waiters));
        let context = &mut Context::from_waker(&waker);
        let tail = match &mut self.source {
            Source::Open(tail) => tail,
            Source::Opening(task) => {
                let opened = ready!(task.poll_unpin(context)).unwrap_or(Err(TailError::Closed));
                self.source = opened.map_or_else(Source::Failed, |tail| Source::Open(tail.into()));
                return Poll::Ready(Ok(()));
            }
            Source::Failed(error) => return Poll::Ready(Err(error.clone())),
        };

        let old_end = self.buffer.end();
        self.awaited_offset = if self.awaited_offset > old_end { self.awaited_offset.min(end) } else { end };
        let polled = tail.poll_batch(context, self.awaited_offset);
        self.buffer.skip_to(tail.position());
        match polled {
            Poll::Ready(Ok(Some(batch))) => {
                self.buffer.push(&batch);
                if self.buffer.end() >= tail.end() {
                    self.buffer.evict(HISTORY_BYTES_MAX, self.slowest_position());
                }
            }
            Poll::Ready(Err(error)) => self.source = Source::Failed(error),
            Poll::Pending if self.buffer.end() == old_end => return Poll::Pending,
            Poll::Pending | Poll::Ready(Ok(None)) => {}
        }
        Poll::Ready(Ok(()))
    }
}

/// The cursors that wait for a read. A tail keeps only one waker, and the cursor that has polled it last may be busy.
#[derive(Debug, Default)]
struct Waiters(Mutex<BTreeMap<Id, Waker>>);

impl Waiters {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Id, Waker>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for Waiters {
    fn wake(self: Arc<Self>) {
        let wakers = mem::take(&mut *self.lock());
        wakers.into_values().for_each(Waker::wake);
    }
}

/// What one partition reads, and where it is.
#[derive(Debug)]
struct Cursor {
    id: Id,
    client: Client,
    partition: HashPartition,
    filter: RecordFilter,
    /// The same filter for all partitions.
    shared_filter: RecordFilter,
    /// The offset before which all records of the partition were returned.
    position: Offset,
    /// `None` only until the first read is selected.
    read: Option<Id>,
}

/// Returns the records of one partition once and in order, like a [`Tail`] with the partition's filter.
#[derive(Debug)]
pub(crate) struct PartitionTail {
    shared: SharedReads,
    cursor: Cursor,
    full_buffer_timer: Option<Pin<Box<Sleep>>>,
}

impl PartitionTail {
    pub(super) fn shared_reads(&self) -> &SharedReads {
        &self.shared
    }

    pub(super) fn filter(&self) -> &RecordFilter {
        &self.cursor.filter
    }

    pub(super) fn position(&self) -> Offset {
        self.cursor.position
    }

    /// Polls for the next record before `end`.
    pub(super) fn poll_next_before(
        &mut self,
        context: &mut Context<'_>,
        end: Offset,
    ) -> Poll<Result<Option<TailRecord>, TailError>> {
        let cursor = &mut self.cursor;
        let mut member = self.shared.lock();
        loop {
            let SharedRead { buffer, positions, .. } = member.read_of(cursor);
            if buffer.covers(cursor.partition, cursor.position) {
                match buffer.first_from(cursor.partition, cursor.position) {
                    Some(record) if record.offset < end => {
                        cursor.position = record.offset.plus(1);
                        positions.insert(cursor.id, cursor.position);
                        return Poll::Ready(Ok(Some(record.clone())));
                    }
                    Some(_) => cursor.position = cursor.position.max(end),
                    None => cursor.position = buffer.end(),
                }
            }
            if cursor.position >= end {
                positions.insert(cursor.id, cursor.position);
                return Poll::Ready(Ok(None));
            }
            if member.select_read(cursor) {
                continue;
            }

            let next_partition_deadline = member.next_partition_deadline;
            let read = member.read_of(cursor);
            if read.make_room(next_partition_deadline) {
                read.waiters.lock().insert(cursor.id, context.waker().clone());
                ready!(read.poll_advance(end))?;
            } else {
                ready!(
                    self.full_buffer_timer
                        .insert(Box::pin(sleep(FULL_BUFFER_POLL_INTERVAL)))
                        .poll_unpin(context)
                );
            }
        }
    }
}

impl Drop for PartitionTail {
    fn drop(&mut self) {
        self.shared.lock().leave_read(&self.cursor);
    }
}
