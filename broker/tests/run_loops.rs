//! Simulation tests of the loops that run an application's task as an elected producer or a group member.

use std::{future::pending, sync::Arc, time::Duration};

use sequor_client::{
    Client, Consumer, ConsumerError, ElectedProducer, ElectionError, FenceScope, Offset, Record, TermOutcome,
};
use sequor_sim::simulate;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use crate::{
    outages::for_each_outage,
    record_helpers::{open_producer, read_values},
};

const SECOND: Duration = Duration::from_secs(1);

/// An application's error, from which the original error cannot be recovered.
#[derive(Debug, PartialEq)]
pub(crate) struct AppError(pub(crate) String);

impl<E: std::error::Error> From<E> for AppError {
    fn from(error: E) -> Self {
        Self(format!("{error:?}"))
    }
}

async fn append_orders(client: &Client) {
    let orders = ["a", "b", "c"].map(|text| Record::new(text).with_topic("orders"));
    open_producer(client).await.append_batch(orders).await.unwrap();
}

/// Takes two seconds for each of the three orders, and uses the client beside the consumer.
async fn bill(client: Client, mut orders: Consumer) -> Result<(), AppError> {
    while let Some(order) = orders.next_before(Offset(3)).await? {
        sleep(2 * SECOND).await;
        client.kv().get("price").await?;
        orders
            .commit_with(&order, [Record::new(format!("for {}", order.offset)).with_topic("invoices")])
            .await?;
    }
    Ok(())
}

#[test]
fn consumer_with_its_own_error_type_joins_again_after_any_outage() {
    // With the long TTL, the task's own request times out although the member keeps its lease.
    for ttl in [10 * SECOND, 600 * SECOND] {
        for_each_outage(async |cluster, outage, duration| {
            let process = cluster.process();
            let client = process.client().await.unwrap();
            append_orders(&client).await;
            let own = client.clone();
            let billing = process.spawn(
                client
                    .consumer("g")
                    .topic("orders")
                    .ttl(ttl)
                    .run(async move |orders| bill(own, orders).await),
            );

            sleep(3 * SECOND).await;
            outage.inject_for(duration, &cluster, &process).await;
            assert_eq!(billing.await.unwrap(), Ok(()), "{outage:?}, {duration:?}");
            assert_eq!(read_values(&client).await[3..], ["for 0", "for 1", "for 2"]);
        });
    }
}

#[test]
fn consumer_that_ignores_its_error_joins_again_with_backoff() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let mut calls = 0;
        let mut terms = client.consumer("g").terms().until(sleep(60 * SECOND));
        loop {
            let term = terms.run_next(async |mut records| {
                calls += 1;
                records.lock().release().await?;
                while let Some(Ok(_)) = records.next().await {}
                Ok::<_, AppError>(())
            });
            match term.await.unwrap() {
                TermOutcome::Interrupted => {}
                outcome => break assert_eq!(outcome, TermOutcome::ShutDown),
            }
        }
        assert!((10..20).contains(&calls), "{calls}");
    });
}

#[test]
fn error_of_another_consumer_is_the_tasks_own() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let run = client.consumer("g").run(async |_| Err::<(), _>(ConsumerError::Superseded));
        assert!(matches!(timeout(SECOND, run).await, Ok(Err(ConsumerError::Superseded))));
    });
}

#[test]
fn fence_on_a_topic_ends_both_loops_and_is_named() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append_orders(&client).await;
        drop(client.lock("other").fence(FenceScope::Topic("invoices".into())).acquire().await.unwrap());

        let consumer = client.consumer("g").topic("orders").run(|orders| bill(client.clone(), orders));
        let producer = client.elected_producer("e").run(async |producer, _| {
            Ok(producer.append(Record::new("x").with_topic("invoices")).await.map(drop)?)
        });
        for ended in [timeout(3 * SECOND, consumer).await, timeout(SECOND, producer).await] {
            let AppError(text) = ended.unwrap().unwrap_err();
            assert!(text.contains(r#"Topic("invoices")"#), "{text}");
        }
    });
}

