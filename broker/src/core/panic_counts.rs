//! Counts and reports the panics that the core has caught.
//!
//! The leader evaluates each operation on a copy of the state, and reads change nothing, so a panic in either fails
//! only that operation. A panic anywhere else, including while a committed entry is applied, stops the broker.

use std::collections::{BTreeMap, VecDeque};

use sequor_protocol::{OperationPanicCount, ProducerId, Rejection};
use sequor_state::catch_panic::CaughtPanic;

/// Maximum number of reports queued for the driver. Further panics are only counted.
const REPORTS_MAX: usize = 16;

/// A caught panic, for the driver to log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PanicReport {
    /// The name of the request, or of an internal operation of the leader such as `LeaseExpiry`.
    pub operation: &'static str,
    /// The lease, if the operation was its expiry.
    pub expiring_lease: Option<ProducerId>,
    /// The message of the panic.
    pub panic: CaughtPanic,
}

/// The panics caught since the broker started.
#[derive(Debug, Default)]
pub(super) struct CaughtPanics {
    counts_by_operation: BTreeMap<&'static str, u64>,
    reports: VecDeque<PanicReport>,
}

impl CaughtPanics {
    /// Records a panic in a request. Returns the rejection for the client.
    pub(super) fn record_request_panic(&mut self, operation: &'static str, panic: CaughtPanic) -> Rejection {
        self.record(PanicReport { operation, expiring_lease: None, panic });
        Rejection::Internal { operation: operation.to_owned() }
    }

    pub(super) fn record(&mut self, report: PanicReport) {
        *self.counts_by_operation.entry(report.operation).or_default() += 1;
        if self.reports.len() < REPORTS_MAX {
            self.reports.push_back(report);
        }
    }

    pub(super) fn next_report(&mut self) -> Option<PanicReport> {
        self.reports.pop_front()
    }

    pub(super) fn counts_by_operation(&self) -> Vec<OperationPanicCount> {
        let counts = self.counts_by_operation.iter();
        counts
            .map(|(operation, &count)| OperationPanicCount { operation: (*operation).to_owned(), count })
            .collect()
    }
}

/// Panics that a test or the simulator has scheduled: see
/// [`BrokerCore::inject_panics`](super::BrokerCore::inject_panics).
#[derive(Debug, Default)]
pub(super) struct InjectedPanics(std::cell::Cell<(&'static str, u32)>);

/// The message of an injected panic.
pub const INJECTED_PANIC_MESSAGE: &str = "injected by a test";

impl InjectedPanics {
    pub(super) fn schedule(&self, operation: &'static str, count: u32) {
        self.0.set((operation, count));
    }

    /// Panics if a panic is scheduled for this operation. The panic hook is not called.
    pub(super) fn panic_if_scheduled(&self, operation: &str) {
        if let (target, count @ 1..) = self.0.get()
            && target == operation
        {
            self.0.set((target, count - 1));
            std::panic::resume_unwind(Box::new(INJECTED_PANIC_MESSAGE));
        }
    }
}
