//! Checks every response of a broker against the log.
//!
//! For each request, the checker records the commit index when the request arrived and when the response was sent.
//! After the run, it replays the log into a state machine, which must produce exactly the recorded response at some
//! index between the two. The checker therefore needs no code for specific operations.
//!
//! The checker also verifies that a broker responds to every request on a live connection, and that a client, which
//! relies on this, sends no batch twice on one connection.
//!
//! The checker replays the log with the brokers' own state machine, so it cannot find a bug in that state machine.
//! `broker/tests/state_machine/reference_models.rs` finds such bugs by comparing the operations with a simple model.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::Display,
};

use bytes::Bytes;
use sequor_broker::core::{OutgoingResponse, RequestOrigin, StreamId};
use sequor_protocol::{
    GetEndRequest, OffsetSpec, ReadConsistency, Rejection, Request, RequestId, RequestMetadata, Response,
    RetryClass, Timeline, Token,
};
use sequor_state::{
    cluster::authorization::{Principal, bind_session_to_principal},
    entry_effects::{Commit, EntryEffect, EntryEffectIter},
    ops::{self, AppendOp, ReadContext},
    state_machine::{EvaluationResult, Operation, StateMachine},
};
use sequor_wal::Index;

use super::invariants::{InvariantViolation, violation_error};

/// The state is round-tripped through a checkpoint after this many entries.
const CHECKPOINT_INTERVAL: Index = 64;

/// Records requests and their responses, and checks them against the log at the end of a run.
#[derive(Debug, Default)]
pub(crate) struct ResponseChecker {
    pending: BTreeMap<(StreamId, RequestId), PendingRequest>,
    completed: Vec<CompletedRequest>,
    /// Set if a broker failed to reject an invalid request. Describes the response that it sent instead.
    missed_rejection_error: Option<String>,
}

/// The log indexes at the time when a request reached a broker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArrivalIndexes {
    /// The last entry that this broker had applied.
    pub(crate) local_applied_index: Index,
    /// The last entry that any broker knew to be committed. The response must not reflect an older state.
    pub(crate) cluster_commit_index: Index,
}

#[derive(Debug)]
struct PendingRequest {
    request: Request,
    fencing_tokens: Vec<Token>,
    indexes_at_arrival: ArrivalIndexes,
    /// Whether the request must have a response by the end of the run.
    requires_response: bool,
}

/// A request, classified as a write or a read.
#[derive(Debug)]
enum DecodedRequest {
    Write(Operation),
    Read(Request),
}

impl DecodedRequest {
    fn decode(request: Request) -> Result<Self, Rejection> {
        Ok(Operation::from_request(request)?.map_or_else(Self::Read, Self::Write))
    }
}

#[derive(Debug)]
struct CompletedRequest {
    request: DecodedRequest,
    fencing_tokens: Vec<Token>,
    response: Response,
    indexes_at_arrival: ArrivalIndexes,
    /// The responding broker's commit index when it sent the response.
    response_commit_index: Index,
    /// The log time when the response was sent. It matters because old revisions are compacted as time passes, even
    /// between entries.
    response_log_time_ms: u64,
}

impl ResponseChecker {
    /// Records that a request has reached a broker.
    pub(crate) fn record_request(
        &mut self,
        caller: RequestOrigin,
        context: &RequestMetadata,
        request: &Request,
        mut indexes_at_arrival: ArrivalIndexes,
    ) {
        if context.reads == ReadConsistency::Stale {
            // A stale read may lag behind the commit index. The history checker verifies that it is recent enough for
            // the client's session.
            indexes_at_arrival.cluster_commit_index = 0;
        }

        // All clients of a simulation are administrators.
        let request = bind_session_to_principal(&Principal::administrator(), request.clone());
        let pending = PendingRequest {
            request,
            fencing_tokens: context.tokens.clone(),
            indexes_at_arrival,
            requires_response: false,
        };

        let key = (caller.stream, caller.id);
        if self.pending.insert(key, pending).is_some() {
            // The request ID is already in flight, so the two responses could not be told apart: check neither. The
            // client library never reuses such an ID.
            self.pending.remove(&key);
        }
    }

