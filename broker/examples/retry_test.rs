//! Shows how to test that your retry code writes each event exactly once, even if a response is lost or the leader or
//! the program crashes.
//!
//! The code under test is [`ship_events`]. The rest is its test, which you can copy into your own `tests/`.
//!
//! ```text
//! cargo test -p sequor-broker --example retry_test
//! cargo run -p sequor-broker --features testing --example retry_test
//! ```

use std::{error::Error, time::Duration};

use sequor_broker::testing::{Cluster, ClusterError};
use sequor_client::{
    AppendError, Client, OpenProducerError, Record,
    protocol::{BrokerStatus, Offset},
};

/// The producer name for the events. Every process that ships them uses it.
const NAME: &str = "shop/events";
/// The request timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of attempts before the error is returned.
const ATTEMPTS_MAX: u32 = 10;

/// The reason why an attempt failed.
#[derive(Debug, thiserror::Error)]
enum ShipError {
    #[error("cannot open the producer")]
    Open(#[from] OpenProducerError),
    #[error("cannot append to the log")]
    Append(#[from] AppendError),
}

/// The code under test: writes all events exactly once, in order.
///
/// An event's index in the list is its sequence number. After an attempt with an unknown outcome, the next attempt
/// reads the producer's next sequence number, so it neither duplicates nor skips an event. This relies on
/// `keep_sequence`, with which no sequence number is ever aborted.
async fn ship_events(client: &Client, events: &[String]) -> Result<(), ShipError> {
    for _ in 1..ATTEMPTS_MAX {
        if try_ship_events(client, events).await.is_ok() {
            return Ok(());
        }
    }
    try_ship_events(client, events).await
}

async fn try_ship_events(client: &Client, events: &[String]) -> Result<(), ShipError> {
    let producer = client.producer(NAME).keep_sequence().request_timeout(ATTEMPT_TIMEOUT).open().await?;
    let written = producer.initial_state().next.0;
    for event in events.iter().skip(written as usize) {
        producer.append(Record::new(event.clone())).await?;
    }
    Ok(())
}

/// Tests an event that is written, but whose response is lost. The outcome is unknown, and the next attempt must not
/// write the event again.
async fn test_lost_response() -> Result<(), Box<dyn Error>> {
    let events = events();
    let cluster = Cluster::start(1).await?;
    let client = Client::connect(&cluster.client_config()).await?;
    let broker = cluster.leader().await?;
    let mute = async {
        wait_for_some_events(&cluster).await?;
        cluster.drop_replies(broker, true)
    };
    let (attempted, muted) = tokio::join!(try_ship_events(&client, &events), mute);
    muted?;
    assert!(
        matches!(&attempted, Err(ShipError::Append(error)) if error.outcome().is_unknown()),
        "{attempted:?}"
    );

    cluster.drop_replies(broker, false)?;
    ship_events(&client, &events).await?;
    assert_exactly_once(&client, &events).await?;
    Ok(cluster.stop().await?)
}

/// Tests a leader crash, which must only delay the appends.
async fn test_leader_crash() -> Result<(), Box<dyn Error>> {
    let events = events();
    let cluster = Cluster::start(3).await?;
    let client = Client::connect(&cluster.client_config()).await?;
    let leader = cluster.leader().await?;
    let kill = async {
        wait_for_some_events(&cluster).await?;
        cluster.kill(leader).await
    };
    let (shipped, killed) = tokio::join!(ship_events(&client, &events), kill);
    killed?;
    shipped?;
    assert_exactly_once(&client, &events).await?;
    Ok(cluster.stop().await?)
}

/// Tests a crash and restart of the writing program.
async fn test_program_crash() -> Result<(), Box<dyn Error>> {
    let events = events();
    let cluster = Cluster::start(1).await?;
    let client = Client::connect(&cluster.client_config()).await?;
    tokio::select! {
        shipped = ship_events(&client, &events) => panic!("the program should have been interrupted: {shipped:?}"),
        reached = wait_for_some_events(&cluster) => reached?,
    }
    drop(client);

    let client = Client::connect(&cluster.client_config()).await?;
    ship_events(&client, &events).await?;
    assert_exactly_once(&client, &events).await?;
    Ok(cluster.stop().await?)
}

/// Returns enough events that a fault can be injected before the last one is written.
fn events() -> Vec<String> {
    (0..1000).map(|number| format!("event {number}")).collect()
}

async fn wait_for_some_events(cluster: &Cluster) -> Result<(), ClusterError> {
    let written = |broker: &BrokerStatus| broker.end >= Offset(100);
    cluster.wait_until("some events to be written", |brokers| brokers.values().any(written)).await
}

async fn assert_exactly_once(client: &Client, events: &[String]) -> Result<(), Box<dyn Error>> {
    assert_eq!(client.end().await?.end, Offset(events.len() as u64));
    let mut tail = client.tail(Offset(0)).await?;
    for event in events {
        assert_eq!(tail.recv().await?.value.as_deref(), Some(event.as_bytes()));
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    test_lost_response().await?;
    println!("lost response: every event was written exactly once");
    test_leader_crash().await?;
    println!("leader crash:  every event was written exactly once");
    test_program_crash().await?;
    println!("program crash: every event was written exactly once");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ships_each_event_once_when_a_response_is_lost() -> Result<(), Box<dyn Error>> {
        test_lost_response().await
    }

    #[tokio::test]
    async fn ships_each_event_once_when_the_leader_crashes() -> Result<(), Box<dyn Error>> {
        test_leader_crash().await
    }

    #[tokio::test]
    async fn ships_each_event_once_when_the_program_crashes() -> Result<(), Box<dyn Error>> {
        test_program_crash().await
    }
}
