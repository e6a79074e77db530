//! A relocation: the leader copies what the state still needs from the oldest segments to the end of the log, in
//! slices. It copies the values of keys first, and then the records that topics keep. `retention.rs` decides when.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use sequor_protocol::Offset;
use sequor_state::{
    keys::kv::version_encoding::{StoredValueRef, ValueReader as _},
    ops::{Operation, RelocateRecords, RelocateValues, RelocatedKey},
    state_machine::StateMachine,
};
use sequor_wal::{Index, PrefetchTask, ReadError};

use super::{chain_reader::ChainReader, indexed_state_machine::AppliedView};
use crate::core::reads::DiskReadRetries;

/// Maximum number of keys, topics and extents that the leader scans for one slice.
const ITEMS_PER_SLICE: usize = 1024;
/// Maximum size of a slice in bytes, unless its only value or extent is larger. Ensures that it fits into an entry.
const SLICE_BYTES: usize = 128 << 10;

/// A relocation in progress.
#[derive(Clone, Debug)]
pub(super) struct Relocation {
    /// Everything that is stored before this index is relocated.
    pub(super) end_index: Index,
    next: Cursor,
    /// Whether the next slice is being read from disk.
    pub(super) is_reading_disk: bool,
}

/// The first item that has not been scanned yet.
#[derive(Clone, Debug)]
enum Cursor {
    Key(Bytes, DiskReadRetries),
    Extent(Arc<str>, Offset, ChainReader),
    Done,
}

/// The operations of one entry, and the disk reads that the next slice needs.
pub(super) type Slice = (Vec<Operation>, Vec<PrefetchTask>);

impl Relocation {
    pub(super) fn new(end_index: Index) -> Self {
        Self {
            end_index,
            next: Cursor::Key(Bytes::new(), DiskReadRetries::default()),
            is_reading_disk: false,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.next, Cursor::Done)
    }

    /// Returns the next slice for the speculative state `head`.
    pub(super) fn next_slice(
        &mut self,
        applied: AppliedView<'_>,
        head: &StateMachine,
    ) -> Result<Slice, ReadError> {
        match std::mem::replace(&mut self.next, Cursor::Done) {
            Cursor::Key(from, retries) => self.next_values(applied, head, from, retries),
            Cursor::Extent(name, from, reader) => self.next_records(applied, head, (&name, from), reader),
            Cursor::Done => Ok(Slice::default()),
        }
    }

    fn next_values(
        &mut self,
        applied: AppliedView<'_>,
        head: &StateMachine,
        from: Bytes,
        retries: DiskReadRetries,
    ) -> Result<Slice, ReadError> {
        let values = applied.value_reader(retries.blocking_policy());
        let (mut keys, mut data, mut next) = (Vec::new(), BytesMut::new(), None);
        let mut keys_bytes = 0;
        for (scanned, (key, version)) in head.kv().iter_live_from(&from).enumerate() {
            if scanned == ITEMS_PER_SLICE {
                next = Some(key);
                break;
            }
            let StoredValueRef::InLog(location) = version.value else { continue };
            if !data.is_empty() && keys_bytes + data.len() + key.len() + location.bytes as usize > SLICE_BYTES
            {
                next = Some(key);
                break;
            }
            if location.index < self.end_index
                // Ignoring a read error here is safe, because `values` records it.
                && let Ok(value) = values.value(location)
            {
                keys_bytes += key.len();
                keys.push(RelocatedKey { key, modified: version.modified, bytes: location.bytes });
                data.extend_from_slice(&value);
            }
        }
        let fetches = values.into_fetches()?;
        if !fetches.is_empty() {
            self.next = Cursor::Key(from, retries.incremented());
            return Ok((Vec::new(), fetches));
        }
        self.next = match next {
            Some(next) => Cursor::Key(next, DiskReadRetries::default()),
            None if head.topics().is_empty() => Cursor::Done,
            None => Cursor::Extent(Arc::default(), Offset(0), ChainReader::default()),
        };
        let relocate = RelocateValues { keys, frees_space: false, values: data.freeze(), values_at: 0 };
        Ok((
            Vec::from_iter((!relocate.keys.is_empty()).then_some(Operation::RelocateValues(relocate))),
            Vec::new(),
        ))
    }

    fn next_records(
        &mut self,
        applied: AppliedView<'_>,
        head: &StateMachine,
        (from_name, from): (&str, Offset),
        mut reader: ChainReader,
    ) -> Result<Slice, ReadError> {
        let (mut operations, mut bytes, mut scanned) = (Vec::new(), 0, 0);
        let bytes_max = SLICE_BYTES.min(applied.log().settings().entry_data_bytes_max() / 2);
        for (name, topic) in head.topics().iter_from(from_name) {
            let from = if **name == *from_name { from } else { Offset(0) };
            scanned += 1;
            if scanned > ITEMS_PER_SLICE {
                self.next = Cursor::Extent(Arc::clone(name), from, reader);
                return Ok((operations, Vec::new()));
            }
            for extent in topic.extents_from(from) {
                scanned += 1;
                let is_old = extent.first_index < self.end_index;
                let is_full = is_old && bytes > 0 && bytes + extent.bytes() as usize > bytes_max;
                let read = match (is_full || scanned > ITEMS_PER_SLICE, is_old) {
                    (true, _) => Err(None),
                    (false, true) => reader.read_extent(applied, topic, extent)?.map_err(Some),
                    (false, false) => continue,
                };
                let batches = match read {
                    Ok(batches) => batches
                        .iter()
                        .map(|it| it.stored_from(topic.first()))
                        .collect::<Vec<_>>()
                        .concat()
                        .into(),
                    Err(fetch) => {
                        self.next = Cursor::Extent(Arc::clone(name), extent.start, reader);
                        return Ok((operations, Vec::from_iter(fetch)));
                    }
                };
                let (name, first) = (name.to_string(), extent.start.max(topic.first()));
                let operation =
                    Operation::RelocateRecords(RelocateRecords { name, first, batches, batches_at: 0 });
                bytes += operation.bytes_max();
                operations.push(operation);
            }
        }
        Ok((operations, Vec::new()))
    }
}
