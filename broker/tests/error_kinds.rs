//! Tests that one event has one error, and that `kind` says what to do about it.

use std::time::Duration;

use sequor_client::{
    AppendError, ErrorKind, FenceScope, Offset, Producer, Record, Rejection, Transaction, WriteOutcome,
};
use sequor_sim::simulate;

/// Returns the errors of two batches that are in flight together, of later writes, and of a flush.
async fn errors_of_all_writes(producer: &Producer) -> [AppendError; 5] {
    let batch = || producer.append_batch([Record::new("in flight")]);
    let (first, second) = tokio::join!(batch(), batch());
    [
        first.unwrap_err(),
        second.unwrap_err(),
        producer.append(Record::new("later")).await.unwrap_err(),
        producer.transact(Transaction::new()).await.unwrap_err(),
        producer.flush().await.unwrap_err(),
    ]
}

async fn assert_all_writes_are_fenced(producer: &Producer) {
    for error in errors_of_all_writes(producer).await {
        assert!(matches!(error, AppendError::Fenced(_)), "{error:?}");
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Fenced, WriteOutcome::NotDone));
    }
}

#[test]
fn first_and_later_writes_of_a_fenced_producer_get_the_same_error() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let other = cluster.client().await.unwrap();
        let reopened = client.producer("reopened").open().await.unwrap();
        other.producer("reopened").open().await.unwrap();
        assert_all_writes_are_fenced(&reopened).await;

        let leader = client.elected_producer("elected").campaign().await.unwrap();
        let (deposed, lock) = leader.into_parts();
        other.leases().revoke(lock.lease().id()).await.unwrap();
        assert_all_writes_are_fenced(&deposed).await;

        let unlocked = client.producer("locked").open().await.unwrap();
        let _lock = other.lock("l").fence(FenceScope::Producer("locked".into())).acquire().await.unwrap();
        assert_all_writes_are_fenced(&unlocked).await;
        assert_eq!(other.end().await.unwrap().end, Offset(0));
    });
}

#[test]
fn first_and_later_writes_of_an_ended_session_get_the_same_error() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let session = client.anonymous_producer(Duration::from_secs(60)).open().await.unwrap();
        client.leases().revoke(session.initial_state().id.into()).await.unwrap();
        for error in errors_of_all_writes(&session).await {
            assert!(matches!(error, AppendError::Rejected(Rejection::SessionExpired)), "{error:?}");
            assert_eq!(error.kind(), ErrorKind::Fenced);
        }
    });
}

#[test]
fn kind_says_whether_to_retry_wait_or_stop() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer = client.producer("p").open().await.unwrap();
        let invalid = producer.append(Record::new("x").with_topic("a b")).await;
        assert_eq!(invalid.unwrap_err().kind(), ErrorKind::Invalid);

        let _lock = client.lock("l").acquire().await.unwrap();
        let held = client.lock("l").wait(Duration::ZERO).acquire().await;
        assert_eq!(held.unwrap_err().kind(), ErrorKind::FailedPrecondition);

        let killed = cluster.kill_leader().await.unwrap();
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(client.end().await.unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(producer.append(Record::new("x")).await.unwrap_err().kind(), ErrorKind::Unavailable);
        cluster.restart(killed).unwrap();
        producer.append(Record::new("x")).await.unwrap();

        client.close_without_flush().await;
        assert_eq!(producer.append(Record::new("x")).await.unwrap_err().kind(), ErrorKind::Closed);
    });
}