    /// Checks that no copy of a newly arrived batch is waiting for its response on the same stream.
    ///
    /// # Errors
    /// Fails if there is such a copy.
    pub(crate) fn check_no_pending_duplicate(
        &self,
        stream: StreamId,
        request: &Request,
    ) -> Result<(), InvariantViolation> {
        let Request::Append(append) = request else { return Ok(()) };
        let mut pending = self.pending.range((stream, RequestId(0))..=(stream, RequestId(u64::MAX)));
        match pending
            .find(|(_, it)| matches!(&it.request, Request::Append(copy) if copy.batch == append.batch))
        {
            Some(((_, id), _)) => {
                violation_error(format!("the batch of request {id} was resent on the same connection"))
            }
            None => Ok(()),
        }
    }

    /// Requires a response to each request that has arrived so far: see [`Self::check_required_responses`].
    pub(crate) fn require_responses_to_pending(&mut self) {
        self.pending.values_mut().for_each(|pending| pending.requires_response = true);
    }

    /// Checks that the required responses were sent, on the streams for which `is_open` holds.
    ///
    /// # Errors
    /// Fails if a response is missing.
    pub(crate) fn check_required_responses(
        &self,
        is_open: impl Fn(StreamId) -> bool,
    ) -> Result<(), InvariantViolation> {
        match self.pending.iter().find(|((stream, _), pending)| pending.requires_response && is_open(*stream))
        {
            Some((_, pending)) => {
                violation_error(format!("no response on a live connection to {:?}", pending.request))
            }
            None => Ok(()),
        }
    }

    /// Records a broker's response, with the broker's commit index (`until`) and log time when it was sent.
    pub(crate) fn record_response(
        &mut self,
        reply: &OutgoingResponse,
        until: Index,
        response_log_time_ms: u64,
    ) {
        if !reply.response.is_final() {
            return;
        }
        let Some(PendingRequest { request, fencing_tokens, indexes_at_arrival, .. }) =
            self.pending.remove(&(reply.caller.stream, reply.caller.id))
        else {
            return;
        };

        let mut response = reply.response.clone();
        if let Response::ListTopics(page) = &mut response {
            // The estimate depends on the broker's segments.
            page.erasure = None;
        }

        match request.check().and_then(|()| DecodedRequest::decode(request)) {
            // A search reads the log, not only the state. `topic_checker.rs` checks its response.
            Ok(DecodedRequest::Read(Request::GetEnd(GetEndRequest { at, topic: Some(_) })))
                if at != OffsetSpec::Now => {}
            Ok(request) if depends_on_state(&response) => {
                self.completed.push(CompletedRequest {
                    request,
                    fencing_tokens,
                    response,
                    indexes_at_arrival,
                    response_commit_index: until,
                    response_log_time_ms,
                });
            }
            Err(reason) if !matches!(response, Response::Rejected(_)) => {
                self.missed_rejection_error =
                    Some(format!("a request that must be rejected ({reason}) got the response {response:?}"));
            }
            _ => {}
        }
    }

    /// Replays a log, with checkpoints on the way, and checks all responses. The log is given as the data of its
    /// entries, starting at index 1. Returns the final state.
    ///
    /// # Errors
    /// Fails if a response does not match the replayed state, or if an entry cannot be applied.
    pub(crate) fn check_against_log(
        mut self,
        mut state: StateMachine,
        timeline: Timeline,
        log: impl Iterator<Item = Result<Bytes, InvariantViolation>>,
    ) -> Result<StateMachine, InvariantViolation> {
        if let Some(wrong) = self.missed_rejection_error {
            return violation_error(wrong);
        }

        self.completed.sort_by_key(|completed| completed.indexes_at_arrival.local_applied_index);
        let mut later = VecDeque::from(self.completed);
        let mut open = Vec::new();
        let mut entries = Vec::new();
        for (index, data) in (0..).zip(std::iter::once(Ok(Bytes::new())).chain(log)) {
            entries.push(data?);
            apply_entry_and_match_responses(&mut state, timeline, &entries, &mut open)?;
            while later
                .front()
                .is_some_and(|completed| completed.indexes_at_arrival.local_applied_index <= index)
            {
                open.extend(later.pop_front());
            }
            open.retain(|completed| {
                !completed.matches_state_after_entry(index, read_context_of(&state, timeline, &entries))
            });

            let matches_later = |completed: &CompletedRequest| {
                let mut aged = state.clone();
                aged.begin_entry(index + 1, completed.response_log_time_ms, 0)
                    && completed.matches_state_after_entry(index, read_context_of(&aged, timeline, &entries))
            };
            open.retain(|completed| completed.response_commit_index > index || !matches_later(completed));
            if let Some(completed) = open.iter().find(|completed| completed.response_commit_index <= index) {
                return violation_error(completed.violation_message());
            }
        }

        open.iter()
            .chain(&later)
            .next()
            .map_or(Ok(state), |completed| violation_error(completed.violation_message()))
    }
}

