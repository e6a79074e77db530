//! The shared status of the brokers of a test cluster.
//!
//! Each broker publishes its status from its own thread after every event-loop iteration. A test can therefore wait for
//! a condition instead of sleeping, and sees the status even if the broker is partitioned.

use std::{collections::BTreeMap, sync::Arc};

use sequor_protocol::{BrokerId, BrokerStatus, RaftRole, SegmentResourceKind};
use tokio::sync::watch;

use crate::{core::BrokerReadiness, io::ServeError};

/// The state of a broker.
#[derive(Clone, Debug)]
pub(super) enum BrokerState {
    /// The broker is recovering its log.
    Opening,
    /// The broker is serving requests.
    Serving(Box<BrokerStatus>, BrokerReadiness),
    /// The broker's thread has exited, on request or by itself.
    Exited(Result<(), Arc<ServeError>>),
}

/// The states of all brokers whose threads have not been removed.
pub(super) type BrokerStates = BTreeMap<BrokerId, BrokerState>;

/// The state of each broker, with change notifications.
#[derive(Debug, Default)]
pub(super) struct BrokerStateMap {
    states: watch::Sender<BrokerStates>,
    /// Notified only when a broker starts or exits, whereas `states` changes with every heartbeat.
    lifecycle_changed: watch::Sender<()>,
}

impl BrokerStateMap {
    /// Sets the state of a broker.
    pub(super) fn set(&self, id: BrokerId, state: BrokerState) {
        self.states.send_modify(|states| {
            states.insert(id, state);
        });
        self.lifecycle_changed.send_replace(());
    }

    /// Sets the status of a serving broker, if it has changed.
    pub(super) fn update_status(&self, status: &BrokerStatus, readiness: BrokerReadiness) {
        self.states.send_if_modified(|states| {
            let current = states.get(&status.id);
            let is_unchanged =
                matches!(current, Some(BrokerState::Serving(previous, previous_readiness)) if (&**previous, *previous_readiness) == (status, readiness));
            if !is_unchanged {
                states.insert(status.id, BrokerState::Serving(Box::new(status.clone()), readiness));
            }
            !is_unchanged
        });
    }

    /// Removes a broker from the map.
    pub(super) fn remove(&self, id: BrokerId) {
        self.states.send_modify(|states| {
            states.remove(&id);
        });
    }

    /// Returns the state of a broker, or `None` if it is not in the map.
    pub(super) fn state(&self, id: BrokerId) -> Option<BrokerState> {
        self.states.borrow().get(&id).cloned()
    }

    /// Returns a receiver that is notified of every state change.
    pub(super) fn watch(&self) -> watch::Receiver<BrokerStates> {
        self.states.subscribe()
    }

    /// Returns a receiver that is notified whenever a broker starts or exits.
    pub(super) fn watch_lifecycle(&self) -> watch::Receiver<()> {
        self.lifecycle_changed.subscribe()
    }
}

/// Returns the statuses of all serving brokers.
pub(super) fn serving_statuses(states: &BrokerStates) -> BTreeMap<BrokerId, BrokerStatus> {
    let serving = states.iter().filter_map(|(id, state)| match state {
        BrokerState::Serving(status, _) => Some((*id, BrokerStatus::clone(status))),
        BrokerState::Opening | BrokerState::Exited(_) => None,
    });
    serving.collect()
}

/// Formats the states of all brokers for an error message.
pub(super) fn describe_states(states: &BrokerStates) -> String {
    let describe = |(id, state): (&BrokerId, &BrokerState)| match state {
        BrokerState::Opening => format!("broker {id} is recovering its log"),
        BrokerState::Serving(status, _) => describe_status(status),
        BrokerState::Exited(_) => format!("broker {id} has exited"),
    };
    let all: Vec<_> = states.iter().map(describe).collect();
    if all.is_empty() { "no broker is running".to_owned() } else { all.join("; ") }
}

/// Formats the status of a serving broker for an error message.
#[must_use]
pub fn describe_status(status: &BrokerStatus) -> String {
    let BrokerStatus { id, role, term, leader, commit, end, .. } = status;
    let leader = leader.map_or_else(|| "no leader".to_owned(), |leader| leader.to_string());
    format!("broker {id} is {role:?} in term {term}, follows {leader}, has commit {commit} and end {end}")
}

/// Returns whether all brokers are ready for writes.
///
/// # Errors
/// Returns the id of a broker whose log cannot grow, and the exhausted resource.
pub(super) fn are_all_ready(states: &BrokerStates) -> Result<bool, (BrokerId, SegmentResourceKind)> {
    let mut are_ready = !states.is_empty();
    for (id, state) in states {
        match state {
            BrokerState::Serving(_, BrokerReadiness::Full(resource)) => return Err((*id, *resource)),
            BrokerState::Serving(_, BrokerReadiness::Ready) => {}
            _ => are_ready = false,
        }
    }
    Ok(are_ready)
}

/// Returns a broker that has exited with an error, if any.
pub(super) fn find_failed_broker(states: &BrokerStates) -> Option<(BrokerId, Arc<ServeError>)> {
    states.iter().find_map(|(id, state)| match state {
        BrokerState::Exited(Err(error)) => Some((*id, Arc::clone(error))),
        _ => None,
    })
}

/// Returns the leader that a majority of all `members` follows. The leader's own status is not enough, because a
/// partitioned leader may not have stepped down yet.
pub fn majority_leader(
    statuses: &BTreeMap<BrokerId, BrokerStatus>,
    members: usize,
    connects: impl Fn(BrokerId, BrokerId) -> bool,
) -> Option<BrokerId> {
    let followers = |leader: &BrokerStatus| {
        let follows = |status: &&BrokerStatus| {
            status.leader == Some(leader.id) && status.term == leader.term && connects(leader.id, status.id)
        };
        statuses.values().filter(follows).count()
    };
    let leaders = statuses.values().filter(|status| status.role == RaftRole::Leader);
    let followed = leaders.filter(|leader| followers(leader) * 2 > members);
    followed.max_by_key(|leader| leader.term).map(|leader| leader.id)
}

#[cfg(test)]
mod tests {
    use sequor_protocol::{BrokerCounters, Offset};

    use super::*;

    fn status(id: u64, role: RaftRole, term: u64, leader: u64) -> (BrokerId, BrokerStatus) {
        let status = BrokerStatus {
            id: BrokerId(id),
            role,
            term,
            leader: Some(BrokerId(leader)),
            last_index: 0,
            commit: 0,
            applied: 0,
            end: Offset(0),
            exhausted: None,
            counters: BrokerCounters::default(),
        };
        (BrokerId(id), status)
    }

    #[test]
    fn leader_must_be_followed_by_a_majority() {
        let statuses = [
            status(1, RaftRole::Leader, 1, 1),
            status(2, RaftRole::Leader, 2, 2),
            status(3, RaftRole::Follower, 2, 2),
        ];
        let statuses = BTreeMap::from(statuses);
        assert_eq!(majority_leader(&statuses, 3, |_, _| true), Some(BrokerId(2)));
        assert_eq!(
            majority_leader(&statuses, 3, |one, other| one == other),
            None,
            "all brokers are partitioned"
        );
        let dead = BTreeMap::from([status(2, RaftRole::Follower, 1, 1), status(3, RaftRole::Follower, 1, 1)]);
        assert_eq!(majority_leader(&dead, 3, |_, _| true), None, "the leader is gone");
    }
}
