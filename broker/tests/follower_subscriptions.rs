//! Subscriptions and watches on followers: what a follower delivers, when it stops, and where its readers go.

use std::time::Duration;

use futures_util::future::try_join_all;
use raft::eraftpb::MessageType;
use sequor_broker::core::{RequestOrigin, StreamId};
use sequor_client::{
    Client, KeyRange, Record, WatchEvent, WatchQuery,
    protocol::{
        BrokerId, Offset, ReadConsistency, RecordFilter, Rejection, RequestId, RequestMetadata, Response,
        SubscribeRequest,
    },
};
use sequor_sim::{SimulatedCluster, simulate};
use tokio::time::{sleep, timeout};

use crate::manual_cluster::*;

const READER: StreamId = StreamId(7);

/// Subscribes at broker 2, and returns its response.
fn subscribe(cluster: &mut ManualCluster, from: u64, reads: ReadConsistency) -> Response {
    let caller = RequestOrigin { stream: READER, id: RequestId(1), ..RequestOrigin::default() };
    let now = cluster.now;
    let context = RequestMetadata { timeout_ms: 1000, reads, ..RequestMetadata::default() };
    cluster.core(2).handle_request(now, caller, &context, SubscribeRequest::all(Offset(from)).into());
    cluster.run_until_idle();
    let response = cluster.core(2).poll_response().expect("an idle cluster has responded").response;
    cluster.core(2).handle_delivery_consumed(READER, RequestId(1));
    response
}

/// Consumes the next delivery of broker 2. Returns its next offset, or the rejection that ends the subscription.
fn next_delivery(cluster: &mut ManualCluster) -> Option<Result<u64, Rejection>> {
    let response = cluster.core(2).poll_subscriber_delivery(1 << 20)?.response;
    cluster.core(2).handle_delivery_consumed(READER, RequestId(1));
    match response {
        Response::Delivery(delivery) => Some(Ok(delivery.next.0)),
        Response::Rejected(rejection) => Some(Err(rejection)),
        other => panic!("no delivery: {other:?}"),
    }
}

fn not_leader(leader: Option<u64>) -> Rejection {
    Rejection::NotLeader { leader: leader.map(BrokerId) }
}

#[test]
fn subscription_on_a_follower_starts_after_every_acknowledged_write() {
    for reads in [ReadConsistency::Any, ReadConsistency::Stale] {
        let mut cluster = ManualCluster::with_leader();
        let producer = cluster.open_producer("a");
        cluster.call(append_request(producer, 0, "x"));
        assert_eq!(cluster.core(2).end_offset(), Offset(0), "the follower has not learned of the commit");
        let rejected = subscribe(&mut cluster, 1, ReadConsistency::Leader);
        assert_eq!(rejected, Response::Rejected(not_leader(Some(1))));
        let response = subscribe(&mut cluster, 1, reads);
        assert!(matches!(response, Response::Subscribe(log) if log.end == Offset(1)), "{response:?}");
    }
}

#[test]
fn only_a_follower_with_readers_gets_a_commit_notice_and_it_delivers_nothing_before() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    subscribe(&mut cluster, 0, ReadConsistency::Any);

    let write = |cluster: &mut ManualCluster, first| {
        cluster.send(append_request(producer, first, "x"));
        cluster.run_iteration(1);
        for id in [1, 2, 3] {
            cluster.deliver_to(id);
            cluster.run_write_task(id);
        }
        assert_eq!(next_delivery(cluster), None, "the record is durable, but not committed");
        cluster.deliver_to(1);
        cluster.messages.iter().map(|(_, to, message)| (*to, message.raft.get_msg_type())).collect::<Vec<_>>()
    };
    assert_eq!(write(&mut cluster, 0), [(2, MessageType::MsgReadIndexResp)]);

    cluster.deliver_to(2);
    assert_eq!(next_delivery(&mut cluster), Some(Ok(1)));
    assert!(cluster.messages.is_empty(), "a notice gets no response");

    cluster.core(2).handle_stream_closed(READER);
    cluster.advance_ticks(1_000_000 / TICK_US);
    assert_eq!(write(&mut cluster, 1), []);
}

