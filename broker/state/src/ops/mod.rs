//! The semantics of each operation, one file per operation. `client/protocol/src/ops` defines the requests and
//! responses under the same names.
//!
//! ```text
//!   request ──► evaluate(state) ──► rejected | already applied | write(assignment)    the leader, on admission
//!                                                                  │
//!   entry   ──► is_applicable(assignment, state), or the broker stops                 every broker, on apply
//!                                                                  │
//!                                     apply(assignment, state) ──► response
//! ```
//!
//! An *assignment* is what the leader chose for an operation: an id, an epoch or an offset. The leader logs nothing for
//! a rejected or already applied request.
//!
//! A `WriteRequest` belongs to the wire protocol, and any release may change its policy. A [`WriteOp`] belongs to the
//! log, and its encoding and behaviour are fixed for each feature level.

mod advance_window;
mod annotate_producer;
mod append;
mod apply_txn;
mod change_member;
mod change_staged;
mod change_topic;
mod end_session;
mod extend_sessions;
mod get_end_offset;
mod keep_alive;
mod key_version_retention;
mod leave_joint_consensus;
mod list_fences;
mod list_groups;
mod list_leases;
mod list_members;
mod list_producers;
mod list_retention_rules;
mod list_topics;
mod list_transactions;
mod open_producer;
mod open_session;
mod placement;
mod preview_retention;
mod query_or_abort_sequence;
mod raise_feature_level;
mod range;
mod release_resources;
mod relocate_changes;
mod relocate_records;
mod relocate_staged;
mod relocate_values;
mod retire_producer;
mod set_principal;
mod set_retention_rule;
mod split_extent;
mod stage;
mod subscribe;
mod trim;
mod trim_topic;
mod txn;
mod watch;

use std::{fmt::Debug, ops::Range};

pub use advance_window::{AdvanceWindow, WindowStart};
pub use annotate_producer::Annotate;
pub use append::AppendOp;
use bytes::{Bytes, BytesMut};
pub use change_member::ChangeMember;
pub use change_staged::ChangeStaged;
pub use change_topic::ChangeTopic;
pub use end_session::EndSession;
pub use extend_sessions::ExtendSessions;
pub use keep_alive::KeepAlive;
pub use key_version_retention::Retain;
pub use leave_joint_consensus::LeaveJoint;
pub use open_producer::OpenProducer;
pub use open_session::{AssignedSessionId, OpenSession};
pub(crate) use placement::PLACEMENT_BYTES_MAX;
pub use placement::Placement;
pub use query_or_abort_sequence::{FirstAbortedSequence, Resolve};
pub use raise_feature_level::RaiseFeatureLevel;
pub use release_resources::Release;
pub use relocate_changes::RelocateChanges;
pub use relocate_records::RelocateRecords;
pub use relocate_staged::RelocateStaged;
pub use relocate_values::{RelocateValues, RelocatedKey};
pub use retire_producer::Retire;
use sequor_protocol::{
    AnnotateRequest, ChangeMemberRequest, ChangeTopicRequest, Epoch, GetEndRequest, KeepAliveRequest,
    ListFencesRequest, ListGroupsRequest, ListLeasesRequest, ListMembersRequest, ListProducersRequest,
    ListRetentionRulesRequest, ListTopicsRequest, ListTransactionsRequest, Offset, OpenProducerRequest,
    OpenSessionRequest, PreviewRetentionRequest, ProtocolFeature, RaiseFeatureLevelRequest, RangeRequest,
    Rejection, ReleaseRequest, Request, ResolveRequest, Response, RetainRequest, RetireRequest, Revision,
    RevokeRequest, Rpc, SequenceOutcome, SetRetentionRuleRequest, SubscribeRequest, Timeline, TrimRequest,
    WatchQuery, batch::Batch, encoding::encoded_size, limits::LEASE_KEYS_BYTES_MAX, ops::RpcDescriptor,
};
use serde::{Serialize, Serializer, de::DeserializeOwned};
pub use set_principal::SetPrincipal;
pub use set_retention_rule::{ResolveRetention, SetRetentionRule};
pub use split_extent::{ExtentBatch, SplitExtent};
pub use stage::{StageBatch, StageOp};
pub use trim::Trim;
pub use trim_topic::TrimTopic;

