//! A worker: a thread for operations that may block. It carries out its orders one after another, and reports
//! each one.
//!
//! A broker has six workers:
//!
//! | worker | what it does |
//! |---|---|
//! | *syncer* | writes and syncs blocks of the log, and the vote |
//! | *filler* | makes the next segments, full of zeros, so that the syncer never has to |
//! | *keeper* | writes checkpoints, and removes segments that nobody needs |
//! | *courier* | reads what a backup asks for |
//! | *reader* | loads those parts of the log into memory that a request needs |
//! | *scrubber* | reads the log now and then, to find damage |
//!
//! A worker decides nothing. Each order says completely what to do, and the driver tells the core when it is
//! done.
//!
//! A broker does not survive an error of its disk. After a failed sync, nobody knows what is on the disk, and
//! a second sync may wrongly report success. So the process ends at once: no destructor runs, and no
//! acknowledgement leaves. If the process runs more than this broker, the worker instead stops all work, and
//! the error is its last report.

use std::{io, sync::mpsc, thread, time::Instant};

use rustix::process::setpriority_process;
use sequor_wal::{Done, Prepared, SpareOrder, SyncError, Ticket};
use tokio::sync::mpsc as wakeful;

use super::{
    causes::with_causes,
    host::DiskFailure,
    limits::{LAST_ORDER_POLL, LAST_ORDER_TIMEOUT},
};
use crate::core::{CopyDone, CopyJob, Read, Reading};

/// See `nice(2)`.
const LOWEST_PRIORITY: i32 = 19;

/// An operation that a worker can carry out.
pub(super) trait Order: Send + 'static {
    /// The result of the order.
    type Report: Send + 'static;
    /// The name of the worker's thread, as the operating system shows it.
    const WORKER: &'static str;
    /// Whether somebody waits for the worker. Otherwise its thread only gets the time that nobody else wants.
    const IS_AWAITED: bool = true;

    /// Carries out the order. Blocks.
    fn carry_out(&self) -> Result<Self::Report, SyncError>;
}

/// One thread, with a queue for its orders and a queue for its reports.
///
/// The queues need no limit of their own. The log hands out one ticket, and one order for a spare, before it
/// wants a report. Each request and each reader of the log has at most one order to load data.
#[derive(Debug)]
pub(super) struct Worker<O: Order> {
    /// `None` only while the worker is being dropped.
    orders: Option<mpsc::Sender<O>>,
    reports: wakeful::UnboundedReceiver<Result<O::Report, SyncError>>,
    thread: Option<thread::JoinHandle<()>>,
}

impl<O: Order> Worker<O> {
    /// Starts the thread. The thread ends when the worker is dropped. The drop waits for the current order,
    /// but not for ever.
    pub(super) fn start(ends: DiskFailure) -> io::Result<Self> {
        let (orders, todo) = mpsc::channel::<O>();
        let (done, reports) = wakeful::unbounded_channel();
        let thread = thread::Builder::new().name(O::WORKER.to_owned()).spawn(move || {
            if !O::IS_AWAITED {
                // On Linux, this concerns the calling thread alone. Without it, the worker is only less polite.
                let _priority = setpriority_process(None, LOWEST_PRIORITY);
            }
            let mut failed = false;
            while let Ok(order) = todo.recv() {
                if failed {
                    continue;
                }
                let report = order.carry_out();
                if let Err(error) = &report {
                    complain(O::WORKER, error);
                    if ends == DiskFailure::Process {
                        super::process::signals::exit(1);
                    }
                    failed = true;
                }
                if done.send(report).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self { orders: Some(orders), reports, thread: Some(thread) })
    }

    /// Queues an order.
    pub(super) fn give(&self, order: O) {
        let orders = self.orders.as_ref().expect("only taken when the worker is dropped");
        orders.send(order).expect("the thread lives as long as its worker, or the process has ended");
    }

    /// Waits for the next report.
    ///
    /// # Errors
    ///
    /// The error of the disk. No report follows it.
    pub(super) async fn report(&mut self) -> Result<O::Report, SyncError> {
        self.reports.recv().await.expect("the thread lives as long as its worker, or the process has ended")
    }

    /// The next report, if there is one.
    pub(super) fn try_report(&mut self) -> Option<Result<O::Report, SyncError>> {
        self.reports.try_recv().ok()
    }
}

impl<O: Order> Drop for Worker<O> {
    fn drop(&mut self) {
        drop(self.orders.take());
        // Nobody waits for reports any more, so the thread stops after the current order.
        self.reports.close();
        let Some(thread) = self.thread.take() else { return };
        let until = Instant::now() + LAST_ORDER_TIMEOUT;
        while !thread.is_finished() && Instant::now() < until {
            thread::sleep(LAST_ORDER_POLL);
        }
        if !thread.is_finished() {
            tracing::error!(
                worker = O::WORKER,
                "the disk does not answer; its last order is not waited for any longer"
            );
        } else if thread.join().is_err() {
            tracing::error!(worker = O::WORKER, "the worker panicked");
        }
    }
}

impl Order for Ticket {
    type Report = Done;
    const WORKER: &'static str = "sequor-syncer";

    fn carry_out(&self) -> Result<Done, SyncError> {
        self.run()
    }
}

impl Order for SpareOrder {
    type Report = Prepared;
    const WORKER: &'static str = "sequor-filler";

    fn carry_out(&self) -> Result<Prepared, SyncError> {
        self.run()
    }
}

impl Order for Reading {
    type Report = Read;
    const WORKER: &'static str = "sequor-reader";

    fn carry_out(&self) -> Result<Read, SyncError> {
        Ok(self.run())
    }
}

impl Order for CopyJob {
    type Report = CopyDone;
    const WORKER: &'static str = "sequor-courier";

    fn carry_out(&self) -> Result<CopyDone, SyncError> {
        Ok(self.run())
    }
}

fn complain(worker: &str, error: &SyncError) {
    tracing::error!(
        worker,
        error = with_causes(error),
        "the disk failed; this broker stops at once, and what it had not acknowledged is not acknowledged: \
         mend what the error says (the disk, the room on it, the limit of open files) before it is started again"
    );
}
