//! The worker threads that run seeds.

use std::{
    num::NonZeroUsize,
    ops::Range,
    sync::{
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    thread,
};

use indicatif::ProgressBar;
use sequor_sim::{FaultProfile, InvariantViolation, SimulationSummary};

/// The combined results of all seeds that were run.
#[derive(Debug)]
pub(super) struct SeedResults {
    /// The sum of the summaries of all seeds that passed.
    pub(super) combined_summary: SimulationSummary,
    /// Number of seeds that passed.
    pub(super) passed_seed_count: u64,
    /// The lowest failing seed that was found, with its violation.
    pub(super) lowest_failing_seed: Option<(u64, InvariantViolation)>,
}

/// Runs the seeds until one violates a guarantee or `stop` is set. The threads then finish their current seeds and
/// start no new ones.
pub(super) fn run(
    seeds: Range<u64>,
    profile: FaultProfile,
    threads: NonZeroUsize,
    bar: &ProgressBar,
    stop: &AtomicBool,
) -> SeedResults {
    let next = AtomicU64::new(seeds.start);
    let (sender, receiver) = mpsc::channel();
    let mut results = SeedResults {
        combined_summary: SimulationSummary::default(),
        passed_seed_count: 0,
        lowest_failing_seed: None,
    };

    thread::scope(|scope| {
        for _ in 0..threads.get() {
            let sender = sender.clone();
            let next = &next;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let take = |seed| (seed < seeds.end).then(|| seed + 1);
                    let Ok(seed) = next.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take) else {
                        return;
                    };
                    let outcome = sequor_sim::run(seed, profile);
                    if outcome.is_err() {
                        stop.store(true, Ordering::Relaxed);
                    }
                    if sender.send((seed, outcome)).is_err() {
                        return;
                    }
                }
            });
        }

        drop(sender);
        for (seed, outcome) in receiver {
            bar.inc(1);
            match outcome {
                Ok(summary) => {
                    results.combined_summary.merge(&summary);
                    results.passed_seed_count += 1;
                }
                Err(violation)
                    if results.lowest_failing_seed.as_ref().is_none_or(|(lowest, _)| seed < *lowest) =>
                {
                    results.lowest_failing_seed = Some((seed, violation));
                }
                Err(_) => {}
            }
        }
    });
    results
}