use super::{
    entry_effects::{EFFECT_HEADER_BYTES, EntryDecodeError, decode_effect, encode_effect},
    feature_level::FEATURE_LEVEL_MIN,
    state_machine::StateMachine,
};
use crate::keys::{
    kv::{KeyWrite, version_encoding::ValueReader},
    transaction::Transaction,
};
pub use crate::{
    append::producer_table::AssignedProducerEpoch,
    keys::evaluated_txn::{Commit, TxnOutcome},
};

/// A client's request that may change the state machine.
trait WriteRequest {
    /// The operation that the leader logs.
    type Op: WriteOp;

    /// Returns the producer epoch that the client sent, if the request has one.
    fn epoch(&self) -> Option<Epoch> {
        None
    }

    /// Decides whether the request is admitted, without changing the state. Only the leader calls this.
    ///
    /// # Errors
    /// Returns the reason if the request is rejected.
    fn evaluate(
        &self,
        state: &StateMachine,
    ) -> Result<WriteEvaluation<<Self::Op as WriteOp>::Assignment>, Rejection>;

    /// Returns the operation to log.
    fn to_op(&self) -> Self::Op;
}

/// An operation as the log stores it. Its fields never change: a new version is a new type with a new opcode.
pub trait WriteOp: Clone + Debug + PartialEq {
    /// The values that the leader assigns to the operation: an id, an epoch, an offset, or nothing.
    type Assignment: Copy + Debug + PartialEq;

    /// The opcode in the log. Those of the operations that no client requests start at 0x4000.
    const OPCODE: u16;

    /// The feature level that introduced this operation. The leader never logs an operation above the cluster's feature
    /// level.
    const FEATURE_LEVEL: u16 = FEATURE_LEVEL_MIN;

    /// Returns whether this state gives the same assignment, and keeps its invariants if the operation is applied. It
    /// must check no policy, because a leader of an older version may have admitted the operation.
    fn is_applicable(&self, assignment: Self::Assignment, state: &StateMachine) -> bool;

    /// Applies the operation to the state against which it was just evaluated. Returns the response for the client.
    fn apply(&self, assignment: Self::Assignment, state: &mut StateMachine) -> Response;

    /// Returns the raw bytes that follow the operation in the log. Most operations have none.
    fn payload(&self) -> &[u8] {
        &[]
    }

    /// Restores the payload after decoding. It starts at byte `prev_revision` in the entry's data. Returns false if the
    /// payload does not match the operation.
    fn set_payload(&mut self, payload: Bytes, _at: usize) -> bool {
        payload.is_empty()
    }
}

/// The result of evaluating an operation that is not rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
enum WriteEvaluation<S> {
    /// The operation changes the state, with this assignment.
    Write(S),
    /// The operation is already applied, and gets this response.
    AlreadyApplied(Response),
    /// The sequence numbers of this batch are committed, but with different batch boundaries. The records must be
    /// compared with the log.
    Rebatched(Batch),
}

/// A read-only operation.
trait ReadOp: Rpc {
    /// Computes the response from the applied state.
    ///
    /// # Errors
    /// Returns the reason if the read is rejected.
    fn execute(&self, view: ReadContext<'_>) -> Result<Self::Response, Rejection>;
}

/// The state and context from which a read is served.
#[derive(Clone, Copy, Debug)]
pub struct ReadContext<'a> {
    /// The applied state machine.
    pub state: &'a StateMachine,
    /// The timeline of the state machine.
    pub timeline: Timeline,
    /// The current log time in milliseconds.
    pub log_time_ms: u64,
    /// Reads values from the log.
    pub value_reader: &'a dyn ValueReader,
}

