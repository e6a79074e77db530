//! Simulation tests of `once`: callers that race, are cancelled, or are frozen in the middle of their task.
//! `tools/tests/once_behaviours.toml` covers sequences of calls.

use std::{
    convert::Infallible,
    future::ready,
    io,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::future::try_join_all;
use sequor_client::{
    Client, KeyRange, RangeQuery,
    protocol::{GetStatusRequest, KeepAliveRequest},
};
use sequor_jobs::{
    DeletedTasks, JobsExt, RunOnceBuilder, RunOnceClaimResult, TaskAction, TaskAttempt, TaskError,
    TaskOutput, TaskResolution, TaskResult, TaskUpdateError, WorkOutcome, delete_tasks, unknown_tasks,
};
use sequor_sim::{NetworkProfile, simulate};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// A bank without idempotency keys. It books a charge some time after the request, even if its client has gone.
#[derive(Clone, Default)]
struct Bank(Arc<AtomicU32>);

impl Bank {
    fn charges(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    /// Charges once. The bank books after `delay`, and the work gives up after `time_limit`.
    async fn pay(
        &self,
        once: RunOnceBuilder,
        delay: Duration,
        time_limit: Duration,
    ) -> Result<TaskOutput, TaskError> {
        let bank = self.clone();
        let checked = self.clone();
        let once = once.check(move || ready(Ok::<_, Infallible>((checked.charges() > 0).then_some("found"))));
        let request = async move {
            sleep(delay).await;
            bank.0.fetch_add(1, Ordering::Relaxed);
        };
        once.run(move |_| async move { timeout(time_limit, tokio::spawn(request)).await.map(|_| "paid") })
            .await
    }
}

async fn succeed(once: RunOnceBuilder) -> Result<TaskOutput, TaskError> {
    once.run(|_| ready(Ok::<_, Infallible>("second"))).await
}

async fn start(once: RunOnceBuilder) -> Box<TaskAttempt> {
    let Ok(RunOnceClaimResult::Acquired(mut attempt)) = once.claim(false).await else {
        panic!("not claimed")
    };
    assert_eq!(attempt.next_action().await.unwrap(), TaskAction::Work);
    attempt
}

async fn task_keys(client: &Client, prefix: &str) -> usize {
    let keys = client.kv().all(RangeQuery::new(KeyRange::prefix("\0once\0"))).await.unwrap().page.items;
    keys.iter().filter(|item| String::from_utf8_lossy(&item.key).contains(&format!("\0{prefix}"))).count()
}

#[test]
fn concurrent_callers_get_one_result_despite_a_leader_crash() {
    for seed in 0..5 {
        simulate(seed, 3, |cluster| async move {
            let runs = Arc::new(AtomicU32::new(0));
            let mut calls = Vec::new();
            for caller in 0..4 {
                let client = cluster.client().await.unwrap();
                let runs = Arc::clone(&runs);
                let once = client.once("close").retry_on(|_: &io::Error| true);
                calls.push(tokio::spawn(once.run(move |_| async move {
                    sleep(SECOND).await;
                    match runs.fetch_add(1, Ordering::Relaxed) {
                        0 => Err(io::Error::other("not this time")),
                        _ => Ok(format!("by {caller}")),
                    }
                })));
            }

            sleep(Duration::from_millis(400 * seed + 1)).await;
            cluster.kill_leader().await.unwrap();
            let mut done = Vec::new();
            for call in calls {
                match call.await.unwrap() {
                    Err(TaskError::Failed(_)) => {}
                    other => done.push(other.unwrap()),
                }
            }

            assert_eq!((done.len(), runs.load(Ordering::Relaxed)), (3, 2));
            assert!(done.iter().all(|each| each.result == done[0].result));
            assert_eq!(done.iter().filter(|each| each.finished_earlier_ms.is_none()).count(), 1);
        });
    }
}

#[test]
fn waiting_callers_do_not_take_the_lock_one_by_one() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        cluster.set_network_profile(&NetworkProfile::default().delay(SECOND / 50..=SECOND / 50));
        let work = async |_| {
            sleep(SECOND).await;
            Ok::<_, Infallible>("done")
        };
        let started = cluster.elapsed();
        try_join_all((0..100).map(|_| client.once("task").run(work))).await.unwrap();
        assert!(cluster.elapsed() - started < 5 * SECOND, "{:?}", cluster.elapsed() - started);
    });
}

