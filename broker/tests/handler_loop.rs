//! The handler loop: group commit, retries, dead letters and shutdown.

use std::{
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use sequor_broker::testing::Cluster;
use sequor_client::{
    Client, ConsumerError, HandlerError, HandlerLoop, HandlerLoopError, LockError, Offset, Record,
    TailRecord, UnprocessedPolicy,
};
use sequor_sim::simulate;
use tokio::{
    sync::Notify,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use crate::record_helpers::{open_producer, read_values};

const SECOND: Duration = Duration::from_secs(1);

/// Appends orders, and returns a loop that ends after them.
async fn billing<'a>(client: &Client, orders: u64) -> HandlerLoop<'a> {
    let records = (0..orders).map(|number| Record::new(number.to_string()).with_topic("orders"));
    open_producer(client).await.append_batch(records).await.unwrap();
    client.consumer("g").topic("orders").handler_loop().until_offset(Offset(orders))
}

fn invoice(order: &TailRecord) -> Record {
    Record::new(format!("for {}", order.offset)).with_topic("invoices")
}

async fn invoices(client: &Client) -> Vec<u64> {
    read_values(client).await.iter().filter_map(|value| value.strip_prefix("for ")?.parse().ok()).collect()
}

async fn dead_letters(client: &Client) -> Vec<(u64, String)> {
    let all = client.dead_letters().list("g", Offset(0)).await.unwrap();
    all.into_iter().map(|letter| (letter.record.offset.0, letter.reason)).collect()
}

#[test]
fn handler_continues_during_a_commit_up_to_the_documented_bound() {
    for (orders, result_bytes, commits_each, expected) in
        [(9000, 1, false, 4096..=2 * 4096 + 1), (20, 100 << 10, false, 6..=2 * 6 + 1), (3, 1, true, 1..=1)]
    {
        simulate(1, 1, async |cluster| {
            let process = cluster.process();
            let client = process.client().await.unwrap();
            let billing = billing(&client, orders).await;
            let billing = if commits_each { billing.commit_each() } else { billing };

            let calls = AtomicUsize::new(0);
            let run = billing.run(async |_| {
                if calls.fetch_add(1, Relaxed) == 0 {
                    // The tail receives the other orders in the meantime.
                    sleep(SECOND / 2).await;
                    process.cut_off();
                }
                Ok([Record::new(vec![0; result_bytes]).with_topic("invoices")])
            });
            timeout(4 * SECOND, run).await.unwrap_err();
            assert!(expected.contains(&calls.load(Relaxed)), "{calls:?} calls instead of {expected:?}");
        });
    }
}

#[test]
fn fast_handler_needs_few_commits_even_if_its_results_alternate_between_topics() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let billing = billing(&client, 1500).await;
        let revision = async || client.kv().put("probe", "").await.unwrap().0;
        let before = revision().await;

        let run = billing.run(async |order| Ok([invoice(&order), Record::new("sent").with_topic("mails")]));
        assert_eq!(run.await.unwrap().processed, 1500);
        let writes = revision().await - before;
        assert!((3..30).contains(&writes), "{writes} writes");
        assert_eq!(invoices(&client).await, Vec::from_iter(0..1500));
    });
}

#[test]
fn error_ends_a_loop_without_max_attempts_after_the_earlier_records_are_committed() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let run = billing(&client, 5).await.run(async |order| match order.offset {
            Offset(3) => Err("no price".into()),
            _ => Ok([invoice(&order)]),
        });

        let Err(HandlerLoopError::Handler { offset, source, .. }) = run.await else {
            panic!("expected a failure")
        };
        assert_eq!((offset, source.to_string().as_str()), (Offset(3), "no price"));
        assert_eq!(invoices(&client).await, [0, 1, 2]);
        assert_eq!(client.groups().list().await.unwrap().items[0].last_error.as_deref(), Some("no price"));
    });
}

#[test]
fn failed_batch_is_split_until_only_the_bad_record_is_a_dead_letter() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let largest_batch = AtomicUsize::new(0);
        let run = billing(&client, 40).await.max_attempts(2).run_batches(16, async |orders| {
            largest_batch.fetch_max(orders.len(), Relaxed);
            if orders.iter().any(|order| order.offset == Offset(21)) {
                return Err("no price".into());
            }
            Ok(orders.iter().map(invoice).collect::<Vec<_>>())
        });

        let summary = run.await.unwrap();
        assert_eq!((summary.processed, summary.dead_letters, largest_batch.load(Relaxed)), (39, 1, 16));
        assert!(summary.has_reached_end);
        assert_eq!(invoices(&client).await, Vec::from_iter((0..21).chain(22..40)));
        assert_eq!(dead_letters(&client).await, [(21, "no price".to_owned())]);
    });
}

