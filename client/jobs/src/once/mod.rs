//! `once`: a task with a name and a lock of its own. Rust, `sequor once` and Python all use this module.
//!
//! | file | contents |
//! |---|---|
//! | `mod.rs` | the options of a call, and the wait for the task's lock |
//! | `closure_runner.rs` | the front end for Rust closures |
//! | `task_admin.rs` | lists, resolves and deletes tasks |
//! | `keys.rs`, `expiry.rs` | the indexes of the tasks, and the deletion of expired ones |
//!
//! `tools/tests/once_behaviours.toml` specifies the behaviour, and is run against every front end.

mod closure_runner;
mod expiry;
pub(crate) mod keys;
mod task_admin;

use std::time::Duration;

use sequor_client::{
    Client, KvError, LockBuilder, LockError,
    protocol::{ClusterId, Revision, limits::NAME_BYTES_MAX},
    stored::is_valid_object_name,
};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_128;

pub use self::task_admin::{DeletedTasks, delete_tasks, list_tasks, unknown_tasks};
use self::{
    closure_runner::Callbacks,
    keys::{NAMESPACE, task_store},
};
use crate::task::{
    RetryPolicy, TaskAttempt, TaskError, TaskLock, TaskOptions, TaskOutput, TaskStore, quote_for_shell,
};

/// Maximum length of a task name in bytes, so that the lock name `@once/NAME` is valid.
pub const TASK_NAME_BYTES_MAX: usize = NAME_BYTES_MAX - "@once/".len();
/// How long a caller waits for the lock before it reads the task again. The interval doubles up to the maximum.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);

tokio::task_local! {
    /// The cluster and the name of each task whose work or check is being polled, outermost first.
    static ENCLOSING_TASKS: Vec<(ClusterId, String)>;
}

/// Configures a named task and runs it once. Created by [`once`](crate::JobsExt::once).
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `run` or `claim`"]
pub struct RunOnceBuilder {
    client: Client,
    options: TaskOptions,
    arguments_digest: u128,
    ttl: Duration,
    wait: Option<Duration>,
    callbacks: Callbacks,
}

/// The result of [`RunOnceBuilder::claim`].
#[derive(Debug)]
pub enum RunOnceClaimResult {
    /// The task is already done. Holds its stored result.
    Done(TaskOutput),
    /// The task is not done, and the caller now holds its lock.
    Acquired(Box<TaskAttempt>),
}

impl RunOnceBuilder {
    pub(crate) fn new(client: &Client, display_name: String) -> Self {
        let options = TaskOptions {
            resolve_cli_args: format!("once {} --resolve ", quote_for_shell(&display_name)),
            display_name,
            worker: format!("process {}", std::process::id()),
            returns_stored_result: true,
            work_name: "work".to_owned(),
            result_retention: Some(Duration::from_secs(30 * 24 * 3600)),
            expiry_sweep: Some(|store, now_ms| {
                Box::pin(expiry::sweep_expired_tasks(&store.kv, &store.key_name, now_ms))
            }),
            ..TaskOptions::default()
        };
        Self {
            client: client.clone(),
            options,
            arguments_digest: xxh3_128(b""),
            ttl: Duration::from_secs(10),
            wait: None,
            callbacks: Callbacks::default(),
        }
    }

    /// Sets the name of the function or program, which other clients can read. A call with the same task name and
    /// different work fails with [`TaskError::Conflict`]. Default: `work`.
    pub fn work(mut self, work: impl Into<String>) -> Self {
        self.options.work_name = work.into();
        self
    }

    /// Sets the arguments of the work, in any deterministic encoding. A call with the same task name and different
    /// arguments fails with [`TaskError::Conflict`]. The cluster stores only a digest. Default: empty.
    pub fn arguments(mut self, arguments: impl AsRef<[u8]>) -> Self {
        self.arguments_digest = xxh3_128(arguments.as_ref());
        self
    }

    /// Sets a description of this process, which other clients can read. Default: `process` and its process ID.
    pub fn worker(mut self, worker: impl Into<String>) -> Self {
        self.options.worker = worker.into();
        self
    }