#[test]
fn work_of_a_frozen_caller_has_an_unknown_outcome_and_does_not_resume() {
    simulate(1, 1, |cluster| async move {
        let process = cluster.process();
        let client = cluster.client().await.unwrap();
        let slow = process.client().await.unwrap().once("close").worker("the frozen one").run(|_| async {
            sleep(5 * SECOND).await;
            Err::<&str, _>("it has gone on")
        });
        let slow = process.spawn(slow);
        sleep(SECOND).await;
        process.freeze();

        let rejected = succeed(client.once("close")).await;
        assert!(
            matches!(&rejected, Err(TaskError::Unknown { outcome, .. }) if outcome.worker == "the frozen one"),
            "{rejected:?}"
        );
        assert_eq!(succeed(client.once("close").retry_on_any()).await.unwrap().result.unwrap(), "second");

        process.thaw();
        assert!(matches!(slow.await.unwrap(), Err(TaskError::Unknown { source: None, .. })));
        assert!(matches!(succeed(client.once("close").work("other")).await, Err(TaskError::Conflict { .. })));
    });
}

#[test]
fn effect_that_arrives_after_a_timeout_is_not_repeated() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let bank = Bank::default();
        let first = bank.pay(client.once("pay"), 20 * SECOND, SECOND).await;
        assert!(matches!(first, Err(TaskError::Unknown { source: Some(_), .. })), "{first:?}");
        let second = bank.pay(client.once("pay"), 20 * SECOND, SECOND).await.unwrap();
        sleep(60 * SECOND).await;
        assert_eq!((second.result.unwrap(), bank.charges()), ("found".into(), 1));
    });
}

#[test]
fn cancelled_caller_holds_the_lock_until_its_work_ends() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let bank = Bank::default();
        let once = || client.once("pay").grace(Duration::ZERO);
        timeout(SECOND, bank.pay(once(), 60 * SECOND, 90 * SECOND)).await.unwrap_err();
        assert!(matches!(succeed(once().wait(SECOND)).await, Err(TaskError::Busy(_))));
        assert!(matches!(once().resolve(TaskResolution::Again).await, Err(TaskUpdateError::Running(_))));
        let second = bank.pay(once(), SECOND, 90 * SECOND).await.unwrap();
        sleep(90 * SECOND).await;
        assert_eq!((second.result.unwrap(), bank.charges()), ("paid".into(), 1));
    });
}

#[test]
fn caller_that_is_cancelled_in_the_grace_period_runs_nothing() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let bank = Bank::default();
        start(client.once("pay")).await.release().await.unwrap();
        timeout(SECOND, bank.pay(client.once("pay"), SECOND, 2 * SECOND)).await.unwrap_err();
        sleep(60 * SECOND).await;
        assert_eq!((bank.charges(), client.once("pay").current_worker().await.unwrap()), (0, None));
        let second = timeout(5 * SECOND, bank.pay(client.once("pay"), SECOND, 2 * SECOND)).await;
        assert_eq!(second.expect("the grace period has passed").unwrap().result.unwrap(), "paid");
    });
}

#[test]
fn work_that_ends_after_its_lock_was_lost_is_recorded_unless_it_was_restarted() {
    simulate(1, 1, |cluster| async move {
        let process = cluster.process();
        let other = cluster.client().await.unwrap();
        let client = process.client().await.unwrap();
        let mut attempts = Vec::new();
        for name in ["untouched", "noticed", "restarted"] {
            attempts.push(start(client.once(name)).await);
        }
        process.cut_off();
        sleep(20 * SECOND).await;
        assert!(matches!(succeed(other.once("noticed")).await, Err(TaskError::Unknown { .. })));

        succeed(other.once("restarted").retry_on_any()).await.unwrap();
        process.reconnect();
        let mut reports = Vec::new();
        for attempt in &mut attempts {
            reports.push(attempt.report_work(WorkOutcome::Done(TaskResult::Value("first".into()))).await);
        }
        assert!(matches!(reports[..], [Ok(_), Ok(_), Err(TaskError::Superseded(_))]), "{reports:?}");
        for (name, result) in [("untouched", "first"), ("noticed", "first"), ("restarted", "second")] {
            assert_eq!(succeed(other.once(name)).await.unwrap().result.unwrap(), result);
        }
    });
}

