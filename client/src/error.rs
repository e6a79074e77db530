//! The error types of the library, one per kind of operation.
//!
//! For each error, `write_outcome.rs` defines whether the operation was applied, and `error_kind.rs` what the caller
//! should do. One event has one variant, whether a broker has reported it or the client has remembered it.

use std::{io, sync::Arc, time::Duration};

use thiserror::Error;

use crate::{
    core::SubscriptionFailure,
    network::{connection_error::BrokerConnectionError, tls::TlsError},
    protocol::{AclRule, BrokerId, Offset, QuotaKind, Rejection, Sequence},
};

/// The reason why the client could not connect.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The certificates or the key cannot be loaded.
    #[error("cannot set up TLS")]
    Tls(#[from] TlsError),
    /// The configuration lists no brokers.
    #[error("the configuration lists no brokers")]
    NoBroker,
    /// The request timeout is outside [`Config::REQUEST_TIMEOUT_RANGE`](crate::Config::REQUEST_TIMEOUT_RANGE).
    #[error("the request timeout must be between 1 ms and 10 min, but is {0:?}")]
    InvalidTimeout(Duration),
    /// No UDP socket could be opened.
    #[error("cannot open a UDP socket")]
    Socket(#[source] io::Error),
    /// Every broker rejected this client. Retries will fail until a file, an address or a certificate changes.
    #[error(transparent)]
    Rejected(Arc<BrokerConnectionError>),
    /// Nothing listened at any of the addresses for
    /// [`Config::unreachable_timeout`](crate::Config::unreachable_timeout).
    #[error("no broker is listening: is the cluster running? Tried {tried}")]
    NotListening {
        /// A description of the brokers that the client tried to connect to.
        tried: String,
        /// The error at one of the addresses.
        source: Arc<BrokerConnectionError>,
    },
    /// No broker accepted this client within the request timeout.
    #[error("could not connect to any broker within {seconds:.1} s; tried {tried}")]
    Unreachable {
        /// How long the client tried, in seconds.
        seconds: f64,
        /// A description of the brokers that the client tried to connect to.
        tried: String,
        /// The most serious of the connection errors.
        source: Option<Arc<BrokerConnectionError>>,
    },
}

/// The reason why a producer could not be opened.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum OpenProducerError {
    /// The requested first sequence number is after the producer's next one.
    #[error(
        "the producer cannot start at sequence number {from}, which would leave a gap: its next sequence number is \
         {next}"
    )]
    Gap {
        /// The requested first sequence number.
        from: Sequence,
        /// The producer's next sequence number.
        next: Sequence,
    },
    /// Another client has opened the name at the same time, or an election or a lock protects the name.
    #[error("the producer cannot be opened, because its name belongs to another writer")]
    Fenced(#[source] Rejection),
    /// A broker rejected the request for another reason.
    #[error("the broker rejected the request to open the producer")]
    Rejected(#[source] Rejection),
    /// The request timed out. The producer wrote nothing, but the previous writer may be fenced.
    #[error("timed out while opening the producer{}", last_error_suffix(.last.as_ref()))]
    TimedOut {
        /// The last rejection from a broker, if any.
        last: Option<Rejection>,
        /// The last connection error.
        source: Option<Arc<BrokerConnectionError>>,
    },
    /// The client was closed.
    #[error("the client was closed")]
    Closed,
}

impl OpenProducerError {
    pub(crate) fn from_rejection(rejection: Rejection) -> Self {
        if rejection.is_producer_fenced() { Self::Fenced(rejection) } else { Self::Rejected(rejection) }
    }

    /// Returns the brokers' rejection, if the request was rejected.
    #[must_use]
    pub fn rejection(&self) -> Option<&Rejection> {
        match self {
            Self::Fenced(rejection) | Self::Rejected(rejection) => Some(rejection),
            _ => None,
        }
    }
}

/// The reason why a batch was not written, or why its outcome is unknown.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum AppendError {
    /// The record does not fit in any batch. Nothing was sent.
    #[error("the record cannot be sent, because it does not fit in any batch")]
    Record(#[source] Rejection),
    /// The batch has no records. Nothing was sent.
    #[error("the batch has no records")]
    Empty,
    /// The records of [`Producer::append_batch`](crate::Producer::append_batch) do not fit in one batch. Nothing was
    /// sent.
    #[error(
        "nothing was sent: only the first {fitting} records fit in one batch, which holds at most 65,536 records and \
         1,088 KiB. Split the batch, or pass the records to `send`"
    )]
    BatchTooLarge {
        /// Number of records that fit.
        fitting: usize,
    },
    /// The records of [`Producer::append_batch`](crate::Producer::append_batch) have different topics. Nothing was
    /// sent.
    #[error(
        "nothing was sent: a batch has one topic, but the record at index {index} has another than the first. Append \
         one batch for each topic, or use a transaction"
    )]
    MixedTopics {
        /// The index of the first record with another topic.
        index: usize,
    },
    /// The producer's previous [`OpenTransaction`](crate::OpenTransaction) has not ended within the request timeout.
    #[error("the producer already has an open transaction: commit or abort it, or use another producer")]
    TransactionInProgress,
    /// A call of [`OpenTransaction::append`](crate::OpenTransaction::append) was cancelled, so the transaction may lack
    /// records. It cannot be committed.
    #[error("nothing was written: an append to the transaction was cancelled. Begin a new transaction")]
    TransactionInterrupted,
    /// The producer was opened with `keep_sequence` or `from_sequence`, so it cannot begin a transaction.
    #[error(
        "a producer with `keep_sequence` or `from_sequence` cannot begin a transaction, because an abort would skip \
         sequence numbers: use another producer"
    )]
    ExternalSequence,
    /// The producer has lost its name: another client has opened it, or the lock that protects it has ended.
    /// The batch is not written, and all later writes get this error too. An earlier batch that may be written gets
    /// [`AppendError::Unknown`] instead.
    #[error("the data was not written, because the writer is fenced")]
    Fenced(#[source] Rejection),
    /// The producer cannot write any more, because it may not abort the sequence numbers of an earlier batch that
    /// failed: see [`Producer`](crate::Producer#failures). The batch is not written.
    #[error("an earlier batch failed or has an unknown outcome; open the producer again")]
    Broken,
    /// A broker rejected the batch for another reason. It is not written, and never will be.
    #[error("the data was not written{}", fencing_suffix(.0))]
    Rejected(#[source] Rejection),
    /// The append timed out. The batch is definitely not written, and never will be.
    #[error("the data was not written: the request timed out{}", last_error_suffix(.last.as_ref()))]
    TimedOut {
        /// The last rejection of this batch, if any.
        last: Option<Rejection>,
        /// The last connection error.
        source: Option<Arc<BrokerConnectionError>>,
    },
    /// The batch was committed so long ago that the brokers no longer have its offsets and digest, so they could not
    /// compare its content. They did not write it again.
    #[error(
        "sequence numbers {first} to {last} are already committed, and too old for the brokers to compare their content"
    )]
    AlreadyCommitted {
        /// The first sequence number of the batch, or of a part of it.
        first: Sequence,
        /// The last sequence number (inclusive).
        last: Sequence,
    },
    /// Some records of the batch are written. The others are not, or their outcome is unknown. This can happen only to
    /// a batch that repeats sequence numbers from before its producer was opened.
    #[error(
        "the batch is partly written: sequence numbers {first} to {last} are not written, or their outcome is unknown"
    )]
    PartlyWritten {
        /// The first sequence number that is not known to be written.
        first: Sequence,
        /// The last consecutive sequence number with the same outcome.
        last: Sequence,
        /// The error for these sequence numbers.
        source: Box<AppendError>,
    },
    /// The batch may be written, now or later. To find out, reopen the producer, which fences all in-flight attempts.
    /// If the batch's sequence numbers are not below the new `next` sequence number, it is not written. Otherwise
    /// [`Producers::resolve`](crate::Producers::resolve) reports for each whether it was committed or aborted, and by
    /// which epoch, as long as the brokers keep that information.
    #[error("the outcome is unknown: the batch may have been written{}", last_error_suffix(.last.as_ref()))]
    Unknown {
        /// The last rejection of this batch, if any.
        last: Option<Rejection>,
        /// The last connection error.
        source: Option<Arc<BrokerConnectionError>>,
    },
    /// The client was already closed. Nothing was sent.
    #[error("nothing was sent: the client is closed")]
    AlreadyClosed,
    /// The client was closed before the outcome was known. The batch may be written.
    #[error("the client was closed before the outcome was known: the batch may have been written")]
    Closed,
}

