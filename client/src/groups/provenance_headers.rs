//! Provenance: the consumer groups that took part in producing a record.
//!
//! Each result record has a header that names the group that wrote it, and inherits the provenance headers of its input
//! record. A group without a topic skips records whose headers name it, because it would otherwise read its own
//! results forever. A group with a topic gets every record: in a request/reply pair, the cycle is intended.
//!
//! A result derived from several input records inherits only the groups that *all* inputs name, because the result may
//! contain new information for the other groups.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use crate::{
    Header,
    protocol::{ConsumerGroupState, GROUP_HEADER, Offset, batch::Record},
};

/// A set of group names.
pub(crate) type GroupNames = BTreeSet<Bytes>;

/// Returns the consumer groups named in a record's provenance headers.
pub(crate) fn provenance_groups(headers: &[Header]) -> GroupNames {
    headers
        .iter()
        .filter(|header| header.name == GROUP_HEADER)
        .filter_map(|header| header.value.clone())
        .collect()
}

/// Returns whether a group skips a record with this provenance.
pub(crate) fn is_skipped_by(provenance: &GroupNames, group: &ConsumerGroupState) -> bool {
    group.skipped_provenance().is_some_and(|name| provenance.contains(name))
}

/// Replaces the provenance headers of a result with exactly these groups.
pub(crate) fn with_provenance(mut result: Record, groups: &GroupNames) -> Record {
    result.headers.retain(|header| header.name != GROUP_HEADER);
    let header =
        |group: &Bytes| Header { name: Bytes::from_static(GROUP_HEADER), value: Some(group.clone()) };
    result.headers.extend(groups.iter().map(header));
    result
}

/// Tracks the provenance of a member's uncommitted records.
#[derive(Debug, Default)]
pub(crate) struct ProvenanceTracker {
    /// Runs of consecutive records with the same provenance: first offset, last offset and groups.
    groups_by_offset_range: VecDeque<(Offset, Offset, GroupNames)>,
}

impl ProvenanceTracker {
    /// Adds a record that the member has received.
    pub(crate) fn push(&mut self, offset: Offset, groups: GroupNames) {
        match self.groups_by_offset_range.back_mut() {
            Some((_, last, same)) if *same == groups => *last = offset,
            _ => self.groups_by_offset_range.push_back((offset, offset, groups)),
        }
    }

    /// Returns the consumer groups that appear in the provenance of every record in `from..end`.
    pub(crate) fn groups_common_to_range(&self, from: Offset, end: Offset) -> GroupNames {
        let earlier_runs = self.groups_by_offset_range.partition_point(|(_, last, _)| *last < from);
        let runs = self.groups_by_offset_range.range(earlier_runs..);
        let mut runs = runs.take_while(|(first, ..)| *first < end).map(|(.., groups)| groups);
        let Some(first) = runs.next() else { return GroupNames::new() };
        runs.fold(first.clone(), |common, groups| &common & groups)
    }

    /// Discards the records before `end`.
    pub(crate) fn discard_before(&mut self, end: Offset) {
        while self.groups_by_offset_range.front().is_some_and(|(_, last, _)| *last < end) {
            self.groups_by_offset_range.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group_names(names: &[&'static str]) -> GroupNames {
        names.iter().map(|name| Bytes::from_static(name.as_bytes())).collect()
    }

    #[test]
    fn provenance_headers_are_replaced() {
        let copied = with_provenance(Record::new("a").with_header("by", "me"), &group_names(&["audit"]));
        let result = with_provenance(copied, &group_names(&["audit", "stats"]));
        assert_eq!(provenance_groups(&result.headers), group_names(&["audit", "stats"]));
        assert_eq!(result.headers.len(), 3, "{result:?}");
    }

    #[test]
    fn provenance_of_several_records_is_their_intersection() {
        let mut descent = ProvenanceTracker::default();
        for (offset, names) in [(1, &["a", "b"][..]), (2, &["a", "b"]), (4, &["b"]), (7, &[]), (9, &["c"])] {
            descent.push(Offset(offset), group_names(names));
        }

        let common = |from, end| descent.groups_common_to_range(Offset(from), Offset(end));
        assert_eq!(common(0, 2), group_names(&["a", "b"]));
        assert_eq!(common(2, 6), group_names(&["b"]), "of 2 and 4");
        assert_eq!(common(5, 7), group_names(&[]), "there is none");
        assert_eq!(common(6, 10), group_names(&[]), "of 7 and 9");
        descent.discard_before(Offset(9));
        assert_eq!(descent.groups_by_offset_range, [(Offset(9), Offset(9), group_names(&["c"]))]);
    }
}
