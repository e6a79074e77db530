//! A lost vote: how a broker whose vote file is gone finds a term in which it may vote again.
//!
//! ```text
//!   the vote is damaged ─► no core: it neither votes nor acknowledges ─► every other member tells its term
//!                      ─► the vote is "for myself, in the highest of these terms" ─► it starts
//! ```
//!
//! # Why this is safe
//!
//! A vote file keeps two promises. Let T be the latest term in which this broker has promised anything.
//!
//! 1. *It votes once in a term.* If it voted for another broker in T, that broker had synced the term T before it
//!    asked, and never goes back. So it tells T or a later term. This broker then takes at least T, and votes in later
//!    terms only.
//! 2. *It stores nothing for leaders of earlier terms.* A leader of term T has synced T, too. So it makes no difference
//!    whether the promise was a vote or an acknowledgement.
//!
//! If this broker voted for itself in T, and no other one has heard of T, then nobody else can lead that term. This
//! broker may reach T again by an election of its own, and then votes for itself once more. A late answer to its old
//! question is a vote that it really got, and since then its log has only become better.
//!
//! Its own log is a witness, too: no leader has written an entry of a term that it had not synced.
//!
//! # Who has to be asked
//!
//! Every member that can have been a candidate. One silent member is enough to make this broker wait: it may be the one
//! that got the vote. This broker knows the members up to the end of its log (`replica/storage.rs` says why a log with
//! a later change proves the one before). Whoever answers names the members that it knows, and the latest list counts.
//! So removed members need not be asked. A broker can only become a voter after it was a learner, so learners are
//! asked, too.
//!
//! Why does the latest list have everybody? While members are replaced, both majorities have to agree. Who can win an
//! election with the new majority alone has applied the end of that change, and most of the old voters have stored
//! it. One of them is asked, and the entry proves to it that the joint configuration was committed.
//!
//! # If others have lost their votes, too
//!
//! They answer what their logs say. Together, they may have forgotten a term in which one of them voted for the other.
//! Nobody leads that term any more, for its candidate was started again. If it ever led, it left no entry on any of
//! their disks, so nothing was committed in it. But nobody shall lead it a second time. There can be only a few such
//! terms: before a broker begins one, a majority has to agree. So who hears from a broker without a vote goes on
//! [`FORGOTTEN_TERMS_MAX`] terms later.
//!
//! # If the end of the log is lost, too
//!
//! Then this broker may have acknowledged entries that it no longer has (`wal/src/end.rs`). It takes a log
//! that is at least as good as that of every other member: its last entry has a later term, or the same one and no
//! lower index. Let E be an entry that is committed, or will be, because this broker acknowledged it.
//!
//! * Another member holds E: whoever else made it committed, or the leader that still counts this broker's word.
//! * No leader of a later term lacks E. To elect one, somebody had to vote who holds E; this broker does not vote.
//! * So the best of all their logs holds E.
//!
//! Its own log no longer proves who the members are. But it has promised nothing to anybody whom it never met, and it
//! remembers these (`pins.rs`). So each of them has to answer, unless he has left.
//!
//! Only the vote tells that the end of a log is lost. So a broker without its vote takes the best log, too.

use std::collections::{BTreeMap, BTreeSet};

use sequor_protocol::BrokerId;
use sequor_state::cluster::genesis::Member;
use sequor_state::cluster::members::Members;
use sequor_wal::{Index, Position, Term, Vote};
use serde::{Deserialize, Serialize};

use crate::core::{Core, Start};

/// More terms than any brokers can have begun without a trace on any disk. Count.
const FORGOTTEN_TERMS_MAX: Term = 1000;

/// What a member tells a broker that has lost its vote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// Its term.
    pub term: Term,
    /// Its last entry, synced or not: index, term and chain.
    pub last: (Index, Term, u32),
    /// The last entry that it has applied.
    pub applied: Index,
    /// The members after that entry.
    pub members: Members,
    /// Whether it remembers its vote. Otherwise its term is the latest one in its log.
    pub has_vote: bool,
}

