//! What each operation does. Each has a file here, named as in the protocol. `client/src/protocol/ops` defines the
//! requests and the answers.
//!
//! ```text
//!   request ──► decide(state) ──► refused | done before | write(stamp)        the leader, when it admits a request
//!                                                            │
//!   entry   ──► decide(state) ──► the same stamp, or the broker stops         every broker, when it applies an entry
//!                                                            │
//!                                          apply(stamp, state) ──► answer
//! ```
//!
//! A *stamp* is what the leader chose: an id, an epoch, or an offset. The log holds the operation as the client sent
//! it, and its stamp. The leader logs nothing for a request that it refuses, or that was done before.

mod annotate;
mod append;
mod carry;
mod change_member;
mod commit;
mod end_session;
mod get_end;
mod keep_alive;
mod list_groups;
mod list_guards;
mod list_leases;
mod list_members;
mod list_producers;
mod open;
mod open_session;
mod raise_level;
mod range;
mod resolve;
mod retain;
mod retire;
mod settle_members;
mod subscribe;
mod transact;
mod trim;
mod watch;

use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use sequor_protocol::batch::Batch;
use sequor_protocol::encoding::size_of;
use sequor_protocol::limits::LEASE_KEYS_BYTES_MAX;
use sequor_protocol::ops::Known;
use sequor_protocol::{Annotate, ChangeMember, Epoch, Feature, GetEnd, KeepAlive, Lineage, ListGroups, ListGuards, ListLeases, ListMembers, ListProducers, Op, Open, OpenSession, Range, Refusal, Request, Resolve, Resolved, Response, Retain, Retire, Revision, Revoke, Subscribe, Trim, Watch, placed};

use serde::de::DeserializeOwned;
use serde::{Serialize, Serializer};

use super::effect::{EFFECT_HEADER_BYTES, EntryError, put_effect, take_effect};
use super::machine::Machine;
use crate::keys::kv::Written;
use crate::keys::kv::version::Values;
use crate::keys::transaction::Transaction;

pub use crate::append::producers::Granted;
pub use crate::keys::commit::{Commit, Outcome};
pub use append::{Place, Write};
pub use carry::{Carried, Carry};
pub use end_session::EndSession;
pub use open_session::Begun;
pub use raise_level::RaiseLevel;
pub use resolve::From;
pub use settle_members::SettleMembers;

/// An operation that may change the state.
pub trait Change: Clone + Debug + PartialEq {
    /// What the leader chooses: see the module's header.
    type Stamp: Copy + Debug + PartialEq;

    /// The first feature level at which brokers know this operation. The leader writes nothing above the cluster's
    /// level.
    const LEVEL: u16 = 1;

    /// The epoch that the client believes to be current, if the operation has one.
    fn epoch(&self) -> Option<Epoch> {
        None
    }

    /// Decides what the operation does to this state. The state stays as it is.
    ///
    /// # Errors
    /// Why the operation is refused.
    fn decide(&self, state: &Machine) -> Result<Decision<Self::Stamp>, Refusal>;

    /// Changes the state, which has just decided so. Returns the answer for the client.
    fn apply(&self, stamp: Self::Stamp, state: &mut Machine) -> Response;

    /// Plain bytes that follow the operation in the log. Most operations have none.
    fn tail(&self) -> &[u8] {
        &[]
    }

    /// Takes back those plain bytes. They begin at byte `at` in the entry's data. False if they do not belong to this
    /// operation.
    fn put_tail(&mut self, tail: Bytes, _at: usize) -> bool {
        tail.is_empty()
    }
}

/// What an accepted operation does to a state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision<S> {
    /// It changes the state, with this stamp.
    Write(S),
    /// It was done before. This is the answer.
    Known(Response),
    /// The numbers of this batch are written, but in batches with other borders. Only the log can tell whether the
    /// records are the same.
    Regrouped(Batch),
}

/// An operation that only reads.
trait Ask: Op {
    /// The answer, from an applied state.
    ///
    /// # Errors
    /// Why there is no answer.
    fn answer(&self, view: View<'_>) -> Result<Self::Answer, Refusal>;
}

/// What a read is answered from.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The state.
    pub state: &'a Machine,
    /// The lineage to which the state belongs.
    pub lineage: Lineage,
    /// The current log time. Milliseconds.
    pub log_time_ms: u64,
    /// The values that lie in the log.
    pub values: &'a dyn Values,
}

