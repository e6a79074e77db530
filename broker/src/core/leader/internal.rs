//! What the leader proposes by itself: the end of expired sessions, trims, relocated values, a new feature level, and
//! the last steps of a change of the members.
//!
//! If such an operation panics, the leader retries it with backoff (`backoff.rs`), and goes on with all others.

use sequor_protocol::ProducerId;
use sequor_state::machine::Machine;
use sequor_state::ops::{Carry, Operation, RaiseLevel, SettleMembers};
use sequor_state::panics;

use super::backoff::InternalOperation;
use super::head::{Head, Leader};
use crate::core::applied::state::Applied;
use crate::core::panics::PanicReport;
use crate::core::time::Time;
use crate::core::{Core, EFFORT_PER_WRITE, Halt};

/// Maximum number of sessions that one entry ends. The next pass ends the others. Count.
const EXPIRIES_PER_ENTRY_MAX: usize = 1024;

impl Core {
    /// Proposes the operations that are due. The leader calls this when its queue is empty, so that a keep-alive that
    /// has already arrived still counts. Each kind has an entry of its own, so none has to make room for another.
    pub(super) fn propose_internal(&mut self, now: Time) {
        if self.is_ready_to_settle_members(now) {
            self.propose_one(
                now,
                InternalOperation::SettleMembers,
                &[Operation::SettleMembers(SettleMembers)],
            );
        }
        if let Some(level) = self.next_level() {
            self.propose_one(
                now,
                InternalOperation::RaiseLevel,
                &[Operation::RaiseLevel(RaiseLevel { level })],
            );
        }
        self.propose_expiries(now);
        self.propose_retention(now);
    }

    fn may_attempt(&self, now: Time, what: InternalOperation) -> bool {
        let leader = self.leading.as_ref().filter(|leader| leader.head.is_some());
        leader.is_some_and(|leader| leader.backoffs.allow(what, now)) && self.replica.may_propose()
    }

    /// Proposes an entry with these operations. Returns false if it has not attempted that, or after a panic.
    fn propose_one(&mut self, now: Time, what: InternalOperation, operations: &[Operation]) -> bool {
        let Some(mut draft) = self.may_attempt(now, what).then(|| self.begin_draft(now)).flatten() else {
            return false;
        };
        let written = self.contain(&mut draft, |core, draft| {
            operations.iter().for_each(|operation| draft.do_it(operation));
            core.trigger_injected_panic(what.name());
        });
        let is_written = written.is_ok();
        self.note_attempt(now, what, written);
        self.submit(draft);
        is_written
    }

    /// Schedules a retry of an operation that has panicked, or ends its backoff.
    fn note_attempt(&mut self, now: Time, what: InternalOperation, result: Result<(), panics::Panic>) {
        let Some(Leader { backoffs, .. }) = &mut self.leading else { return };
        match result {
            Ok(()) => backoffs.succeed(what),
            Err(panic) => {
                backoffs.fail(what, now);
                self.panics.record(PanicReport { operation: what.name(), lease: what.lease(), panic });
            }
        }
    }

    /// Ends as many expired sessions as the size and the work budget of one entry allow, but at least one.
    fn propose_expiries(&mut self, now: Time) {
        let due = self.sessions_due(now);
        let Some(mut draft) = (!due.is_empty()).then(|| self.begin_draft(now)).flatten() else { return };
        let bytes_max = self.entry_bytes_max();
        for session in due {
            let what = InternalOperation::LeaseExpiry(session);
            let fits = self.contain(&mut draft, |core, draft| {
                let end = draft.machine.end_of(session, false);
                core.works((1 + end.deleted.len()) * EFFORT_PER_WRITE);
                let operation = Operation::EndSession(end);
                let fits = draft.effects.is_empty() || draft.bytes + operation.bytes_max() <= bytes_max;
                if fits {
                    draft.do_it(&operation);
                    core.trigger_injected_panic(what.name());
                }
                fits
            });
            // An expiry that waits for the next entry has not succeeded: its backoff stays.
            if matches!(fits, Ok(false)) {
                break;
            }
            self.note_attempt(now, what, fits.map(drop));
            if self.budget_exhausted() {
                break;
            }
        }
        self.submit(draft);
    }

    /// The sessions to end because their keep-alives stopped. The list is empty while this broker refuses
    /// keep-alives, and for a while after that.
    fn sessions_due(&self, now: Time) -> Vec<ProducerId> {
        let Some(head) = self.head() else { return Vec::new() };
        let may_end = self.replica.may_end_sessions(now);
        let is_stale = sequor_wal::bugs::is_planted("stale-expiry");
        let state = if is_stale { self.state.machine() } else { &head.machine };
        let due = may_end.then(|| state.sessions_due(self.replica.log_time_ms(now))).into_iter().flatten();
        let due = due.filter(|session| self.may_attempt(now, InternalOperation::LeaseExpiry(*session)));
        due.take(EXPIRIES_PER_ENTRY_MAX).collect()
    }

    /// The feature level to which the leader can raise the cluster, if every broker knows a higher one than the
    /// cluster uses.
    fn next_level(&self) -> Option<u16> {
        let members = self.state.machine().members().iter();
        let level = members.map(|seated| self.replica.level_of(seated.member.id)).min()?;
        (level > self.head()?.machine.level()).then_some(level)
    }

    /// Proposes what retention needs now. After a panic, retention goes back to where it was, so it skips no value.
    fn propose_retention(&mut self, now: Time) {
        let what = InternalOperation::Retention;
        if !self.may_attempt(now, what) {
            return;
        }
        let progress = self.retention.progress();
        let is_done = match panics::catch(|| self.next_retention(now)) {
            Ok(operations) => operations.is_empty() || self.propose_one(now, what, &operations),
            Err(panic) => {
                self.note_attempt(now, what, Err(panic));
                false
            }
        };
        if !is_done {
            self.retention.go_back_to(progress);
        }
    }

    /// What the leader writes for retention in this pass, if it is time for something. All of it fits one entry.
    fn next_retention(&mut self, now: Time) -> Vec<Operation> {
        let Some(Leader { head: Some(Head { machine, index, .. }), is_deletion_blocked, .. }) =
            &mut self.leading
        else {
            return Vec::new();
        };
        let machine: &Machine = machine;
        let applied = Applied { state: &self.state, replica: &self.replica, effort: &self.effort };
        let mut due = self.retention.next_chores(now, applied, machine, self.settings.keep, &mut self.reads);
        // Only entries finish bulk deletions. Clients that wait for that may write none.
        *is_deletion_blocked &= machine.kv().pending_bulk_deletions() > 0;
        if *is_deletion_blocked && *index == self.state.index() {
            due.push(Operation::Carry(Carry::nothing(false)));
        }
        match self.retention.next_slice(now, applied, machine, &mut self.reads) {
            Ok(slice) => due.extend(slice),
            Err(error) => self.halt(Halt::Log(error)),
        }
        due
    }
}
