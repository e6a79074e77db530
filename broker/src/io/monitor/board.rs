//! The board: what the broker has last said of itself, for the monitor's thread to read.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Instant, SystemTime},
};

use sequor_protocol::{BrokerId, Callers, Certificate, Clock, ClusterId, Obstacle, Offset, OperationPanics, Room, Status};
use sequor_state::machine::Machine;
use tokio::sync::watch;

use crate::{core::Readiness, io::{limits::LOOP_SEEN_WITHIN, process::service, monitor::spread::Spread}};

/// What the driver says of its broker.
#[derive(Clone, Debug)]
pub(in crate::io) struct Seen {
    pub(in crate::io) at: Instant,
    pub(in crate::io) cluster: ClusterId,
    pub(in crate::io) status: Status,
    pub(in crate::io) readiness: Readiness,
    /// The first offset that clients can read.
    pub(in crate::io) first: Offset,
    /// The clock of this machine.
    pub(in crate::io) clock: Clock,
    pub(in crate::io) panics: Vec<OperationPanics>,
    pub(in crate::io) is_checkpoint_failing: bool,
    /// The applied state, and the log time in milliseconds.
    pub(in crate::io) state: (Machine, u64),
    /// What was committed more than `APPLIED_WITHIN` ago is not applied yet.
    pub(in crate::io) is_behind: bool,
    pub(in crate::io) callers: Callers,
    /// How often clients were turned away since the start.
    pub(in crate::io) turned_away: [(Obstacle, u64); 3],
    /// Whether this broker has a connection to each of its peers.
    pub(in crate::io) peers: Vec<(BrokerId, bool)>,
    pub(in crate::io) certificates: Vec<Certificate>,
    /// The certificates of connected clients: when each expires, in seconds since 1970, and the client's name.
    pub(in crate::io) client_certificates: Vec<(u64, String)>,
    /// How long it took to write and sync the log or the vote.
    pub(in crate::io) syncs: Spread,
    /// How long the passes of the driver took.
    pub(in crate::io) passes: Spread,
    /// How long it took to answer a request on a control stream, and on the others.
    pub(in crate::io) answers: [Spread; 2],
}

/// What the monitor knows. Whoever holds the lock only copies a pointer.
#[derive(Debug)]
pub(super) struct Board {
    /// When the process began, for the metrics.
    pub(super) began: SystemTime,
    pub(super) seen: Mutex<Option<Arc<Seen>>>,
    /// What the broker does while it does not serve.
    pub(super) doing: Mutex<String>,
    pub(super) room: watch::Sender<Option<Room>>,
    pub(super) memory: watch::Sender<Option<u64>>,
}

impl Board {
    pub(super) fn seen(&self) -> Option<Arc<Seen>> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Why this broker is not alive, if its own thread does not run any more.
    pub(super) fn fault(&self) -> Option<String> {
        let silent = self.seen()?.at.elapsed();
        let is_stuck = silent > LOOP_SEEN_WITHIN;
        is_stuck.then(|| format!("the broker has made no step for {} s", silent.as_secs()))
    }

    /// What this broker does, or why it is not ready.
    pub(super) fn readiness(&self) -> Result<String, String> {
        let Some(seen) = self.seen() else {
            return Err(self.doing.lock().unwrap_or_else(PoisonError::into_inner).clone());
        };
        let text = service::describe(&seen.status, seen.readiness);
        match (self.fault(), seen.readiness, seen.is_behind) {
            (Some(fault), ..) => Err(fault),
            (None, Readiness::Ready, false) => Ok(text),
            (None, Readiness::Ready, true) => {
                let behind = seen.status.commit.saturating_sub(seen.status.applied);
                Err(format!("{text}, and has {behind} committed entries to apply"))
            }
            (None, ..) => Err(text),
        }
    }
}
