//! The errors of the library: one closed list for each operation.
//!
//! `outcome.rs` says for each whether the operation was done.

use std::{io, sync::Arc};

use thiserror::Error;

use crate::{
    core::{Failure, OpenFailure, SubscriptionFailure},
    network::{tls::TlsError, trouble::LinkError},
    protocol::{BrokerId, Epoch, Offset, Quota, Refusal, Rule, Sequence},
};

/// Why the client could not connect.
#[derive(Debug, Error)]
pub enum ConnectError {
    /// Certificates or key cannot be used.
    #[error("cannot set up TLS")]
    Tls(#[from] TlsError),
    /// The configuration names no broker.
    #[error("the configuration names no broker")]
    NoBroker,
    /// The system provides no UDP socket.
    #[error("cannot open a UDP socket")]
    Socket(#[source] io::Error),
    /// Every broker refused this client, and will refuse it until somebody changes a file, an address or a certificate.
    #[error(transparent)]
    Refused(Arc<LinkError>),
    /// Nothing listened at any of the addresses for [`Config::absence`](crate::Config::absence).
    #[error("no broker is there: is the cluster running? Tried {tried}")]
    NobodyThere {
        /// The brokers that were tried.
        tried: String,
        /// The error at one of the addresses.
        source: Arc<LinkError>,
    },
    /// No broker accepted this client before the deadline.
    #[error("no broker let this client in within {seconds:.1} s; tried {tried}")]
    Unreachable {
        /// How long the client tried, in seconds.
        seconds: f64,
        /// The brokers that were tried.
        tried: String,
        /// The most serious error.
        source: Option<Arc<LinkError>>,
    },
}

/// Why a producer could not be opened.
#[derive(Clone, Debug, Error)]
pub enum OpenError {
    /// The brokers did not give the name to this producer. Nothing was written under it.
    #[error(transparent)]
    Failed(OpenFailure),
    /// The deadline passed. Nothing was written under the name, though its earlier holder may be fenced.
    #[error("the deadline passed before the producer was open{}", said(.last.as_ref()))]
    Unanswered {
        /// The last refusal of a broker for it.
        last: Option<Refusal>,
        /// The last connection error.
        source: Option<Arc<LinkError>>,
    },
    /// The client was closed.
    #[error("the client was closed")]
    Closed,
}

/// Why a batch was not written, or why its outcome is unknown.
#[derive(Clone, Debug, Error)]
pub enum AppendError {
    /// The record does not fit into any batch. Nothing was sent.
    #[error("the record cannot be sent")]
    Record(#[source] Refusal),
    /// The batch holds no record. Nothing was sent.
    #[error("the batch holds no record")]
    Empty,
    /// The producer cannot write any more, because a newer epoch holds its name. Nothing was sent.
    #[error("the producer is fenced by epoch {by}: somebody else opened its name")]
    Fenced {
        /// The newer epoch.
        by: Epoch,
    },
    /// The producer cannot write any more, because an earlier batch failed or its outcome is unknown. Nothing was sent.
    #[error("an earlier batch failed or is unknown; open the producer again")]
    Broken,
    /// The batch is definitely not written, and never will be.
    #[error("not written")]
    Failed(#[source] Failure),
    /// The deadline passed. The batch is definitely not written, and never will be.
    #[error("not written: the deadline passed{}", said(.last.as_ref()))]
    Unanswered {
        /// The last refusal of a broker for this batch.
        last: Option<Refusal>,
        /// The last connection error.
        source: Option<Arc<LinkError>>,
    },
    /// The batch was written so long ago that the brokers have forgotten its offsets and its digest. So they could not
    /// compare its content. They did not write it again.
    #[error("sequences {first} to {last} were written before, longer ago than the brokers remember")]
    AlreadyCommitted {
        /// First sequence of the batch, or of a part of it.
        first: Sequence,
        /// Last sequence.
        last: Sequence,
    },
    /// Some records of the batch are written. Others are not, or their outcome is unknown. This can happen only to a
    /// batch that repeats sequences from before its producer was opened.
    #[error(
        "sequences {first} to {last} of the batch are not, or not known to be, written; others of it are"
    )]
    PartlyWritten {
        /// The first sequence that is not known to be written.
        first: Sequence,
        /// The last of the consecutive sequences with the same outcome.
        last: Sequence,
        /// Their outcome.
        source: Box<AppendError>,
    },
    /// The batch may be written, now or later. Open the producer again: after that, no copy of the batch can be
    /// written. Then compare its sequences with the new `next` sequence. If they are not below it, the batch is not
    /// written. If they are, [`Client::resolve`](crate::Client::resolve) tells for each whether it was written or
    /// sealed, and by which epoch, as long as the brokers remember it.
    #[error("it is not known whether the batch is written{}", said(.last.as_ref()))]
    Unknown {
        /// The last refusal of a broker for this batch.
        last: Option<Refusal>,
        /// The last connection error.
        source: Option<Arc<LinkError>>,
    },
    /// The client was closed before the outcome was known. The batch may be written.
    #[error("the client was closed before it was known whether the batch is written")]
    Closed,
}

/// Why a call failed.
#[derive(Clone, Debug, Error)]
pub enum CallError {
    /// A broker refused it.
    #[error("the request was rejected")]
    Refused(#[source] Refusal),
    /// The deadline passed.
    #[error("no answer within the deadline{}", said(.last.as_ref()))]
    Unanswered {
        /// The last refusal of a broker for this call.
        last: Option<Refusal>,
        /// The last connection error.
        source: Option<Arc<LinkError>>,
    },
    /// The call changes something, and its outcome is unknown: the change may have happened, or may still happen. You
    /// can repeat the call.
    #[error("it is not known whether this was done{}", said(.last.as_ref()))]
    Unknown {
        /// The last refusal of a broker for this call.
        last: Option<Refusal>,
        /// The last connection error.
        source: Option<Arc<LinkError>>,
    },
    /// Other clients won each compare-and-set until the deadline had passed: see [`Contention`](crate::Contention).
    #[error(
        "nothing was written: other clients changed the same keys first, again and again until the deadline"
    )]
    Contended,
    /// The client cannot open another watch.
    #[error(transparent)]
    TooManySubscriptions(#[from] TooManySubscriptions),
    /// The cluster has no such broker.
    #[error("the cluster has no broker {broker}")]
    NoSuchBroker {
        /// The broker that was asked for.
        broker: BrokerId,
    },
    /// The client was closed.
    #[error("the client was closed")]
    Closed,
}

impl CallError {
    /// Whether the cluster has not answered in time.
    #[must_use]
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Unanswered { last, .. } | Self::Unknown { last, .. } if is_outage(last.as_ref()))
    }
}

