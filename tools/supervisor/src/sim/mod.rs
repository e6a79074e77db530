//! Supervisors and watchdogs in virtual time: three machines compete for the locks of three jobs, and faults strike.
//!
//! | the judge says | if |
//! |---|---|
//! | TWO COMMANDS | processes of two commands run under one lock |
//! | NOBODY WORKS | a job does not begin for a long time, though a machine could do it |
//! | FALSE SUCCESS | a caller gets the exit code of a command that was ended, or has run without its lease |
//! | FALSE ALARM | a lease counts as lost in a run without faults |
//! | SILENT | work waits at a full holder, which does not say so |
//! | OVERSLEPT | something was due before the moment that `next_tick` has named |
//! | SET ASIDE | an outage has set more records aside than the rules allow |
//!
//! | file | noun |
//! |---|---|
//! | `world.rs` | the faults, and the judge of the locks |
//! | `cluster.rs` | leases and locks |
//! | `machine.rs` | a holder and its caller |
//! | `tree.rs` | a watchdog and its processes |
//! | `records.rs` | a command that fails on records, for `restarts.rs` |
//!
//! `SEQUOR_TEST_SEEDS=100..200` runs other seeds.

mod cluster;
mod machine;
mod records;
mod tree;
mod world;

use std::{ops::Range, time::Duration};

use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

const SEEDS: Range<u64> = 0..2000;

/// The faults that can be built in, and what the judge has to say. The first five were once real.
const FAULTS: [(&str, &str); 9] = [
    ("helper-without-watchdog", "TWO COMMANDS"),
    ("watchdog-trusts-its-holder", "TWO COMMANDS"),
    ("refused-keeps-its-lease", "NOBODY WORKS"),
    ("full-in-silence", "SILENT"),
    ("outage-is-set-aside", "SET ASIDE"),
    ("descendants-stay", "TWO COMMANDS"),
    ("sigterm-is-enough", "NOBODY WORKS"),
    ("gives-back-too-soon", "TWO COMMANDS"),
    ("late-success", "FALSE SUCCESS"),
];

/// What the judge says of a run that breaks a promise.
type Verdict = Result<(), String>;

fn ms(random: &mut ChaCha8Rng, range: Range<u64>) -> Duration {
    Duration::from_millis(random.random_range(range))
}

fn run(seed: u64) -> Verdict {
    world::run(seed).and_then(|()| records::run(seed))
}

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("SEQUOR_TEST_SEEDS") else { return SEEDS };
    let (first, end) = text.split_once("..").expect("such as 100..200");
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn no_seed_breaks_a_promise() {
    for seed in seeds() {
        assert_eq!(run(seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_judge_finds_each_fault_that_is_built_in() {
    for (fault, expected) in FAULTS {
        crate::PLANTED.set(fault);
        let is_found = |seed: &u64| run(*seed).is_err_and(|said| said.starts_with(expected));
        let seed = SEEDS.clone().find(is_found).unwrap_or_else(|| panic!("nobody has found {fault}"));
        println!("{fault}: {expected} in seed {seed}");
    }
}
