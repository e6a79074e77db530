//! What happens to a cluster, told once and tried twice: with threads, sockets and files, and in virtual time under
//! several seeds.

use std::{collections::BTreeMap, time::Duration};

use sequor_broker::testing::{Cluster, ClusterError, SimulatedCluster, simulate};
use sequor_client::{
    AppendError, Client,
    protocol::{BrokerId, Offset, Role, Sequence, Status},
};

use crate::{
    one_cluster::in_time,
    records::{append, hand_over, numbered, open, read},
};

/// For an answer that is not to come: long enough that it would have come.
const SHORT_DEADLINE: Duration = Duration::from_secs(2);
/// Seeds in virtual time. Count.
const SEEDS: u64 = 4;

/// A cluster in one of the two worlds.
enum World {
    Threads(Box<Cluster>),
    Virtual(SimulatedCluster),
}

/// Does the same in both worlds.
macro_rules! in_both {
    ($world:expr, $cluster:ident => $threads:expr, $virtual:expr) => {
        match $world {
            World::Threads($cluster) => $threads,
            World::Virtual($cluster) => $virtual,
        }
    };
}

impl World {
    async fn connect(&self) -> Client {
        let config = in_both!(self, it => it.client_config(), it.client_config());
        Client::connect(&config).await.unwrap()
    }

    fn brokers(&self) -> Vec<BrokerId> {
        in_both!(self, it => it.brokers(), it.brokers())
    }

    fn status(&self, id: BrokerId) -> Option<Status> {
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

    fn partition(&self, island: &[BrokerId]) {
        in_both!(self, it => it.partition(island), it.partition(island)).unwrap();
    }

    fn heal(&self) {
        in_both!(self, it => it.heal(), it.heal());
    }

    fn drop_replies(&self, id: BrokerId, lost: bool) {
        in_both!(self, it => it.drop_replies(id, lost), it.drop_replies(id, lost)).unwrap();
    }

    /// Waits until all brokers have the log up to `end`.
    async fn reach(&self, end: u64) {
        let brokers = self.brokers().len();
        let have_it = |statuses: &BTreeMap<BrokerId, Status>| {
            statuses.values().filter(|status| status.end >= Offset(end)).count() == brokers
        };
        let reached: Result<(), ClusterError> = in_both!(self, it => it.wait_until("the log", have_it).await, it.wait_until("the log", have_it).await);
        reached.unwrap();
    }
}

/// Tries a story with this many brokers in both worlds.
fn tell<F: Future<Output = ()> + 'static>(brokers: u64, story: impl Fn(World) -> F) {
    in_time(async { story(World::Threads(Cluster::start(brokers).await.unwrap().into())).await });
    for seed in 0..SEEDS {
        simulate(seed, brokers, |cluster| story(World::Virtual(cluster)));
    }
}

/// A leader that is told to stop hangs up, and one that dies falls silent. The one that has come back is needed for the
/// next majority.
#[test]
fn batches_in_flight_and_a_tail_go_on_through_the_stop_and_the_death_of_leaders() {
    tell(3, |cluster| async move {
        let client = cluster.connect().await;
        let producer = client.producer("p").in_flight(4).batch_records(10).open().await.unwrap();
        let mut tail = client.tail(Offset(0)).await.unwrap();
        let values = numbered(900);
        for (values, dies) in values.chunks(300).zip([false, true, false]) {
            let leader = cluster.leader().await;
            let mut sent = Vec::new();
            for value in values {
                sent.push(hand_over(&producer, value).await);
            }
            sent.remove(0).await.unwrap();
            if dies {
                cluster.kill(leader).await;
            } else {
                cluster.terminate(leader).await;
            }
            assert_eq!(cluster.status(leader), None);
            producer.flush().await.unwrap();
            assert_ne!(cluster.leader().await, leader);
            cluster.restart(leader).await;
        }
        cluster.reach(900).await;
        for (value, number) in values.iter().zip(0..) {
            let next = tail.next().await.unwrap();
            assert_eq!((next.offset.0, next.sequence.0, next.text()), (number, number, Some(&**value)));
        }
        assert_eq!(client.end().await.unwrap().end, Offset(900));
    });
}