#[test]
fn shutdown_ends_a_standby_at_once_and_lets_the_active_member_commit() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        append_orders(&client).await;
        let group = client.consumer("g").topic("orders");
        let started = Instant::now();
        let run_for = async |time| {
            let ended = group.clone().run_until(sleep(time), |orders| bill(client.clone(), orders)).await;
            (ended, started.elapsed().as_secs())
        };
        let standby = async {
            sleep(SECOND / 2).await;
            run_for(SECOND).await
        };

        assert_eq!(tokio::join!(run_for(3 * SECOND), standby), ((Ok(None), 4), (Ok(None), 1)));
        assert_eq!(timeout(SECOND, group.join()).await.unwrap().unwrap().group().position, Offset(2));
    });
}

#[test]
fn shutdown_wakes_an_idle_task_and_cancels_a_stuck_one_after_the_ttl() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let started = Instant::now();
        let idle = client.consumer("g").run_until(sleep(SECOND), |orders| bill(client.clone(), orders));
        assert_eq!((idle.await, started.elapsed().as_secs()), (Ok(None), 1));

        let stuck = client.consumer("g").run_until(sleep(SECOND), |_| pending::<Result<(), AppError>>());
        assert_eq!((stuck.await, started.elapsed().as_secs()), (Ok(None), 12));
    });
}

#[test]
fn task_that_cancels_an_append_keeps_its_result() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        for fails in [false, true] {
            let result = || if fails { Err(AppError("no input".into())) } else { Ok(7) };
            let run = client.elected_producer("p").run(async |producer, _| {
                timeout(Duration::ZERO, producer.append(Record::new("x"))).await.unwrap_err();
                sleep(SECOND).await;
                result()
            });
            assert_eq!(timeout(2 * SECOND, run).await, Ok(result()));
        }
        assert_eq!(read_values(&client).await, ["x", "x"]);
    });
}

#[test]
fn shutdown_ends_the_elected_producer_and_a_standby() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let candidate = client.elected_producer("p");
        let task = async |producer: Arc<ElectedProducer>, _| {
            drop(producer.send(Record::new("x")).await?);
            pending::<Result<(), AppError>>().await
        };
        let leader = tokio::spawn(candidate.clone().run_until(sleep(3 * SECOND), task));
        sleep(SECOND).await;

        assert_eq!(candidate.clone().run_until(sleep(SECOND), task).await, Ok(None));
        assert_eq!(leader.await.unwrap(), Ok(None));
        assert_eq!(timeout(SECOND, candidate.campaign()).await.unwrap().unwrap().next_sequence(), 1);
    });
}

#[test]
fn spawned_term_can_mutate_the_callers_variables() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let (sender, mut receiver) = mpsc::channel(1);
        let writer = tokio::spawn(async move {
            let mut written = 0;
            let mut terms = client.elected_producer("p").terms();
            let term = terms.run_next(async |producer, _| {
                while let Some(record) = receiver.recv().await {
                    producer.append(record).await?;
                    written += 1;
                }
                Ok::<_, ElectionError>(())
            });
            (term.await.unwrap(), written)
        });

        sender.send(Record::new("x")).await.unwrap();
        drop(sender);
        assert_eq!(writer.await.unwrap(), (TermOutcome::Finished(()), 1));
    });
}

#[test]
fn task_that_resigns_or_leaves_keeps_its_result() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let producer =
            client.elected_producer("p").run(async |producer, _| Ok::<_, AppError>(producer.resign().await?));
        let consumer = client.consumer("g").run(async |records| Ok(records.leave().await?));
        assert_eq!(
            [timeout(SECOND, producer).await, timeout(SECOND, consumer).await],
            [Ok(Ok(())), Ok(Ok(()))]
        );
    });
}

#[test]
fn shutdown_does_not_hide_a_failed_last_commit() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let run = client.consumer("g").run_until(sleep(SECOND), async |mut records| {
            records.recv().await.unwrap_err();
            records.set_state(vec![0; 1 << 20]);
            records.commit([]).await
        });
        assert!(matches!(run.await, Err(ConsumerError::TooLarge { .. })));
    });
}

#[test]
fn shutdown_in_an_outage_does_not_wait_for_the_request_timeout() {
    simulate(1, 1, async |cluster| {
        let process = cluster.process();
        let client = process.client().await.unwrap();
        let run = client.elected_producer("p").run_until(sleep(SECOND), async |producer, _| {
            process.cut_off();
            Ok::<_, AppError>(producer.append(Record::new("x")).await.map(drop)?)
        });
        assert_eq!(timeout(12 * SECOND, run).await, Ok(Ok(None)));
    });
}
