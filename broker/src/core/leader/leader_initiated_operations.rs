//! The operations that the leader proposes without a client request: session extensions and expiries, trims,
//! relocations, feature level upgrades, and the final steps of a membership change.
//!
//! If an internal operation panics, the leader retries it with backoff (`retry_after_panic.rs`) and continues with the
//! others.

use sequor_protocol::ProducerId;
use sequor_state::{
    catch_panic,
    ops::{ExtendSessions, LeaveJoint, Operation, RaiseFeatureLevel, RelocateValues},
    state_machine::StateMachine,
};

use super::{
    leader_state::{LeaderState, SpeculativeState},
    retry_after_panic::InternalOperation,
};
use crate::core::{
    BrokerCore, HaltReason, WORK_PER_WRITE, applied_state::indexed_state_machine::AppliedView,
    panic_counts::PanicReport, time::MonotonicTime,
};

/// Maximum number of sessions that one entry expires. The next iteration expires the rest.
const EXPIRIES_PER_ENTRY_MAX: usize = 1024;

impl BrokerCore {
    /// Proposes the internal operations that are due. The leader calls this only when no request is ready, so that
    /// keep-alives that have arrived take effect first. Each kind gets its own entry, so they do not compete for space.
    pub(super) fn propose_internal(&mut self, now: MonotonicTime) {
        if self.should_finish_membership_change(now) {
            self.propose_one(now, InternalOperation::SettleMembers, &[Operation::LeaveJoint(LeaveJoint)]);
        }
        if let Some(level) = self.next_feature_level() {
            self.propose_one(
                now,
                InternalOperation::RaiseLevel,
                &[Operation::RaiseFeatureLevel(RaiseFeatureLevel { level })],
            );
        }
        self.propose_extensions(now);
        self.propose_expiries(now);
    }

    /// Proposes the trims and relocations that are due. Requests cannot postpone them, or a busy log would grow.
    pub(super) fn propose_maintenance(&mut self, now: MonotonicTime) {
        // A relocation must not continue in another term.
        self.plan_retention();
        self.propose_retention(now);
        self.propose_topic_trims(now);
    }

    fn may_attempt(&self, now: MonotonicTime, what: InternalOperation) -> bool {
        let leader = self.leader_state.as_ref().filter(|leader| leader.speculative.is_some());
        leader.is_some_and(|leader| leader.backoffs.allow(what, now)) && self.replica.may_propose()
    }

    /// Proposes an entry with these operations. Returns `false` if an operation panicked, or if nothing was attempted
    /// because of a backoff or because the leader cannot propose now.
    fn propose_one(&mut self, now: MonotonicTime, what: InternalOperation, operations: &[Operation]) -> bool {
        let Some(mut draft) = self.may_attempt(now, what).then(|| self.new_draft(now)).flatten() else {
            return false;
        };
        let written = self.catch_and_roll_back(&mut draft, |core, draft| {
            operations.iter().for_each(|operation| draft.write_internal(operation));
            core.trigger_injected_panic(what.name());
        });
        let is_written = written.is_ok();
        self.record_attempt(now, what, written);
        self.propose_draft(now, draft);
        is_written
    }

    /// Schedules a retry if the operation panicked, and clears its backoff otherwise.
    fn record_attempt(
        &mut self,
        now: MonotonicTime,
        what: InternalOperation,
        result: Result<(), catch_panic::CaughtPanic>,
    ) {
        let Some(LeaderState { backoffs, .. }) = &mut self.leader_state else { return };
        match result {
            Ok(()) => backoffs.succeed(what),
            Err(panic) => {
                backoffs.fail(what, now);
                self.panics.record(PanicReport { operation: what.name(), lease: what.lease(), panic });
            }
        }
    }

    /// Gives the next inherited sessions one more TTL (`tracked_deadlines.rs`). They cannot expire before that.
    fn propose_extensions(&mut self, now: MonotonicTime) {
        let Some(LeaderState { speculative: Some(head), deadlines, .. }) = &mut self.leader_state else {
            return;
        };
        if self.replica.can_write_essentials() {
            let sessions = deadlines.next_inherited(head.machine.sessions());
            if !sessions.is_empty() {
                let extend = Operation::ExtendSessions(ExtendSessions { sessions });
                self.propose_one(now, InternalOperation::ExtendSessions, &[extend]);
            }
        }
    }

