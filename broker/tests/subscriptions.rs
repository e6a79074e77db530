//! Subscriptions to the log, with manually driven brokers: what a delivery contains, and where the next one starts.

use std::time::Duration;

use raft::eraftpb::MessageType;
use sequor_broker::core::{StreamId, Subscription};
use sequor_client::protocol::{
    BrokerId, Offset, RecordFilter, Rejection, Request, RequestId, Response, SubscribeRequest, TrimRequest,
    batch::Record, stored_batch::PREFIX_BYTES,
};
use sequor_sim::simulate;

use crate::manual_cluster::*;

#[test]
fn subscription_resumes_where_it_stopped() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let mut subscription = Subscription::new(Offset(0));
    assert_eq!(cluster.core(1).read_subscription(&mut subscription, 1 << 20), Ok(None));

    for first in 0..3 {
        cluster.call(append_request(producer, first, "x"));
    }

    let first = cluster.core(1).read_subscription(&mut subscription, 1).unwrap().expect("there are records");
    assert_eq!((first.batches().count(), first.next, first.end), (1, Offset(1), Offset(3)));
    let stored = first.batches().next().unwrap().unwrap();
    assert_eq!(stored.batch, batch(producer, 0, "x"), "the producer's bytes are unchanged");
    assert_eq!(first.names, [(producer, "a".to_owned())]);

    let rest =
        cluster.core(1).read_subscription(&mut subscription, 1 << 20).unwrap().expect("there are more");
    assert_eq!((rest.batches().count(), rest.next), (2, Offset(3)));
    assert!(rest.names.is_empty(), "a producer name is sent only once");
    let rejected = cluster.core(2).read_subscription(&mut Subscription::new(Offset(0)), 1 << 20);
    assert_eq!(rejected, Err(Rejection::NotLeader { leader: Some(BrokerId(1)) }));
}

/// One entry holds ten batches, with a producer opened between the sixth and the seventh.
#[test]
fn adjacent_batches_of_an_entry_are_delivered_as_one_chunk() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let before = cluster.core(1).status().last_index;
    for first in 0..6 {
        cluster.send(append_request(producer, first, "x"));
    }

    cluster.send(open_request("b"));
    for first in 6..10 {
        cluster.send(append_request(producer, first, "x"));
    }
    cluster.run_until_idle();
    assert_eq!(cluster.core(1).status().last_index, before + 1);

    let bytes = PREFIX_BYTES + batch(producer, 0, "x").len();
    let mut chunk_sizes = |from, bytes_max| {
        let delivery = cluster.core(1).read_subscription(&mut Subscription::new(Offset(from)), bytes_max);
        let delivery = delivery.unwrap().expect("there are records");
        let offsets: Vec<_> = delivery.batches().map(|stored| stored.unwrap().position.offset.0).collect();
        assert_eq!(offsets, (from..delivery.next.0).collect::<Vec<_>>());
        delivery.chunks.iter().map(|chunk| chunk.len() / bytes).collect::<Vec<_>>()
    };
    assert_eq!(chunk_sizes(0, 1 << 20), [6, 4]);
    assert_eq!(chunk_sizes(4, 1 << 20), [2, 4], "batches before the requested offset are left out");
    assert_eq!(chunk_sizes(4, 3 * bytes), [2, 1], "batches beyond the size limit are left out");
    assert_eq!(chunk_sizes(8, 1), [1], "one batch is always delivered");

    for (at_once, expected) in [(3, &[3, 3, 3, 1][..]), (4, &[4, 2, 2, 2]), (5, &[5, 1, 4]), (10, &[6, 4])] {
        let mut subscription = Subscription::new(Offset(0));
        let mut next = 0;
        let mut chunks = Vec::new();
        while let Some(delivery) =
            cluster.core(1).read_subscription(&mut subscription, at_once * bytes).unwrap()
        {
            for stored in delivery.batches() {
                assert_eq!(stored.unwrap().position.offset, Offset(next), "each once, in order");
                next += 1;
            }
            chunks.extend(delivery.chunks.iter().map(|chunk| chunk.len() / bytes));
        }
        assert_eq!((next, &chunks[..]), (10, expected), "{at_once} at once");
    }
}

