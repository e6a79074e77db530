//! Violations of the log guarantees, with the details needed to find them in the logs.

use thiserror::Error;

use super::{BatchSummary, KvViolation};

/// A violation of a guarantee, as found by the history checker. Its message names a record as `producer/sequence`.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum GuaranteeViolation {
    /// A record was acknowledged, but is nowhere in the log.
    #[error("LOST: {producer}/{sequence} was acknowledged at offset {offset} and is not in the log")]
    Lost {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
        /// The acknowledged offset.
        offset: u64,
    },
    /// A client's record was acknowledged, but the record in the log was written by another client. So two clients were
    /// acknowledged for one record.
    #[error(
        "WRONG WRITER: sequence number {sequence} was acknowledged to epoch {epoch} of {producer}, but the record at \
         offset {offset} was written by epoch {by}"
    )]
    WrongWriter {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
        /// The epoch of the client that got the acknowledgement.
        epoch: u64,
        /// The epoch that wrote the record.
        by: u64,
        /// The offset of the record.
        offset: u64,
    },
    /// A sequence number was reported as written or used, but the log does not contain it.
    #[error(
        "LOST: {producer}/{sequence} was reported as written or as a used sequence number, but is not in the log"
    )]
    Missing {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
    },
    /// A record was acknowledged at one offset, but is stored at another.
    #[error("MISPLACED: {producer}/{sequence} was acknowledged at offset {reported} but is at {found}")]
    Misplaced {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
        /// The acknowledged offset.
        reported: u64,
        /// The actual offset.
        found: u64,
    },
    /// A record is in the log twice.
    #[error("DUPLICATED: {producer}/{sequence} is at offset {offset}, and also at an earlier offset")]
    Duplicated {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
        /// The offset of the second copy.
        offset: u64,
    },
    /// A record follows a higher sequence number of its producer.
    #[error("REORDERED: {producer}/{sequence} is at offset {offset}, after sequence number {before}")]
    Reordered {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
        /// The offset of the record.
        offset: u64,
        /// The highest sequence number before the record.
        before: u64,
    },
    /// The log leaves out sequence numbers that no entry skips.
    #[error("GAP: {producer}: sequence numbers {from} to {to} are neither written nor skipped")]
    Gap {
        /// Name of the producer.
        producer: String,
        /// The first missing sequence number.
        from: u64,
        /// The last missing sequence number.
        to: u64,
    },
    /// A record is in the log, although it was definitely rejected.
    #[error("REJECTED BUT WRITTEN: {producer}/{sequence} of epoch {epoch} is at offset {offset}")]
    RejectedButWritten {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
        /// The epoch in which the record was rejected.
        epoch: u64,
        /// The offset of the record.
        offset: u64,
    },
    /// A sequence number is written, although it was reported as aborted.
    #[error("ABORTED BUT WRITTEN: {producer}/{sequence} is at offset {offset}")]
    AbortedButWritten {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
        /// The offset of the record.
        offset: u64,
    },
    /// A record follows the entry that opened a later epoch of its producer.
    #[error(
        "FENCED BUT WRITTEN: {producer}/{sequence} of epoch {epoch} is at offset {offset}, after epoch {by} was opened"
    )]
    FencedButWritten {
        /// Name of the producer.
        producer: String,
        /// The first sequence number of the batch.
        sequence: u64,
        /// The epoch of the batch.
        epoch: u64,
        /// The offset of the batch.
        offset: u64,
        /// The most recently opened epoch.
        by: u64,
    },
    /// A producer was opened with an epoch that is not higher than the previous one.
    #[error("EPOCH REUSED: {producer} was opened with epoch {epoch} after epoch {before}")]
    EpochReused {
        /// Name of the producer.
        producer: String,
        /// The new epoch.
        epoch: u64,
        /// The previous epoch.
        before: u64,
    },
    /// A log entry of a producer covers no sequence numbers.
    #[error(
        "EMPTY: a log entry of producer {producer} at offset {offset} covers no sequence number, but must \
         cover at least one"
    )]
    Empty {
        /// Name of the producer.
        producer: String,
        /// The end offset before the entry.
        offset: u64,
    },
    /// A response reports a sequence number as unused, although a client knew it to be used before the query was sent.
    #[error(
        "STALE: query {id} reported {producer}/{reported} as unused, but all sequence numbers below {used} were used"
    )]
    StaleSequence {
        /// ID of the query.
        id: u64,
        /// Name of the producer.
        producer: String,
        /// The sequence number that was reported as unused.
        reported: u64,
        /// One past the last sequence number that was known to be used.
        used: u64,
    },
    /// A sequence number was reported as aborted, but no entry writes or skips it, so it could still be written.
    #[error("ABORTED BUT UNUSED: {producer}/{sequence} was reported as aborted, but no log entry skips it")]
    AbortedButUnused {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
    },
    /// No client sent this record with this epoch.
    #[error("PHANTOM: no client sent {producer}/{sequence} in epoch {epoch}, but it is at offset {offset}")]
    Phantom {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
        /// The epoch of the record.
        epoch: u64,
        /// The offset of the record.
        offset: u64,
    },
    /// The content of a batch differs from what was sent.
    #[error(
        "CHANGED: {} records starting at {}/{}, at offset {}, differ from what was sent",
        .run.count, .run.producer, .run.first, .run.offset
    )]
    Changed {
        /// The batch, as it is in the log.
        run: Box<BatchSummary>,
    },
    /// An offset is left out or used twice.
    #[error("NOT CONTIGUOUS: broker {broker} has offset {found} where {expected} was expected")]
    NotContiguous {
        /// The broker whose log has the wrong offset.
        broker: u64,
        /// The expected offset.
        expected: u64,
        /// The actual offset.
        found: u64,
    },
    /// The logs of two brokers differ.
    #[error("LOGS DIFFER: at offset {offset}, broker {broker} has a different entry than broker {reference}")]
    LogsDiffer {
        /// The broker whose log differs.
        broker: u64,
        /// The broker with the reference log.
        reference: u64,
        /// The first offset at which the two logs differ.
        offset: u64,
    },
    /// The logs of two brokers end at different offsets.
    #[error("LOGS DIFFER: broker {broker} ends at offset {end}, broker {reference} at {expected}")]
    EndsDiffer {
        /// The broker whose log ends differently.
        broker: u64,
        /// The end offset of that broker's log.
        end: u64,
        /// The broker with the reference log.
        reference: u64,
        /// The end of the reference log.
        expected: u64,
    },
    /// A reader received an offset other than the next one.
    #[error("MISREAD: reader {reader} received offset {found} where {expected} was expected")]
    Misread {
        /// ID of the reader.
        reader: u64,
        /// The expected offset.
        expected: u64,
        /// The offset that the reader received.
        found: u64,
    },
    /// A reader received something that is not in the log.
    #[error("MISREAD: what reader {reader} received at offset {offset} differs from the log")]
    ReadDiffers {
        /// ID of the reader.
        reader: u64,
        /// The offset of the batch that differs from the log.
        offset: u64,
    },
    /// A batch was sent after another one was acknowledged, but precedes it in the log.
    #[error(
        "REAL-TIME ORDER: {producer}/{sequence} is at offset {offset}, but the end offset was already {end} when \
         it was sent"
    )]
    RealTimeOrder {
        /// Name of the producer.
        producer: String,
        /// The sequence number.
        sequence: u64,
        /// The offset of the record.
        offset: u64,
        /// Lower bound for the end offset when the batch was sent.
        end: u64,
    },
    /// A returned end offset is lower than an offset that was acknowledged earlier.
    #[error(
        "STALE: query {id} returned end offset {reported}, but the end offset was already {end} when it was sent"
    )]
    StaleEnd {
        /// ID of the query.
        id: u64,
        /// The returned end offset.
        reported: u64,
        /// Lower bound for the end offset when the query was sent.
        end: u64,
    },
    /// A returned end offset is beyond the final end of the log.
    #[error("LOST: query {id} returned end offset {reported}, but the log ends at {end}")]
    EndBeyondLog {
        /// ID of the query.
        id: u64,
        /// The returned end offset.
        reported: u64,
        /// The final end offset of the log.
        end: u64,
    },
    /// A violation of a key-value guarantee.
    #[error(transparent)]
    Keys(#[from] KvViolation),
    /// The history itself is malformed, which is a bug in the code that recorded it.
    #[error("MALFORMED HISTORY: {0}")]
    Malformed(String),
}

impl GuaranteeViolation {
    /// Returns whether acknowledged data is missing or misplaced.
    #[must_use]
    pub fn is_data_loss(&self) -> bool {
        matches!(
            self,
            Self::Lost { .. }
                | Self::WrongWriter { .. }
                | Self::Missing { .. }
                | Self::Misplaced { .. }
                | Self::EndBeyondLog { .. }
                | Self::Keys(KvViolation::Lost { .. })
        )
    }

    /// Returns whether a record or a transaction is in the log twice.
    #[must_use]
    pub fn is_duplicate(&self) -> bool {
        matches!(self, Self::Duplicated { .. } | Self::Keys(KvViolation::Duplicated { .. }))
    }
}
