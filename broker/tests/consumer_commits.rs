//! Simulation tests of the commits that a consumer accepts and rejects.

use std::time::Duration;

use sequor_client::{Client, Consumer, ConsumerError, Offset, Record, TailRecord};
use sequor_sim::{SimulatedCluster, simulate};
use tokio::time::{sleep, timeout};

use crate::{
    outages::for_each_outage,
    record_helpers::{open_producer, read_values},
};

const SECOND: Duration = Duration::from_secs(1);

async fn join_group(client: &Client) -> Consumer {
    client.consumer("g").producer("p").join().await.unwrap()
}

/// Appends the orders a, b and c, and returns a member that has received them.
async fn consumer_with_three_orders(cluster: &SimulatedCluster) -> (Client, Consumer, [TailRecord; 3]) {
    let client = cluster.client().await.unwrap();
    open_producer(&client).await.append_batch(["a", "b", "c"].map(Record::new)).await.unwrap();
    let mut member = join_group(&client).await;
    let orders = member.next_batch(10).await.unwrap().try_into().unwrap();
    (client, member, orders)
}

fn invoice(order: &TailRecord) -> [Record; 1] {
    [Record::new(format!("for {}", order.text().unwrap()))]
}

#[test]
fn committed_record_is_not_delivered_again() {
    simulate(1, 1, async |cluster| {
        let (client, member, _) = consumer_with_three_orders(&cluster).await;
        drop(member);
        for _restart in 0..3 {
            let mut member = join_group(&client).await;
            while let Ok(Some(order)) = timeout(SECOND, member.next()).await {
                let order = order.unwrap();
                member.commit_with(&order, invoice(&order)).await.unwrap();
            }
        }
        assert_eq!(read_values(&client).await, ["a", "b", "c", "for a", "for b", "for c"]);
    });
}

#[test]
fn commit_that_would_duplicate_results_is_rejected() {
    simulate(1, 1, async |cluster| {
        let (client, mut member, [a, b, _]) = consumer_with_three_orders(&cluster).await;
        member.commit_with(&a, invoice(&a)).await.unwrap();
        let again = member.commit_with(&a, invoice(&a)).await;
        assert!(matches!(again, Err(ConsumerError::AlreadyCommitted(Offset(0)))), "{again:?}");
        let twice = member.commit_with([b.clone(), b.clone()], invoice(&b)).await;
        assert!(matches!(twice, Err(ConsumerError::AlreadyCommitted(Offset(1)))), "{twice:?}");
        assert!(matches!(member.commit_with([], invoice(&b)).await, Err(ConsumerError::NoProgress)));
        assert!(matches!(member.dead_letter(a.offset, "").await, Err(ConsumerError::AlreadyCommitted(_))));
        assert_eq!(read_values(&client).await[3..], ["for a"]);
    });
}

#[test]
fn commit_that_would_skip_a_record_is_rejected_and_succeeds_as_its_error_says() {
    simulate(1, 1, async |cluster| {
        let (_client, mut member, [a, b, c]) = consumer_with_three_orders(&cluster).await;
        assert!(matches!(member.commit(&b).await, Err(ConsumerError::Skipped(Offset(0)))));
        assert!(matches!(
            member.commit([a.clone(), c.clone()]).await,
            Err(ConsumerError::Skipped(Offset(1)))
        ));
        assert!(matches!(member.dead_letter(b.offset, "").await, Err(ConsumerError::Skipped(Offset(0)))));
        let mut undelivered = c.clone();
        undelivered.offset = Offset(3);
        let beyond = member.commit([a.clone(), b.clone(), c.clone(), undelivered]).await;
        assert!(matches!(beyond, Err(ConsumerError::NotDelivered(Offset(3)))), "{beyond:?}");

        member.rewind().await.unwrap();
        assert!(matches!(member.dead_letter(c.offset, "").await, Err(ConsumerError::NotDelivered(_))));
        member.next_batch(10).await.unwrap();
        member.commit([a, b]).await.unwrap();
        member.commit(&c).await.unwrap();
        assert_eq!(member.group().position, Offset(3));
    });
}

