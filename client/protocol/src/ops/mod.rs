//! Everything that a client can ask for: one operation, one type, one file.
//!
//! A file says what is asked, what is answered, and what is wrong with a request on its face. What a broker does
//! about it is said in the file of the same name in `broker/state/src/ops`. If there is none, the operation needs more
//! than the state, such as the log: search `broker/src` for `Request::` and its name.
//!
//! The list below gives each operation its number on the wire and in the log. From it come [`Request`] and
//! [`Response`], their bytes, and `Client::call`.

mod activity;
mod annotate;
mod append;
mod change_member;
mod copy_piece;
mod get_end;
mod get_status;
mod health;
mod keep_alive;
mod list_groups;
mod list_guards;
mod list_leases;
mod list_members;
mod list_producers;
mod open;
mod open_session;
mod range;
mod resolve;
mod retain;
mod retire;
mod revoke;
mod subscribe;
mod transact;
mod trim;
mod watch;

use std::fmt::Debug;

use bytes::BytesMut;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    LeaderChanged, Member, Refusal, StreamKind,
    encoding::{at_least, exactly, put},
};

pub use activity::{Activity, Rates, Timed};
pub use annotate::{Annotate, NOTE_BYTES_MAX};
pub use append::{Acks, Append, Appended, Span};
pub use change_member::{ChangeMember, MemberChange};
pub use copy_piece::{CopyPiece, LogPiece, Piece, StatePiece};
pub use get_end::{End, GetEnd, Moment};
pub use get_status::{Counters, GetStatus, Report, Role, StateHash, Status};
pub use health::{
    BrokerHealth, Callers, Certificate, Certified, ClientsTurnedAway, Clock, LogKeeper, Obstacle,
    OperationPanics, PeerTurnedAway, Readiness, Resource, Room,
};
pub use keep_alive::{Alive, KeepAlive};
pub use list_groups::{Groups, Lag, ListGroups};
pub use list_guards::{Guard, Guards, ListGuards};
pub use list_leases::{Lease, Leases, ListLeases};
pub use list_members::{Genesis, ListMembers, Members, Seat, Seated};
pub use list_producers::{ListProducers, Producers};
pub use open::{Open, Producer, Remembered};
pub use open_session::{OpenSession, Purpose};
pub use range::{Range, Ranged};
pub use resolve::{Resolve, Resolved};
pub use retain::{Retain, Retained};
pub use retire::{Retire, Retired};
pub use revoke::Revoke;
pub use subscribe::{Delivery, Filter, Partition, Subscribe};
pub use transact::{
    Branch, Compare, IdempotencyKey, Relation, Step, StepResult, Transact, Transacted, Unmet,
};
pub use trim::{Trim, Trimmed};
pub use watch::{Changed, Changes, Watch, Watching};

/// Something that a client can ask for. Each has to say all of this.
pub trait Op: Known {
    /// The stream that it travels on. What is small and urgent has one of its own, so that no megabyte stands before
    /// it.
    const STREAM: StreamKind;

    /// Whether it may change something. If its answer is lost, its outcome is unknown then.
    fn changes(&self) -> bool;

    /// What is wrong with it, whatever the state of the cluster is.
    ///
    /// # Errors
    ///
    /// The refusal that a broker answers.
    fn check(&self) -> Result<(), Refusal>;
}

/// What the list of operations says of each.
pub trait Known: Clone + Debug + Serialize + DeserializeOwned + Into<Request> {
    /// Its number. That of its answer has the highest bit set besides.
    const NUMBER: u16;
    /// What a broker answers that does not refuse it.
    type Answer;

    /// That answer; none if this is another one.
    fn answer(response: Response) -> Option<Self::Answer>;

    /// The same, as it is sent.
    fn respond(answer: Self::Answer) -> Response;
}

/// The highest bit of a frame's number: a broker says it.
pub const ANSWER: u16 = 0x8000;
/// The number of [`Response::Refused`].
pub const REFUSED: u16 = ANSWER;
/// The number of [`Response::Delivery`].
pub const DELIVERY: u16 = ANSWER | 2;
/// The number of [`Response::Accepted`].
pub const ACCEPTED: u16 = ANSWER | 3;
/// The number of [`Response::LeaderChanged`].
pub const LEADS: u16 = ANSWER | 4;
/// The number of [`Response::MembersChanged`].
pub const MEMBERS: u16 = ANSWER | 6;
/// The number of [`Response::Changes`].
pub const CHANGES: u16 = ANSWER | 5;

