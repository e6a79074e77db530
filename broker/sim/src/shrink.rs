//! Finds the faults that a failing seed needs in order to fail.

use crate::{FaultProfile, FaultSchedule, InvariantViolation, SimulationSummary, fault_schedule, replay};

/// Minimizes the fault schedule of a failing seed. Removes groups of consecutive faults, from half the schedule down to
/// single faults, as long as the simulation still fails. Returns the remaining schedule and its violation.
///
/// # Errors
/// Returns the summary of the run if the seed does not fail.
pub fn shrink_fault_schedule(
    seed: u64,
    profile: FaultProfile,
) -> Result<(FaultSchedule, InvariantViolation), SimulationSummary> {
    let mut smallest = fault_schedule(seed, profile);
    let mut violation = match replay(seed, profile, smallest.clone()) {
        Ok(summary) => return Err(summary),
        Err(violation) => violation,
    };
    let mut size = smallest.len().div_ceil(2);
    while size > 0 {
        let before = smallest.len();
        let mut at = 0;
        while at < smallest.len() {
            let shorter = smallest.without_range(at..(at + size).min(smallest.len()));
            match replay(seed, profile, shorter.clone()) {
                Err(error) => {
                    smallest = shorter;
                    violation = error;
                }
                Ok(_) => at += size,
            }
        }

        // Repeat until nothing changes: removing one fault can make other faults unnecessary.
        if size > 1 || smallest.len() == before {
            size /= 2;
        }
    }
    Ok((smallest, violation))
}
