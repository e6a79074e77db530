//! The position of a watch, so that it can resume on another stream without gaps or duplicates.
//!
//! A transaction may change more keys than fit in one message, so a stream can break within a revision. The client then
//! requests that revision again, and skips the changes that it has already delivered.

use crate::protocol::{KeyRange, Revision, WatchBatch, WatchQuery, WatchResponse};

/// The resume position of a watch.
///
/// Invariants: `next_revision` never decreases, unless the broker starts a snapshot. An interrupted snapshot is
/// requested again from its start.
#[derive(Debug)]
pub(super) struct WatchCursor {
    watch: WatchQuery,
    /// The first revision that is not completely delivered. `None` until it is known.
    next_revision: Option<Revision>,
    /// Number of changes of revision `next_revision` that were already delivered.
    changes_seen_in_revision: usize,
    /// Number of already delivered changes that the new stream will repeat, and that must be skipped.
    changes_to_skip: usize,
}

impl WatchCursor {
    pub(super) fn new(watch: WatchQuery) -> Self {
        Self { next_revision: watch.from, watch, changes_seen_in_revision: 0, changes_to_skip: 0 }
    }

    /// Returns the request that resumes the watch on a new stream.
    pub(super) fn resume_request(&mut self) -> WatchQuery {
        self.changes_to_skip = self.changes_seen_in_revision;
        WatchQuery { from: self.next_revision, snapshot: self.watch.snapshot, ..self.watch.clone() }
    }

    /// Returns whether a new stream starts with a snapshot.
    pub(super) fn needs_snapshot(&self) -> bool {
        self.watch.snapshot
    }

    /// Returns whether all watched keys are sequor's own, which start with a zero byte.
    pub(super) fn watches_only_reserved_keys(&self) -> bool {
        self.watch.keys.intersection(&KeyRange::prefix("\0")).as_ref() == Some(&self.watch.keys)
    }

    /// Handles the broker's confirmation of the watch, which has the current revision.
    pub(super) fn on_started(&mut self, response: WatchResponse) {
        if !self.watch.snapshot {
            self.next_revision.get_or_insert(response.revision.plus(1));
        }
    }

    /// Removes the changes that were already delivered, and advances the position. Returns `None` if the changes are
    /// out of order.
    pub(super) fn deduplicate_and_advance(&mut self, mut changes: WatchBatch) -> Option<WatchBatch> {
        if changes.starts_snapshot {
            self.watch.snapshot = true;
            self.next_revision = None;
            self.changes_seen_in_revision = 0;
            self.changes_to_skip = 0;
        }

        if !self.watch.snapshot {
            let next = self.next_revision?;
            let again = changes.items.iter().take(self.changes_to_skip);
            let repeated = again.take_while(|changed| changed.current.modified == next).count();
            changes.items.drain(..repeated);
            self.changes_to_skip -= repeated;

            for changed in &changes.items {
                let modified = changed.current.modified;
                let next = self.next_revision.get_or_insert(modified);
                if modified < *next {
                    return None;
                }
                self.changes_seen_in_revision =
                    if modified > *next { 1 } else { self.changes_seen_in_revision + 1 };
                *next = modified;
            }
        }

        if let Some(until) = changes.until {
            self.watch.snapshot = false;
            if self.next_revision.is_none_or(|next| next <= until) {
                self.next_revision = Some(until.plus(1));
                self.changes_seen_in_revision = 0;
                self.changes_to_skip = 0;
            }
        }
        Some(changes)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::protocol::{KeyChange, KeyRange, KeyValue};

    fn key_change(key: &'static str, revision: u64) -> KeyChange {
        let revision = Revision(revision);
        let key = Bytes::from(key);
        KeyChange {
            current: KeyValue {
                key,
                value: None,
                created: revision,
                modified: revision,
                version: 0,
                lease: None,
            },
            previous: None,
        }
    }

    fn deliver(
        cursor: &mut WatchCursor,
        starts_snapshot: bool,
        items: &[(&'static str, u64)],
        until: Option<u64>,
    ) -> Option<Vec<String>> {
        let items = items.iter().map(|(key, revision)| key_change(key, *revision)).collect();
        let changes = cursor.deduplicate_and_advance(WatchBatch {
            starts_snapshot,
            items,
            until: until.map(Revision),
        })?;
        Some(changes.items.iter().map(|item| String::from_utf8(item.current.key.to_vec()).unwrap()).collect())
    }

    #[test]
    fn watch_resumes_within_a_revision() {
        let mut cursor = WatchCursor::new(WatchQuery::new(KeyRange::all()));
        assert_eq!(cursor.resume_request().from, None);
        cursor.on_started(WatchResponse { revision: Revision(4), oldest: Revision(1) });
        assert_eq!(
            deliver(&mut cursor, false, &[("a", 5), ("b", 7), ("c", 7)], Some(6)).unwrap(),
            ["a", "b", "c"]
        );

        // The stream breaks, and the next one starts at that revision.
        assert_eq!(cursor.resume_request().from, Some(Revision(7)));
        assert_eq!(deliver(&mut cursor, false, &[("b", 7)], Some(6)).unwrap(), [""; 0]);
        assert_eq!(
            deliver(&mut cursor, false, &[("c", 7), ("d", 7), ("e", 8)], Some(8)).unwrap(),
            ["d", "e"]
        );
        assert_eq!(cursor.resume_request().from, Some(Revision(9)));
        assert_eq!(
            deliver(&mut cursor, false, &[("a", 8)], Some(8)),
            None,
            "revision 8 was already delivered"
        );
    }

    #[test]
    fn interrupted_snapshot_restarts() {
        let mut cursor = WatchCursor::new(WatchQuery::new(KeyRange::all()).with_snapshot());
        assert!(cursor.resume_request().snapshot);
        assert_eq!(deliver(&mut cursor, true, &[("a", 5), ("b", 3)], None).unwrap(), ["a", "b"]);
        assert!(cursor.resume_request().snapshot);
        assert_eq!(deliver(&mut cursor, true, &[("a", 5), ("b", 3)], Some(5)).unwrap(), ["a", "b"]);
        let request = cursor.resume_request();
        assert_eq!((request.snapshot, request.from), (false, Some(Revision(6))));

        // The undelivered changes were compacted, so the broker starts a snapshot.
        assert_eq!(deliver(&mut cursor, true, &[("b", 9)], Some(9)).unwrap(), ["b"]);
        assert_eq!(cursor.resume_request().from, Some(Revision(10)));
    }
}
