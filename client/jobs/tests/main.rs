//! Tests of jobs against simulated clusters, in virtual time.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod client_outages;
mod job_steps;
mod name_arguments;
mod run_once;
mod scheduled_tasks;
mod schedules;
mod soak;

/// Returns the seeds in `SEQUOR_TEST_SEEDS`, or the given defaults if it is unset.
fn seeds(defaults: impl Iterator<Item = u64>) -> Vec<u64> {
    let Ok(seeds) = std::env::var("SEQUOR_TEST_SEEDS") else { return defaults.collect() };
    let (from, until) = seeds.split_once("..").expect("SEQUOR_TEST_SEEDS has the form 100..200");
    (from.parse::<u64>().unwrap()..until.parse().unwrap()).collect()
}
