//! What comes out of a session: work for the driver, and news for the caller.

use thiserror::Error;

use crate::protocol::{
    Acks, Appended, BrokerId, Changes, Context, Epoch, Offset, Producer, ProducerId, Refusal, Request,
    RequestId, Response, Sequence, Transacted, batch::Batch,
};

/// What the sequences of a producer mean to the program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Numbers {
    /// Nothing outside of the log. The library seals a batch that fails, so the failure is certain and the producer can
    /// continue.
    #[default]
    Own,
    /// Something outside of the log, such as the line of a file. The library never seals a sequence. Without an answer
    /// in time the outcome is unknown, and the next program that opens the name finds it out.
    Kept,
}

/// How a producer writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerOptions {
    /// The number to begin with; none for the name's next one.
    pub from: Option<Sequence>,
    /// What its numbers mean.
    pub numbers: Numbers,
    /// With [`Acks::Leader`], [`Event::Accepted`] is told besides.
    pub acks: Acks,
    /// Most batches that are sent and have no outcome yet. Further ones wait in the producer. At most
    /// [`IN_FLIGHT_BATCHES_MAX`](crate::protocol::limits::IN_FLIGHT_BATCHES_MAX).
    pub in_flight_batches: usize,
}

impl Default for ProducerOptions {
    fn default() -> Self {
        Self { from: None, numbers: Numbers::Own, acks: Acks::Quorum, in_flight_batches: 16 }
    }
}

/// A producer within one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProducerKey(pub(super) u64);

/// A subscription within one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SubscriptionKey(pub(super) u64);

/// Something that was asked, within one session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Call(pub(super) u64);

/// What the driver has to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transmit {
    /// Connect, exchange hellos, then say `handle_connected`, or `handle_disconnected` if that fails.
    Connect {
        /// Whom to expect there.
        broker: BrokerId,
        /// Where: `host:port`.
        address: String,
    },
    /// Give the connection, or the attempt at one, up. The session has already forgotten it.
    Disconnect {
        /// The broker.
        broker: BrokerId,
    },
    /// Send on the stream of requests, in the order of these transmits.
    Request {
        /// To whom; there is a connection.
        broker: BrokerId,
        /// Its id, which the answer carries.
        id: RequestId,
        /// Its context.
        context: Context,
        /// The request.
        request: Request,
    },
    /// Open a stream for a subscription.
    Subscribe {
        /// At whom; there is a connection.
        broker: BrokerId,
        /// Its id, which every frame on the stream carries.
        id: RequestId,
        /// Its context.
        context: Context,
        /// A `Subscribe` or a `Watch`.
        request: Request,
    },
    /// Stop a subscription's stream.
    Unsubscribe {
        /// At whom.
        broker: BrokerId,
        /// The id of its request.
        id: RequestId,
    },
}

/// What became of a batch or a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The batch is written: a majority has it on stable storage.
    Written(Appended),
    /// The transaction was carried out.
    Transacted(Transacted),
    /// The batch was written so long ago that the brokers have forgotten its digest, and could not compare its content.
    Known,
    /// It is not written and never will be. If it was refused because its numbers hold something else
    /// ([`Refusal::SequenceReused`]), those from before its producer was opened may hold parts of it.
    Failed(Failure),
    /// It may be written, now or later. To find out, open the producer's name again. Sequences from `next` on are not
    /// written. `resolve` gives the outcome of earlier ones. The outcome of a session's batch stays unknown.
    Unknown {
        /// The last thing a broker said about it.
        last: Option<Refusal>,
    },
}

/// What the caller should know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A broker answered a hello.
    Connected {
        /// The broker.
        broker: BrokerId,
    },
    /// A broker's hello shows that it is of no use to this client; the connection is given up.
    Rejected {
        /// The broker.
        broker: BrokerId,
        /// What is wrong with it.
        why: Refusal,
    },
    /// A producer's name is ours.
    Opened {
        /// The producer.
        producer: ProducerKey,
        /// What the brokers know of it.
        state: Producer,
    },
    /// A producer's name could not be taken.
    OpenFailed {
        /// Which producer; the key is of no further use.
        producer: ProducerKey,
        /// The reason.
        why: OpenFailure,
    },
    /// The leader has a batch on stable storage. Only producers with [`Acks::Leader`] get this event.
    Accepted {
        /// The producer.
        producer: ProducerKey,
        /// The batch's first number.
        first: Sequence,
        /// Where it lies, if this leader stays.
        place: Appended,
    },
    /// The last news of a batch, of a part of one, or of a transaction.
    Concluded {
        /// The producer.
        producer: ProducerKey,
        /// Its first number.
        first: Sequence,
        /// How many numbers it has: one for each record, and one for a transaction itself.
        count: u32,
        /// What became of it.
        fate: Fate,
    },
    /// The answer to a call, which is no refusal.
    Answered {
        /// The call.
        call: Call,
        /// What the broker says.
        response: Response,
    },
    /// A call that changes something may or may not have done so, now or later. Repeat it: that is harmless.
    CallUnknown {
        /// The call.
        call: Call,
        /// The last thing a broker said about it.
        last: Option<Refusal>,
    },
    /// A call has no answer, or was not carried out.
    CallFailed {
        /// The call.
        call: Call,
        /// The reason.
        why: Failure,
    },
    /// The next records of a subscription.
    Records {
        /// The subscription.
        subscription: SubscriptionKey,
        /// In order, with neither gap nor repeat since the last ones.
        batches: Vec<Placed>,
        /// Names of producers that the subscription has not been told before.
        names: Vec<(ProducerId, String)>,
        /// Everything before this offset was delivered now or before, or is left out because of the filter.
        next: Offset,
        /// End offset of the log as the broker knew it.
        end: Offset,
    },
    /// The next changes of keys that are followed.
    Changes {
        /// The subscription.
        subscription: SubscriptionKey,
        /// In order, with neither gap nor repeat since the last ones.
        changes: Changes,
    },
    /// A subscription is over.
    SubscriptionEnded {
        /// The subscription.
        subscription: SubscriptionKey,
        /// The reason.
        why: SubscriptionFailure,
    },
}

