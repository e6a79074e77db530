//! Checks the Raft safety invariants from outside the brokers, without trusting what they report.
//!
//! After every event that a broker handles, the checker verifies the following (compare Figure 3 of the Raft paper,
//! Ongaro and Ousterhout 2014):
//!
//! * *election safety*: there is at most one leader per term;
//! * *committed entries are durable*: if a broker applies an entry, exactly this entry is on the stable storage of a
//!   quorum of the voters (`membership_history.rs`); the checker periodically reads the disks to confirm this;
//! * *deterministic state*: brokers that have applied the same entries have the same state; this is checked when the
//!   checker observes two brokers at the same index;
//! * *state machine safety*: all brokers apply the same entry (same term, same chained checksum) at an index;
//! * *leader completeness*: the leader of a term has every entry that was committed in this term or before;
//! * *log matching*: if two logs have an entry of the same term at an index, they are identical up to that index;
//! * *leader stability*: no election succeeds while the leader is alive, connected and has a working disk, even if its
//!   CPU is slow, unless it is starved and transfers leadership. This is checked only when there are no other broker
//!   faults (`FaultProfile::Busy`);
//! * *no false alarm*: no broker is quarantined for lost commits;
//! * *persistence*: a restarted broker has every synced entry and every synced vote, whatever happened to the broker
//!   and its disk.
//!
//! Periodically, and at the end, each broker also recomputes its counters and indexes
//! ([`BrokerCore::check_invariants`]).
//!
//! After the last fault, the cluster must be healthy again within ten election timeouts. At the end, all brokers must
//! have the same state. The [`HistoryRecorder`](crate::client::history_recorder::HistoryRecorder) checks the
//! responses to clients and the contents of the logs.

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;
use sequor_broker::core::BrokerCore;
use sequor_state::{
    cluster::{initial_state::InitialClusterConfig, members::ClusterMembership},
    cpu_cost::CostMeter,
};
use sequor_wal::{EntryId, Index, Log, Term, Vote};

use super::membership_history::MembershipLog;
use crate::{
    brokers::machine::{DurableState, SimMachine},
    coverage::StateCoverageCounters,
};

/// The description of a violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvariantViolation(pub String);

impl fmt::Display for InvariantViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An entry that some broker has applied.
#[derive(Clone, Copy, Debug)]
struct AppliedEntry {
    position: EntryId,
    /// The current term of the first broker that applied the entry, at the time when it applied the entry.
    first_applied_in_term: Term,
}

/// Verifies the invariants that the module documentation lists.
#[derive(Debug, Default)]
pub(crate) struct InvariantChecker {
    leader_by_term: BTreeMap<Term, u64>,
    /// Whether a new election counts as a violation.
    elections_forbidden: bool,
    /// The last term whose leader was starved of CPU.
    last_cpu_starved_term: Term,
    /// The last term whose leader has transferred leadership.
    last_leader_transfer_term: Term,
    applied_entries: Vec<AppliedEntry>,
    /// The payloads of the entries in `applied_entries`.
    entry_payloads: Vec<Bytes>,
    /// Whether `entry_payloads` stays empty, because the run never reads it.
    pub(crate) skips_entry_payloads: bool,
    /// Checksums of the brokers' states, by the last applied entry.
    state_hashes: BTreeMap<Index, u64>,
    progress_by_broker: BTreeMap<u64, BrokerProgress>,
    /// The membership of the cluster, if it can change in this run.
    membership: Option<MembershipLog>,
    members_changed: bool,
}

/// The checker reads the disks to confirm every entry whose index is a multiple of this interval.
const DISK_CHECK_INTERVAL: Index = 256;
/// A disk check reads a whole log, which is expensive. After this many checks, the next one runs only when the log has
/// doubled in length.
const INITIAL_DISK_CHECKS: u64 = 32;
/// The checker compares the brokers' states at each applied index that is a multiple of this interval.
const STATE_CHECK_INTERVAL: Index = 16;
/// A broker recomputes its counters and indexes after this many events, plus one for each
/// [`RECOMPUTE_UNITS_PER_EVENT`] that its last recomputation took. The share of the run time thus does not grow with
/// the state.
const RECOMPUTE_INTERVAL_EVENTS: u64 = 64;
/// The CPU work units that recomputations may take per event.
const RECOMPUTE_UNITS_PER_EVENT: u64 = 4;

/// The applied index and last index of a broker at the previous check.
#[derive(Debug, Default)]
struct BrokerProgress {
    applied_index: Index,
    last_index: Index,
    events_until_recompute: u64,
}

