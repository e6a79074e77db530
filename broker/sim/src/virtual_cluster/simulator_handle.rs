//! Connects the simulated cluster (the *world*) to the test program. The world is behind a lock, and shares the
//! program's clock.
//!
//! tokio's paused clock stands still while any task has work to do, and then jumps to the next timer of the program or
//! of the world. Every access to the world first runs its events up to the current time. Afterwards it wakes the task
//! that drives the world, because the next event may now be due sooner. The order of all events thus follows from the
//! order in which tokio polls its tasks, which is deterministic.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sequor_broker::core::time::MonotonicTime;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use crate::{
    InvariantViolation,
    embedded_cluster::{EmbeddedCluster, EmbeddedSettings},
};

/// Why a simulation ended before its program did.
#[derive(Clone, Debug)]
pub(super) enum SimulationFailure {
    /// An invariant of sequor was violated.
    InvariantViolated { seed: u64, after: Duration, violation: InvariantViolation },
    /// The program exceeded its limit of virtual time.
    TimeLimitExceeded { seed: u64, limit: Duration },
}

impl fmt::Display for SimulationFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvariantViolated { seed, after, violation } => write!(
                f,
                "seed {seed}, after {after:?} of virtual time: sequor violated an invariant: {violation}. Please \
                 report this bug with your program"
            ),
            Self::TimeLimitExceeded { seed, limit } => write!(
                f,
                "seed {seed}: the program has not finished after {limit:?} of virtual time: it is stuck, or needs a \
                 larger SimulationBuilder::limit"
            ),
        }
    }
}

/// Gives the test program access to the simulated world, and keeps the world in step with tokio's clock.
#[derive(Debug)]
pub(super) struct SimulationBridge {
    seed: u64,
    started_at: Instant,
    state: Mutex<BridgeState>,
    /// Wakes [`SimulationBridge::run_until_failure`] to recompute when the next event is due.
    next_event_changed: Notify,
    /// Wakes the tasks that wait for a change in the world.
    world_changed: Notify,
}

#[derive(Debug)]
struct BridgeState {
    world: EmbeddedCluster,
    /// The first invariant violation, if any.
    violation: Option<InvariantViolation>,
    /// Whether the test program has finished. Objects that are dropped afterwards do not access the simulated cluster.
    is_finished: bool,
}

impl SimulationBridge {
    /// Creates a bridge whose clock starts now. Call this in the runtime of the program.
    pub(super) fn new(seed: u64, settings: EmbeddedSettings) -> Self {
        let world = EmbeddedCluster::new(seed, settings);
        Self {
            seed,
            started_at: Instant::now(),
            state: Mutex::new(BridgeState { world, violation: None, is_finished: false }),
            next_event_changed: Notify::new(),
            world_changed: Notify::new(),
        }
    }

    /// Runs the simulation events when they are due, until an invariant is violated or `limit` is reached.
    pub(super) async fn run_until_failure(&self, limit: Duration) -> SimulationFailure {
        loop {
            let next = {
                let mut state = self.run_due_events();
                if let Some(violation) = state.violation.clone() {
                    return SimulationFailure::InvariantViolated {
                        seed: self.seed,
                        after: self.elapsed(),
                        violation,
                    };
                }
                Duration::from_micros(state.world.next_wakeup().0)
            };

            if self.elapsed() >= limit {
                return SimulationFailure::TimeLimitExceeded { seed: self.seed, limit };
            }

            tokio::select! {
                biased;
                () = self.next_event_changed.notified() => {}
                () = sleep_until(self.started_at + next.min(limit)) => {}
            }
        }
    }

    /// Advances the simulated cluster to the current time, and calls `act` on it.
    pub(super) fn with_cluster<T>(&self, act: impl FnOnce(&mut EmbeddedCluster) -> T) -> T {
        let outcome = act(&mut self.run_due_events().world);
        self.next_event_changed.notify_one();
        outcome
    }

    /// Like [`Self::with_cluster`], for an action that may violate an invariant.
    pub(super) fn with_cluster_fallible(
        &self,
        act: impl FnOnce(&mut EmbeddedCluster) -> Result<(), InvariantViolation>,
    ) {
        let mut state = self.run_due_events();
        let result = act(&mut state.world);
        state.record_violation(result);
        drop(state);
        self.next_event_changed.notify_one();
        self.world_changed.notify_waiters();
    }

    /// Like [`Self::with_cluster`], for a connection that is being dropped. Does nothing once the program has finished.
    pub(super) fn with_cluster_unless_finished(&self, act: impl FnOnce(&mut EmbeddedCluster)) {
        if !self.lock().is_finished {
            self.with_cluster(act);
        }
    }

    /// Waits until `check` returns `Some` for the simulated cluster.
    pub(super) async fn wait_for_state<T>(
        &self,
        mut check: impl FnMut(&mut EmbeddedCluster) -> Option<T>,
    ) -> T {
        loop {
            // Register for the notification before checking, so that no change is missed.
            let changed = self.world_changed.notified();
            if let Some(found) = self.with_cluster(&mut check) {
                return found;
            }
            changed.await;
        }
    }

    /// Returns the virtual time since the start.
    pub(super) fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Runs all due events, and returns the locked simulation state.
    fn run_due_events(&self) -> MutexGuard<'_, BridgeState> {
        let now = MonotonicTime(u64::try_from(self.elapsed().as_micros()).unwrap_or(u64::MAX));
        let mut state = self.lock();
        let before = state.world.event_count();
        let result = state.world.run_until(now);
        state.record_violation(result);
        if state.world.event_count() > before {
            self.world_changed.notify_waiters();
        }
        state
    }

    fn lock(&self) -> MutexGuard<'_, BridgeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BridgeState {
    fn record_violation(&mut self, outcome: Result<(), InvariantViolation>) {
        if let Err(violation) = outcome {
            self.violation.get_or_insert(violation);
        }
    }
}

/// A guard that shuts the simulation down when the test program has finished. If the program panicked, it prints the
/// seed.
#[derive(Debug)]
pub(super) struct ShutdownGuard(Arc<SimulationBridge>);

impl ShutdownGuard {
    pub(super) fn new(bridge: Arc<SimulationBridge>) -> Self {
        Self(bridge)
    }
}

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        self.0.lock().is_finished = true;
        if std::thread::panicking() {
            eprintln!("the simulation panicked with seed {}", self.0.seed);
        }
    }
}