#[test]
fn filter_skips_records_and_the_delivery_reports_the_next_offset() {
    let mut cluster = ManualCluster::with_leader();
    let wanted = cluster.open_producer("a");
    let other = cluster.open_producer("b");
    for (producer, first) in [(other, 0), (wanted, 0), (wanted, 1), (other, 1), (wanted, 2), (other, 2)] {
        cluster.call(append_request(producer, first, "x"));
    }

    let filter = RecordFilter { producer: Some("a".into()), ..RecordFilter::default() };
    let mut subscription = Subscription::with_filter(Offset(0), filter.clone());
    let delivery =
        cluster.core(1).read_subscription(&mut subscription, 1 << 20).unwrap().expect("there are records");
    let offsets: Vec<_> = delivery.batches().map(|stored| stored.unwrap().position.offset.0).collect();
    assert_eq!((offsets, delivery.next, delivery.chunks.len()), (vec![1, 2, 4], Offset(6), 3));

    cluster.call(append_request(other, 3, "x"));
    let none =
        cluster.core(1).read_subscription(&mut subscription, 1 << 20).unwrap().expect("the log has grown");
    assert_eq!((none.batches().count(), none.next), (0, Offset(7)));
    assert_eq!(cluster.core(1).read_subscription(&mut subscription, 1 << 20), Ok(None));
    let subscribed = cluster.call(Request::Subscribe(SubscribeRequest::filtered(Offset(0), filter)));
    assert!(matches!(subscribed, Response::Subscribe(_)), "{subscribed:?}");
    assert_eq!(poll_deliveries(&mut cluster).len(), 1);
}

#[test]
fn subscription_beyond_the_end_is_rejected_with_the_end_offset() {
    let mut cluster = ManualCluster::with_leader();
    let beyond = SubscribeRequest::all(Offset(4));
    let rejection =
        Rejection::OffsetOutOfRange { requested: Offset(4), first: Offset(0), end: Offset(0), topic: None };
    assert_eq!(cluster.call(Request::Subscribe(beyond)), Response::Rejected(rejection));
}

/// Subscribes from the start of the log.
fn subscribe(cluster: &mut ManualCluster) -> RequestId {
    let subscribed = cluster.call(Request::Subscribe(SubscribeRequest::all(Offset(0))));
    assert!(matches!(subscribed, Response::Subscribe(_)), "{subscribed:?}");
    RequestId(cluster.next_request_id)
}

/// Takes all pending deliveries of broker 1, one batch each. Returns the subscription and the next offset of each.
fn poll_deliveries(cluster: &mut ManualCluster) -> Vec<(RequestId, u64)> {
    let deliveries = std::iter::from_fn(|| cluster.core(1).poll_subscriber_delivery(1));
    let seen = deliveries.map(|reply| match reply.response {
        Response::Delivery(delivery) => (reply.caller.id, delivery.next.0),
        other => panic!("no delivery: {other:?}"),
    });
    seen.collect()
}

#[test]
fn subscriptions_are_served_round_robin_with_backpressure() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("a");
    let eager = subscribe(&mut cluster);
    let slow = subscribe(&mut cluster);
    assert_eq!(poll_deliveries(&mut cluster), [], "the log is empty");

    for first in 0..4 {
        cluster.call(append_request(producer, first, "x"));
    }

    let consume = |cluster: &mut ManualCluster, id| cluster.core(1).handle_delivery_consumed(StreamId(1), id);
    consume(&mut cluster, eager);
    consume(&mut cluster, slow);
    assert_eq!(
        poll_deliveries(&mut cluster),
        [(eager, 1), (slow, 1), (eager, 2), (slow, 2)],
        "two deliveries per subscription are in flight"
    );

    consume(&mut cluster, eager);
    assert_eq!(poll_deliveries(&mut cluster), [(eager, 3)], "one delivery was consumed");
    cluster.core(1).handle_unsubscribed(StreamId(1), eager);
    consume(&mut cluster, eager);
    assert_eq!(poll_deliveries(&mut cluster), [], "the reader has unsubscribed");

    consume(&mut cluster, slow);
    cluster.core(1).handle_stream_closed(StreamId(1));
    assert_eq!(poll_deliveries(&mut cluster), [], "the stream is closed");
}

#[test]
fn subscribers_of_a_deposed_leader_are_redirected() {
    let mut cluster = ManualCluster::with_leader();
    let reader = subscribe(&mut cluster);
    let now = cluster.now;
    cluster.core(1).handle_peer_message(now, BrokerId(2), forged_message(MessageType::MsgHeartbeat, 2, 1, 9));
    cluster.run_iteration(1);
    let reply = cluster.core(1).poll_subscriber_delivery(1).expect("the subscriber must be redirected");
    let rejection = Rejection::NotLeader { leader: Some(BrokerId(2)) };
    assert_eq!((reply.caller.id, reply.response), (reader, Response::Rejected(rejection)));
    assert_eq!(cluster.core(1).poll_subscriber_delivery(1), None, "the redirect is sent once");
}

fn producer_filter(name: &str) -> RecordFilter {
    RecordFilter { producer: Some(name.into()), ..RecordFilter::default() }
}

