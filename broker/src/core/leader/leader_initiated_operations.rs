//! The operations that the leader proposes without a client request: session extensions and expiries, expiries of
//! transactions, trims, relocations, offline address changes, and the final steps of a membership change.
//!
//! If an internal operation panics, the leader retries it with backoff (`retry_after_panic.rs`) and continues with the
//! others.

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{ProducerId, TransactionError};
use sequor_state::{
    catch_panic,
    ops::{ChangeStaged, ExtendSessions, LeaveJoint, Operation, RelocateValues},
};

use super::{
    LeaderContext,
    failed_transactions::FailedTransactionSweep,
    membership::{address_changes, should_finish_membership_change},
    next_entry_builder::EntryDraft,
    proposer::Proposer,
    retry_after_panic::{InternalOperation, PanicBackoffs},
};
use crate::core::{
    HaltReason, applied_state::indexed_state_machine::AppliedView, panic_counts::PanicReport,
    work_budget::WORK_PER_WRITE,
};

/// Maximum number of sessions that one entry expires. The next iteration expires the rest.
const EXPIRIES_PER_ENTRY_MAX: usize = 1024;
/// An entry expires no further transaction once it has removed this many runs.
const EXPIRED_RUNS_PER_ENTRY: u32 = 256;

/// The parts of the leader that its internal operations borrow.
pub(super) struct InternalProposer<'a> {
    pub proposer: &'a mut Proposer,
    pub panic_backoffs: &'a mut PanicBackoffs,
    pub must_finish_bulk_deletions: &'a mut bool,
    pub failed_transactions: &'a mut FailedTransactionSweep,
}