    /// Sets the TTL of the lock, which is how long other callers wait if this process dies: 500 ms to an hour. Default:
    /// 10 s. A client's tasks with the same TTL share a lease, so revoking that lease ends the locks of all of them.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long the call may wait in total, for another caller ([`TaskError::Busy`]) and for the end of the
    /// grace period ([`TaskError::Unknown`]). It does not limit the work. Default: no limit.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = Some(wait);
        self
    }

    /// Sets how long after the end of a failed attempt its effect can still arrive. A check's "not done" permits
    /// another attempt only after this time. After a crash, the time counts from when a caller first notices the crash.
    /// Default: 30 s.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.options.policy.grace_period = grace;
        self
    }

    /// Sets how long the task's result is kept. Afterwards the task stays done, and a call fails
    /// with [`TaskError::ResultUnavailable`]. Default: 30 days.
    pub fn retention(mut self, keep: Duration) -> Self {
        self.options.result_retention = Some(keep);
        self
    }

    /// Makes the name expire this long after the task is done or has failed safely. A later call then runs the work as
    /// a new task. A task with an unknown outcome never expires. Default: the name never expires.
    pub fn expire_after(mut self, time: Duration) -> Self {
        self.options.expire_after = Some(time);
        self
    }

    /// Declares that the work is safe to repeat after any failure, including a crash. Use this only for idempotent
    /// work. If the call also has a check, the check decides.
    pub fn retry_on_any(mut self) -> Self {
        self.options.policy.retries_any_failure = true;
        self
    }

    /// Declares that the caller does not need the result of an earlier call. The call then does not read it, and never
    /// fails with [`TaskError::ResultUnavailable`].
    pub fn ignore_result(mut self) -> Self {
        self.options.returns_stored_result = false;
        self
    }

    /// Returns the task's stored result, or acquires the task's lock, waiting while another caller holds it. Use this
    /// instead of [`RunOnceBuilder::run`] if the work is not a Rust closure. `has_check` says whether the caller can
    /// follow [`TaskAction::Check`](crate::TaskAction::Check). Cancel safe.
    ///
    /// The start of a new task is recorded together with its lock. If this process dies before it has released the
    /// attempt, the outcome is therefore unknown, even if the work has not run.
    ///
    /// # Errors
    ///
    /// - [`TaskError::InvalidName`] if the name is invalid.
    /// - [`TaskError::Nested`] if the task's own work makes this call.
    /// - [`TaskError::Conflict`] if the name belongs to other work or other arguments.
    /// - [`TaskError::Busy`] if another caller holds the lock for longer than [`RunOnceBuilder::wait`].
    /// - [`TaskError::ResultUnavailable`] if the task is done, and its result is not stored.
    /// - [`TaskError::Lock`] if a request fails.
    pub async fn claim(&self, has_check: bool) -> Result<RunOnceClaimResult, TaskError> {
        self.claim_with_policy(RetryPolicy { has_check, ..self.options.policy }).await
    }

    /// Like [`RunOnceBuilder::claim`], for work that one call can repeat. `policy` replaces
    /// [`RunOnceBuilder::grace`] and [`RunOnceBuilder::retry_on_any`].
    ///
    /// # Errors
    ///
    /// Fails under the same conditions as [`RunOnceBuilder::claim`].
    pub async fn claim_with_policy(&self, policy: RetryPolicy) -> Result<RunOnceClaimResult, TaskError> {
        if !is_valid_object_name(&self.options.display_name)
            || self.options.display_name.len() > TASK_NAME_BYTES_MAX
        {
            return Err(TaskError::InvalidName);
        }
        if ENCLOSING_TASKS.try_with(|tasks| tasks.contains(&self.cluster_and_task_name())).unwrap_or(false) {
            return Err(TaskError::Nested(self.options.display_name.clone()));
        }

        let options = TaskOptions {
            policy,
            wait_deadline: self.wait.and_then(|wait| Instant::now().checked_add(wait)),
            work_fingerprint: self.work_fingerprint(),
            ..self.options.clone()
        };
        let store = self.task_store();
        let task = store.read().await?;
        if let Some(done) = options.read_stored_output(&store, &task).await? {
            return Ok(RunOnceClaimResult::Done(done));
        }
        if task.revision == Revision(0)
            && let Some(attempt) =
                Box::pin(TaskAttempt::start_new_task(&options, &store, &self.lock_name(), self.ttl)).await
        {
            return Ok(RunOnceClaimResult::Acquired(Box::new(attempt)));
        }
        let lock = self.client.lock(self.lock_name()).allow_reserved_name();
        let lock = self.wait.into_iter().fold(lock, LockBuilder::wait);
        let acquired = tokio::select! {
            biased;
            acquired = Box::pin(lock.ttl(self.ttl).value(self.options.worker.clone()).acquire()) => acquired,
            done = Box::pin(Self::poll_until_done(&options, &store)) => return Ok(RunOnceClaimResult::Done(done)),
        };
        let lock = match acquired {
            Err(LockError::Held { .. } | LockError::TimedOut) => {
                // The holder may be a caller that only reads the result.
                let done = options.read_stored_output(&store, &store.read().await?).await?;
                return done
                    .map(RunOnceClaimResult::Done)
                    .ok_or_else(|| TaskError::Busy(self.options.display_name.clone()));
            }
            lock => lock?,
        };
        let store = task_store(lock.kv().clone(), &self.options.display_name);
        Ok(RunOnceClaimResult::Acquired(Box::new(TaskAttempt::new(options, store, TaskLock::Queued(lock)))))
    }

    /// Returns the worker that currently holds the task's lock, if any.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn current_worker(&self) -> Result<Option<String>, KvError> {
        let holders = self.client.locks().holders(&self.lock_name()).await?;
        Ok(holders.first().map(|holder| String::from_utf8_lossy(&holder.value).into_owned()))
    }

    /// Returns the output once the task is done, so that many waiting callers need not take the lock one by one. It
    /// does not use a watch, because a client has a limited number of them. The wait for the lock reports all errors.
    async fn poll_until_done(options: &TaskOptions, store: &TaskStore) -> TaskOutput {
        let mut interval = POLL_INTERVAL_MIN;
        loop {
            sleep(interval).await;
            if let Ok(task) = store.read().await
                && let Ok(Some(done)) = options.read_stored_output(store, &task).await
            {
                return done;
            }
            interval = (2 * interval).min(POLL_INTERVAL_MAX);
        }
    }

    fn cluster_and_task_name(&self) -> (ClusterId, String) {
        (self.client.config().cluster, self.options.display_name.clone())
    }

    fn task_store(&self) -> TaskStore {
        task_store(self.client.kv(), &self.options.display_name)
    }

    fn lock_name(&self) -> String {
        NAMESPACE.lock_name(&self.options.display_name)
    }

    /// Returns the digest that identifies the work and its arguments.
    fn work_fingerprint(&self) -> u128 {
        xxh3_128(&[&self.arguments_digest.to_le_bytes(), self.options.work_name.as_bytes()].concat())
    }
}