/// A batch of a subscription: its checksum fitted, its records are unpacked and can be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placed {
    /// Offset of the batch's first record.
    pub offset: Offset,
    /// Records at its beginning that come before what was asked for. Count.
    pub skip: u32,
    /// The batch.
    pub batch: Batch,
}

/// Why something did not happen. It never will.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Failure {
    /// A broker refused it.
    #[error("refused by the broker")]
    Refused(#[source] Refusal),
    /// The deadline passed, and no attempt is open.
    #[error("the deadline passed{}", .last.as_ref().map_or(String::new(), |last| format!("; the broker said last: {last}")))]
    DeadlinePassed {
        /// The last thing a broker said about it.
        last: Option<Refusal>,
    },
    /// The cluster has no such broker.
    #[error("the cluster has no broker {broker}")]
    NoSuchBroker {
        /// Who was asked for.
        broker: BrokerId,
    },
    /// A batch before it failed, so that its number can never follow.
    #[error("an earlier batch of this producer failed; open the producer again")]
    Abandoned,
}

/// Why a subscription cannot go on.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SubscriptionFailure {
    /// A broker refused it.
    #[error("the broker refused to deliver")]
    Refused(#[source] Refusal),
    /// A batch of the log cannot be read, from whomever it comes: it was asked for twice, over two connections. All
    /// that comes before it was handed out.
    #[error(
        "the batch at offset {offset} cannot be read: asked for again over another connection, broker {broker} \
         delivered it like this once more. All records before it were given out. {}", advice(.found)
    )]
    Unreadable {
        /// Offset of its first record; where not even that can be read, the one that comes next.
        offset: Offset,
        /// Who delivered it the second time.
        broker: BrokerId,
        /// What is wrong with it.
        #[source]
        found: Refusal,
    },
    /// A broker delivers other records than were asked for, and did so again over another connection.
    #[error(
        "asked twice, over two connections, for the records from offset {expected} on, broker {broker} delivered some \
         from offset {found} on. That is a fault of the broker: report it, with its version"
    )]
    Misplaced {
        /// The offset that comes next.
        expected: Offset,
        /// Who delivered others.
        broker: BrokerId,
        /// The offset that was delivered.
        found: Offset,
    },
}

/// What can be done about a batch that cannot be read.
fn advice(found: &Refusal) -> &'static str {
    match found {
        Refusal::Unsupported { .. } => {
            "It was written by a newer version of sequor: read it with that version"
        }
        _ => {
            "It is damaged where it is stored: stop this broker, look at its data directory with `sequor wal verify`, \
             and compare it with those of the others"
        }
    }
}

/// Why a producer's name was not taken.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum OpenFailure {
    /// The name's next number lies before the one to begin with: there would be a gap.
    #[error("the producer's next sequence is {next}; it cannot begin at {from}")]
    Gap {
        /// Where it was to begin.
        from: Sequence,
        /// The name's next number.
        next: Sequence,
    },
    /// A broker refused it. If that was [`Refusal::Fenced`], an attempt of ours may have held the name in between;
    /// nothing was written under it.
    #[error("the broker refused to open the producer")]
    Refused(#[source] Refusal),
    /// The deadline passed. The name may have been taken by an attempt on its way; nothing is written under it, and
    /// the next `open` fences it.
    #[error("the deadline passed before the producer was open{}", .last.as_ref().map_or(String::new(), |last| format!("; the broker said last: {last}")))]
    DeadlinePassed {
        /// The last thing a broker said about it.
        last: Option<Refusal>,
    },
}

/// Why the producer did not take a batch. The batch was never sent.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum AppendRefused {
    /// The producer is not open (yet, or any more).
    #[error("the producer is not open")]
    NotOpen,
    /// The batch holds no record.
    #[error("the batch holds no record")]
    Empty,
    /// Another epoch holds the name.
    #[error("the producer is fenced by epoch {by}")]
    Fenced {
        /// That epoch.
        by: Epoch,
    },
    /// An earlier batch failed or is unknown: no number can follow it. Open the producer again.
    #[error("an earlier batch failed or is unknown; open the producer again")]
    Broken,
}
