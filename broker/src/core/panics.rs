//! The panics that this broker has contained.
//!
//! The leader evaluates each operation on a copy of the state, and a read changes nothing. So a panic there fails only
//! that operation. A panic anywhere else, also while a committed entry is applied, stops the broker.

use std::collections::{BTreeMap, VecDeque};

use sequor_protocol::{OperationPanics, ProducerId, Refusal};
use sequor_state::panics::Panic;

/// Most reports that wait for the driver. Further panics are only counted.
const REPORTS_MAX: usize = 16;

/// A panic that the broker has contained, for its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PanicReport {
    /// The name of the request, such as `Transact`, or of the leader's own operation, such as `LeaseExpiry`.
    pub operation: &'static str,
    /// The lease, if the operation was its expiry.
    pub lease: Option<ProducerId>,
    /// The message of the panic.
    pub panic: Panic,
}

/// The contained panics since the start of the broker.
#[derive(Debug, Default)]
pub(super) struct Panics {
    counts: BTreeMap<&'static str, u64>,
    reports: VecDeque<PanicReport>,
}

impl Panics {
    /// Counts a panic in a request. Returns the error for the client.
    pub(super) fn fail_request(&mut self, operation: &'static str, panic: Panic) -> Refusal {
        self.record(PanicReport { operation, lease: None, panic });
        Refusal::Internal { operation: operation.to_owned() }
    }

    pub(super) fn record(&mut self, report: PanicReport) {
        *self.counts.entry(report.operation).or_default() += 1;
        if self.reports.len() < REPORTS_MAX {
            self.reports.push_back(report);
        }
    }

    pub(super) fn next_report(&mut self) -> Option<PanicReport> {
        self.reports.pop_front()
    }

    pub(super) fn counts(&self) -> Vec<OperationPanics> {
        let counts = self.counts.iter();
        counts
            .map(|(operation, &count)| OperationPanics { operation: (*operation).to_owned(), count })
            .collect()
    }
}

/// Panics that a test or the simulator has ordered: see [`Core::inject_panics`](super::Core::inject_panics).
#[cfg(feature = "sim")]
#[derive(Debug, Default)]
pub(super) struct InjectedPanics(std::cell::Cell<(&'static str, u32)>);

/// The message of an injected panic.
#[cfg(feature = "sim")]
pub(crate) const INJECTED: &str = "injected by a test";

#[cfg(feature = "sim")]
impl InjectedPanics {
    pub(super) fn set(&self, operation: &'static str, count: u32) {
        self.0.set((operation, count));
    }

    /// Panics if a panic is ordered for this operation. The panic hook is not called.
    pub(super) fn trigger(&self, operation: &str) {
        if let (ordered, count @ 1..) = self.0.get()
            && ordered == operation
        {
            self.0.set((ordered, count - 1));
            std::panic::resume_unwind(Box::new(INJECTED));
        }
    }
}
