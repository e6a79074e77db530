//! The sync in flight: how long it has taken, and what the broker has to do then. `stall.rs` has the rules.

use crate::core::time::Time;

/// After this many election timeouts without its disk, a leader steps down in any case, because its peers' reports
/// may be wrong. Count.
const PATIENCE_TIMEOUTS: u64 = 100;

/// What a leader does about a sync that takes long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Measure {
    Nothing,
    Refuse,
    HandOver,
    StepDown,
}

/// The sync that is running, or that should be.
#[derive(Clone, Copy, Debug)]
pub(super) struct Syncing {
    pub(super) since: Time,
    /// Since when another broker could lead instead.
    replaceable_since: Time,
    /// When the core last checked this sync.
    minded: Time,
    taken: Measure,
}

impl Syncing {
    pub(super) fn new(now: Time) -> Self {
        Self { since: now, replaceable_since: now, minded: now, taken: Measure::Nothing }
    }

    /// Whether it takes so long that a leader stops writing.
    pub(super) fn is_stalled(&self) -> bool {
        self.taken >= Measure::Refuse
    }

    /// The measure that is due now.
    pub(super) fn mind(&mut self, now: Time, is_replaceable: bool, election_us: u64) -> Measure {
        // If the driver was held up, the core has heard no peer. It does not know whether another broker could lead.
        let was_away = now.since(self.minded) >= election_us / 2;
        self.minded = now;
        if !is_replaceable || was_away {
            self.replaceable_since = now;
        }
        self.taken = match (now.since(self.since), now.since(self.replaceable_since)) {
            (waited, _) if waited >= PATIENCE_TIMEOUTS * election_us => Measure::StepDown,
            (_, replaceable) if replaceable >= 2 * election_us => Measure::StepDown,
            (_, replaceable) if replaceable >= election_us => Measure::HandOver,
            (waited, _) if waited >= election_us / 2 => Measure::Refuse,
            _ => Measure::Nothing,
        };
        self.taken
    }
}
