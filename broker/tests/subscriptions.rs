//! Readers of the log, step by step: what a delivery holds, and where the next one goes on.

use raft::eraftpb::MessageType;
use sequor_broker::core::{StreamId, Subscription};
use sequor_client::protocol::placed::PLACE_BYTES;
use sequor_client::protocol::{BrokerId, Filter, Offset, Refusal, Request, RequestId, Response, Subscribe};

use crate::trio::*;

#[test]
fn a_subscription_reads_on_where_it_stopped() {
    let mut trio = Trio::with_leader();
    let producer = trio.open("a");
    let mut subscription = Subscription::new(Offset(0));
    assert_eq!(trio.core(1).deliver(&mut subscription, 1 << 20), Ok(None));
    for first in 0..3 {
        trio.call(append(producer, first, "x"));
    }
    let first = trio.core(1).deliver(&mut subscription, 1).unwrap().expect("there are records");
    assert_eq!((first.placed().count(), first.next, first.end), (1, Offset(1), Offset(3)));
    let placed = first.placed().next().unwrap().unwrap();
    assert_eq!(placed.batch, batch(producer, 0, "x"), "in the bytes of its producer");
    assert_eq!(first.names, [(producer, "a".to_owned())]);
    let rest = trio.core(1).deliver(&mut subscription, 1 << 20).unwrap().expect("there are more");
    assert_eq!((rest.placed().count(), rest.next), (2, Offset(3)));
    assert!(rest.names.is_empty(), "it knows the name");
    let refused = trio.core(2).deliver(&mut Subscription::new(Offset(0)), 1 << 20);
    assert_eq!(refused, Err(Refusal::NotLeader { leader: Some(BrokerId(1)) }));
}

/// Ten batches in one entry, and a name that is opened between the sixth and the seventh.
#[test]
fn what_lies_side_by_side_in_an_entry_is_delivered_in_one_stretch() {
    let mut trio = Trio::with_leader();
    let producer = trio.open("a");
    let before = trio.core(1).status().last_index;
    for first in 0..6 {
        trio.ask(append(producer, first, "x"));
    }
    trio.ask(open("b"));
    for first in 6..10 {
        trio.ask(append(producer, first, "x"));
    }
    trio.settle();
    assert_eq!(trio.core(1).status().last_index, before + 1);
    let bytes = PLACE_BYTES + batch(producer, 0, "x").len();
    let mut shapes = |from, bytes_max| {
        let delivery = trio.core(1).deliver(&mut Subscription::new(Offset(from)), bytes_max);
        let delivery = delivery.unwrap().expect("there are records");
        let offsets: Vec<_> = delivery.placed().map(|placed| placed.unwrap().offset.0).collect();
        assert_eq!(offsets, (from..delivery.next.0).collect::<Vec<_>>());
        delivery.chunks.iter().map(|stretch| stretch.len() / bytes).collect::<Vec<_>>()
    };
    assert_eq!(shapes(0, 1 << 20), [6, 4]);
    assert_eq!(shapes(4, 1 << 20), [2, 4], "what is behind the reader is left out");
    assert_eq!(shapes(4, 3 * bytes), [2, 1], "and so is what does not fit");
    assert_eq!(shapes(8, 1), [1], "but for one batch, which always does");
    for (at_once, expected) in [(3, &[3, 3, 3, 1][..]), (4, &[4, 2, 2, 2]), (5, &[5, 1, 4]), (10, &[6, 4])] {
        let (mut subscription, mut next, mut chunks) = (Subscription::new(Offset(0)), 0, Vec::new());
        while let Some(delivery) = trio.core(1).deliver(&mut subscription, at_once * bytes).unwrap() {
            for placed in delivery.placed() {
                assert_eq!(placed.unwrap().offset, Offset(next), "each once, in order");
                next += 1;
            }
            chunks.extend(delivery.chunks.iter().map(|stretch| stretch.len() / bytes));
        }
        assert_eq!((next, &chunks[..]), (10, expected), "{at_once} at once");
    }
}

