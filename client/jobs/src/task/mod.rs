//! Runs a named task once. Every front end (Rust, `sequor once` and Python) uses the decisions of this module.
//!
//! ```text
//!   new ──start──► running ──────── success ─────────► done ── expiry, or deletion ──► new
//!                   ▲ │ └── a failure declared safe ──► failed ── the next call ──► running
//!                   │ └── any other failure, or a crash ──► unknown ── a check, or an operator ──► done
//!                   └──── a check after the grace period, `retry_on_any`, or an operator ───┘
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `mod.rs` | the options of a call, and the wait for the task's lock |
//! | `attempt.rs` | tells a front end what to do next, and records what it reports |
//! | `closure_runner.rs` | the front end for Rust closures |
//! | `task_admin.rs` | lists, resolves and deletes tasks |
//! | `task_lock.rs` | the two ways to hold a task's lock |
//! | `task_store.rs` | the keys of a task |
//! | `outcomes.rs`, `error.rs` | what front ends report and receive |
//!
//! `tools/tests/once_behaviours.toml` specifies the behaviour, and is run against every front end.

mod attempt;
mod closure_runner;
mod error;
mod outcomes;
mod retry_policy;
mod task_admin;
mod task_lock;
mod task_store;

use std::time::Duration;

use sequor_client::{
    Client, KvError, LockError,
    protocol::{ClusterId, Revision, limits::NAME_BYTES_MAX},
    reserved_keys::is_valid_name,
};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_128;

pub use self::{
    attempt::RunOnceAttempt,
    error::{RunOnceError, TaskUpdateError, UnknownOutcome, WorkError},
    outcomes::{CheckOutcome, RunOnceOutput, TaskAction, TaskResult, WorkOutcome},
    retry_policy::{DEFAULT_GRACE, RetryPolicy, RetryStep},
    task_admin::{
        DeletedTasks, TaskResolution, TaskState, TaskSummary, delete_tasks, list_tasks, unknown_tasks,
    },
};
use self::{
    closure_runner::Callbacks,
    task_lock::TaskLock,
    task_store::{StoredResult, StoredState, StoredTask, TaskStore},
};

/// Maximum length of a task name in bytes, so that the lock name `run/once/NAME/1` is valid.
const ONCE_BYTES_MAX: usize = NAME_BYTES_MAX - "run/once//1".len();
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
    name: String,
    work: String,
    arguments_digest: u128,
    worker: String,
    ttl: Duration,
    wait: Option<Duration>,
    grace: Duration,
    retention: Duration,
    expire_after: Option<Duration>,
    retries_any: bool,
    ignores_result: bool,
    callbacks: Callbacks,
}

/// The result of [`RunOnceBuilder::claim`].
#[derive(Debug)]
pub enum RunOnceClaimResult {
    /// The task is already done. Holds its stored result.
    Done(RunOnceOutput),
    /// The task is not done, and the caller now holds its lock.
    Acquired(Box<RunOnceAttempt>),
}

impl RunOnceBuilder {
    pub(crate) fn new(client: &Client, name: String) -> Self {
        Self {
            client: client.clone(),
            name,
            work: "work".to_owned(),
            arguments_digest: xxh3_128(b""),
            worker: format!("process {}", std::process::id()),
            ttl: Duration::from_secs(10),
            wait: None,
            grace: DEFAULT_GRACE,
            retention: Duration::from_secs(30 * 24 * 3600),
            expire_after: None,
            retries_any: false,
            ignores_result: false,
            callbacks: Callbacks::default(),
        }
    }

    /// Sets the name of the function or program, which other clients can read. A call with the same task name and
    /// different work fails with [`RunOnceError::Conflict`]. Default: `work`.
    pub fn work(mut self, work: impl Into<String>) -> Self {
        self.work = work.into();
        self
    }

