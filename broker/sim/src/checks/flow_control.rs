//! Checks flow control on slow links that lose nothing.
//!
//! - A leader does not send an entry again while its first copy is still queued for the same follower.
//! - A broker responds promptly to the writes and keep-alives of other clients while one client imports bulk data.

use std::{collections::BTreeMap, ops::RangeInclusive};

use sequor_broker::core::{RequestOrigin, StreamId, time::MonotonicTime};
use sequor_protocol::RequestId;
use sequor_wal::{Index, Term};

use super::invariants::{InvariantViolation, violation_error};

/// Maximum time from the arrival of a small write to its first response, in microseconds.
const SMALL_WRITE_US_MAX: u64 = 2_000_000;

/// Checks that bulk data is sent once, and does not delay small writes.
#[derive(Debug, Default)]
pub(crate) struct FlowControlChecker {
    /// When each small write without a response arrived.
    small_write_arrival_times: BTreeMap<(StreamId, RequestId), MonotonicTime>,
    first_violation: Option<String>,
}

impl FlowControlChecker {
    /// Checks an append against those that are queued on the same stream. Each is given as the sender's term and the
    /// indexes of its entries.
    pub(crate) fn check_against_queued_appends<'a>(
        &mut self,
        (from, to): (u64, u64),
        (term, indexes): &(Term, RangeInclusive<Index>),
        mut queued: impl Iterator<Item = &'a (Term, RangeInclusive<Index>)>,
    ) {
        let overlaps =
            |other: &RangeInclusive<Index>| other.start() <= indexes.end() && indexes.start() <= other.end();
        if let Some((_, first)) = queued.find(|(other_term, other)| other_term == term && overlaps(other)) {
            self.first_violation.get_or_insert_with(|| {
                format!(
                    "broker {from} sends entries {indexes:?} to broker {to} while {first:?} are still queued"
                )
            });
        }
    }

    /// Records the arrival of a write from a client that imports no bulk data.
    pub(crate) fn on_small_write(&mut self, caller: RequestOrigin, now: MonotonicTime) {
        self.small_write_arrival_times.insert((caller.stream, caller.id), now);
    }

    /// Checks the latency of a response, if it is for a small write.
    pub(crate) fn check_response_latency(&mut self, caller: RequestOrigin, now: MonotonicTime) {
        if let Some(arrived_at) = self.small_write_arrival_times.remove(&(caller.stream, caller.id))
            && now.micros_since(arrived_at) > SMALL_WRITE_US_MAX
        {
            let ms = now.micros_since(arrived_at) / 1000;
            self.first_violation.get_or_insert_with(|| {
                format!(
                    "a small write that arrived at {} ms waited {ms} ms behind bulk data",
                    arrived_at.0 / 1000
                )
            });
        }
    }

    /// Returns the first violation so far.
    pub(crate) fn into_result(self) -> Result<(), InvariantViolation> {
        self.first_violation.map_or(Ok(()), violation_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_an_entry_that_is_queued_twice_in_one_term() {
        for (append, is_allowed) in [((1, 6..=9), true), ((2, 3..=5), true), ((1, 5..=9), false)] {
            let mut checker = FlowControlChecker::default();
            checker.check_against_queued_appends((1, 2), &append, [(1, 3..=5)].iter());
            assert_eq!(checker.into_result().is_ok(), is_allowed, "{append:?}");
        }
    }

    #[test]
    fn detects_a_slow_small_write() {
        for (ms, is_allowed) in [(2000, true), (2001, false)] {
            let mut checker = FlowControlChecker::default();
            checker.on_small_write(RequestOrigin::default(), MonotonicTime(0));
            checker.check_response_latency(RequestOrigin::default(), MonotonicTime::from_ms(ms));
            assert_eq!(checker.into_result().is_ok(), is_allowed, "{ms} ms");
        }
    }
}