/// Returns whether no later entry can change this evaluation. The leader can then respond without a ReadIndex.
///
/// A client may send a *newer* epoch than this broker knows. Rejecting that epoch is not final, because a deposed
/// leader would reject it too.
pub fn is_evaluation_final(operation: &Operation, evaluation: &EvaluationResult) -> bool {
    match evaluation {
        EvaluationResult::AlreadyApplied(Response::Append(appended)) => appended.duplicate,
        EvaluationResult::AlreadyApplied(Response::Resolve(resolved)) => {
            matches!(resolved, SequenceOutcome::Committed { .. } | SequenceOutcome::Aborted)
        }
        EvaluationResult::AlreadyApplied(Response::Retire(_)) => true,
        EvaluationResult::Reject(Rejection::Fenced { by, .. }) => {
            operation.epoch().is_some_and(|epoch| epoch < *by)
        }
        EvaluationResult::Reject(
            Rejection::SessionExpired
            | Rejection::Retired
            | Rejection::Aborted { .. }
            | Rejection::AlreadyCommitted { .. }
            | Rejection::SequenceReused { .. },
        ) => true,
        EvaluationResult::AlreadyApplied(_) | EvaluationResult::Reject(_) => false,
        EvaluationResult::Rebatched(_) | EvaluationResult::Write(_) | EvaluationResult::Commit(..) => false,
    }
}

/// An operation and its assignment, as stored in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedOp<C: WriteOp> {
    /// The operation.
    pub op: C,
    /// The values that the leader assigned: an id, an epoch or an offset.
    pub leader_assignment: C::Assignment,
}

impl<C: WriteOp<Assignment = ()>> LoggedOp<C> {
    /// Wraps an operation to which the leader assigns nothing.
    pub fn new(op: C) -> Self {
        Self { op, leader_assignment: () }
    }
}

impl<C: WriteOp + Serialize + DeserializeOwned> LoggedOp<C>
where
    C::Assignment: Serialize + DeserializeOwned,
{
    /// Returns the encoded size of the operation in an entry, in bytes.
    fn encoded_bytes(&self) -> usize {
        EFFECT_HEADER_BYTES + encoded_size(&(&self.op, &self.leader_assignment)) + self.op.payload().len()
    }

    fn decode_body(body: &Bytes, end: usize) -> Result<Self, EntryDecodeError> {
        let ((op, leader_assignment), tail) = decode_effect::<(C, C::Assignment)>(body)?;
        let mut done = Self { op, leader_assignment };
        let at = end - tail.len();
        if done.op.set_payload(tail, at) { Ok(done) } else { Err(EntryDecodeError::Malformed) }
    }
}

/// The result of evaluating an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EvaluationResult {
    /// The operation has this effect. Applying the effect produces the response.
    Write(EntryEffect),
    /// The operation has these effects, and this response. It is a transaction, a release, or a staged batch that is
    /// rejected and makes its transaction fail.
    Commit(Vec<EntryEffect>, Response),
    /// The operation is already applied. It changes nothing, and gets this response.
    AlreadyApplied(Response),
    /// The operation changes nothing. The sequence numbers of the batch are committed, but with different batch
    /// boundaries. The records must be compared with the log.
    Rebatched(Batch),
    /// The operation is rejected.
    Reject(Rejection),
}

impl EvaluationResult {
    /// Returns the effects that the operation would log.
    #[must_use]
    pub fn effects(&self) -> &[EntryEffect] {
        match self {
            Self::Write(effect) => std::slice::from_ref(effect),
            Self::Commit(effects, _) => effects,
            Self::AlreadyApplied(_) | Self::Rebatched(_) | Self::Reject(_) => &[],
        }
    }
}

/// Maximum encoded size of an assignment in bytes.
const ASSIGNMENT_BYTES_MAX: usize = 32;

