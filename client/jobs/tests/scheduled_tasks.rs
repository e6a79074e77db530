//! Tests of scheduled runs as tasks: checks, resolutions, lost claims and undecodable values.

use std::time::Duration;

use sequor_client::{Client, KeyRange, KvError, Lease, Lock, LockError, RangeQuery};
use sequor_jobs::{
    CheckOutcome, MissedRunPolicy, RetryOn, Schedule, ScheduleClient, ScheduleError, ScheduledRun,
    SchedulerTickResult, TaskAction, TaskError, TaskResolution, TaskResult, TaskUpdateError, WorkOutcome,
};
use sequor_sim::{SimulatedCluster, simulate};

use crate::schedules::{HOUR_MS, START_MS, execute, interrupt};

/// A worker that is also the scheduler.
struct Worker {
    client: Client,
    schedules: ScheduleClient,
    lock: Lock,
    lease: Lease,
}

impl Worker {
    /// Adds a schedule with two pending runs.
    async fn add(&self, name: &str, check: &[&str]) {
        let mut schedule = Schedule::new("@hourly", ["bill"]);
        schedule.catch_up = MissedRunPolicy::All;
        schedule.retry.check = check.iter().map(ToString::to_string).collect();
        self.schedules.add(name, schedule, START_MS).await.unwrap();
        self.tick().await;
    }

    async fn tick(&self) -> SchedulerTickResult {
        self.schedules.tick(&self.lock, START_MS + 2 * HOUR_MS).await.unwrap()
    }

    async fn claim_first(&self) -> Option<ScheduledRun> {
        self.tick().await;
        let run = self.schedules.oldest_pending_runs().await.unwrap().items.remove(0);
        self.schedules.claim(&run, "worker", &self.lease).await.unwrap()
    }
}

fn with_worker(test: impl AsyncFnOnce(&Worker)) {
    with_cluster_and_worker(async |_, worker| test(worker).await);
}

fn with_cluster_and_worker(test: impl AsyncFnOnce(&SimulatedCluster, &Worker)) {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let schedules = ScheduleClient::new(&client);
        let lock = schedules.scheduler_lock().acquire().await.unwrap();
        let lease = schedules.grant_worker_lease(Duration::from_secs(30)).await.unwrap();
        test(&cluster, &Worker { client, schedules, lock, lease }).await;
    });
}

#[test]
fn next_worker_checks_an_interrupted_run_even_after_the_history_is_pruned() {
    with_worker(async |worker @ Worker { schedules, lease, .. }| {
        worker.add("bill", &["is-billed"]).await;
        interrupt(schedules, &worker.claim_first().await.unwrap(), lease).await;
        schedules.prune_history("bill", 0).await.unwrap();

        let run = worker.claim_first().await.unwrap();
        let mut attempt = schedules.task_attempt(&run, lease);
        assert_eq!(attempt.next_action().await.unwrap(), TaskAction::Check);
        attempt.report_check(CheckOutcome::Done(TaskResult::Absent)).await.unwrap();

        // The worker dies before it finishes the run.
        schedules.release_claim(&run).await.unwrap();
        worker.tick().await;
        assert!(schedules.history("bill", 9).await.unwrap()[0].outcome.is_done());
    });
}

#[test]
fn run_whose_claim_was_lost_before_its_start_executes_only_on_the_next_worker() {
    with_worker(async |worker @ Worker { schedules, lease, .. }| {
        worker.add("bill", &[]).await;
        let lost = worker.claim_first().await.unwrap();
        schedules.release_claim(&lost).await.unwrap();
        let run = worker.claim_first().await.unwrap();
        assert_eq!(run.fire_time_ms, lost.fire_time_ms);

        let action = schedules.task_attempt(&lost, lease).next_action().await;
        assert!(matches!(action, Err(TaskError::Lock(LockError::Lost))), "{action:?}");
        assert!(!schedules.finish_run(&lost).await.unwrap());
        execute(schedules, &run, lease, 0).await;
    });
}

