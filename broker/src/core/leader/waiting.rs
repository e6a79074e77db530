//! The answers that wait, and what each of them waits for.
//!
//! * A request that wrote something waits for its entry, by **index and term**. After a change of leader, another
//!   entry may lie at the same index.
//! * A refusal or a read waits, too, although it leaves no entry. It would be worthless if this broker was deposed
//!   and does not know it yet. It waits until the head state that it was decided against is applied. And it waits for
//!   a proof of leadership that began after the request arrived. An entry of the same pass is such a proof. If there
//!   is none, one ReadIndex round serves the whole pass.
//!
//! The leader knows what an entry writes when it proposes the entry. So it answers the request as soon as the entry
//! is committed. A read has to wait until the state has got there.
//!
//! When this broker loses leadership, it answers at once everything that is not committed. The answer is *unknown* if
//! the request may have written something, and *elsewhere* if it surely has not.

use std::collections::{BTreeMap, VecDeque};

use sequor_protocol::{BrokerId, Refusal, Response};
use sequor_wal::{Index, Term};

use crate::core::Caller;
use crate::core::reads::Question;

/// An answer that was not sent yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::core) enum Answer {
    /// The request wrote something. This is the answer.
    Wrote(Response),
    /// The request wrote nothing. This is the answer.
    Nothing(Response),
    /// A read. The broker answers it from its state as soon as it may.
    Question(Question),
}

impl Answer {
    /// The answer instead of this one, if the broker loses leadership first.
    fn when_lost(self, leader: Option<BrokerId>) -> Response {
        Response::Refused(match self {
            Self::Wrote(_) => Refusal::OutcomeUnknown,
            Self::Nothing(_) | Self::Question(_) => Refusal::NotLeader { leader },
        })
    }
}

/// All answers that were not sent yet.
#[derive(Debug, Default)]
pub(in crate::core) struct Waiting {
    entries: BTreeMap<Index, (Term, Vec<(Caller, Answer)>)>,
    /// Up to this index, `entries` holds only reads.
    given: Index,
    /// Early answers. They leave as soon as this broker's own disk has the entry.
    accepted: BTreeMap<Index, (Term, Vec<(Caller, Response)>)>,
    proofs: VecDeque<Proof>,
    next_proof: u64,
}

/// The answers of one pass that wait for a ReadIndex round.
#[derive(Debug)]
struct Proof {
    number: u64,
    /// What must be applied first: the head state of the decision, and everything that was committed when the round
    /// began.
    needs: Index,
    proven: bool,
    answers: Vec<(Caller, Answer)>,
}

