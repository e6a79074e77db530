//! The broker side of a watch. A watcher first receives a snapshot of its keys, if it requested one, and then each
//! change in order from the log.
//!
//! ```text
//!   snapshot ──► fully sent ──► changes after its revision ──► …
//!      ▲                            │
//!      └── the next change is ◄─────┘
//!          compacted
//! ```
//!
//! A snapshot is a clone of the key-value view. It is free to take, and stays unchanged however slowly the watcher
//! reads it. The broker keeps no list of changes, because the log contains them all. A watcher can therefore also
//! request changes that are compacted: see [`WatchQuery::replay_from_log`].

use bytes::Bytes;
use sequor_injected_bugs::inject_bug;
use sequor_protocol::{
    KeyChange, KeyRange, KeyRanges, KeyValue, RangeQuery, Response, Revision, WatchBatch, WatchQuery,
};
use sequor_state::{
    keys::{
        kv::{KeyWrite, KvView},
        mvcc_reader::KvReader,
    },
    ops::KeyChanges,
    state_machine::StateMachine,
};
use sequor_wal::{Index, ReadBlockingPolicy};

use super::ReadResult;
use crate::core::{
    HaltReason,
    applied_state::{
        change_index::ChangeLocation, indexed_state_machine::AppliedView, value_reader::LogValueReader,
    },
};

/// Maximum number of log bytes that the broker scans for one watcher before it serves other requests.
const SCAN_BYTES_MAX: usize = 4 << 20;

/// The keys and the position of one watch.
#[derive(Clone, Debug)]
pub(super) struct Watcher {
    keys: KeyRange,
    wants_previous_values: bool,
    replay_from_log: bool,
    /// Whether the next revision cannot be reconstructed from the log, so that a new snapshot is needed.
    needs_snapshot: bool,
    /// The first revision that the watcher has not received completely.
    next_revision: Revision,
    /// How much of the revision `next_revision` the watcher has received.
    cursor: RevisionCursor,
    /// A lower bound on the Raft index of the entry that created the revision `next_revision`.
    next_scan_index: Option<Index>,
    snapshot: Option<PendingWatchSnapshot>,
    /// The latest revision that was reported to the watcher as completely delivered.
    last_notified_revision: Revision,
    /// The progress notification round of the watcher's last delivery: see `delivery_scheduler.rs`.
    progress_notify_round: u64,
}

/// A watcher's position within one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RevisionCursor {
    /// Number of writes that the watcher has received completely.
    delivered_write_count: usize,
    /// If the next write is a range deletion that was partly delivered: the first of its keys that is not delivered
    /// yet.
    next_deleted_key: Option<Bytes>,
}

/// The last delivery that was built from the log. Another watcher of the same keys at the same position reuses it, so
/// the broker scans the log only once.
#[derive(Debug)]
pub(super) struct CachedDelivery {
    /// The latest revision when the delivery was built.
    latest_revision: Revision,
    keys: KeyRange,
    wants_previous_values: bool,
    /// The watcher's position before this delivery. `end_position` is its position afterwards.
    start_position: (Revision, RevisionCursor),
    end_position: (Revision, RevisionCursor, Option<Index>),
    changes: WatchBatch,
}

impl CachedDelivery {
    /// Returns whether `watcher` can reuse this delivery: it watches the same keys from the same position, and the
    /// delivery moves it forward. A delivery without changes may move only its Raft index.
    fn is_reusable_by(&self, watcher: &Watcher, newest: Revision) -> bool {
        let (next, cursor, at) = &self.end_position;
        (self.latest_revision, self.start_position.0, self.wants_previous_values)
            == (newest, watcher.next_revision, watcher.wants_previous_values)
            && self.start_position.1 == watcher.cursor
            && self.keys == watcher.keys
            && (*next != self.start_position.0
                || *cursor != self.start_position.1
                || watcher.next_scan_index < *at)
    }
}

/// The part of a snapshot that the watcher has not received yet.
#[derive(Clone, Debug)]
struct PendingWatchSnapshot {
    /// The index of the last entry that the snapshot includes.
    applied_index: Index,
    kv: KvView,
    remaining_keys: KeyRange,
    is_first_page: bool,
}

