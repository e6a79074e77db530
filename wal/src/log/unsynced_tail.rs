//! The tail of the log: entries that are appended but not yet durable, held in memory.

use std::collections::VecDeque;

use crate::{Entry, EntryId, Index};

/// The entries after the durable watermark.
///
/// Invariants:
/// - the entries are contiguous and start right after `last_durable`;
/// - each entry is stored with its id, whose chained checksum continues that of the previous entry.
#[derive(Debug)]
pub(crate) struct UnsyncedEntries {
    /// The last durable entry.
    last_durable: EntryId,
    entries: VecDeque<(Entry, EntryId)>,
    /// Total encoded size of the entries in bytes.
    encoded_bytes: usize,
}

impl UnsyncedEntries {
    pub(crate) fn new(last_durable: EntryId) -> Self {
        Self { last_durable, entries: VecDeque::new(), encoded_bytes: 0 }
    }

    pub(crate) fn last_durable(&self) -> EntryId {
        self.last_durable
    }

    pub(crate) fn last_entry_id(&self) -> EntryId {
        self.entries.back().map_or(self.last_durable, |(_, position)| *position)
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        self.encoded_bytes
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        let last = self.last_entry_id();
        assert_eq!(entry.index, last.index + 1, "appended entries are contiguous");
        assert!(
            entry.term >= last.term,
            "term {} of entry {} is lower than the previous term {}",
            entry.term,
            entry.index,
            last.term
        );

        let position = last.successor(&entry);
        self.encoded_bytes += entry.encoded_bytes();
        self.entries.push_back((entry, position));
    }

    /// Drops all entries after `last`, which is in the tail or is its base.
    pub(crate) fn truncate_after(&mut self, last: Index) {
        while self.entries.back().is_some_and(|(entry, _)| entry.index > last) {
            let (entry, _) = self.entries.pop_back().expect("the tail is not empty");
            self.encoded_bytes -= entry.encoded_bytes();
        }
        assert_eq!(self.last_entry_id().index, last, "a truncation keeps the entry before it");
    }

    /// Drops all entries. The log now ends with `base`, which is durable.
    pub(crate) fn reset(&mut self, base: EntryId) {
        *self = Self::new(base);
    }

    /// Drops the entries up to `last`, which are now durable and are read from disk.
    pub(crate) fn mark_durable(&mut self, last: Index) {
        while self.last_durable.index < last {
            let (entry, position) =
                self.entries.pop_front().expect("entries that became durable were in the tail");
            self.encoded_bytes -= entry.encoded_bytes();
            self.last_durable = position;
        }
    }

    /// Returns the id of the entry at `index`, if that entry is the last durable one or is in the tail.
    pub(crate) fn entry_id(&self, index: Index) -> Option<EntryId> {
        match index.checked_sub(self.last_durable.index)? {
            0 => Some(self.last_durable),
            _ => self.find(index).map(|(_, position)| *position),
        }
    }

    /// Returns the entry at `index`, if it is in the tail.
    pub(crate) fn entry(&self, index: Index) -> Option<&Entry> {
        self.find(index).map(|(entry, _)| entry)
    }

    /// Iterates over the entries in order, with their ids.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &(Entry, EntryId)> {
        self.entries.iter()
    }

    fn find(&self, index: Index) -> Option<&(Entry, EntryId)> {
        let at = index.checked_sub(self.last_durable.index + 1)?;
        self.entries.get(usize::try_from(at).ok()?)
    }
}
