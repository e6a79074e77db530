//! Tracks rejected connections and their reasons, for `sequor check` and the metrics.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use sequor_protocol::{BrokerId, ConnectionRejectReason, RejectedClientStats, RejectedPeer};

/// How long a rejected client is reported after its last attempt.
const CLIENT_REPORT_WINDOW: Duration = Duration::from_secs(60);
/// How long a rejected peer is reported after its last attempt. A running peer retries twice a second.
const PEER_REPORT_WINDOW: Duration = Duration::from_secs(10);
/// Maximum length of a stored reason, in bytes.
const REASON_BYTES_MAX: usize = 600;

/// The client and peer connections that this broker has rejected.
#[derive(Debug, Default)]
pub(in crate::io) struct RejectionLog {
    /// Number of rejected client connections since startup, by reason.
    counts_by_reason: BTreeMap<ConnectionRejectReason, u64>,
    recent_rejected_clients: BTreeMap<ConnectionRejectReason, (Instant, RejectedClientStats)>,
    recent_rejected_peers: BTreeMap<BrokerId, (Instant, RejectedPeer)>,
}

impl RejectionLog {
    /// Records a rejected client. `client` identifies the client as far as it is known.
    pub(in crate::io) fn record_client(&mut self, by: ConnectionRejectReason, client: String, now: Instant) {
        *self.counts_by_reason.entry(by).or_default() += 1;
        let before = self.recent_rejected_clients.get(&by).filter(|(at, _)| now < *at + CLIENT_REPORT_WINDOW);
        let times = before.map_or(0, |(_, before)| before.count) + 1;
        self.recent_rejected_clients.insert(
            by,
            (now, RejectedClientStats { reason: by, count: times, last: truncate_reason(client) }),
        );
    }

    /// Records a peer whose certificate or handshake message was rejected.
    pub(in crate::io) fn record_peer(&mut self, peer: BrokerId, reason: String, now: Instant) {
        self.recent_rejected_peers
            .insert(peer, (now, RejectedPeer { peer, reason: truncate_reason(reason) }));
    }

    /// Clears the record of a peer that has connected successfully.
    pub(in crate::io) fn clear_peer(&mut self, peer: BrokerId) {
        self.recent_rejected_peers.remove(&peer);
    }

    /// Returns the number of rejected client connections since startup, by reason.
    pub(in crate::io) fn counts_by_reason(&self) -> [(ConnectionRejectReason, u64); 3] {
        [
            ConnectionRejectReason::TooManyClients,
            ConnectionRejectReason::QuotaExceeded,
            ConnectionRejectReason::Certificate,
        ]
        .map(|by| (by, self.counts_by_reason.get(&by).copied().unwrap_or(0)))
    }

    /// Returns the recently rejected clients.
    pub(in crate::io) fn recent_rejected_clients(&self, now: Instant) -> Vec<RejectedClientStats> {
        let recent = self.recent_rejected_clients.values().filter(|(at, _)| now < *at + CLIENT_REPORT_WINDOW);
        recent.map(|(_, clients)| clients.clone()).collect()
    }

    /// Returns the recently rejected peers.
    pub(in crate::io) fn recent_rejected_peers(&self, now: Instant) -> Vec<RejectedPeer> {
        let recent = self.recent_rejected_peers.values().filter(|(at, _)| now < *at + PEER_REPORT_WINDOW);
        recent.map(|(_, peer)| peer.clone()).collect()
    }
}

fn truncate_reason(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(REASON_BYTES_MAX));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_clients_are_reported_for_a_minute_after_the_last_attempt() {
        let mut log = RejectionLog::default();
        let start = Instant::now();
        let mut count_after_rejection_at = |seconds| {
            let now = start + Duration::from_secs(seconds);
            log.record_client(ConnectionRejectReason::TooManyClients, "10.0.0.7".to_owned(), now);
            assert_eq!(log.recent_rejected_clients(now + CLIENT_REPORT_WINDOW), []);
            log.recent_rejected_clients(now)[0].count
        };
        assert_eq!([0, 50, 100, 200].map(&mut count_after_rejection_at), [1, 2, 3, 1]);
        assert_eq!(log.counts_by_reason()[0], (ConnectionRejectReason::TooManyClients, 4));
    }
}