impl Watcher {
    /// Creates a watcher. `state` is the current applied state.
    pub(super) fn new(watch: WatchQuery, state: &StateMachine) -> Self {
        let kv = state.kv();
        let next = watch.from.unwrap_or_else(|| kv.revision().plus(1));
        inject_bug!(WatchGap, let next = kv.revision().plus(1));
        let WatchQuery { keys, previous, replay_from_log: replays, .. } = watch;
        let until = Revision(next.0.saturating_sub(1));

        // Revision 1 is the empty view, so a watch from there needs only the changes from revision 2 on.
        let next = if next == Revision(1) && kv.oldest_revision() == next { Revision(2) } else { next };
        let mut watcher = Self {
            keys,
            wants_previous_values: previous,
            replay_from_log: replays,
            needs_snapshot: false,
            next_revision: next,
            cursor: RevisionCursor::default(),
            next_scan_index: None,
            snapshot: None,
            last_notified_revision: until,
            progress_notify_round: 0,
        };
        if watch.snapshot {
            watcher.restart_with_snapshot(state);
        }
        watcher
    }

    fn restart_with_snapshot(&mut self, state: &StateMachine) {
        let at = state.entry_index();
        let kv = state.kv().clone();
        self.snapshot = Some(PendingWatchSnapshot {
            applied_index: at,
            kv: kv.clone(),
            remaining_keys: self.keys.clone(),
            is_first_page: true,
        });

        self.next_revision = kv.revision().plus(1);
        self.cursor = RevisionCursor::default();
        self.next_scan_index = None;
        self.needs_snapshot = false;
    }

    /// Adds the undelivered part of a change to `items`, within the size and CPU limits of `reader`. Returns `false` if
    /// more remains.
    fn try_add_change(
        &mut self,
        kv: &KvView,
        change: &KeyChanges<'_>,
        reader: &mut KvReader<'_>,
        items: &mut Vec<KeyChange>,
    ) -> bool {
        let mut begin = 0;
        let mut already_deleted = KeyRanges::default();
        for (at, written) in change.key_writes.iter().enumerate() {
            let is_new = at >= self.cursor.delivered_write_count;
            let is_added = match written {
                KeyWrite::Put { key, bytes, created, version, lease } => {
                    let value = begin..begin + *bytes as usize;
                    begin = value.end;
                    let is_wanted = is_new && self.keys.contains(key);
                    !is_wanted || {
                        let key = key.clone();
                        let value = Some(change.concatenated_values.slice(value));
                        let created = *created;
                        let modified = change.prev_revision.plus(1);
                        let now = KeyValue {
                            key,
                            value,
                            created,
                            modified,
                            version: *version,
                            lease: lease.map(Into::into),
                        };
                        self.try_add_key_change(now, change.prev_revision, reader, items)
                    }
                }
                KeyWrite::Delete { keys, .. } => {
                    let is_added = !is_new
                        || self.try_add_deleted_keys(
                            kv,
                            keys,
                            &already_deleted,
                            change.prev_revision,
                            reader,
                            items,
                        );
                    already_deleted.add_keys(keys);
                    is_added
                }
            };
            if !is_added {
                return false;
            }

            if is_new {
                self.cursor = RevisionCursor { delivered_write_count: at + 1, next_deleted_key: None };
            }
        }
        true
    }

    fn try_add_key_change(
        &self,
        now: KeyValue,
        before: Revision,
        reader: &mut KvReader<'_>,
        items: &mut Vec<KeyChange>,
    ) -> bool {
        let changed = reader.build_watch_event((now, before), self.wants_previous_values, items.is_empty());
        let is_added = changed.is_some();
        items.extend(changed);
        is_added
    }

    /// Adds the keys that a deletion removed to `items`, except those that an earlier write of the same revision had
    /// deleted.
    fn try_add_deleted_keys(
        &mut self,
        kv: &KvView,
        keys: &KeyRange,
        already_deleted: &KeyRanges,
        before: Revision,
        reader: &mut KvReader<'_>,
        items: &mut Vec<KeyChange>,
    ) -> bool {
        let rest = self.cursor.next_deleted_key.as_ref().map(|next| keys.remaining_from(next, false));
        let rest = rest.as_ref().unwrap_or(keys).intersection(&self.keys);
        let at = before.plus(1);
        let deleted = |rest| match keys {
            // The key may already have been removed from the key-value view by compaction.
            KeyRange::One(key) => Box::new([(key.clone(), true)].into_iter()),
            KeyRange::Between { .. } => kv.scan_deleted_at(rest, at),
        };

        for (key, is_deleted) in rest.iter().flat_map(deleted) {
            reader.charge_history_read(&key);
            let is_delivered = !reader.is_budget_exhausted() && {
                let now = KeyValue {
                    key: key.clone(),
                    value: None,
                    created: at,
                    modified: at,
                    version: 0,
                    lease: None,
                };
                !is_deleted
                    || already_deleted.contains(&key)
                    || self.try_add_key_change(now, before, reader, items)
            };
            if !is_delivered {
                self.cursor.next_deleted_key = Some(key);
                return false;
            }
        }
        true
    }

