//! Sends answers to clients as soon as they may know them.
//!
//! `waiting.rs` knows what each answer waits for. This file notices what has happened, and sends the answers that it
//! releases.

use sequor_protocol::{self as wire, Response};

use super::head::Leader;
use super::waiting::Answer;
use crate::core::time::Time;
use crate::core::{Caller, Core, Reply};

impl Core {
    /// Notices that this broker has won or lost leadership.
    pub(in crate::core) fn notice_leadership(&mut self, now: Time) {
        self.notice_other_leader();
        let leads = self.replica.leads().then(|| self.replica.term());
        if leads == self.leading.as_ref().map(|leading| leading.term) {
            return;
        }
        self.replica.clock_mut().lead(leads.is_some(), now);
        if self.leading.take().is_some() {
            self.give_committed_answers();
            self.give_up_waiting();
        }
        if let Some(term) = leads {
            self.leading = Some(Leader::new(term));
            self.counters.elections_won += 1;
            self.replica.begin_to_lead(now);
        }
    }

    /// Answers the requests whose entries are committed, even if they are not applied yet. Raft hands out an entry
    /// only when this broker's own disk has it, and a majority of the others may be faster.
    pub(in crate::core) fn give_committed_answers(&mut self) {
        let released = self.waiting.committed(self.replica.commit(), |index| self.replica.term_of(index));
        self.give(released.given);
        for (caller, response) in released.lost {
            self.reply(caller, response);
        }
    }

    /// Sends the early answers: this broker's own disk now has what these clients wrote.
    pub(in crate::core) fn give_early_answers(&mut self) {
        if self.replica.leads() {
            let durable = self.replica.log().durable();
            for (caller, response) in self.waiting.synced(durable, |index| self.replica.term_of(index)) {
                self.reply(caller, response);
            }
        }
    }

    pub(in crate::core) fn give(&mut self, answers: impl IntoIterator<Item = (Caller, Answer)>) {
        for (caller, answer) in answers {
            match answer {
                Answer::Wrote(response) | Answer::Nothing(response) => self.reply(caller, response),
                Answer::Question(question) => self.reads.ask(caller, question),
            }
        }
    }

    /// Answers everything that is not known to be committed, because the leader has changed.
    pub(in crate::core) fn give_up_waiting(&mut self) {
        for (caller, response) in self.waiting.deposed(self.replica.commit(), self.leader()) {
            self.reply(caller, response);
        }
    }

    pub(in crate::core) fn reply(&mut self, caller: Caller, response: Response) {
        if let Response::Appended(wire::Appended { duplicate: true, .. }) = response {
            self.counters.duplicates += 1;
        }
        if let Response::Refused(wire::Refusal::Guarded { .. } | wire::Refusal::Fenced { .. }) = response {
            self.requests.fenced += 1;
        }
        self.replies.push_back(Reply { caller, response });
    }
}
