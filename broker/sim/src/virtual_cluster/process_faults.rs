//! The faults that currently affect a simulated process.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

/// The shared fault state of a process, which its connections and tasks consult.
#[derive(Debug, Default)]
pub(super) struct ProcessFaults(Mutex<FaultState>);

#[derive(Debug, Default)]
pub(super) struct FaultState {
    /// The number of the current freeze, counted from 1. `None` while the process is running.
    pub(super) current_freeze_id: Option<u64>,
    pub(super) freeze_count: u64,
    /// The tasks that wait for the end of the freeze.
    pub(super) frozen_task_wakers: Vec<Waker>,
    pub(super) is_network_cut_off: bool,
    pub(super) has_expired_certificate: bool,
    /// The connections that still deliver frames.
    pub(super) live_connection_ids: Vec<u64>,
}

impl ProcessFaults {
    pub(super) fn state(&self) -> MutexGuard<'_, FaultState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn poll_unfrozen(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state();
        if state.current_freeze_id.is_none() {
            return Poll::Ready(());
        }
        state.frozen_task_wakers.push(context.waker().clone());
        Poll::Pending
    }

    /// Registers a new connection. It delivers nothing if the process is cut off.
    pub(super) fn add_connection(&self, connection: u64) {
        let mut state = self.state();
        if !state.is_network_cut_off {
            state.live_connection_ids.push(connection);
        }
    }

    pub(super) fn remove_connection(&self, connection: u64) {
        self.state().live_connection_ids.retain(|open| *open != connection);
    }

    /// Returns whether a connection still delivers frames.
    pub(super) fn is_connection_live(&self, connection: u64) -> bool {
        self.state().live_connection_ids.contains(&connection)
    }
}