impl InvariantChecker {
    /// Starts to track membership changes, from the members of the initial configuration.
    pub(crate) fn track_membership(&mut self, initial_config: &InitialClusterConfig) {
        self.membership = Some(MembershipLog::new(initial_config));
    }

    /// Treats every later election as a violation.
    pub(crate) fn forbid_elections(&mut self) {
        self.elections_forbidden = true;
    }

    /// Records that the leader of `term` has told a follower to start an election.
    pub(crate) fn record_leadership_transfer(&mut self, term: Term) {
        self.last_leader_transfer_term = term;
    }

    /// Returns the members after the last applied entry, or `None` if the membership is fixed.
    pub(crate) fn members(&self) -> Option<&ClusterMembership> {
        self.membership.as_ref().map(MembershipLog::members)
    }

    /// Returns the members if they have changed since the last call.
    pub(crate) fn take_members_if_changed(&mut self) -> Option<ClusterMembership> {
        let has_new = std::mem::take(&mut self.members_changed);
        self.members().filter(|_| has_new).cloned()
    }

    /// Checks the invariants for a broker that has just handled an event.
    pub(crate) fn check_broker(
        &mut self,
        id: u64,
        core: &BrokerCore,
        machines: &[SimMachine],
        coverage: &mut StateCoverageCounters,
    ) -> Result<(), InvariantViolation> {
        if let Some(reason) = core.quarantine_reason() {
            return violation_error(format!("broker {id} is quarantined: {reason}"));
        }
        if core.is_leader() {
            self.check_leader(id, core, coverage)?;
        }

        let progress = self.progress_by_broker.entry(id).or_default();
        if progress.events_until_recompute == 0 {
            let meter = CostMeter::start();
            core.check_invariants();
            progress.events_until_recompute =
                RECOMPUTE_INTERVAL_EVENTS + meter.units_used() / RECOMPUTE_UNITS_PER_EVENT;
        }
        progress.events_until_recompute -= 1;

        let last = core.log().last_index();
        if last < progress.last_index {
            coverage.record("log truncated on conflict");
        }
        progress.last_index = last;
        if progress.applied_index == core.applied_index() {
            return Ok(());
        }

        while progress.applied_index < core.applied_index() {
            progress.applied_index += 1;
            let position = core.log().entry_id(progress.applied_index).ok().flatten();
            let Some(position) = position else {
                return violation_error(format!(
                    "broker {id} applied entry {}, which its log does not hold",
                    progress.applied_index
                ));
            };

            let applied = AppliedEntry { position, first_applied_in_term: core.status().term };
            if check_or_record_applied_entry(&mut self.applied_entries, id, applied)? {
                let Ok(entry) = core.log().entry(progress.applied_index) else {
                    return violation_error(format!(
                        "broker {id} cannot read entry {}, which it has applied",
                        progress.applied_index
                    ));
                };

                if !self.skips_entry_payloads {
                    self.entry_payloads.push(entry.data.clone());
                }
                check_durable_on_quorum(id, position, machines, self.membership.as_ref(), coverage)?;
                if let Some(membership) = &mut self.membership {
                    self.members_changed |= membership.apply(&entry).or_else(violation_error)?;
                }
            }
        }
        self.check_state_hash(id, core)
    }

    /// Returns the index of the last entry that any broker has applied.
    pub(crate) fn highest_applied_index(&self) -> Index {
        self.applied_entries.last().map_or(0, |applied| applied.position.index)
    }

    /// Returns the payloads of all entries that any broker has applied, starting at index 1.
    pub(crate) fn entry_payloads(&self) -> &[Bytes] {
        &self.entry_payloads
    }

    /// Checks that brokers with the same applied entries have the same state.
    fn check_state_hash(&mut self, id: u64, core: &BrokerCore) -> Result<(), InvariantViolation> {
        let index = core.applied_index();
        if !index.is_multiple_of(STATE_CHECK_INTERVAL) {
            return Ok(());
        }

        let state = core.state().hash();
        if *self.state_hashes.entry(index).or_insert(state) == state {
            Ok(())
        } else {
            violation_error(format!(
                "the state of broker {id} differs from that of the other brokers after entry {index}"
            ))
        }
    }