    /// Returns whether a write is a range deletion that overlaps the watched keys. The log does not list the keys that
    /// it deleted; only the view does.
    fn is_overlapping_range_delete(&self, written: &KeyWrite) -> bool {
        matches!(written, KeyWrite::Delete { keys: keys @ KeyRange::Between { .. }, .. } if keys.intersection(&self.keys).is_some())
    }

    /// Returns the watched keys.
    pub(super) fn keys(&self) -> &KeyRange {
        &self.keys
    }

    /// Moves a caught-up watcher to `revision`, which the entry at index `at` created. Returns `false` if the watcher
    /// waits for a later revision.
    pub(super) fn advance_to(&mut self, revision: Revision, at: Index) -> bool {
        let is_reached = revision >= self.next_revision;
        if is_reached {
            self.next_revision = revision;
            self.cursor = RevisionCursor::default();
            self.next_scan_index = Some(at);
        }
        is_reached
    }

    /// Returns whether the watcher has not been notified yet that it is up to date at the revision `newest`.
    pub(super) fn needs_progress_notification(&self, newest: Revision) -> bool {
        self.last_notified_revision < newest
    }

    /// Returns a lower bound on the Raft index of the watcher's next undelivered change. Returns `None` if there is no
    /// such change, or if the watcher is still receiving a snapshot.
    pub(super) fn next_entry_index(&self, applied: AppliedView<'_>) -> Option<Index> {
        let has_change = self.snapshot.is_none() && self.next_revision <= applied.machine().kv().revision();
        has_change.then(|| self.next_change_location(applied).entry_index())
    }

    fn next_change_location(&self, applied: AppliedView<'_>) -> ChangeLocation {
        applied.locate_change(self.next_revision, self.next_scan_index.unwrap_or(0))
    }

    /// Returns the next changes, of about `bytes_max` bytes. `round` is the current progress notification round of
    /// `delivery_scheduler.rs`.
    ///
    /// # Errors
    ///
    /// Returns a [`HaltReason`] if the log cannot be read or an entry cannot be decoded.
    pub(super) fn next_delivery(
        &mut self,
        applied: AppliedView<'_>,
        bytes_max: usize,
        wait: ReadBlockingPolicy,
        round: u64,
        cached: &mut Option<CachedDelivery>,
    ) -> Result<ReadResult, HaltReason> {
        let is_trimmed =
            |snapshot: &PendingWatchSnapshot| applied.may_lack_entries_for_state(snapshot.applied_index);
        let first = if self.replay_from_log {
            applied.first_revision_in_log()
        } else {
            applied.first_watchable_revision()
        };

        let is_compacted = self.next_revision < first
            || applied.machine().kv().may_lack_progress_changes(&self.keys, self.next_revision);
        if self.snapshot.as_ref().map_or(is_compacted || self.needs_snapshot, is_trimmed) {
            self.restart_with_snapshot(applied.machine());
            inject_bug!(WatchSkipsCompactedChanges, {
                self.snapshot = None;
                self.next_revision = applied.machine().kv().oldest_revision();
            });
        }

        let newest = applied.machine().kv().revision();
        cached.take_if(|cached| self.snapshot.is_some() || !cached.is_reusable_by(self, newest));
        let before = self.clone();
        let values = applied.value_reader(wait);
        let changes = match (self.snapshot.take(), &*cached) {
            (Some(snapshot), _) => next_snapshot_page(snapshot, self, &values, bytes_max),
            (None, Some(cached)) => {
                (self.next_revision, self.cursor, self.next_scan_index) = cached.end_position.clone();
                Some(cached.changes.clone())
            }
            (None, None) => self.changes_from_log(applied, &values, bytes_max, wait, round)?,
        };

        let fetches = values.into_prefetch_tasks()?;
        if !fetches.is_empty() {
            *self = before;
            return Ok(ReadResult::NeedsDiskRead(fetches));
        }
        let Some(changes) = changes else { return Ok(ReadResult::Pending) };

        self.progress_notify_round = round;
        self.last_notified_revision = changes.until.unwrap_or(self.last_notified_revision);
        if cached.is_none()
            && !changes.starts_snapshot
            && self.snapshot.is_none()
            && before.next_revision <= newest
        {
            let from = (before.next_revision, before.cursor);
            let keys = self.keys.clone();
            let previous = self.wants_previous_values;
            let to = (self.next_revision, self.cursor.clone(), self.next_scan_index);
            *cached = Some(CachedDelivery {
                latest_revision: newest,
                keys,
                wants_previous_values: previous,
                start_position: from,
                end_position: to,
                changes: changes.clone(),
            });
        }
        Ok(ReadResult::Ready(Response::Changes(changes)))
    }

