//! The failures of a producer's writes, and the flushes that report them.
//!
//! Writes are identified by their index in the order of submission. A flush covers all writes before it.

use std::collections::VecDeque;

use tokio::sync::oneshot;

use crate::error::AppendError;

/// A flush that waits for the outcomes of earlier writes.
#[derive(Debug)]
struct PendingFlush {
    /// Number of writes that were submitted before the flush.
    preceding_write_count: u64,
    failure: Option<AppendError>,
    reply: oneshot::Sender<Result<(), AppendError>>,
}

/// Keeps each failure until a flush or [`Client::close`](crate::Client::close) has reported it.
#[derive(Debug, Default)]
pub(crate) struct WriteFailures {
    flushes: VecDeque<PendingFlush>,
    /// The first failure that no flush covers yet.
    first_error_since_flush: Option<AppendError>,
    /// The failure that every flush reports, once the producer cannot write any more.
    fatal_error: Option<AppendError>,
    /// The first failure that no caller has received, and the highest index of such a write.
    first_unreported: Option<(AppendError, u64)>,
    /// Whether the client is closing, so that callers may never look at their outcomes.
    pub(crate) is_closing: bool,
}

impl WriteFailures {
    /// Records the failure of a write for the flushes that cover it.
    pub(crate) fn record_for_flushes(&mut self, index: u64, error: &AppendError) {
        if self.flushes.back().is_none_or(|last| last.preceding_write_count <= index) {
            self.first_error_since_flush.get_or_insert_with(|| error.clone());
        }
        for flush in self.flushes.iter_mut().filter(|flush| flush.preceding_write_count > index) {
            flush.failure.get_or_insert_with(|| error.clone());
        }
    }

    /// Records that the caller of a write has not received its failure.
    pub(crate) fn record_unreported(&mut self, index: u64, error: &AppendError) {
        let (_, highest) = self.first_unreported.get_or_insert_with(|| (error.clone(), index));
        *highest = index.max(*highest);
    }

    /// Returns and clears the first failure that neither a caller nor a flush has received.
    pub(crate) fn take_unreported(&mut self) -> Option<AppendError> {
        self.first_unreported.take().map(|(error, _)| error)
    }

    /// Returns and clears the first failure that no flush covers.
    pub(crate) fn take_error_since_flush(&mut self) -> Option<AppendError> {
        self.first_error_since_flush.take()
    }

    /// Adds a flush of the first `preceding_write_count` writes.
    pub(crate) fn add_flush(
        &mut self,
        preceding_write_count: u64,
        reply: oneshot::Sender<Result<(), AppendError>>,
    ) {
        let failure =
            self.flushes.back().and_then(|earlier| earlier.failure.clone()).or(self.take_error_since_flush());
        self.flushes.push_back(PendingFlush { preceding_write_count, failure, reply });
    }

    /// Completes the flushes that cover only the first `completed` writes. `is_fatal` is set if the producer cannot
    /// write any more.
    pub(crate) fn complete_flushes(&mut self, completed: u64, is_fatal: bool) {
        while let Some(flush) = self.flushes.pop_front_if(|flush| flush.preceding_write_count <= completed) {
            let failure = self.fatal_error.clone().or(flush.failure);
            if is_fatal {
                self.fatal_error.clone_from(&failure);
            }
            match flush.reply.send(failure.map_or(Ok(()), Err)) {
                Ok(()) => {
                    _ = self.first_unreported.take_if(|(_, highest)| *highest < flush.preceding_write_count);
                }
                // The flush was cancelled, so the next one reports its failure.
                Err(outcome) => {
                    self.first_error_since_flush = outcome.err().or(self.take_error_since_flush());
                }
            }
        }
    }
}