/// Whether a verdict states a fact that no later entry can change. Then it needs no proof of leadership.
///
/// A client may send a *newer* epoch than the one known here. To call that epoch wrong is no lasting fact: a deposed
/// leader would say the same.
pub fn is_lasting(operation: &Operation, verdict: &Verdict) -> bool {
    match verdict {
        Verdict::Known(Response::Appended(appended)) => appended.duplicate,
        Verdict::Known(Response::Resolved(resolved)) => *resolved != Resolved::Open,
        Verdict::Known(Response::Retired(_)) => true,
        Verdict::Refuse(Refusal::Fenced { by, .. }) => operation.epoch().is_some_and(|epoch| epoch < *by),
        Verdict::Refuse(
            Refusal::SessionExpired
            | Refusal::Retired
            | Refusal::Sealed { .. }
            | Refusal::AlreadyCommitted { .. }
            | Refusal::SequenceReused { .. },
        ) => true,
        Verdict::Known(_) | Verdict::Refuse(_) => false,
        Verdict::Regrouped(_) | Verdict::Write(_) | Verdict::Commit(..) => false,
    }
}

/// An operation as it stands in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Done<C: Change> {
    /// The operation, as the client sent it.
    pub op: C,
    /// What the leader chose.
    pub stamp: C::Stamp,
}

impl<C: Change + Serialize + DeserializeOwned> Done<C>
where
    C::Stamp: Serialize + DeserializeOwned,
{
    /// Size of the operation in an entry. Bytes.
    fn bytes(&self) -> usize {
        EFFECT_HEADER_BYTES + size_of(&(&self.op, &self.stamp)) + self.op.tail().len()
    }

    fn read(body: &Bytes, end: usize) -> Result<Self, EntryError> {
        let ((op, stamp), tail) = take_effect::<(C, C::Stamp)>(body)?;
        let (mut done, at) = (Self { op, stamp }, end - tail.len());
        if done.op.put_tail(tail, at) { Ok(done) } else { Err(EntryError::Malformed) }
    }
}

impl<C: Change> Done<C> {
    fn is_decided_by(&self, state: &Machine) -> bool {
        matches!(self.op.decide(state), Ok(Decision::Write(stamp)) if stamp == self.stamp)
    }
}

/// The result of deciding an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It changes the state by this effect, which also gives the answer.
    Write(Effect),
    /// It is a transaction. It changes the state by all these effects, and has this answer.
    Commit(Vec<Effect>, Response),
    /// It changes nothing, because it was done before. This is the answer.
    Known(Response),
    /// It changes nothing. The numbers of this batch are written, but in batches with other borders. Only the log can
    /// tell whether the records are the same.
    Regrouped(Batch),
    /// It is refused.
    Refuse(Refusal),
}

/// Maximum size of a stamp in the log. Bytes.
const STAMP_BYTES_MAX: usize = 32;

