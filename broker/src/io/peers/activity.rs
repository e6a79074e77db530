//! Detects peers that are alive although none of their messages arrives.
//!
//! QUIC delivers a stream in order, so one lost packet stalls all later heartbeats until it is retransmitted. The
//! connection's counters still show that packets arrive. The core uses that to postpone an election.

use std::collections::BTreeMap;

use sequor_protocol::BrokerId;

use super::PeerConnections;
use crate::core::{BrokerCore, time::MonotonicTime};

/// Minimum interval between two samples of the counters, in microseconds.
const SAMPLE_INTERVAL_US: u64 = 20_000;

/// The last sample of the peer connections' counters.
#[derive(Debug, Default)]
pub(in crate::io) struct PeerActivitySampler {
    sampled_at: MonotonicTime,
    frame_counts: BTreeMap<BrokerId, u64>,
}

impl PeerActivitySampler {
    /// Reports the peers whose counters have grown since the last sample to the core.
    pub(in crate::io) fn report_active_peers(
        &mut self,
        now: MonotonicTime,
        peers: &PeerConnections,
        core: &mut BrokerCore,
    ) {
        if now.micros_since(self.sampled_at) < SAMPLE_INTERVAL_US {
            return;
        }

        let since = std::mem::replace(&mut self.sampled_at, now);
        let is_leader = core.leader() == Some(peers.broker.id());
        for (peer, link) in peers.links.borrow().iter() {
            // A follower whose heartbeats are stalled has nothing to respond to, so a leader counts its ACK frames.
            let frames = if is_leader {
                link.connection().map(|outbound| outbound.stats().frame_rx.acks)
            } else {
                peers.inbound.borrow().get(peer).map(|inbound| inbound.stats().frame_rx.stream)
            };
            if frames.is_some_and(|frames| {
                self.frame_counts.insert(*peer, frames).is_some_and(|last| frames > last)
            }) {
                core.handle_peer_activity(now, *peer, since);
            }
        }
    }
}