#[test]
fn what_a_reader_does_not_want_is_left_out_and_it_learns_how_far_that_goes() {
    let mut trio = Trio::with_leader();
    let (wanted, other) = (trio.open("a"), trio.open("b"));
    for (producer, first) in [(other, 0), (wanted, 0), (wanted, 1), (other, 1), (wanted, 2), (other, 2)] {
        trio.call(append(producer, first, "x"));
    }
    let filter = Filter { producer: Some("a".into()), ..Filter::default() };
    let mut subscription = Subscription::filtered(Offset(0), filter.clone());
    let delivery = trio.core(1).deliver(&mut subscription, 1 << 20).unwrap().expect("there are records");
    let offsets: Vec<_> = delivery.placed().map(|placed| placed.unwrap().offset.0).collect();
    assert_eq!((offsets, delivery.next, delivery.chunks.len()), (vec![1, 2, 4], Offset(6), 3));
    trio.call(append(other, 3, "x"));
    let none = trio.core(1).deliver(&mut subscription, 1 << 20).unwrap().expect("the log has grown");
    assert_eq!((none.placed().count(), none.next), (0, Offset(7)));
    assert_eq!(trio.core(1).deliver(&mut subscription, 1 << 20), Ok(None));
    let consent = trio.call(Request::Subscribe(Subscribe { from: Offset(0), filter }));
    assert!(matches!(consent, Response::Subscribed(_)), "{consent:?}");
    assert_eq!(polled(&mut trio).len(), 1);
}

#[test]
fn a_subscription_beyond_the_end_is_told_where_the_end_is() {
    let mut trio = Trio::with_leader();
    let beyond = Subscribe::all(Offset(4));
    let refusal = Refusal::OffsetOutOfRange { asked: Offset(4), first: Offset(0), end: Offset(0) };
    assert_eq!(trio.call(Request::Subscribe(beyond)), Response::Refused(refusal));
}

/// Subscribes at the beginning of the log.
fn subscribe(trio: &mut Trio) -> RequestId {
    let consent = trio.call(Request::Subscribe(Subscribe::all(Offset(0))));
    assert!(matches!(consent, Response::Subscribed(_)), "{consent:?}");
    RequestId(trio.next_id)
}

/// What broker 1 has for its readers now, one batch in each delivery: who, and up to where.
fn polled(trio: &mut Trio) -> Vec<(RequestId, u64)> {
    let deliveries = std::iter::from_fn(|| trio.core(1).poll_delivery(1));
    let seen = deliveries.map(|reply| match reply.response {
        Response::Delivery(delivery) => (reply.caller.id, delivery.next.0),
        other => panic!("no delivery: {other:?}"),
    });
    seen.collect()
}

#[test]
fn readers_take_turns_and_one_that_takes_nothing_costs_little() {
    let mut trio = Trio::with_leader();
    let producer = trio.open("a");
    let (eager, slow) = (subscribe(&mut trio), subscribe(&mut trio));
    assert_eq!(polled(&mut trio), [], "the log is empty");
    for first in 0..4 {
        trio.call(append(producer, first, "x"));
    }
    let taken = |trio: &mut Trio, id| trio.core(1).handle_taken(StreamId(1), id);
    taken(&mut trio, eager);
    taken(&mut trio, slow);
    assert_eq!(polled(&mut trio), [(eager, 1), (slow, 1), (eager, 2), (slow, 2)], "two are on their way");
    taken(&mut trio, eager);
    assert_eq!(polled(&mut trio), [(eager, 3)], "one was taken");
    trio.core(1).handle_unsubscribed(StreamId(1), eager);
    taken(&mut trio, eager);
    assert_eq!(polled(&mut trio), [], "it wants no more");
    taken(&mut trio, slow);
    trio.core(1).handle_left(StreamId(1));
    assert_eq!(polled(&mut trio), [], "nobody listens");
}

#[test]
fn readers_of_a_leader_that_is_deposed_are_sent_to_the_next_one() {
    let mut trio = Trio::with_leader();
    let reader = subscribe(&mut trio);
    let now = trio.now;
    trio.core(1).handle_peer(now, BrokerId(2), forged(MessageType::MsgHeartbeat, 2, 1, 9));
    trio.pass(1);
    let told = trio.core(1).poll_delivery(1).expect("it must not wait for records that never come");
    let refusal = Refusal::NotLeader { leader: Some(BrokerId(2)) };
    assert_eq!((told.caller.id, told.response), (reader, Response::Refused(refusal)));
    assert_eq!(trio.core(1).poll_delivery(1), None, "it is told once");
}
