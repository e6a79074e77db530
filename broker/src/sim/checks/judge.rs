//! The judge of the brokers. It checks their promises from outside, and does not trust what they say.
//!
//! After every step of a broker, it checks:
//!
//! * *election safety*: at most one leader per term;
//! * *commit means durable*: if a broker applies an entry, exactly this entry is on the stable storage of a
//!   majority of those who vote (`roll.rs`); sometimes the judge also reads the disks themselves;
//! * *one state*: brokers that have applied the same entries have the same state; this is checked when the
//!   judge sees two brokers at the same entry;
//! * *one history*: all brokers apply the same entry (same term, same chained checksum) at an index;
//! * *leader completeness*: the leader of a term has every entry that was committed in this term or before;
//! * *log matching*: if two logs have an entry of the same term at an index, they are the same up to there;
//! * *steadiness*: nobody is elected while the leader lives, is connected and has a disk that works; a slow
//!   processor is no reason. This is checked only where nothing else goes wrong (`Profile::Busy`);
//! * *memory*: a broker that starts has every synced entry and every synced vote, whatever happened to it and
//!   its disk.
//!
//! When the faults are over, the cluster must work well again within ten election timeouts. At the end, all
//! brokers must have the same state. The [`Recorder`](crate::sim::client::recorder::Recorder) checks what clients were
//! told, and what the logs hold.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use sequor_state::cluster::genesis::Genesis;
use sequor_state::cluster::members::Members;
use sequor_wal::{Index, Log, Position, Term, Vote};

use crate::sim::coverage::Reached;
use crate::sim::brokers::machine::{Machine, Synced};
use super::roll::Roll;
use crate::core::Core;

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An entry that some broker has applied.
#[derive(Clone, Copy, Debug)]
struct Applied {
    position: Position,
    /// The term of the first broker that applied the entry, at that moment.
    in_term: Term,
}

/// The judge. See the file's header.
#[derive(Debug, Default)]
pub(in crate::sim) struct Judge {
    leaders: BTreeMap<Term, u64>,
    /// Nobody has a reason to elect another leader any more.
    is_steady: bool,
    history: Vec<Applied>,
    /// The data of these entries.
    archive: Vec<Bytes>,
    /// Nobody will read the archive, so it stays empty.
    pub(in crate::sim) spares_archive: bool,
    /// Checksums of the brokers' states, by the last applied entry.
    states: BTreeMap<Index, u64>,
    seen: BTreeMap<u64, Seen>,
    /// Who belongs to the cluster, if that can change.
    roll: Option<Roll>,
    has_new_members: bool,
}

/// The judge looks for every entry at a multiple of this index on the disks themselves.
const LOOK_EVERY: Index = 256;
/// A look reads a whole log. So after this many looks, the judge looks only when the log has doubled. Count.
const LOOKS_AT_FIRST: u64 = 32;
/// The judge compares the states of brokers at multiples of this index, if it sees two brokers there.
const COMPARE_EVERY: Index = 16;

/// What the judge last saw of a broker.
#[derive(Debug, Default)]
struct Seen {
    applied: Index,
    last: Index,
}

impl Judge {
    /// From now on, follows members that come and go. These are the first ones.
    pub(in crate::sim) fn follow_members(&mut self, genesis: &Genesis) {
        self.roll = Some(Roll::new(genesis));
    }

    /// From now on, the leader stays.
    pub(in crate::sim) fn forbid_elections(&mut self) {
        self.is_steady = true;
    }

    /// The members after the last applied entry. None if they never change.
    pub(in crate::sim) fn members(&self) -> Option<&Members> {
        self.roll.as_ref().map(Roll::members)
    }

    /// The members, if they have changed since the last call.
    pub(in crate::sim) fn take_new_members(&mut self) -> Option<Members> {
        let has_new = std::mem::take(&mut self.has_new_members);
        self.members().filter(|_| has_new).cloned()
    }

