//! `AdvanceWindow` lets the brokers reclaim the log before an entry. No client sends it. It removes no record.
//!
//! The leader proposes it only when it is about to free segments. A log without garbage therefore stays in the window,
//! where readers can scan it.

use sequor_protocol::{Offset, Rejection, Response};
use sequor_wal::Index;
use serde::{Deserialize, Serialize};

use super::WriteOp;
use crate::state_machine::StateMachine;

/// The start of the window: the part of the log that all brokers keep in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowStart {
    /// The brokers keep the entries from this index on.
    pub index: Index,
    /// They also keep the original entries of the records from this offset on. Only topics lead to earlier records.
    pub offset: Offset,
}

impl WindowStart {
    /// The start in a new cluster. Entry 1 is always empty, and the log of a restored cluster omits it.
    pub const INITIAL: Self = Self { index: 2, offset: Offset(0) };
}

/// Moves the start of the window forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdvanceWindow {
    /// The new start. No record from its offset on was appended before its index.
    pub start: WindowStart,
}

impl StateMachine {
    pub(super) fn advance_window(&mut self, start: WindowStart) {
        self.window_start.index = self.window_start.index.max(start.index);
        self.window_start.offset = self.window_start.offset.max(start.offset);
        self.last_reclaim_index = self.entry_index;
    }
}

impl WriteOp for AdvanceWindow {
    type Assignment = ();

    const OPCODE: u16 = 0x4020;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        self.start.index <= state.entry_index && self.start.offset <= state.end_offset
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.advance_window(self.start);
        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }
}
