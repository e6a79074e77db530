//! The consumer groups, and how many records each still has to process.
//!
//! Clients run the groups, and keep each in a key (`protocol/group.rs`). The state reads these keys when they are
//! written, and counts the records of each filter when they are appended. So it knows a group's lag without a look at
//! the log, also if nobody runs the group, and after the records are trimmed.
//!
//! ```text
//!   an append  ──► the sieve ──► the counter of each filter that takes something of it
//!   a commit   ──► the group says how many records it has passed
//!   its lag     =  the counter of its filter - what it has passed
//! ```
//!
//! An append costs nothing for filters that take none of it. Groups with the same filter have one counter. An append
//! touches a group only if it brings the first record that the group lacks, or one that the group skips.

use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use sequor_protocol::batch::Batch;
use sequor_protocol::{COUNTED, Counted, Filter, Group, Keys, Lag, Offset, Op as _, POSITIONS, Refusal, Revision, Sieve, Subscribe};
use serde::{Deserialize, Serialize};

use crate::keys::commit::Commit;
use crate::keys::kv::{Kv, Written};
use crate::tally::Tally;
use crate::work;

/// Largest value that can be a group: with its filter, it fits into a page of a list. Bytes.
const GROUP_BYTES_MAX: usize = 72 << 10;

/// See the file's header. A clone is O(1).
///
/// Invariants:
/// 1. `counters` has the filters of `all`, and `sieve` has them in the same order.
/// 2. `caught_up` of a counter has the groups with its filter whose `open` is none.
/// 3. `tally` is the sum of `all` and `counters`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Groups {
    /// By their keys.
    all: OrdMap<Bytes, Followed>,
    counters: OrdMap<Arc<Filter>, Counter>,
    sieve: Arc<(Sieve, Vec<Arc<Filter>>)>,
    tally: Tally,
}

/// The records that a filter has taken since some group has had it.
#[derive(Clone, Debug, Default)]
struct Counter {
    records: u64,
    /// The offset after the last one.
    end: Offset,
    /// How many groups have this filter. Count.
    groups: usize,
    /// The keys of those that have passed all of these records.
    caught_up: OrdSet<Bytes>,
    /// The hash of the filter.
    filter_tally: Tally,
}

/// A group, and what the state knows of its records.
#[derive(Clone, Debug)]
struct Followed {
    group: Arc<Group>,
    /// The hash of `group`.
    group_tally: Tally,
    place: Place,
}

/// Where a group stands among its records.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Place {
    /// The revision that put the group at a position, and where the log ended then.
    placed: Revision,
    since: Offset,
    /// Its records before `since`, once they are counted.
    earlier: Option<Counted>,
    /// The records of its counter that it need not process any more. Count.
    done: u64,
    /// None of the others lies before this offset. None if there is no other one.
    open: Option<Offset>,
    /// The log time when it last processed a record, or got one after it had none. Milliseconds.
    waits_from_ms: u64,
}

/// The groups and the counters, in a checkpoint.
pub(crate) type Image = (Vec<(Group, Place)>, Vec<(Filter, u64, Offset)>);

fn tally_of(value: &impl Serialize) -> Tally {
    Tally::of_bytes(&postcard::to_extend(value, Vec::new()).expect("it has a postcard form"))
}

impl Counter {
    fn tally(&self) -> Tally {
        Tally::of([self.filter_tally.0, self.records, self.end.0])
    }
}

impl Followed {
    fn new(group: Group, place: Place) -> Self {
        Self { group_tally: tally_of(&group), group: Arc::new(group), place }
    }

    fn tally(&self) -> Tally {
        Tally::of([self.group_tally.0, tally_of(&self.place).0])
    }

    /// How many records before `since` it still has to process. If nobody has counted them, at most so many.
    fn earlier(&self) -> u64 {
        let most = self.place.since.0.saturating_sub(self.group.position.0);
        let left = |counted: Counted| counted.records.saturating_sub(self.group.passed.earlier);
        self.place.earlier.map_or(most, left).min(most)
    }
}

impl Groups {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The hash of all groups. 0 if there is none.
    pub(crate) fn tally(&self) -> Tally {
        self.tally
    }

    pub(crate) fn image(&self) -> Image {
        let groups = self.all.values().map(|followed| ((*followed.group).clone(), followed.place));
        let counters = self.counters.iter().map(|(filter, it)| ((**filter).clone(), it.records, it.end));
        (groups.collect(), counters.collect())
    }

    pub(crate) fn from_image((all, counters): Image) -> Self {
        let mut groups = Self::default();
        for (group, place) in all {
            groups.put(group.key(), Followed::new(group, place));
        }
        for (filter, records, end) in counters {
            groups.count(&filter, |counter| (counter.records, counter.end) = (records, end));
        }
        groups.renew_sieve();
        groups
    }