#[test]
fn resolved_run_is_done_or_runs_again_without_an_overlap() {
    with_worker(async |worker @ Worker { schedules, lease, .. }| {
        worker.add("bill", &[]).await;
        let resolve =
            |run: &ScheduledRun, resolution| schedules.resolve_run("bill", run.fire_time_ms, resolution);
        let first = worker.claim_first().await.unwrap();
        interrupt(schedules, &first, lease).await;
        let second = worker.claim_first().await.unwrap();
        resolve(&first, TaskResolution::Again).await.unwrap();
        assert_eq!(worker.claim_first().await, None, "the second run is executing");
        execute(schedules, &second, lease, 1).await;

        let repeated = worker.claim_first().await.unwrap();
        let refused = resolve(&first, TaskResolution::Done(None)).await;
        assert!(matches!(refused, Err(ScheduleError::Task(TaskUpdateError::Running(_)))), "{refused:?}");
        execute(schedules, &repeated, lease, 0).await;
        let refused = resolve(&first, TaskResolution::Again).await;
        assert!(matches!(refused, Err(ScheduleError::Task(TaskUpdateError::AlreadyDone(_)))), "{refused:?}");

        schedules.pause("bill").await.unwrap();
        assert!(matches!(resolve(&second, TaskResolution::Again).await, Err(ScheduleError::Paused(_))));
        resolve(&second, TaskResolution::Done(None)).await.unwrap();
        let status = schedules.statuses().await.unwrap().items.remove(0);
        assert_eq!(
            (status.failure_count_since_success(), status.last_success_fire_time_ms),
            (0, Some(second.fire_time_ms))
        );
    });
}

#[test]
fn undecodable_value_is_reported_and_stops_only_its_own_schedule() {
    for kind in ["definition", "next-fire-time", "pending-run", "task"] {
        with_worker(async |worker @ Worker { client, schedules, lease, .. }| {
            let keys = async |prefix: String| {
                client.kv().all(RangeQuery::new(KeyRange::prefix(prefix))).await.unwrap().page.items
            };
            worker.add("newer", &[]).await;
            interrupt(schedules, &worker.claim_first().await.unwrap(), lease).await;
            let key = keys(format!("\0cron\0{kind}\0")).await.remove(0).key;
            client.kv().put(key.clone(), "\x09").await.unwrap();

            worker.add("intact", &[]).await;
            execute(schedules, &worker.claim_first().await.unwrap(), lease, 0).await;
            assert!(
                schedules
                    .oldest_pending_runs()
                    .await
                    .unwrap()
                    .items
                    .iter()
                    .all(|run| run.schedule_name == "intact")
            );
            assert_eq!(worker.tick().await.decode_errors[0].key, key);
            let pending = schedules.pending_runs(Some("newer")).await.unwrap().try_into_items();
            assert!(matches!(pending, Err(KvError::Decode(error)) if error.key == key));

            schedules.remove("newer").await.unwrap();
            schedules.remove("intact").await.unwrap();
            assert_eq!(keys("\0cron\0".to_owned()).await, []);
        });
    }
}

#[test]
fn success_is_recorded_after_an_outage_of_ten_minutes() {
    with_cluster_and_worker(async |cluster, worker @ Worker { schedules, lease, .. }| {
        worker.add("bill", &[]).await;
        let mut attempt = schedules.task_attempt(&worker.claim_first().await.unwrap(), lease);
        assert_eq!(attempt.next_action().await.unwrap(), TaskAction::Work);

        let broker = cluster.kill_leader().await.unwrap();
        let restart = async {
            tokio::time::sleep(Duration::from_secs(600)).await;
            cluster.restart(broker).unwrap();
        };
        let (recorded, ()) =
            tokio::join!(attempt.report_work(WorkOutcome::Done(TaskResult::Absent)), restart);
        assert!(matches!(recorded, Ok(TaskAction::Return(_))), "{recorded:?}");
    });
}

#[test]
fn replaced_schedule_does_not_make_an_earlier_command_safe_to_repeat() {
    with_worker(async |worker @ Worker { schedules, lease, .. }| {
        worker.add("bill", &[]).await;
        let first = worker.claim_first().await.unwrap();
        let mut idempotent = first.schedule.clone();
        idempotent.retry.retry_on = Some(RetryOn::Any);
        schedules.replace("bill", idempotent, START_MS + 2 * HOUR_MS).await.unwrap();

        interrupt(schedules, &first, lease).await;
        assert_ne!(worker.claim_first().await.unwrap().fire_time_ms, first.fire_time_ms);
    });
}

#[test]
fn late_failure_does_not_undo_the_decision_to_run_again() {
    with_worker(async |worker @ Worker { schedules, lease, .. }| {
        worker.add("bill", &[]).await;
        let run = worker.claim_first().await.unwrap();
        let mut frozen = schedules.task_attempt(&run, lease);
        assert_eq!(frozen.next_action().await.unwrap(), TaskAction::Work);
        schedules.release_claim(&run).await.unwrap();
        schedules.resolve_run("bill", run.fire_time_ms, TaskResolution::Again).await.unwrap();

        let failure = WorkOutcome::Failed { reason: "killed".into(), is_declared_safe: false };
        frozen.report_work(failure).await.unwrap_err();
        assert_eq!(worker.claim_first().await.unwrap().fire_time_ms, run.fire_time_ms);
    });
}
