//! `RelocateStaged` copies one run of an open transaction to the end of the log. No client sends it. The leader
//! proposes it so that a transaction that stays open does not keep the old segments (`retention.rs`).

use bytes::Bytes;
use sequor_protocol::{BatchLocation, Offset, Rejection, Response, StoredBatch, batch::Batch};
use serde::{Deserialize, Serialize};

use super::WriteOp;
use crate::{cpu_cost, staging::table::RunId, state_machine::StateMachine};

/// Rewrites the batches of one run at the end of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelocateStaged {
    /// The run.
    pub run_id: RunId,
    /// The stored batches, concatenated and unchanged.
    #[serde(skip)]
    pub batches: Bytes,
    /// Byte offset of the batches in the entry's data.
    #[serde(skip)]
    pub batches_byte_offset: usize,
}

impl RelocateStaged {
    /// Returns the number of records, or `None` unless the batches are contiguous from the start of a run.
    fn record_count(&self) -> Option<u64> {
        let mut rest = self.batches.clone();
        let mut count = 0;
        while !rest.is_empty() {
            cpu_cost::charge_units(1);
            let stored = StoredBatch::take_unverified(&mut rest).ok();
            let stored = stored.filter(|stored| stored.position.offset == Offset(count))?;
            count += u64::from(Batch::parse_trusted(stored.batch).ok()?.record_count());
        }
        Some(count)
    }
}

impl WriteOp for RelocateStaged {
    type Assignment = ();

    const OPCODE: u16 = 0x400c;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        state.staging.run(self.run_id).is_some_and(|run| self.record_count() == Some(run.record_count.into()))
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        let at = self.batches_byte_offset as u32;
        let bytes = self.batches.len() as u32;
        state.staging.relocate_run(self.run_id, BatchLocation { index: state.entry_index, at, bytes });
        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }

    fn payload(&self) -> &[u8] {
        &self.batches
    }

    fn set_payload(&mut self, tail: Bytes, at: usize) -> bool {
        self.batches = tail;
        self.batches_byte_offset = at;
        true
    }
}
