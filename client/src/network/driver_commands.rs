//! The messages between the client's handles and its driver: commands, drop notifications and subscription deliveries.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use crate::{
    core::{
        DeliveredBatch, LocalProducerId, LocalSubscriptionId, ProducerOptions, TargetBroker, Transaction,
    },
    error::{AppendError, CallError, OpenProducerError, TailError},
    network::read_ahead::DeliveryPermit,
    protocol::{
        self, FenceScope, Member, Offset, ProducerId, RecordFilter, Rejection, Request, Response, Token,
        WatchBatch, WatchQuery,
    },
    records::{
        ack_waiters::WriteWaiter,
        append_result::LostRecordRange,
        record_accumulator::{BatchLimits, SharedProducerState, WriteSubmission},
    },
};

pub(crate) type ReplySender<T> = oneshot::Sender<T>;

/// The batches that the driver passes to a tail.
#[derive(Debug)]
pub(crate) struct TailDelivery {
    pub(crate) batches: Vec<DeliveredBatch>,
    pub(crate) producer_names: Vec<(ProducerId, String)>,
    /// All records before this offset were delivered or filtered out.
    pub(crate) next_offset: Offset,
    pub(crate) end_offset: Offset,
    /// A flow-control permit, released when the application consumes this delivery. Only then does the client read more
    /// from the broker.
    pub(crate) backpressure_permit: Option<DeliveryPermit>,
}

/// The changes that the driver passes to a watcher.
#[derive(Debug)]
pub(crate) struct WatchDelivery {
    pub(crate) changes: WatchBatch,
    /// A flow-control permit, released when the application consumes these changes.
    pub(crate) backpressure_permit: Option<DeliveryPermit>,
}

/// The channel to the tail or watcher that consumes a subscription.
#[derive(Debug)]
pub(crate) enum SubscriptionSink {
    Log(mpsc::UnboundedSender<Result<TailDelivery, TailError>>),
    Keys(mpsc::UnboundedSender<Result<WatchDelivery, TailError>>),
}

/// The identity under which a producer writes.
#[derive(Debug)]
pub(crate) enum ProducerIdentity {
    /// A named producer, which persists across restarts.
    Name(String),
    /// An anonymous session with this TTL.
    Session(Duration),
}

/// A command from a handle to the driver.
#[derive(Debug)]
pub(crate) enum DriverCommand {
    Open {
        identity: ProducerIdentity,
        options: ProducerOptions,
        deadline: Instant,
        limits: BatchLimits,
        reply: ReplySender<OpenProducerResult>,
    },
    Write {
        producer: LocalProducerId,
        content: WriteSubmission,
        deadline: Instant,
        caller: WriteWaiter,
    },
    /// Sends a transaction with an idempotency key instead of a producer.
    IdempotentTxn {
        transaction: Transaction,
        deadline: Instant,
        reply: ReplySender<Result<Response, CallError>>,
    },
    /// Returns and clears the list of records that were lost since the previous `TakeLost`.
    TakeLost {
        producer: LocalProducerId,
        reply: ReplySender<Vec<LostRecordRange>>,
    },
    Flush {
        producer: LocalProducerId,
        reply: ReplySender<Result<(), AppendError>>,
    },
    /// Sends a request and returns its response.
    Call {
        request: Request,
        target: TargetBroker,
        /// Fencing tokens to send in addition to those of the client.
        tokens: Vec<Token>,
        deadline: Instant,
        reply: ReplySender<Result<Response, CallError>>,
    },
    Tail {
        from: Offset,
        filter: RecordFilter,
        sink: SubscriptionSink,
        reply: ReplySender<LocalSubscriptionId>,
    },
    /// A filtered tail waits for this offset.
    AwaitOffset {
        tail: LocalSubscriptionId,
        offset: Offset,
    },
    Watch {
        watch: WatchQuery,
        sink: SubscriptionSink,
        reply: ReplySender<LocalSubscriptionId>,
    },
    /// Sends a fencing token with later writes to these scopes. With no scopes, sends it with all later writes.
    AddToken {
        token: Token,
        scopes: Vec<FenceScope>,
        reply: ReplySender<Result<(), Rejection>>,
    },
    /// Returns the fencing tokens that may belong to a scope.
    GetTokens {
        scope: FenceScope,
        reply: ReplySender<Vec<Token>>,
    },
    Brokers(ReplySender<Vec<Member>>),
    /// Closes all producers, and waits for the outcomes of their writes. Returns the first failure that the application
    /// has not received.
    CloseProducers(ReplySender<Result<(), AppendError>>),
    Close(ReplySender<()>),
}

/// The driver's reply to [`DriverCommand::Open`].
#[derive(Debug)]
pub(crate) struct OpenedProducer {
    pub(crate) local_id: LocalProducerId,
    pub(crate) state: protocol::ProducerInfo,
    pub(crate) shared: Arc<SharedProducerState>,
}

pub(crate) type OpenProducerResult = Result<OpenedProducer, OpenProducerError>;

/// Notifies the driver that a handle was dropped.
#[derive(Debug)]
pub(crate) enum DroppedHandle {
    Producer(LocalProducerId),
    Tail(LocalSubscriptionId),
    /// Stop sending this fencing token with writes.
    Token(Token),
}