#[test]
fn follower_without_a_leader_ends_its_subscriptions_and_is_announced_once() {
    let mut cluster = ManualCluster::with_leader();
    subscribe(&mut cluster, 0, ReadConsistency::Any);
    cluster.advance_ticks(1_000_000 / TICK_US);
    assert_eq!((next_delivery(&mut cluster), cluster.core(1).poll_unreachable_follower()), (None, None));
    cluster.partitioned_broker = Some(2);
    cluster.advance_ticks(600_000 / TICK_US);
    assert_eq!(next_delivery(&mut cluster), Some(Err(not_leader(None))));
    assert_eq!(cluster.core(1).poll_unreachable_follower(), Some(BrokerId(2)));
    assert_eq!(cluster.core(1).poll_unreachable_follower(), None);
}

#[test]
fn follower_that_falls_behind_serves_no_subscription_until_it_has_caught_up() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    subscribe(&mut cluster, 0, ReadConsistency::Any);
    cluster.send(append_request(producer, 0, "x"));
    cluster.run_iteration(1);
    cluster.deliver_to(2);
    let stalled_write = cluster.write_tasks[1].take();
    cluster.advance_ticks(600_000 / TICK_US);
    assert_eq!(next_delivery(&mut cluster), Some(Err(not_leader(Some(1)))));
    assert_eq!(subscribe(&mut cluster, 0, ReadConsistency::Any), Response::Rejected(not_leader(Some(1))));

    cluster.write_tasks[1] = stalled_write;
    cluster.advance_ticks(10);
    assert!(matches!(subscribe(&mut cluster, 0, ReadConsistency::Any), Response::Subscribe(_)));
    assert_eq!(next_delivery(&mut cluster), Some(Ok(1)));
}

async fn read_count_of(observer: &Client, id: BrokerId) -> u64 {
    observer.cluster().status(id, Duration::from_secs(1)).await.unwrap().activity.reads
}

/// Returns the number of reads that each broker has received, the leader's first.
async fn read_counts(cluster: &SimulatedCluster, observer: &Client) -> Vec<(BrokerId, u64)> {
    let leader = cluster.leader().await.unwrap();
    let mut all = Vec::new();
    for id in cluster.brokers() {
        all.push((id, read_count_of(observer, id).await));
    }
    all.sort_by_key(|(id, _)| *id != leader);
    all
}

#[test]
fn tails_of_new_clients_start_on_both_followers_and_not_on_the_leader() {
    simulate(1, 3, async |cluster| {
        let writer = cluster.client().await.unwrap();
        writer.producer("a").open().await.unwrap().append(Record::new("x")).await.unwrap();
        let before = read_counts(&cluster, &writer).await;
        for _ in 0..12 {
            let reader = cluster.client().await.unwrap();
            reader.tail(Offset(0)).await.unwrap().recv().await.unwrap();
        }
        let after = read_counts(&cluster, &writer).await;
        let served: Vec<_> = after.iter().zip(before).map(|(after, before)| after.1 - before.1).collect();
        assert!(served[0] == 0 && served[1] > 0 && served[2] > 0, "{served:?}");
    });
}

const FAULTS: [fn(&SimulatedCluster, BrokerId); 4] = [
    |cluster, id| cluster.cut_power(id).unwrap(),
    |cluster, id| cluster.pause(id).unwrap(),
    |cluster, id| cluster.partition(&[id]).unwrap(),
    |cluster, id| cluster.hang_disk(id, Duration::from_secs(3)).unwrap(),
];

fn end_fault(cluster: &SimulatedCluster, id: BrokerId) {
    cluster.heal();
    let _not_paused = cluster.resume(id);
    let _not_stopped = cluster.restart(id);
}

#[test]
fn readers_leave_each_failed_follower_within_two_seconds_and_end_up_on_the_leader() {
    for (seed, fault) in (1..).zip(FAULTS) {
        simulate(seed, 3, async move |cluster| {
            let writer = cluster.client().await.unwrap();
            let reader = cluster.client().await.unwrap();
            let producer = writer.producer("a").open().await.unwrap();
            let mut tail = reader.tail(Offset(0)).await.unwrap();
            let mut watcher = reader.kv().watch(WatchQuery::new(KeyRange::one("key"))).await.unwrap();
            let mut avoided = None;
            for offset in 0..2 {
                // Simulated time passes, in which the readers settle and the previous fault ends.
                sleep(Duration::from_secs(5)).await;
                let mut followers = read_counts(&cluster, &writer).await;
                let (leader, leader_reads) = followers.remove(0);

                // The reader avoids the first follower after its fault, so the second fault leaves only the leader.
                followers.retain(|(id, _)| Some(*id) != avoided);
                let (serving, _) = followers.into_iter().max_by_key(|(_, reads)| *reads).unwrap();
                let started = cluster.elapsed();
                avoided = Some(serving);
                fault(&cluster, serving);
                producer.append(Record::new("x")).await.unwrap();
                writer.kv().put("key", "value").await.unwrap();
                assert_eq!(tail.recv().await.unwrap().offset, Offset(offset));

                while !matches!(watcher.recv().await.unwrap(), WatchEvent::Changed(_)) {}
                let delay = cluster.elapsed() - started;
                assert!(delay < Duration::from_secs(2), "fault {seed}, round {offset}: {delay:?}");
                // A follower with a stalled disk may deliver to one reader before it ends both subscriptions.
                // The rest of the two seconds passes in simulated time.
                sleep(Duration::from_secs(2).saturating_sub(delay)).await;
                let moved = read_count_of(&writer, leader).await - leader_reads;
                assert_eq!(moved, 2 * offset, "fault {seed}: the readers that have moved to the leader");
                end_fault(&cluster, serving);
            }
        });
    }
}