/// Of each request it has to be said here what it is. A forgotten one does not compile.
macro_rules! operations {
    (
        changes: $($op:ident)+;
        own: $($own:ident)+;
        questions: $($question:ident)+;
        broker: $($broker:ident)+;
    ) => {
        impl Operation {
            /// Decodes a request. One that only reads comes back.
            ///
            /// # Errors
            /// What is wrong with the request in any state.
            #[allow(unreachable_patterns, reason = "some may change something, and may also only ask")]
            pub fn read(request: Request) -> Result<Result<Self, Request>, Refusal> {
                Ok(Ok(match request {
                    Request::Append(append) => Operation::Append(Write::read(append)?),
                    Request::Transact(asked) => Operation::Transact(Transaction::read(asked)?.into()),
                    Request::Revoke(asked) => Operation::Revoke(asked),
                    $(Request::$op(op) if op.changes() => Operation::$op(op),)+
                    question @ ($(Request::$op(_))|+ | $(Request::$question(_))|+ | $(Request::$broker(_))|+) => {
                        return Ok(Err(question));
                    }
                }))
            }
        }

        /// Answers an operation that only reads, if the state is enough for that.
        #[allow(unreachable_patterns, reason = "as above")]
        pub fn answer(request: &Request, view: View<'_>) -> Result<Response, Refusal> {
            match request {
                $(Request::$question(op) => op.answer(view).map($question::respond),)+
                Request::Append(_) | Request::Transact(_) | Request::Revoke(_) | $(Request::$op(_))|+
                    | $(Request::$broker(_))|+ => {
                    Err(Refusal::Unsupported { what: Feature::Kind(request.number()) })
                }
            }
        }

        /// An operation that may change the state, and is not decided yet.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Operation {
            /// See [`Write`].
            Append(Write),
            /// A transaction. The log holds a [`Commit`], which says what it did.
            Transact(Box<Transaction>),
            /// The end of a session. The log holds an [`EndSession`], which lists the session's keys.
            Revoke(Revoke),
            $(#[doc = concat!("See [`", stringify!($op), "`].")] $op($op),)+
            $(#[doc = concat!("See [`", stringify!($own), "`].")] $own($own),)+
        }

        /// An operation that was decided.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Effect {
            /// See [`Write`].
            Append(Done<Write>),
            $(#[doc = concat!("See [`", stringify!($op), "`].")] $op(Done<$op>),)+
            $(#[doc = concat!("See [`", stringify!($own), "`].")] $own(Done<$own>),)+
        }

        impl Operation {
            /// See [`Change::LEVEL`].
            pub fn level(&self) -> u16 {
                match self {
                    Self::Append(_) => Write::LEVEL,
                    Self::Transact(_) => Commit::LEVEL,
                    Self::Revoke(_) => EndSession::LEVEL,
                    $(Self::$op(_) => <$op as Change>::LEVEL,)+
                    $(Self::$own(_) => <$own as Change>::LEVEL,)+
                }
            }

            /// See [`Change::epoch`].
            pub(crate) fn epoch(&self) -> Option<Epoch> {
                match self {
                    Self::Append(op) => op.epoch(),
                    Self::Transact(transaction) => Some(transaction.asked.epoch),
                    Self::Revoke(_) => None,
                    $(Self::$op(op) => op.epoch(),)+
                    $(Self::$own(op) => op.epoch(),)+
                }
            }

            /// Maximum size of the operation in an entry. Bytes.
            pub fn bytes_max(&self) -> usize {
                match self {
                    Self::Append(op) => placed::PLACE_BYTES + op.batch.bytes().len(),
                    Self::Transact(transaction) => transaction.bytes_max,
                    Self::Revoke(_) => LEASE_KEYS_BYTES_MAX + 2 * STAMP_BYTES_MAX,
                    $(Self::$op(op) => EFFECT_HEADER_BYTES + size_of(op) + STAMP_BYTES_MAX,)+
                    $(Self::$own(op) => EFFECT_HEADER_BYTES + size_of(op) + op.tail().len() + STAMP_BYTES_MAX,)+
                }
            }

            /// Decides what the operation does to this state. Only a transaction needs the values.
            pub fn decide(&self, state: &Machine, values: &dyn Values) -> Verdict {
                match self {
                    Self::Append(op) => decided(op, state, Effect::Append),
                    Self::Transact(transaction) => {
                        state.transact(transaction, values).unwrap_or_else(Verdict::Refuse)
                    }
                    Self::Revoke(op) => state.revoke(*op),
                    $(Self::$op(op) => decided(op, state, Effect::$op),)+
                    $(Self::$own(op) => decided(op, state, Effect::$own),)+
                }
            }
        }

        impl Effect {
            /// The operation without its stamp.
            pub fn operation(&self) -> Operation {
                match self {
                    Self::Append(done) => Operation::Append(done.op.clone()),
                    $(Self::$op(done) => Operation::$op(done.op.clone()),)+
                    $(Self::$own(done) => Operation::$own(done.op.clone()),)+
                }
            }

            /// Whether this state decides the same.
            pub(crate) fn is_decided_by(&self, state: &Machine) -> bool {
                match self {
                    Self::Append(done) => done.is_decided_by(state),
                    $(Self::$op(done) => done.is_decided_by(state),)+
                    $(Self::$own(done) => done.is_decided_by(state),)+
                }
            }

            /// Changes the state, which has just decided so. Returns the answer for the client.
            pub(crate) fn apply(&self, state: &mut Machine) -> Response {
                match self {
                    Self::Append(done) => done.op.apply(done.stamp, state),
                    $(Self::$op(done) => done.op.apply(done.stamp, state),)+
                    $(Self::$own(done) => done.op.apply(done.stamp, state),)+
                }
            }

            /// Says that the effect was written, for tools that count what a log holds.
            #[must_use]
            pub fn written(&self) -> &'static str {
                match self {
                    Self::Append(_) => "wrote Append",
                    $(Self::$op(_) => concat!("wrote ", stringify!($op)),)+
                    $(Self::$own(_) => concat!("wrote ", stringify!($own)),)+
                }
            }

            /// Name of the operation.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self {
                    Self::Append(_) => "Append",
                    $(Self::$op(_) => stringify!($op),)+
                    $(Self::$own(_) => stringify!($own),)+
                }
            }

            /// Size of the effect in an entry. Bytes.
            #[must_use]
            pub fn bytes(&self) -> usize {
                match self {
                    Self::Append(done) => placed::PLACE_BYTES + done.op.batch.bytes().len(),
                    $(Self::$op(done) => done.bytes(),)+
                    $(Self::$own(done) => done.bytes(),)+
                }
            }

            /// Tells the effect where it ends in the data of its entry.
            pub fn ends_at(&mut self, end: usize) {
                match self {
                    Self::Commit(done) => done.op.values_at = end - done.op.values.len(),
                    Self::Carry(done) => done.op.values_at = end - done.op.values.len(),
                    _ => {}
                }
            }

            pub(crate) fn encode(&self, out: &mut BytesMut) {
                match self {
                    Self::Append(done) => done.put(out),
                    $(Self::$op(done) => put_effect($op::NUMBER, &(&done.op, &done.stamp), done.op.tail(), out),)+
                    $(Self::$own(done) => put_effect($own::NUMBER, &(&done.op, &done.stamp), done.op.tail(), out),)+
                }
            }

            /// Reads an effect that ends at byte `end` of the entry's data.
            pub(crate) fn decode(number: u32, body: Bytes, end: usize) -> Result<Self, EntryError> {
                // No operation has the number 0.
                match u16::try_from(number).unwrap_or_default() {
                    placed::KIND => Done::take(body).map(Self::Append),
                    $($op::NUMBER => Done::read(&body, end).map(Self::$op),)+
                    $($own::NUMBER => Done::read(&body, end).map(Self::$own),)+
                    _ => Err(EntryError::UnknownEffect(number)),
                }
            }
        }

        /// The operation and its stamp, for people. The log holds other bytes.
        impl Serialize for Effect {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self {
                    Self::Append(done) => (&done.op, &done.stamp).serialize(serializer),
                    $(Self::$op(done) => (&done.op, &done.stamp).serialize(serializer),)+
                    $(Self::$own(done) => (&done.op, &done.stamp).serialize(serializer),)+
                }
            }
        }
    };
}