/// Generates the dispatch for all operations. Every request must be listed in a category, or the code does not compile.
macro_rules! operations {
    (
        writes: $($op:ident($request:ident))+;
        internal: $($internal:ident)+;
        reads: $($read:ident($read_request:ident))+;
        broker: $($broker:ident)+;
    ) => {
        impl Operation {
            /// Converts a request into an operation. A read-only request is returned as `Ok(Err(request))`.
            ///
            /// # Errors
            /// Returns a rejection if the request is invalid regardless of the state.
            #[allow(unreachable_patterns, reason = "some requests are writes or reads, depending on their fields")]
            pub fn from_request(request: Request) -> Result<Result<Self, Request>, Rejection> {
                Ok(Ok(match request {
                    Request::Append(append) => Operation::Append(AppendOp::from_request(append)?),
                    Request::Stage(stage) => Operation::Stage(StageOp::from_request(stage)?.into()),
                    Request::Txn(request) => Operation::Txn(Transaction::from_request(request)?.into()),
                    Request::Revoke(request) => Operation::Revoke(request),
                    Request::Release(request) => Operation::ReleasePage(request),
                    $(Request::$op(op) if op.is_write() => Operation::$op(op),)+
                    read @ ($(Request::$op(_))|+ | $(Request::$read(_))|+ | $(Request::$broker(_))|+) => {
                        return Ok(Err(read));
                    }
                }))
            }
        }

        /// Serves a read-only request that needs only the state machine.
        #[allow(unreachable_patterns, reason = "as above")]
        pub fn execute_read(request: &Request, view: ReadContext<'_>) -> Result<Response, Rejection> {
            match request {
                $(Request::$read(op) => op.execute(view).map($read_request::into_response),)+
                Request::Append(_) | Request::Stage(_) | Request::Txn(_) | Request::Revoke(_) | Request::Release(_)
                    | $(Request::$op(_))|+ | $(Request::$broker(_))|+ => {
                    Err(Rejection::Unsupported { what: ProtocolFeature::Kind(request.opcode()) })
                }
            }
        }

        /// An operation that may change the state and has not been evaluated yet.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Operation {
            /// Appends a batch of records. See [`AppendOp`].
            Append(AppendOp),
            /// Stages a batch. The log stores a [`StageBatch`].
            Stage(Box<StageOp>),
            /// A transaction. The log stores its result as a [`Commit`].
            Txn(Box<Transaction>),
            /// Revokes a session. The log stores an [`EndSession`], which lists the session's keys.
            Revoke(RevokeRequest),
            /// Releases resources. The log stores a [`Release`], and an effect for each item.
            ReleasePage(ReleaseRequest),
            $(#[doc = concat!("See [`", stringify!($request), "`].")] $op($request),)+
            $(#[doc = concat!("See [`", stringify!($internal), "`].")] $internal($internal),)+
        }

        /// An evaluated operation, as stored in a log entry.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum EntryEffect {
            /// An appended batch with its assigned offset. See [`AppendOp`].
            Append(LoggedOp<AppendOp>),
            $(#[doc = concat!("See [`", stringify!($op), "`].")] $op(LoggedOp<$op>),)+
            $(#[doc = concat!("See [`", stringify!($internal), "`].")] $internal(LoggedOp<$internal>),)+
        }

        impl Operation {
            /// Returns the feature level that the operation requires. See [`WriteOp::FEATURE_LEVEL`].
            pub fn feature_level(&self) -> u16 {
                match self {
                    Self::Append(_) => AppendOp::FEATURE_LEVEL,
                    Self::Stage(_) => StageBatch::FEATURE_LEVEL,
                    Self::Txn(_) => Commit::FEATURE_LEVEL,
                    Self::Revoke(_) => EndSession::FEATURE_LEVEL,
                    Self::ReleasePage(_) => Release::FEATURE_LEVEL,
                    $(Self::$op(_) => $op::FEATURE_LEVEL,)+
                    $(Self::$internal(_) => $internal::FEATURE_LEVEL,)+
                }
            }

            /// Returns the producer epoch that the client sent, if any.
            pub(crate) fn epoch(&self) -> Option<Epoch> {
                match self {
                    Self::Append(op) => op.epoch(),
                    Self::Stage(op) => op.append.epoch(),
                    Self::Txn(transaction) => Some(transaction.request.epoch),
                    Self::Revoke(_) | Self::ReleasePage(_) => None,
                    $(Self::$op(op) => op.epoch(),)+
                    $(Self::$internal(_) => None,)+
                }
            }

            /// Returns the maximum encoded size of the operation in an entry, in bytes.
            pub fn encoded_bytes_max(&self) -> usize {
                match self {
                    Self::Append(op) => op.stored_bytes(),
                    Self::Stage(op) => op.encoded_bytes_max(),
                    Self::Txn(transaction) => transaction.encoded_bytes_max,
                    Self::Revoke(_) => LEASE_KEYS_BYTES_MAX + 2 * ASSIGNMENT_BYTES_MAX,
                    Self::ReleasePage(_) => release_resources::PAGE_BYTES_MAX,
                    $(Self::$op(op) => EFFECT_HEADER_BYTES + encoded_size(&op.to_op()) + ASSIGNMENT_BYTES_MAX,)+
                    $(Self::$internal(op) => {
                        EFFECT_HEADER_BYTES + encoded_size(op) + op.payload().len() + ASSIGNMENT_BYTES_MAX
                    })+
                }
            }

            /// Evaluates the operation against the state. Only transactions read `values`.
            pub fn evaluate(&self, state: &StateMachine, values: &dyn ValueReader) -> EvaluationResult {
                match self {
                    Self::Append(op) => evaluate_request(op, state, EntryEffect::Append),
                    Self::Stage(op) => state.evaluate_stage(op).unwrap_or_else(EvaluationResult::Reject),
                    Self::Txn(transaction) => {
                        state.evaluate_txn(transaction, values).unwrap_or_else(EvaluationResult::Reject)
                    }
                    Self::Revoke(op) => state.evaluate_revoke(*op),
                    Self::ReleasePage(op) => state.evaluate_release(op),
                    $(Self::$op(op) => evaluate_request(op, state, EntryEffect::$op),)+
                    $(Self::$internal(op) => evaluate_internal_op(op, state, EntryEffect::$internal),)+
                }
            }
        }

        impl EntryEffect {
            /// The names of all logged operations.
            pub const NAMES: &[&str] = &["Append", $(stringify!($op),)+ $(stringify!($internal),)+];

            /// Returns whether this is the effect of `request`. Always false for transactions and revocations.
            pub fn is_effect_of(&self, request: &Operation) -> bool {
                match (self, request) {
                    (Self::Append(logged), Operation::Append(op)) => {
                        (&logged.op.batch, logged.op.first_unacked) == (&op.batch, op.first_unacked)
                    }
                    (Self::StageBatch(logged), Operation::Stage(op)) => logged.op.batch() == op.append.batch,
                    $((Self::$op(logged), Operation::$op(request)) => logged.op == request.to_op(),)+
                    _ => false,
                }
            }

            /// See [`WriteOp::is_applicable`].
            pub(crate) fn is_applicable(&self, state: &StateMachine) -> bool {
                match self {
                    Self::Append(logged) => logged.op.is_applicable(logged.leader_assignment, state),
                    $(Self::$op(logged) => logged.op.is_applicable(logged.leader_assignment, state),)+
                    $(Self::$internal(logged) => logged.op.is_applicable((), state),)+
                }
            }

            /// Applies the effect to the state against which it was just evaluated. Returns the response for the
            /// client.
            pub(crate) fn apply(&self, state: &mut StateMachine) -> Response {
                match self {
                    Self::Append(logged) => logged.op.apply(logged.leader_assignment, state),
                    $(Self::$op(logged) => logged.op.apply(logged.leader_assignment, state),)+
                    $(Self::$internal(logged) => logged.op.apply(logged.leader_assignment, state),)+
                }
            }

            /// Returns a label such as "wrote Append", for tools that count the effects in a log.
            #[must_use]
            pub fn coverage_label(&self) -> &'static str {
                match self {
                    Self::Append(_) => "wrote Append",
                    $(Self::$op(_) => concat!("wrote ", stringify!($op)),)+
                    $(Self::$internal(_) => concat!("wrote ", stringify!($internal)),)+
                }
            }

            /// Returns the name of the operation.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self {
                    Self::Append(_) => "Append",
                    $(Self::$op(_) => stringify!($op),)+
                    $(Self::$internal(_) => stringify!($internal),)+
                }
            }

            /// Returns the encoded size of the effect in an entry, in bytes.
            #[must_use]
            pub fn encoded_bytes(&self) -> usize {
                match self {
                    Self::Append(logged) => logged.op.stored_bytes(),
                    $(Self::$op(logged) => logged.encoded_bytes(),)+
                    $(Self::$internal(logged) => logged.encoded_bytes(),)+
                }
            }

            /// Records the byte offset at which the effect ends in its entry's data, which locates its values or
            /// batches.
            pub fn set_end_byte_offset(&mut self, end: usize) {
                match self {
                    Self::Commit(logged) => logged.op.values_byte_offset = end - logged.op.concatenated_values.len(),
                    Self::RelocateValues(logged) => {
                        logged.op.values_byte_offset = end - logged.op.concatenated_values.len()
                    }
                    Self::RelocateChanges(logged) => {
                        logged.op.values_byte_offset = end - logged.op.concatenated_values.len()
                    }
                    Self::RelocateRecords(logged) => logged.op.batches_byte_offset = end - logged.op.batches.len(),
                    Self::RelocateStaged(logged) => logged.op.batches_byte_offset = end - logged.op.batches.len(),
                    Self::StageBatch(logged) => logged.op.stored_byte_offset = end - logged.op.payload().len(),
                    Self::Placement(logged) => logged.op.end_byte_offset = end,
                    Self::Append(logged) => logged.op.batch_byte_offset = end - logged.op.stored_bytes(),
                    _ => {}
                }
            }

            pub(crate) fn encode(&self, out: &mut BytesMut) {
                match self {
                    Self::Append(logged) => logged.encode(out),
                    $(Self::$op(logged) => {
                        encode_effect($op::OPCODE, &(&logged.op, &logged.leader_assignment), logged.op.payload(), out);
                    })+
                    $(Self::$internal(logged) => {
                        encode_effect($internal::OPCODE, &(&logged.op, &logged.leader_assignment), logged.op.payload(), out);
                    })+
                }
            }

            /// Decodes an effect that ends at byte `end` of the entry's data.
            pub(crate) fn decode(opcode: u32, body: Bytes, end: usize) -> Result<Self, EntryDecodeError> {
                // No operation has opcode 0.
                match u16::try_from(opcode).unwrap_or_default() {
                    AppendOp::OPCODE => LoggedOp::decode(body, end).map(Self::Append),
                    $($op::OPCODE => LoggedOp::decode_body(&body, end).map(Self::$op),)+
                    $($internal::OPCODE => LoggedOp::decode_body(&body, end).map(Self::$internal),)+
                    _ => Err(EntryDecodeError::UnknownEffect(opcode)),
                }
            }
        }

        /// A human-readable form of the operation and its assignment. The log uses a different encoding.
        impl Serialize for EntryEffect {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match self {
                    Self::Append(logged) => (&logged.op, &logged.leader_assignment).serialize(serializer),
                    $(Self::$op(logged) => (&logged.op, &logged.leader_assignment).serialize(serializer),)+
                    $(Self::$internal(logged) => (&logged.op, &logged.leader_assignment).serialize(serializer),)+
                }
            }
        }
    };
}

