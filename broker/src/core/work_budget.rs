//! The CPU budget of an event-loop iteration.

use std::cell::Cell;

use sequor_state::cpu_cost::CostMeter;

/// The CPU budget of one event-loop iteration, in the units of [`sequor_state::cpu_cost`]. Once it is used up, the
/// iteration ends so that the driver can submit events again. The leader also stops adding requests to the entry that
/// it is building, which bounds a follower's cost of applying that entry.
const WORK_PER_ITERATION_MAX: usize = 1 << 16;
/// CPU cost charged per entry, in work units.
pub(super) const WORK_PER_ENTRY: usize = 64;
/// CPU cost charged per KiB of an entry, and per write to a key, in work units.
pub(super) const WORK_PER_WRITE: usize = 16;

/// The CPU cost, in work units, incurred in the current event-loop iteration.
#[derive(Debug, Default)]
pub(super) struct WorkBudget {
    used_units: Cell<usize>,
}

/// A running measurement of the state machine's CPU cost.
#[derive(Clone, Copy)]
pub(super) struct WorkMeasurement {
    used_units_at_start: usize,
    meter: CostMeter,
}

impl WorkBudget {
    /// Starts the budget of a new iteration.
    pub(super) fn reset(&mut self) {
        self.used_units.set(0);
    }

    /// Returns whether the iteration has used up its budget. Running longer would delay heartbeats.
    pub(super) fn is_exhausted(&self) -> bool {
        self.used_units.get() >= WORK_PER_ITERATION_MAX
    }

    pub(super) fn charge(&self, units: usize) {
        self.used_units.update(|used| used + units);
    }

    pub(super) fn exhaust(&self) {
        self.charge(WORK_PER_ITERATION_MAX);
    }

    pub(super) fn start_measurement(&self) -> WorkMeasurement {
        WorkMeasurement { used_units_at_start: self.used_units.get(), meter: CostMeter::start() }
    }

    /// Charges the measured cost, less what was already charged during the measurement.
    pub(super) fn charge_measured(&self, measurement: WorkMeasurement) {
        let measured = measurement.used_units_at_start + measurement.meter.units_used() as usize;
        self.used_units.update(|used| used.max(measured));
    }
}
