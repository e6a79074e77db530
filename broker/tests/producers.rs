//! Producers in the client library, against real brokers: resuming from a sequence number, aborts, retirement,
//! sessions, and provisional acknowledgements that are lost.

use std::{error::Error, time::Duration};

use sequor_broker::testing::Cluster;
use sequor_client::{
    AppendAck, AppendError, AppendOnceError, AppendOnceResult, Client, OpenProducerError, Producer, Record,
    protocol::{Acks, Offset, Rejection, Sequence, SequenceOutcome, batch::BatchBuilder},
};

use crate::record_helpers::read_values;

type TestResult = Result<(), Box<dyn Error>>;

async fn start_single_broker() -> Result<(Cluster, Client), Box<dyn Error>> {
    let cluster = Cluster::start(1).await?;
    let client = Client::connect(&cluster.client_config()).await?;
    Ok((cluster, client))
}

/// Appends the values of these numbers as one batch.
async fn append_numbers(
    producer: &Producer,
    numbers: std::ops::Range<u32>,
) -> Result<AppendAck, AppendError> {
    let mut batch = BatchBuilder::new();
    for number in numbers {
        batch.push(&Record::new(format!("value {number}"))).unwrap();
    }
    producer.send_batch(batch).await?.await
}

fn offset_ranges(receipt: &AppendAck) -> Vec<(u64, u32)> {
    receipt.spans().map(|range| (range.offset.0, range.count)).collect()
}

/// Two writers race for the same record. The one with the newer epoch wins.
#[tokio::test]
async fn newer_epoch_writes_and_the_older_producer_is_fenced() -> TestResult {
    let (_cluster, client) = start_single_broker().await?;
    let first = client.producer("job").open().await?;
    let second = client.producer("job").open().await?;
    let line = || Record::new("I run migration 7");
    let receipt = second.append(line()).await?;
    assert_eq!((receipt.epoch, receipt.duplicate), (second.epoch(), false));

    let rejected = first.append(line()).await.unwrap_err();
    let later = first.append(line()).await.unwrap_err();
    let flushed = first.flush().await.unwrap_err();
    for error in [rejected, later, flushed] {
        let AppendError::Fenced(Rejection::Fenced { by, .. }) = error else { panic!("{error:?}") };
        assert!(by == second.epoch() && by > first.epoch());
    }
    assert_eq!(client.end().await?.end, Offset(1));

    // A producer that reopens the name can resolve which epoch wrote a record.
    let again = client.producer("job").open().await?;
    let wrote =
        client.producers().resolve(again.initial_state().id, again.epoch(), Sequence(0), false).await?;
    assert_eq!(wrote, SequenceOutcome::Committed { offset: Some(Offset(0)), epoch: Some(second.epoch()) });
    Ok(())
}

#[tokio::test]
async fn receipt_has_the_offsets_and_a_tail_can_start_inside_a_batch() -> TestResult {
    let (_cluster, client) = start_single_broker().await?;
    let producer = client.producer("ours").open().await?;
    let batch = append_numbers(&producer, 0..5).await?;
    let one = producer.append(Record::new("one")).await?;
    assert_eq!((batch.first_offset, batch.last_offset, batch.records), (Offset(0), Offset(4), 5));
    assert_eq!((one.first_offset, one.last_offset, one.records), (Offset(5), Offset(5), 1));

    let mut tail = client.tail(Offset(1)).await?;
    assert_eq!(tail.recv().await?.offset, Offset(1));
    let rest = tail.next_raw_batch().await?;
    assert_eq!(rest.records().map(|record| record.offset.0).collect::<Vec<_>>(), [2, 3, 4]);
    assert_eq!(tail.next_raw_batch().await?.first_offset, Offset(5));
    assert_eq!(tail.position(), Offset(6));
    Ok(())
}