    /// Changes the counter of a filter, if it has one, and updates the hash.
    fn count<T>(&mut self, filter: &Filter, change: impl FnOnce(&mut Counter) -> T) -> Option<T> {
        let counter = self.counters.get_mut(filter)?;
        self.tally -= counter.tally();
        let changed = change(counter);
        self.tally += counter.tally();
        Some(changed)
    }

    /// Adds a group, or replaces one with the same filter.
    fn put(&mut self, key: Bytes, followed: Followed) {
        work::spend(8);
        let (group, is_caught_up) = (Arc::clone(&followed.group), followed.place.open.is_none());
        if !self.counters.contains_key(&group.filter) {
            let counter = Counter { filter_tally: tally_of(&group.filter), ..Counter::default() };
            self.tally += counter.tally();
            self.counters.insert(Arc::new(group.filter.clone()), counter);
        }
        self.tally += followed.tally();
        let before = self.all.insert(key.clone(), followed);
        self.tally -= before.as_ref().map(Followed::tally).unwrap_or_default();
        self.count(&group.filter, |counter| {
            counter.groups += usize::from(before.is_none());
            if is_caught_up { counter.caught_up.insert(key) } else { counter.caught_up.remove(&key) }
        });
    }

    fn remove(&mut self, key: &Bytes) {
        let Some(followed) = self.all.remove(key) else { return };
        self.tally -= followed.tally();
        let filter = &followed.group.filter;
        let left = self.count(filter, |counter| {
            counter.caught_up.remove(key);
            counter.groups -= 1;
            counter.groups
        });
        if left == Some(0) {
            self.tally -= self.counters.remove(filter).as_ref().map(Counter::tally).unwrap_or_default();
        }
    }

    fn renew_sieve(&mut self) {
        let filters: Vec<_> = self.counters.keys().cloned().collect();
        filters.iter().for_each(|filter| work::spend_on(filter.keys.as_ref().map_or(0, Bytes::len)));
        self.sieve = Arc::new((Sieve::new(filters.iter().map(|filter| &**filter)), filters));
    }

