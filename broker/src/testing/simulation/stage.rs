//! The stage connects the simulated world and the test program. The world is behind a lock, and both use the
//! same clock.
//!
//! tokio's paused clock stands still while any task has work to do. Then it jumps to the next timer of the
//! program or of the world. Whoever acts on the world first lets the world catch up with the clock.
//! Afterwards it wakes the task that runs the world, because the next event may now come sooner. So the order
//! of all events follows from the order in which tokio polls its tasks, and that order is always the same.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use crate::{
    core::{Keep, time::Time},
    sim::{Violation, embedded::Embedded},
};

/// Why a simulation ended before its program did.
#[derive(Clone, Debug)]
pub(super) enum Over {
    /// A promise of sequor was broken.
    Broken { seed: u64, after: Duration, violation: Violation },
    /// The program does not end.
    Endless { seed: u64, limit: Duration },
}

impl fmt::Display for Over {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Broken { seed, after, violation } => write!(
                f,
                "seed {seed}, after {after:?} of virtual time: sequor breaks a promise: {violation}. Please report it with \
                 the program"
            ),
            Self::Endless { seed, limit } => write!(
                f,
                "seed {seed}: the program has not ended after {limit:?} of virtual time: it waits for something that does \
                 not come, or needs a larger Simulation::limit"
            ),
        }
    }
}

/// The stage. See the file's header.
#[derive(Debug)]
pub(super) struct Stage {
    seed: u64,
    start: Instant,
    world: Mutex<State>,
    /// Tells [`Stage::run`] to ask the world again when its next event is due.
    touched: Notify,
    /// Tells waiting tasks that something has happened in the world.
    changed: Notify,
}

#[derive(Debug)]
struct State {
    world: Embedded,
    /// The first broken promise.
    violation: Option<Violation>,
    /// The program has ended. Objects that are dropped from now on do nothing to the world.
    closed: bool,
}

impl Stage {
    /// Makes a stage whose clock begins now. Call this in the runtime of the program.
    pub(super) fn new(seed: u64, brokers: u64, keep: Keep) -> Self {
        let world = Embedded::new(seed, brokers, keep);
        Self {
            seed,
            start: Instant::now(),
            world: Mutex::new(State { world, violation: None, closed: false }),
            touched: Notify::new(),
            changed: Notify::new(),
        }
    }

    /// Runs the events of the world when they are due, until something is wrong.
    pub(super) async fn run(&self, limit: Duration) -> Over {
        loop {
            let next = {
                let mut state = self.catch_up();
                if let Some(violation) = state.violation.clone() {
                    return Over::Broken { seed: self.seed, after: self.elapsed(), violation };
                }
                Duration::from_micros(state.world.next().0)
            };
            if self.elapsed() >= limit {
                return Over::Endless { seed: self.seed, limit };
            }
            tokio::select! {
                biased;
                () = self.touched.notified() => {}
                () = sleep_until(self.start + next.min(limit)) => {}
            }
        }
    }

    /// Calls `act` on the world at the current time.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut Embedded) -> T) -> T {
        let outcome = act(&mut self.catch_up().world);
        self.touched.notify_one();
        outcome
    }

    /// Like [`Self::with`], for an action that may break a promise.
    pub(super) fn strike(&self, act: impl FnOnce(&mut Embedded) -> Result<(), Violation>) {
        let mut state = self.catch_up();
        let struck = act(&mut state.world);
        state.note(struck);
        drop(state);
        self.touched.notify_one();
        self.changed.notify_waiters();
    }

    /// Like [`Self::with`], for a connection that is being dropped. Does nothing once the program has ended.
    pub(super) fn with_if_open(&self, act: impl FnOnce(&mut Embedded)) {
        if !self.lock().closed {
            self.with(act);
        }
    }

    /// Waits until `look` finds something in the world.
    pub(super) async fn wait<T>(&self, mut look: impl FnMut(&mut Embedded) -> Option<T>) -> T {
        loop {
            // Register for the notice before looking, so that no change is missed.
            let changed = self.changed.notified();
            if let Some(found) = self.with(&mut look) {
                return found;
            }
            changed.await;
        }
    }

    /// Virtual time since the start.
    pub(super) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Runs all due events and returns the world at the current time.
    fn catch_up(&self) -> MutexGuard<'_, State> {
        let now = Time(u64::try_from(self.elapsed().as_micros()).unwrap_or(u64::MAX));
        let mut state = self.lock();
        let before = state.world.events();
        let turned = state.world.turn(now);
        state.note(turned);
        if state.world.events() > before {
            self.changed.notify_waiters();
        }
        state
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.world.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn note(&mut self, outcome: Result<(), Violation>) {
        if let Err(violation) = outcome {
            self.violation.get_or_insert(violation);
        }
    }
}

/// Closes the stage when the program has ended. If the program panicked, prints the seed.
#[derive(Debug)]
pub(super) struct Curtain(Arc<Stage>);

impl Curtain {
    pub(super) fn new(stage: Arc<Stage>) -> Self {
        Self(stage)
    }
}

impl Drop for Curtain {
    fn drop(&mut self) {
        self.0.lock().closed = true;
        if std::thread::panicking() {
            eprintln!("the simulation that panicked has the seed {}", self.0.seed);
        }
    }
}