fn check_outage_of_the_handler() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let recovery = Instant::now() + 100 * SECOND;
        let bill = async |order: TailRecord| -> Result<_, HandlerError> {
            if Instant::now() < recovery { Err("the database is down".into()) } else { Ok([invoice(&order)]) }
        };

        let bounded =
            billing(&client, 6).await.max_attempts(2).max_consecutive_dead_letters(3).run(&bill).await;
        assert_eq!(dead_letters(&client).await.len(), 3, "too many dead letters");
        assert!(matches!(bounded, Err(HandlerLoopError::TooManyDeadLetters { offset: Offset(3), .. })));

        let endless = client.consumer("g").topic("orders").handler_loop().until(sleep(170 * SECOND));
        endless.max_attempts(2).max_consecutive_dead_letters(3).run(&bill).await.unwrap();
        assert_eq!(invoices(&client).await, [3, 4, 5]);
    });
}

#[test]
fn outage_of_the_handler_creates_few_dead_letters_and_the_loop_continues_after_it() {
    check_outage_of_the_handler();
}

#[cfg(sequor_bugs)]
#[test]
#[should_panic(expected = "too many dead letters")]
fn check_finds_unlimited_dead_letters() {
    sequor_injected_bugs::Bug::OutageDeadLettered.activate_on_this_thread();
    check_outage_of_the_handler();
}

#[test]
fn large_results_are_staged_and_an_oversized_one_fails_only_its_record() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let attachment = |bytes| Record::new(vec![b'x'; bytes]).with_topic("attachments");
        let run = billing(&client, 4).await.max_attempts(1).run_with_state(async |order, count: u64| {
            let mut results = vec![invoice(&order), Record::new(format!("number {count}"))];
            match order.offset {
                Offset(1) => results.push(attachment(2 << 20)),
                Offset(2) => results.extend([attachment(600_000), attachment(600_000)]),
                _ => {}
            }
            Ok((results, count + 1))
        });
        run.await.unwrap();

        assert_eq!(invoices(&client).await, [0, 2, 3]);
        let mut numbers = read_values(&client).await;
        numbers.retain(|value| value.starts_with("number"));
        assert_eq!(numbers, ["number 0", "number 1", "number 2"]);
        let letters = dead_letters(&client).await;
        assert!(matches!(&letters[..], [(1, reason)] if reason.contains("does not fit")), "{letters:?}");
    });
}

#[test]
fn result_that_the_brokers_reject_fails_only_its_record() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let run = billing(&client, 5).await.max_attempts(1).run(async |order| {
            Ok([if order.offset == Offset(3) {
                invoice(&order).with_topic("missing#7")
            } else {
                invoice(&order)
            }])
        });
        assert_eq!(run.await.unwrap().dead_letters, 1);
        assert_eq!(invoices(&client).await, [0, 1, 2, 4]);
    });
}

#[test]
fn call_outlasts_an_outage_that_is_shorter_than_the_ttl() {
    simulate(1, 1, async |cluster| {
        let process = cluster.process();
        let client = process.client().await.unwrap();
        drop(billing(&client, 1).await);
        let group =
            client.consumer("g").topic("orders").ttl(600 * SECOND).handler_loop().until_offset(Offset(1));
        let run = group.run(async |order| {
            process.cut_off();
            sleep(70 * SECOND).await;
            process.reconnect();
            Ok([invoice(&order)])
        });
        assert_eq!(timeout(90 * SECOND, run).await.unwrap().unwrap().processed, 1);
    });
}

#[test]
fn backoff_keeps_growing_after_a_restart() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        drop(billing(&client, 1).await);

        // In virtual time, the first member fails at 0, 10 and 30 s. The next one fails once, and waits for 80 s.
        for expected_failures in [3, 4] {
            let member = client.consumer("g").topic("orders").handler_loop().until(sleep(60 * SECOND));
            let member = member.max_attempts(100).backoff(10 * SECOND, 1000 * SECOND);
            member.run(async |_| Err::<[Record; 0], _>("no price".into())).await.unwrap();

            let groups = client.groups().list().await.unwrap().items;
            assert_eq!(groups[0].failures, expected_failures);
            assert_eq!(groups[0].last_error.as_deref(), Some("no price"));
        }
    });
}

#[test]
fn loop_with_an_end_offset_leaves_the_later_records_to_the_next_member() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        billing(&client, 3).await.until_offset(Offset(1)).run(async |_| Ok([])).await.unwrap();

        let mut next = client.consumer("g").topic("orders").join().await.unwrap();
        assert_eq!(next.recv().await.unwrap().offset, Offset(1));
    });
}

#[test]
fn failing_record_that_is_trimmed_counts_as_no_dead_letter() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        drop(billing(&client, 1).await);
        let group =
            client.consumer("g").topic("orders").skip_trimmed().handler_loop().until_offset(Offset(1));
        let run = group.max_attempts(1).run(async |_| {
            client.topics().trim("orders", Offset(1), UnprocessedPolicy::Delete).await?;
            Err::<[Record; 0], _>("no price".into())
        });
        assert_eq!((run.await.unwrap().dead_letters, dead_letters(&client).await), (0, vec![]));
    });
}