    fn within<'a>(&'a self, keys: &Keys) -> impl Iterator<Item = (&'a Bytes, &'a Followed)> + use<'a> {
        self.all.range::<_, Bytes>(match keys.clone() {
            Keys::One(key) => (Bound::Included(key.clone()), Bound::Included(key)),
            Keys::Between { from, until } => {
                let until = until.map(|until| until.max(from.clone()));
                (Bound::Included(from), until.map_or(Bound::Unbounded, Bound::Excluded))
            }
        })
    }

    /// Takes what a transaction writes to the keys of groups. The log ends at `end` before its records.
    pub(crate) fn absorb_commit(&mut self, commit: &Commit, end: Offset, now_ms: u64) {
        let (mut values, mut has_other_filters) = (&commit.values[..], false);
        for written in &commit.written {
            match written {
                Written::Put { key, bytes, version, lease, .. } => {
                    let value;
                    (value, values) = values.split_at(*bytes as usize);
                    if key.starts_with(POSITIONS) {
                        let group = read(key, value).filter(|_| lease.is_none());
                        let before = self.all.get(key).map(|before| &before.group.filter);
                        if before != group.as_ref().map(|group| &group.filter) {
                            self.remove(key);
                            has_other_filters = true;
                        }
                        let placed = commit.at.plus(1);
                        group
                            .into_iter()
                            .for_each(|it| self.absorb_group(it, *version == 1, placed, end, now_ms));
                    } else if let Some(name) = key.strip_prefix(COUNTED) {
                        self.absorb_counted([POSITIONS, name].concat().into(), value);
                    }
                }
                Written::Delete { keys, .. } => {
                    let gone: Vec<_> = self.within(keys).map(|(key, _)| key.clone()).collect();
                    gone.iter().for_each(|key| self.remove(key));
                    has_other_filters |= !gone.is_empty();
                }
            }
        }
        if has_other_filters {
            self.renew_sieve();
        }
    }

    fn absorb_group(&mut self, group: Group, is_new: bool, placed: Revision, since: Offset, now_ms: u64) {
        let key = group.key();
        let (records, end) =
            self.counters.get(&group.filter).map(|it| (it.records, it.end)).unwrap_or_default();
        let before = self.all.get(&key).filter(|it| !group.is_placed && it.group.position <= group.position);
        let place = if let Some(Followed { group: before, place, .. }) = before {
            let passed = group.passed.later.saturating_sub(before.passed.later);
            let done =
                if group.position >= end { records } else { place.done.saturating_add(passed).min(records) };
            let waits_from_ms = if group.passed == before.passed { place.waits_from_ms } else { now_ms };
            Place { done, open: place.open.filter(|_| done < records), waits_from_ms, ..*place }
        } else {
            // A new group has no results to skip.
            let all =
                Counted { placed, records: since.0.saturating_sub(group.position.0), open: group.position };
            let earlier = (is_new && group.filter.takes_all()).then_some(all);
            Place { placed, since, earlier, done: records, open: None, waits_from_ms: now_ms }
        };
        self.put(key, Followed::new(group, place));
    }

    fn absorb_counted(&mut self, key: Bytes, value: &[u8]) {
        if let Ok(counted) = postcard::from_bytes::<Counted>(value)
            && let Some(mut followed) = self.all.get(&key).cloned()
            && followed.place.placed == counted.placed
        {
            followed.place.earlier = Some(counted);
            self.put(key, followed);
        }
    }

    /// Counts the records of a batch that begins at the offset `first`.
    pub(crate) fn absorb_append(&mut self, producer: &str, batch: &Batch, first: Offset, now_ms: u64) {
        let sieve = Arc::clone(&self.sieve);
        for (place, sifted) in sieve.0.sift(producer, batch, first) {
            let filter = &*sieve.1[place];
            work::spend(sifted.offsets.len() as u64 / 4);
            let caught_up = self.count(filter, |counter| {
                counter.records += sifted.offsets.len() as u64;
                counter.end = sifted.offsets.last().map_or(counter.end, |last| last.plus(1));
                counter.caught_up.clone()
            });
            for (family, skipped) in &sifted.skipped {
                let number = filter.partition.map(|partition| format!("/{}", partition.number));
                let key: Bytes =
                    [POSITIONS, family, number.unwrap_or_default().as_bytes(), b"\0"].concat().into();
                let is_meant =
                    |it: &&Followed| it.group.filter == *filter && it.group.family().as_bytes() == family;
                if let Some(mut followed) = self.all.get(&key).filter(is_meant).cloned() {
                    followed.place.done += skipped.len() as u64;
                    self.put(key, followed);
                }
            }
            for key in caught_up.unwrap_or_default() {
                let mut followed = self.all[&key].clone();
                followed.place.open = sifted.open_for(followed.group.family()).next();
                if followed.place.open.is_some() {
                    if followed.earlier() == 0 {
                        followed.place.waits_from_ms = now_ms;
                    }
                    self.put(key, followed);
                }
            }
        }
    }

    /// How far the groups with these keys are behind, at this log time. Clients can read the offsets of `log`.
    pub(crate) fn lags(
        &self,
        keys: &Keys,
        kv: &Kv,
        log: Range<Offset>,
        now_ms: u64,
    ) -> impl Iterator<Item = Lag> {
        self.within(keys).map(move |(_, followed)| self.lag(followed, kv, log.clone(), now_ms))
    }

    fn lag(&self, followed: &Followed, kv: &Kv, log: Range<Offset>, log_time_ms: u64) -> Lag {
        let Followed { group, place, .. } = followed;
        let counter = &self.counters[&group.filter];
        let (earlier, later) = (followed.earlier(), counter.records.saturating_sub(place.done));
        let open = match earlier {
            0 => place.open.unwrap_or(log.end),
            _ => place.earlier.map_or(group.position, |counted| counted.open),
        };
        let count = |kind: &str, name: &str| {
            let (from, until) = (format!("\0{kind}\0{name}\0"), format!("\0{kind}\0{name}\x01"));
            kv.count(from.as_bytes(), Some(until.as_bytes())) as u64
        };
        Lag {
            group: (**group).clone(),
            records: earlier + later,
            is_counted: earlier == 0 || place.earlier.is_some(),
            open: open.max(group.position),
            until: if later > 0 { counter.end } else { place.since },
            first: log.start,
            waiting_ms: if earlier + later > 0 { log_time_ms.saturating_sub(place.waits_from_ms) } else { 0 },
            members: count("lock", &format!("consumer/{}", group.family())),
            set_aside: count("set-aside", &group.name),
            placed: place.placed,
            since: place.since,
        }
    }

    /// Checks that no group may still have to find records by the name of a producer, whose records end at `reach`.
    ///
    /// # Errors
    /// [`Refusal::Unprocessed`].
    pub(crate) fn check_processed(
        &self,
        name: &str,
        reach: Offset,
        kv: &Kv,
        log: Range<Offset>,
    ) -> Result<(), Refusal> {
        let reads =
            |it: &&Followed| it.group.filter.producer.is_some() && it.group.filter.takes_producer(name);
        for Lag { group, records, open, until, .. } in
            self.all.values().filter(reads).map(|it| self.lag(it, kv, log.clone(), 0))
        {
            // A group skips its own results.
            let offset = open.max(log.start);
            if records > 0 && offset < reach.min(until) && group.own() != name {
                return Err(Refusal::Unprocessed {
                    group: group.family().to_owned(),
                    producer: name.to_string(),
                    offset,
                });
            }
        }
        Ok(())
    }
}

/// The group that a key has as its value. None for a divided group, and for what is no group.
fn read(key: &Bytes, value: &[u8]) -> Option<Group> {
    let group: Group = (value.len() <= GROUP_BYTES_MAX).then(|| postcard::from_bytes(value).ok())??;
    let can_read = Subscribe { from: group.position, filter: group.filter.clone() }.check().is_ok();
    (can_read && group.partitions.is_none() && group.key() == key).then_some(group)
}
