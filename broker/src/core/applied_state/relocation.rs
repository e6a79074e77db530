//! A relocation: the leader copies what the state still needs from the oldest segments to the end of the log, in
//! slices. `reclaim_plan.rs` decides when. It first advances the window, and then has four phases:
//!
//! 1. the changes after the oldest readable revision, with their values (`history_relocation.rs`);
//! 2. the values that the keys had at that revision;
//! 3. the records that topics keep (`extent_relocation.rs`);
//! 4. the batches of open transactions.
//!
//! A last entry then tells all brokers that new checkpoints will free the segments.

use bytes::{Bytes, BytesMut};
use sequor_injected_bugs::inject_bug;
use sequor_state::{
    keys::kv::version_encoding::ValueReader as _,
    ops::{AdvanceWindow, Operation, RelocateStaged, RelocateValues, RelocatedKey},
    staging::table::RunId,
    state_machine::StateMachine,
};
use sequor_wal::{PrefetchTask, ReadError};

use super::{
    chain_reader::ChainReader,
    extent_relocation::ExtentScan,
    history_relocation::{HistoryScan, HistoryStep},
    indexed_state_machine::AppliedView,
    reclaim_plan::ReclaimStep,
};
use crate::core::{HaltReason, reads::DiskReadRetries};

/// Maximum number of keys, topics and extents that the leader scans for one slice.
pub(super) const ITEMS_PER_SLICE: usize = 1024;

/// A relocation in progress.
#[derive(Debug)]
pub(super) struct Relocation {
    step: ReclaimStep,
    cursor: Cursor,
}

/// The first item that has not been scanned yet.
#[derive(Debug)]
enum Cursor {
    Window { has_live_data: bool },
    Change(HistoryScan),
    Key(Bytes, DiskReadRetries),
    Extent(ExtentScan),
    Run(RunId, ChainReader),
    LastEntry,
    Done,
}

/// The operations of one entry, and the disk reads that the next slice needs.
pub(super) type Slice = (Vec<Operation>, Vec<PrefetchTask>);