    /// Checks a broker after a step.
    pub(in crate::sim) fn watch(
        &mut self,
        id: u64,
        core: &Core,
        machines: &[Machine],
        reached: &mut Reached,
    ) -> Result<(), Violation> {
        if core.leads() {
            self.check_leader(id, core, reached)?;
        }
        let seen = self.seen.entry(id).or_default();
        let last = core.log().last_index();
        if last < seen.last {
            reached.note("conflict cut the log");
        }
        seen.last = last;
        if seen.applied == core.applied_index() {
            return Ok(());
        }
        while seen.applied < core.applied_index() {
            seen.applied += 1;
            let position = core.log().position(seen.applied).ok().flatten();
            let Some(position) = position else {
                return violated(format!(
                    "broker {id} applied entry {}, which its log does not hold",
                    seen.applied
                ));
            };
            let applied = Applied { position, in_term: core.status().term };
            if check_history(&mut self.history, id, applied)? {
                let Ok(entry) = core.log().entry(seen.applied) else {
                    return violated(format!(
                        "broker {id} cannot read entry {}, which it has applied",
                        seen.applied
                    ));
                };
                if !self.spares_archive {
                    self.archive.push(entry.data.clone());
                }
                check_durable(id, position, machines, self.roll.as_ref(), reached)?;
                if let Some(roll) = &mut self.roll {
                    self.has_new_members |= roll.follow(&entry).or_else(violated)?;
                }
            }
        }
        self.check_state(id, core)
    }

    /// The data of all entries that a broker has applied, from index 1 on.
    pub(in crate::sim) fn archive(&self) -> &[Bytes] {
        &self.archive
    }

    /// Checks that brokers with the same applied entries have the same state.
    fn check_state(&mut self, id: u64, core: &Core) -> Result<(), Violation> {
        let index = core.applied_index();
        if !index.is_multiple_of(COMPARE_EVERY) {
            return Ok(());
        }
        let state = core.state().hash();
        match *self.states.entry(index).or_insert(state) == state {
            true => Ok(()),
            false => violated(format!("broker {id} has another state than others had after entry {index}")),
        }
    }

    fn check_leader(&mut self, id: u64, core: &Core, reached: &mut Reached) -> Result<(), Violation> {
        let term = core.status().term;
        if let Some(leader) = self.leaders.get(&term) {
            return match *leader == id {
                true => Ok(()),
                false => violated(format!("brokers {leader} and {id} both lead term {term}")),
            };
        }
        self.check_steady(id, term)?;
        self.leaders.insert(term, id);
        reached.note("elected");
        let Some(expected) = last_up_to(&self.history, term) else { return Ok(()) };
        match core.log().position(expected.index).ok().flatten() {
            Some(own) if own == expected => Ok(()),
            own => {
                violated(format!("broker {id} leads term {term} with {own:?}, and {expected:?} was applied"))
            }
        }
    }

    /// Checks that a broker had a reason to be elected.
    fn check_steady(&self, id: u64, term: Term) -> Result<(), Violation> {
        match self.leaders.last_key_value().filter(|_| self.is_steady) {
            Some((before, leader)) => violated(format!(
                "broker {id} is elected in term {term}, though broker {leader} leads term {before}, lives and is \
                 connected"
            )),
            None => Ok(()),
        }
    }

    /// Notes that a broker has restarted. The judge looks at all entries in its log again. The broker must know
    /// everything that its disk had confirmed.
    pub(in crate::sim) fn restarted(
        &mut self,
        id: u64,
        core: &Core,
        synced: Synced,
        reached: &mut Reached,
    ) -> Result<(), Violation> {
        check_remembered(id, synced, core.log().vote(), |index| core.log().position(index).ok().flatten())?;
        let last = core.log().last_index();
        if self
            .seen
            .insert(id, Seen { applied: core.log().first_index() - 1, last })
            .is_some_and(|seen| last < seen.last)
        {
            reached.note("unsynced entries lost");
        }
        Ok(())
    }

    /// Checks that the cluster works well, some time after the last fault. One broker leads, and all others
    /// follow it. The leader has applied an entry of its own term. Every broker has all committed entries.
    pub(in crate::sim) fn is_well(&self, cores: &[&Core], committed: Index) -> Result<(), Violation> {
        let leader = cores.iter().find(|core| core.leads());
        let well = leader.is_some_and(|leader| {
            let (own, term) = (leader.status(), leader.log().term(leader.applied_index()));
            let follows = |core: &&Core| core.leader() == own.leader && core.status().term == own.term;
            term == Some(own.term)
                && cores.iter().all(|core| follows(core) && core.applied_index() >= committed)
        });
        if well {
            return Ok(());
        }
        let brokers: Vec<_> = cores.iter().map(|core| core.status()).collect();
        violated(format!(
            "the cluster is not well ten election timeouts after the last fault; {committed} was committed then: \
             {brokers:?}"
        ))
    }

    /// Checks that all brokers have the same state, once they are at rest.
    pub(in crate::sim) fn check_states(&self, cores: &[&Core]) -> Result<(), Violation> {
        let mut states = cores.iter().map(|core| (core.status().id, core.state().hash()));
        let Some((first, expected)) = states.next() else { return violated("no broker is left".into()) };
        match states.find(|(_, state)| *state != expected) {
            Some((other, _)) => violated(format!("the states of brokers {first} and {other} differ")),
            None => Ok(()),
        }
    }
}