    fn check_leader(
        &mut self,
        id: u64,
        core: &BrokerCore,
        coverage: &mut StateCoverageCounters,
    ) -> Result<(), InvariantViolation> {
        let term = core.status().term;
        if core.is_cpu_starved() {
            self.last_cpu_starved_term = term;
        }

        if let Some(leader) = self.leader_by_term.get(&term) {
            return if *leader == id {
                Ok(())
            } else {
                violation_error(format!("brokers {leader} and {id} are both leader in term {term}"))
            };
        }

        self.check_no_spurious_election(id, term)?;
        self.leader_by_term.insert(term, id);
        coverage.record("elected");
        let Some(expected) = last_committed_up_to_term(&self.applied_entries, term) else { return Ok(()) };
        match core.log().entry_id(expected.index).ok().flatten() {
            Some(own) if own == expected => Ok(()),
            own => violation_error(format!(
                "broker {id} is leader in term {term} with {own:?}, but {expected:?} was applied"
            )),
        }
    }

    /// Checks that the election of broker `id` is not spurious.
    fn check_no_spurious_election(&self, id: u64, term: Term) -> Result<(), InvariantViolation> {
        match self.leader_by_term.last_key_value().filter(|_| self.elections_forbidden) {
            Some((before, _))
                if *before == self.last_cpu_starved_term && *before == self.last_leader_transfer_term =>
            {
                Ok(())
            }
            Some((before, leader)) => violation_error(format!(
                "broker {id} was elected in term {term}, although broker {leader}, the leader of term {before}, \
                 is alive and connected"
            )),
            None => Ok(()),
        }
    }

    /// Checks that a restarted broker has everything that it had synced, and schedules all entries of its log to be
    /// checked again.
    pub(crate) fn check_state_after_restart(
        &mut self,
        id: u64,
        core: &BrokerCore,
        synced: DurableState,
        coverage: &mut StateCoverageCounters,
    ) -> Result<(), InvariantViolation> {
        check_synced_state_recovered(id, synced, core.log().vote(), |index| {
            core.log().entry_id(index).ok().flatten()
        })?;

        let last_index = core.log().last_index();
        if self
            .progress_by_broker
            .insert(
                id,
                BrokerProgress {
                    applied_index: core.log().first_index() - 1,
                    last_index,
                    events_until_recompute: 0,
                },
            )
            .is_some_and(|progress| last_index < progress.last_index)
        {
            coverage.record("unsynced entries lost");
        }
        Ok(())
    }

    /// Checks that the cluster has recovered after the last fault: all brokers follow one leader, the leader has
    /// applied an entry of its own term, and every broker has applied the log up to `committed`.
    pub(crate) fn check_cluster_recovered(
        &self,
        cores: &[&BrokerCore],
        committed: Index,
    ) -> Result<(), InvariantViolation> {
        let leader = cores.iter().find(|core| core.is_leader());
        let is_healthy = leader.is_some_and(|leader| {
            let own = leader.status();
            let term = leader.log().term(leader.applied_index());
            let follows = |core: &&BrokerCore| core.leader() == own.leader && core.status().term == own.term;
            term == Some(own.term)
                && cores.iter().all(|core| follows(core) && core.applied_index() >= committed)
        });
        if is_healthy {
            return Ok(());
        }

        let brokers: Vec<_> = cores.iter().map(|core| core.status()).collect();
        violation_error(format!(
            "the cluster is not healthy ten election timeouts after the last fault, when the commit index was \
             {committed}: {brokers:?}"
        ))
    }

    /// Checks that all brokers have the same state. Call this once the cluster is quiescent.
    pub(crate) fn check_states_equal(&self, cores: &[&BrokerCore]) -> Result<(), InvariantViolation> {
        cores.iter().for_each(|core| core.check_invariants());
        if let Some(follower) = cores.iter().flat_map(|core| core.diverged_followers()).next() {
            return violation_error(format!("the leader reports {follower:?}"));
        }
        let mut states = cores.iter().map(|core| (core.status().id, core.state().hash()));
        let Some((first, expected)) = states.next() else {
            return violation_error("no broker is left".into());
        };
        match states.find(|(_, state)| *state != expected) {
            Some((other, _)) => violation_error(format!("the states of brokers {first} and {other} differ")),
            None => Ok(()),
        }
    }
}

pub(crate) fn violation_error<T>(message: String) -> Result<T, InvariantViolation> {
    Err(InvariantViolation(message))
}

/// Checks the log matching property: two logs must be identical up to the last index at which their terms agree.
pub(crate) fn check_log_matching(one: &Log, other: &Log) -> Result<(), InvariantViolation> {
    let ends = one.last_index().min(other.last_index());
    let Some(index) = (1..=ends).rev().find(|&index| one.term(index) == other.term(index)) else {
        return Ok(());
    };
    let (Ok(Some(one_id)), Ok(Some(other_id))) = (one.entry_id(index), other.entry_id(index)) else {
        return Ok(());
    };

    if one_id != other_id {
        return violation_error(format!(
            "two logs have {one_id:?} and {other_id:?}: the same term, but different histories"
        ));
    }
    Ok(())
}

