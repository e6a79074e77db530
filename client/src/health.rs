//! The health of a client's connection to its cluster, for applications that report delays to their users.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::{
    network::{
        connection_error::{BrokerConnectionError, ConnectFailureKind},
        tunnel::RelayRoute,
    },
    protocol::{BrokerId, Member, Rejection, Response, RetryClass},
};

/// The state of the client's connection to the cluster. Watch it with [`Client::health`](crate::Client::health).
///
/// The library always recovers by itself. Use this only to show users why a request is delayed.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ConnectionHealth {
    /// The current leader. `None` while the client knows no leader, and cannot read or write.
    pub leader: Option<BrokerId>,
    /// The reason if the leader temporarily rejects requests, for example because its disk is full. `None` once a
    /// request succeeds again.
    pub transient_rejection: Option<Rejection>,
    /// The brokers whose latest connection is relayed, because the direct path does not work.
    pub relays: BTreeMap<BrokerId, RelayRoute>,
    /// The last connection error of each disconnected broker.
    pub(crate) link_errors: BTreeMap<BrokerId, Arc<BrokerConnectionError>>,
    /// Whether any broker has ever completed a handshake.
    pub(crate) has_ever_connected: bool,
    /// The client's counters. Changes to them do not notify the watchers.
    pub(crate) stats: crate::ClientStats,
    /// The round-trip time to the most distant broker. Changes to it do not notify the watchers.
    pub(crate) longest_round_trip: Duration,
}

impl ConnectionHealth {
    /// Returns whether there is a leader that accepts requests.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.leader.is_some() && self.transient_rejection.is_none()
    }

    /// Returns the last connection error of a broker, or `None` if it is connected or no attempt has failed.
    #[must_use]
    pub fn link_error(&self, broker: BrokerId) -> Option<&BrokerConnectionError> {
        self.link_errors.get(&broker).map(Arc::as_ref)
    }

    /// Returns the most serious connection error of the disconnected brokers.
    #[must_use]
    pub fn most_serious_link_error(&self) -> Option<Arc<BrokerConnectionError>> {
        self.link_errors.values().max_by_key(|error| error.failure_kind()).cloned()
    }

    /// Returns the most optimistic [`ConnectFailureKind`] among `brokers`. If one broker rejects the client
    /// permanently, unresponsive brokers are treated as unreachable, which has a shorter timeout.
    pub(crate) fn mildest_connect_failure(&self, brokers: &[Member]) -> ConnectFailureKind {
        let of = |broker: &Member| {
            self.link_errors
                .get(&broker.id)
                .map_or(ConnectFailureKind::Transient, |error| error.failure_kind())
        };
        let best = brokers.iter().map(of).min().unwrap_or(ConnectFailureKind::Transient);
        let is_rejected = brokers.iter().any(|broker| of(broker) == ConnectFailureKind::Permanent);
        if best == ConnectFailureKind::NoResponse && is_rejected {
            ConnectFailureKind::Unreachable
        } else {
            best
        }
    }

    /// Sets the leader. Returns whether it changed.
    pub(crate) fn set_leader(&mut self, leader: Option<BrokerId>) -> bool {
        let changed = self.leader != leader;
        if changed {
            self.leader = leader;
            self.transient_rejection = None;
        }
        changed
    }

    /// Updates the temporary rejection from a response. Returns whether it changed.
    pub(crate) fn on_response(&mut self, response: &Response) -> bool {
        let rejection = match response {
            Response::Rejected(rejection) if rejection.retry_class() == RetryClass::Backoff => {
                Some(rejection)
            }
            // These responses say nothing about the leader's health, because it sends them even when it cannot serve
            // requests. Keep the current rejection.
            Response::Rejected(_)
            | Response::KeepAlive(_)
            | Response::GetStatus(_)
            | Response::LeaderChanged(_)
            | Response::FollowerUnreachable(_)
            | Response::MembersChanged(_) => return false,
            _ => None,
        };

        let changed = self.transient_rejection.as_ref() != rejection;
        if changed {
            self.transient_rejection = rejection.cloned();
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::{AppendResponse, Epoch, Offset, SegmentResourceKind};

    #[test]
    fn permanent_rejection_shortens_the_wait_for_unresponsive_brokers() {
        let address = || "db1:7400".to_owned();
        let no_response = || BrokerConnectionError::NoResponse { address: address() };
        let rejected = || BrokerConnectionError::Hello(Rejection::Unavailable);
        let unreachable_error = || BrokerConnectionError::Socket(std::io::ErrorKind::Unsupported.into());
        for (link_errors, outlook) in [
            (vec![], ConnectFailureKind::Transient),
            (vec![rejected()], ConnectFailureKind::Transient),
            (vec![no_response(), no_response()], ConnectFailureKind::NoResponse),
            (vec![no_response(), unreachable_error()], ConnectFailureKind::NoResponse),
            (vec![no_response(), rejected()], ConnectFailureKind::Unreachable),
            (vec![unreachable_error(), rejected()], ConnectFailureKind::Unreachable),
            (vec![rejected(), rejected()], ConnectFailureKind::Permanent),
        ] {
            let brokers = [1, 2].map(|id| Member { id: BrokerId(id), address: address() });
            let link_errors = (1..).map(BrokerId).zip(link_errors.into_iter().map(Arc::new)).collect();
            let health = ConnectionHealth { link_errors, ..ConnectionHealth::default() };
            assert_eq!(health.mildest_connect_failure(&brokers), outlook, "{health:?}");
        }
    }

    #[test]
    fn temporary_rejection_is_cleared_by_a_success_or_a_leader_change() {
        let full = Response::Rejected(Rejection::ResourceExhausted {
            resource: SegmentResourceKind::Disk,
            segment_bytes: 1,
        });

        let written = AppendResponse {
            first: Offset(0),
            count: 1,
            epoch: Epoch(1),
            duplicate: false,
            end: Offset(1),
            rest: Vec::new(),
            topic_offset: None,
        };

        let success = Response::Append(written);
        let mut health = ConnectionHealth::default();
        assert!(health.set_leader(Some(BrokerId(1))) && health.is_healthy());
        assert!(health.on_response(&full) && !health.on_response(&full) && !health.is_healthy());
        assert!(!health.on_response(&Response::Rejected(Rejection::Retired)) && !health.is_healthy());
        assert!(health.on_response(&success) && health.is_healthy());
        assert!(health.on_response(&full) && health.set_leader(Some(BrokerId(2))) && health.is_healthy());
        assert!(health.set_leader(None) && !health.is_healthy());
    }
}