impl AppendError {
    pub(crate) fn from_rejection(rejection: Rejection) -> Self {
        if rejection.is_producer_fenced() { Self::Fenced(rejection) } else { Self::Rejected(rejection) }
    }

    /// Returns the brokers' rejection, if the whole batch was rejected.
    #[must_use]
    pub fn rejection(&self) -> Option<&Rejection> {
        match self {
            Self::Fenced(rejection) | Self::Rejected(rejection) => Some(rejection),
            _ => None,
        }
    }
}

/// The reason why a call failed.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum CallError {
    /// A broker rejected the request.
    #[error("the request was rejected")]
    Rejected(#[source] Rejection),
    /// The request timed out, and changed nothing.
    #[error("the request timed out{}", last_error_suffix(.last.as_ref()))]
    TimedOut {
        /// The last rejection of this call, if any.
        last: Option<Rejection>,
        /// The last connection error.
        source: Option<Arc<BrokerConnectionError>>,
    },
    /// The outcome of a write is unknown: it may have been applied, or may still be. The call is safe to retry.
    #[error("the outcome is unknown: the request may have been applied{}", last_error_suffix(.last.as_ref()))]
    Unknown {
        /// The last rejection of this call, if any.
        last: Option<Rejection>,
        /// The last connection error.
        source: Option<Arc<BrokerConnectionError>>,
    },
    /// Every compare-and-set conflicted with another client's write until the timeout expired. See
    /// [`CasBackoff`](crate::CasBackoff).
    #[error(
        "nothing was written: concurrent writes to the same keys caused conflicts until the request timed out"
    )]
    Contended,
    /// The client cannot open another watch.
    #[error(transparent)]
    TooManySubscriptions(#[from] TooManySubscriptions),
    /// The cluster has no such broker.
    #[error("the cluster has no broker {broker}")]
    NoSuchBroker {
        /// The requested broker.
        broker: BrokerId,
    },
    /// The client was closed.
    #[error("the client was closed")]
    Closed,
}