fn read_context_of<'a>(
    state: &'a StateMachine,
    timeline: Timeline,
    entries: &'a Vec<Bytes>,
) -> ReadContext<'a> {
    ReadContext { state, timeline, log_time_ms: state.log_time_ms(), value_reader: entries }
}

/// Applies the last entry, and removes from `open` each response that matches the state during or after that entry.
fn apply_entry_and_match_responses(
    state: &mut StateMachine,
    timeline: Timeline,
    entries: &Vec<Bytes>,
    open: &mut Vec<CompletedRequest>,
) -> Result<(), InvariantViolation> {
    let index = entries.len() as Index - 1;
    let Some(data) = entries.last().filter(|data| !data.is_empty()) else { return Ok(()) };
    let wrong = |what: &dyn Display| InvariantViolation(format!("entry {index} cannot be replayed: {what}"));
    let effects = EntryEffectIter::from_entry_data(data.clone()).map_err(|error| wrong(&error))?;
    if !state.begin_entry(index, effects.header.log_time_ms, effects.header.wall_ms) {
        return Err(wrong(&"its log time is before that of the previous entry"));
    }

    for (at, effect) in effects.enumerate() {
        let effect = effect.map_err(|error| wrong(&error))?;
        let view = read_context_of(state, timeline, entries);
        if at > 0 {
            open.retain(|completed| !completed.matches_state_within_entry(index, view));
        }
        if let EntryEffect::Commit(commit) = &effect {
            open.retain(|completed| !completed.matches_txn_commit(index, &commit.op, view));
        }
        let response = state.apply(&effect).map_err(|error| wrong(&error))?;
        open.retain(|completed| !completed.matches_effect(index, &effect, &response));
    }

    if index.is_multiple_of(CHECKPOINT_INTERVAL) {
        let sections = state.encode();
        let sections = sections.iter().map(|section| (section.id, section.content()));
        *state = StateMachine::decode(sections).map_err(|error| wrong(&error))?;
    }
    Ok(())
}

/// Returns whether a response depends on the state machine. Other responses depend only on the broker or the
/// connection.
fn depends_on_state(response: &Response) -> bool {
    match response {
        Response::GetStatus(_)
        | Response::LeaderChanged(_)
        | Response::MembersChanged(_)
        | Response::FollowerUnreachable(_) => false,
        // These listings also depend on the broker's clock: they contain a lease's remaining TTL, a group's waiting
        // time and a transaction's age.
        Response::ListLeases(_) | Response::ListGroups(_) | Response::ListTransactions(_) => false,
        Response::Rejected(
            Rejection::Internal { .. }
            | Rejection::DeadlinePassed { .. }
            | Rejection::TimelineMismatch { .. }
            | Rejection::Unsupported { .. },
        ) => false,
        Response::Rejected(rejection) => rejection.retry_class() == RetryClass::Permanent,
        _ => true,
    }
}

impl CompletedRequest {
    /// Returns whether the state after the entry at `index` produces this response.
    fn matches_state_after_entry(&self, index: Index, view: ReadContext<'_>) -> bool {
        index <= self.response_commit_index
            && self.matches_state(view, index >= self.indexes_at_arrival.cluster_commit_index)
    }

    /// Returns whether the state in the middle of the entry at `index` produces this response.
    fn matches_state_within_entry(&self, index: Index, view: ReadContext<'_>) -> bool {
        index <= self.response_commit_index
            && self.matches_state(view, index > self.indexes_at_arrival.cluster_commit_index)
    }

    fn matches_state(&self, view: ReadContext<'_>, is_recent: bool) -> bool {
        match &self.request {
            DecodedRequest::Read(request) => {
                is_recent
                    && ops::execute_read(request, view).unwrap_or_else(Response::Rejected) == self.response
            }
            DecodedRequest::Write(operation) => {
                let evaluation = operation.evaluate(view.state, view.value_reader);
                (is_recent || ops::is_evaluation_final(operation, &evaluation))
                    && self.matches_evaluation(view.state, evaluation)
            }
        }
    }

