//! Coverage counters: which states a run has reached, and how often. They reveal rare code paths that the simulator
//! never tests.
//!
//! Each part of the simulator counts interesting states under a name. Each profile has a list of expected names below.
//! A run of many seeds fails if it misses one of them.

use std::collections::BTreeMap;

use sequor_client::core::{BatchOutcome, ClientCoreEvent, NotAppliedError, SubscriptionFailure};
use sequor_protocol::{Rejection, Response, SequenceOutcome, TopicError, TransactionError};
use sequor_state::ops::EntryEffect;

use super::faults::FaultProfile;

/// Returns the states that a thousand seeds of this profile must together reach at least once each.
const fn required_coverage_states(profile: FaultProfile) -> &'static [&'static str] {
    match profile {
        FaultProfile::Quiet => QUIET,
        FaultProfile::Swarm => SWARM,
        FaultProfile::Loss => LOSS,
        FaultProfile::Members => MEMBERS,
        FaultProfile::Busy => BUSY,
        FaultProfile::Limits => LIMITS,
        FaultProfile::Narrow => NARROW,
        FaultProfile::Congested => CONGESTED,
        FaultProfile::Transactions => TRANSACTIONS,
        FaultProfile::Space => SPACE,
    }
}

const QUIET: &[&str] = &["acked", "elected", "announced the leader", "wrote Append"];

const BUSY: &[&str] = &[
    "acked",
    "busy for longer than a heartbeat interval",
    "elected",
    "fault: CPU starved",
    "five brokers",
    "fault: retry storm",
    "wrote Append",
    "wrote Commit",
];

const LIMITS: &[&str] = &[
    "acked",
    "elected",
    "fault: all brokers crashed",
    "panic caught",
    "restarted from a checkpoint",
    "wrote Commit",
    "wrote EndSession",
    "wrote Trim",
];

const NARROW: &[&str] = &[
    "acked",
    "elected",
    "fault: follower crashed",
    "peer stream stalled",
    "wrote Append",
    "wrote KeepAlive",
];

const CONGESTED: &[&str] = &[
    "acked",
    "duplicate append",
    "fault: broker crashed",
    "fault: peer connection broken",
    "log truncated on conflict",
    "peer message reordered",
    "uplink queue full",
];

const TRANSACTIONS: &[&str] = &[
    "transaction of a producer committed",
    "transaction of a key committed",
    "transaction committed after its relocation",
    "transaction aborted",
    "transaction aborted by an operator",
    "transaction expired",
    "transaction too large",
    "transaction ended with its producer",
    "transaction replaced by the next one",
    "duplicate staged batch",
    "rejected: owner changed",
    "rejected: staged by a fenced producer",
    "rejected: staged for a deleted topic",
    "placed records read by topic",
    "placed records read by prefix",
    "placed records read by producer",
    "placed records read by key",
    "exact lag checked",
    "estimated lag checked",
    "segments deleted beside an open transaction",
    "segments deleted beside placed records",
    "restarted with staged batches",
    "received a snapshot with staged batches",
    "repaired staged batches",
    "restored with an open transaction",
    "wrote RelocateRecords",
    "wrote SplitExtent",
];

const SPACE: &[&str] = &[
    "disk full",
    "rejected: no space until reclaimed",
    "rejected: full of retained data",
    "relocation split an extent",
    "relocation split an extent at placed records",
    "relocation merged extents",
    "relocated records read from the log",
    "relocated records read by topic",
    "relocated records read by prefix",
    "relocated records read by producer",
    "relocated records read by key",
    "wrote AdvanceWindow",
];

const MEMBERS: &[&str] = &[
    "acked",
    "elected",
    "fault: all brokers crashed",
    "fault: broker isolated",
    "fault: broker crashed",
    "leadership transferred",
    "member added",
    "member added to replace another",
    "member promoted",
    "member removed",
    "fault: bit rot",
    "repaired a segment",
    "resumed a snapshot transfer",
    "received a removal notice",
    "restarted from a checkpoint",
    "stopped after removal",
    "announced a membership change",
    "wrote Append",
    "wrote RelocateChanges",
    "wrote RelocateRecords",
    "wrote TrimTopic",
];