#[test]
fn handler_that_does_not_match_the_stored_state_processes_nothing() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        billing(&client, 1).await.run_with_state(async |_, count: u64| Ok(([], count + 1))).await.unwrap();

        let group = || client.consumer("g").topic("orders").handler_loop();
        assert!(matches!(group().run(async |_| Ok([])).await, Err(HandlerLoopError::UnusedState(_))));
        let other_type = group().run_with_state(async |_, text: String| Ok(([], text))).await;
        assert!(matches!(other_type, Err(HandlerLoopError::State(_))));
    });
}

#[test]
fn shutdown_commits_the_current_record_and_a_standby_gives_up_after_its_timeout() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let active = billing(&client, 5).await.until(sleep(3 * SECOND)).run(async |order| {
            sleep(2 * SECOND).await;
            Ok([invoice(&order)])
        });
        let active = tokio::spawn(active);
        sleep(SECOND).await;

        let standby = client.consumer("g").topic("orders").handler_loop().join_timeout(SECOND);
        let standby = standby.run(async |_| Ok([])).await;
        assert!(matches!(standby, Err(HandlerLoopError::Consumer(ConsumerError::Lock(LockError::TimedOut)))));
        let summary = active.await.unwrap().unwrap();
        assert_eq!((summary.processed, summary.has_reached_end), (2, false));
        let next = timeout(SECOND, client.consumer("g").topic("orders").join()).await.unwrap().unwrap();
        assert_eq!(next.group().position, Offset(2));
    });
}

#[test]
fn idle_loop_wakes_for_a_retried_dead_letter_and_follows_a_seek() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        billing(&client, 1)
            .await
            .max_attempts(1)
            .run(async |_| Err::<[Record; 0], _>("bug".into()))
            .await
            .unwrap();

        let calls = Mutex::new(Vec::new());
        let operator = async {
            sleep(5 * SECOND).await;
            assert!(client.dead_letters().retry("g", Offset(0)).await.unwrap());
            sleep(6 * SECOND).await;
            assert_eq!((invoices(&client).await, dead_letters(&client).await), (vec![0], vec![]));
            assert!(client.groups().seek("g", Offset(0)).await.unwrap());
            sleep(6 * SECOND).await;
        };
        let run = client.consumer("g").topic("orders").handler_loop().until(operator).run(async |order| {
            calls.lock().unwrap().push(order.offset);
            Ok([invoice(&order)])
        });
        run.await.unwrap();
        assert_eq!(*calls.lock().unwrap(), [Offset(0); 2]);
    });
}

#[test]
fn dead_letter_that_is_deleted_during_its_retry_has_no_result_and_does_not_return() {
    for retry_succeeds in [true, false] {
        simulate(1, 1, async |cluster| {
            let client = cluster.client().await.unwrap();
            let failing = billing(&client, 1).await.max_attempts(1);
            failing.run(async |_| Err::<[Record; 0], _>("bug".into())).await.unwrap();
            assert!(client.dead_letters().retry("g", Offset(0)).await.unwrap());

            let retrying = client.consumer("g").topic("orders").handler_loop().until_offset(Offset(1));
            let run = retrying.max_attempts(1).run(async |order| {
                assert!(client.dead_letters().delete("g", order.offset).await.unwrap());
                if retry_succeeds { Ok([invoice(&order)]) } else { Err("bug".into()) }
            });
            run.await.unwrap();
            assert_eq!((invoices(&client).await, dead_letters(&client).await), (vec![], vec![]));
        });
    }
}

#[tokio::test]
async fn handler_that_blocks_its_thread_beyond_the_ttl_is_told_the_cause_and_the_remedy_works() {
    static WARNING: OnceLock<String> = OnceLock::new();
    static HAS_WARNED: Notify = Notify::const_new();
    fn warn(message: &str) {
        if message.contains("blocked") && WARNING.set(message.to_owned()).is_ok() {
            HAS_WARNED.notify_one();
        }
    }
    fn blocking_work() {
        thread::sleep(SECOND * 11 / 10);
    }

    let cluster = Cluster::start(1).await.unwrap();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    drop(billing(&client, 1).await);
    let group = || client.consumer("g").topic("orders").ttl(SECOND).handler_loop();

    let blocking = group().warn_with(warn).until(HAS_WARNED.notified()).run(async |order| {
        blocking_work();
        Ok([invoice(&order)])
    });
    timeout(30 * SECOND, blocking).await.unwrap().unwrap();
    let warning = WARNING.get().unwrap();
    assert!(
        ["TTL of 1s", "spawn_blocking", "raise `ttl`"].iter().all(|part| warning.contains(part)),
        "{warning}"
    );

    let remedied = group().until_offset(Offset(1)).run(async |order| {
        spawn_blocking(blocking_work).await?;
        Ok([invoice(&order)])
    });
    timeout(30 * SECOND, remedied).await.unwrap().unwrap();
    assert_eq!(invoices(&client).await, [0]);
}