    fn changes_from_log(
        &mut self,
        applied: AppliedView<'_>,
        values: &LogValueReader<'_>,
        bytes_max: usize,
        wait: ReadBlockingPolicy,
        round: u64,
    ) -> Result<Option<WatchBatch>, HaltReason> {
        let kv = applied.machine().kv();
        let last = applied.state.applied_index();
        // Skip the log scan if the single watched key is unchanged. There can be thousands of such watchers, because
        // every lock holder watches its own key.
        if let KeyRange::One(key) = &self.keys
            && kv.mod_revision(key).is_some_and(|modified| modified < self.next_revision)
        {
            self.advance_to(kv.revision().plus(1), last + 1);
        }

        let mut changes = WatchBatch::default();
        let mut reader = KvReader::for_page(kv, kv.revision(), values).with_response_limit(bytes_max);
        let mut scanned_bytes = 0;
        'log: while self.next_revision <= kv.revision() && scanned_bytes < SCAN_BYTES_MAX {
            let location = self.next_change_location(applied);
            if location.entry_index() > last {
                break;
            }
            let Some((bytes, effects)) = applied.effects_at(location.entry_index(), wait)? else {
                // The delivery ends here, and the scheduler loads this entry before the next one.
                scanned_bytes = SCAN_BYTES_MAX;
                break;
            };

            scanned_bytes += bytes;
            for effect in effects {
                let effect = effect?;
                for change in location.key_changes_in(&effect) {
                    let revision = change.prev_revision.plus(1);
                    if revision < self.next_revision {
                        continue;
                    }
                    self.next_revision = revision;
                    self.needs_snapshot = revision < kv.oldest_revision()
                        && change.key_writes.iter().any(|written| self.is_overlapping_range_delete(written));
                    if self.needs_snapshot
                        || !self.try_add_change(kv, &change, &mut reader, &mut changes.items)
                    {
                        break 'log;
                    }
                    self.next_revision = revision.plus(1);
                    self.cursor = RevisionCursor::default();
                }
            }

            match location {
                ChangeLocation::Original(index) => self.next_scan_index = Some(index + 1),
                ChangeLocation::Copy { end_revision, .. } => {
                    self.next_revision = self.next_revision.max(end_revision);
                }
            }
        }

        let until = Revision(self.next_revision.0.saturating_sub(1));
        // A watcher that has received only part of a revision has no consistent state to report.
        changes.until = (self.cursor == RevisionCursor::default()).then_some(until);
        let is_scan_limit_reached = scanned_bytes >= SCAN_BYTES_MAX || reader.is_budget_exhausted();
        let is_due = round > self.progress_notify_round && until > self.last_notified_revision
            || is_scan_limit_reached
            || self.needs_snapshot;
        Ok((!changes.items.is_empty() || is_due).then_some(changes))
    }
}

fn next_snapshot_page(
    mut snapshot: PendingWatchSnapshot,
    watcher: &mut Watcher,
    values: &LogValueReader<'_>,
    bytes_max: usize,
) -> Option<WatchBatch> {
    let revision = snapshot.kv.revision();
    let read = |bytes_max| {
        let reader = KvReader::for_page(&snapshot.kv, revision, values).with_response_limit(bytes_max);
        reader.into_key_page(&RangeQuery::new(snapshot.remaining_keys.clone()))
    };

    // Ignoring a read error here is safe, because `values` records it.
    let selection = read(bytes_max).ok()?;
    let selection = if selection.items.is_empty() && selection.rest.is_some() {
        read(usize::MAX).ok()?
    } else {
        selection
    };

    let items = selection.items.into_iter().map(|now| KeyChange { current: now, previous: None });
    let mut changes =
        WatchBatch { starts_snapshot: snapshot.is_first_page, items: items.collect(), until: None };
    match selection.rest {
        Some(rest) => {
            snapshot.remaining_keys = rest;
            snapshot.is_first_page = false;
            watcher.snapshot = Some(snapshot);
        }
        None => changes.until = Some(revision),
    }
    Some(changes)
}