const LOSS: &[&str] = &[
    "acked",
    "elected",
    "five brokers",
    "recovered the log tail",
    "tail damaged before the recorded end",
    "tail damaged after the recorded end",
    "crashed during log tail recovery",
    "start failed: stale segment",
    "start failed: missing segment",
    "start failed: missing identity file",
    "start failed: missing newest segments",
    "start failed: stale vote file",
    "start failed: missing vote file",
    "undetected loss: entries and votes",
    "nothing lost: stale segment",
    "nothing lost: missing preallocated segment",
    "nothing lost: all preallocated segments missing",
    "nothing lost: stale directory",
    "nothing lost: stale identity file",
    "nothing lost: stale vote file",
    "fault: files lost",
    "fault: broker paused",
    "power cut",
    "process killed",
    "stopped after detecting data loss",
    "wrote Append",
];

const SWARM: &[&str] = &[
    "restored to a point in time",
    "acked",
    "a compare failed",
    "duplicate transaction",
    "watch restarted from a snapshot",
    "follower delivered records",
    "follower delivered changes",
    "follower ended a subscription",
    "announced an unreachable follower",
    "accepted before commit",
    "all disks slow",
    "duplicate append",
    "append with several offset ranges",
    "broker closed the connection on garbage",
    "log truncated on conflict",
    "batch split by the client",
    "disk bound checked between faults",
    "disk error",
    "disk full",
    "fault: bit rot",
    "durability checked on disk",
    "elected",
    "fault: all brokers crashed",
    "fault: all disks hung",
    "fault: client partitioned",
    "fault: zombie producer",
    "fault: client replaced",
    "fault: client paused",
    "fault: client connections reset",
    "fault: client clock jumped",
    "fault: broker clock jumped",
    "fault: peer connection broken",
    "fault: disk filled",
    "fault: disk hung",
    "fault: disk error scheduled",
    "fault: garbage sent",
    "fault: broker isolated",
    "fault: link cut",
    "fault: producer retired",
    "fault: broker crashed",
    "fault: broker paused",
    "fault: retry storm",
    "fault: graceful shutdown",
    "five brokers",
    "detected corruption and did not start",
    "bit rot was harmless",
    "repaired a segment",
    "leadership transfer on shutdown",
    "client message lost",
    "most disks slow",
    "network changed",
    "one broker",
    "peer queue full",
    "power cut",
    "process killed",
    "cold read from disk",
    "rejected: already committed",
    "rejected: deadline passed",
    "rejected: fenced",
    "rejected: resource exhausted",
    "rejected: not leader",
    "rejected: outcome unknown",
    "rejected: partly committed",
    "rejected: retired",
    "rejected: aborted",
    "rejected: sequence gap",
    "rejected: session expired",
    "rejected: unavailable",
    "resolved",
    "resolved as aborted",
    "restarted from a checkpoint",
    "bit rot: flipped bit",
    "bit rot: sector from any file",
    "bit rot: older vote",
    "bit rot: sector from the same file",
    "bit rot: zeroed sector",
    "bit rot: unreadable sector",
    "bit rot: zeroed pages",
    "bit rot: garbled pages",
    "bit rot: unreadable pages",
    "producer fenced",
    "announced the leader",
    "outcome unknown to the client",
    "unsynced entries lost",
    "wrote Append",
    "wrote Commit",
    "wrote EndSession",
    "wrote ExtendSessions",
    "wrote KeepAlive",
    "wrote Retain",
    "wrote Retire",
    "wrote Resolve",
    "wrote ChangeTopic",
    "wrote RelocateChanges",
    "wrote RelocateRecords",
    "wrote SplitExtent",
    "wrote TrimTopic",
    "wrote AdvanceWindow",
    "wrote SetRetentionRule",
    "reader skipped removed records",
    "strict reader failed for a removal",
    "reader failed for a removal after its start",
    "leader delivered relocated records",
    "follower delivered relocated records",
    "duplicate append to a topic",
    "transaction on several topics",
    "topic deleted under a reader",
    "searched a topic",
    "wrote Placement",
    "wrote RelocateStaged",
];

/// Counts how often a simulation reached each named state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateCoverageCounters(BTreeMap<&'static str, u64>);

impl StateCoverageCounters {
    /// Increments the counter of a state.
    pub(super) fn record(&mut self, state: &'static str) {
        *self.0.entry(state).or_default() += 1;
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Self) {
        for (state, count) in &other.0 {
            *self.0.entry(state).or_default() += count;
        }
    }