pub(in crate::sim) fn violated<T>(what: String) -> Result<T, Violation> {
    Err(Violation(what))
}

/// Finds the last index at which both logs have an entry of the same term. Up to there, the logs must be the
/// same.
pub(in crate::sim) fn check_matching(one: &Log, other: &Log) -> Result<(), Violation> {
    let ends = one.last_index().min(other.last_index());
    let Some(index) = (1..=ends).rev().find(|&index| one.term(index) == other.term(index)) else {
        return Ok(());
    };
    let (Ok(Some(here)), Ok(Some(there))) = (one.position(index), other.position(index)) else {
        return Ok(());
    };
    if here != there {
        return violated(format!(
            "two logs have {here:?} and {there:?}, which have one term and two histories"
        ));
    }
    Ok(())
}

/// Checks that a broker remembers its vote. A later vote than the synced one is allowed: the broker wrote it
/// before the crash, but did not sync it.
fn check_remembered(
    id: u64,
    synced: Synced,
    vote: Vote,
    position: impl Fn(Index) -> Option<Position>,
) -> Result<(), Violation> {
    if let Some(last) = synced.last
        && position(last.index) != Some(last)
    {
        let found = position(last.index);
        return violated(format!("broker {id} had synced {last:?}, and starts with {found:?}"));
    }
    let kept = vote.term > synced.vote.term
        || vote == synced.vote
        || (vote.term == synced.vote.term && synced.vote.voted_for == 0);
    if kept {
        return Ok(());
    }
    violated(format!("broker {id} had synced {:?}, and starts with {vote:?}", synced.vote))
}

/// The last entry that a leader of this term must have: the last one that was applied, and so committed, in
/// this term or before. A broker that learns late of its election may lead for a while beside its successor.
/// It lacks everything that the successor committed, even if the entry itself has an older term.
fn last_up_to(history: &[Applied], term: Term) -> Option<Position> {
    history.iter().rfind(|applied| applied.in_term <= term).map(|applied| applied.position)
}

/// Checks an applied entry against the history. Returns whether this broker is the first to apply it.
fn check_history(history: &mut Vec<Applied>, id: u64, applied: Applied) -> Result<bool, Violation> {
    let (position, index) = (applied.position, applied.position.index);
    let at = usize::try_from(index).expect("an index fits a usize") - 1;
    if let Some(Applied { position: known, .. }) = history.get(at) {
        if *known != position {
            return violated(format!("broker {id} applied {position:?} where {known:?} was applied before"));
        }
        return Ok(false);
    }
    history.push(applied);
    Ok(true)
}

/// Checks that a majority of disks holds an applied entry. Sometimes also checks that these disks really hold
/// what their brokers say.
fn check_durable(
    id: u64,
    entry: Position,
    machines: &[Machine],
    roll: Option<&Roll>,
    reached: &mut Reached,
) -> Result<(), Violation> {
    let holders: Vec<_> = machines.iter().filter(|machine| machine.holds(entry)).collect();
    let is_committed = match roll {
        Some(roll) => roll.is_committed_by(|id| holders.iter().any(|holder| holder.id == id.0)),
        None => is_majority(holders.len(), machines.len()),
    };
    if !is_committed {
        let (holders, all) = (holders.len(), machines.len());
        return violated(format!("broker {id} applied {entry:?}, durable on {holders} of {all}"));
    }
    let look = entry.index / LOOK_EVERY;
    if !entry.index.is_multiple_of(LOOK_EVERY) || look > LOOKS_AT_FIRST && !look.is_power_of_two() {
        return Ok(());
    }
    reached.note("disks asked themselves");
    // Ignore stopped brokers: their disks may have changed confirmed data, or may hold older files.
    let runs = |machine: &&&Machine| machine.core.is_some();
    match holders.iter().filter(runs).find(|machine| !machine.would_keep(entry)) {
        Some(Machine { id, .. }) => {
            violated(format!("broker {id} says that {entry:?} is durable, and it is not"))
        }
        None => Ok(()),
    }
}

