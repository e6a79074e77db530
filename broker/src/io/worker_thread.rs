//! Worker threads for blocking operations. Each thread runs its tasks in order, and reports each result.
//!
//! A broker has seven worker threads:
//!
//! | worker | job |
//! |---|---|
//! | *syncer* | writes and fsyncs log blocks and the vote |
//! | *recorder* | records how far the log is durable, so that no commit waits for a second fsync |
//! | *preallocator* | creates the next segments, so that the syncer never has to |
//! | *checkpointer* | writes checkpoints, and deletes segments that are no longer needed |
//! | *copier* | reads the data that a backup requests |
//! | *reader* | loads the parts of the log into memory that a request needs |
//! | *scrubber* | periodically reads the log to detect corruption |
//!
//! A worker thread makes no decisions. Each task fully specifies its operation, and the driver passes the result to the
//! core.
//!
//! A disk error is fatal. After a failed fsync the contents of the disk are unknown, and a second fsync may wrongly
//! report success. So the process exits immediately: no destructor runs, and no acknowledgement is sent. In an embedded
//! broker, the worker thread instead stops running tasks, and the error is its last result.
//!
//! The exception is a write that finds a copy-on-write file system full. The thread repeats its task until there is
//! space, and the core sees a stalled disk.

use std::{io, sync::mpsc, thread, time::Instant};

use sequor_wal::{DurableEndTask, PreallocateResult, PreallocateTask, SyncError, WriteCompletion, WriteTask};
use tokio::sync::mpsc as async_mpsc;

use super::{
    error_chain::format_error_chain,
    host_environment::DiskFailurePolicy,
    limits::{DISK_FULL_RETRY_INTERVAL, THREAD_JOIN_POLL_INTERVAL, THREAD_JOIN_TIMEOUT},
};
use crate::{
    core::{BackupReadResult, BackupReadTask, DiskReadCompletion, DiskReadTask},
    platform,
};

/// A blocking operation that a worker thread can run.
pub(super) trait BlockingTask: Send + 'static {
    /// The result of the task.
    type Output: Send + 'static;
    /// The name of the worker's thread.
    const THREAD_NAME: &'static str;
    /// Whether client requests wait for these tasks. If not, the thread runs at the lowest CPU priority.
    const IS_LATENCY_SENSITIVE: bool = true;

    /// Runs the task, blocking the current thread.
    fn execute(&self) -> Result<Self::Output, SyncError>;
}

