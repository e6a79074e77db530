//! Waits for the client tasks to finish after the last fault, as long as they make progress and all brokers are
//! running.
//!
//! The clients' total time is unpredictable, so the timeout applies only to the time without progress. Without it, a
//! log that no broker can deliver would block the run forever.

use std::time::Duration;

use sequor_cli::local_cluster::cluster::POLL_INTERVAL;
use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use tokio::{
    task::{JoinError, JoinSet},
    time::{Instant, timeout},
};

/// Waits for a group of tasks to finish, and times out if they stop making progress.
#[derive(Debug)]
pub(super) struct TaskDrainer {
    /// A description of the tasks, for the error message.
    pub(super) task_description: &'static str,
    /// Maximum time without progress.
    pub(super) stall_timeout: Duration,
}

impl TaskDrainer {
    /// Waits until all tasks have finished. `progress` returns a counter of their progress, and `check` verifies that
    /// all brokers are running.
    ///
    /// # Errors
    /// Fails if a task fails, if there is no progress within the timeout, or if `check` fails.
    pub(super) async fn wait(
        &self,
        tasks: &mut JoinSet<Result<(), CliError>>,
        progress: impl Fn() -> u64,
        mut check: impl FnMut() -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let mut last = progress();
        let mut since = Instant::now();
        while !tasks.is_empty() {
            if let Ok(Some(ended)) = timeout(POLL_INTERVAL, tasks.join_next()).await {
                unwrap_join_result(ended)?;
                since = Instant::now();
            }
            check()?;
            let now = progress();
            if now != last {
                last = now;
                since = Instant::now();
            }

            if since.elapsed() > self.stall_timeout {
                let what = self.task_description;
                let seconds = self.stall_timeout.as_secs();
                return Err(CliExitCode::Unhealthy.with_message(format!(
                    "the workload is stuck although all faults are healed: {what} made no progress for \
                     {seconds} s"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the first error among the tasks that have finished, without waiting for the others.
pub(super) fn reap_finished_tasks(tasks: &mut JoinSet<Result<(), CliError>>) -> Result<(), CliError> {
    std::iter::from_fn(|| tasks.try_join_next()).try_for_each(unwrap_join_result)
}

/// Returns a finished task's result, or resumes its panic.
fn unwrap_join_result(ended: Result<Result<(), CliError>, JoinError>) -> Result<(), CliError> {
    ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

#[cfg(test)]
mod tests {
    use std::{
        future::pending,
        sync::{
            Arc,
            atomic::{AtomicU64, Ordering},
        },
    };

    use tokio::time::sleep;

    use super::*;

    const MINUTE: TaskDrainer =
        TaskDrainer { task_description: "nothing", stall_timeout: Duration::from_secs(60) };

    fn error_text(result: Result<(), CliError>) -> String {
        match result {
            Err(failure @ CliError::Message { .. }) => failure.to_string(),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_tasks_time_out() {
        let mut tasks = JoinSet::<Result<(), CliError>>::new();
        tasks.spawn(pending());
        let text = error_text(MINUTE.wait(&mut tasks, || 7, || Ok(())).await);
        assert!(text.contains("nothing"), "{text}");
    }

    #[tokio::test(start_paused = true)]
    async fn wait_continues_while_tasks_make_progress() {
        let progress = Arc::new(AtomicU64::new(0));
        let mut tasks = JoinSet::<Result<(), CliError>>::new();
        let worker = Arc::clone(&progress);
        tasks.spawn(async move {
            for _ in 0..20 {
                sleep(MINUTE.stall_timeout / 10).await;
                worker.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        });

        let result = MINUTE.wait(&mut tasks, || progress.load(Ordering::Relaxed), || Ok(())).await;
        result.unwrap_or_else(|error| panic!("{error:?}"));
        assert_eq!(progress.load(Ordering::Relaxed), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn broker_exit_ends_the_wait() {
        let mut tasks = JoinSet::<Result<(), CliError>>::new();
        tasks.spawn(pending());
        let dead = || Err(CliExitCode::Unhealthy.with_message("broker 2 exited unexpectedly"));
        let text = error_text(
            TaskDrainer { stall_timeout: Duration::MAX, ..MINUTE }.wait(&mut tasks, || 7, dead).await,
        );
        assert!(text.contains("broker 2"), "{text}");
    }
}
