//! Vote recovery: a broker that has lost its vote queries its peers for their terms, as a real broker does
//! (`core/replica/lost_vote_recovery.rs`).
//!
//! The broker stays halted until all peers have responded. Some peers are down and some responses are dropped, so the
//! responses reflect different moments. The simulator checks the recovered term against the vote that the broker had
//! synced, because a broker that restarts with an older term could vote twice.
//!
//! A broker that has lost its newest segments also queries its peers, and then fetches the most up-to-date log. A crash
//! may cut the transfer short after any chunk.

use sequor_broker::core::{BrokerCore, VoteRecovery};
use sequor_wal::{EntryId, Vote, mark_log_end_lost};

use super::{
    cluster::machine_index,
    machine::{DurableState, identity, initial_incarnation},
};
use crate::{
    checks::invariants::{InvariantViolation, violation_error},
    random::chance_per_mille,
    world::{SimEvent, SimWorld},
};

/// Time between two rounds of queries, in microseconds.
const QUERY_INTERVAL_US: u64 = 30_000;
/// Probability, per mille, that the response of a running broker arrives.
const RESPONSES_PER_MILLE: u64 = 600;

/// Size of one chunk of a log transfer, in bytes.
const CHUNK_BYTES: u64 = 4 << 10;
/// Probability, per mille and chunk, that a crash interrupts the log transfer.
const CRASHES_PER_MILLE: u64 = 50;

impl SimWorld {
    /// Schedules the recovery of a broker that has lost its newest segments.
    pub(crate) fn start_log_tail_recovery(&mut self, broker: u64) {
        let commit_index = self.invariant_checker.highest_applied_index();
        let machine = self.machine(broker);
        machine.is_halted = true;
        machine.log_tail_recovery_index = Some(commit_index);
        mark_log_end_lost(machine.disk()).expect("no disk fails in this profile");
        self.schedule_after(QUERY_INTERVAL_US, SimEvent::RecoverLogTail { broker });
    }

    /// Queries the peers, and fetches the most up-to-date log once all of them have responded.
    pub(crate) fn recover_log_tail(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        let machine = &self.machines[machine_index(broker)];
        let mut lost_vote = machine.vote_recovery.clone().unwrap_or_else(|| machine.initial_vote_recovery());
        self.query_peers(&mut lost_vote);
        let vote = lost_vote.safe_vote();
        let best = lost_vote.most_up_to_date_log();
        self.machine(broker).vote_recovery = Some(lost_vote);
        self.schedule_after(QUERY_INTERVAL_US, SimEvent::RecoverLogTail { broker });
        let (Some(vote), Some((peer, end))) = (vote, best) else { return Ok(()) };
        let Some(other) = self.machines[machine_index(peer.0)].core.as_ref() else { return Ok(()) };

        let machine = &self.machines[machine_index(broker)];
        let mut truncated = machine.open_truncated_log();
        let is_enough = |last: EntryId| (last.term, last.index) >= (end.term, end.index);
        let mut last = truncated.last_committed_entry().expect("no disk fails in this profile");
        while !is_enough(truncated.last_entry_id()) {
            let logs_match = other.log().entry_id(last.index).ok().flatten() == Some(last);
            let entries = other.log().entries(last.index + 1, other.log().durable_index() + 1, CHUNK_BYTES);
            let entries = entries.ok().filter(|entries| logs_match && !entries.is_empty());
            // The peer has not synced the entries yet, or its log has changed.
            let Some(entries) = entries else { return Ok(()) };
            last = truncated.append(last, entries).expect("no disk fails in this profile");
            if chance_per_mille(&mut self.random, CRASHES_PER_MILLE) && self.now < self.fault_phase_end {
                machine.disk().simulate_power_failure(last.index);
                self.machine(broker).vote_recovery = None;
                self.coverage.record("crashed during log tail recovery");
                return Ok(());
            }
        }

        // The broker may have been in the quorum of any committed entry, so it must not vote without that entry.
        let last_index = truncated.last_entry_id().index;
        if let Some(commit_index) = machine.log_tail_recovery_index.filter(|&index| index > last_index) {
            return violation_error(format!(
                "broker {broker} recovered its log up to entry {last_index}, but entry {commit_index} was committed"
            ));
        }

        let vote = Vote { term: vote.term.max(truncated.highest_durable_term()), ..vote };
        let expected = DurableState { last_entry: Some(truncated.last_entry_id()), vote };
        truncated
            .finish_with_vote(&identity(broker, Some(initial_incarnation(broker))), vote)
            .expect("no disk fails in this profile");

        let machine = self.machine(broker);
        machine.set_expected_durable_state(expected);
        machine.is_halted = false;
        machine.log_tail_recovery_index = None;
        machine.vote_recovery = None;
        self.coverage.record("recovered the log tail");
        self.start_broker(broker)
    }

    /// Queries the peers that have not responded yet. Some responses are dropped.
    fn query_peers(&mut self, lost_vote: &mut VoteRecovery) {
        for peer in lost_vote.members_yet_to_report() {
            let machine = &self.machines[machine_index(peer.0)];
            let running = machine
                .core
                .as_ref()
                .filter(|_| machine.is_running_unpaused())
                .and_then(BrokerCore::raft_state_report);
            let recovering =
                || machine.vote_recovery.as_ref().filter(|_| machine.log_tail_recovery_index.is_none());
            if let Some(report) = running.or_else(|| Some(recovering()?.own_report().clone()))
                && chance_per_mille(&mut self.random, RESPONSES_PER_MILLE)
            {
                lost_vote.record_report(peer, report);
            }
        }
    }

    /// Schedules the next round of vote recovery.
    pub(crate) fn schedule_vote_recovery(&mut self, broker: u64) {
        self.schedule_after(QUERY_INTERVAL_US, SimEvent::RecoverVote { broker });
    }

    /// Runs one round of vote recovery, and restarts the broker if all peers have responded.
    pub(crate) fn recover_vote(&mut self, broker: u64) -> Result<(), InvariantViolation> {
        // Give up after the fault phase, because a broker that restarts so late cannot catch up before the run ends.
        let Some(mut lost_vote) =
            self.machine(broker).vote_recovery.take().filter(|_| self.now < self.fault_phase_end)
        else {
            return Ok(());
        };

        self.query_peers(&mut lost_vote);
        let Some(vote) = lost_vote.safe_vote() else {
            self.machine(broker).vote_recovery = Some(lost_vote);
            self.schedule_vote_recovery(broker);
            return Ok(());
        };

        let machine = self.machine(broker);
        let synced = machine.durable_state();
        // A lower term is safe if the broker had voted for itself: no other broker can have won that term with its
        // vote.
        if vote.term < synced.vote.term && synced.vote.voted_for != broker {
            return violation_error(format!(
                "broker {broker} had synced {:?}, lost its vote, and continues with {vote:?}",
                synced.vote
            ));
        }

        machine.rewrite_vote_file(vote);
        machine.set_expected_durable_state(DurableState { vote, ..synced });
        machine.is_halted = false;
        self.coverage.record("voted again after its vote was lost");
        self.start_broker(broker)
    }
}
