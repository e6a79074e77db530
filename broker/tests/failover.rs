//! Failover scenarios. Each runs against a real cluster (threads, sockets and files), and in the simulator with several
//! seeds.

use std::{collections::BTreeMap, time::Duration};

use sequor_broker::testing::{Cluster, ClusterError};
use sequor_client::{
    AppendError, Client,
    protocol::{BrokerId, BrokerStatus, Offset, RaftRole, Sequence},
};
use sequor_sim::{SimulatedCluster, simulate};

use crate::{
    harness::run_with_timeout,
    record_helpers::{append, enqueue, numbered_values, open_producer, read_values},
};

/// Timeout for a response that must not arrive. It is long enough for a normal response.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of seeds for the simulated runs.
const SEEDS: u64 = 4;

/// A real or a simulated cluster.
enum AnyCluster {
    Real(Box<Cluster>),
    Simulated(SimulatedCluster),
}

/// Evaluates the first expression for a real cluster, and the second for a simulated one.
macro_rules! in_both {
    ($world:expr, $cluster:ident => $threads:expr, $virtual:expr) => {
        match $world {
            AnyCluster::Real($cluster) => $threads,
            AnyCluster::Simulated($cluster) => $virtual,
        }
    };
}

impl AnyCluster {
    async fn connect(&self) -> Client {
        let config = in_both!(self, it => it.client_config(), it.client_config());
        Client::connect(&config).await.unwrap()
    }

    fn brokers(&self) -> Vec<BrokerId> {
        in_both!(self, it => it.brokers(), it.brokers())
    }

    fn status(&self, id: BrokerId) -> Option<BrokerStatus> {
        in_both!(self, it => it.status(id), it.status(id))
    }

    async fn leader(&self) -> BrokerId {
        in_both!(self, it => it.leader().await, it.leader().await).unwrap()
    }

    async fn kill(&self, id: BrokerId) {
        in_both!(self, it => it.kill(id).await, it.kill(id)).unwrap();
    }

    async fn terminate(&self, id: BrokerId) {
        in_both!(self, it => it.terminate(id).await, it.terminate(id).await).unwrap();
    }

    async fn restart(&self, id: BrokerId) {
        in_both!(self, it => it.restart(id).await, it.restart(id)).unwrap();
    }

    async fn pause(&self, id: BrokerId) {
        in_both!(self, it => it.pause(id).await, it.pause(id)).unwrap();
    }

    fn resume(&self, id: BrokerId) {
        in_both!(self, it => it.resume(id), it.resume(id)).unwrap();
    }

    fn partition(&self, brokers_to_isolate: &[BrokerId]) {
        in_both!(self, it => it.partition(brokers_to_isolate), it.partition(brokers_to_isolate)).unwrap();
    }

    fn heal(&self) {
        in_both!(self, it => it.heal(), it.heal());
    }

    fn drop_replies(&self, id: BrokerId, lost: bool) {
        in_both!(self, it => it.drop_replies(id, lost), it.drop_replies(id, lost)).unwrap();
    }

    /// Waits until all brokers have the log up to `end`.
    async fn wait_for_offset(&self, end: u64) {
        let brokers = self.brokers().len();
        let all_caught_up = |statuses: &BTreeMap<BrokerId, BrokerStatus>| {
            statuses.values().filter(|status| status.end >= Offset(end)).count() == brokers
        };
        let reached: Result<(), ClusterError> = in_both!(self, it => it.wait_until("the log", all_caught_up).await, it.wait_until("the log", all_caught_up).await);
        reached.unwrap();
    }
}

/// Runs a scenario with this number of brokers, against a real cluster and in the simulator.
fn run_scenario<F: Future<Output = ()> + 'static>(brokers: u64, scenario: impl Fn(AnyCluster) -> F) {
    run_with_timeout(async {
        scenario(AnyCluster::Real(Cluster::start(brokers).await.unwrap().into())).await;
    });
    for seed in 0..SEEDS {
        simulate(seed, brokers, |cluster| scenario(AnyCluster::Simulated(cluster)));
    }
}

/// A leader that shuts down closes its connections, and a crashed one just stops responding. Each restarted broker is
/// needed for the next quorum.
#[test]
fn in_flight_batches_and_a_tail_survive_leader_shutdowns_and_crashes() {
    run_scenario(3, |cluster| async move {
        let client = cluster.connect().await;
        let producer = client.producer("p").in_flight(4).batch_records(10).open().await.unwrap();
        let mut tail = client.tail(Offset(0)).await.unwrap();
        let values = numbered_values(900);
        for (values, crashes) in values.chunks(300).zip([false, true, false]) {
            let leader = cluster.leader().await;
            let mut sent = Vec::new();
            for value in values {
                sent.push(enqueue(&producer, value).await);
            }

            sent.remove(0).await.unwrap();
            if crashes {
                cluster.kill(leader).await;
            } else {
                cluster.terminate(leader).await;
            }

            assert_eq!(cluster.status(leader), None);
            producer.flush().await.unwrap();
            assert_ne!(cluster.leader().await, leader);
            cluster.restart(leader).await;
        }

        cluster.wait_for_offset(900).await;
        for (value, number) in values.iter().zip(0..) {
            let next = tail.recv().await.unwrap();
            assert_eq!((next.offset.0, next.sequence.0, next.text()), (number, number, Some(&**value)));
        }
        assert_eq!(client.end().await.unwrap().end, Offset(900));
    });
}

