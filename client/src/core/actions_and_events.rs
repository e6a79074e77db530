//! The outputs of the client core: I/O for the driver, and events for the application.

use thiserror::Error;

use crate::protocol::{
    Acks, AppendResponse, BrokerId, Offset, ProducerId, ProducerInfo, Rejection, Request, RequestId,
    RequestMetadata, Response, Sequence, TransactionResult, WatchBatch, batch::Batch,
};

/// Whether a producer's sequence numbers have a meaning outside the log, which decides whether they may be aborted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SequenceMode {
    /// The sequence numbers have no external meaning. The library aborts those of a failed batch, so the failure is
    /// definite and the producer can continue.
    #[default]
    Internal,
    /// The sequence numbers have an external meaning, such as line numbers of a file. The library never aborts them.
    /// After a timeout the outcome is unknown, and the next client that opens the producer can resolve it.
    External,
}

/// The settings of a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerOptions {
    /// The first sequence number to write, or `None` for the producer's next one.
    pub first_sequence: Option<Sequence>,
    /// Whether the sequence numbers have a meaning outside the log.
    pub sequence_mode: SequenceMode,
    /// With [`Acks::Leader`], the core also emits [`ClientCoreEvent::Accepted`].
    pub acks: Acks,
    /// Limits the batches and transactions in flight. Further ones are queued in the producer.
    pub window: super::SendWindow,
}

impl Default for ProducerOptions {
    fn default() -> Self {
        Self {
            first_sequence: None,
            sequence_mode: SequenceMode::Internal,
            acks: Acks::Quorum,
            window: super::SendWindow::Adaptive,
        }
    }
}

/// Identifies a producer within one client core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LocalProducerId(pub(super) u64);

/// Identifies a subscription within one client core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LocalSubscriptionId(pub(super) u64);

/// Identifies a call within one client core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub(super) u64);

/// An I/O action that the driver must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IoAction {
    /// Connect and exchange hellos. Then call `handle_connected`, or `handle_disconnected` on failure.
    Connect {
        /// The broker that is expected at the address.
        broker: BrokerId,
        /// The address: `host:port`.
        address: String,
    },
    /// Close the connection, or cancel the connection attempt. The core has already dropped its state.
    Disconnect {
        /// The broker to disconnect from.
        broker: BrokerId,
    },
    /// Send a request. Requests must be sent in the order in which `poll_transmit` returns them.
    Request {
        /// The broker to send the request to. It is already connected.
        broker: BrokerId,
        /// The request id, which the response echoes.
        id: RequestId,
        /// The request metadata.
        context: RequestMetadata,
        /// The request to send.
        request: Request,
    },
    /// Open a stream for a subscription.
    Subscribe {
        /// The broker on which to open the stream. It is already connected.
        broker: BrokerId,
        /// The request id, which every frame on the stream echoes.
        id: RequestId,
        /// The request metadata.
        context: RequestMetadata,
        /// A subscribe or watch request.
        request: Request,
    },
    /// Close a subscription's stream.
    Unsubscribe {
        /// The broker that serves the stream.
        broker: BrokerId,
        /// The id of the request that opened the stream.
        id: RequestId,
    },
}

/// The outcome of a batch or a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchOutcome {
    /// The batch is committed: a quorum has it on stable storage.
    Written(AppendResponse),
    /// The transaction is committed.
    TxnCommitted(TransactionResult),
    /// The batch was committed so long ago that the brokers no longer have its digest, and could not compare its
    /// content.
    AlreadyCommitted,
    /// The batch is not written and never will be. After [`Rejection::SequenceReused`], sequence numbers from before
    /// the producer was opened may still hold parts of it.
    Failed(NotAppliedError),
    /// The batch may be written, now or later. To find out, reopen the producer: sequence numbers from its `next` on
    /// are not written, and `resolve` returns the outcome of earlier ones. For an anonymous producer, the outcome stays
    /// unknown.
    Unknown {
        /// The last rejection of the batch, if any.
        last: Option<Rejection>,
    },
}

