//! Reports the changes of a group's members and generation, in the log and in the metrics.

use std::collections::BTreeMap;

use super::{group::Group, group_id::GroupId, member::MemberSession};
use crate::kafka::metrics::METRICS;

/// The generation and the members of a stored group.
#[derive(Debug, Default)]
pub(super) struct Roster {
    generation: i32,
    /// A description of each member, by its id.
    clients: BTreeMap<String, String>,
}

impl Roster {
    pub(super) fn of(group: &Group) -> Self {
        let members = group.sessions().into_iter().map(|(id, session)| (id.clone(), describe(session)));
        Self { generation: group.generation(), clients: members.collect() }
    }

    /// Reports how a group differs from this roster, and then adopts its state. `expired` are the ids of the members
    /// that have timed out.
    pub(super) fn report_changes(&mut self, id: &GroupId, state: &Group, expired: &[String]) {
        let group = &*format!("{:.200}", id.as_str());
        let current = Self::of(state);
        for (id, member) in self.clients_missing_from(&current) {
            if expired.contains(id) {
                METRICS.expired_members.inc();
                tracing::warn!(
                    group,
                    member,
                    "removed a member whose heartbeat or part of a rebalance is overdue"
                );
            } else {
                tracing::info!(group, member, "a member has left");
            }
        }
        for (_, member) in current.clients_missing_from(self) {
            tracing::info!(group, member, "a member has joined");
        }
        if current.generation > self.generation {
            METRICS.rebalances.inc();
            let members = current.clients.len();
            let unit = if matches!(state, Group::Classic(_)) { "generation" } else { "member epoch" };
            tracing::info!(group, members, "rebalanced to {unit} {}", current.generation);
        }
        *self = current;
    }

    fn clients_missing_from<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (&'a String, &'a String)> {
        self.clients.iter().filter(|(id, _)| !other.clients.contains_key(*id))
    }
}

fn describe(session: &MemberSession) -> String {
    let host = session.host.trim_start_matches('/');
    format!("{:.100} at {host}, session timeout {:?}", session.client_id, session.session_timeout)
}
