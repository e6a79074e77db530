//! The uncommitted records of a term, which its processor and its committer share.
//!
//! ```text
//!   the log ──► unread ──► unacked ──► acks ──► the commit in flight
//!      committer     processor    processor    committer
//! ```

use std::{
    collections::VecDeque,
    mem,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use tokio::sync::Notify;

use crate::{
    protocol::{
        Offset,
        batch::{Header, Record},
    },
    records::tail_record::TailRecord,
};

/// The committer stops reading ahead at this many records or bytes.
const UNREAD_RECORDS_MAX: usize = 4096;
const UNREAD_BYTES_MAX: usize = 1 << 20;
/// The processor waits once the acknowledgements for the next commit cover this many records or bytes of results.
const COMMIT_RECORDS_MAX: usize = 4096;
const COMMIT_RESULT_BYTES_MAX: usize = 512 << 10;
/// The same for their states. A commit writes only the last one, but it may have to be split.
const COMMIT_STATE_BYTES_MAX: usize = 16 << 20;

/// A cumulative acknowledgement.
#[derive(Debug)]
pub(super) struct Ack {
    pub(super) first: Offset,
    pub(super) last: Offset,
    /// Number of records from `first` to `last`.
    pub(super) records: usize,
    pub(super) results: Vec<Record>,
    pub(super) state: Option<Bytes>,
}

/// The acknowledgements for the next commit.
#[derive(Debug, Default)]
pub(super) struct PendingAcks {
    acks: Vec<Ack>,
    records: usize,
    result_bytes: usize,
    state_bytes: usize,
}

impl PendingAcks {
    pub(super) fn push(&mut self, ack: Ack) {
        self.records += ack.records;
        self.result_bytes += ack.results.iter().map(Record::estimated_bytes).sum::<usize>();
        self.state_bytes += ack.state.as_ref().map_or(0, Bytes::len);
        self.acks.push(ack);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.acks.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.records >= COMMIT_RECORDS_MAX
            || self.result_bytes >= COMMIT_RESULT_BYTES_MAX
            || self.state_bytes >= COMMIT_STATE_BYTES_MAX
    }

    pub(super) fn take(&mut self) -> Vec<Ack> {
        mem::take(self).acks
    }
}

#[derive(Debug, Default)]
pub(super) struct QueueState {
    /// The records that the processor has not taken yet.
    unread: VecDeque<TailRecord>,
    unread_bytes: usize,
    /// The offsets of the records that the processor has taken and not acknowledged.
    pub(super) unacked: VecDeque<Offset>,
    /// The record that the processor has taken last, so that its retry needs no read.
    last_taken: Option<TailRecord>,
    pub(super) acks: PendingAcks,
    pub(super) is_committing: bool,
    /// Number of records that the current attempt may still take.
    pub(super) records_left: usize,
    /// Whether no record follows those in `unread`.
    pub(super) is_exhausted: bool,
    /// Whether an error has ended the reading.
    pub(super) has_read_error: bool,
    /// Whether the member is shutting down, or its partition is revoked.
    pub(super) is_stopping: bool,
    /// Whether the results of an acknowledgement cannot be committed. All later ones are discarded.
    pub(super) is_rejected: bool,
    /// Whether the processor has returned from the current attempt.
    pub(super) is_attempt_finished: bool,
}

/// Returns the memory of a record's key, value and headers in bytes.
pub(super) fn content_bytes(record: &TailRecord) -> usize {
    let parts = record.key.iter().chain(&record.value).map(Bytes::len);
    parts.chain(record.headers.iter().map(Header::memory_bytes)).sum()
}

impl QueueState {
    pub(super) fn can_read_ahead(&self) -> bool {
        !self.is_exhausted && self.unread.len() < UNREAD_RECORDS_MAX && self.unread_bytes < UNREAD_BYTES_MAX
    }

    pub(super) fn push(&mut self, record: TailRecord) {
        self.unread_bytes += content_bytes(&record);
        self.unread.push_back(record);
    }

    /// Takes the next record for the processor.
    pub(super) fn take(&mut self) -> Option<TailRecord> {
        if self.is_input_complete() {
            return None;
        }
        let record = self.unread.pop_front()?;
        self.unread_bytes -= content_bytes(&record);
        self.records_left -= 1;
        self.unacked.push_back(record.offset);
        self.last_taken = Some(record.clone());
        Some(record)
    }

    /// Returns whether the processor has taken the last record.
    pub(super) fn is_drained(&self) -> bool {
        self.is_exhausted && self.unread.is_empty()
    }

    /// Returns whether the current attempt gets no more records.
    pub(super) fn is_input_complete(&self) -> bool {
        self.records_left == 0 || self.is_stopping || self.is_rejected || self.is_drained()
    }

    /// Forgets all records.
    pub(super) fn clear(&mut self) {
        *self = Self { is_stopping: self.is_stopping, ..Self::default() };
    }

    /// Prepares the next attempt to start at the group's position. Returns `false` if the queue no longer has all
    /// records from there, so that the caller has to read them again.
    pub(super) fn try_resume_at(&mut self, position: Offset) -> bool {
        self.unacked.retain(|offset| *offset >= position);
        if self.is_rejected || self.unacked.len() > 1 {
            return false;
        }
        if self.unacked.pop_front().is_some() {
            let record = self.last_taken.take().expect("the only unacknowledged record was taken last");
            self.unread_bytes += content_bytes(&record);
            self.unread.push_front(record);
        }
        true
    }
}

#[derive(Debug, Default)]
pub(super) struct RecordQueue {
    state: Mutex<QueueState>,
    pub(super) wake_processor: Notify,
    pub(super) wake_committer: Notify,
}

impl RecordQueue {
    /// Creates a queue that has only these records.
    pub(super) fn with_records(records: Vec<TailRecord>) -> Self {
        let mut state = QueueState { is_exhausted: true, ..QueueState::default() };
        records.into_iter().for_each(|record| state.push(record));
        Self { state: Mutex::new(state), ..Self::default() }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