/// What a broker has heard since it lost its vote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostVote {
    broker: BrokerId,
    /// The latest list of members that anybody has named, and the term and the last entry of this broker's own log.
    known: Standing,
    /// The brokers that this one ever had to do with.
    met: BTreeSet<BrokerId>,
    /// Term and last entry of each one that has answered.
    told: BTreeMap<BrokerId, (Term, Position)>,
    /// One of them has lost its vote, too.
    is_shared: bool,
}

impl LostVote {
    /// Nobody has told anything yet. `known` is what this broker's log says.
    #[must_use]
    pub fn new(broker: BrokerId, known: Standing) -> Self {
        Self { broker, known, met: BTreeSet::new(), told: BTreeMap::new(), is_shared: false }
    }

    /// What a state says, for a broker whose log does not count.
    #[must_use]
    pub fn of(broker: BrokerId, start: &Start) -> Self {
        let Position { index, term, chain } = start.position();
        let members = Members::clone(start.state().members());
        let last = (index, term, chain);
        Self::new(broker, Standing { term, last, applied: index, members, has_vote: false })
    }

    /// The same, but those whom this broker has met have to answer, too, unless they have left.
    #[must_use]
    pub fn having_met(self, met: impl IntoIterator<Item = BrokerId>) -> Self {
        Self { met: met.into_iter().collect(), ..self }
    }

    /// Takes the answer of a member.
    pub fn hear(&mut self, from: BrokerId, standing: Standing) {
        let (index, term, chain) = standing.last;
        self.told.insert(from, (standing.term, Position { index, term, chain }));
        self.is_shared |= !standing.has_vote;
        if standing.applied > self.known.applied {
            (self.known.applied, self.known.members) = (standing.applied, standing.members);
        }
    }

    /// What this broker itself tells another one that has lost its vote.
    #[must_use]
    pub fn own(&self) -> &Standing {
        &self.known
    }

    /// The members as far as they are known.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.known.members.iter().map(|seated| &seated.member)
    }

    /// Who has to answer, and has not yet.
    #[must_use]
    pub fn missing(&self) -> Vec<BrokerId> {
        let met = self.met.iter().copied().filter(|id| !self.known.members.has_left(*id));
        let all: BTreeSet<_> = self.members().map(|member| member.id).chain(met).collect();
        all.into_iter().filter(|id| *id != self.broker && !self.told.contains_key(id)).collect()
    }

    /// Who has the best log, and the last entry there. `None` if nobody has answered.
    #[must_use]
    pub fn best_log(&self) -> Option<(BrokerId, Position)> {
        let logs = self.told.iter().map(|(id, (_, last))| (*id, *last));
        logs.max_by_key(|(_, last)| (last.term, last.index))
    }

    /// Whether another log is better than that of this broker.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        let (index, term, _) = self.known.last;
        self.best_log().is_some_and(|(_, best)| (best.term, best.index) > (term, index))
    }

    /// The vote with which this broker can go on, once nobody is missing.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        let is_enough = match sequor_wal::bugs::is_planted("vote-without-asking-all") {
            true => !self.told.is_empty(),
            false => self.missing().is_empty(),
        };
        let term = self.told.values().map(|(term, _)| *term).fold(self.known.term, Term::max);
        let term = if self.is_shared { term + FORGOTTEN_TERMS_MAX } else { term };
        is_enough.then_some(Vote { term, voted_for: self.broker.0 })
    }
}

impl Core {
    /// What this broker tells one that has lost its vote. `None` if it has not yet applied what it knew to be committed
    /// when it started.
    #[must_use]
    pub fn standing(&self) -> Option<Standing> {
        let is_up_to_date = self.halt.is_none() && self.state.index() >= self.replica.found_committed();
        is_up_to_date.then(|| self.standing_in(self.replica.term().max(self.log().latest_term()), true))
    }

    fn standing_in(&self, term: Term, has_vote: bool) -> Standing {
        let (last, members) = (self.log().last(), Members::clone(self.state.machine().members()));
        let last = (last.index, last.term, last.chain);
        Standing { term, last, applied: self.state.index(), members, has_vote }
    }

