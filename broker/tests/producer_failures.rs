//! Simulation tests of what a producer reports and writes after invalid records, outages, drops and `close`.

use std::time::Duration;

use futures_util::future::join_all;
use sequor_client::{AppendError, AppendOnceError, Record, WriteOutcome, protocol::Sequence};
use sequor_sim::simulate;
use tokio::time::{sleep, timeout};

use crate::{
    outages::for_each_outage,
    record_helpers::{append, enqueue, numbered_values, open_producer, read_values},
};

const SECOND: Duration = Duration::from_secs(1);

fn oversized_record() -> Record {
    Record::new(vec![0; 2 << 20])
}

#[test]
fn producer_continues_after_an_outage_longer_than_its_timeout() {
    for_each_outage(async |cluster, outage, duration| {
        let process = cluster.process();
        let client = process.client().await.unwrap();
        let producer = client.producer("p").request_timeout(3 * SECOND).open().await.unwrap();
        let count = duration.as_secs() + 15;
        let writer = process.spawn(async move {
            let mut acks = Vec::new();
            for value in numbered_values(count as usize) {
                acks.push((value.clone(), enqueue(&producer, value).await));
                sleep(SECOND).await;
            }
            acks
        });
        sleep(SECOND).await;
        outage.inject_for(duration, &cluster, &process).await;
        let mut outcomes = Vec::new();
        for (value, ack) in writer.await.unwrap() {
            outcomes.push((value, ack.await.map_or_else(|error| error.outcome(), |_| WriteOutcome::Done)));
        }

        assert_eq!(outcomes.last().unwrap().1, WriteOutcome::Done, "{outage:?}, {duration:?}");
        let log = read_values(&client).await;
        outcomes.retain(|(value, outcome)| {
            *outcome == WriteOutcome::Done || outcome.is_unknown() && log.contains(value)
        });
        assert!(outcomes.iter().map(|(value, _)| value).eq(&log), "{outage:?}, {duration:?}: {log:?}");
    });
}

#[test]
fn close_writes_the_queued_records_of_open_and_dropped_producers() {
    simulate(1, 3, async |cluster| {
        let client = cluster.client().await.unwrap();
        let kept = open_producer(&client).await;
        let dropped = client.producer("q").open().await.unwrap();
        for value in numbered_values(2_000) {
            drop((enqueue(&kept, value.clone()).await, enqueue(&dropped, value).await));
        }
        drop(dropped);
        cluster.kill_leader().await.unwrap();
        client.close().await.unwrap();
        assert!(matches!(kept.send(Record::new("late")).await, Err(AppendError::AlreadyClosed)));
        assert_eq!(read_values(&cluster.client().await.unwrap()).await.len(), 4_000);
    });
}

#[test]
fn close_reports_the_failures_that_the_program_has_not_received() {
    simulate(1, 1, async |cluster| {
        let handled = cluster.client().await.unwrap();
        open_producer(&handled).await.append(oversized_record()).await.unwrap_err();
        handled.close().await.unwrap();

        let ignored = cluster.client().await.unwrap();
        drop(open_producer(&ignored).await.send(oversized_record()).await.unwrap());
        sleep(SECOND).await;
        assert!(matches!(ignored.close().await, Err(AppendError::Record(_))));

        let in_outage = cluster.client().await.unwrap();
        let producer = open_producer(&in_outage).await;
        cluster.pause(cluster.brokers()[0]).unwrap();
        let _never_awaited = enqueue(&producer, "a").await;
        assert!(matches!(in_outage.close().await, Err(AppendError::Unknown { .. })));
    });
}

#[test]
fn dropping_a_producer_does_not_overtake_its_queued_records() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let busy = open_producer(&client).await;
        let dropped = client.producer("q").open().await.unwrap();
        (0..1_000).for_each(|_| drop(busy.try_send(Record::new("a")).unwrap()));
        let ack = dropped.try_send(Record::new("b")).unwrap();
        drop(dropped);
        ack.await.unwrap();
    });
}

#[test]
fn flush_does_not_wait_for_later_records() {
    simulate(1, 1, async |cluster| {
        let producer = open_producer(&cluster.client().await.unwrap()).await;
        let earlier = enqueue(&producer, "earlier").await;
        let (flushed, ()) = tokio::join!(biased; timeout(SECOND, producer.flush()), async {
            drop(enqueue(&producer, "later").await);
            earlier.await.unwrap();
            cluster.pause(cluster.brokers()[0]).unwrap();
        });
        flushed.expect("the later record has no outcome yet").unwrap();
    });
}

#[test]
fn invalid_record_fails_the_flush_and_the_producer_continues() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        drop(producer.send(oversized_record()).await.unwrap());
        assert!(matches!(producer.flush().await, Err(AppendError::Record(_))));
        assert_eq!(append(&producer, "a").await, 0);
        producer.flush().await.unwrap();
    });
}

