//! Which consumer groups a record came through.
//!
//! Each result of a group has a header for the group that wrote it, and one for each group that its record had come
//! through. A group leaves out the records that name it. So groups that read the results of each other come to an end,
//! in a circle of any length.
//!
//! If a result was made from several records, it names the groups that *all* of them had come through. It may hold
//! something new for the others.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use crate::{
    Header,
    protocol::{GROUP_HEADER as GROUP, Offset, batch::Record},
};

/// Names of groups.
pub(crate) type Groups = BTreeSet<Bytes>;

/// The groups that a record came through.
pub(crate) fn groups(record: &Record) -> Groups {
    record.headers.iter().filter(|header| header.name == GROUP).map(|header| header.value.clone()).collect()
}

/// A result that names these groups, and no others.
pub(crate) fn naming(mut result: Record, groups: &Groups) -> Record {
    result.headers.retain(|header| header.name != GROUP);
    let header = |group: &Bytes| Header { name: Bytes::from_static(GROUP), value: group.clone() };
    result.headers.extend(groups.iter().map(header));
    result
}

/// The groups that the records came through which a member has taken and not committed.
#[derive(Debug, Default)]
pub(crate) struct Descent {
    /// Records that follow each other and came through the same groups: the offsets of the first and the last one.
    runs: VecDeque<(Offset, Offset, Groups)>,
}

impl Descent {
    /// Notes that the member has taken a record.
    pub(crate) fn note(&mut self, offset: Offset, groups: Groups) {
        match self.runs.back_mut() {
            Some((_, last, same)) if *same == groups => *last = offset,
            _ => self.runs.push_back((offset, offset, groups)),
        }
    }

    /// The groups that all records between two offsets came through.
    pub(crate) fn common(&self, from: Offset, end: Offset) -> Groups {
        let runs = self.runs.iter().skip_while(|(_, last, _)| *last < from);
        let mut runs = runs.take_while(|(first, ..)| *first < end).map(|(.., groups)| groups);
        let Some(first) = runs.next() else { return Groups::new() };
        runs.fold(first.clone(), |common, groups| &common & groups)
    }

    /// Whether everything is committed that the member has taken.
    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Forgets the records before an offset.
    pub(crate) fn forget(&mut self, end: Offset) {
        while self.runs.front().is_some_and(|(_, last, _)| *last < end) {
            self.runs.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(names: &[&'static str]) -> Groups {
        names.iter().map(|name| Bytes::from_static(name.as_bytes())).collect()
    }

    #[test]
    fn a_result_names_exactly_these_groups() {
        let copied = naming(Record::new("a").with_header("by", "me"), &named(&["audit"]));
        let result = naming(copied, &named(&["audit", "stats"]));
        assert_eq!(groups(&result), named(&["audit", "stats"]));
        assert_eq!(result.headers.len(), 3, "{result:?}");
    }

    #[test]
    fn results_of_several_records_name_what_all_came_through() {
        let mut descent = Descent::default();
        for (offset, names) in [(1, &["a", "b"][..]), (2, &["a", "b"]), (4, &["b"]), (7, &[]), (9, &["c"])] {
            descent.note(Offset(offset), named(names));
        }
        let common = |from, end| descent.common(Offset(from), Offset(end));
        assert_eq!(common(0, 2), named(&["a", "b"]));
        assert_eq!(common(2, 6), named(&["b"]), "of 2 and 4");
        assert_eq!(common(5, 7), named(&[]), "there is none");
        assert_eq!(common(6, 10), named(&[]), "of 7 and 9");
        descent.forget(Offset(9));
        assert_eq!(descent.runs, [(Offset(9), Offset(9), named(&["c"]))]);
    }
}