/// An event that the client core reports to the application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientCoreEvent {
    /// The handshake with a broker succeeded.
    Connected {
        /// The broker that is now connected.
        broker: BrokerId,
    },
    /// A broker's hello is incompatible with this client, so the connection is closed.
    HandshakeFailed {
        /// The broker whose hello is incompatible.
        broker: BrokerId,
        /// Why the broker is incompatible with this client.
        reason: Rejection,
    },
    /// A producer was opened.
    Opened {
        /// The producer that was opened.
        producer: LocalProducerId,
        /// The producer's state on the brokers.
        state: ProducerInfo,
    },
    /// A producer could not be opened.
    OpenFailed {
        /// The producer. Its id is no longer valid.
        producer: LocalProducerId,
        /// Why the producer could not be opened.
        reason: OpenProducerFailure,
    },
    /// The leader has a batch on stable storage. Only producers with [`Acks::Leader`] get this event.
    Accepted {
        /// The producer that sent the batch.
        producer: LocalProducerId,
        /// The first sequence number of the batch.
        first: Sequence,
        /// The provisional offsets of the batch. They hold if the leader does not change.
        response: AppendResponse,
    },
    /// The final outcome of a batch, a part of a batch, or a transaction.
    WriteFinished {
        /// The producer that sent the write.
        producer: LocalProducerId,
        /// The first sequence number.
        first: Sequence,
        /// Number of sequence numbers: one per record, plus one for a transaction.
        count: u32,
        /// The outcome of the write.
        outcome: BatchOutcome,
    },
    /// A call got a successful response.
    CallSucceeded {
        /// The call that succeeded.
        call: CallId,
        /// The broker's response.
        response: Response,
    },
    /// The outcome of a write call is unknown: it may be applied, now or later. The call is safe to retry.
    CallUnknown {
        /// The call whose outcome is unknown.
        call: CallId,
        /// The last rejection of the call, if any.
        last: Option<Rejection>,
    },
    /// A call timed out or was rejected, and changed nothing.
    CallFailed {
        /// The call that failed.
        call: CallId,
        /// Why the call failed.
        reason: NotAppliedError,
    },
    /// The next records of a subscription.
    Records {
        /// The subscription that the records belong to.
        subscription: LocalSubscriptionId,
        /// The batches in offset order, without gaps or duplicates since the previous event.
        batches: Vec<DeliveredBatch>,
        /// The id and name of each producer that this subscription has not reported before.
        names: Vec<(ProducerId, String)>,
        /// All records before this offset were delivered or filtered out.
        next: Offset,
        /// End offset of the log as the broker knew it.
        end: Offset,
    },
    /// The next changes of a watch.
    Changes {
        /// The watch that the changes belong to.
        subscription: LocalSubscriptionId,
        /// The changes in revision order, without gaps or duplicates since the previous event.
        changes: WatchBatch,
    },
    /// A subscription has failed permanently.
    SubscriptionEnded {
        /// The subscription that failed.
        subscription: LocalSubscriptionId,
        /// Why the subscription failed.
        reason: SubscriptionFailure,
    },
}

/// A batch that a subscription delivers. Its checksum is verified, and its records are decompressed and valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveredBatch {
    /// Offset of the batch's first record: its topic offset if the subscription reads a topic.
    pub first_offset: Offset,
    /// The position of the batch in the log and in its topic.
    pub position: crate::protocol::BatchPosition,
    /// Number of records at the start of the batch that precede the requested offset.
    pub records_to_skip: u32,
    /// The validated, uncompressed batch.
    pub batch: Batch,
}

