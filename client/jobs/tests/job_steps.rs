//! Tests of job steps, which are tasks under the lock of their run.

use std::time::Duration;

use sequor_client::LockError;
use sequor_jobs::{
    CHUNKED_VALUE_BYTES_MAX, CheckOutcome, JobRunHandle, JobStepRunner, RetryPolicy, TaskAction, TaskAttempt,
    TaskError, TaskResolution, TaskResult, TaskState, WorkOutcome, list_runs,
};
use sequor_sim::simulate;

const TTL: Duration = Duration::from_secs(10);

fn with_runner(test: impl AsyncFnOnce(JobStepRunner)) {
    simulate(1, 1, async |cluster| {
        let run = JobRunHandle::new(&cluster.client().await.unwrap(), "job", "1");
        test(run.run("host-1", TTL).await.unwrap()).await;
    });
}

async fn first_action(runner: &JobStepRunner, step: &str) -> Result<TaskAction, TaskError> {
    runner.step_attempt(step, RetryPolicy::default())?.next_action().await
}

async fn start(runner: &JobStepRunner, step: &str) -> TaskAttempt {
    let mut attempt = runner.step_attempt(step, RetryPolicy::default()).unwrap();
    assert_eq!(attempt.next_action().await.unwrap(), TaskAction::Work);
    attempt
}

fn done(result: &str) -> WorkOutcome {
    WorkOutcome::Done(TaskResult::Value(result.to_owned().into()))
}

#[test]
fn invalid_job_name_run_id_or_step_name_is_rejected() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        for (job, run) in [("job", ""), ("", "1"), ("job", "1\r")] {
            let runner = JobRunHandle::new(&client, job, run).run("host-1", TTL).await;
            assert!(matches!(runner, Err(TaskError::InvalidJobRun)));
        }
        let runner = JobRunHandle::new(&client, "job", "1").run("host-1", TTL).await.unwrap();
        assert!(matches!(first_action(&runner, "a\0b").await, Err(TaskError::InvalidStep)));
    });
}

#[test]
fn runs_with_slashes_in_their_names_have_separate_locks() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let mut runners = Vec::new();
        for (job, run) in [("a/b", "c"), ("a", "b/c"), ("a", "b%2Fc")] {
            let handle = JobRunHandle::new(&client, job, run);
            assert_eq!(handle.current_worker().await.unwrap(), None, "{job} {run}");
            runners.push(handle.run("host-1", TTL).await.unwrap());
        }
    });
}

#[test]
fn step_that_is_done_starts_again_only_after_a_resolution() {
    with_runner(async |runner| {
        start(&runner, "bill").await.report_work(done("")).await.unwrap();
        assert!(matches!(first_action(&runner, "bill").await, Ok(TaskAction::Return(_))));

        runner.resolve("bill", TaskResolution::Again).await.unwrap();
        start(&runner, "bill").await;
        let history = runner.handle().history().await.unwrap();
        let states: Vec<_> = history.iter().map(|step| step.state.as_str()).collect();
        assert_eq!(states, ["running", "done", "failed", "running"]);
    });
}

#[test]
fn interrupted_step_starts_again_only_after_a_check_and_the_grace_period() {
    with_runner(async |runner| {
        start(&runner, "bill").await;
        assert!(matches!(first_action(&runner, "bill").await, Err(TaskError::Unknown { .. })));

        let mut policy = RetryPolicy::default();
        policy.has_check = true;
        for grace in [Duration::from_secs(3600), Duration::ZERO] {
            policy.grace_period = grace;
            let mut attempt = runner.step_attempt("bill", policy).unwrap();
            assert_eq!(attempt.next_action().await.unwrap(), TaskAction::Check);
            let action = attempt.report_check(CheckOutcome::NotDone).await.unwrap();
            assert_eq!(action == TaskAction::Work, grace.is_zero(), "{action:?}");
        }
    });
}

#[test]
fn retries_back_off_until_they_are_used_up() {
    with_runner(async |runner| {
        let mut policy = RetryPolicy::default();
        policy.retries_max = 2;
        let mut attempt = runner.step_attempt("bill", policy).unwrap();
        for expected in [
            TaskAction::Wait(policy.initial_backoff),
            TaskAction::Wait(2 * policy.initial_backoff),
            TaskAction::Fail,
        ] {
            assert_eq!(attempt.next_action().await.unwrap(), TaskAction::Work);
            let failure = WorkOutcome::Failed { reason: "busy".into(), is_declared_safe: true };
            assert_eq!(attempt.report_work(failure).await.unwrap(), expected);
        }
        assert_eq!(runner.handle().started_steps().await.unwrap()[0].attempt_count, 3);
    });
}

#[test]
fn runner_without_its_lock_records_an_outcome_but_starts_no_step() {
    with_runner(async |runner| {
        let run = runner.handle().clone();
        let mut running = start(&runner, "bill").await;
        let mut next = runner.step_attempt("send", RetryPolicy::default()).unwrap();
        runner.release_lock().await.unwrap();
        assert!(matches!(run.started_steps().await.unwrap()[0].state, TaskState::Unknown(_)));

        running.report_work(done("")).await.unwrap();
        assert_eq!(run.started_steps().await.unwrap()[0].state, TaskState::Done);
        assert!(matches!(next.next_action().await, Err(TaskError::Lock(LockError::Lost))));
    });
}

#[test]
fn step_result_can_exceed_the_transaction_size_limit() {
    with_runner(async |runner| {
        let large = "1234567".repeat(300_000);
        start(&runner, "list-all").await.report_work(done(&large)).await.unwrap();
        start(&runner, "list")
            .await
            .report_work(done(&"x".repeat(CHUNKED_VALUE_BYTES_MAX + 1)))
            .await
            .unwrap();

        assert_eq!(runner.handle().step_result("list-all").await.unwrap().unwrap().bytes, large);
        assert!(!runner.handle().step_result("list").await.unwrap().unwrap().is_complete);
    });
}

#[test]
fn undecodable_step_or_run_is_an_error_that_names_its_key() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let runner = JobRunHandle::new(&client, "job", "one").run("host-1", TTL).await.unwrap();
        client.kv().put("\0job\0task\0job\0one\0bill", "\x09").await.unwrap();
        let error = first_action(&runner, "bill").await.unwrap_err().to_string();
        assert!(error.contains(r"\x00job\x00task\x00job\x00one\x00bill"), "{error}");

        let key = "\0job\0run\0job\0one";
        client.kv().put(key, "\x09").await.unwrap();
        assert_eq!(list_runs(&client, None).await.unwrap().decode_errors[0].key, key);
    });
}
