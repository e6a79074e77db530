//! Proposes the leader's entries, and tracks the state that they lead to.
//!
//! The *speculative state* is the applied state plus the entries that this leader has proposed in its term and not yet
//! applied. It exists only once the leader has applied an entry of its own term.

use std::collections::VecDeque;

use sequor_injected_bugs::inject_bug;
use sequor_protocol::{BrokerCounters, ListLeasesResponse, ProducerId, Rejection, Response};
use sequor_state::{
    catch_panic::{self, CaughtPanic},
    entry_effects::{self, EntryDataHeader},
    keys::kv::KvView,
    ops::EntryEffect,
    state_machine::StateMachine,
};
use sequor_wal::{Index, Term};

use super::{
    LeaderContext,
    commit_window::CommitWindow,
    next_entry_builder::EntryDraft,
    retry_after_panic::{InternalOperation, PanicBackoffs},
    tracked_deadlines::TrackedDeadlines,
};
use crate::core::applied_state::indexed_state_machine::AppliedState;

/// After this many entries, the leader replaces its speculative state by a clone of the applied state. The next entry
/// then copies the parts of the applied state that it changes.
const SHARING_INTERVAL_ENTRIES: u64 = 256;

/// Creates drafts from the speculative state, and advances that state when Raft accepts a draft's entry.
#[derive(Debug)]
pub(in crate::core) struct Proposer {
    term: Term,
    /// `None` until the leader has applied an entry of its own term, because before that it may not know all committed
    /// entries.
    speculative: Option<SpeculativeState>,
    session_deadlines: TrackedDeadlines,
    window: CommitWindow,
}

/// The state against which the leader evaluates requests: the applied state plus its proposed entries.
#[derive(Debug)]
struct SpeculativeState {
    /// Index of the last entry that this state includes.
    index: Index,
    machine: StateMachine,
    /// The index at which `machine` was last cloned from the applied state.
    cloned_at_index: Index,
    /// For each proposed entry that is not applied yet: its index, and the key-value view after it.
    unapplied_kv_views: VecDeque<(Index, KvView)>,
}

impl Proposer {
    pub(super) fn new(term: Term) -> Self {
        Self {
            term,
            speculative: None,
            session_deadlines: TrackedDeadlines::new(),
            window: CommitWindow::default(),
        }
    }

    pub(in crate::core) fn term(&self) -> Term {
        self.term
    }

    /// Returns the free bytes of the commit window.
    pub(in crate::core) fn free_commit_window_bytes(&self) -> usize {
        self.window.available_bytes()
    }

    /// Returns the state after all proposed entries, or `None` if the leader cannot evaluate requests yet.
    pub(in crate::core) fn speculative_machine(&self) -> Option<&StateMachine> {
        self.speculative.as_ref().map(|head| &head.machine)
    }

    /// Returns the index of the last entry that the speculative state includes.
    pub(super) fn speculative_index(&self) -> Option<Index> {
        self.speculative.as_ref().map(|head| head.index)
    }

    /// Updates the commit window, and creates the speculative state once the leader knows all committed entries.
    pub(super) fn observe_commits(&mut self, context: &mut LeaderContext<'_>) {
        let commit = context.replica.commit_index();
        self.window.record_commit(context.now, commit, context.replica.election_timeout_us());
        inject_bug!(SpeculativeStateDroppedAtCommit, self.speculative.take_if(|head| head.index <= commit));

        if context.replica.can_evaluate_requests() && self.speculative.is_none() {
            context.replica.cap_session_expiry_grace(context.now, context.state.machine());
            self.speculative = Some(SpeculativeState {
                index: context.state.applied_index(),
                machine: context.state.machine().clone(),
                cloned_at_index: context.state.applied_index(),
                unapplied_kv_views: VecDeque::new(),
            });
        }
    }

    /// Returns an empty draft of the next entry, or `None` if there is no speculative state yet.
    pub(super) fn new_draft(&self, context: &LeaderContext<'_>) -> Option<EntryDraft> {
        Some(EntryDraft::new(
            self.speculative_machine()?,
            context.replica.next_index(),
            context.log_time_ms(),
            u64::try_from(context.replica.agreed_wall_ms()).unwrap_or_default(),
        ))
    }

