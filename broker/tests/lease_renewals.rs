//! Renewals that are not in the log: what idle holders write, and when their leases end after elections.

use std::time::Duration;

use bytes::Bytes;
use sequor_client::{
    Client,
    protocol::{
        GetStatusRequest, Instance, KeepAliveRequest, ListLeasesRequest, OpenSessionRequest, ProducerId,
        ReadConsistency, SessionPurpose,
    },
};
use sequor_sim::{SimulatedCluster, simulate};
use tokio::time::sleep;

const MINUTE: Duration = Duration::from_secs(60);
const TTL: Duration = Duration::from_secs(600);

/// Grants leases that no task renews.
async fn grant_leases(client: &Client, count: u128, ttl: Duration) -> Vec<ProducerId> {
    let mut leases = Vec::new();
    for number in 0..count {
        let instance = Instance(number.to_le_bytes());
        let ttl_ms = ttl.as_millis().try_into().unwrap();
        let open =
            OpenSessionRequest { instance, ttl_ms, purpose: SessionPurpose::Lease, requested_id: None };
        leases.push(client.call(open).await.unwrap().id);
    }
    leases
}

/// Renews the leases four times, at intervals of half of [`TTL`].
async fn renew_for_twice_the_ttl(client: &Client, leases: &[ProducerId]) {
    for _ in 0..4 {
        sleep(TTL / 2).await;
        let renewed = client.call(KeepAliveRequest { sessions: leases.to_vec() }).await.unwrap();
        assert!(!renewed.ttls_ms.contains(&0));
    }
}

/// Returns the remaining TTL of the first live lease from `first` on, in whole minutes, rounded to the nearest.
async fn minutes_left(client: &Client, first: ProducerId) -> Option<u64> {
    let listing =
        client.read(ListLeasesRequest::for_session(first, Bytes::new()), ReadConsistency::Any).await.unwrap();
    listing.leases.first().map(|lease| (lease.remaining_ms + 30_000) / 60_000)
}

async fn replace_leader(cluster: &SimulatedCluster) {
    let dead = cluster.kill_leader().await.unwrap();
    cluster.leader().await.unwrap();
    cluster.restart(dead).unwrap();
}

async fn restart_all_brokers(cluster: &SimulatedCluster) {
    cluster.brokers().into_iter().for_each(|id| cluster.cut_power(id).unwrap());
    cluster.brokers().into_iter().for_each(|id| cluster.restart(id).unwrap());
    cluster.leader().await.unwrap();
}

#[test]
fn idle_lock_holders_waiters_and_groups_write_under_10_mb_a_day() {
    simulate(1, 3, async |cluster| {
        let holder = cluster.client().await.unwrap();
        let waiter = cluster.client().await.unwrap();
        let mut idle = Vec::new();
        for name in (0..100).map(|number| format!("name-{number}")) {
            let lock = holder.lock(&name).acquire().await.unwrap();
            let waiting = tokio::spawn(waiter.lock(&name).acquire());
            idle.push((lock, waiting, holder.consumer(&name).join().await.unwrap()));
        }

        // The idle write sessions of the clients end first.
        sleep(3 * MINUTE).await;
        let counters = async || holder.call(GetStatusRequest).await.unwrap().status.counters;
        let before = counters().await;
        sleep(10 * MINUTE).await;
        let after = counters().await;
        assert_eq!(after.proposals - before.proposals, 1, "one entry records the log time");

        let bytes_a_day = (after.block_bytes - before.block_bytes) * 6 * 24;
        assert!((1..10_000_000).contains(&bytes_a_day), "{bytes_a_day}");
        for (lock, waiting, _member) in &idle {
            assert!(!lock.lease().remaining().is_zero() && !waiting.is_finished());
        }
    });
}

#[test]
fn lease_expires_one_ttl_after_its_last_unlogged_renewal() {
    simulate(2, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let leases = grant_leases(&client, 1, TTL).await;
        renew_for_twice_the_ttl(&client, &leases).await;
        for expected in (1..10).rev() {
            sleep(MINUTE).await;
            assert_eq!(minutes_left(&client, leases[0]).await, Some(expected));
        }
        sleep(MINUTE + MINUTE / 60).await;
        assert_eq!(minutes_left(&client, leases[0]).await, None);
    });
}

#[test]
fn only_the_first_election_after_a_renewal_restarts_the_ttl() {
    for is_full_restart in [false, true] {
        simulate(3, 3, async move |cluster| {
            let client = cluster.client().await.unwrap();
            // One entry extends fewer leases than this.
            let leases = grant_leases(&client, 1100, TTL).await;
            renew_for_twice_the_ttl(&client, &leases).await;
            sleep(2 * MINUTE).await;
            if is_full_restart {
                restart_all_brokers(&cluster).await;
            } else {
                replace_leader(&cluster).await;
            }

            for expected in [7, 4, 1] {
                sleep(3 * MINUTE).await;
                replace_leader(&cluster).await;
                for lease in [leases[0], leases[1099]] {
                    assert_eq!(minutes_left(&client, lease).await, Some(expected));
                }
            }

            sleep(MINUTE + MINUTE / 6).await;
            assert_eq!(minutes_left(&client, leases[0]).await, None, "all leases have ended");
        });
    }
}

#[test]
fn election_does_not_extend_a_renewed_lease_of_more_than_an_hour() {
    simulate(4, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let leases = grant_leases(&client, 1, 61 * MINUTE).await;
        renew_for_twice_the_ttl(&client, &leases).await;
        sleep(30 * MINUTE).await;
        replace_leader(&cluster).await;
        assert_eq!(minutes_left(&client, leases[0]).await, Some(31));
    });
}

#[test]
fn restarted_broker_that_wins_an_election_continues_the_log_time_of_a_voter() {
    let mut elected_restarted = 0;
    for seed in 0..8 {
        elected_restarted += simulate(seed, 3, async |cluster| {
            let client = cluster.client().await.unwrap();
            let leases = grant_leases(&client, 1, TTL).await;
            sleep(4 * MINUTE).await;
            let leader = cluster.leader().await.unwrap();
            let follower = cluster.brokers().into_iter().find(|id| *id != leader).unwrap();
            cluster.kill(follower).unwrap();
            cluster.kill(leader).unwrap();
            cluster.restart(follower).unwrap();
            let elected = cluster.leader().await.unwrap();
            assert_eq!(minutes_left(&client, leases[0]).await, Some(6));
            usize::from(elected == follower)
        });
    }
    assert!(elected_restarted > 0);
}
