//! What the library makes of producers, on a cluster of real brokers: streams resumed in the middle, numbers given up,
//! names closed, sessions, and what was called accepted and got lost.

use std::error::Error;
use std::time::Duration;

use sequor_broker::testing::Cluster;
use sequor_client::protocol::batch::BatchBuilder;
use sequor_client::protocol::{Acks, Offset, Refusal, Resolved, Sequence};
use sequor_client::{
    AppendError, AppendOnceError, AppendedOnce, Client, OpenError, Producer, Receipt, Record, core,
};

use crate::records::read;

type Outcome = Result<(), Box<dyn Error>>;

async fn one_broker() -> Result<(Cluster, Client), Box<dyn Error>> {
    let cluster = Cluster::start(1).await?;
    let client = Client::connect(&cluster.client_config()).await?;
    Ok((cluster, client))
}

/// Appends the values of these numbers as one batch.
async fn send(producer: &Producer, numbers: std::ops::Range<u32>) -> Result<Receipt, AppendError> {
    let mut batch = BatchBuilder::new();
    for number in numbers {
        batch.push(&Record::new(format!("value {number}"))).unwrap();
    }
    producer.send_batch(batch).await?.await
}

fn places(receipt: &Receipt) -> Vec<(u64, u32)> {
    receipt.places().map(|place| (place.offset.0, place.count)).collect()
}

/// Two runners elect one by who writes the line first.
#[tokio::test]
async fn of_two_who_write_the_same_line_one_is_told_that_it_is_written() -> Outcome {
    let (_cluster, client) = one_broker().await?;
    let (first, second) = (client.producer("job").open().await?, client.producer("job").open().await?);
    let line = || Record::new("I run migration 7");
    let receipt = second.append(line()).await?;
    assert_eq!((receipt.epoch, receipt.duplicate), (second.epoch(), false));
    let refused = first.append(line()).await.unwrap_err();
    let AppendError::Failed(core::Failure::Refused(Refusal::Fenced { by, .. })) = refused else {
        panic!("{refused:?}");
    };
    assert!(by == second.epoch() && by > first.epoch());
    let later = first.append(line()).await;
    assert!(matches!(later, Err(AppendError::Fenced { by }) if by == second.epoch()), "{later:?}");
    assert!(first.flush().await.is_err(), "a flush tells of the failure before it");
    assert_eq!(client.end().await?.end, Offset(1));
    // Who has the name again after somebody else learns who wrote what.
    let again = client.producer("job").open().await?;
    let wrote = client.resolve(again.opened().id, again.epoch(), Sequence(0), false).await?;
    assert_eq!(wrote, Resolved::Committed { offset: Some(Offset(0)), epoch: Some(second.epoch()) });
    Ok(())
}

#[tokio::test]
async fn a_receipt_says_where_records_are_and_a_tail_gives_them_or_the_rest_of_their_batch() -> Outcome {
    let (_cluster, client) = one_broker().await?;
    let producer = client.producer("ours").open().await?;
    let (batch, one) = (send(&producer, 0..5).await?, producer.append(Record::new("one")).await?);
    assert_eq!((batch.first_offset, batch.last_offset, batch.records), (Offset(0), Offset(4), 5));
    assert_eq!((one.first_offset, one.last_offset, one.records), (Offset(5), Offset(5), 1));
    let mut tail = client.tail(Offset(1)).await?;
    assert_eq!(tail.next().await?.offset, Offset(1));
    let rest = tail.next_batch().await?;
    assert_eq!(rest.records().map(|record| record.offset.0).collect::<Vec<_>>(), [2, 3, 4]);
    assert_eq!(tail.next_batch().await?.first_offset, Offset(5));
    assert_eq!(tail.position(), Offset(6));
    Ok(())
}