    /// Expires as many sessions as the size limit and CPU budget of one entry allow, but at least one.
    fn propose_expiries(&mut self, now: MonotonicTime) {
        let due = self.sessions_due(now);
        let Some(mut draft) = (!due.is_empty()).then(|| self.new_draft(now)).flatten() else { return };
        let bytes_max = self.entry_bytes_max();
        for session in due {
            let what = InternalOperation::LeaseExpiry(session);
            let fits = self.catch_and_roll_back(&mut draft, |core, draft| {
                let end = draft.machine.end_session_op(session, false);
                core.charge_work((1 + end.deleted.len()) * WORK_PER_WRITE);
                let operation = Operation::EndSession(end);
                let fits = draft.effects.is_empty() || draft.bytes + operation.bytes_max() <= bytes_max;
                if fits {
                    draft.write_internal(&operation);
                    core.trigger_injected_panic(what.name());
                }
                fits
            });
            // An expiry that is deferred to the next entry has not succeeded, so it keeps its backoff.
            if matches!(fits, Ok(false)) {
                break;
            }
            self.record_attempt(now, what, fits.map(drop));
            if self.budget_exhausted() {
                break;
            }
        }
        self.propose_draft(now, draft);
    }

    /// Returns the sessions whose TTL has elapsed. The list is empty while this broker rejects keep-alives, and for a
    /// grace period afterwards.
    fn sessions_due(&self, now: MonotonicTime) -> Vec<ProducerId> {
        let leader = self.leader_state.as_ref().filter(|_| self.replica.may_expire_sessions(now));
        let Some(LeaderState { speculative: Some(head), deadlines, .. }) = leader else { return Vec::new() };
        let log_time_ms = self.replica.log_time_ms(now);
        let due = deadlines.expired(log_time_ms).chain(head.machine.expired_sessions(log_time_ms));
        let due = due.filter(|session| self.may_attempt(now, InternalOperation::LeaseExpiry(*session)));
        due.take(EXPIRIES_PER_ENTRY_MAX).collect()
    }

    /// Returns the highest feature level that every member supports, if it is above the cluster's current one.
    fn next_feature_level(&self) -> Option<u16> {
        let members = self.state.machine().members().iter();
        let level = members.map(|entry| self.replica.feature_level_of(entry.member.id)).min()?;
        (level > self.speculative()?.machine.level()).then_some(level)
    }

    /// Proposes the retention operations that are due. After a panic, aborts the relocation so that it skips nothing.
    fn propose_retention(&mut self, now: MonotonicTime) {
        let what = InternalOperation::Retention;
        if !self.may_attempt(now, what) {
            return;
        }
        let is_done = match catch_panic::catch(|| self.due_retention_operations(now)) {
            Ok(operations) => operations.is_empty() || self.propose_one(now, what, &operations),
            Err(panic) => {
                self.record_attempt(now, what, Err(panic));
                false
            }
        };
        if !is_done {
            self.retention.abort_relocation();
        }
    }

    /// Proposes the trims of topics that are due, in an entry of their own.
    fn propose_topic_trims(&mut self, now: MonotonicTime) {
        let what = InternalOperation::TopicTrim;
        let has_topics = self.speculative().is_some_and(|head| !head.machine.topics().is_empty());
        let is_in_flight = self.speculative().is_some_and(|head| {
            (self.state.index() + 1..=head.index).contains(&self.topic_trimmer.last_index)
        });
        let has_room = (self.window_bytes() > 0 || !is_in_flight) && self.replica.can_free_space();
        if !has_topics || !has_room || !self.may_attempt(now, what) {
            return;
        }
        let Some(LeaderState { speculative: Some(head), .. }) = &self.leader_state else { return };
        let applied =
            AppliedView { state: &self.state, replica: &self.replica, work_units: &self.work_units };
        let head = (&head.machine, self.replica.log_time_ms(now));
        match catch_panic::catch(|| self.topic_trimmer.due_operations(applied, head, &mut self.reads)) {
            Ok(Ok(trims)) if trims.is_empty() => {}
            Ok(Ok(trims)) => {
                self.topic_trimmer.last_index = self.replica.next_index();
                self.propose_one(now, what, &trims);
            }
            Ok(Err(error)) => self.halt(HaltReason::Log(error)),
            Err(panic) => self.record_attempt(now, what, Err(panic)),
        }
    }

    /// Returns the retention operations that are due in this iteration. Together they fit into one entry.
    fn due_retention_operations(&mut self, now: MonotonicTime) -> Vec<Operation> {
        let Some(LeaderState {
            speculative: Some(SpeculativeState { machine, index, .. }),
            must_finish_bulk_deletions: is_deletion_blocked,
            ..
        }) = &mut self.leader_state
        else {
            return Vec::new();
        };
        let machine: &StateMachine = machine;
        let applied =
            AppliedView { state: &self.state, replica: &self.replica, work_units: &self.work_units };
        // Propose a no-op entry for pending bulk deletions: they advance only when entries are applied, and the clients
        // that wait for them may write nothing.
        *is_deletion_blocked &= machine.kv().pending_bulk_deletions() > 0;
        if *is_deletion_blocked && *index == self.state.index() {
            return vec![Operation::RelocateValues(RelocateValues::empty(false))];
        }
        self.retention.due_operations(now, applied, machine, &mut self.reads).unwrap_or_else(|reason| {
            self.halt(reason);
            Vec::new()
        })
    }
}
