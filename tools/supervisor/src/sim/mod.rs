//! Deterministic simulation of supervisors and watchdogs: three machines compete for the locks of three jobs while
//! faults are injected.
//!
//! | violation | condition |
//! |---|---|
//! | TWO COMMANDS | processes of two commands run under the same lock |
//! | NO PROGRESS | a job does not start for a long time, although a machine could run it |
//! | FALSE SUCCESS | a caller gets the exit code of a command that was terminated, or that ran without its lease |
//! | FALSE ALARM | a lease is reported as lost in a run without faults |
//! | MISSING WARNING | a job waits at a lease holder whose slots are all in use, and no warning is logged |
//! | MISSED TICK | an action was due before the time that `next_tick` returned |
//! | DEAD LETTERS | an outage dead-lettered more records than the policy allows |
//!
//! | file | contents |
//! |---|---|
//! | `faults_and_checker.rs` | fault injection, and the mutual exclusion checker |
//! | `cluster.rs` | leases and locks |
//! | `machine.rs` | a lease holder and its caller |
//! | `process_tree.rs` | a watchdog and its process tree |
//!
//! `SEQUOR_TEST_SEEDS=100..200` runs other seeds.

mod cluster;
mod faults_and_checker;
mod machine;
mod process_tree;

use std::{ops::Range, time::Duration};

use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;
#[cfg(sequor_bugs)]
use sequor_injected_bugs::Bug;

use self::faults_and_checker::run;

const SEEDS: Range<u64> = 0..2000;

/// The injectable bugs, each with the violation that the checker must report. The first four were once real bugs.
#[cfg(sequor_bugs)]
const INJECTED_BUGS: [(Bug, &str); 8] = [
    (Bug::HelperWithoutWatchdog, "TWO COMMANDS"),
    (Bug::WatchdogTrustsItsHolder, "TWO COMMANDS"),
    (Bug::RejectedHolderKeepsLease, "NO PROGRESS"),
    (Bug::NoWarningWhenFull, "MISSING WARNING"),
    (Bug::DescendantsStay, "TWO COMMANDS"),
    (Bug::NoSigkill, "NO PROGRESS"),
    (Bug::LeaseReleasedEarly, "TWO COMMANDS"),
    (Bug::LateSuccess, "FALSE SUCCESS"),
];

/// The result of a check. The error describes the violation.
type CheckResult = Result<(), String>;

fn random_duration_ms(random: &mut ChaCha8Rng, range: Range<u64>) -> Duration {
    Duration::from_millis(random.random_range(range))
}

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("SEQUOR_TEST_SEEDS") else { return SEEDS };
    let (first, end) = text.split_once("..").expect("SEQUOR_TEST_SEEDS has the form 100..200");
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn no_seed_violates_an_invariant() {
    for seed in seeds() {
        assert_eq!(run(seed), Ok(()), "seed {seed}");
    }
}

/// Needs a build with the injected bugs, as in `.ci/run`: see `tools/scripts/with-bugs.sh`.
#[cfg(sequor_bugs)]
#[test]
fn checker_finds_every_injected_bug() {
    for (bug, expected) in INJECTED_BUGS {
        bug.activate_on_this_thread();
        let is_found = |seed: &u64| run(*seed).is_err_and(|violation| violation.starts_with(expected));
        let seed =
            SEEDS.clone().find(is_found).unwrap_or_else(|| panic!("no seed found the injected bug {bug:?}"));
        println!("{bug:?}: {expected} in seed {seed}");
    }
}
