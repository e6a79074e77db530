//! Clusters with the default timers whose brokers and clients are far apart, in the simulator.

use std::time::Duration;

use sequor_client::{
    Client, ClientStats,
    protocol::{BrokerStatus, Offset},
};
use sequor_sim::{NetworkProfile, SimulatedCluster, SimulationBuilder};

use crate::record_helpers::{append, open_producer};

const SEEDS: u64 = 8;

fn profile(round_trip_ms: u64) -> NetworkProfile {
    let one_way = Duration::from_millis(round_trip_ms) / 2;
    NetworkProfile::default().delay(one_way..=one_way + one_way / 50)
}

fn simulation(seed: u64, round_trip_ms: u64) -> SimulationBuilder {
    SimulationBuilder::new(seed).production_timers().network_profile(&profile(round_trip_ms))
}

async fn leader_status(cluster: &SimulatedCluster) -> BrokerStatus {
    cluster.status(cluster.leader().await.unwrap()).unwrap()
}

/// Kills the leader, and returns the virtual time until a quorum follows its successor.
async fn failover_time(cluster: &SimulatedCluster) -> Duration {
    cluster.kill_leader().await.unwrap();
    let killed_at = cluster.elapsed();
    cluster.leader().await.unwrap();
    cluster.elapsed().saturating_sub(killed_at)
}

/// Appends records one at a time, and checks that this causes no election and no retry.
async fn assert_no_elections_or_retries(cluster: &SimulatedCluster, client: &Client) {
    let producer = open_producer(client).await;
    let before = (leader_status(cluster).await, client.stats());
    for _ in 0..10 {
        append(&producer, "a").await;
    }

    let after = (leader_status(cluster).await, client.stats());
    let counts = |(leader, stats): (BrokerStatus, ClientStats)| {
        (leader.term, leader.counters.duplicates, stats.rejections)
    };
    assert_eq!(counts(after), counts(before));
}

#[test]
fn distant_brokers_keep_their_leader_and_replace_it_within_ten_seconds() {
    for seed in 0..SEEDS {
        simulation(seed, 400).run(async |cluster| {
            cluster.leader().await.unwrap();
            let client = cluster.client().await.unwrap();
            assert_no_elections_or_retries(&cluster, &client).await;
            let time = failover_time(&cluster).await;
            assert!(time < Duration::from_secs(10), "{time:?}");
            assert_eq!(client.end().await.unwrap().end, Offset(10));
        });
    }
}

#[test]
fn distant_followers_elect_a_leader_without_a_split_vote() {
    for seed in 0..4 * SEEDS {
        simulation(seed, 400).run(async |cluster| {
            let term = leader_status(&cluster).await.term;
            cluster.kill_leader().await.unwrap();
            assert_eq!(leader_status(&cluster).await.term, term + 1);
        });
    }
}

#[test]
fn cluster_adapts_when_the_round_trip_changes() {
    simulation(1, 1).run(async |cluster| {
        let client = cluster.client().await.unwrap();
        client.end().await.unwrap();
        let term = leader_status(&cluster).await.term;
        cluster.set_network_profile(&profile(400));
        let adapted_at = cluster.elapsed() + Duration::from_secs(30);
        while cluster.elapsed() < adapted_at {
            client.end().await.unwrap();
        }
        assert_no_elections_or_retries(&cluster, &client).await;
        assert_eq!(leader_status(&cluster).await.term, term, "the change has caused an election");

        cluster.set_network_profile(&profile(1));
        let adapted_at = cluster.elapsed() + Duration::from_secs(2);
        while cluster.elapsed() < adapted_at {
            client.end().await.unwrap();
        }
        let time = failover_time(&cluster).await;
        assert!(time < Duration::from_secs(1), "{time:?}");
    });
}
