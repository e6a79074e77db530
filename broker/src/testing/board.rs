//! The board: the state of each broker, visible to everybody who waits for something.
//!
//! Each broker writes its status here after each of its passes, from its own thread. So a test waits for the
//! event itself, not for time to pass. It sees the status even if the broker has lost its network.

use std::{collections::BTreeMap, sync::Arc};

use sequor_protocol::{BrokerId, Resource, Role, Status};
use tokio::sync::watch;

use crate::{core::Readiness, io::ServeError};

/// The state of a broker.
#[derive(Clone, Debug)]
pub(super) enum State {
    /// The broker reads its log.
    Opening,
    /// The broker serves.
    Serving(Box<Status>, Readiness),
    /// The thread of the broker has ended, because it was told to or by itself.
    Ended(Result<(), Arc<ServeError>>),
}

/// The states of all brokers whose threads have not been removed.
pub(super) type States = BTreeMap<BrokerId, State>;

/// The board. See the file's header.
#[derive(Debug, Default)]
pub(super) struct Board {
    states: watch::Sender<States>,
    /// Rung when a broker begins or ends. The states change with every heartbeat.
    turns: watch::Sender<()>,
}

impl Board {
    /// Sets the state of a broker.
    pub(super) fn set(&self, id: BrokerId, state: State) {
        self.states.send_modify(|states| {
            states.insert(id, state);
        });
        self.turns.send_replace(());
    }

    /// Sets the status of a serving broker, if it has changed.
    pub(super) fn observe(&self, status: &Status, readiness: Readiness) {
        self.states.send_if_modified(|states| {
            let known = states.get(&status.id);
            let is_known =
                matches!(known, Some(State::Serving(said, was)) if (&**said, *was) == (status, readiness));
            if !is_known {
                states.insert(status.id, State::Serving(Box::new(status.clone()), readiness));
            }
            !is_known
        });
    }

    /// Removes a broker from the board.
    pub(super) fn clear(&self, id: BrokerId) {
        self.states.send_modify(|states| {
            states.remove(&id);
        });
    }

    /// The state of a broker; `None` if the broker is not on the board.
    pub(super) fn state(&self, id: BrokerId) -> Option<State> {
        self.states.borrow().get(&id).cloned()
    }

    /// All states, with a notice of each change.
    pub(super) fn watch(&self) -> watch::Receiver<States> {
        self.states.subscribe()
    }

    /// A notice whenever a broker begins or ends.
    pub(super) fn turns(&self) -> watch::Receiver<()> {
        self.turns.subscribe()
    }
}

/// The statuses of all serving brokers.
pub(super) fn statuses(states: &States) -> BTreeMap<BrokerId, Status> {
    let serving = states.iter().filter_map(|(id, state)| match state {
        State::Serving(status, _) => Some((*id, Status::clone(status))),
        State::Opening | State::Ended(_) => None,
    });
    serving.collect()
}

/// The states of all brokers as text for people.
pub(super) fn describe(states: &States) -> String {
    let describe = |(id, state): (&BrokerId, &State)| match state {
        State::Opening => format!("broker {id} reads its log"),
        State::Serving(status, _) => {
            let Status { role, term, leader, commit, end, .. } = &**status;
            let leader = leader.map_or_else(|| "nobody".to_owned(), |leader| leader.to_string());
            format!(
                "broker {id} is {role:?} in term {term}, follows {leader}, has commit {commit} and end {end}"
            )
        }
        State::Ended(_) => format!("broker {id} has ended"),
    };
    let all: Vec<_> = states.iter().map(describe).collect();
    if all.is_empty() { "none of them runs".to_owned() } else { all.join("; ") }
}

/// Whether all brokers can take part in writes.
///
/// # Errors
/// A broker whose log cannot grow, and the resource that it lacks.
pub(super) fn readiness(states: &States) -> Result<bool, (BrokerId, Resource)> {
    let mut are_ready = !states.is_empty();
    for (id, state) in states {
        match state {
            State::Serving(_, Readiness::Full(lacking)) => return Err((*id, *lacking)),
            State::Serving(_, Readiness::Ready) => {}
            _ => are_ready = false,
        }
    }
    Ok(are_ready)
}

/// A broker that has ended although nobody told it to.
pub(super) fn failure(states: &States) -> Option<(BrokerId, Arc<ServeError>)> {
    states.iter().find_map(|(id, state)| match state {
        State::Ended(Err(error)) => Some((*id, Arc::clone(error))),
        _ => None,
    })
}

/// The broker that leads and that a majority of all `members` follows. A leader that is cut off may believe
/// for a while that it still leads, so its own word is not enough.
pub(super) fn leader(
    statuses: &BTreeMap<BrokerId, Status>,
    members: usize,
    connects: impl Fn(BrokerId, BrokerId) -> bool,
) -> Option<BrokerId> {
    let followers = |leader: &Status| {
        let follows = |status: &&Status| {
            status.leader == Some(leader.id) && status.term == leader.term && connects(leader.id, status.id)
        };
        statuses.values().filter(follows).count()
    };
    let leaders = statuses.values().filter(|status| status.role == Role::Leader);
    let followed = leaders.filter(|leader| followers(leader) * 2 > members);
    followed.max_by_key(|leader| leader.term).map(|leader| leader.id)
}

#[cfg(test)]
mod tests {
    use sequor_protocol::{Counters, Offset};

    use super::*;

    fn status(id: u64, role: Role, term: u64, leader: u64) -> (BrokerId, Status) {
        let status = Status {
            id: BrokerId(id),
            role,
            term,
            leader: Some(BrokerId(leader)),
            last_index: 0,
            commit: 0,
            applied: 0,
            end: Offset(0),
            lacking: None,
            counters: Counters::default(),
        };
        (BrokerId(id), status)
    }

    #[test]
    fn a_leader_is_one_that_a_majority_follows() {
        let statuses =
            [status(1, Role::Leader, 1, 1), status(2, Role::Leader, 2, 2), status(3, Role::Follower, 2, 2)];
        let statuses = BTreeMap::from(statuses);
        assert_eq!(leader(&statuses, 3, |_, _| true), Some(BrokerId(2)));
        assert_eq!(leader(&statuses, 3, |one, other| one == other), None, "nobody hears anybody");
        let dead = BTreeMap::from([status(2, Role::Follower, 1, 1), status(3, Role::Follower, 1, 1)]);
        assert_eq!(leader(&dead, 3, |_, _| true), None, "what they follow is gone");
    }
}
