//! What handles say to the driver: commands, and that they are gone. And what it hands to those that follow something.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::Instant,
};

use crate::{
    core::{Placed, ProducerKey, ProducerOptions, SubscriptionKey, Transaction, Whom},
    error::{AppendError, CallError, OpenError, TailError},
    protocol::{
        self, Changes, Filter, Member, Offset, ProducerId, Refusal, Request, Response, Scope, Token, Watch,
    },
    records::{
        callers::Caller,
        pipeline::{Content, Limits},
        receipt::Lost,
    },
};

pub(crate) type Reply<T> = oneshot::Sender<T>;

/// Maximum number of deliveries that wait for the caller or are on their way to it. Count.
pub(crate) const DELIVERIES_MAX: usize = 8;

/// What the driver hands to a tail.
#[derive(Debug)]
pub(crate) struct Delivered {
    pub(crate) batches: Vec<Placed>,
    pub(crate) names: Vec<(ProducerId, String)>,
    /// Everything before this offset is delivered or left out.
    pub(crate) next: Offset,
    pub(crate) end: Offset,
    /// Released when the caller takes the delivery. Only then does the client read more from the broker.
    pub(crate) place: Option<OwnedSemaphorePermit>,
}

/// What the driver hands to a watcher.
#[derive(Debug)]
pub(crate) struct Told {
    pub(crate) changes: Changes,
    /// Released when the caller takes the changes.
    pub(crate) place: Option<OwnedSemaphorePermit>,
}

/// Who gets what a subscription brings.
#[derive(Debug)]
pub(crate) enum Follower {
    Log(mpsc::UnboundedSender<Result<Delivered, TailError>>),
    Keys(mpsc::UnboundedSender<Result<Told, TailError>>),
}

/// Under what a producer writes.
#[derive(Debug)]
pub(crate) enum Identity {
    /// A durable name.
    Name(String),
    /// A session that lives this long without being kept alive.
    Session(Duration),
}

/// What a handle wants.
#[derive(Debug)]
pub(crate) enum Command {
    Open {
        identity: Identity,
        style: ProducerOptions,
        deadline: Instant,
        limits: Limits,
        reply: Reply<Opened>,
    },
    Write {
        producer: ProducerKey,
        content: Content,
        deadline: Instant,
        caller: Caller,
    },
    /// A transaction without a producer.
    Once {
        transaction: Transaction,
        deadline: Instant,
        reply: Reply<Result<Response, CallError>>,
    },
    /// Asks what was lost since the last time.
    Lost {
        producer: ProducerKey,
        reply: Reply<Vec<Lost>>,
    },
    Flush {
        producer: ProducerKey,
        reply: Reply<Result<(), AppendError>>,
    },
    /// Asks for something.
    Call {
        request: Request,
        whom: Whom,
        /// Sent with it besides those of the client.
        tokens: Vec<Token>,
        deadline: Instant,
        reply: Reply<Result<Response, CallError>>,
    },
    Tail {
        from: Offset,
        filter: Filter,
        places: Arc<Semaphore>,
        follower: Follower,
        reply: Reply<SubscriptionKey>,
    },
    Watch {
        watch: Watch,
        places: Arc<Semaphore>,
        follower: Follower,
        reply: Reply<SubscriptionKey>,
    },
    /// Sends a fencing token with later writes to these scopes. With no scopes, sends it with all later writes.
    Carry {
        token: Token,
        scopes: Vec<Scope>,
        reply: Reply<Result<(), Refusal>>,
    },
    /// Asks which fencing tokens may belong to a scope.
    Carried {
        scope: Scope,
        reply: Reply<Vec<Token>>,
    },
    Brokers(Reply<Vec<Member>>),
    Close(Reply<()>),
}

pub(crate) type Opened = Result<(ProducerKey, protocol::Producer), OpenError>;

/// A handle that is gone.
#[derive(Debug)]
pub(crate) enum Released {
    Producer(ProducerKey),
    Tail(SubscriptionKey),
    /// It is not sent any more.
    Token(Token),
}
