//! Histories and their checker, in the style of Jepsen. A history records the results that clients got, the records
//! that readers received, and the contents of the brokers' logs.
//!
//! ```text
//!   clients ─ appends, reads and their results ─┐
//!   readers ─ received batches ─────────────────┼─► Checker ─► statistics and violations
//!   logs    ─ batches, epochs, end offsets ─────┘
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `history_event.rs` | the events of a history |
//! | `record_digest.rs` | additive digests of record contents |
//! | `append_attempts.rs` | the batches that clients sent for one producer, and their outcomes |
//! | `kv_workload.rs` | generates random key-value requests |
//! | `kv_checker.rs` | checks key-value requests against a simple model |
//! | `kv_violation.rs` | violations of the key-value guarantees |
//! | `reference_log.rs` | the reference log: that of the first broker |
//! | `lock_and_counter_checks.rs` | minimal versions of locks, consumer groups and unique IDs |
//! | `log_to_history_events.rs` | converts a broker's log into events |
//! | `log_violation.rs` | violations of the log guarantees |
//! | `history_checker/mod.rs` | the checker, which compares all of these |
//! | `history_checker/end_of_history_checks.rs` | the checks that run at the end of a history |
//!
//! The checker does no I/O, reads no clock, and contacts no broker. So a history gets the same result during a test,
//! later from a file, or in the simulator. The checker keeps state per batch, not per record, so ten million records in
//! a million requests need only a few hundred megabytes.
//!
//! # Guarantees
//!
//! 1. Every acknowledged batch is in every log, at the acknowledged offsets. It was written by the client that got the
//!    acknowledgement, so two clients are never acknowledged for one record.
//! 2. Each (producer, sequence number) is in the log at most once. A producer's sequence numbers are in order and
//!    without gaps, except for those that a log entry explicitly skips.
//! 3. Every record in the log was sent by a client, with the epoch that the record carries, and was not definitely
//!    rejected. No record of an old epoch follows the entry that opened a later epoch. Each open yields a higher epoch.
//! 4. Every batch has the content that was sent with its sequence numbers.
//! 5. Offsets start at 0 and have no gaps. All logs are equal.
//! 6. Each reader received the log from its start offset, without gaps or duplicates.
//! 7. The log respects real-time order. Once a record was acknowledged or read, or an end offset was returned, every
//!    batch that is sent later comes after it, and every later query returns an end offset that is not lower. The log
//!    reaches every returned end offset. A sequence number is never reported as unused after a client knew that it was
//!    used.
//! 8. If a sequence number was reported as aborted, a log entry skips it. If it was reported as committed, all logs
//!    contain it.
//! 9. Every key-value request takes effect atomically, at the revision in its response, between the request and the
//!    response (linearizability). A watcher receives each change once, in order.
//! 10. Each fencing token is higher than all earlier ones. Only the holder of a lock writes the keys that it fences.
//!     The committed offsets of a group form one chain, and so do the ranges of unique IDs: no two of them overlap.
//!
//! A batch with an unknown outcome may be in the log once, or not at all.

mod append_attempts;
mod history_checker;
mod history_event;
mod kv_checker;
mod kv_violation;
mod kv_workload;
mod lock_and_counter_checks;
mod log_to_history_events;
mod log_violation;
mod record_digest;
mod reference_log;
#[cfg(test)]
mod tests;

pub use self::{
    history_checker::{HistoryCheckResult, HistoryChecker, HistoryStats},
    history_event::{
        BatchSummary, HistoryEvent, KeyValuePair, KvHistoryEvent, KvHistoryRequest, OffsetRange,
    },
    kv_violation::KvViolation,
    kv_workload::{KEYS_PREFIX, to_key_value_pair},
    lock_and_counter_checks::{FENCED_KEY, GROUP_OFFSET_KEY, IDS_KEY},
    log_to_history_events::{LogEventConverter, anonymous_producer_name},
    log_violation::GuaranteeViolation,
    record_digest::RecordDigest,
};
