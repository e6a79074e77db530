//! Checks that the committed entries of several logs are identical.
//!
//! An entry is compared only among the directories that know it to be committed. Entries above a broker's commit index
//! may still be overwritten, so they can legitimately differ.
//!
//! Both the chained checksums and the entry bytes are compared. Equal chained checksums imply that all earlier entries
//! are equal, barring a 32-bit collision. Comparing the bytes rules out such a collision.

use sequor_wal::{EntryKind, Index, InspectionReport, RawEntry, Term};

use super::data_directory::InspectedDir;

/// The result of comparing several logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LogComparisonResult {
    /// All committed entries are identical.
    Same(CommonPrefix),
    /// A committed entry differs. All earlier entries are identical.
    Differs {
        /// The first index that differs.
        index: Index,
        /// The entry from each directory whose commit index covers `index`, paired with that directory's position in
        /// the argument list.
        entries: Vec<(usize, EntrySummary)>,
    },
    /// The logs belong to different clusters or timelines.
    Unrelated {
        /// Positions in the argument list of the first directory and of one that differs from it.
        directories: (usize, usize),
        /// Which identifier differs: `cluster` or `timeline`.
        what: &'static str,
    },
}

/// The indexes up to which the logs were compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CommonPrefix {
    /// Highest index that all directories know to be committed.
    pub(super) committed_in_all_dirs: Index,
    /// Highest index that at least two directories know to be committed.
    pub(super) committed_in_two_dirs: Index,
}

/// Summarizes the entry that one log has at an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EntrySummary {
    pub(super) term: Term,
    pub(super) chain_checksum: u32,
    pub(super) data_bytes: usize,
}

/// Compares the entries of several logs incrementally, in index order.
#[derive(Debug)]
pub(super) struct LogComparator {
    /// The commit index recorded in each data directory.
    commit_index_by_dir: Vec<Index>,
    first_difference: Option<LogComparisonResult>,
}

impl LogComparator {
    pub(super) fn new(inspections: &[&InspectionReport]) -> Self {
        Self {
            commit_index_by_dir: inspections.iter().map(|inspection| inspection.commit_index()).collect(),
            first_difference: None,
        }
    }

    /// Compares the entries that the directories have at `index`. Must be called with increasing indexes.
    pub(super) fn compare_entries_at(&mut self, index: Index, entries: &[(usize, &RawEntry)]) {
        if self.first_difference.is_some() {
            return;
        }

        let committed: Vec<_> =
            entries.iter().filter(|(directory, _)| self.commit_index_by_dir[*directory] >= index).collect();
        let Some(((_, first), others)) = committed.split_first() else { return };
        if others.iter().all(|(_, other)| comparable_fields(other) == comparable_fields(first)) {
            return;
        }

        let entries =
            committed.iter().map(|(directory, entry)| (*directory, EntrySummary::new(entry))).collect();
        self.first_difference = Some(LogComparisonResult::Differs { index, entries });
    }

    /// Returns the result of the comparison.
    pub(super) fn into_result(mut self) -> LogComparisonResult {
        self.first_difference.take().unwrap_or_else(|| {
            self.commit_index_by_dir.sort_unstable();
            let least = *self.commit_index_by_dir.first().expect("several logs are compared");
            LogComparisonResult::Same(CommonPrefix {
                committed_in_all_dirs: least,
                committed_in_two_dirs: self.commit_index_by_dir[self.commit_index_by_dir.len() - 2],
            })
        })
    }
}

impl EntrySummary {
    fn new(raw: &RawEntry) -> Self {
        let RawEntry { entry, chained_crc, .. } = raw;
        Self { term: entry.term, chain_checksum: *chained_crc, data_bytes: entry.data.len() }
    }
}

/// Returns the parts of an entry that must be identical in all logs.
fn comparable_fields(raw: &RawEntry) -> (Term, EntryKind, u32, &[u8]) {
    let RawEntry { entry, chained_crc, .. } = raw;
    (entry.term, entry.kind, *chained_crc, &entry.data)
}

/// Returns two directories that belong to different clusters or timelines, if there are any.
pub(super) fn find_cluster_mismatch(directories: &[InspectedDir]) -> Option<LogComparisonResult> {
    let known = || {
        let identity = |(at, directory): (usize, &InspectedDir)| {
            directory.inspection.identity().map(|identity| (at, identity.clone()))
        };
        directories.iter().enumerate().filter_map(identity)
    };
    let (first, identity) = known().next()?;
    known().find_map(|(other, found)| {
        let what = match &found {
            found if found.cluster_id != identity.cluster_id => "cluster",
            found if found.timeline_id != identity.timeline_id => "timeline",
            _ => return None,
        };
        Some(LogComparisonResult::Unrelated { directories: (first, other), what })
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use sequor_wal::Entry;

    use super::*;

    fn raw_entry(index: Index, term: Term, data: &'static str) -> RawEntry {
        let entry = Entry { index, term, kind: EntryKind::Normal, data: Bytes::from_static(data.as_bytes()) };
        let chained_crc = sequor_wal::entry_chained_crc(index as u32, &entry);
        RawEntry {
            file: "segment".into(),
            file_offset: 0,
            entry,
            chained_crc,
            is_hidden_by_truncation: false,
        }
    }

    fn comparator(commits: &[Index]) -> LogComparator {
        LogComparator { commit_index_by_dir: commits.to_vec(), first_difference: None }
    }

    #[test]
    fn entries_are_compared_only_where_two_logs_have_committed_them() {
        let mut comparator = comparator(&[9, 3, 7]);
        let same = raw_entry(5, 1, "a");
        let other = raw_entry(5, 1, "b");
        comparator.compare_entries_at(5, &[(0, &same), (1, &other), (2, &same)]);
        comparator.compare_entries_at(8, &[(0, &raw_entry(8, 1, "a")), (2, &raw_entry(8, 1, "b"))]);
        assert_eq!(
            comparator.into_result(),
            LogComparisonResult::Same(CommonPrefix { committed_in_all_dirs: 3, committed_in_two_dirs: 7 })
        );
    }

    #[test]
    fn first_difference_lists_every_log_that_committed_the_entry() {
        for other in
            [raw_entry(5, 2, "a"), raw_entry(5, 1, "b"), RawEntry { chained_crc: 0, ..raw_entry(5, 1, "a") }]
        {
            let mut comparator = comparator(&[9, 9, 9]);
            let same = raw_entry(5, 1, "a");
            comparator.compare_entries_at(4, &[(0, &raw_entry(4, 1, "x")), (1, &raw_entry(4, 1, "x"))]);
            comparator.compare_entries_at(5, &[(0, &same), (1, &other), (2, &same)]);
            comparator.compare_entries_at(6, &[(0, &raw_entry(6, 1, "x")), (1, &raw_entry(6, 1, "y"))]);

            let LogComparisonResult::Differs { index, entries } = comparator.into_result() else {
                panic!("{other:?}")
            };
            assert_eq!(index, 5);
            assert_eq!(
                entries,
                [
                    (0, EntrySummary::new(&same)),
                    (1, EntrySummary::new(&other)),
                    (2, EntrySummary::new(&same))
                ]
            );
        }
    }
}
