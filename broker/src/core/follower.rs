//! Reads that a follower answers.
//!
//! | [`Reads`] | what the follower does first |
//! |---|---|
//! | `Leader` | it refuses the read: only the leader answers |
//! | `Any` | it asks the leader for the commit index, and applies the log up to there |
//! | `Stale` | nothing, if it has applied all that the client's session has seen; otherwise as for `Any` |
//!
//! All reads of one pass share one question to the leader. If the question or its answer is lost, the next round
//! serves these reads, too. When the leader changes, the follower refuses the reads that wait, and their clients ask
//! again.

use sequor_protocol::{Context, Reads, Refusal, Response};

use super::Core;
use super::leader::queue::Task;
use super::leader::waiting::Answer;
use super::reads::Question;
use super::time::Time;

/// How long a follower waits for the leader's answer before it asks again. Microseconds.
const ASK_AGAIN_US: u64 = 30_000;

impl Core {
    /// Handles the queued requests on a broker that does not lead.
    pub(super) fn follow(&mut self, now: Time) {
        let leader = self.leader();
        let whom = self.replica.leadership();
        let mut questions = Vec::new();
        self.queue.resume_all();
        while let Some(arrived) = self.queue.pop() {
            match arrived.task {
                Task::Ask(question)
                    if arrived.reads != Reads::Leader && question.is_for_any_broker() && whom.is_some() =>
                {
                    questions.push((arrived.caller, Answer::Question(question)));
                }
                _ => self.reply(arrived.caller, Response::Refused(Refusal::NotLeader { leader })),
            }
        }
        let is_due = self.waiting.lacks_proof() && self.asking.is_none_or(|(_, again_at)| now >= again_at);
        if let Some(whom) = whom.filter(|_| is_due || !questions.is_empty()) {
            self.asking = Some((whom, now + ASK_AGAIN_US));
            let number = self.waiting.for_proof(0, questions);
            match sequor_wal::bugs::is_planted("follower-does-not-ask") {
                true => self.waiting.proven(number, 0),
                false => self.replica.ask_for_proof(number),
            }
        }
    }

    /// Refuses the reads that wait for an answer of a former leader.
    pub(super) fn notice_other_leader(&mut self) {
        if self.asking.take_if(|(whom, _)| Some(*whom) != self.replica.leadership()).is_some() {
            self.give_up_waiting();
        }
    }

    /// Whether this broker can answer a question from its current state, without asking the leader. Three things must
    /// hold: the client accepts stale reads; this broker has applied everything that the client has seen; and this
    /// broker has applied everything that was known to be committed when it started.
    pub(super) fn knows_enough(&self, context: &Context, question: &Question) -> bool {
        let seen = context.seen.unwrap_or_default();
        context.reads == Reads::Stale
            && question.is_for_any_broker()
            && self.state.machine().end() >= seen.end
            && self.state.machine().kv().revision() >= seen.revision
            && self.state.index() >= self.replica.found_committed()
    }
}
