//! Jobs in whole clusters in virtual time.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod absences;
mod migrations;
mod months;
mod schedules;

/// The seeds that `SEQUOR_TEST_SEEDS` names, or else these.
fn seeds(usual: impl Iterator<Item = u64>) -> Vec<u64> {
    let Ok(seeds) = std::env::var("SEQUOR_TEST_SEEDS") else { return usual.collect() };
    let (from, until) = seeds.split_once("..").expect("SEQUOR_TEST_SEEDS has the form 100..200");
    (from.parse::<u64>().unwrap()..until.parse().unwrap()).collect()
}