#[test]
fn what_was_acknowledged_survives_the_death_of_all() {
    tell(3, |cluster| async move {
        let client = cluster.connect().await;
        append(&open(&client).await, "a").await;
        for id in cluster.brokers() {
            cluster.kill(id).await;
        }
        for id in cluster.brokers() {
            cluster.restart(id).await;
        }
        assert_eq!(read(&client).await, ["a"]);
    });
}

#[test]
fn a_paused_leader_is_replaced_and_knows_it_when_it_wakes_up() {
    tell(3, |cluster| async move {
        let client = cluster.connect().await;
        let producer = open(&client).await;
        append(&producer, "a").await;
        let leader = cluster.leader().await;
        cluster.pause(leader).await;
        let before = cluster.status(leader).unwrap();
        assert_eq!(append(&producer, "b").await, 1);
        assert_ne!(cluster.leader().await, leader);
        assert_eq!(cluster.status(leader).unwrap(), before, "it stands still");
        cluster.resume(leader);
        cluster.reach(2).await;
        let woken = cluster.status(leader).unwrap();
        assert!(woken.role != Role::Leader && woken.term > before.term, "{woken:?}");
        assert_eq!(append(&producer, "c").await, 2);
        assert_eq!(read(&client).await, ["a", "b", "c"]);
    });
}

/// The client hears nobody but a leader that nobody else hears.
#[test]
fn what_is_appended_on_an_island_is_unknown_and_written_at_most_once() {
    tell(3, |cluster| async move {
        let client = cluster.connect().await;
        append(&open(&client).await, "a").await;
        let leader = cluster.leader().await;
        let producer = client.producer("p").deadline(SHORT_DEADLINE).open().await.unwrap();
        cluster.partition(&[leader]);
        for other in cluster.brokers().into_iter().filter(|id| *id != leader) {
            cluster.drop_replies(other, true);
        }
        let outcome = hand_over(&producer, "b").await.await;
        assert!(matches!(outcome, Err(AppendError::Unknown { .. })), "{outcome:?}");
        assert_ne!(cluster.leader().await, leader, "the others go on");
        assert_eq!(cluster.status(leader).unwrap().end, Offset(1), "it cannot be confirmed on the island");

        cluster.heal();
        cluster.brokers().into_iter().for_each(|other| cluster.drop_replies(other, false));
        // What is unknown is asked, not guessed: the number that comes next is the record's own, if it is not there.
        let producer = open(&client).await;
        if producer.opened().next == Sequence(1) {
            append(&producer, "b").await;
        }
        assert_eq!(append(&producer, "c").await, 2);
        assert_eq!(read(&client).await, ["a", "b", "c"]);
    });
}

/// The client hears everybody: to it, a leader that is cut off is a pause.
#[test]
fn an_append_to_a_leader_that_is_cut_off_is_written_once_by_the_next() {
    tell(3, |cluster| async move {
        let client = cluster.connect().await;
        let producer = open(&client).await;
        append(&producer, "a").await;
        let leader = cluster.leader().await;
        cluster.partition(&[leader]);
        assert_eq!(append(&producer, "b").await, 1);
        assert_ne!(cluster.leader().await, leader);
        assert_eq!(cluster.status(leader).unwrap().end, Offset(1), "it hears of nothing");
        cluster.heal();
        cluster.reach(2).await;
        assert_eq!(read(&client).await, ["a", "b"]);
    });
}

#[test]
fn a_record_whose_answer_was_lost_is_there_once() {
    tell(3, |cluster| async move {
        let client = cluster.connect().await;
        let producer = open(&client).await;
        append(&producer, "a").await;
        let leader = cluster.leader().await;
        cluster.drop_replies(leader, true);
        let answer = hand_over(&producer, "b").await;
        cluster.reach(2).await;
        cluster.kill(leader).await;
        cluster.drop_replies(leader, false);
        let receipt = answer.await.unwrap();
        assert_eq!((receipt.first_offset, receipt.duplicate), (Offset(1), true), "sent again, written once");
        assert_eq!(read(&client).await, ["a", "b"]);
    });
}

#[test]
fn a_muted_broker_is_heard_again() {
    tell(1, |cluster| async move {
        let client = cluster.connect().await;
        let producer = open(&client).await;
        let only = cluster.leader().await;
        cluster.drop_replies(only, true);
        let answer = hand_over(&producer, "a").await;
        cluster.reach(1).await;
        cluster.drop_replies(only, false);
        assert_eq!(answer.await.unwrap().first_offset, Offset(0));
    });
}