#[tokio::test]
async fn a_stream_is_resumed_in_the_middle_in_whatever_batches() -> Outcome {
    let (_cluster, client) = one_broker().await?;
    let (ours, others) = (client.producer("ours").open().await?, client.producer("others").open().await?);
    send(&ours, 0..4).await?;
    send(&others, 0..3).await?;
    send(&ours, 4..6).await?;
    drop(ours);

    let again = client.producer("ours").from_sequence(Sequence(2)).open().await?;
    let known = send(&again, 2..4).await.unwrap_err();
    assert!(
        matches!(known, AppendError::AlreadyCommitted { first: Sequence(2), last: Sequence(3) }),
        "{known:?}"
    );
    let repeated = send(&again, 4..5).await?;
    assert_eq!(
        (repeated.duplicate, places(&repeated)),
        (true, vec![(7, 1)]),
        "the newest batch is remembered"
    );
    let both = send(&again, 5..8).await?;
    assert_eq!(
        (both.first_sequence, places(&both)),
        (Sequence(5), vec![(8, 1), (9, 2)]),
        "one of the old epoch, two of the new one"
    );
    assert!(both.duplicate);
    let new = send(&again, 8..9).await?;
    assert_eq!((new.duplicate, places(&new)), (false, vec![(11, 1)]));

    let values = read(&client).await;
    let ours: Vec<_> = [0, 1, 2, 3, 7, 8, 9, 10, 11].map(|at| values[at].clone()).to_vec();
    assert_eq!(ours, (0..9).map(|number| format!("value {number}")).collect::<Vec<_>>());
    Ok(())
}

#[tokio::test]
async fn a_program_that_runs_again_writes_nothing_twice() -> Outcome {
    let (_cluster, client) = one_broker().await?;
    let records = |count| (0..count).map(|number| Record::new(format!("value {number}")));
    let done = async |count| client.append_once("import", records(count)).await;
    assert_eq!(done(300).await?, AppendedOnce { already: 0, new: 300 });
    assert_eq!(done(300).await?, AppendedOnce { already: 300, new: 0 });
    assert_eq!(done(301).await?, AppendedOnce { already: 300, new: 1 }, "there is one more at the end");
    let fewer = done(300).await.unwrap_err();
    assert!(matches!(fewer, AppendOnceError::Fewer { written: 301, given: 300, .. }), "{fewer:?}");
    let others = (0..400).map(|number| Record::new(format!("other {number}")));
    let refused = client.append_once("import", others).await.unwrap_err();
    let AppendOnceError::Append(AppendError::Failed(core::Failure::Refused(Refusal::SequenceReused {
        ..
    }))) = refused
    else {
        panic!("{refused:?}");
    };
    assert_eq!(client.append_once("nothing", []).await?, AppendedOnce { already: 0, new: 0 });
    let values = read(&client).await;
    assert_eq!(values, (0..301).map(|number| format!("value {number}")).collect::<Vec<_>>());
    Ok(())
}

#[tokio::test]
async fn a_stream_that_is_resumed_with_other_content_is_refused() -> Outcome {
    let (_cluster, client) = one_broker().await?;
    let producer = client.producer("ours").open().await?;
    send(&producer, 0..4).await?;
    let again = client.producer("ours").from_sequence(Sequence(1)).open().await?;
    let refused = send(&again, 7..9).await.unwrap_err();
    let AppendError::Failed(core::Failure::Refused(Refusal::SequenceReused { first, offset })) = refused
    else {
        panic!("{refused:?}");
    };
    assert_eq!((first, offset), (Sequence(1), Offset(1)));
    let gap = client.producer("ours").from_sequence(Sequence(5)).open().await.unwrap_err();
    assert!(matches!(gap, OpenError::Failed(core::OpenFailure::Gap { next: Sequence(4), .. })), "{gap:?}");
    Ok(())
}

