//! How long a leader waits until a majority has an entry.
//!
//! It times one entry at a time, and the newest one when that is committed. So a busy broker asks the clock twice for
//! each round trip, however many requests it has.

use std::time::Instant;

use sequor_protocol::{Role, Status};

use super::spread::Spread;

/// See the file's header.
#[derive(Debug, Default)]
pub(in crate::io) struct Commits {
    /// The index of the entry that is timed, and when this broker has proposed it.
    noted: Option<(u64, Instant)>,
    pub(in crate::io) times: Spread,
}

impl Commits {
    /// Takes the status after a pass.
    pub(in crate::io) fn look(&mut self, status: &Status) {
        if status.role != Role::Leader {
            self.noted = None;
            return;
        }
        if let Some((_, since)) = self.noted.take_if(|(index, _)| *index <= status.commit) {
            self.times.add(since.elapsed());
        }
        if self.noted.is_none() && status.last_index > status.commit {
            self.noted = Some((status.last_index, Instant::now()));
        }
    }
}