    /// What the log of a broker without a vote says. This core is used for nothing else.
    #[must_use]
    pub fn recollect(mut self) -> LostVote {
        let mut before = None;
        while self.halt.is_none() && before != Some(self.state.index()) {
            before = Some(self.state.index());
            self.pass(crate::core::time::Time(0), 0);
        }
        LostVote::new(self.settings.broker, self.standing_in(self.log().latest_term(), false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sequor_state::cluster::genesis::{Genesis, Settings};

    fn standing(term: Term, applied: Index, ids: &[u64]) -> Standing {
        let member = |id: &u64| {
            let address = format!("127.0.0.1:{}", 7400 + id);
            Member { id: BrokerId(*id), address, certificate: [u8::try_from(*id).unwrap(); 32] }
        };
        let genesis = Genesis::new(ids.iter().map(member).collect(), Settings::default()).unwrap();
        let (last, members) = ((applied, term, 0), Members::first(&genesis));
        Standing { term, last, applied, members, has_vote: true }
    }

    #[test]
    fn everybody_else_has_to_answer_and_the_highest_term_is_taken() {
        let mut lost_vote = LostVote::new(BrokerId(1), standing(4, 10, &[1, 2, 3]));
        assert_eq!(lost_vote.vote(), None);
        lost_vote.hear(BrokerId(2), standing(7, 5, &[1, 2]));
        assert_eq!(lost_vote.missing(), [BrokerId(3)], "an older list");
        assert_eq!(lost_vote.vote(), None);
        lost_vote.hear(BrokerId(3), standing(6, 10, &[1, 2, 3]));
        assert_eq!(lost_vote.vote(), Some(Vote { term: 7, voted_for: 1 }));
    }

    #[test]
    fn the_latest_list_of_members_counts() {
        let mut lost_vote = LostVote::new(BrokerId(1), standing(4, 10, &[1, 2, 3]));
        lost_vote.hear(BrokerId(3), standing(4, 20, &[1, 3, 4]));
        assert_eq!(lost_vote.missing(), [BrokerId(4)]);
        lost_vote.hear(BrokerId(4), standing(3, 20, &[1, 3, 4]));
        assert_eq!(lost_vote.vote(), Some(Vote { term: 4, voted_for: 1 }));
    }

    #[test]
    fn who_was_met_has_to_answer_unless_he_has_left() {
        let (mut lost_vote, met) = (LostVote::new(BrokerId(1), standing(4, 10, &[1, 2, 3])), [2, 4, 5]);
        lost_vote = lost_vote.having_met(met.map(BrokerId));
        assert_eq!(lost_vote.missing(), [2, 3, 4, 5].map(BrokerId));
        lost_vote.hear(BrokerId(5), standing(4, 20, &[1, 3, 5]));
        assert_eq!(lost_vote.missing(), [BrokerId(3)], "2 and 4 have left");
    }

    #[test]
    fn terms_that_two_may_have_forgotten_together_are_left_out() {
        let mut lost_vote = LostVote::new(BrokerId(1), standing(4, 10, &[1, 2]));
        lost_vote.hear(BrokerId(2), Standing { has_vote: false, ..standing(5, 10, &[1, 2]) });
        assert_eq!(lost_vote.vote(), Some(Vote { term: 5 + FORGOTTEN_TERMS_MAX, voted_for: 1 }));
    }

    #[test]
    fn the_best_log_ends_in_the_latest_term() {
        let mut lost_vote = LostVote::new(BrokerId(1), standing(4, 10, &[1, 2, 3]));
        assert_eq!(lost_vote.best_log(), None);
        lost_vote.hear(BrokerId(2), standing(4, 30, &[1, 2, 3]));
        lost_vote.hear(BrokerId(3), standing(5, 20, &[1, 2, 3]));
        assert_eq!(lost_vote.best_log(), Some((BrokerId(3), Position { index: 20, term: 5, chain: 0 })));
    }

    #[test]
    fn who_is_alone_asks_nobody() {
        let lost_vote = LostVote::new(BrokerId(1), standing(4, 10, &[1]));
        assert_eq!(lost_vote.vote(), Some(Vote { term: 4, voted_for: 1 }));
    }
}