/// The change that an effect makes to keys.
#[derive(Clone, Debug)]
pub struct KeyChanges<'a> {
    /// The revision before the change.
    pub prev_revision: Revision,
    /// The writes to keys, in order. Never empty.
    pub key_writes: &'a [KeyWrite],
    /// The concatenated values.
    pub concatenated_values: Bytes,
}

impl KeyChanges<'_> {
    /// Returns whether the change only sets counters of id sequences or offsets of groups, which keep less history.
    #[must_use]
    pub fn is_progress_only(&self) -> bool {
        self.key_writes.iter().all(KeyWrite::puts_progress_key)
    }

    /// Returns the encoded size of the writes and their values, in bytes.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        encoded_size(&self.key_writes) + self.concatenated_values.len()
    }
}

impl EntryEffect {
    /// Returns the log offsets of the records that this effect appends, as a batch or by reference.
    #[must_use]
    pub fn appended_offsets(&self) -> Option<Range<Offset>> {
        let (first, count) = match self {
            Self::Append(done) => (done.leader_assignment.offset, done.op.batch.record_count()),
            Self::Placement(done) => (done.op.position_after(0).offset, done.op.run().record_count),
            _ => return None,
        };
        Some(first..first.plus(count.into()))
    }

    /// Returns the number of key writes in this effect. See `KeyWrite::changed_key_count`.
    pub fn key_write_count(&self) -> usize {
        self.key_changes().map_or(0, |change| change.key_writes.iter().map(KeyWrite::changed_key_count).sum())
    }

