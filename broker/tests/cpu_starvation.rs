//! A leader that is starved of CPU transfers leadership, but only if that can help.

use crate::manual_cluster::*;

/// A starved broker runs once in this many ticks.
const TICKS_PER_TIME_SLICE: u64 = 10;

/// Runs the cluster for `seconds`. `is_starved` gets the id of a broker, and whether it is the leader. Returns the
/// successive leaders.
fn leaders_during(
    cluster: &mut ManualCluster,
    seconds: u64,
    is_starved: impl Fn(u64, bool) -> bool,
) -> Vec<u64> {
    let mut leaders = Vec::new();
    for tick in 0..seconds * 1_000_000 / TICK_US {
        cluster.now = cluster.now + TICK_US;
        let now = cluster.now;
        for id in cluster.broker_ids() {
            if tick % TICKS_PER_TIME_SLICE == 0 || !is_starved(id, cluster.core(id).is_leader()) {
                cluster.core(id).handle_tick(now);
                cluster.deliver_to(id);
                while cluster.run_write_task(id) {}
            }
        }

        let latest =
            cluster.cores.iter().filter(|core| core.is_leader()).max_by_key(|core| core.status().term);
        leaders.extend(latest.map(|core| core.status().id.0));
    }

    leaders.dedup();
    leaders
}

#[test]
fn starved_leader_transfers_leadership_to_the_broker_that_is_not_starved() {
    let mut cluster = ManualCluster::with_leader();
    assert_eq!(leaders_during(&mut cluster, 3, |id, _| id != 3), [1], "a short starvation is tolerated");
    assert_eq!(leaders_during(&mut cluster, 7, |id, _| id != 3), [1, 3]);
    assert_eq!([1, 2, 3].map(|id| cluster.core(id).health().starvation_delay_ms), [Some(90), Some(90), None]);
    assert_eq!(leaders_during(&mut cluster, 4, |_, _| false), [3]);
    assert_eq!(cluster.core(1).health().starvation_delay_ms, None);
}

#[test]
fn leader_stays_if_all_brokers_are_starved() {
    assert_eq!(leaders_during(&mut ManualCluster::with_leader(), 40, |_, _| true), [1]);
}

#[test]
fn leadership_settles_if_the_work_of_a_leader_causes_the_starvation() {
    let leaders = leaders_during(&mut ManualCluster::with_leader(), 90, |_, is_leader| is_leader);
    assert!((2..=4).contains(&leaders.len()), "{leaders:?}");
}