    /// Returns whether this response is the rejection for fencing tokens that do not match the fences.
    fn matches_fencing_rejection(&self, state: &StateMachine, effects: &[EntryEffect]) -> bool {
        let rejection =
            state.check_fencing_tokens(&Principal::administrator(), effects, &self.fencing_tokens).err();
        rejection.is_some_and(|rejection| Response::Rejected(rejection) == self.response)
    }

    fn matches_evaluation(&self, state: &StateMachine, evaluation: EvaluationResult) -> bool {
        match evaluation {
            EvaluationResult::Write(effect) => self.matches_fencing_rejection(state, &[effect]),
            EvaluationResult::Commit(effects, _) => self.matches_fencing_rejection(state, &effects),
            EvaluationResult::AlreadyApplied(response) => response == self.response,
            EvaluationResult::Reject(rejection) => Response::Rejected(rejection) == self.response,
            // The retry has different batch boundaries, so the broker compared its records one by one. The history
            // checker verifies their contents.
            EvaluationResult::Rebatched(batch) => match &self.response {
                Response::Rejected(Rejection::AlreadyCommitted { .. }) => {
                    state.is_original_batch_trimmed(&batch)
                }
                Response::Append(_) | Response::Rejected(Rejection::SequenceReused { .. }) => true,
                _ => false,
            },
        }
    }

    /// Returns whether this response belongs to an effect of the entry at `index`.
    fn matches_effect(&self, index: Index, effect: &EntryEffect, response: &Response) -> bool {
        (self.indexes_at_arrival.cluster_commit_index + 1..=self.response_commit_index).contains(&index)
            && *response == self.response
            && match (&self.request, effect) {
                (DecodedRequest::Write(Operation::Revoke(revoke)), EntryEffect::EndSession(end)) => {
                    end.op.is_revoked && end.op.session == revoke.session
                }
                (DecodedRequest::Write(requested), effect) => effect.is_effect_of(requested),
                _ => false,
            }
    }

    /// Returns whether this response belongs to the transaction that the entry at `index` is about to apply to this
    /// state.
    fn matches_txn_commit(&self, index: Index, commit: &Commit, view: ReadContext<'_>) -> bool {
        let DecodedRequest::Write(operation @ Operation::Txn(transaction)) = &self.request else {
            return false;
        };
        let txn = &transaction.request;
        (self.indexes_at_arrival.cluster_commit_index + 1..=self.response_commit_index).contains(&index)
            && (txn.producer, txn.first, txn.idempotency_key)
                == (commit.producer, commit.first_sequence, commit.idempotency_key)
            && matches!(operation.evaluate(view.state, view.value_reader), EvaluationResult::Commit(_, response) if response == self.response)
    }

    fn violation_message(&self) -> String {
        let Self {
            request,
            response,
            indexes_at_arrival: ArrivalIndexes { cluster_commit_index, .. },
            response_commit_index: until,
            ..
        } = self;

        let request = match request {
            // Summarize the batch: printing all of its bytes would make it hard to identify.
            DecodedRequest::Write(Operation::Append(AppendOp { batch, .. })) => {
                let producer = batch.producer();
                let epoch = batch.epoch();
                let first = batch.first_sequence();
                format!(
                    "{} records of producer {producer}, epoch {epoch}, from {first} on",
                    batch.record_count()
                )
            }
            DecodedRequest::Write(Operation::Txn(transaction)) => format!("{:?}", transaction.request),
            DecodedRequest::Write(operation) => format!("{operation:?}"),
            DecodedRequest::Read(query) => format!("{query:?}"),
        };
        format!(
            "RESPONSE NOT IN LOG: {request}: {response:?}; no entry from {cluster_commit_index} to {until} produces it"
        )
    }
}

#[cfg(test)]
mod tests {
    use sequor_protocol::{
        AppendRequest, Epoch, Instance, LogBounds, Offset, OpenProducerRequest, ProducerId, Revision,
        Sequence,
        batch::{Batch, BatchBuilder},
    };
    use sequor_state::entry_effects::{self, EntryDataHeader};

    use super::*;
    use crate::{brokers::machine::TIMELINE, world::initial_config};

    fn open_producer_request(instance: u8) -> OpenProducerRequest {
        OpenProducerRequest { name: "a".into(), instance: Instance([instance; 16]), expected_epoch: Epoch(0) }
    }

