//! The values of keys. They lie in the log. While the leader decides, some lie in the entry that it is making.
//!
//! A value may be only on the disk, and the core does not wait for the disk. It goes on with zeros instead of the
//! value. So it learns in a single run which values it lacks. Then it throws the result away, and has those values
//! read.

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use sequor_protocol::{Offset, Refusal};
use sequor_state::keys::kv::version::{Place, Values};
use sequor_wal::{Fetch, Index, ReadError, Wait};

use crate::core::replica::Replica;

/// See the file's header.
#[derive(Debug)]
pub(in crate::core) struct LogValues<'a> {
    replica: &'a Replica,
    /// Index of the entry that the leader is making. `made` holds the values of that entry so far, each with the
    /// position where it begins, ascending.
    next: Index,
    made: &'a [(usize, Bytes)],
    wait: Wait,
    lacking: RefCell<Vec<Fetch>>,
    failure: RefCell<Option<ReadError>>,
    /// Counts the keys that are looked at for these values.
    effort: &'a Cell<usize>,
}

impl<'a> LogValues<'a> {
    /// The values of entries in the log.
    pub(in crate::core) fn new(replica: &'a Replica, wait: Wait, effort: &'a Cell<usize>) -> Self {
        let (lacking, failure) = (RefCell::default(), RefCell::default());
        Self { replica, next: Index::MAX, made: &[], wait, lacking, failure, effort }
    }

    /// The same, and the values of the entry `next`, which the leader is making.
    pub(in crate::core) fn while_making(self, next: Index, made: &'a [(usize, Bytes)]) -> Self {
        Self { next, made, ..self }
    }

    /// What has to be read from the disk before all values are right.
    ///
    /// # Errors
    /// Why a value could not be read. The broker must stop.
    pub(in crate::core) fn into_lacking(self) -> Result<Vec<Fetch>, ReadError> {
        self.failure.into_inner().map_or(Ok(self.lacking.into_inner()), Err)
    }

    fn read(&self, Place { index, at, bytes, crc }: Place) -> Result<Bytes, ReadError> {
        let at = at as usize - usize::from(sequor_wal::bugs::is_planted("value-misplaced"));
        let (begin, end) = (at, at + bytes as usize);
        if index == self.next {
            let (from, made) = &self.made[self.made.partition_point(|(from, _)| *from <= begin) - 1];
            return Ok(made.slice(begin - from..end - from));
        }
        let value = match self.replica.part(index, begin..end, self.wait) {
            Err(ReadError::NotInMemory { .. }) => {
                self.lacking.borrow_mut().push(self.replica.log().fetch(index, begin..end));
                return Ok(vec![0; bytes as usize].into());
            }
            read => read?,
        };
        if crc32fast::hash(&value) == crc {
            return Ok(value);
        }
        // Either the entry is damaged, or this state is wrong. The entry has a checksum of its own, so reading the
        // whole entry finds damage.
        let value = self.replica.log().entry(index)?.data.slice(begin..end);
        assert_eq!(
            crc32fast::hash(&value),
            crc,
            "entry {index} has another value where this state expects one"
        );
        Ok(value)
    }
}

impl Values for LogValues<'_> {
    fn value(&self, place: Place) -> Result<Bytes, Refusal> {
        self.read(place).map_err(|error| {
            self.failure.borrow_mut().get_or_insert(error);
            Refusal::LogUnreadable { at: Offset(0) }
        })
    }

    fn looked_at(&self, steps: usize) {
        self.effort.set(self.effort.get() + steps);
    }
}