#[test]
fn acknowledged_records_survive_a_crash_of_all_brokers() {
    run_scenario(3, |cluster| async move {
        let client = cluster.connect().await;
        append(&open_producer(&client).await, "a").await;
        for id in cluster.brokers() {
            cluster.kill(id).await;
        }
        for id in cluster.brokers() {
            cluster.restart(id).await;
        }
        assert_eq!(read_values(&client).await, ["a"]);
    });
}

#[test]
fn paused_leader_is_replaced_and_steps_down_when_resumed() {
    run_scenario(3, |cluster| async move {
        let client = cluster.connect().await;
        let producer = open_producer(&client).await;
        append(&producer, "a").await;
        let leader = cluster.leader().await;
        cluster.pause(leader).await;
        let before = cluster.status(leader).unwrap();
        assert_eq!(append(&producer, "b").await, 1);
        assert_ne!(cluster.leader().await, leader);
        assert_eq!(cluster.status(leader).unwrap(), before, "the paused broker makes no progress");

        cluster.resume(leader);
        cluster.wait_for_offset(2).await;
        let woken = cluster.status(leader).unwrap();
        assert!(woken.role != RaftRole::Leader && woken.term > before.term, "{woken:?}");
        assert_eq!(append(&producer, "c").await, 2);
        assert_eq!(read_values(&client).await, ["a", "b", "c"]);
    });
}

/// The client gets responses only from a leader that is partitioned from its peers.
#[test]
fn append_to_a_partitioned_leader_has_unknown_outcome_and_is_written_at_most_once() {
    run_scenario(3, |cluster| async move {
        let client = cluster.connect().await;
        append(&open_producer(&client).await, "a").await;
        let leader = cluster.leader().await;
        let producer = client.producer("p").request_timeout(SHORT_TIMEOUT).open().await.unwrap();
        cluster.partition(&[leader]);
        for other in cluster.brokers().into_iter().filter(|id| *id != leader) {
            cluster.drop_replies(other, true);
        }
        let outcome = enqueue(&producer, "b").await.await;
        assert!(matches!(outcome, Err(AppendError::Unknown { .. })), "{outcome:?}");
        assert_ne!(cluster.leader().await, leader, "the majority elects a new leader");
        assert_eq!(cluster.status(leader).unwrap().end, Offset(1), "the partitioned leader cannot commit");

        cluster.heal();
        cluster.brokers().into_iter().for_each(|other| cluster.drop_replies(other, false));
        // Resolve the unknown outcome: if the record was not written, its sequence number is still the next one, or
        // the client's abort has reached the new leader.
        let producer = open_producer(&client).await;
        if producer.initial_state().next == Sequence(1) || producer.initial_state().aborted_count == 1 {
            append(&producer, "b").await;
        }
        assert_eq!(append(&producer, "c").await, 2);
        assert_eq!(read_values(&client).await, ["a", "b", "c"]);
    });
}

/// The client can reach all brokers, so a partitioned leader only delays it.
#[test]
fn append_to_a_partitioned_leader_is_written_once_by_its_successor() {
    run_scenario(3, |cluster| async move {
        let client = cluster.connect().await;
        let producer = open_producer(&client).await;
        append(&producer, "a").await;
        let leader = cluster.leader().await;
        cluster.partition(&[leader]);
        assert_eq!(append(&producer, "b").await, 1);
        assert_ne!(cluster.leader().await, leader);
        assert_eq!(cluster.status(leader).unwrap().end, Offset(1), "the old leader receives no entries");
        cluster.heal();
        cluster.wait_for_offset(2).await;
        assert_eq!(read_values(&client).await, ["a", "b"]);
    });
}

#[test]
fn record_whose_response_was_lost_is_written_once() {
    run_scenario(3, |cluster| async move {
        let client = cluster.connect().await;
        let producer = open_producer(&client).await;
        append(&producer, "a").await;
        let leader = cluster.leader().await;
        cluster.drop_replies(leader, true);

        let response = enqueue(&producer, "b").await;
        cluster.wait_for_offset(2).await;
        cluster.kill(leader).await;
        cluster.drop_replies(leader, false);
        let receipt = response.await.unwrap();
        assert_eq!((receipt.first_offset, receipt.duplicate), (Offset(1), true), "sent again, written once");
        assert_eq!(read_values(&client).await, ["a", "b"]);
    });
}

#[test]
fn response_arrives_after_the_broker_is_unmuted() {
    run_scenario(1, |cluster| async move {
        let client = cluster.connect().await;
        let producer = open_producer(&client).await;
        let broker = cluster.leader().await;
        cluster.drop_replies(broker, true);
        let response = enqueue(&producer, "a").await;
        cluster.wait_for_offset(1).await;
        cluster.drop_replies(broker, false);
        assert_eq!(response.await.unwrap().first_offset, Offset(0));
    });
}