/// Checks that a restarted broker has its last synced entry and its synced vote. A later vote is allowed: the broker
/// wrote it before the crash, but did not sync it.
fn check_synced_state_recovered(
    id: u64,
    synced: DurableState,
    vote: Vote,
    position: impl Fn(Index) -> Option<EntryId>,
) -> Result<(), InvariantViolation> {
    if let Some(last) = synced.last_entry
        && position(last.index) != Some(last)
    {
        let found = position(last.index);
        return violation_error(format!("broker {id} had synced {last:?}, but restarts with {found:?}"));
    }

    let is_preserved = vote.term > synced.vote.term
        || vote == synced.vote
        || (vote.term == synced.vote.term && synced.vote.voted_for == 0);
    if is_preserved {
        return Ok(());
    }
    violation_error(format!("broker {id} had synced {:?}, but restarts with {vote:?}", synced.vote))
}

/// Returns the last entry that the leader of `term` must have: the last entry that was applied, and thus committed, in
/// that term or earlier. A deposed leader can briefly overlap with its successor, and need not have the entries that
/// the successor committed, even those of older terms.
fn last_committed_up_to_term(history: &[AppliedEntry], term: Term) -> Option<EntryId> {
    history.iter().rfind(|applied| applied.first_applied_in_term <= term).map(|applied| applied.position)
}

/// Checks an applied entry against the history. Returns whether this broker is the first to apply it.
fn check_or_record_applied_entry(
    history: &mut Vec<AppliedEntry>,
    id: u64,
    applied: AppliedEntry,
) -> Result<bool, InvariantViolation> {
    let position = applied.position;
    let index = applied.position.index;
    let at = usize::try_from(index).expect("an index fits a usize") - 1;
    if let Some(AppliedEntry { position: previous, .. }) = history.get(at) {
        if *previous != position {
            return violation_error(format!(
                "broker {id} applied {position:?} where {previous:?} was applied before"
            ));
        }
        return Ok(false);
    }

    history.push(applied);
    Ok(true)
}