    /// Runs `step` on the draft entry, and charges its CPU cost to this event-loop iteration. If `step` panics,
    /// rebuilds the draft without its effects. `step` cannot modify the core, so nothing else has to be undone.
    pub(super) fn run_with_rollback_on_panic<T>(
        &self,
        context: &LeaderContext<'_>,
        draft: &mut EntryDraft,
        step: impl FnOnce(&LeaderContext<'_>, &mut EntryDraft) -> T,
    ) -> Result<T, CaughtPanic> {
        let kept = draft.effects.len();
        let measurement = context.work_budget.start_measurement();
        let result = catch_panic::catch(|| step(context, draft));
        context.work_budget.charge_measured(measurement);

        if result.is_err() {
            draft.truncate_effects(
                kept,
                self.speculative_machine().expect("a draft is a copy of the speculative state"),
            );
            // Use up the CPU budget, which closes the entry. Otherwise each further panic would rebuild the draft
            // again.
            context.work_budget.exhaust();
        }
        result
    }

    /// Proposes the draft's entry. If the draft writes nothing, starts a ReadIndex round for its responses instead.
    pub(super) fn propose_draft(
        &mut self,
        context: &mut LeaderContext<'_>,
        draft: EntryDraft,
        backoffs: &mut PanicBackoffs,
    ) {
        let Some(head) = &mut self.speculative else { return };
        let log_time_ms = draft.state_machine.log_time_ms();
        if draft.effects.is_empty() {
            self.session_deadlines.renew(&draft.renewed_sessions, head.machine.sessions(), log_time_ms);
            if !draft.responses.is_empty() {
                inject_bug!(LeaderSkipsReadIndex, {
                    let round = context.pending_responses.hold_until_read_index(0, draft.responses);
                    return context.pending_responses.confirm_read_index_round(round, 0);
                });
                let round = context.pending_responses.hold_until_read_index(head.index, draft.responses);
                context.replica.request_read_index(round);
            }
            return;
        }

        let expected = (context.replica.next_index(), self.term);
        let header = EntryDataHeader {
            feature_level: draft.state_machine.feature_level(),
            log_time_ms,
            wall_ms: draft.state_machine.entry_wall_ms(),
        };
        let entry = entry_effects::encode_entry_data(header, &draft.effects);
        let Some((index, term)) =
            context.replica.propose(entry, head.machine.members(), draft.state_machine.members())
        else {
            for (caller, _) in draft.responses {
                context.responses.push(caller, Response::Rejected(Rejection::Unavailable));
            }
            return;
        };
        assert_eq!(
            (index, term),
            expected,
            "Raft appended the entry at another index or term than it was evaluated for"
        );

        self.window.record_proposal(context.now, index, draft.bytes);
        head.index = index;
        head.unapplied_kv_views.push_back((index, draft.state_machine.kv().clone()));
        head.machine = draft.state_machine;

        // Removals come first, because the same entry may grant and renew a new lease with the same id.
        for effect in &draft.effects {
            if let EntryEffect::EndSession(end) = effect {
                self.session_deadlines.remove(end.op.session);
                backoffs.record_success(InternalOperation::LeaseExpiry(end.op.session));
            }
        }
        self.session_deadlines.renew(&draft.renewed_sessions, head.machine.sessions(), log_time_ms);

        update_proposal_counters(context.counters, &draft.effects);
        context.pending_responses.hold_until_fsync(index, term, draft.leader_only_acks);
        context.pending_responses.hold_until_commit(index, term, draft.responses);
    }

    /// Returns the key-value view after an entry that this leader proposed. Reusing the view from evaluation avoids
    /// computing and storing it twice.
    pub(super) fn take_speculative_kv(&mut self, index: Index) -> Option<KvView> {
        let head = self.speculative.as_mut()?;
        head.unapplied_kv_views.pop_front_if(|(proposed, _)| *proposed == index).map(|(_, keys)| keys)
    }

    /// Checks that the speculative state equals the applied state once all proposed entries are applied (invariant 1 of
    /// `BrokerCore`). Periodically makes the two states share their memory again.
    pub(super) fn reconcile_speculative_state(&mut self, applied: &AppliedState) {
        let Some(head) = self.speculative.as_mut().filter(|head| head.index == applied.applied_index())
        else {
            return;
        };
        debug_assert_eq!(
            head.machine.hash(),
            applied.machine().hash(),
            "speculative and applied state differ"
        );

        if head.index - head.cloned_at_index >= SHARING_INTERVAL_ENTRIES {
            head.machine = applied.machine().clone();
            head.cloned_at_index = head.index;
        }
    }

    /// Returns the next sessions that an earlier leader tracked, and that this leader has to extend.
    pub(super) fn next_sessions_to_extend(&mut self) -> Vec<ProducerId> {
        let Some(head) = &self.speculative else { return Vec::new() };
        self.session_deadlines.next_sessions_to_extend(head.machine.sessions())
    }

    /// Iterates over the sessions whose tracked or logged deadline has passed.
    pub(super) fn expired_sessions(&self, log_time_ms: u64) -> impl Iterator<Item = ProducerId> {
        self.speculative.iter().flat_map(move |head| {
            self.session_deadlines
                .expired_sessions(log_time_ms)
                .chain(head.machine.expired_sessions(log_time_ms))
        })
    }

    /// Returns the log time at which the next tracked session has to be extended or expired.
    pub(in crate::core) fn next_session_deadline_ms(&self) -> Option<u64> {
        self.session_deadlines.next_deadline_ms()
    }

    /// Updates a listing of leases with the deadlines that only the leader knows.
    pub(in crate::core) fn update_remaining_ttls(&self, listing: &mut ListLeasesResponse, log_time_ms: u64) {
        if let Some(machine) = self.speculative_machine() {
            self.session_deadlines.update_remaining_ttls(listing, machine.sessions(), log_time_ms);
        }
    }

    /// Checks the commit window, the session deadlines, and the views of the entries after `applied_index`.
    pub(in crate::core) fn check_invariants(&self, applied_index: Index) {
        self.window.check_invariants();
        let Some(head) = &self.speculative else { return };
        self.session_deadlines.check_invariants(head.machine.sessions());
        let indexes = head.unapplied_kv_views.iter().map(|(index, _)| *index);
        assert!(indexes.eq(applied_index + 1..=head.index), "each unapplied entry has a view of the keys");
    }
}

fn update_proposal_counters(counters: &mut BrokerCounters, effects: &[EntryEffect]) {
    counters.proposals += 1;
    for effect in effects {
        counters.batches += u64::from(matches!(effect, EntryEffect::Append(_) | EntryEffect::StageBatch(_)));
        counters.records += effect.appended_offsets().map_or(0, |offsets| offsets.end.0 - offsets.start.0);
    }
}