impl Waiting {
    /// True if no answer waits.
    pub(in crate::core) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.accepted.is_empty() && self.proofs.is_empty()
    }

    /// Lets answers wait for the entry that was proposed at (index, term).
    pub(in crate::core) fn for_entry(&mut self, index: Index, term: Term, answers: Vec<(Caller, Answer)>) {
        let clash = self.entries.insert(index, (term, answers));
        debug_assert!(clash.is_none(), "two proposals of one leader at index {index}");
    }

    /// Lets early answers wait until this broker's own disk has the entry that was proposed at (index, term).
    pub(in crate::core) fn for_sync(&mut self, index: Index, term: Term, answers: Vec<(Caller, Response)>) {
        if !answers.is_empty() {
            self.accepted.insert(index, (term, answers));
        }
    }

    /// Takes the early answers of all entries up to `durable`. Drops those whose clients already have the final
    /// answer.
    pub(in crate::core) fn synced(
        &mut self,
        durable: Index,
        term: impl Fn(Index) -> Option<Term>,
    ) -> Vec<(Caller, Response)> {
        let mut given = Vec::new();
        while let Some(entry) = self.accepted.first_entry().filter(|entry| *entry.key() <= durable) {
            let (index, (expected, answers)) = entry.remove_entry();
            if index > self.given && term(index) == Some(expected) {
                given.extend(answers);
            }
        }
        given
    }

    /// Lets answers wait for a proof of leadership. Returns the number of the round to begin.
    pub(in crate::core) fn for_proof(&mut self, head: Index, answers: Vec<(Caller, Answer)>) -> u64 {
        self.next_proof += 1;
        let number = self.next_proof;
        self.proofs.push_back(Proof { number, needs: head, proven: false, answers });
        number
    }

    /// Notes that a round came back. This proves who led when the round began, and that `commit` was the commit index
    /// then. It also serves earlier rounds, whose messages may be lost.
    pub(in crate::core) fn proven(&mut self, number: u64, commit: Index) {
        let asked_before = self.proofs.iter_mut().take_while(|proof| proof.number <= number);
        for proof in asked_before.filter(|proof| !proof.proven) {
            (proof.proven, proof.needs) = (true, proof.needs.max(commit));
        }
    }

    /// Whether an answer waits for a round that has not come back.
    pub(in crate::core) fn lacks_proof(&self) -> bool {
        self.proofs.back().is_some_and(|proof| !proof.proven)
    }

    /// Takes the answers of all entries up to `commit`. Only reads go on waiting, for the state.
    ///
    /// Another term's entry may be committed at an index. Then the entry of the waiting requests was replaced, and
    /// they get the answer for lost leadership.
    pub(in crate::core) fn committed(
        &mut self,
        commit: Index,
        term: impl Fn(Index) -> Option<Term>,
    ) -> Released {
        let mut released = Released::default();
        if commit <= self.given {
            return released;
        }
        for (index, (expected, answers)) in self.entries.range_mut(self.given + 1..=commit) {
            if term(*index) != Some(*expected) && !sequor_wal::bugs::is_planted("waiter-by-index") {
                released.lost.extend(lost(std::mem::take(answers), None));
                continue;
            }
            let (questions, known): (Vec<_>, Vec<_>) =
                answers.drain(..).partition(|(_, answer)| matches!(answer, Answer::Question(_)));
            released.given.extend(known);
            *answers = questions;
        }
        self.given = commit;
        released
    }

    /// Takes the reads that waited for the entry at `index`, which is now applied.
    pub(in crate::core) fn applied(&mut self, index: Index) -> Vec<(Caller, Answer)> {
        debug_assert!(index <= self.given, "what is applied is committed");
        self.entries.remove(&index).map(|(_, questions)| questions).unwrap_or_default()
    }

    /// Takes the answers whose round came back and whose state is applied.
    pub(in crate::core) fn ready(&mut self, applied: Index) -> Vec<(Caller, Answer)> {
        let mut given = Vec::new();
        while self.proofs.front().is_some_and(|proof| proof.proven && proof.needs <= applied) {
            given.extend(self.proofs.pop_front().into_iter().flat_map(|proof| proof.answers));
        }
        given
    }

    /// Takes everything that is not known to be committed, because this broker has lost leadership. Returns the
    /// answers for that case.
    pub(in crate::core) fn deposed(
        &mut self,
        commit: Index,
        leader: Option<BrokerId>,
    ) -> Vec<(Caller, Response)> {
        self.accepted.clear();
        let first_lost =
            if sequor_wal::bugs::is_planted("waiter-by-index") { Index::MAX } else { commit + 1 };
        let above = self.entries.split_off(&first_lost);
        let entries = above.into_values().flat_map(|(_, answers)| answers);
        let proofs = std::mem::take(&mut self.proofs).into_iter().flat_map(|proof| proof.answers);
        lost(entries.chain(proofs).collect(), leader).collect()
    }
}

/// What committed entries release.
#[derive(Debug, Default)]
pub(in crate::core) struct Released {
    /// Answers to send.
    pub given: Vec<(Caller, Answer)>,
    /// Answers to requests whose entries were replaced.
    pub lost: Vec<(Caller, Response)>,
}

fn lost(
    answers: Vec<(Caller, Answer)>,
    leader: Option<BrokerId>,
) -> impl Iterator<Item = (Caller, Response)> {
    answers.into_iter().map(move |(caller, answer)| (caller, answer.when_lost(leader)))
}