/// The reason why a request definitely was not applied, and never will be.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum NotAppliedError {
    /// A broker rejected the request.
    #[error("the request was rejected by the broker")]
    Rejected(#[source] Rejection),
    /// The request timed out, and none of its attempts can still be applied.
    #[error(
        "the request timed out{}",
        .last.as_ref().map_or(String::new(), |last| format!("; last broker error: {last}"))
    )]
    TimedOut {
        /// The last rejection of the request, if any.
        last: Option<Rejection>,
    },
    /// The cluster has no such broker.
    #[error("the cluster has no broker {broker}")]
    NoSuchBroker {
        /// The requested broker.
        broker: BrokerId,
    },
    /// An earlier batch failed, which leaves a gap before this batch's sequence numbers.
    #[error("an earlier batch of this producer failed; open the producer again")]
    EarlierBatchFailed,
}

/// The reason why a subscription has failed permanently.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum SubscriptionFailure {
    /// A broker rejected the subscription.
    #[error("the broker rejected the subscription")]
    Rejected(#[source] Rejection),
    /// A batch in the log could not be decoded in two attempts over two connections. All earlier records were
    /// delivered.
    #[error(
        "the batch at offset {offset} cannot be decoded, even after a retry over another connection to broker \
         {broker}. All earlier records were delivered. {}", undecodable_batch_advice(.found)
    )]
    Unreadable {
        /// The offset of the batch's first record, or the expected offset if that cannot be decoded either.
        offset: Offset,
        /// The broker that served the second attempt.
        broker: BrokerId,
        /// The decoding error.
        #[source]
        found: Rejection,
    },
    /// A broker delivered records at the wrong offset in two attempts over two connections.
    #[error(
        "expected records from offset {expected}, but broker {broker} delivered offset {found}, even after a \
         retry over another connection. This is a bug in the broker: please report it with the broker's version"
    )]
    UnexpectedOffset {
        /// The expected offset.
        expected: Offset,
        /// The broker that served the second attempt.
        broker: BrokerId,
        /// The offset that was delivered.
        found: Offset,
    },
}

/// Returns advice for a batch that cannot be decoded.
fn undecodable_batch_advice(found: &Rejection) -> &'static str {
    match found {
        Rejection::Unsupported { .. } => {
            "It was written by a newer version of sequor: read it with that version"
        }
        _ => {
            "It is corrupt on disk: stop this broker, check its data directory with `sequor wal verify`, and \
             compare it with those of the other brokers"
        }
    }
}

/// The reason why a producer could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum OpenProducerFailure {
    /// The requested first sequence number is after the producer's next one, which would leave a gap.
    #[error(
        "the producer cannot start at sequence number {from}, which would leave a gap: its next sequence \
         number is {next}"
    )]
    Gap {
        /// The requested first sequence number.
        from: Sequence,
        /// The producer's next sequence number.
        next: Sequence,
    },
    /// A broker rejected the request. After [`Rejection::Fenced`], an earlier attempt of this client may have held the
    /// name briefly, but wrote nothing.
    #[error("the broker rejected the request to open the producer")]
    Rejected(#[source] Rejection),
    /// The request timed out. An in-flight attempt may still open the producer, but it writes nothing, and the next
    /// open fences it.
    #[error(
        "timed out while opening the producer{}",
        .last.as_ref().map_or(String::new(), |last| format!("; last broker error: {last}"))
    )]
    TimedOut {
        /// The last rejection of the request, if any.
        last: Option<Rejection>,
    },
}

/// The reason why a producer did not accept a batch. The batch was never sent.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum EnqueueError {
    /// The producer is not open yet, or is closed.
    #[error("the producer is not open")]
    NotOpen,
    /// The batch has no records.
    #[error("the batch has no records")]
    Empty,
    /// An earlier request got this rejection, which holds for all later ones: the producer is fenced or retired, or its
    /// session has ended.
    #[error("the producer cannot write any more")]
    Ended(#[source] Rejection),
    /// An earlier batch failed or has an unknown outcome, so no later batch can be written. Reopen the producer.
    #[error("an earlier batch failed or has an unknown outcome; open the producer again")]
    Broken,
}