#[test]
fn commit_that_is_repeated_after_a_timeout_writes_its_results_and_state_once() {
    for is_applied in [false, true] {
        simulate(1, 1, async |cluster| {
            let (client, member, [a, b, _]) = consumer_with_three_orders(&cluster).await;
            drop(member);
            let mut member = client.consumer("g").producer("p").ttl(600 * SECOND).join().await.unwrap();
            member.next_batch(10).await.unwrap();
            let broker = cluster.brokers()[0];
            if is_applied { cluster.drop_replies(broker, true) } else { cluster.kill(broker) }.unwrap();
            member.set_state("1 invoice");
            member.commit_with(&a, invoice(&a)).await.unwrap_err();
            if is_applied { cluster.drop_replies(broker, false) } else { cluster.restart(broker) }.unwrap();

            assert!(matches!(member.commit(&b).await, Err(ConsumerError::Skipped(Offset(0)))));
            let repeated = member.commit_with(&a, invoice(&a)).await;
            assert_eq!(matches!(repeated, Err(ConsumerError::Superseded)), is_applied, "{repeated:?}");
            drop(member);
            assert_eq!(join_group(&client).await.state().unwrap(), "1 invoice");
            assert_eq!(read_values(&client).await[3..], ["for a"]);
        });
    }
}

#[test]
fn idle_member_learns_that_it_is_superseded() {
    simulate(1, 1, async |cluster| {
        let process = cluster.process();
        let mut member = join_group(&process.client().await.unwrap()).await;
        let stream = process.spawn(async move { (member.next().await, member.next().await) });
        process.cut_off();
        sleep(20 * SECOND).await;
        process.reconnect();
        let ended = timeout(20 * SECOND, stream).await.unwrap().unwrap();
        assert!(matches!(ended, (Some(Err(ConsumerError::Superseded)), None)), "{ended:?}");
    });
}

/// Bills three orders, with a pause before each commit.
async fn bill_slowly(client: Client) -> Result<(), ConsumerError> {
    let billing = client.consumer("g").producer("p");
    billing
        .run(async |mut orders| {
            while let Some(order) = orders.next_before(Offset(3)).await? {
                sleep(2 * SECOND).await;
                orders.commit_with(&order, invoice(&order)).await?;
            }
            Ok(())
        })
        .await
}

#[test]
fn running_consumer_joins_again_after_any_outage() {
    for_each_outage(async |cluster, outage, duration| {
        let (client, member, _) = consumer_with_three_orders(&cluster).await;
        member.leave().await.unwrap();
        let process = cluster.process();
        let billing = process.spawn(bill_slowly(process.client().await.unwrap()));
        sleep(3 * SECOND).await;
        outage.inject_for(duration, &cluster, &process).await;
        billing.await.unwrap().unwrap_or_else(|error| panic!("{outage:?}, {duration:?}: {error:?}"));
        assert_eq!(read_values(&client).await[3..], ["for a", "for b", "for c"]);
    });
}

#[test]
fn running_consumer_does_not_recreate_its_deleted_group() {
    simulate(1, 1, async |cluster| {
        let (client, member, _) = consumer_with_three_orders(&cluster).await;
        member.leave().await.unwrap();
        let billing = tokio::spawn(bill_slowly(cluster.client().await.unwrap()));
        sleep(3 * SECOND).await;
        assert!(client.groups().delete("g").await.unwrap());
        let error = billing.await.unwrap().unwrap_err();
        assert!(matches!(error, ConsumerError::Deleted), "{error:?}");
        assert_eq!(error.kind(), sequor_client::ErrorKind::FailedPrecondition);
        assert_eq!(read_values(&client).await[3..], ["for a"]);
    });
}