/// Starts a subscription whose reader has consumed the initial response.
fn start_subscription(cluster: &mut ManualCluster, request: SubscribeRequest) -> RequestId {
    let subscribed = cluster.call(request.into());
    assert!(matches!(subscribed, Response::Subscribe(_)), "{subscribed:?}");
    let id = RequestId(cluster.next_request_id);
    cluster.core(1).handle_delivery_consumed(StreamId(1), id);
    id
}

/// Like `poll_deliveries`, for readers that consume their deliveries.
fn consume_deliveries(cluster: &mut ManualCluster) -> Vec<(RequestId, u64)> {
    let deliveries = poll_deliveries(cluster);
    deliveries.iter().for_each(|(id, _)| cluster.core(1).handle_delivery_consumed(StreamId(1), *id));
    deliveries
}

#[test]
fn append_wakes_only_the_readers_whose_filters_match_and_the_others_get_one_delivery_per_second() {
    let mut cluster = ManualCluster::with_leader();
    let busy = cluster.open_producer("busy");
    let rare = cluster.open_producer("rare");
    for number in 0..1000 {
        let filter = match number % 2 {
            0 => producer_filter(&format!("idle/{number}")),
            _ => RecordFilter { keys: Some(format!("idle/{number}").into()), ..RecordFilter::default() },
        };
        start_subscription(&mut cluster, SubscribeRequest::filtered(Offset(0), filter));
    }

    let reader =
        start_subscription(&mut cluster, SubscribeRequest::filtered(Offset(0), producer_filter("rare")));
    assert_eq!(consume_deliveries(&mut cluster), []);

    for first in 0..20 {
        cluster.call(append_request(busy, first, "x"));
        assert_eq!(consume_deliveries(&mut cluster), []);
    }

    cluster.send(append_request(busy, 20, "x"));
    cluster.send(append_request(rare, 0, "x"));
    cluster.run_until_idle();
    let Response::Delivery(delivery) = cluster.core(1).poll_subscriber_delivery(1 << 20).unwrap().response
    else {
        panic!()
    };
    assert_eq!(
        delivery.batches().map(|stored| stored.unwrap().position.offset).collect::<Vec<_>>(),
        [Offset(21)]
    );

    cluster.advance_ticks(1_000_000 / TICK_US);
    let progress = consume_deliveries(&mut cluster);
    assert_eq!(progress.len(), 1000);
    assert!(progress.iter().all(|(id, next)| *id != reader && *next == 22), "{progress:?}");
    cluster.advance_ticks(1_000_000 / TICK_US);
    assert_eq!(consume_deliveries(&mut cluster), [], "the log has not grown");
}

#[test]
fn reader_that_has_caught_up_in_a_busy_log_is_idle() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("busy");
    cluster.call(append_request(producer, 0, "x"));
    start_subscription(&mut cluster, SubscribeRequest::filtered(Offset(0), producer_filter("idle")));
    assert!(cluster.core(1).poll_subscriber_delivery(1).is_some());
    cluster.call(append_request(producer, 1, "x"));
    assert_eq!(consume_deliveries(&mut cluster), []);
}

#[test]
fn idle_reader_learns_of_its_awaited_offset_and_of_a_trim_at_once() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("busy");
    let request = SubscribeRequest::filtered(Offset(0), producer_filter("idle"));
    let reader =
        start_subscription(&mut cluster, SubscribeRequest { progress_at: Some(Offset(2)), ..request });
    assert_eq!(consume_deliveries(&mut cluster), []);

    for (first, expected) in [(0, None), (1, Some((reader, 2))), (2, None), (3, None)] {
        cluster.call(append_request(producer, first, "x"));
        assert_eq!(consume_deliveries(&mut cluster), Vec::from_iter(expected));
    }

    for (before, expected) in [(2, None), (3, Some((reader, 4)))] {
        cluster.call(TrimRequest { before: Offset(before), reclaim_now: false }.into());
        assert_eq!(consume_deliveries(&mut cluster), Vec::from_iter(expected));
    }
}

#[test]
fn next_before_does_not_wait_for_the_periodic_progress_notification() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = client.producer("busy").open().await.unwrap();
        let mut tail = client.tail_filtered(Offset(0), producer_filter("idle")).await.unwrap();
        let started = cluster.elapsed();

        for end in [2, 4, 6, 8] {
            // The first offset is in the log before the call, and the second one only afterwards.
            producer.append(Record::new("x")).await.unwrap();
            assert!(tail.next_before(Offset(end - 1)).await.unwrap().is_none());
            let (next, appended) =
                tokio::join!(tail.next_before(Offset(end)), producer.append(Record::new("x")));
            assert!(next.unwrap().is_none() && appended.is_ok());
        }
        assert!(cluster.elapsed() - started < Duration::from_secs(1), "in simulated time");
    });
}
