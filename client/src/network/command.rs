//! What handles say to the driver: commands, and that they are gone.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::Instant,
};

use crate::{
    core::{ProducerKey, ProducerOptions, SubscriptionKey, Transaction, Whom},
    error::{AppendError, CallError, OpenError, TailError},
    keys::watch::Told,
    protocol::{
        self, Filter, Member, Offset, Request, Response, Token, Watch,
        batch::{BatchBuilder, Record},
    },
    records::{callers::Caller, pipeline::Limits, producer::Lost, tail::Delivered},
};

pub(crate) type Reply<T> = oneshot::Sender<T>;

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
    Record {
        producer: ProducerKey,
        record: Record,
        deadline: Instant,
        caller: Caller,
    },
    Batch {
        producer: ProducerKey,
        batch: BatchBuilder,
        deadline: Instant,
        caller: Caller,
    },
    Transaction {
        producer: ProducerKey,
        transaction: Transaction,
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
    /// Sends a token with everything from now on.
    Carry {
        token: Token,
        reply: Reply<()>,
    },
    /// Asks which tokens are sent.
    Carried(Reply<Vec<Token>>),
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