#[tokio::test]
async fn what_was_accepted_by_a_leader_that_nobody_follows_is_told_as_lost() -> Outcome {
    let cluster = Cluster::start(3).await?;
    let leader = cluster.leader().await?;
    let client = Client::connect(&cluster.client_config()).await?;
    let producer = client.producer("ours").acks(Acks::Leader).deadline(Duration::from_secs(2)).open().await?;
    assert!(producer.lost().await?.is_empty());
    for id in cluster.brokers().into_iter().filter(|id| *id != leader) {
        cluster.kill(id).await?;
    }
    let receipt = send(&producer, 0..3).await?;
    assert!(receipt.provisional, "the leader's own disk has it");
    let failed = producer.flush().await.unwrap_err();
    assert!(failed.outcome().is_unknown(), "{failed:?}");
    let lost = producer.lost().await?;
    assert_eq!(lost.iter().map(|lost| (lost.first.0, lost.last.0)).collect::<Vec<_>>(), [(0, 2)]);
    assert!(producer.lost().await?.is_empty(), "it is told once");
    Ok(())
}

#[tokio::test]
async fn what_was_accepted_is_kept_through_a_change_of_leader() -> Outcome {
    let cluster = Cluster::start(3).await?;
    let client = Client::connect(&cluster.client_config()).await?;
    let producer = client.producer("ours").acks(Acks::Leader).open().await?;
    let leader = cluster.leader().await?;
    cluster.partition(&[leader])?;
    let receipt = send(&producer, 0..3).await?;
    assert!(receipt.provisional, "only the leader has it");
    cluster.kill(leader).await?;
    cluster.heal();
    producer.flush().await?;
    assert!(producer.lost().await?.is_empty());
    assert_eq!(read(&client).await, ["value 0", "value 1", "value 2"]);
    Ok(())
}

#[tokio::test]
async fn names_are_listed_given_up_and_closed() -> Outcome {
    let (_cluster, client) = one_broker().await?;
    let producer = client.producer("b").open().await?;
    send(&producer, 0..2).await?;
    client.producer("a").open().await?;
    let (id, epoch) = (producer.opened().id, producer.epoch());
    let resolve = |number, seal| client.resolve(id, epoch, Sequence(number), seal);
    let written = Resolved::Committed { offset: Some(Offset(1)), epoch: Some(epoch) };
    assert_eq!(resolve(1, true).await?, written);
    assert_eq!(resolve(3, false).await?, Resolved::Open);
    assert_eq!(resolve(3, true).await?, Resolved::Sealed);
    assert_eq!(client.lookup("b").await?.map(|known| known.next), Some(Sequence(4)));
    assert_eq!(client.lookup("c").await?, None);
    let listed = client.producers("", 1).await?;
    assert_eq!((listed.producers[0].name.as_str(), listed.next.as_deref()), ("a", Some("b")));
    let listed = client.producers("b", 9).await?;
    assert_eq!((listed.producers[0].next, listed.producers[0].given_up, listed.next), (Sequence(4), 2, None));
    client.retire(id, epoch).await?;
    client.retire(id, epoch).await?;
    let closed = client.producer("b").open().await.unwrap_err();
    assert!(matches!(closed, OpenError::Failed(core::OpenFailure::Refused(Refusal::Retired))), "{closed:?}");
    Ok(())
}

#[tokio::test]
async fn a_session_lives_as_long_as_its_producer_and_not_much_longer() -> Outcome {
    let (_cluster, client) = one_broker().await?;
    let ttl = Duration::from_millis(500);
    let producer = client.session(ttl).open().await?;
    let id = producer.opened().id;
    tokio::time::sleep(ttl * 3).await;
    assert_eq!(places(&send(&producer, 0..2).await?), [(0, 2)], "it was kept alive meanwhile");
    drop(producer);
    let gone = tokio::time::timeout(Duration::from_secs(20), async {
        loop {
            match client.resolve(id, sequor_client::protocol::Epoch(1), Sequence(0), false).await {
                Err(sequor_client::CallError::Refused(Refusal::SessionExpired)) => return,
                Ok(Resolved::Committed { .. }) => tokio::time::sleep(Duration::from_millis(20)).await,
                other => panic!("{other:?}"),
            }
        }
    });
    gone.await?;
    Ok(())
}
