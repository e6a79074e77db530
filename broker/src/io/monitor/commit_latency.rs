//! Measures commit latency: how long a leader waits until a quorum has stored an entry.
//!
//! One entry is sampled at a time; when it commits, the newest entry becomes the next sample. So a busy broker reads
//! the clock twice per round trip, regardless of the number of requests.

use std::time::Instant;

use sequor_protocol::{BrokerStatus, RaftRole};

use super::histogram::Histogram;

/// Samples the commit latency on the leader.
#[derive(Debug, Default)]
pub(in crate::io) struct CommitLatency {
    /// The index of the sampled entry, and when this broker proposed it.
    sampled_proposal: Option<(u64, Instant)>,
    pub(in crate::io) histogram: Histogram,
}

impl CommitLatency {
    /// Updates the measurement from the status after an event-loop iteration.
    pub(in crate::io) fn observe(&mut self, status: &BrokerStatus) {
        if status.role != RaftRole::Leader {
            self.sampled_proposal = None;
            return;
        }

        if let Some((_, since)) = self.sampled_proposal.take_if(|(index, _)| *index <= status.commit) {
            self.histogram.record(since.elapsed());
        }
        if self.sampled_proposal.is_none() && status.last_index > status.commit {
            self.sampled_proposal = Some((status.last_index, Instant::now()));
        }
    }
}