    /// Returns the changes that this effect makes to keys, if any.
    #[must_use]
    pub fn key_changes(&self) -> Option<KeyChanges<'_>> {
        let change = match self {
            Self::Commit(done) => KeyChanges {
                prev_revision: done.op.base_revision,
                key_writes: &done.op.key_writes,
                concatenated_values: done.op.concatenated_values.clone(),
            },
            Self::EndSession(done) => KeyChanges {
                prev_revision: done.op.base_revision,
                key_writes: &done.op.key_deletions,
                concatenated_values: Bytes::new(),
            },
            _ => return None,
        };
        (!change.key_writes.is_empty()).then_some(change)
    }
}

operations! {
    writes: OpenProducer(OpenProducerRequest) Resolve(ResolveRequest) Annotate(AnnotateRequest) Retire(RetireRequest)
        OpenSession(OpenSessionRequest) KeepAlive(KeepAliveRequest) Retain(RetainRequest)
        Trim(TrimRequest) ChangeMember(ChangeMemberRequest) ChangeTopic(ChangeTopicRequest)
        RaiseFeatureLevel(RaiseFeatureLevelRequest) SetRetentionRule(SetRetentionRuleRequest);
    internal: EndSession Commit RelocateValues LeaveJoint ExtendSessions TrimTopic RelocateRecords
        SplitExtent RelocateChanges StageBatch Placement ChangeStaged RelocateStaged AdvanceWindow
        ResolveRetention SetPrincipal Release;
    reads: GetEnd(GetEndRequest) Resolve(ResolveRequest) ListProducers(ListProducersRequest)
        Subscribe(SubscribeRequest) Range(RangeRequest) Watch(WatchQuery)
        Retain(RetainRequest) ListLeases(ListLeasesRequest) ListFences(ListFencesRequest)
        ListMembers(ListMembersRequest) ListGroups(ListGroupsRequest) ListTopics(ListTopicsRequest)
        ListTransactions(ListTransactionsRequest) ListRetentionRules(ListRetentionRulesRequest)
        PreviewRetention(PreviewRetentionRequest);
    broker: GetStatus BackupChunk;
}

fn evaluate_internal_op<C: WriteOp<Assignment = ()>>(
    op: &C,
    state: &StateMachine,
    effect: impl FnOnce(LoggedOp<C>) -> EntryEffect,
) -> EvaluationResult {
    if op.is_applicable((), state) {
        EvaluationResult::Write(effect(LoggedOp::new(op.clone())))
    } else {
        EvaluationResult::Reject(Rejection::Unavailable)
    }
}

fn evaluate_request<R: WriteRequest>(
    request: &R,
    state: &StateMachine,
    effect: impl FnOnce(LoggedOp<R::Op>) -> EntryEffect,
) -> EvaluationResult {
    match request.evaluate(state) {
        Ok(WriteEvaluation::Write(leader_assignment)) => {
            EvaluationResult::Write(effect(LoggedOp { op: request.to_op(), leader_assignment }))
        }
        Ok(WriteEvaluation::AlreadyApplied(response)) => EvaluationResult::AlreadyApplied(response),
        Ok(WriteEvaluation::Rebatched(batch)) => EvaluationResult::Rebatched(batch),
        Err(rejection) => EvaluationResult::Reject(rejection),
    }
}
