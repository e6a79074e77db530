//! Retry backoff for the leader's internal operations that have panicked.

use std::collections::BTreeMap;

use sequor_protocol::ProducerId;
use sequor_state::state_machine::StateMachine;

use crate::core::time::MonotonicTime;

/// The initial retry delay in microseconds. Each further panic doubles the delay, up to `DELAY_US_MAX`.
const DELAY_US_MIN: u64 = 250_000;
const DELAY_US_MAX: u64 = 60_000_000;

/// An operation that the leader proposes without a client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum InternalOperation {
    /// The expiry of this lease or session.
    LeaseExpiry(ProducerId),
    /// The extension of the sessions that an earlier leader tracked.
    ExtendSessions,
    /// Trims of the log, relocations, and entries that only advance log time.
    Retention,
    TopicTrim,
    /// The pause of ids and tasks after the cluster has lost commits.
    RecoveryPause,
    TransactionExpiry,
    SettleMembers,
    /// The registration of the addresses that an operator has changed offline.
    RegisterAddresses,
}

impl InternalOperation {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::LeaseExpiry(_) => "LeaseExpiry",
            Self::ExtendSessions => "ExtendSessions",
            Self::Retention => "Retention",
            Self::TopicTrim => "TopicTrim",
            Self::RecoveryPause => "RecoveryPause",
            Self::TransactionExpiry => "TransactionExpiry",
            Self::SettleMembers => "SettleMembers",
            Self::RegisterAddresses => "RegisterAddresses",
        }
    }

    pub(super) fn expiring_lease(self) -> Option<ProducerId> {
        if let Self::LeaseExpiry(lease) = self { Some(lease) } else { None }
    }
}

/// For each operation whose last attempt panicked: the time of the next attempt, and the current delay.
#[derive(Debug, Default)]
pub(super) struct PanicBackoffs(BTreeMap<InternalOperation, (MonotonicTime, u64)>);

impl PanicBackoffs {
    /// Returns whether the leader may attempt this operation now.
    pub(super) fn is_backoff_over(&self, operation: InternalOperation, now: MonotonicTime) -> bool {
        self.0.get(&operation).is_none_or(|(retry_at, _)| *retry_at <= now)
    }

    pub(super) fn record_failure(&mut self, operation: InternalOperation, now: MonotonicTime) {
        let pause_us = self.0.get(&operation).map_or(DELAY_US_MIN, |(_, last)| (last * 2).min(DELAY_US_MAX));
        self.0.insert(operation, (now + pause_us, pause_us));
    }

    pub(super) fn record_success(&mut self, operation: InternalOperation) {
        self.0.remove(&operation);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether a lease has expired in `state`, and the leader panicked when it tried to remove the lease.
    pub(super) fn has_lease_expiry_panicked(&self, lease: ProducerId, state: &StateMachine) -> bool {
        self.0.contains_key(&InternalOperation::LeaseExpiry(lease))
            && state.sessions().is_expired(lease, state.log_time_ms())
    }
}