impl InternalProposer<'_> {
    /// Proposes the internal operations that are due. The leader calls this only when no request is ready, so that
    /// keep-alives that have arrived take effect first. Each kind gets its own entry, so they do not compete for space.
    pub(super) fn propose_due_operations(&mut self, context: &mut LeaderContext<'_>) {
        if let Some(machine) = self.proposer.speculative_machine()
            && should_finish_membership_change(context, machine)
        {
            self.propose_internal_entry(
                context,
                InternalOperation::SettleMembers,
                &[Operation::LeaveJoint(LeaveJoint)],
            );
        }

        self.propose_session_extensions(context);
        self.propose_session_expiries(context);
    }

    /// Registers the addresses that an operator has changed offline, in one entry.
    pub(super) fn propose_pending_addresses(&mut self, context: &mut LeaderContext<'_>) {
        let Some(machine) = self.proposer.speculative_machine() else { return };
        let changes = address_changes(machine.members(), context.pending_addresses);
        if !changes.is_empty() && context.replica.can_write_essential_entries() {
            self.propose_internal_entry(context, InternalOperation::RegisterAddresses, &changes);
        }
    }

    /// Proposes the trims, relocations and expiries of transactions that are due. Requests cannot postpone them, or a
    /// busy log would grow.
    pub(super) fn propose_trims_and_relocations(&mut self, context: &mut LeaderContext<'_>) {
        // A relocation must not continue in another term.
        let applied =
            AppliedView { state: context.state, replica: context.replica, budget: context.work_budget };
        if context.retention.replan_and_check_segment_roll(context.log_pins, applied) {
            context.replica.log_mut().roll_segment();
        }

        self.propose_retention(context);
        self.propose_topic_trims(context);
        self.propose_transaction_expiries(context);
    }

    /// Pauses ids and tasks if a quarantined follower has reported lost commits. It repeats that report, so a failed
    /// attempt needs no retry.
    pub(super) fn propose_pause_after_lost_commits(&mut self, context: &mut LeaderContext<'_>) {
        let Some(holder) = context.replica.take_lost_commits_holder() else { return };
        if self.proposer.speculative_machine().is_some_and(|machine| !machine.is_paused_after_lost_commits())
        {
            self.propose_internal_draft(context, InternalOperation::RecoveryPause, |draft| {
                for effect in draft.state_machine.build_lost_commits_effects(holder) {
                    draft.add_effect(effect);
                }
            });
        }
    }

    /// Fails the staged transactions whose timeout has elapsed, or else removes obsolete failed ones.
    fn propose_transaction_expiries(&mut self, context: &mut LeaderContext<'_>) {
        let Some(machine) = self.proposer.speculative_machine() else { return };
        let mut expiries = Vec::new();
        let mut run_count = 0;
        let now_ms = context.log_time_ms();
        inject_bug!(StagedExpiryEarly, let now_ms = now_ms + 100);
        inject_bug!(StagedExpiryOmitted, return);
        for transaction in machine.staging().overdue(now_ms) {
            let reason = TransactionError::Expired { timeout_ms: transaction.timeout_ms };
            expiries.push(Operation::ChangeStaged(ChangeStaged::Fail(transaction.id, reason)));
            run_count += transaction.run_count.max(1);
            if run_count >= EXPIRED_RUNS_PER_ENTRY {
                break;
            }
        }
        if expiries.is_empty() {
            expiries = self.failed_transactions.due_aborts(context.now, machine, now_ms);
        }
        if !expiries.is_empty() && context.replica.can_write_reclaim_entries() {
            self.propose_internal_entry(context, InternalOperation::TransactionExpiry, &expiries);
        }
    }

    fn is_panic_backoff_over(&self, context: &LeaderContext<'_>, what: InternalOperation) -> bool {
        self.proposer.speculative_machine().is_some()
            && self.panic_backoffs.is_backoff_over(what, context.now)
            && context.replica.has_proposal_capacity()
    }

    /// Proposes an entry with these operations. Returns `false` if an operation panicked, or if nothing was attempted
    /// because of a backoff or because the leader cannot propose now.
    fn propose_internal_entry(
        &mut self,
        context: &mut LeaderContext<'_>,
        what: InternalOperation,
        operations: &[Operation],
    ) -> bool {
        self.propose_internal_draft(context, what, |draft| {
            operations.iter().for_each(|operation| draft.add_internal_operation(operation));
        })
    }

    /// Like [`Self::propose_internal_entry`], with a function that adds the effects.
    fn propose_internal_draft(
        &mut self,
        context: &mut LeaderContext<'_>,
        what: InternalOperation,
        add_effects: impl FnOnce(&mut EntryDraft),
    ) -> bool {
        let Some(mut draft) =
            self.is_panic_backoff_over(context, what).then(|| self.proposer.new_draft(context)).flatten()
        else {
            return false;
        };

        let written = self.proposer.run_with_rollback_on_panic(context, &mut draft, |context, draft| {
            add_effects(draft);
            context.injected_panics.panic_if_scheduled(what.name());
        });
        let is_written = written.is_ok();
        self.update_panic_backoff(context, what, written);
        self.proposer.propose_draft(context, draft, self.panic_backoffs);
        is_written
    }

    /// Schedules a retry if the operation panicked, and clears its backoff otherwise.
    fn update_panic_backoff(
        &mut self,
        context: &mut LeaderContext<'_>,
        what: InternalOperation,
        result: Result<(), catch_panic::CaughtPanic>,
    ) {
        match result {
            Ok(()) => self.panic_backoffs.record_success(what),
            Err(panic) => {
                self.panic_backoffs.record_failure(what, context.now);
                context.panics.record(PanicReport {
                    operation: what.name(),
                    expiring_lease: what.expiring_lease(),
                    panic,
                });
            }
        }
    }

    /// Gives the next inherited sessions one more TTL (`tracked_deadlines.rs`). They cannot expire before that.
    fn propose_session_extensions(&mut self, context: &mut LeaderContext<'_>) {
        if context.replica.can_write_essential_entries() {
            let sessions = self.proposer.next_sessions_to_extend();
            if !sessions.is_empty() {
                let extend = Operation::ExtendSessions(ExtendSessions { sessions });
                self.propose_internal_entry(context, InternalOperation::ExtendSessions, &[extend]);
            }
        }
    }

    /// Expires as many sessions as the size limit and CPU budget of one entry allow, but at least one.
    fn propose_session_expiries(&mut self, context: &mut LeaderContext<'_>) {
        let due = self.sessions_due_to_expire(context);
        let Some(mut draft) = (!due.is_empty()).then(|| self.proposer.new_draft(context)).flatten() else {
            return;
        };

        let bytes_max = context.entry_bytes_max();
        for session in due {
            let what = InternalOperation::LeaseExpiry(session);
            let fits = self.proposer.run_with_rollback_on_panic(context, &mut draft, |context, draft| {
                let end = draft.state_machine.build_end_session_op(session, false);
                context.work_budget.charge((1 + end.key_deletions.len()) * WORK_PER_WRITE);
                let operation = Operation::EndSession(end);
                let fits =
                    draft.effects.is_empty() || draft.bytes + operation.encoded_bytes_max() <= bytes_max;
                if fits {
                    draft.add_internal_operation(&operation);
                    context.injected_panics.panic_if_scheduled(what.name());
                }
                fits
            });

            // An expiry that is deferred to the next entry has not succeeded, so it keeps its backoff.
            if matches!(fits, Ok(false)) {
                break;
            }

            self.update_panic_backoff(context, what, fits.map(drop));
            if context.work_budget.is_exhausted() {
                break;
            }
        }
        self.proposer.propose_draft(context, draft, self.panic_backoffs);
    }

    /// Returns the sessions whose TTL has elapsed. The list is empty while this broker rejects keep-alives, and for a
    /// grace period afterwards.
    fn sessions_due_to_expire(&self, context: &LeaderContext<'_>) -> Vec<ProducerId> {
        if !context.replica.may_expire_sessions(context.now) {
            return Vec::new();
        }

        let due = self.proposer.expired_sessions(context.log_time_ms());
        let due = due
            .filter(|session| self.is_panic_backoff_over(context, InternalOperation::LeaseExpiry(*session)));
        due.take(EXPIRIES_PER_ENTRY_MAX).collect()
    }

    /// Proposes the retention operations that are due. After a panic, aborts the relocation so that it skips nothing.
    fn propose_retention(&mut self, context: &mut LeaderContext<'_>) {
        let what = InternalOperation::Retention;
        if !self.is_panic_backoff_over(context, what) {
            return;
        }

        let is_done = match catch_panic::catch(|| self.due_retention_operations(context)) {
            Ok(operations) => {
                operations.is_empty() || self.propose_internal_entry(context, what, &operations)
            }
            Err(panic) => {
                self.update_panic_backoff(context, what, Err(panic));
                false
            }
        };
        if !is_done {
            context.retention.abort_relocation();
        }
    }

    /// Proposes the trims of topics that are due, in an entry of their own.
    fn propose_topic_trims(&mut self, context: &mut LeaderContext<'_>) {
        let what = InternalOperation::TopicTrim;
        let Some(machine) = self.proposer.speculative_machine() else { return };
        let is_in_flight = self.proposer.speculative_index().is_some_and(|index| {
            (context.state.applied_index() + 1..=index).contains(&context.topic_trimmer.last_proposed_index)
        });
        let has_room = (self.proposer.free_commit_window_bytes() > 0 || !is_in_flight)
            && context.replica.can_write_reclaim_entries();
        if !has_room || !self.is_panic_backoff_over(context, what) {
            return;
        }

        let applied =
            AppliedView { state: context.state, replica: context.replica, budget: context.work_budget };
        let head = (machine, context.log_time_ms());
        match catch_panic::catch(|| {
            context.topic_trimmer.due_trim_operations(applied, head, context.read_service)
        }) {
            Ok(Ok(trims)) if trims.is_empty() => {}
            Ok(Ok(trims)) => {
                context.topic_trimmer.last_proposed_index = context.replica.next_index();
                self.propose_internal_entry(context, what, &trims);
            }
            Ok(Err(error)) => context.halt(HaltReason::Log(error)),
            Err(panic) => self.update_panic_backoff(context, what, Err(panic)),
        }
    }

    /// Returns the retention operations that are due in this iteration. Together they fit into one entry.
    fn due_retention_operations(&mut self, context: &mut LeaderContext<'_>) -> Vec<Operation> {
        let Some(machine) = self.proposer.speculative_machine() else { return Vec::new() };
        let applied =
            AppliedView { state: context.state, replica: context.replica, budget: context.work_budget };

        // Propose a no-op entry for pending bulk deletions: they advance only when entries are applied, and the clients
        // that wait for them may write nothing.
        *self.must_finish_bulk_deletions &= machine.kv().bulk_deletion_count() > 0;
        if *self.must_finish_bulk_deletions
            && self.proposer.speculative_index() == Some(context.state.applied_index())
        {
            return vec![Operation::RelocateValues(RelocateValues::empty(false))];
        }

        context.retention.due_operations(context.now, applied, machine, context.read_service).unwrap_or_else(
            |reason| {
                context.halt(reason);
                Vec::new()
            },
        )
    }
}
