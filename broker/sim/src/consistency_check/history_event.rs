//! The events of a test history, which lists them in the order in which one observer saw them.
//!
//! In JSON an event is one object, with its kind in `event`:
//!
//! ```json
//! {"event":"invoked","id":7,"producer":"w1","epoch":2,"first":40,"count":10,"digest":"00f1…"}
//! {"event":"written","id":7,"ranges":[{"offset":120,"count":10}],"duplicate":false}
//! ```

use serde::{Deserialize, Serialize};

use super::RecordDigest;

/// A contiguous range of offsets in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetRange {
    /// Offset of the first record.
    pub offset: u64,
    /// Number of records.
    pub count: u32,
}

/// A summary of one batch: its producer, its sequence numbers, its offset in the log, and the digest of its records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchSummary {
    /// Offset of the batch's first record.
    pub offset: u64,
    /// Name of the batch's producer.
    pub producer: String,
    /// The producer epoch of the batch.
    pub epoch: u64,
    /// Sequence number of the batch's first record.
    pub first: u64,
    /// Number of records.
    pub count: u32,
    /// Digest of the batch's records.
    pub digest: RecordDigest,
}

/// One event of a history.
///
/// The real-time checks depend on the order of the events. The observer must record an invocation before the client
/// sends the request, and a result after the client has received it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum HistoryEvent {
    /// The start of a cluster's history. The history must later include the log of each broker.
    Started {
        /// Number of brokers.
        brokers: u64,
    },
    /// A client is about to send a batch. Within an epoch, the sequence numbers of each batch follow those of the
    /// previous one.
    Invoked {
        /// Unique ID of the attempt.
        id: u64,
        /// Name of the batch's producer.
        producer: String,
        /// The producer epoch with which the batch is sent.
        epoch: u64,
        /// Sequence number of the batch's first record.
        first: u64,
        /// Number of records.
        count: u32,
        /// Digest of the batch's records.
        digest: RecordDigest,
    },
    /// The client library has split an attempt in two, to get an outcome for each part. The attempt keeps its first
    /// records, and the rest becomes a new attempt.
    Split {
        /// ID of the append attempt that is split.
        id: u64,
        /// Number of records that the attempt keeps.
        count: u32,
        /// Unique ID of the new attempt, which has the remaining records.
        rest: u64,
    },
    /// The batch was acknowledged as written.
    Written {
        /// ID of the append attempt.
        id: u64,
        /// The offsets of the records, in order.
        ranges: Vec<OffsetRange>,
        /// True if an earlier attempt wrote the batch.
        duplicate: bool,
    },
    /// The batch was reported as already written, without its offsets.
    AlreadyWritten {
        /// ID of the append attempt.
        id: u64,
    },
    /// The batch was definitely rejected: it is not written and never will be.
    Rejected {
        /// ID of the append attempt.
        id: u64,
        /// A human-readable reason.
        reason: String,
    },
    /// The outcome of an append is unknown: the client did not learn it, or no longer exists.
    Unknown {
        /// ID of the append attempt.
        id: u64,
        /// A human-readable reason.
        reason: String,
    },
    /// This sequence number was reported as aborted: it will never be written.
    Aborted {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
    },
    /// This sequence number was reported as written.
    Committed {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
        /// The record's offset, if it was reported.
        offset: Option<u64>,
        /// The epoch that wrote the record, if it was reported.
        #[serde(default)]
        epoch: Option<u64>,
    },
    /// A client is about to query the sequence numbers of a producer, or to open the producer.
    SequenceQuery {
        /// Unique ID of the query.
        id: u64,
        /// Name of the producer.
        producer: String,
    },
    /// The response to a sequence query: all sequence numbers below `next` are used.
    NextSequence {
        /// ID of the query.
        id: u64,
        /// The first unused sequence number.
        next: u64,
    },
    /// The response to a sequence query: this sequence number is unused.
    SequenceUnused {
        /// ID of the query.
        id: u64,
        /// The sequence number.
        sequence: u64,
    },
    /// A client is about to query the end offset of the log.
    EndQuery {
        /// Unique ID of the query.
        id: u64,
    },
    /// The response to an end offset query.
    EndResponse {
        /// ID of the query.
        id: u64,
        /// One past the last offset.
        end: u64,
    },
    /// A reader subscribes at an offset.
    Subscribed {
        /// ID of the reader. Each subscription has a new one.
        reader: u64,
        /// The offset that the reader must receive first.
        from: u64,
    },
    /// A reader has received a batch. If no `subscribed` event precedes it, the first batch defines the reader's start.
    Read {
        /// ID of the reader. Each subscription has a new one.
        reader: u64,
        /// The batch, or only its tail if the reader started in the middle of it.
        #[serde(flatten)]
        batch: BatchSummary,
    },
    /// The log of a broker contains a batch. The logs are listed one after the other, each in order from its start.
    LogBatch {
        /// ID of the broker.
        broker: u64,
        /// The batch.
        #[serde(flatten)]
        batch: BatchSummary,
    },
    /// A commit in a broker's log gives a staged batch its offsets. The entry that staged the batch has skipped its
    /// sequence numbers.
    LogPlacement {
        /// ID of the broker.
        broker: u64,
        /// The batch.
        #[serde(flatten)]
        batch: BatchSummary,
    },
    /// An entry in a broker's log skips sequence numbers without writing records. This event is ordered among the batch
    /// events as the entry is in the log.
    LogSkip {
        /// ID of the broker.
        broker: u64,
        /// Name of the producer.
        producer: String,
        /// The first skipped sequence number.
        first: u64,
        /// One past the last skipped sequence number.
        end: u64,
    },
    /// An entry in a broker's log opens a producer, whose later batches must carry this epoch. This event is ordered
    /// among the batch events as the entry is in the log.
    LogEpoch {
        /// ID of the broker.
        broker: u64,
        /// Name of the producer.
        producer: String,
        /// The epoch.
        epoch: u64,
    },
    /// The log of a broker was read to its end.
    LogEnd {
        /// ID of the broker.
        broker: u64,
        /// One past the last offset.
        end: u64,
    },
    /// An event of the key-value view.
    Keys(KvHistoryEvent),
    /// A test has injected or healed a fault. This is informational: the checker ignores it.
    Fault {
        /// A description of the fault.
        what: String,
    },
}