#[tokio::test]
async fn producer_resumes_from_an_earlier_sequence_number_with_any_batching() -> TestResult {
    let (_cluster, client) = start_single_broker().await?;
    let ours = client.producer("ours").open().await?;
    let others = client.producer("others").open().await?;
    append_numbers(&ours, 0..4).await?;
    append_numbers(&others, 0..3).await?;
    append_numbers(&ours, 4..6).await?;
    drop(ours);

    let again = client.producer("ours").from_sequence(Sequence(2)).open().await?;
    let committed = append_numbers(&again, 2..4).await.unwrap_err();
    assert!(
        matches!(committed, AppendError::AlreadyCommitted { first: Sequence(2), last: Sequence(3) }),
        "{committed:?}"
    );
    let repeated = append_numbers(&again, 4..5).await?;
    assert_eq!(
        (repeated.duplicate, offset_ranges(&repeated)),
        (true, vec![(7, 1)]),
        "the metadata of the newest batch is cached"
    );
    let both = append_numbers(&again, 5..8).await?;
    assert_eq!(
        (both.first_sequence, offset_ranges(&both)),
        (Sequence(5), vec![(8, 1), (9, 2)]),
        "one of the old epoch, two of the new one"
    );
    assert!(both.duplicate);
    let new = append_numbers(&again, 8..9).await?;
    assert_eq!((new.duplicate, offset_ranges(&new)), (false, vec![(11, 1)]));

    let values = read_values(&client).await;
    let ours: Vec<_> = [0, 1, 2, 3, 7, 8, 9, 10, 11].map(|at| values[at].clone()).to_vec();
    assert_eq!(ours, (0..9).map(|number| format!("value {number}")).collect::<Vec<_>>());
    Ok(())
}

#[tokio::test]
async fn append_once_writes_nothing_twice_when_rerun() -> TestResult {
    let (_cluster, client) = start_single_broker().await?;
    let records = |count| (0..count).map(|number| Record::new(format!("value {number}")));
    let done = async |count| client.append_once("import", records(count)).await;
    assert_eq!(done(300).await?, AppendOnceResult { already: 0, new: 300 });
    assert_eq!(done(300).await?, AppendOnceResult { already: 300, new: 0 });
    assert_eq!(done(301).await?, AppendOnceResult { already: 300, new: 1 }, "there is one more at the end");
    let fewer = done(300).await.unwrap_err();
    assert!(matches!(fewer, AppendOnceError::TooFewRecords { written: 301, given: 300, .. }), "{fewer:?}");

    let others = (0..400).map(|number| Record::new(format!("other {number}")));
    let rejected = client.append_once("import", others).await.unwrap_err();
    assert!(matches!(rejected, AppendOnceError::Changed { .. }), "{rejected:?}");
    assert_eq!(client.append_once("nothing", []).await?, AppendOnceResult { already: 0, new: 0 });
    let values = read_values(&client).await;
    assert_eq!(values, (0..301).map(|number| format!("value {number}")).collect::<Vec<_>>());
    Ok(())
}

#[tokio::test]
async fn resuming_with_different_records_is_rejected() -> TestResult {
    let (_cluster, client) = start_single_broker().await?;
    let producer = client.producer("ours").open().await?;
    append_numbers(&producer, 0..4).await?;
    let again = client.producer("ours").from_sequence(Sequence(1)).open().await?;
    let rejected = append_numbers(&again, 7..9).await.unwrap_err();
    let AppendError::Rejected(Rejection::SequenceReused { first, offset }) = rejected else {
        panic!("{rejected:?}");
    };
    assert_eq!((first, offset), (Sequence(1), Offset(1)));

    let gap = client.producer("ours").from_sequence(Sequence(5)).open().await.unwrap_err();
    assert!(matches!(gap, OpenProducerError::Gap { next: Sequence(4), .. }), "{gap:?}");
    Ok(())
}