impl Relocation {
    pub(super) fn new(step: ReclaimStep, has_live_data: bool) -> Self {
        Self { step, cursor: Cursor::Window { has_live_data } }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.cursor, Cursor::Done)
    }

    /// Returns the next slice for the speculative state `head`. It has at most `bytes_max` bytes, unless its only
    /// change, value or extent is larger.
    pub(super) fn next_slice(
        &mut self,
        applied: AppliedView<'_>,
        head: &StateMachine,
        bytes_max: usize,
    ) -> Result<Slice, HaltReason> {
        Ok(match std::mem::replace(&mut self.cursor, Cursor::LastEntry) {
            Cursor::Window { has_live_data } => {
                self.cursor =
                    if has_live_data { Cursor::Change(HistoryScan::default()) } else { Cursor::Done };
                let start = applied.window_start_at(self.step.end_index);
                (vec![Operation::AdvanceWindow(AdvanceWindow { start })], Vec::new())
            }
            Cursor::Change(scan) => self.next_changes_slice(applied, head, scan, bytes_max)?,
            Cursor::Key(from, retries) => self.next_values_slice(applied, head, from, retries, bytes_max)?,
            Cursor::Extent(mut scan) => {
                let slice = scan.next_slice(applied, head, self.step, bytes_max)?;
                self.cursor = if scan.is_done() { first_run_cursor(head) } else { Cursor::Extent(scan) };
                slice
            }
            Cursor::Run(from, reader) => self.next_staged_slice(applied, head, from, reader, bytes_max)?,
            Cursor::LastEntry | Cursor::Done => {
                self.cursor = Cursor::Done;
                (vec![Operation::RelocateValues(RelocateValues::empty(true))], Vec::new())
            }
        })
    }

    fn next_changes_slice(
        &mut self,
        applied: AppliedView<'_>,
        head: &StateMachine,
        mut scan: HistoryScan,
        bytes_max: usize,
    ) -> Result<Slice, HaltReason> {
        let step =
            scan.collect_changes(applied, head.kv().oldest_revision(), self.step.end_index, bytes_max)?;
        self.cursor = match step {
            HistoryStep::Finished(_) => Cursor::Key(Bytes::new(), DiskReadRetries::default()),
            HistoryStep::Paused(_) | HistoryStep::Copied(_) => Cursor::Change(scan),
        };
        Ok(match step {
            HistoryStep::Paused(fetch) => (Vec::new(), Vec::from_iter(fetch)),
            HistoryStep::Copied(copy) | HistoryStep::Finished(copy) => {
                (vec![Operation::RelocateChanges(copy)], Vec::new())
            }
        })
    }

    fn next_values_slice(
        &mut self,
        applied: AppliedView<'_>,
        head: &StateMachine,
        from: Bytes,
        retries: DiskReadRetries,
        bytes_max: usize,
    ) -> Result<Slice, ReadError> {
        let values = applied.value_reader(retries.blocking_policy());
        let mut keys = Vec::new();
        let mut data = BytesMut::new();
        let mut next = None;
        let mut bytes = 0;
        for (scanned, (key, version)) in head.kv().scan_at_oldest_revision(from.clone()).enumerate() {
            if scanned == ITEMS_PER_SLICE {
                next = Some(key);
                break;
            }
            let Some(version) = version else { continue };
            let Some(location) = version.value_location().filter(|it| it.entry_index < self.step.end_index)
            else {
                continue;
            };

            bytes += key.len() + location.value_bytes as usize;
            if !keys.is_empty() && bytes > bytes_max {
                next = Some(key);
                break;
            }

            // Ignoring a read error here is safe, because `values` records it.
            if let Ok(value) = values.value(location) {
                keys.push(RelocatedKey {
                    key,
                    mod_revision: version.mod_revision,
                    value_bytes: location.value_bytes,
                });
                data.extend_from_slice(&value);
            }
        }

        let fetches = values.into_prefetch_tasks()?;
        if !fetches.is_empty() {
            self.cursor = Cursor::Key(from, retries.incremented());
            return Ok((Vec::new(), fetches));
        }

        self.cursor = match next {
            Some(next) => Cursor::Key(next, DiskReadRetries::default()),
            None => Cursor::Extent(ExtentScan::default()),
        };

        let relocate = RelocateValues {
            keys,
            ends_relocation: false,
            concatenated_values: data.freeze(),
            values_byte_offset: 0,
        };
        Ok((
            Vec::from_iter((!relocate.keys.is_empty()).then_some(Operation::RelocateValues(relocate))),
            Vec::new(),
        ))
    }

    fn next_staged_slice(
        &mut self,
        applied: AppliedView<'_>,
        head: &StateMachine,
        from: RunId,
        mut reader: ChainReader,
        bytes_max: usize,
    ) -> Result<Slice, ReadError> {
        let mut operations = Vec::new();
        let mut bytes = 0;
        for (scanned, (run_id, run)) in head.staging().runs_from(from).enumerate() {
            let is_old = run.first_entry_index < self.step.end_index;
            inject_bug!(StagedBatchesNotRetained, let is_old = false);
            let is_full = is_old && bytes > 0 && bytes + run.stored_bytes() as usize > bytes_max;
            let read = match (is_full || scanned == ITEMS_PER_SLICE, is_old) {
                (true, _) => Err(None),
                (false, true) => reader.read_run(applied, run, 0)?.map_err(Some),
                (false, false) => continue,
            };

            let batches = match read {
                Ok(batches) => batches.into_iter().map(|it| it.encoded).collect::<Vec<_>>().concat().into(),
                Err(fetch) => {
                    self.cursor = Cursor::Run(run_id, reader);
                    return Ok((operations, Vec::from_iter(fetch)));
                }
            };
            let operation =
                Operation::RelocateStaged(RelocateStaged { run_id, batches, batches_byte_offset: 0 });
            bytes += operation.encoded_bytes_max();
            operations.push(operation);
        }
        Ok((operations, Vec::new()))
    }
}

fn first_run_cursor(head: &StateMachine) -> Cursor {
    let first = head.staging().runs_from(RunId::default()).next();
    first.map_or(Cursor::LastEntry, |(id, _)| Cursor::Run(id, ChainReader::default()))
}
