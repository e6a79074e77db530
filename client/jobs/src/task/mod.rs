//! The task store, and the decisions about a task. A call of `once`, a job step and a scheduled run are all tasks.
//!
//! ```text
//!   new ──start──► running ──────── success ─────────► done ── expiry, or deletion ──► new
//!                   ▲ │ └── a failure declared safe ──► failed ── the next call ──► running
//!                   │ └── any other failure, or a crash ──► unknown ── a check, or an operator ──► done
//!                   └──── a check after the grace period, `RetryOn::Any`, or an operator ───┘
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `attempt.rs` | tells a worker what to do next, and records what it reports |
//! | `retry_policy.rs`, `retry_options.rs` | when work may run again, and how a user declares that for a command |
//! | `task_record.rs`, `task_store.rs` | the stored state of a task, and its keys |
//! | `task_options.rs`, `task_lock.rs` | what the owner of a task passes to an attempt |
//! | `outcomes.rs`, `error.rs` | what workers and operators report and receive |

mod attempt;
mod error;
mod outcomes;
mod retry_options;
mod retry_policy;
mod task_lock;
mod task_options;
mod task_record;
mod task_store;

pub use self::{
    attempt::TaskAttempt,
    error::{TaskError, TaskUpdateError, UnknownOutcome, WorkError},
    outcomes::{
        CheckOutcome, RetainedResult, TaskAction, TaskOutput, TaskResolution, TaskResult, TaskState,
        TaskSummary, WorkOutcome,
    },
    retry_options::{RetryOn, RetryOptions, UnsafeRetries},
    retry_policy::RetryPolicy,
};
pub(crate) use self::{
    error::quote_for_shell,
    task_lock::TaskLock,
    task_options::TaskOptions,
    task_record::{StoredResult, StoredState, StoredTask, TaskRecord},
    task_store::{TaskKinds, TaskStore},
};