#[tokio::test]
async fn records_accepted_by_a_leader_without_quorum_are_reported_as_lost() -> TestResult {
    let cluster = Cluster::start(3).await?;
    let leader = cluster.leader().await?;
    let client = Client::connect(&cluster.client_config()).await?;
    let producer =
        client.producer("ours").acks(Acks::Leader).request_timeout(Duration::from_secs(2)).open().await?;
    assert!(producer.take_lost().await?.is_empty());

    for id in cluster.brokers().into_iter().filter(|id| *id != leader) {
        cluster.kill(id).await?;
    }

    let receipt = append_numbers(&producer, 0..3).await?;
    assert!(receipt.provisional, "the leader's own disk has it");
    let failed = producer.flush().await.unwrap_err();
    assert!(failed.outcome().is_unknown(), "{failed:?}");
    let lost = producer.take_lost().await?;
    assert_eq!(lost.iter().map(|lost| (lost.first.0, lost.last.0)).collect::<Vec<_>>(), [(0, 2)]);
    assert!(producer.take_lost().await?.is_empty(), "a loss is reported once");
    Ok(())
}

#[tokio::test]
async fn accepted_records_survive_a_leader_change() -> TestResult {
    let cluster = Cluster::start(3).await?;
    let client = Client::connect(&cluster.client_config()).await?;
    let producer = client.producer("ours").acks(Acks::Leader).open().await?;
    let leader = cluster.leader().await?;
    cluster.partition(&[leader])?;
    let receipt = append_numbers(&producer, 0..3).await?;
    assert!(receipt.provisional, "only the leader has it");

    cluster.kill(leader).await?;
    cluster.heal();
    producer.flush().await?;
    assert!(producer.take_lost().await?.is_empty());
    assert_eq!(read_values(&client).await, ["value 0", "value 1", "value 2"]);
    Ok(())
}

#[tokio::test]
async fn producers_can_be_listed_aborted_and_retired() -> TestResult {
    let (_cluster, client) = start_single_broker().await?;
    let producer = client.producer("b").open().await?;
    append_numbers(&producer, 0..2).await?;
    client.producer("a").open().await?;

    let id = producer.initial_state().id;
    let epoch = producer.epoch();
    let resolve = |number, abort| client.producers().resolve(id, epoch, Sequence(number), abort);
    let written = SequenceOutcome::Committed { offset: Some(Offset(1)), epoch: Some(epoch) };
    assert_eq!(resolve(1, true).await?, written);
    assert_eq!(resolve(3, false).await?, SequenceOutcome::Unwritten);
    assert_eq!(resolve(3, true).await?, SequenceOutcome::Aborted);
    assert_eq!(client.producers().get("b").await?.map(|info| info.next), Some(Sequence(4)));
    assert_eq!(client.producers().get("c").await?, None);

    let listed = client.producers().list("", 1).await?;
    assert_eq!((listed.producers[0].name.as_str(), listed.next.as_deref()), ("a", Some("b")));
    let listed = client.producers().list("b", 9).await?;
    assert_eq!(
        (listed.producers[0].next, listed.producers[0].aborted_count, listed.next),
        (Sequence(4), 2, None)
    );

    client.producers().retire(id, epoch).await?;
    client.producers().retire(id, epoch).await?;
    let closed = client.producer("b").open().await.unwrap_err();
    assert!(matches!(closed, OpenProducerError::Rejected(Rejection::Retired)), "{closed:?}");
    Ok(())
}

#[tokio::test]
async fn session_lives_while_its_producer_exists_and_expires_soon_after() -> TestResult {
    let (_cluster, client) = start_single_broker().await?;
    let ttl = Duration::from_millis(500);
    let producer = client.anonymous_producer(ttl).open().await?;
    let id = producer.initial_state().id;
    tokio::time::sleep(ttl * 3).await;
    assert_eq!(
        offset_ranges(&append_numbers(&producer, 0..2).await?),
        [(0, 2)],
        "it was kept alive meanwhile"
    );

    drop(producer);
    let gone = tokio::time::timeout(Duration::from_secs(20), async {
        loop {
            match client.producers().resolve(id, sequor_client::protocol::Epoch(1), Sequence(0), false).await
            {
                Err(sequor_client::CallError::Rejected(Rejection::SessionExpired)) => return,
                Ok(SequenceOutcome::Committed { .. }) => tokio::time::sleep(Duration::from_millis(20)).await,
                other => panic!("{other:?}"),
            }
        }
    });
    gone.await?;
    Ok(())
}