/// A worker thread, with a queue for its tasks and a queue for their results.
///
/// The queues need no limit of their own. The log has at most one write task and one preallocation task outstanding.
/// Each request and each log reader has at most one read task outstanding.
#[derive(Debug)]
pub(super) struct WorkerThread<O: BlockingTask> {
    /// The task queue. `None` only while the worker is being dropped.
    tasks: Option<mpsc::Sender<O>>,
    results: async_mpsc::UnboundedReceiver<Result<O::Output, SyncError>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl<O: BlockingTask> WorkerThread<O> {
    /// Starts the worker thread. It ends when this handle is dropped; the drop waits for the current task, with a
    /// timeout.
    pub(super) fn start(on_failure: DiskFailurePolicy) -> io::Result<Self> {
        let (tasks, task_receiver) = mpsc::channel::<O>();
        let (result_sender, results) = async_mpsc::unbounded_channel();
        let thread = thread::Builder::new().name(O::THREAD_NAME.to_owned()).spawn(move || {
            if !O::IS_LATENCY_SENSITIVE {
                platform::lower_thread_priority();
            }

            let mut failed = false;
            while let Ok(task) = task_receiver.recv() {
                if failed {
                    continue;
                }

                let result = execute_when_disk_has_space(&task, || result_sender.is_closed());
                if let Err(error) = &result {
                    log_disk_failure(O::THREAD_NAME, error);
                    if on_failure == DiskFailurePolicy::Process {
                        super::process::signals::exit(1);
                    }
                    failed = true;
                }

                if result_sender.send(result).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self { tasks: Some(tasks), results, thread: Some(thread) })
    }

    /// Queues a task.
    pub(super) fn submit(&self, task: O) {
        let tasks = self.tasks.as_ref().expect("only taken when the worker is dropped");
        tasks.send(task).expect("the thread lives as long as its worker, or the process has ended");
    }

    /// Waits for the next result.
    ///
    /// # Errors
    ///
    /// Returns the disk error of a failed task. No result follows it.
    pub(super) async fn next_result(&mut self) -> Result<O::Output, SyncError> {
        self.results.recv().await.expect("the thread lives as long as its worker, or the process has ended")
    }

    /// Returns the next result, if one is ready.
    pub(super) fn try_next_result(&mut self) -> Option<Result<O::Output, SyncError>> {
        self.results.try_recv().ok()
    }
}

impl<O: BlockingTask> Drop for WorkerThread<O> {
    fn drop(&mut self) {
        drop(self.tasks.take());
        // With the result channel closed, the thread stops after its current task.
        self.results.close();
        let Some(thread) = self.thread.take() else { return };
        let until = Instant::now() + THREAD_JOIN_TIMEOUT;
        while !thread.is_finished() && Instant::now() < until {
            thread::sleep(THREAD_JOIN_POLL_INTERVAL);
        }

        if !thread.is_finished() {
            tracing::error!(
                worker = O::THREAD_NAME,
                "the disk is not responding; no longer waiting for the worker's last task"
            );
        } else if thread.join().is_err() {
            tracing::error!(worker = O::THREAD_NAME, "the worker panicked");
        }
    }
}

impl BlockingTask for WriteTask {
    type Output = WriteCompletion;
    const THREAD_NAME: &'static str = "sequor-syncer";

    fn execute(&self) -> Result<WriteCompletion, SyncError> {
        self.run()
    }
}

impl BlockingTask for DurableEndTask {
    type Output = ();
    const THREAD_NAME: &'static str = "sequor-recorder";

    fn execute(&self) -> Result<(), SyncError> {
        self.run()
    }
}

impl BlockingTask for PreallocateTask {
    type Output = PreallocateResult;
    const THREAD_NAME: &'static str = "sequor-prealloc";

    fn execute(&self) -> Result<PreallocateResult, SyncError> {
        self.run()
    }
}

impl BlockingTask for DiskReadTask {
    type Output = DiskReadCompletion;
    const THREAD_NAME: &'static str = "sequor-reader";

    fn execute(&self) -> Result<DiskReadCompletion, SyncError> {
        Ok(self.run())
    }
}

impl BlockingTask for BackupReadTask {
    type Output = BackupReadResult;
    const THREAD_NAME: &'static str = "sequor-copier";

    fn execute(&self) -> Result<BackupReadResult, SyncError> {
        Ok(self.run())
    }
}

/// Runs a task, and repeats it while a write finds the disk full, until `is_cancelled`.
fn execute_when_disk_has_space<O: BlockingTask>(
    task: &O,
    is_cancelled: impl Fn() -> bool,
) -> Result<O::Output, SyncError> {
    let mut has_logged = false;
    loop {
        match task.execute() {
            Err(error) if error.is_write_to_full_disk() && !is_cancelled() => {
                if !std::mem::replace(&mut has_logged, true) {
                    tracing::error!(
                        file = error.file,
                        "the disk is full, and the reserve is used up; this broker continues once the volume has space"
                    );
                }
                thread::sleep(DISK_FULL_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

fn log_disk_failure(worker: &str, error: &SyncError) {
    tracing::error!(
        worker,
        error = format_error_chain(error),
        "the disk failed; this broker stops immediately, and pending writes are not acknowledged: fix the cause (the \
         disk, its free space, or the open file limit) before restarting it"
    );
}