impl CallError {
    /// Returns whether the call timed out because the cluster was unavailable.
    #[must_use]
    #[doc(hidden)]
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::TimedOut { last, .. } | Self::Unknown { last, .. } if is_outage(last.as_ref()))
    }
}

/// Names a fence on a topic, on keys or on the log as the cause, for programs that print an error without its sources.
fn fencing_suffix(cause: &Rejection) -> &'static str {
    match cause {
        Rejection::FencingTokenRequired { .. } => ", because the writer is fenced",
        _ => "",
    }
}

/// Formats the last rejection as the suffix of an error message.
fn last_error_suffix(last: Option<&Rejection>) -> String {
    last.map_or_else(String::new, |last| format!("; last broker error: {last}"))
}

/// Returns whether a timeout with this last rejection counts as a cluster outage. It does unless the client's lease
/// quota is exhausted: waiting does not solve that, so the application must see the error.
pub(crate) fn is_outage(last: Option<&Rejection>) -> bool {
    let Some(Rejection::QuotaExceeded { limit, .. }) = last else { return true };
    !matches!(limit.parse(), Ok(AclRule::Limit(QuotaKind::Leases, _)))
}

/// The client already has as many watches and tails open as [`Config::subscriptions`](crate::Config::subscriptions)
/// allows. The open ones continue. Each lock that the client holds or waits for uses one watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "this client has reached its limit of {limit} open watches and tails: close some, or use a second client"
)]
#[non_exhaustive]
pub struct TooManySubscriptions {
    /// Maximum number of open watches and tails.
    pub limit: usize,
}

/// The reason why a tail ended.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum TailError {
    /// A broker rejected the subscription permanently, or no broker can deliver the next records.
    #[error("the subscription failed")]
    Failed(#[from] SubscriptionFailure),
    /// The client cannot open another tail.
    #[error(transparent)]
    TooManySubscriptions(#[from] TooManySubscriptions),
    /// The client was closed.
    #[error("the client was closed")]
    Closed,
}

impl TailError {
    /// Returns whether the tail ended because records that it may not have read were removed.
    #[must_use]
    pub fn is_trimmed(&self) -> bool {
        let Self::Failed(SubscriptionFailure::Rejected(Rejection::Topic { reason, .. })) = self else {
            return self.trimmed_before().is_some();
        };
        *reason == crate::protocol::TopicError::Trimmed
    }

    /// Returns the first offset of the topic or the log, if the tail ended because it was before that offset. A reader
    /// of several topics can also miss later records: see [`TailError::is_trimmed`].
    #[must_use]
    pub fn trimmed_before(&self) -> Option<Offset> {
        match self {
            Self::Failed(SubscriptionFailure::Rejected(Rejection::OffsetOutOfRange {
                requested,
                first,
                ..
            })) => (requested < first).then_some(*first),
            _ => None,
        }
    }
}