fn is_majority(some: usize, all: usize) -> bool {
    some * 2 > all
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sequor_wal::disk::memory::MemoryDisk;
    use sequor_wal::{Entry, Kind};

    use crate::sim::brokers::clock::Clock;
    use crate::sim::brokers::machine::{Build, identity};
    use crate::sim::world::genesis;
    use super::*;

    fn applied(index: Index, term: Term, in_term: Term) -> Applied {
        Applied { position: Position { index, term, chain: 7 }, in_term }
    }

    #[test]
    fn a_commit_that_is_not_durable_on_a_majority_is_seen() {
        let applied = applied(1, 1, 1);
        assert!(is_majority(2, 3) && !is_majority(1, 3) && !is_majority(2, 4) && is_majority(1, 1));
        let genesis = genesis(3);
        let machines = (1..=3).map(|id| Machine::new(id, &genesis, Build::SMALL, Clock::right()));
        assert!(
            check_durable(1, applied.position, &machines.collect::<Vec<_>>(), None, &mut Reached::default())
                .is_err()
        );
    }

    #[test]
    fn an_election_without_a_reason_is_seen() {
        let mut judge = Judge { leaders: [(1, 1), (4, 2)].into(), ..Judge::default() };
        assert!(judge.check_steady(3, 5).is_ok(), "something may have been wrong with broker 2");
        judge.forbid_elections();
        assert!(judge.check_steady(3, 5).is_err());
        assert!(judge.check_steady(2, 5).is_err(), "nobody could write meanwhile");
    }

    #[test]
    fn what_was_synced_and_is_forgotten_is_seen() {
        let last = Position { index: 3, term: 2, chain: 7 };
        let voted = Vote { term: 2, voted_for: 1 };
        let remembers = |vote, found: Option<Position>| {
            check_remembered(1, Synced { last: Some(last), vote: voted }, vote, |_| found).is_ok()
        };
        assert!(remembers(voted, Some(last)));
        assert!(remembers(Vote { term: 3, voted_for: 0 }, Some(last)), "written later, and not lost");
        assert!(!remembers(voted, None), "the entry is gone");
        assert!(!remembers(voted, Some(Position { chain: 8, ..last })), "it is another one");
        assert!(!remembers(Vote { term: 1, voted_for: 2 }, Some(last)), "the vote is gone");
        assert!(!remembers(Vote { term: 2, voted_for: 0 }, Some(last)), "whom it was for is gone");
        let undecided = Synced { last: None, vote: Vote { term: 2, voted_for: 0 } };
        assert!(check_remembered(1, undecided, voted, |_| None).is_ok());
    }

    #[test]
    fn a_second_history_is_seen() {
        let known = applied(1, 1, 1);
        let other = Applied { position: Position { chain: 8, ..known.position }, ..known };
        assert_eq!(check_history(&mut vec![known], 2, known), Ok(false));
        assert_eq!(check_history(&mut Vec::new(), 2, known), Ok(true));
        assert!(check_history(&mut vec![known], 2, other).is_err());
    }

    #[test]
    fn two_histories_behind_one_term_are_seen() {
        let log = |entries: &[(Term, &'static str)]| {
            let disk = Arc::new(MemoryDisk::new());
            let identity = identity(1, Some([1; 16]));
            let mut log = sequor_wal::open(disk, &identity, Build::SMALL.wal_settings()).unwrap().log;
            let entry = |(index, &(term, data)): (u64, &(Term, &'static str))| Entry {
                index,
                term,
                kind: Kind::Normal,
                data: data.into(),
            };
            log.append((1..).zip(entries).map(entry).collect()).unwrap();
            log
        };
        let same = |one: &[_], other: &[_]| check_matching(&log(one), &log(other)).is_ok();
        assert!(same(&[(1, "a"), (1, "b")], &[(1, "a"), (1, "b"), (2, "c")]));
        assert!(same(&[(1, "a"), (1, "b")], &[(1, "a"), (2, "c")]), "they part in different terms");
        assert!(same(&[(1, "a")], &[(2, "b")]));
        assert!(!same(&[(1, "a"), (2, "c")], &[(1, "b"), (2, "c")]), "what lies under it differs");
        assert!(
            !same(&[(1, "a"), (1, "b"), (2, "c")], &[(1, "x"), (1, "b"), (3, "c")]),
            "also before they part"
        );
    }

    #[test]
    fn a_late_leader_needs_nothing_of_later_terms() {
        // The third entry has term 1, but the leader of term 4 committed it.
        let history = [applied(1, 1, 1), applied(2, 1, 1), applied(3, 1, 4), applied(4, 4, 4)];
        let last = |term| last_up_to(&history, term).map(|position| position.index);
        assert_eq!([0, 1, 3, 4, 5].map(last), [None, Some(2), Some(2), Some(4), Some(4)]);
    }
}