    /// Returns the states that a thousand seeds of this profile should reach, but that this run has missed.
    pub fn unreached_required_states(&self, profile: FaultProfile) -> impl Iterator<Item = &'static str> {
        required_coverage_states(profile).iter().copied().filter(|state| !self.0.contains_key(state))
    }

    /// Returns all reached states with their counts.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.0.iter().map(|(state, count)| (*state, *count))
    }

    /// Counts the kind of a response to a client.
    pub(super) fn record_response(&mut self, response: &Response) {
        match response {
            Response::Append(appended) if !appended.rest.is_empty() => {
                self.record("append with several offset ranges");
            }
            Response::Append(appended) if appended.duplicate && appended.topic_offset.is_some() => {
                self.record("duplicate append to a topic");
            }
            Response::Txn(done) if done.topic_offsets.len() > 1 => {
                self.record("transaction on several topics");
            }
            Response::Append(appended) if appended.duplicate => self.record("duplicate append"),
            Response::GetEnd(bounds) if bounds.topic_id.is_some() => self.record("searched a topic"),
            Response::Stage(staged) if staged.duplicate => self.record("duplicate staged batch"),
            Response::Accepted(_) => self.record("accepted before commit"),
            Response::Rejected(rejection) => self.record_rejection(rejection),
            _ => {}
        }
    }

    fn record_rejection(&mut self, rejection: &Rejection) {
        self.record(match rejection {
            Rejection::NotLeader { .. } => "rejected: not leader",
            Rejection::Unavailable => "rejected: unavailable",
            Rejection::OutcomeUnknown => "rejected: outcome unknown",
            Rejection::DeadlinePassed { .. } => "rejected: deadline passed",
            Rejection::Fenced { .. } => "rejected: fenced",
            Rejection::SequenceGap { .. } => "rejected: sequence gap",
            Rejection::AlreadyCommitted { .. } => "rejected: already committed",
            Rejection::PartlyCommitted { .. } => "rejected: partly committed",
            Rejection::Aborted { .. } => "rejected: aborted",
            Rejection::Retired => "rejected: retired",
            Rejection::SessionExpired => "rejected: session expired",
            Rejection::ResourceExhausted { .. } => "rejected: resource exhausted",
            Rejection::DiskFull { is_temporary: true } => "rejected: no space until reclaimed",
            Rejection::DiskFull { is_temporary: false } => "rejected: full of retained data",
            Rejection::Transaction { reason: TransactionError::OwnerChanged } => "rejected: owner changed",
            Rejection::Transaction { reason: TransactionError::ProducerFenced } => {
                "rejected: staged by a fenced producer"
            }
            Rejection::Transaction { reason: TransactionError::TopicDeleted } => {
                "rejected: staged for a deleted topic"
            }
            _ => "rejected: other",
        });
    }

    /// Counts an event of the client library.
    pub(super) fn record_client_event(&mut self, event: &ClientCoreEvent) {
        match event {
            ClientCoreEvent::WriteFinished { outcome, .. } => self.record_outcome(outcome),
            ClientCoreEvent::SubscriptionEnded {
                reason: SubscriptionFailure::Rejected(Rejection::Topic { reason: TopicError::Deleted, .. }),
                ..
            } => self.record("topic deleted under a reader"),
            ClientCoreEvent::Changes { changes, .. } if changes.starts_snapshot => {
                self.record("watch restarted from a snapshot");
            }
            ClientCoreEvent::CallSucceeded {
                response: Response::Resolve(SequenceOutcome::Aborted), ..
            } => {
                self.record("resolved as aborted");
            }
            ClientCoreEvent::CallSucceeded { response: Response::Resolve(_), .. } => self.record("resolved"),
            _ => {}
        }
    }

    fn record_outcome(&mut self, outcome: &BatchOutcome) {
        match outcome {
            BatchOutcome::Written(_) => self.record("acked"),
            BatchOutcome::Unknown { .. } => self.record("outcome unknown to the client"),
            BatchOutcome::TxnCommitted(done) if done.duplicate => self.record("duplicate transaction"),
            BatchOutcome::TxnCommitted(done) if done.failed_compare.is_some() => {
                self.record("a compare failed");
            }
            BatchOutcome::Failed(NotAppliedError::Rejected(Rejection::Fenced { .. })) => {
                self.record("producer fenced");
            }
            _ => {}
        }
    }

    /// Counts the kind of an effect in the log.
    pub(super) fn record_effect(&mut self, effect: &EntryEffect) {
        self.record(effect.coverage_label());
    }
}
