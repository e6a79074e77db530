//! How long the passes of the broker's thread take, and what takes most of the time.
//!
//! The thread that decides also sends the heartbeats. So a pass that takes long is what an operator has to know of
//! first. The core has no clock: it only says what it does next ([`Observer`]), and the time is taken here. A message
//! of a peer is handled between two passes, and counts for the next one.

use std::{
    mem,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use rustix::time::{ClockId, clock_gettime};

use crate::io::limits::LONG_PASS_TOLD_EVERY;
use super::spread::Spread;
use crate::core::Observer;

/// See the file's header.
#[derive(Debug)]
pub(in crate::io) struct Passes(Mutex<State>);

#[derive(Debug)]
struct State {
    /// What the thread does now, and since when.
    now: Option<(&'static str, Instant)>,
    /// What it has done since the last pass ended, with the time that this took.
    done: Vec<(&'static str, Duration)>,
    /// Processor time of the thread when the last pass ended.
    worked: Duration,
    spread: Spread,
    told: Option<Instant>,
    /// Long passes of which no line of the log tells. Count.
    untold: u64,
}

impl State {
    fn turn_to(&mut self, what: Option<&'static str>) {
        let now = Instant::now();
        if let Some((what, since)) = mem::replace(&mut self.now, what.map(|what| (what, now))) {
            let took = now - since;
            match self.done.iter_mut().find(|(done, _)| *done == what) {
                Some((_, sum)) => *sum += took,
                None => self.done.push((what, took)),
            }
        }
    }
}

impl Observer for Passes {
    fn does(&self, what: &'static str) {
        let mut state = self.state();
        if state.now.is_none_or(|(now, _)| now != what) {
            state.turn_to(Some(what));
        }
    }
}

impl Passes {
    pub(in crate::io) fn new() -> Self {
        let (now, done, spread, told, untold) = Default::default();
        Self(Mutex::new(State { now, done, worked: worked(), spread, told, untold }))
    }

    /// Only the broker's thread asks for it, so it never waits.
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that the thread does something else than the work of this broker.
    pub(in crate::io) fn rests(&self) {
        self.state().turn_to(None);
    }

    /// Ends a pass. If it took longer than a heartbeat, the log says so, but not too often.
    pub(in crate::io) fn end(&self, heartbeat: Duration) {
        let mut state = self.state();
        state.turn_to(None);
        let took: Duration = state.done.iter().map(|(_, took)| *took).sum();
        let most = state.done.drain(..).max_by_key(|(_, took)| *took);
        state.spread.add(took);
        let worked = worked();
        let before = mem::replace(&mut state.worked, worked);
        let Some((most, of_it)) = most.filter(|_| took > heartbeat) else { return };
        if state.told.is_some_and(|told| told.elapsed() < LONG_PASS_TOLD_EVERY) {
            state.untold += 1;
            return;
        }
        state.told = Some(Instant::now());
        let others = mem::take(&mut state.untold);
        let (ms, worked_ms) = (took.as_millis(), worked.saturating_sub(before).min(took).as_millis());
        if worked_ms < ms / 2 {
            tracing::warn!(
                ms,
                worked_ms,
                others,
                "this broker waits for a processor or for memory, and so do its heartbeats: elections wait longer"
            );
        } else {
            let most_ms = of_it.as_millis();
            tracing::warn!(ms, most, most_ms, others, "one pass took longer than a heartbeat");
        }
    }

    /// How long the passes took.
    pub(in crate::io) fn spread(&self) -> Spread {
        self.state().spread
    }
}

/// Processor time of this thread.
fn worked() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_has_the_times_of_all_that_was_done_since_the_last_one() {
        let passes = Passes::new();
        for what in ["a", "a", "b", "a"] {
            passes.does(what);
        }
        passes.rests();
        let done: Vec<_> = passes.state().done.iter().map(|(what, _)| *what).collect();
        assert_eq!(done, ["a", "b"]);
        passes.end(Duration::ZERO);
        passes.end(Duration::ZERO);
        assert_eq!(passes.spread().count, 2);
        let state = passes.state();
        assert!(state.told.is_some() && state.done.is_empty());
        assert_eq!(state.untold, 0, "the second pass did nothing");
    }
}
