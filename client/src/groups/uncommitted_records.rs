//! The records that a group member has read and not committed, and the order in which it may commit them.

use std::{collections::VecDeque, ops::Range};

use crate::{
    groups::{
        error::ConsumerError,
        provenance_headers::{GroupNames, ProvenanceTracker, provenance_groups},
    },
    protocol::{ConsumerGroupState, Offset},
    records::tail_record::TailRecord,
};

/// The uncommitted records of a member.
#[derive(Debug, Default)]
pub(super) struct UncommittedRecords {
    /// The offsets of the records that were returned to the application.
    delivered: VecDeque<Offset>,
    provenance: ProvenanceTracker,
    /// The dead letters being retried, in offset order. While this list is not empty, a commit marks these records as
    /// processed instead of records from the log.
    pub(super) retried: Vec<TailRecord>,
}

impl UncommittedRecords {
    /// Adds the next record of the log, which the caller delivers.
    pub(super) fn push(&mut self, offset: Offset, provenance: GroupNames) {
        self.provenance.push(offset, provenance);
        self.delivered.push_back(offset);
    }

    /// Forgets the records of the log before the group's committed position.
    pub(super) fn discard_before(&mut self, position: Offset) {
        self.provenance.discard_before(position);
        self.delivered.drain(..self.delivered_before(position));
    }

    pub(super) fn is_retrying(&self) -> bool {
        !self.retried.is_empty()
    }

    /// Returns whether the application has a record to commit.
    pub(super) fn awaits_commit(&self) -> bool {
        !self.delivered.is_empty() || self.is_retrying()
    }

    /// Returns the number of delivered records of the log.
    pub(super) fn count(&self) -> usize {
        self.delivered.len()
    }

    /// Returns the offset of the first delivered record of the log.
    pub(super) fn first_offset(&self) -> Option<Offset> {
        self.delivered.front().copied()
    }

    /// Returns the offsets of the first `count` records that await a commit.
    pub(super) fn first_offsets(&self, count: usize) -> Vec<Offset> {
        if self.is_retrying() {
            return self.retried.iter().take(count).map(|record| record.offset).collect();
        }
        self.delivered.iter().take(count).copied().collect()
    }

    /// Returns the number of delivered records before `end`.
    pub(super) fn delivered_before(&self, end: Offset) -> usize {
        self.delivered.partition_point(|offset| *offset < end)
    }

    pub(super) fn first_delivered_from(&self, from: Offset) -> Option<Offset> {
        self.delivered.get(self.delivered_before(from)).copied()
    }

    /// Checks that a record is the next one to commit, after `acked` others in the same transaction.
    pub(super) fn check_is_next(
        &self,
        group: &ConsumerGroupState,
        offset: Offset,
        acked: usize,
    ) -> Result<(), ConsumerError> {
        if self.index_of(group, offset, acked)? == acked {
            return Ok(());
        }
        let next = self.retried.get(acked).map_or_else(|| self.delivered[acked], |next| next.offset);
        Err(ConsumerError::Skipped(next))
    }

    /// Returns the index of a record among those that await a commit. The first `acked` of them count as committed.
    pub(super) fn index_of(
        &self,
        group: &ConsumerGroupState,
        offset: Offset,
        acked: usize,
    ) -> Result<usize, ConsumerError> {
        let index = if self.is_retrying() {
            self.retried.binary_search_by_key(&offset, |retried| retried.offset)
        } else {
            self.delivered.binary_search(&offset)
        };
        match index {
            Ok(index) if index >= acked => Ok(index),
            Err(_) if offset >= group.position => Err(ConsumerError::NotDelivered(offset)),
            _ => Err(ConsumerError::AlreadyCommitted(offset)),
        }
    }

    /// Returns the groups that a result of `group` is derived from. Its inputs are the retried dead letters with these
    /// indexes or, if there are none, the records at `offsets`.
    pub(super) fn provenance_of(
        &self,
        group: &ConsumerGroupState,
        offsets: Range<Offset>,
        retried: Range<usize>,
    ) -> GroupNames {
        let retried = self.retried.get(retried).unwrap_or_default();
        let mut groups = retried
            .iter()
            .map(|record| provenance_groups(&record.headers))
            .reduce(|common, groups| &common & &groups)
            .unwrap_or_else(|| self.provenance.groups_common_to_range(offsets.start, offsets.end));
        groups.insert(group.parent_or_own_name().to_owned().into());
        groups
    }
}