/// The records after it would get the wrong sequence numbers, so a second run would duplicate the last one.
#[test]
fn append_once_stops_at_an_invalid_record_and_reports_it() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let mut records: Vec<_> = numbered_values(3_000).into_iter().map(Record::new).collect();
        let valid = std::mem::replace(&mut records[2], oversized_record());
        let failed = client.append_once("p", records.clone()).await;
        assert!(matches!(failed, Err(AppendOnceError::Append(AppendError::Record(_)))), "{failed:?}");
        assert_eq!(read_values(&client).await, numbered_values(2));
        records[2] = valid;
        client.append_once("p", records).await.unwrap();
        assert_eq!(read_values(&client).await, numbered_values(3_000));
        client.close().await.unwrap();
    });
}

#[test]
fn batch_that_is_too_large_writes_nothing_and_can_be_split_as_its_error_says() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let records = vec![Record::new(vec![b'a'; 400_000]); 3];
        let Err(AppendError::BatchTooLarge { fitting }) = producer.append_batch(records.clone()).await else {
            panic!("the records exceed a batch");
        };
        let mut offsets = Vec::new();
        for part in records.chunks(fitting) {
            let ack = producer.append_batch(part.to_vec()).await.unwrap();
            offsets.push(ack.first_offset.0..=ack.last_offset.0);
        }
        assert_eq!(offsets, [0..=1, 2..=2]);
    });
}

#[test]
fn send_fails_once_the_producer_is_fenced() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let old = open_producer(&client).await;
        let _new = open_producer(&client).await;
        drop(enqueue(&old, "a").await);
        for _ in 0..2 {
            old.flush().await.unwrap_err();
        }
        assert!(matches!(old.send(Record::new("b")).await, Err(AppendError::Fenced(_))));
    });
}

#[test]
fn hundreds_of_concurrent_appends_and_batches_are_written_in_call_order() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = client.producer("p").in_flight(2).open().await.unwrap();
        let appends =
            numbered_values(600).into_iter().zip(0..).map(async |(value, number)| match number % 100 {
                90.. => producer.append_batch([Record::new(value)]).await,
                _ => producer.append(Record::new(value)).await,
            });
        assert!(join_all(appends).await.iter().all(Result::is_ok));
        assert_eq!(read_values(&client).await, numbered_values(600));
    });
}

#[test]
fn every_record_that_is_accepted_during_close_is_written() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = open_producer(&client).await;
        let sender = async || {
            let mut accepted = 0;
            while producer.send(Record::new(vec![b'a'; 900_000])).await.is_ok() {
                accepted += 1;
            }
            accepted
        };
        let (accepted, closed) = tokio::join!(biased; join_all((0..4).map(|_| sender())), client.close());
        closed.unwrap();
        assert_eq!(cluster.client().await.unwrap().end().await.unwrap().end.0, accepted.iter().sum::<u64>());
    });
}

#[test]
fn flush_does_not_take_the_failure_of_a_later_record() {
    simulate(1, 1, async |cluster| {
        let producer = open_producer(&cluster.client().await.unwrap()).await;
        drop(enqueue(&producer, "valid").await);
        let (earlier, _dropped) = tokio::join!(biased; producer.flush(), producer.send(oversized_record()));
        earlier.unwrap();
        assert!(matches!(producer.flush().await, Err(AppendError::Record(_))));
    });
}

#[test]
fn record_that_is_sent_late_in_an_outage_has_its_own_timeout() {
    simulate(1, 1, async |cluster| {
        let producer = open_producer(&cluster.client().await.unwrap()).await;
        let broker = cluster.brokers()[0];
        cluster.pause(broker).unwrap();
        drop((
            enqueue(&producer, "in flight").await,
            sleep(SECOND).await,
            enqueue(&producer, "accumulated").await,
        ));
        sleep(28 * SECOND).await;

        let late = enqueue(&producer, "late").await;
        sleep(10 * SECOND).await;
        cluster.resume(broker).unwrap();
        late.await.unwrap();
    });
}

#[test]
fn full_batch_can_be_split_if_its_timestamps_are_far_apart() {
    simulate(1, 1, async |cluster| {
        const DAY_MS: i64 = 86_400_000;
        let client = cluster.client().await.unwrap();
        let record = |number: i64| {
            let days = if number == 0 { 100 } else { 88 + 24 * (number % 2) };
            Record::new(vec![b'a'; 14]).with_timestamp(days * DAY_MS)
        };
        open_producer(&client).await.append(record(0)).await.unwrap();
        let resumed = client.producer("p").from_sequence(Sequence(0)).open().await.unwrap();
        assert_eq!(resumed.append_batch((0..49_000).map(record)).await.unwrap().last_offset.0, 48_999);
    });
}