    /// Returns a log in which a client opens a producer and then writes one record, and both responses.
    fn sample_log() -> ([Bytes; 2], [Response; 2]) {
        let mut builder = BatchBuilder::new();
        builder.push_value(None, b"x", 0).unwrap();
        let batch = Batch::parse(builder.seal(ProducerId(1), Epoch(1), Sequence(0))).unwrap();
        let mut state = StateMachine::new(&initial_config(1));
        let write = Operation::Append(AppendOp::new(batch, Sequence(0)));
        let entries = [Operation::OpenProducer(open_producer_request(1)), write].map(|operation| {
            let EvaluationResult::Write(effect) = state.evaluate(&operation) else {
                panic!("the operation is valid")
            };
            let envelope = EntryDataHeader { feature_level: 1, log_time_ms: 1, wall_ms: 0 };
            (
                entry_effects::encode_entry_data(envelope, std::slice::from_ref(&effect)),
                state.apply_unchecked(&effect),
            )
        });
        (entries.clone().map(|(data, _)| data), entries.map(|(_, response)| response))
    }

    /// Returns whether the checker accepts this response for the test log. `cluster_commit_index` entries were
    /// committed when the request arrived, and all entries when the response was sent.
    fn checker_accepts(
        request: impl Into<Request>,
        response: &Response,
        cluster_commit_index: Index,
    ) -> bool {
        let mut checker = ResponseChecker::default();
        let caller = RequestOrigin::default();
        checker.record_request(
            caller,
            &RequestMetadata::default(),
            &request.into(),
            ArrivalIndexes { local_applied_index: cluster_commit_index, cluster_commit_index },
        );

        checker.record_response(&OutgoingResponse { caller, response: response.clone() }, 2, 1);
        checker
            .check_against_log(
                StateMachine::new(&initial_config(1)),
                TIMELINE,
                sample_log().0.into_iter().map(Ok),
            )
            .is_ok()
    }

    #[test]
    fn response_must_match_the_log() {
        let [opened, _] = sample_log().1;
        assert!(checker_accepts(open_producer_request(1), &opened, 0), "it was written");
        assert!(!checker_accepts(open_producer_request(2), &opened, 0), "another instance opened it");
        let fenced =
            |by| Response::Rejected(Rejection::Fenced { by: Epoch(by), at: Offset(0), next: Sequence(0) });
        assert!(checker_accepts(open_producer_request(2), &fenced(1), 0));
        assert!(!checker_accepts(open_producer_request(2), &fenced(2), 0), "that epoch never existed");
    }

    #[test]
    fn pending_batch_must_not_be_resent_and_must_get_a_response() {
        let mut checker = ResponseChecker::default();
        let caller = RequestOrigin::default();
        let append = AppendRequest::new("batch".into(), Sequence(0)).into();
        checker.record_request(
            caller,
            &RequestMetadata::default(),
            &append,
            ArrivalIndexes { local_applied_index: 0, cluster_commit_index: 0 },
        );

        checker.require_responses_to_pending();
        assert!(checker.check_no_pending_duplicate(caller.stream, &append).is_err());
        assert!(checker.check_no_pending_duplicate(StreamId(9), &append).is_ok());
        assert!(
            checker.check_required_responses(|_| true).is_err()
                && checker.check_required_responses(|_| false).is_ok()
        );

        let response = Response::Rejected(Rejection::Unavailable);
        checker.record_response(&OutgoingResponse { caller, response }, 0, 0);
        assert!(
            checker.check_no_pending_duplicate(caller.stream, &append).is_ok()
                && checker.check_required_responses(|_| true).is_ok()
        );
    }

    #[test]
    fn response_must_not_be_stale() {
        let end = |end| {
            Response::GetEnd(LogBounds {
                first: Offset(0),
                end: Offset(end),
                revision: Revision(1),
                timeline: TIMELINE,
                topic_id: None,
                last_removal: sequor_protocol::RemovalId::NONE,
            })
        };
        assert!(
            checker_accepts(GetEndRequest::current(), &end(0), 1)
                && checker_accepts(GetEndRequest::current(), &end(1), 1)
        );
        assert!(
            !checker_accepts(GetEndRequest::current(), &end(0), 2),
            "the record was committed before the request"
        );
        assert!(!checker_accepts(GetEndRequest::current(), &end(2), 0), "the log never had that end offset");
    }
}
