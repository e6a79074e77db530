//! Deterministic simulation of two gateways, three brokers and model clients, under delays, reconnects and crashes.
//!
//! | violation | condition |
//! |---|---|
//! | NOT ATOMIC | a committed transaction lacks a record, an aborted one has one, or a record is stored twice |
//! | LATE BATCH | a record is committed by a later transaction than its own |
//! | WRONG OFFSET | a group's offset is not the last one that was committed |
//! | FENCED | a producer without a successor is fenced, and loses acknowledged batches |
//! | INCOMPLETE RESTORE | a transaction that was open before a restore commits behind the restored records |
//! | WRONG RESULT | an input has no result or several, or a result is computed from outdated state |
//! | EVICTED | a member is removed before its session timeout |
//! | UNEXPECTED ERROR | a correct client gets an error from which it cannot recover |
//! | NO PROGRESS | the clients do not finish after the faults have ended |
//!
//! | file | contents |
//! |---|---|
//! | `world.rs` | the gateways, and the faults of servers |
//! | `channel.rs` | a client's connection, its retries, and the faults of the network |
//! | `producer.rs`, `consumer.rs` | the requests of Kafka's clients |
//! | `writers.rs` | a workload: transactions with random records, offsets and outcomes, beside a restoring reader |
//! | `processors.rs` | a workload: a group that consumes, transforms and produces, with state |
//!
//! `SEQUOR_TEST_SEEDS=100..200` runs other seeds.

mod channel;
mod consumer;
mod processors;
mod producer;
mod world;
mod writers;

use std::{ops::Range, time::Duration};

use sequor_sim::simulate;
use tokio::time::timeout;

use self::world::World;

const SEEDS: Range<u64> = 0..3;
/// The virtual time in which a workload must finish.
const TIME_LIMIT: Duration = Duration::from_secs(900);

/// The result of a check. The error describes the violation.
type CheckResult<T = ()> = Result<T, String>;

#[derive(Clone, Copy, Debug)]
enum Workload {
    Writers,
    Processors,
}

/// Returns the checksum of the run.
fn run(workload: Workload, seed: u64) -> CheckResult<u32> {
    simulate(seed, 3, |cluster| async move {
        let world = &World::start(cluster, seed).await;
        let checked = async {
            match workload {
                Workload::Writers => writers::run(world).await,
                Workload::Processors => processors::run(world).await,
            }
        };
        timeout(TIME_LIMIT, Box::pin(checked)).await.map_err(|_| "NO PROGRESS")??;
        Ok(world.cluster.trace_checksum())
    })
}

fn assert_no_violation(workload: Workload) {
    let seeds = std::env::var("SEQUOR_TEST_SEEDS").map_or(SEEDS, |text| {
        let (first, end) = text.split_once("..").expect("SEQUOR_TEST_SEEDS has the form 100..200");
        first.parse().unwrap()..end.parse().unwrap()
    });
    let violations: Vec<_> = seeds.filter_map(|seed| Some((seed, run(workload, seed).err()?))).collect();
    assert!(violations.is_empty(), "these seeds fail: {violations:#?}");
}

#[test]
fn transactions_are_atomic_and_a_restore_sees_them() {
    assert_no_violation(Workload::Writers);
}

#[test]
fn a_group_processes_each_input_once_and_keeps_its_live_members() {
    assert_no_violation(Workload::Processors);
}

#[test]
fn a_seed_reproduces_its_run() {
    for workload in [Workload::Writers, Workload::Processors] {
        assert_eq!(run(workload, 0), run(workload, 0), "{workload:?}");
    }
}

/// Needs a build with the injected bugs, as in `.ci/run`: see `tools/scripts/with-bugs.sh`.
#[cfg(sequor_bugs)]
#[test]
fn checker_finds_every_injected_bug() {
    use Workload::{Processors, Writers};
    use sequor_injected_bugs::Bug;

    // The search starts at the seed that last found the bug.
    for (bug, workload, first_seed, expected) in [
        (Bug::InitWithoutReceipt, Writers, 1, "FENCED"),
        (Bug::AddPartitionsWithoutReceipt, Writers, 25, "LATE BATCH"),
        (Bug::EndTxnWithoutReceipt, Writers, 0, "UNEXPECTED ERROR"),
        (Bug::OffsetCommitWithoutReceipt, Writers, 6, "WRONG OFFSET"),
        (Bug::BatchWithoutReceipt, Writers, 16, "NOT ATOMIC"),
        (Bug::BatchWithoutPartition, Writers, 0, "LATE BATCH"),
        (Bug::PendingOffsetRewinds, Writers, 0, "WRONG OFFSET"),
        (Bug::BarrierIgnoresTransactions, Writers, 0, "INCOMPLETE RESTORE"),
        (Bug::HandoverIgnoresTransactions, Processors, 2, "WRONG RESULT"),
        (Bug::DisconnectEvictsMember, Processors, 0, "EVICTED"),
        (Bug::AdoptionNotStored, Processors, 4, "EVICTED"),
    ] {
        bug.activate_on_this_thread();
        let is_found = |seed| run(workload, seed).is_err_and(|violation| violation.starts_with(expected));
        assert!((first_seed..60).any(is_found), "no seed found the injected bug {bug:?}");
    }
}