/// Checks that a quorum of disks holds an applied entry. Periodically also reads these disks, to verify what their
/// brokers report.
fn check_durable_on_quorum(
    id: u64,
    entry: EntryId,
    machines: &[SimMachine],
    membership: Option<&MembershipLog>,
    coverage: &mut StateCoverageCounters,
) -> Result<(), InvariantViolation> {
    let holders: Vec<_> = machines.iter().filter(|machine| machine.reports_entry_synced(entry)).collect();
    let is_committed = match membership {
        Some(membership) => membership.has_commit_quorum(|id| holders.iter().any(|holder| holder.id == id.0)),
        None => is_majority(holders.len(), machines.len()),
    };
    if !is_committed {
        let holders = holders.len();
        let all = machines.len();
        return violation_error(format!("broker {id} applied {entry:?}, durable on {holders} of {all}"));
    }

    let check_number = entry.index / DISK_CHECK_INTERVAL;
    if !entry.index.is_multiple_of(DISK_CHECK_INTERVAL)
        || check_number > INITIAL_DISK_CHECKS && !check_number.is_power_of_two()
    {
        return Ok(());
    }
    coverage.record("durability checked on disk");

    // Ignore stopped brokers: their disks may have corrupted synced data, or may hold older files.
    let runs = |machine: &&&SimMachine| machine.core.is_some();
    match holders.iter().filter(runs).find(|machine| !machine.survives_power_cut(entry)) {
        Some(SimMachine { id, .. }) => {
            violation_error(format!("broker {id} reports {entry:?} as durable, but it is not"))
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

    use sequor_wal::{Entry, EntryKind, disk::memory::MemoryDisk};

    use super::*;
    use crate::{
        brokers::{
            clock::SimClock,
            machine::{MachineConfig, identity},
        },
        world::initial_config,
    };

    fn applied_entry(index: Index, term: Term, in_term: Term) -> AppliedEntry {
        AppliedEntry { position: EntryId { index, term, chained_crc: 7 }, first_applied_in_term: in_term }
    }

    #[test]
    fn detects_commit_that_is_not_durable_on_a_quorum() {
        let applied = applied_entry(1, 1, 1);
        assert!(is_majority(2, 3) && !is_majority(1, 3) && !is_majority(2, 4) && is_majority(1, 1));
        let initial_config = initial_config(3);
        let machines =
            (1..=3).map(|id| SimMachine::new(id, &initial_config, MachineConfig::SMALL, SimClock::exact()));
        assert!(
            check_durable_on_quorum(
                1,
                applied.position,
                &machines.collect::<Vec<_>>(),
                None,
                &mut StateCoverageCounters::default()
            )
            .is_err()
        );
    }

    #[test]
    fn detects_spurious_election() {
        let mut checker =
            InvariantChecker { leader_by_term: [(1, 1), (4, 2)].into(), ..InvariantChecker::default() };
        assert!(checker.check_no_spurious_election(3, 5).is_ok(), "broker 2 may have failed");
        checker.forbid_elections();
        assert!(checker.check_no_spurious_election(3, 5).is_err());
        assert!(
            checker.check_no_spurious_election(2, 5).is_err(),
            "writes were unavailable during the election"
        );
    }

    #[test]
    fn detects_loss_of_synced_entry_or_vote() {
        let last = EntryId { index: 3, term: 2, chained_crc: 7 };
        let voted = Vote { term: 2, voted_for: 1 };
        let remembers = |vote, found: Option<EntryId>| {
            check_synced_state_recovered(
                1,
                DurableState { last_entry: Some(last), vote: voted },
                vote,
                |_| found,
            )
            .is_ok()
        };
        assert!(remembers(voted, Some(last)));
        assert!(remembers(Vote { term: 3, voted_for: 0 }, Some(last)), "written later, and not lost");
        assert!(!remembers(voted, None), "the entry is gone");
        assert!(!remembers(voted, Some(EntryId { chained_crc: 8, ..last })), "the entry differs");
        assert!(!remembers(Vote { term: 1, voted_for: 2 }, Some(last)), "the vote is gone");
        assert!(!remembers(Vote { term: 2, voted_for: 0 }, Some(last)), "the candidate of the vote is gone");
        let undecided = DurableState { last_entry: None, vote: Vote { term: 2, voted_for: 0 } };
        assert!(check_synced_state_recovered(1, undecided, voted, |_| None).is_ok());
    }

    #[test]
    fn detects_different_entry_applied_at_the_same_index() {
        let previous = applied_entry(1, 1, 1);
        let other = AppliedEntry { position: EntryId { chained_crc: 8, ..previous.position }, ..previous };
        assert_eq!(check_or_record_applied_entry(&mut vec![previous], 2, previous), Ok(false));
        assert_eq!(check_or_record_applied_entry(&mut Vec::new(), 2, previous), Ok(true));
        assert!(check_or_record_applied_entry(&mut vec![previous], 2, other).is_err());
    }

    #[test]
    fn detects_log_matching_violation() {
        let log = |entries: &[(Term, &'static str)]| {
            let disk = Arc::new(MemoryDisk::new());
            let identity = identity(1, Some([1; 16]));
            let mut log = sequor_wal::open(disk, &identity, MachineConfig::SMALL.wal_settings()).unwrap().log;
            let entry = |(index, &(term, data)): (u64, &(Term, &'static str))| Entry {
                index,
                term,
                kind: EntryKind::Normal,
                data: data.into(),
            };
            log.append((1..).zip(entries).map(entry).collect()).unwrap();
            log
        };

        let same = |one: &[_], other: &[_]| check_log_matching(&log(one), &log(other)).is_ok();
        assert!(same(&[(1, "a"), (1, "b")], &[(1, "a"), (1, "b"), (2, "c")]));
        assert!(same(&[(1, "a"), (1, "b")], &[(1, "a"), (2, "c")]), "the logs diverge in different terms");
        assert!(same(&[(1, "a")], &[(2, "b")]));
        assert!(!same(&[(1, "a"), (2, "c")], &[(1, "b"), (2, "c")]), "an earlier entry differs");
        assert!(
            !same(&[(1, "a"), (1, "b"), (2, "c")], &[(1, "x"), (1, "b"), (3, "c")]),
            "the logs differ before their terms diverge"
        );
    }

    #[test]
    fn stale_leader_need_not_have_entries_committed_in_later_terms() {
        // The third entry has term 1, but the leader of term 4 committed it.
        let history =
            [applied_entry(1, 1, 1), applied_entry(2, 1, 1), applied_entry(3, 1, 4), applied_entry(4, 4, 4)];
        let last = |term| last_committed_up_to_term(&history, term).map(|position| position.index);
        assert_eq!([0, 1, 3, 4, 5].map(last), [None, Some(2), Some(2), Some(4), Some(4)]);
    }
}