impl OffsetRange {
    /// Returns one past the last offset.
    #[must_use]
    pub fn end_offset(&self) -> u64 {
        self.offset.saturating_add(self.count.into())
    }
}

impl BatchSummary {
    /// Returns one past the last sequence number.
    #[must_use]
    pub fn end_sequence(&self) -> u64 {
        self.first.saturating_add(self.count.into())
    }
}

/// A key and its value. The value is `None` if the key does not exist.
pub type KeyValuePair = (String, Option<String>);

/// An event of the key-value view in a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "keys", rename_all = "snake_case")]
pub enum KvHistoryEvent {
    /// A client is about to send a request, which is executed atomically.
    Request {
        /// Unique ID of the request.
        id: u64,
        /// The request.
        #[serde(flatten)]
        request: KvHistoryRequest,
    },
    /// The response to a request.
    Response {
        /// ID of the request.
        id: u64,
        /// The newest revision after the request, or the revision that it has read.
        revision: u64,
        /// True if all compares succeeded.
        succeeded: bool,
        /// The values that were read, in the order of the request. `None` if the brokers no longer had them.
        read: Option<Vec<Option<String>>>,
        /// The fencing token, if the request set a fence.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        token: Option<u64>,
    },
    /// The request was definitely rejected: it was not executed and never will be.
    Rejected {
        /// ID of the request.
        id: u64,
    },
    /// A client starts to watch all keys of this history.
    WatchStarted {
        /// ID of the watcher. Each watch has a new one.
        watcher: u64,
        /// The first revision whose changes the watcher wants. `None` if it wants a snapshot.
        from: Option<u64>,
    },
    /// A watcher must discard what it has received, and starts over with a snapshot.
    WatchReset {
        /// ID of the watcher.
        watcher: u64,
    },
    /// A watcher has received a change.
    WatchChange {
        /// ID of the watcher.
        watcher: u64,
        /// The revision that made the change.
        revision: u64,
        /// The key and its new value.
        pair: KeyValuePair,
    },
    /// A watcher is notified that it has received all changes up to a revision.
    WatchProgress {
        /// ID of the watcher.
        watcher: u64,
        /// The revision.
        revision: u64,
    },
    /// An entry in a broker's log changes keys. The logs are listed one after the other, each in order.
    LogRevision {
        /// ID of the broker.
        broker: u64,
        /// The revision that the entry creates.
        revision: u64,
        /// The writes of the entry, in order. Empty for an internal write of the leader, which no client requested.
        write: Vec<KeyValuePair>,
        /// The session whose end deleted the keys, if any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ended_session: Option<u64>,
    },
}

/// A key-value request in a history: compares, reads and writes that are executed atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvHistoryRequest {
    /// The compares: the values that keys must have. If one of them fails, the request writes nothing.
    pub when: Vec<KeyValuePair>,
    /// The keys and values that the request writes.
    pub write: Vec<KeyValuePair>,
    /// Keys that the request reads before it writes.
    pub read: Vec<String>,
    /// The revision at which the request reads. `None` for the newest one.
    pub at: Option<u64>,
    /// The lease to which the written keys are attached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<u64>,
    /// For a client that accepts stale reads: the newest revision that this client has seen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_revision: Option<u64>,
}