macro_rules! ops {
    ($($number:literal $op:ident => $answer:ident($body:ty),)+) => {
        /// What a client asks for: one of all operations.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Request {
            $(#[doc = concat!("See [`", stringify!($op), "`].")] $op($op),)+
        }

        /// What a broker says.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Response {
            $(#[doc = concat!("To [`Request::", stringify!($op), "`].")] $answer($body),)+
            /// To [`Request::Append`] with [`Acks::Leader`], before the answer itself: the leader has it on stable
            /// storage. The offsets are provisional: another leader may put it elsewhere, or never hear of it.
            Accepted(Appended),
            /// On a subscription: the next records.
            Delivery(Delivery),
            /// On a watch: the next changes.
            Changes(Changes),
            /// To nothing, on the control stream, under request id 0: somebody leads who did not before.
            LeaderChanged(LeaderChanged),
            /// To nothing, on the control stream, under request id 0: these are the brokers of the cluster now.
            MembersChanged(Vec<Member>),
            /// To anything: no, and why.
            Refused(Refusal),
        }

        $(
            impl From<$op> for Request {
                fn from(op: $op) -> Self {
                    Self::$op(op)
                }
            }

            impl Known for $op {
                const NUMBER: u16 = $number;
                type Answer = $body;

                fn answer(response: Response) -> Option<$body> {
                    if let Response::$answer(answer) = response { Some(answer) } else { None }
                }

                fn respond(answer: $body) -> Response {
                    Response::$answer(answer)
                }
            }
        )+

        /// Name and number of each operation.
        pub const OPERATIONS: &[(&str, u16)] = &[$((stringify!($op), $number),)+];

        impl Request {
            /// The name of its operation.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$op(_) => stringify!($op),)+
                }
            }

            /// The number of its operation.
            #[must_use]
            pub fn number(&self) -> u16 {
                match self {
                    $(Self::$op(_) => $number,)+
                }
            }

            /// The stream that it travels on.
            #[must_use]
            pub fn stream(&self) -> StreamKind {
                match self {
                    $(Self::$op(_) => $op::STREAM,)+
                }
            }

            /// Whether it may change something.
            #[must_use]
            pub fn changes(&self) -> bool {
                match self {
                    $(Self::$op(op) => op.changes(),)+
                }
            }

            /// What is wrong with it, whatever the state of the cluster is.
            ///
            /// # Errors
            ///
            /// The refusal that a broker answers.
            pub fn check(&self) -> Result<(), Refusal> {
                match self {
                    $(Self::$op(op) => op.check(),)+
                }
            }

            pub(super) fn put(&self, body: &mut BytesMut) {
                match self {
                    $(Self::$op(op) => put(op, body),)+
                }
            }

            /// Reads the body of a request with this number. None if there is no such operation.
            pub(super) fn read(number: u16, body: &[u8]) -> Option<Result<Self, Refusal>> {
                match number {
                    $($number => Some(exactly(body).map(Self::$op)),)+
                    _ => None,
                }
            }
        }

        impl Response {
            pub(super) fn number(&self) -> u16 {
                match self {
                    $(Self::$answer(_) => ANSWER | $number,)+
                    Self::Accepted(_) => ACCEPTED,
                    Self::Delivery(_) => DELIVERY,
                    Self::Changes(_) => CHANGES,
                    Self::LeaderChanged(_) => LEADS,
                    Self::MembersChanged(_) => MEMBERS,
                    Self::Refused(_) => REFUSED,
                }
            }

            pub(super) fn put(&self, body: &mut BytesMut) {
                match self {
                    $(Self::$answer(answer) => put(answer, body),)+
                    Self::Accepted(appended) => put(appended, body),
                    Self::Delivery(delivery) => put(delivery, body),
                    Self::Changes(changes) => put(changes, body),
                    Self::LeaderChanged(leads) => put(leads, body),
                    Self::MembersChanged(members) => put(members, body),
                    Self::Refused(refusal) => refusal.put(body),
                }
            }

            /// Reads the body of an answer with this number. None if it is none that this version knows.
            pub(super) fn read(number: u16, body: &[u8]) -> Option<Self> {
                match number {
                    ACCEPTED => at_least(body).map(Self::Accepted),
                    DELIVERY => at_least(body).map(Self::Delivery),
                    CHANGES => at_least(body).map(Self::Changes),
                    LEADS => at_least(body).map(Self::LeaderChanged),
                    MEMBERS => at_least(body).map(Self::MembersChanged),
                    REFUSED => Refusal::read(body).map(Self::Refused),
                    $(_ if number == ANSWER | $number => at_least(body).map(Self::$answer),)+
                    _ => None,
                }
            }
        }
    };
}

// A number is never used for anything else again: it stands in logs.
ops! {
    0x0010 Open => Opened(Producer),
    0x0011 Append => Appended(Appended),
    0x0012 Resolve => Resolved(Resolved),
    0x0013 Annotate => Annotated(()),
    0x0014 Retire => Retired(Retired),
    0x0015 ListProducers => Producers(Producers),
    0x0016 OpenSession => SessionOpened(Producer),
    0x0017 KeepAlive => Alive(Alive),
    0x0018 Revoke => Revoked(()),
    0x0019 ListLeases => Leases(Leases),
    0x001a Transact => Transacted(Transacted),
    0x001b Range => Ranged(Ranged),
    0x001c Watch => Watching(Watching),
    0x001d Retain => Retained(Retained),
    0x001e ListGuards => Guards(Guards),
    0x001f Subscribe => Subscribed(End),
    0x0020 GetEnd => End(End),
    0x0021 Trim => Trimmed(Trimmed),
    0x0022 GetStatus => Status(Box<Report>),
    0x0023 ListMembers => Members(Members),
    0x0024 ChangeMember => MemberChanged(()),
    0x0025 CopyPiece => Piece(Piece),
    0x0026 ListGroups => Groups(Groups),
}

impl Response {
    /// Whether it is what a broker says to such a request, if it does not refuse it.
    #[must_use]
    pub fn answers(&self, request: &Request) -> bool {
        self.number() == ANSWER | request.number()
    }

    /// Whether no other answer to the same request follows.
    #[must_use]
    pub fn is_final(&self) -> bool {
        !matches!(self, Self::Accepted(_) | Self::Delivery(_) | Self::Changes(_))
    }
}
