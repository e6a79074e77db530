//! Recall: a broker whose vote is lost asks the others for their terms, as on a real machine
//! (`core/replica/lost_vote.rs`).
//!
//! It counts as lost until all have told theirs. Some of them are down, and some answers get lost, so that it hears of
//! different times. The simulator knows what it had promised. Whoever starts with less could vote twice.
//!
//! A broker that has lost its newest segments does the same, and also takes the best log of all. A crash may interrupt
//! that after any piece of it.

use sequor_wal::{Position, Vote, lose_end};

use crate::sim::chance::chance;
use super::cluster::slot;
use crate::sim::checks::judge::{Violation, violated};
use super::machine::{Synced, identity, incarnation};
use crate::sim::world::{Event, World};
use crate::core::{Core, LostVote};

/// Time between two rounds of questions. Microseconds.
const ASK_EVERY_US: u64 = 30_000;
/// How often a question is answered by a broker that runs. Per thousand.
const ANSWERS_PER_MILLE: u64 = 600;

/// Size of the piece of a log that is taken at once. Bytes.
const PIECE_BYTES: u64 = 4 << 10;
/// How often a crash interrupts a broker that gets its log back. Per thousand, for each piece.
const CRASHES_PER_MILLE: u64 = 50;

impl World {
    /// Begins to ask for what was in the newest segments, soon.
    pub(in crate::sim) fn lose_end(&mut self, broker: u64) {
        let machine = self.machine(broker);
        (machine.lost, machine.has_lost_end) = (true, true);
        lose_end(machine.disk()).expect("no disk fails in this profile");
        self.after(ASK_EVERY_US, Event::Regain { broker });
    }

    /// Asks everybody, and takes the best log.
    pub(in crate::sim) fn regain(&mut self, broker: u64) -> Result<(), Violation> {
        let machine = &self.machines[slot(broker)];
        let mut lost_vote = machine.lost_vote.clone().unwrap_or_else(|| machine.knows_nothing());
        self.ask(&mut lost_vote);
        let (vote, best) = (lost_vote.vote(), lost_vote.best_log());
        self.machine(broker).lost_vote = Some(lost_vote);
        self.after(ASK_EVERY_US, Event::Regain { broker });
        let (Some(vote), Some((peer, end))) = (vote, best) else { return Ok(()) };
        let Some(other) = self.machines[slot(peer.0)].core.as_ref() else { return Ok(()) };
        let machine = &self.machines[slot(broker)];
        let mut truncated = machine.truncated();
        let is_enough = |last: Position| (last.term, last.index) >= (end.term, end.index);
        let mut last = truncated.committed().expect("no disk fails in this profile");
        while !is_enough(truncated.last()) {
            let held = other.log().position(last.index).ok().flatten() == Some(last);
            let entries = other.log().entries(last.index + 1, other.log().durable() + 1, PIECE_BYTES);
            let entries = entries.ok().filter(|entries| held && !entries.is_empty());
            // The other one has not synced it yet, or has another log by now.
            let Some(entries) = entries else { return Ok(()) };
            last = truncated.take(last, entries).expect("no disk fails in this profile");
            if chance(&mut self.random, CRASHES_PER_MILLE) {
                machine.disk().crash(last.index);
                self.machine(broker).lost_vote = None;
                self.reached.note("interrupted while it got its log back");
                return Ok(());
            }
        }
        let vote = Vote { term: vote.term.max(truncated.latest_term()), ..vote };
        let shown = Synced { last: Some(truncated.last()), vote };
        truncated
            .finish(&identity(broker, Some(incarnation(broker))), vote)
            .expect("no disk fails in this profile");
        let machine = self.machine(broker);
        machine.settle_for(shown);
        (machine.lost, machine.has_lost_end, machine.lost_vote) = (false, false, None);
        self.reached.note("got the newest segments back");
        self.start(broker)
    }

    /// Asks those that are missing. Some answers get lost.
    fn ask(&mut self, lost_vote: &mut LostVote) {
        for peer in lost_vote.missing() {
            let machine = &self.machines[slot(peer.0)];
            let running = machine.core.as_ref().filter(|_| machine.is_awake()).and_then(Core::standing);
            let forgetful = || machine.lost_vote.as_ref().filter(|_| !machine.has_lost_end);
            if let Some(standing) = running.or_else(|| Some(forgetful()?.own().clone()))
                && chance(&mut self.random, ANSWERS_PER_MILLE)
            {
                lost_vote.hear(peer, standing);
            }
        }
    }

    /// Begins to ask, soon.
    pub(in crate::sim) fn forget_vote(&mut self, broker: u64) {
        self.after(ASK_EVERY_US, Event::Recall { broker });
    }

    /// Asks those that are missing once more.
    pub(in crate::sim) fn recall(&mut self, broker: u64) -> Result<(), Violation> {
        // Who comes back later cannot catch up before the end.
        let Some(mut lost_vote) =
            self.machine(broker).lost_vote.take().filter(|_| self.now < self.faults_until)
        else {
            return Ok(());
        };
        self.ask(&mut lost_vote);
        let Some(vote) = lost_vote.vote() else {
            self.machine(broker).lost_vote = Some(lost_vote);
            self.forget_vote(broker);
            return Ok(());
        };
        let machine = self.machine(broker);
        let synced = machine.synced();
        // Nobody else can lead a term in which it voted for itself alone.
        if vote.term < synced.vote.term && synced.vote.voted_for != broker {
            return violated(format!(
                "broker {broker} had promised {:?}, lost its vote, and goes on with {vote:?}",
                synced.vote
            ));
        }
        machine.restore_vote(vote);
        machine.settle_for(Synced { vote, ..synced });
        machine.lost = false;
        self.reached.note("voted again after its vote was lost");
        self.start(broker)
    }
}
