//! Runs the deterministic simulation with random faults. A failure prints its seed and a minimal fault schedule that
//! reproduces it.
//!
//! By default only a few seeds run, because tests are not optimised. CI runs hundreds with `sequor-lab simulate`.
//! `SEQUOR_SEEDS=17..18` runs seed 17 alone. `SEQUOR_SEEDS=0..20000` takes a whole night, and is better run with
//! `--profile sim`.

use std::{ops::Range, thread, time::Instant};

use sequor_sim::{FaultProfile, SimulationSummary, run, shrink_fault_schedule};

const SEEDS: Range<u64> = 0..2;
/// A run with at least this many seeds must cover every expected state.
const SEEDS_FOR_FULL_COVERAGE: u64 = 300;

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("SEQUOR_SEEDS") else { return SEEDS };
    let (first, end) = text.split_once("..").expect("SEQUOR_SEEDS is FIRST..END");
    first.parse().expect("FIRST is a number")..end.parse().expect("END is a number")
}

fn check_seed(seed: u64, profile: FaultProfile) -> SimulationSummary {
    run(seed, profile).unwrap_or_else(|violation| {
        eprintln!("seed {seed} ({profile:?}): {violation}; shrinking the fault schedule");
        let Ok((schedule, shrunk_violation)) = shrink_fault_schedule(seed, profile) else {
            panic!("seed {seed} does not fail deterministically")
        };
        let lines: Vec<String> = schedule.display_lines().collect();
        panic!(
            "seed {seed} ({profile:?}): {violation}\n{}\nviolation with this schedule: {shrunk_violation}",
            lines.join("\n")
        );
    })
}

/// Checks all these seeds, on all CPUs.
fn check_seeds(seeds: &Range<u64>, profile: FaultProfile) -> SimulationSummary {
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let share = |first: usize| {
        let mut total = SimulationSummary::default();
        let seeds = seeds.clone().skip(first).step_by(threads);
        seeds.for_each(|seed| total.merge(&check_seed(seed, profile)));
        total
    };

    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|first| scope.spawn(move || share(first))).collect();
        let mut total = SimulationSummary::default();
        workers
            .into_iter()
            .for_each(|part| total.merge(&part.join().expect("a seed failed: see the output above")));
        total
    })
}

#[test]
fn run_without_faults_has_one_election_and_no_retries() {
    let summary = check_seed(1, FaultProfile::Quiet);
    let count_of =
        |label| summary.coverage.iter().find(|(name, _)| *name == label).map_or(0, |(_, count_of)| count_of);
    assert_eq!(count_of("elected"), 1, "there is no reason for a second election");
    assert_eq!(summary.duplicate_batches, 0, "there is no reason for a retry");
    assert!(summary.acknowledged_batches > 500, "{summary:?}");
}

#[test]
fn invariants_hold_under_random_faults() {
    let started = Instant::now();
    let seeds = seeds();
    let total = check_seeds(&seeds, FaultProfile::Swarm);
    let count = seeds.end - seeds.start;
    eprintln!(
        "{count} seeds in {:.1} s: {} events, {} batches acknowledged, {} records delivered, {:.0} s simulated",
        started.elapsed().as_secs_f64(),
        total.event_count,
        total.acknowledged_batches,
        total.delivered_records,
        total.time_to_quiescence_us as f64 / 1e6
    );

    total.coverage.iter().for_each(|(label, count_of)| eprintln!("{count_of:>10}  {label}"));
    if count >= SEEDS_FOR_FULL_COVERAGE {
        let missing: Vec<_> = total.coverage.unreached_required_states(FaultProfile::Swarm).collect();
        assert!(missing.is_empty(), "never reached: {missing:?}");
        assert!(total.acknowledged_batches > 500 * count, "the clients make too little progress: {total:?}");
        assert!(total.time_to_quiescence_us > 60_000_000 * count, "the runs are too short: {total:?}");
    }
}

#[test]
fn lost_or_stale_files_are_detected_or_harmless() {
    // `sequor-lab simulate --profile loss` runs more seeds, and requires that each outcome is covered.
    let total = check_seeds(&(0..2), FaultProfile::Loss);
    assert!(total.acknowledged_batches > 0, "{total:?}");
}

#[test]
fn invariants_hold_during_membership_changes() {
    // `sequor-lab simulate --profile members` runs more seeds, and requires that each state is covered.
    let seeds = if std::env::var("SEQUOR_SEEDS").is_ok() { seeds() } else { 0..2 };
    let total = check_seeds(&seeds, FaultProfile::Members);
    assert!(total.acknowledged_batches > 0, "{total:?}");
    total.coverage.iter().for_each(|(label, count_of)| eprintln!("{count_of:>10}  {label}"));
    if seeds.end - seeds.start >= SEEDS_FOR_FULL_COVERAGE {
        let missing: Vec<_> = total.coverage.unreached_required_states(FaultProfile::Members).collect();
        assert!(missing.is_empty(), "never reached: {missing:?}");
    }
}

#[test]
fn staged_transactions_are_atomic_under_random_faults() {
    // `sequor-lab simulate --profile transactions` runs more seeds, and requires that each state is covered.
    let total = check_seeds(&(0..4), FaultProfile::Transactions);
    assert!(total.coverage.iter().any(|(label, _)| label == "wrote Placement"), "{total:?}");
}

#[test]
fn the_same_seed_gives_the_same_run() {
    assert_eq!(check_seed(1000, FaultProfile::Swarm), check_seed(1000, FaultProfile::Swarm));
}