#[test]
fn expired_and_deleted_tasks_leave_no_keys() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let large = client.once("a/1").expire_after(60 * SECOND).retention(10 * SECOND);
        large.run(|_| ready(Ok::<_, Infallible>(vec![0; 300_000]))).await.unwrap();

        for (later, keys) in [("a/2", 2), ("a/3", 0)] {
            sleep(40 * SECOND).await;
            succeed(client.once(later)).await.unwrap();
            assert_eq!(task_keys(&client, "a/1").await, keys, "first the result expires, and then the name");
        }

        for number in 0..300 {
            succeed(client.once(format!("a/many/{number}"))).await.unwrap();
        }
        succeed(client.once("b")).await.unwrap();
        start(client.once("a/unknown")).await.release().await.unwrap();

        let _running = start(client.once("a/running")).await;
        assert_eq!(delete_tasks(&client, "a/").await.unwrap(), DeletedTasks { deleted: 302, kept_count: 2 });
        assert_eq!((task_keys(&client, "a/").await, task_keys(&client, "b").await), (4, 3));
        let unknown = unknown_tasks(&client, "").await.unwrap().items;
        assert_eq!(unknown.iter().map(|task| &*task.name).collect::<Vec<_>>(), ["a/unknown"]);
        assert!(matches!(delete_tasks(&client, "").await, Err(TaskUpdateError::EmptyPrefix)));
    });
}

#[test]
fn new_task_costs_two_entries_and_leaves_no_lease() {
    simulate(1, 1, |cluster| async move {
        let client = cluster.client().await.unwrap();
        let entries = async || client.call(GetStatusRequest).await.unwrap().status.last_index;
        succeed(client.once("first")).await.unwrap();
        let before = entries().await;
        for number in 0..50 {
            succeed(client.once(format!("task/{number}"))).await.unwrap();
        }
        assert_eq!(entries().await - before, 100);

        try_join_all((0..2000).map(|number| succeed(client.once(format!("many/{number}"))))).await.unwrap();
        assert_eq!(client.locks().holders_with_prefix("").await.unwrap().items, []);
        let running = start(client.once("last")).await;
        let lease = client.locks().holders_with_prefix("").await.unwrap().items[0].1.lease;
        running.release().await.unwrap();
        sleep(11 * SECOND).await;
        let renewal = client.call(KeepAliveRequest { sessions: vec![lease.into()] }).await.unwrap();
        assert_eq!(renewal.ttls_ms, [0]);
    });
}

#[test]
fn claim_that_is_cancelled_at_any_moment_leaves_the_task_new() {
    simulate(1, 1, |cluster| async move {
        let other = cluster.client().await.unwrap();
        cluster.set_network_profile(&NetworkProfile::default().delay(SECOND / 100..=SECOND / 100));
        for millis in (0..150).step_by(5) {
            let client = cluster.client().await.unwrap();
            let name = format!("task/{millis}");
            drop(timeout(Duration::from_millis(millis), client.once(&name).claim(false)).await);
            if millis % 10 == 0 {
                client.close().await.unwrap();
            }
            assert_eq!(succeed(other.once(name)).await.unwrap().finished_earlier_ms, None);
        }
    });
}

#[test]
fn lock_whose_release_failed_becomes_free_while_its_lease_lives_on() {
    simulate(1, 1, |cluster| async move {
        let process = cluster.process();
        let other = cluster.client().await.unwrap();
        let client = process.client().await.unwrap();
        let once = |name| client.once(name).ttl(600 * SECOND);
        let released = start(once("released")).await;
        let running = start(once("running")).await;
        process.cut_off();
        assert!(released.release().await.is_err());

        process.reconnect();
        succeed(other.once("released").retry_on_any().wait(60 * SECOND)).await.unwrap();
        assert!(!running.validity().remaining().is_zero());
        assert_eq!(other.locks().holders_with_prefix("").await.unwrap().items.len(), 1);
    });
}
