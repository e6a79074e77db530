//! What the members of both protocols have in common.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use sequor_injected_bugs::inject_bug;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::consumer_group::Partitions;
use crate::kafka::connection::Liveness;

/// Maximum number of members of a group.
pub(super) const MEMBERS_MAX: usize = 1000;

/// A member's identity, and what tells whether it is alive.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MemberSession {
    pub(super) client_id: String,
    pub(super) host: String,
    /// The `group.instance.id` of a static member (KIP-345).
    pub(super) instance_id: Option<String>,
    pub(super) session_timeout: Duration,
    pub(super) rebalance_timeout: Duration,
    #[serde(skip)]
    pub(super) last_contact: Contact,
}

/// The time and the connection of a member's request.
#[derive(Clone, Debug)]
pub(super) struct Contact {
    pub(super) at: Instant,
    /// `None` if the member has not contacted this coordinator yet.
    pub(super) connection_liveness: Option<Liveness>,
}

impl Default for Contact {
    fn default() -> Self {
        Self { at: Instant::now(), connection_liveness: None }
    }
}

impl MemberSession {
    /// Returns whether the connection of the member's latest heartbeat, or join, has ended.
    pub(super) fn is_disconnected(&self) -> bool {
        self.last_contact.connection_liveness.as_ref().is_some_and(Liveness::is_closed)
    }

    /// Returns whether the member is gone. A closed connection does not shorten the session: clients reconnect only
    /// for their next heartbeat. A member that waits for a response sends no heartbeats, so it does not time out.
    pub(super) fn has_expired(&self, now: Instant, is_waiting: bool) -> bool {
        let idle_time = now.saturating_duration_since(self.last_contact.at);
        inject_bug!(DisconnectEvictsMember if self.is_disconnected() && idle_time.as_secs() > 0, return true);
        idle_time > self.session_timeout && (!is_waiting || self.is_disconnected())
    }
}

/// The member on whose behalf a request is sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller<'a> {
    pub(super) member_id: &'a str,
    pub(super) instance_id: Option<&'a str>,
    /// The generation of a classic member, or else the member's epoch.
    pub(super) generation: i32,
}

/// A member as `DescribeGroups` reports it.
#[derive(Clone, Debug)]
pub(super) struct MemberSummary {
    pub(super) id: String,
    pub(super) session: MemberSession,
    pub(super) metadata: Bytes,
    pub(super) assignment: Bytes,
    pub(super) owned_partitions: BTreeSet<String>,
}

/// A `JoinGroup` request.
#[derive(Clone, Debug)]
pub(super) struct Join {
    /// The partitions of the member's topics, if the coordinator computes the assignments or a static member starts.
    pub(super) subscribed_partitions: Option<Partitions>,
    pub(super) member_id: String,
    /// Whether the gateway has chosen `member_id`, and the group has not seen it yet.
    pub(super) is_new_member: bool,
    /// Whether the response can carry [`Joined::skip_assignment`].
    pub(super) can_skip_assignment: bool,
    pub(super) session: MemberSession,
    pub(super) protocol_type: String,
    /// The names and metadata of the protocols that the member supports, in the order of its preference.
    pub(super) protocols: Vec<(String, Bytes)>,
}

/// The response to a `JoinGroup` request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Joined {
    pub(super) generation: i32,
    pub(super) protocol: String,
    pub(super) leader_member_id: String,
    /// For the leader: the id, the instance id and the metadata of each member.
    pub(super) member_metadata: Vec<(String, Option<String>, Bytes)>,
    /// Tells a restarted static leader to keep the current assignments (KIP-814).
    pub(super) skip_assignment: bool,
}

#[cfg(test)]
pub(super) mod test_members {
    use std::sync::LazyLock;

    use super::*;
    use crate::kafka::{
        connection::LivenessGuard,
        wire::consumer_protocol::{PROTOCOL_TYPE, encode_subscription},
    };

    pub(in crate::kafka::groups) const SESSION_TIMEOUT: Duration = Duration::from_secs(45);
    pub(in crate::kafka::groups) const REBALANCE_TIMEOUT: Duration = Duration::from_secs(20);

    /// A connection that never ends.
    static OPEN: LazyLock<(LivenessGuard, Liveness)> = LazyLock::new(Liveness::channel);

    pub(in crate::kafka::groups) fn session(
        instance_id: Option<&str>,
        connection: Option<Liveness>,
    ) -> MemberSession {
        MemberSession {
            client_id: "test".into(),
            host: "127.0.0.1".into(),
            instance_id: instance_id.map(Into::into),
            session_timeout: SESSION_TIMEOUT,
            rebalance_timeout: REBALANCE_TIMEOUT,
            last_contact: Contact {
                at: Instant::now(),
                connection_liveness: connection.or_else(|| Some(OPEN.1.clone())),
            },
        }
    }

    /// Returns the first request of a consumer of the topic `orders`.
    pub(in crate::kafka::groups) fn join_request(member_id: &str, session: MemberSession) -> Join {
        let protocols = vec![("range".into(), encode_subscription(["orders".to_owned()].iter()))];
        Join {
            member_id: member_id.into(),
            is_new_member: true,
            can_skip_assignment: true,
            subscribed_partitions: None,
            session,
            protocol_type: PROTOCOL_TYPE.into(),
            protocols,
        }
    }

    pub(in crate::kafka::groups) fn caller(member_id: &str, generation: i32) -> Caller<'_> {
        Caller { member_id, instance_id: None, generation }
    }
}