#[test]
fn filtered_tails_get_exactly_their_records_while_brokers_fail() {
    const RECORDS: usize = 120;
    const RECORDS_PER_FAULT: usize = 10;
    const PRODUCERS: [&str; 3] = ["a", "a/1", "b"];
    const KEYS: [&str; 5] = ["x", "x/1", "y", "y", "z"];
    type Matches = fn(&str, &str) -> bool;

    let filters: [(Option<&str>, Option<&str>, Matches); 4] = [
        (Some("a"), None, |producer, _| producer == "a"),
        (None, Some("x"), |_, key| key.starts_with('x')),
        (Some("a*"), Some("z"), |producer, key| producer != "b" && key == "z"),
        (Some("c"), None, |_, _| false),
    ];

    for seed in 0..12 {
        simulate(seed as u64, 3, async move |cluster| {
            let mut readers = Vec::new();
            for (producer, keys, _) in filters {
                let producer = producer.map(Into::into);
                let keys = keys.map(Into::into);
                let filter = RecordFilter { producer, keys, ..RecordFilter::default() };
                let client = cluster.client().await.unwrap();
                readers.push(tokio::spawn(async move {
                    let mut tail = client.tail_filtered(Offset(0), filter).await.unwrap();
                    let mut offsets = Vec::new();
                    while let Some(record) = tail.next_before(Offset(RECORDS as u64)).await.unwrap() {
                        offsets.push(record.offset.0 as usize);
                    }
                    offsets
                }));
            }

            let writer = cluster.client().await.unwrap();
            let producers = try_join_all(PRODUCERS.map(|name| writer.producer(name).open())).await.unwrap();
            for round in 0..RECORDS / RECORDS_PER_FAULT {
                let broker = cluster.brokers()[(seed + round) % 3];
                for offset in round * RECORDS_PER_FAULT..(round + 1) * RECORDS_PER_FAULT {
                    if offset % RECORDS_PER_FAULT == RECORDS_PER_FAULT / 2 {
                        FAULTS[round % FAULTS.len()](&cluster, broker);
                    }
                    let record = Record::new("value").with_key(KEYS[offset % KEYS.len()]);
                    producers[offset % PRODUCERS.len()].append(record).await.unwrap();
                    // Simulated time passes, in which the readers become idle or move to another broker.
                    sleep(Duration::from_millis(300)).await;
                }
                end_fault(&cluster, broker);
            }

            for (reader, (_, _, matches)) in readers.into_iter().zip(filters) {
                let is_expected =
                    |at: &usize| matches(PRODUCERS[at % PRODUCERS.len()], KEYS[at % KEYS.len()]);
                assert_eq!(reader.await.unwrap(), Vec::from_iter((0..RECORDS).filter(is_expected)));
            }
        });
    }
}

#[test]
fn lock_passes_on_at_once_although_the_clients_hear_no_follower() {
    simulate(1, 3, async |cluster| {
        let holder = cluster.client().await.unwrap();
        let waiter = cluster.client().await.unwrap();
        let _tail_on_a_follower = waiter.tail(Offset(0)).await.unwrap();
        let lock = holder.lock("name").acquire().await.unwrap();
        let waiting = tokio::spawn(waiter.lock("name").acquire());

        // Simulated time passes, in which the waiter joins the queue.
        sleep(Duration::from_secs(5)).await;
        let leader = cluster.leader().await.unwrap();
        for follower in cluster.brokers().into_iter().filter(|id| *id != leader) {
            cluster.drop_replies(follower, true).unwrap();
        }
        lock.release().await.unwrap();
        timeout(Duration::from_millis(100), waiting).await.unwrap().unwrap().unwrap();
    });
}
