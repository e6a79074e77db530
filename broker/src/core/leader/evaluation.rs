//! Evaluates one write request against a draft, and adds the result to that draft.
//!
//! These functions modify nothing but the draft, so the leader can recover from a panic in them.

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{ProducerId, ProtocolFeature, Rejection, Response, Token};
use sequor_state::{
    cluster::authorization::Principal,
    ops::{self, EntryEffect, EvaluationResult, Operation},
    state_machine::StateMachine,
};
use sequor_wal::{PrefetchTask, ReadError};

use super::{
    LeaderContext, next_entry_builder::EntryDraft, pending_responses::PendingResponse,
    request_queue::QueuedRequest, retry_after_panic::PanicBackoffs, space_shares::check_space_shares,
};
use crate::core::{reads::ReadRequest, work_budget::WORK_PER_WRITE};

/// The result of checking and evaluating a request, before it is added to the entry that the leader is building.
pub(super) enum AdmissionResult {
    /// A response that can be sent at once, without first confirming leadership.
    Immediate(Response),
    /// The request needs values that are only on disk.
    NeedsDiskRead(ProducerId, Vec<PrefetchTask>),
    Unreadable(ReadError),
    Evaluated(EvaluationResult),
}

/// Evaluates a request against the draft without modifying it.
pub(super) fn evaluate(
    context: &LeaderContext<'_>,
    draft: &EntryDraft,
    queued_request: &QueuedRequest,
    operation: &Operation,
) -> AdmissionResult {
    if let Some(principal) = context.clients.non_admin_principal(queued_request.caller.client)
        && let Err(rejection) = draft.state_machine.check_operation_access(principal, operation)
    {
        return AdmissionResult::Evaluated(EvaluationResult::Reject(rejection));
    }
    if operation.feature_level() > draft.state_machine.feature_level() {
        let what = ProtocolFeature::Level(operation.feature_level());
        return AdmissionResult::Immediate(Response::Rejected(Rejection::Unsupported { what }));
    }

    let values = context.applied_view().value_reader(queued_request.disk_read_retries.blocking_policy());
    let values = values.with_draft(draft.state_machine.entry_index(), &draft.values_by_byte_offset);
    let state = &draft.state_machine;
    inject_bug!(ComparedOnApplied if matches!(operation, Operation::Txn(_)), let state = context.state.machine());
    let evaluation = operation.evaluate(state, &values);
    match (values.into_prefetch_tasks(), queued_request.request.producer()) {
        (Ok(fetches), Some(producer)) if !fetches.is_empty() => {
            return AdmissionResult::NeedsDiskRead(producer, fetches);
        }
        (Ok(_), _) => {}
        (Err(error), _) => return AdmissionResult::Unreadable(error),
    }

    // Respond without confirming leadership if no later entry can change the result, and the applied state gives
    // the same result.
    let is_final = ops::is_evaluation_final(operation, &evaluation)
        && context.state.machine().evaluate(operation) == evaluation;
    inject_bug!(UncommittedDuplicate, let is_final = ops::is_evaluation_final(operation, &evaluation));
    match evaluation {
        EvaluationResult::AlreadyApplied(response) if is_final => AdmissionResult::Immediate(response),
        EvaluationResult::Reject(rejection) if is_final => {
            AdmissionResult::Immediate(Response::Rejected(rejection))
        }
        evaluation => match context.replica.disk_fault_rejection(operation, &evaluation) {
            Some(rejection) => AdmissionResult::Immediate(Response::Rejected(rejection)),
            None => AdmissionResult::Evaluated(evaluation),
        },
    }
}

/// Checks that the fences and their leases allow these effects.
pub(super) fn check_fences(
    state: &StateMachine,
    backoffs: &PanicBackoffs,
    principal: &Principal,
    tokens: &[Token],
    effects: &[EntryEffect],
) -> Result<(), Rejection> {
    state.check_fencing_tokens(principal, effects, tokens)?;
    if backoffs.is_empty() {
        return Ok(());
    }
    state.check_leases_not_expired(effects, |lease| backoffs.has_lease_expiry_panicked(lease, state))
}

/// Checks that an evaluation's effects keep a principal within its quotas, and within the limits that it shares.
pub(super) fn check_limits(
    context: &LeaderContext<'_>,
    state: &StateMachine,
    principal: &Principal,
    evaluation: &EvaluationResult,
) -> Result<(), Rejection> {
    let growth = state.resource_growth(evaluation.effects());
    state.check_quotas(principal, evaluation.effects(), &growth)?;
    state.check_shared_tables(principal, &growth)?;
    check_space_shares(context, state, principal, evaluation, &growth)
}

/// Adds an evaluation's effects and audit record to the draft, unless `checked` has a rejection for them.
pub(super) fn add_to_draft(
    context: &LeaderContext<'_>,
    draft: &mut EntryDraft,
    principal: &Principal,
    evaluation: EvaluationResult,
    checked: Result<(), Rejection>,
) -> PendingResponse {
    let effects = evaluation.effects();
    context
        .work_budget
        .charge(effects.iter().map(EntryEffect::key_write_count).sum::<usize>() * WORK_PER_WRITE);
    if let Err(rejection) = checked {
        return PendingResponse::NoWrite(Response::Rejected(rejection));
    }

    let changes = draft.state_machine.auditable_changes(principal, effects);
    if !effects.is_empty()
        && let Some(effect) = draft.state_machine.build_set_principal_effect(principal)
    {
        draft.add_effect(effect);
    }
    let pending = match evaluation {
        EvaluationResult::Write(effect) => PendingResponse::Write(draft.add_effect(effect)),
        EvaluationResult::Commit(effects, response) => {
            for mut effect in effects {
                draft.state_machine.assign_batch_position(&mut effect);
                draft.add_effect(effect);
            }
            PendingResponse::Write(response)
        }
        EvaluationResult::AlreadyApplied(response) => PendingResponse::NoWrite(response),
        EvaluationResult::Reject(rejection) => PendingResponse::NoWrite(Response::Rejected(rejection)),
        // The batch resends sequence numbers with different batch boundaries. Its records are compared with the
        // stored ones later, once this broker has applied them.
        EvaluationResult::Rebatched(batch) => PendingResponse::Read(ReadRequest::Rebatched(batch)),
    };
    if matches!(pending, PendingResponse::Write(_))
        && let Some(note) =
            draft.state_machine.build_audit_effect(principal, context.replica.agreed_wall_ms(), changes)
    {
        draft.add_effect(note);
    }
    pending
}
