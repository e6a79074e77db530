//! Measures the cost of a commit in counts instead of time, so that the load of the machine has no effect.
//!
//! Three in-memory brokers run a closed loop: a fixed number of requests is in flight, and each response releases the
//! next request. Everything runs in lock step with fixed seeds, so the counts are the same on every machine:
//!
//! | metric | why it matters |
//! |---|---|
//! | entries, syncs, blocks per cycle | a commit waits for one sync per broker and cycle, for any number of requests |
//! | peer messages per cycle | each is at least one datagram, and packets dominate the cost of small batches |
//! | bytes in the log, and to peers, per payload byte | the overhead of the headers |
//! | allocations per request | the work of the core on the leader and on a follower, including encoding |
//!
//! Each new segment adds one sync, but real segments are 16 times as large.
//!
//! `BASELINES` holds the baselines. The test fails if a metric changes by more than 3% in either direction. After an
//! improvement, update the baseline to lock it in.

#![allow(clippy::unwrap_used, reason = "a test that fails may panic")]

mod closed_loop_workload;
#[path = "../manual_cluster/mod.rs"]
mod manual_cluster;

use self::closed_loop_workload::{Costs, Load, measure};

/// Allowed relative deviation of a metric from its baseline.
const TOLERANCE: f64 = 0.03;

/// The expected costs of one workload.
struct Baseline {
    load: Load,
    costs: Costs,
}

/// Returns a workload with `requests_in_flight` appends of `batch` records of 128 bytes.
const fn load(batch: usize, requests_in_flight: usize) -> Load {
    Load { records_per_append: Some(batch), requests_in_flight, value_bytes: 128 }
}

const BASELINES: [Baseline; 5] = [
    Baseline {
        load: load(1, 1),
        costs: Costs {
            entries_per_cycle: 1.0,
            leader_syncs_per_cycle: 1.0,
            follower_syncs_per_cycle: 1.0,
            blocks_per_cycle: 1.0,
            messages_from_leader: 2.035,
            messages_from_followers: 2.035,
            log_bytes_per_byte: 4.0,
            peer_bytes_per_byte: 8.416,
            leader_allocations: 30.22,
            follower_allocations: 14.107,
        },
    },
    Baseline {
        load: load(1, 256),
        costs: Costs {
            entries_per_cycle: 1.0,
            leader_syncs_per_cycle: 1.0,
            follower_syncs_per_cycle: 1.0,
            blocks_per_cycle: 1.0,
            messages_from_leader: 2.035,
            messages_from_followers: 2.035,
            log_bytes_per_byte: 2.188,
            peer_bytes_per_byte: 4.375,
            leader_allocations: 0.235,
            follower_allocations: 0.061,
        },
    },
    Baseline {
        load: load(100, 16),
        costs: Costs {
            entries_per_cycle: 1.0,
            leader_syncs_per_cycle: 1.049,
            follower_syncs_per_cycle: 1.049,
            blocks_per_cycle: 1.0,
            messages_from_leader: 2.049,
            messages_from_followers: 2.049,
            log_bytes_per_byte: 1.0325,
            peer_bytes_per_byte: 2.063,
            leader_allocations: 2.75,
            follower_allocations: 0.988,
        },
    },
    Baseline {
        load: load(1000, 4),
        costs: Costs {
            entries_per_cycle: 1.0,
            leader_syncs_per_cycle: 1.15,
            follower_syncs_per_cycle: 1.15,
            blocks_per_cycle: 1.0,
            messages_from_leader: 2.05,
            messages_from_followers: 2.05,
            log_bytes_per_byte: 1.025,
            peer_bytes_per_byte: 2.0492,
            leader_allocations: 12.65,
            follower_allocations: 5.237,
        },
    },
    Baseline {
        load: Load { records_per_append: None, requests_in_flight: 256, value_bytes: 256 },
        costs: Costs {
            entries_per_cycle: 1.0,
            leader_syncs_per_cycle: 1.0195,
            follower_syncs_per_cycle: 1.0195,
            blocks_per_cycle: 1.0,
            messages_from_leader: 2.035,
            messages_from_followers: 2.035,
            log_bytes_per_byte: 1.297,
            peer_bytes_per_byte: 2.586,
            leader_allocations: 24.901,
            follower_allocations: 12.396,
        },
    },
];

#[test]
fn commit_costs_match_the_baselines() {
    let mut deviations = Vec::new();
    for Baseline { load, costs } in &BASELINES {
        let found = measure(*load);
        println!("{load:?}\n{found:#?}");
        for ((name, baseline), (_, found)) in costs.named_values().into_iter().zip(found.named_values()) {
            let what = load
                .records_per_append
                .map_or_else(|| "a key".to_owned(), |batch| format!("{batch} records"));
            let at = format!("{what} x {}: {name}", load.requests_in_flight);
            if found > baseline * (1.0 + TOLERANCE) {
                deviations.push(format!("{at} is worse: {found:.3} instead of {baseline:.3}"));
            } else if found < baseline * (1.0 - TOLERANCE) {
                deviations.push(format!(
                    "{at} is better: lower the baseline in tests/costs/main.rs from {baseline:.3} to {found:.3}"
                ));
            }
        }
    }
    assert!(deviations.is_empty(), "\n{}\n", deviations.join("\n"));
}

#[test]
fn measurements_are_deterministic() {
    assert_eq!(measure(load(1, 16)), measure(load(1, 16)));
}

#[test]
fn the_costs_of_a_cycle_do_not_grow_with_the_log() {
    // Compare with a much longer warm-up: state about earlier cycles must not add to the cost of each cycle.
    let early = measure(load(4, 8));
    let late = closed_loop_workload::measure_after_warm_up(load(4, 8), 2000);
    for ((name, early), (_, late)) in early.named_values().into_iter().zip(late.named_values()) {
        assert!((late - early).abs() <= early * 0.05, "{name}: {early:.3} at first, {late:.3} later");
    }
}
