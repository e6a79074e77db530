//! The leader's own operations that have panicked, and when it retries each.

use std::collections::BTreeMap;

use sequor_protocol::ProducerId;
use sequor_state::machine::Machine;

use crate::core::time::Time;

/// The pause after the first panic, in microseconds. Each further panic doubles it, up to the maximum.
const PAUSE_US_MIN: u64 = 250_000;
const PAUSE_US_MAX: u64 = 60_000_000;

/// An operation that no client asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum InternalOperation {
    /// The end of this lease or session.
    LeaseExpiry(ProducerId),
    /// Trims, relocated values, and entries that only let time pass.
    Retention,
    RaiseLevel,
    SettleMembers,
}

impl InternalOperation {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::LeaseExpiry(_) => "LeaseExpiry",
            Self::Retention => "Retention",
            Self::RaiseLevel => "RaiseLevel",
            Self::SettleMembers => "SettleMembers",
        }
    }

    pub(super) fn lease(self) -> Option<ProducerId> {
        if let Self::LeaseExpiry(lease) = self { Some(lease) } else { None }
    }
}

/// For each operation whose last attempt has panicked: the time of the next attempt, and the pause before it.
#[derive(Debug, Default)]
pub(in crate::core) struct Backoffs(BTreeMap<InternalOperation, (Time, u64)>);

impl Backoffs {
    /// Whether the leader may attempt this operation now.
    pub(super) fn allow(&self, operation: InternalOperation, now: Time) -> bool {
        self.0.get(&operation).is_none_or(|(retry_at, _)| *retry_at <= now)
    }

    pub(super) fn fail(&mut self, operation: InternalOperation, now: Time) {
        let pause_us = self.0.get(&operation).map_or(PAUSE_US_MIN, |(_, last)| (last * 2).min(PAUSE_US_MAX));
        self.0.insert(operation, (now + pause_us, pause_us));
    }

    pub(super) fn succeed(&mut self, operation: InternalOperation) {
        self.0.remove(&operation);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a lease has expired in `state`, and the leader has failed to end it.
    pub(super) fn is_expiry_failing(&self, lease: ProducerId, state: &Machine) -> bool {
        self.0.contains_key(&InternalOperation::LeaseExpiry(lease))
            && state.sessions().is_due(lease, state.log_time_ms())
    }
}