    /// Sets the arguments of the work, in any deterministic encoding. A call with the same task name and different
    /// arguments fails with [`RunOnceError::Conflict`]. The cluster stores only a digest. Default: empty.
    pub fn arguments(mut self, arguments: impl AsRef<[u8]>) -> Self {
        self.arguments_digest = xxh3_128(arguments.as_ref());
        self
    }

    /// Sets a description of this process, which other clients can read. Default: `process` and its process ID.
    pub fn worker(mut self, worker: impl Into<String>) -> Self {
        self.worker = worker.into();
        self
    }

    /// Sets the TTL of the lock, which is how long other callers wait if this process dies: 500 ms to an hour. Default:
    /// 10 s. A client's tasks with the same TTL share a lease, so revoking that lease ends the locks of all of them.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long the call may wait in total, for another caller ([`RunOnceError::Busy`]) and for the end of the
    /// grace period ([`RunOnceError::Unknown`]). It does not limit the work. Default: no limit.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = Some(wait);
        self
    }

    /// Sets how long after the end of a failed attempt its effect can still arrive. A check's "not done" permits
    /// another attempt only after this time. After a crash, the time counts from when a caller first notices the crash.
    /// Default: 30 s.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Sets how long the task's result is kept. Afterwards the task stays done, and a call fails
    /// with [`RunOnceError::ResultUnavailable`]. Default: 30 days.
    pub fn retention(mut self, keep: Duration) -> Self {
        self.retention = keep;
        self
    }

    /// Makes the name expire this long after the task is done or has failed safely. A later call then runs the work as
    /// a new task. A task with an unknown outcome never expires. Default: the name never expires.
    pub fn expire_after(mut self, time: Duration) -> Self {
        self.expire_after = Some(time);
        self
    }

    /// Declares that the work is safe to repeat after any failure, including a crash. Use this only for idempotent
    /// work. If the call also has a check, the check decides.
    pub fn retry_on_any(mut self) -> Self {
        self.retries_any = true;
        self
    }

    /// Declares that the caller does not need the result of an earlier call. The call then does not read it, and never
    /// fails with [`RunOnceError::ResultUnavailable`].
    pub fn ignore_result(mut self) -> Self {
        self.ignores_result = true;
        self
    }

    /// Returns the task's stored result, or acquires the task's lock, waiting while another caller holds it. Use this
    /// instead of [`RunOnceBuilder::run`] if the work is not a Rust closure. `has_check` says whether the caller can
    /// follow [`TaskAction::Check`]. Cancel safe.
    ///
    /// The start of a new task is recorded together with its lock. If this process dies before it has released the
    /// attempt, the outcome is therefore unknown, even if the work has not run.
    ///
    /// # Errors
    ///
    /// - [`RunOnceError::InvalidName`] if the name is invalid.
    /// - [`RunOnceError::Nested`] if the task's own work makes this call.
    /// - [`RunOnceError::Conflict`] if the name belongs to other work or other arguments.
    /// - [`RunOnceError::Busy`] if another caller holds the lock for longer than [`RunOnceBuilder::wait`].
    /// - [`RunOnceError::ResultUnavailable`] if the task is done, and its result is not stored.
    /// - [`RunOnceError::Lock`] if a request fails.
    pub async fn claim(&self, has_check: bool) -> Result<RunOnceClaimResult, RunOnceError> {
        if !is_valid_name(&self.name) || self.name.len() > ONCE_BYTES_MAX {
            return Err(RunOnceError::InvalidName);
        }
        if ENCLOSING_TASKS.try_with(|tasks| tasks.contains(&self.identity())).unwrap_or(false) {
            return Err(RunOnceError::Nested(self.name.clone()));
        }
        let deadline = self.wait.and_then(|wait| Instant::now().checked_add(wait));
        let store = self.store();
        let task = store.read().await?;
        if let Some(done) = self.stored_output(&store, &task).await? {
            return Ok(RunOnceClaimResult::Done(done));
        }
        let policy = RetryPolicy { has_check, retries_any: self.retries_any, grace: self.grace };
        if task.revision == Revision(0)
            && let Some(attempt) = Box::pin(RunOnceAttempt::start_new_task(self, policy, deadline)).await
        {
            return Ok(RunOnceClaimResult::Acquired(Box::new(attempt)));
        }
        let lock = self.client.lock(store.lock_name()).allow_reserved_name();
        let lock = self.wait.into_iter().fold(lock, sequor_client::LockBuilder::wait);
        let acquired = tokio::select! {
            biased;
            acquired = Box::pin(lock.ttl(self.ttl).value(self.worker.clone()).acquire()) => acquired,
            done = Box::pin(self.poll_until_done(&store)) => return Ok(RunOnceClaimResult::Done(done)),
        };
        let lock = match acquired {
            Err(LockError::Held { .. } | LockError::TimedOut) => {
                // The holder may be a caller that only reads the result.
                let done = self.stored_output(&store, &store.read().await?).await?;
                return done
                    .map(RunOnceClaimResult::Done)
                    .ok_or_else(|| RunOnceError::Busy(self.name.clone()));
            }
            lock => lock?,
        };
        Ok(RunOnceClaimResult::Acquired(Box::new(RunOnceAttempt::new(
            self.clone(),
            TaskLock::Queued(lock),
            policy,
            deadline,
        ))))
    }

    /// Returns the worker that currently holds the task's lock, if any.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn current_worker(&self) -> Result<Option<String>, KvError> {
        let holders = self.client.holders(&self.store().lock_name()).await?;
        Ok(holders.first().map(|holder| String::from_utf8_lossy(&holder.value).into_owned()))
    }

    /// Returns the output once the task is done, so that many waiting callers need not take the lock one by one. It
    /// does not use a watch, because a client has a limited number of them. The wait for the lock reports all errors.
    async fn poll_until_done(&self, store: &TaskStore) -> RunOnceOutput {
        let mut interval = POLL_INTERVAL_MIN;
        loop {
            sleep(interval).await;
            if let Ok(task) = store.read().await
                && let Ok(Some(done)) = self.stored_output(store, &task).await
            {
                return done;
            }
            interval = (2 * interval).min(POLL_INTERVAL_MAX);
        }
    }

    fn identity(&self) -> (ClusterId, String) {
        (self.client.config().cluster, self.name.clone())
    }

    fn store(&self) -> TaskStore {
        TaskStore::new(self.client.kv(), &self.name)
    }

    /// Returns the digest that identifies the work and its arguments.
    fn fingerprint(&self) -> u128 {
        xxh3_128(&[&self.arguments_digest.to_le_bytes(), self.work.as_bytes()].concat())
    }

    /// Returns the output of a task that is done. Rejects a task that belongs to other work.
    async fn stored_output(
        &self,
        store: &TaskStore,
        stored: &StoredTask,
    ) -> Result<Option<RunOnceOutput>, RunOnceError> {
        let Some(record) = &stored.record else { return Ok(None) };
        // An operator has confirmed that a reset task had no effect, so a corrected call may take its name.
        if record.fingerprint != self.fingerprint() && record.state != StoredState::Reset {
            return Err(RunOnceError::Conflict { name: self.name.clone(), work: record.work.clone() });
        }
        let StoredState::Done(result) = record.state else { return Ok(None) };
        let result = match result {
            _ if self.ignores_result => None,
            StoredResult::Absent => None,
            StoredResult::Empty => Some(bytes::Bytes::new()),
            StoredResult::Stored | StoredResult::Discarded => {
                let result = store.read_result(record, stored.revision).await?;
                Some(result.ok_or_else(|| RunOnceError::ResultUnavailable(self.name.clone()))?)
            }
        };
        Ok(Some(RunOnceOutput { result, finished_earlier_ms: Some(record.at_ms) }))
    }
}
