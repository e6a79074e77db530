//! What has befallen a process of the program in virtual time.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

/// The condition of a process. Its connections and tasks look at it.
#[derive(Debug, Default)]
pub(super) struct Condition(Mutex<State>);

#[derive(Debug, Default)]
pub(super) struct State {
    /// Which freeze this is, counted from 1. None while the process runs.
    pub(super) frozen: Option<u64>,
    pub(super) freezes: u64,
    /// The tasks that wait for the end of the freeze.
    pub(super) sleepers: Vec<Waker>,
    pub(super) is_cut_off: bool,
    pub(super) has_expired_certificate: bool,
    /// The connections that carry frames.
    pub(super) connections: Vec<u64>,
}

impl Condition {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn poll_awake(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state();
        if state.frozen.is_none() {
            return Poll::Ready(());
        }
        state.sleepers.push(context.waker().clone());
        Poll::Pending
    }

    /// Takes note of a new connection. It carries nothing if the process is cut off.
    pub(super) fn connects(&self, connection: u64) {
        let mut state = self.state();
        if !state.is_cut_off {
            state.connections.push(connection);
        }
    }

    pub(super) fn closes(&self, connection: u64) {
        self.state().connections.retain(|open| *open != connection);
    }

    /// Whether frames travel on a connection.
    pub(super) fn carries(&self, connection: u64) -> bool {
        self.state().connections.contains(&connection)
    }
}