/// The end of the text of an error after which a broker may have said something.
fn said(last: Option<&Refusal>) -> String {
    last.map_or_else(String::new, |last| format!("; the broker said last: {last}"))
}

/// Whether a deadline has passed because of the cluster, if that is what a broker said last. A client that has as many
/// leases as it may has to hear of that: unlike with a limit of its rate, waiting does not help.
pub(crate) fn is_outage(last: Option<&Refusal>) -> bool {
    let Some(Refusal::AtLimit { limit, .. }) = last else { return true };
    !matches!(limit.parse(), Ok(Rule::Limit(Quota::Leases, _)))
}

/// The client already has as many watches and tails open as [`Config::subscriptions`](crate::Config::subscriptions)
/// allows. The open ones continue. Each lock that the client holds or waits for uses one watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "this client has reached its limit of {limit} open watches and tails: close some, or use a second client"
)]
pub struct TooManySubscriptions {
    /// Maximum number of open watches and tails.
    pub limit: usize,
}

/// Why a tail ended.
#[derive(Clone, Debug, Error)]
pub enum TailError {
    /// A broker refused the request for good, or no broker can deliver the next records.
    #[error("the subscription cannot go on")]
    Failed(#[from] SubscriptionFailure),
    /// The client cannot open another tail.
    #[error(transparent)]
    TooManySubscriptions(#[from] TooManySubscriptions),
    /// The client was closed.
    #[error("the client was closed")]
    Closed,
}

impl TailError {
    /// The first offset of the log, if the tail has ended because its next record was trimmed.
    #[must_use]
    pub fn trimmed_before(&self) -> Option<Offset> {
        match self {
            Self::Failed(SubscriptionFailure::Refused(Refusal::OffsetOutOfRange {
                asked, first, ..
            })) => (asked < first).then_some(*first),
            _ => None,
        }
    }
}