/// The change that an effect makes to keys.
#[derive(Clone, Copy, Debug)]
pub struct KeysChange<'a> {
    /// The revision before the change.
    pub at: Revision,
    /// What is written to the keys, in its order. At least one write.
    pub written: &'a [Written],
    /// The values, one after the other.
    pub values: &'a Bytes,
}

impl Effect {
    /// Number of its writes to keys: see [`Written::writes`].
    pub fn writes(&self) -> usize {
        self.change_of_keys().map_or(0, |change| change.written.iter().map(Written::writes).sum())
    }

    /// The change that this effect makes to keys, if it makes one.
    #[must_use]
    pub fn change_of_keys(&self) -> Option<KeysChange<'_>> {
        static NONE: Bytes = Bytes::new();
        let change = match self {
            Self::Commit(done) => {
                KeysChange { at: done.op.at, written: &done.op.written, values: &done.op.values }
            }
            Self::EndSession(done) => KeysChange { at: done.op.at, written: &done.op.deleted, values: &NONE },
            _ => return None,
        };
        (!change.written.is_empty()).then_some(change)
    }
}

operations! {
    changes: Open Resolve Annotate Retire OpenSession KeepAlive Retain Trim ChangeMember;
    own: EndSession RaiseLevel Commit Carry SettleMembers;
    questions: GetEnd Resolve ListProducers Subscribe Range Watch Retain ListLeases ListGuards ListMembers ListGroups;
    broker: GetStatus CopyPiece;
}

fn decided<C: Change>(op: &C, state: &Machine, effect: impl FnOnce(Done<C>) -> Effect) -> Verdict {
    match op.decide(state) {
        Ok(Decision::Write(stamp)) => Verdict::Write(effect(Done { op: op.clone(), stamp })),
        Ok(Decision::Known(response)) => Verdict::Known(response),
        Ok(Decision::Regrouped(batch)) => Verdict::Regrouped(batch),
        Err(refusal) => Verdict::Refuse(refusal),
    }
}
