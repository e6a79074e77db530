//! Consumer group lag, and the detection of records that were trimmed before a group processed them.
//!
//! The brokers count the records of each group (`client/protocol/src/stored/consumer_group_state.rs`), so getting the
//! lag takes one request. A client scans the log in only two cases, and then once for all groups of a topic:
//!
//! - A group starts before the end of the log, or is moved. The brokers have not counted the existing records for it,
//!   so the client counts them and stores the count.
//! - One of its topics has removed records after a group's position. The number of missed records is the group's lag
//!   minus its records that remain. If the lag is only an upper bound, a tail over those offsets decides instead.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use tokio::time::{Instant, timeout};

use crate::{
    Groups, RangeQuery,
    core::Transaction,
    error::CallError,
    groups::{
        error::ConsumerError,
        group::{GroupExt as _, require_decodable_partitions},
    },
    keys::kv::KvError,
    protocol::{
        ConsumerGroupState, FilterSet, GroupLag, InitialBacklogCount, KeyRange, ListGroupsRequest, Offset,
        Op, RecordFilter, RemovalId, stored::kinds,
    },
    stored::{Listing, StoredValue as _},
};

/// Maximum time that computing the lag may delay a group that has records to process.
const COUNT_TIME_LIMIT: Duration = Duration::from_secs(1);
/// Maximum number of per-group record counts that one transaction stores.
const COUNTS_PER_TXN_MAX: usize = 256;

/// How long a client may scan the log to compute the lag of consumer groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LagCountMode {
    /// Scans to the end of the range, without a time limit.
    Full,
    /// Stops scanning after [`COUNT_TIME_LIMIT`], provided that at least one record was found.
    TimeLimited,
    /// Like `TimeLimited`, for groups that were just created at the first record of the log. If that record is trimmed
    /// in the meantime, they start at the first remaining record.
    NewGroup,
}

/// Whether a scan of several topics reports the removals that a group does not skip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RemovalPolicy {
    Report,
    Skip,
}

/// The result of scanning a range of the log for a group's records.
#[derive(Clone, Copy, Debug, Default)]
struct ScanResult {
    record_count: u64,
    first_offset: Option<Offset>,
    /// Whether records in the range may be removed. For a topic, the other fields then cover the remainder.
    is_trimmed: bool,
}

impl Groups<'_> {
    /// Returns the lag of all consumer groups, sorted by name. A partitioned group is represented by its partitions.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed.
    pub async fn lags(self) -> Result<Listing<GroupLag>, KvError> {
        self.lags_in_key_range(kinds::GROUP_OFFSET.all_keys()).await
    }

    /// Returns the lag of a group, or of each of its partitions. The result is empty if the group does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out, or if the client is closed, and
    /// [`KvError::Decode`] if a stored group cannot be decoded.
    pub async fn lags_of(self, group: &str) -> Result<Vec<GroupLag>, KvError> {
        let own = KeyRange::One(kinds::GROUP_OFFSET.key(group));
        let mut all = self.lags_in_key_range(own).await?.try_into_items()?;
        if all.is_empty() {
            let below = kinds::GROUP_OFFSET.range_for_name_prefix(&format!("{group}/"));
            all = require_decodable_partitions(self.lags_in_key_range(below).await?, group)?;
            all.retain(|lag| lag.group.parent_or_own_name() == group);
            all.sort_by_key(|lag| lag.group.filter.partition);
        }
        Ok(all)
    }

    /// Returns the lag of one unpartitioned group or one partition. Fails with `Superseded` if it no longer exists.
    pub(crate) async fn lag(self, group: &ConsumerGroupState) -> Result<GroupLag, ConsumerError> {
        self.fetch_broker_lags(KeyRange::One(group.storage_key()))
            .await?
            .pop()
            .ok_or(ConsumerError::Superseded)
    }

    /// Returns the lag of the groups whose [keys](ConsumerGroupState::storage_key) are in a range, sorted by name.
    ///
    /// # Errors
    ///
    /// Fails like [`Groups::lags`]. The client needs the permission to read only these keys.
    pub async fn lags_in_key_range(self, keys: KeyRange) -> Result<Listing<GroupLag>, KvError> {
        let kv = self.client.kv();
        let (stored, lags) =
            tokio::join!(kv.all(RangeQuery::new(keys.clone())), self.fetch_broker_lags(keys));

        // The brokers omit a group that they cannot decode, which must not look like a group without an offset. They
        // may know a newer format than this library does.
        let stored = stored?.page.items;
        let items = lags?;
        let is_listed = |name: &str| items.binary_search_by(|lag| lag.group.name.as_str().cmp(name)).is_ok();
        let errors = stored.iter().filter_map(|item| ConsumerGroupState::decode(item).err());
        let decode_errors = errors.filter(|error| !error.object_name().is_some_and(is_listed)).collect();
        Ok(Listing { items, decode_errors })
    }

    async fn fetch_broker_lags(self, mut keys: KeyRange) -> Result<Vec<GroupLag>, CallError> {
        let mut all = Vec::new();
        loop {
            let page = self.client.call(ListGroupsRequest { keys: keys.clone() }).await?;
            all.extend(page.lags);
            let Some(next) = page.next else { return Ok(all) };
            keys = keys.remaining_from(&next, false);
        }
    }

    /// Replaces each lag that is only an [upper bound](GroupLag::is_exact) with an exact count, and stores the counts
    /// on the brokers. Scans the log once for all groups. A group that may have lost records cannot be counted.
    ///
    /// # Errors
    ///
    /// - [`ConsumerError::Tail`] if the log cannot be read.
    /// - [`ConsumerError::Call`] if the scan makes no progress within the request timeout.
    /// - [`ConsumerError::Kv`] if the counts cannot be stored. `lags` is still updated.
    pub async fn count_exact_lags(self, lags: &mut [GroupLag]) -> Result<(), ConsumerError> {
        self.count_lags(lags, LagCountMode::Full).await
    }

    pub(crate) async fn count_lags(
        self,
        lags: &mut [GroupLag],
        mode: LagCountMode,
    ) -> Result<(), ConsumerError> {
        let is_new = mode == LagCountMode::NewGroup;
        let can_count = |lag: &&mut GroupLag| {
            !lag.is_exact
                && (is_new || lag.group.filter.topic.is_none() || lag.first_unprocessed >= lag.first)
        };
        let lags: Vec<_> = lags.iter_mut().filter(can_count).collect();
        let ranges: Vec<_> = lags.iter().map(|lag| (&lag.group, lag.first_unprocessed..lag.since)).collect();
        let removals = if is_new { RemovalPolicy::Skip } else { RemovalPolicy::Report };
        let Some(found) = self.scan_group_records(&ranges, mode, removals).await? else { return Ok(()) };

        let mut counts = Vec::new();
        for (lag, found) in lags.into_iter().zip(found).filter(|(_, found)| is_new || !found.is_trimmed) {
            let records = lag.group.processed.earlier + found.record_count;
            let open = found.first_offset.unwrap_or(lag.since);
            let backlog =
                InitialBacklogCount { reset_revision: lag.reset_revision, records, first_unprocessed: open };
            let put = Op::put(kinds::GROUP_BACKLOG.key(&lag.group.name), backlog.encode());
            counts.push((lag.group.exists(), put));
            let later = lag.records - (lag.since.0 - lag.first_unprocessed.0);
            lag.records = found.record_count + later;
            lag.first_unprocessed = open;
            lag.is_exact = true;
        }

        for counts in counts.chunks(COUNTS_PER_TXN_MAX) {
            let with = |all: Transaction, (exists, put)| all.when(exists).then(put);
            // If one of these groups was deleted in the meantime, the transaction stores nothing, and a later call
            // recounts the others.
            self.client.kv().transact(counts.iter().cloned().fold(Transaction::new(), with)).await?;
        }
        Ok(())
    }

    /// Returns, for each of these groups, the number of records that were trimmed before it processed them. Zero is
    /// always exact. Any other number is an upper bound unless the lag is [counted](GroupLag::is_exact).
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Tail`] if the log cannot be read, and [`ConsumerError::Call`] if the scan makes no
    /// progress within the request timeout.
    pub async fn count_trimmed_unprocessed(self, lags: &[GroupLag]) -> Result<Vec<u64>, ConsumerError> {
        let needs_scan =
            |lag: &GroupLag| lag.may_have_missed_records() && lag.is_exact && !lag.group.reads_every_offset();
        let left = |lag: &GroupLag| {
            if needs_scan(lag) { lag.first_remaining()..lag.until } else { lag.first..lag.first }
        };
        let ranges: Vec<_> = lags.iter().map(|lag| (&lag.group, left(lag))).collect();
        let found = self.scan_group_records(&ranges, LagCountMode::Full, RemovalPolicy::Skip).await?;

        let mut all = Vec::new();
        for (lag, left) in lags.iter().zip(found.expect("a full scan never gives up")) {
            let missed = lag.records.saturating_sub(left.record_count).min(lag.missed_records_max());
            let is_estimate = missed > 0 && !lag.is_exact && lag.group.filter.topic.is_none();
            all.push(if is_estimate && self.is_backlog_intact(lag).await? { 0 } else { missed });
        }
        Ok(all)
    }

    /// Returns whether a tail with the group's filter passes all removed records without an error.
    async fn is_backlog_intact(self, lag: &GroupLag) -> Result<bool, ConsumerError> {
        let ranges = [(&lag.group, lag.first_unprocessed..lag.removed_end.min(lag.until))];
        let found = self.scan_group_records(&ranges, LagCountMode::Full, RemovalPolicy::Report).await?;
        Ok(found.is_some_and(|found| !found[0].is_trimmed))
    }

    /// Scans each group's range of offsets for its records. Returns `None` if the time limit ends a scan.
    async fn scan_group_records(
        self,
        ranges: &[(&ConsumerGroupState, Range<Offset>)],
        mode: LagCountMode,
        removals: RemovalPolicy,
    ) -> Result<Option<Vec<ScanResult>>, ConsumerError> {
        let mut by_topic = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
        for (index, range) in ranges.iter().enumerate() {
            let ConsumerGroupState { filter, last_skipped_removal, .. } = range.0;
            let reports = removals == RemovalPolicy::Report && filter.topic.is_none();
            let skipped = if reports { *last_skipped_removal } else { RemovalId::ALL };
            by_topic
                .entry((&filter.topic, &filter.topic_prefix, skipped))
                .or_default()
                .extend([(index, range.clone())]);
        }

        let mut all = vec![ScanResult::default(); ranges.len()];
        for ((.., skipped), (indexes, ranges)) in by_topic {
            let Some(found) = self.scan_groups_of_one_source(&ranges, mode, skipped).await? else {
                return Ok(None);
            };
            indexes.into_iter().zip(found).for_each(|(index, found)| all[index] = found);
        }
        Ok(Some(all))
    }

    /// Like [`Groups::scan_group_records`], for groups that read the same topics, and skip the same removals.
    async fn scan_groups_of_one_source(
        self,
        ranges: &[(&ConsumerGroupState, Range<Offset>)],
        mode: LagCountMode,
        skipped: RemovalId,
    ) -> Result<Option<Vec<ScanResult>>, ConsumerError> {
        let mut all = vec![ScanResult::default(); ranges.len()];
        let wanted = || ranges.iter().filter(|(_, range)| !range.is_empty());
        let from = wanted().map(|(_, range)| range.start).min();
        let until = wanted().map(|(_, range)| range.end).max();
        let (Some(from), Some(until)) = (from, until) else { return Ok(Some(all)) };

        let filter = wanted().next().map(|(group, _)| group.tail_filter(skipped)).unwrap_or_default();
        let filter = wanted().fold(filter, |filter, (group, _)| covering_filter(filter, &group.filter));
        let filter_set = FilterSet::new(ranges.iter().map(|(group, _)| &group.filter));
        let mut tail = self.client.tail_filtered(from, filter.clone()).await?;
        let started = Instant::now();

        let mut reached = from;
        loop {
            if mode != LagCountMode::Full
                && started.elapsed() > COUNT_TIME_LIMIT
                && all.iter().any(|found| found.record_count > 0)
            {
                return Ok(None);
            }
            let batch = match timeout(self.client.config().request_timeout, tail.next_raw_batch_before(until))
                .await
            {
                Ok(Ok(Some(batch))) => batch,
                Ok(Ok(None)) => return Ok(Some(all)),
                Ok(Err(error)) if !error.is_trimmed() => return Err(error.into()),
                Ok(Err(error)) => {
                    // The groups whose ranges start later may be unaffected.
                    let later_starts =
                        wanted().map(|(_, range)| range.start).filter(|start| *start > tail.position());
                    let first_of_topic = error.trimmed_before().filter(|_| filter.topic.is_some());
                    let first = first_of_topic.or(later_starts.min()).unwrap_or(until);
                    let is_trimmed =
                        |range: &Range<Offset>| range.start < first && range.end > tail.position();
                    for (found, _) in all.iter_mut().zip(ranges).filter(|(_, (_, range))| is_trimmed(range)) {
                        *found = ScanResult { is_trimmed: true, ..ScanResult::default() };
                    }
                    tail = self.client.tail_filtered(first, filter.clone()).await?;
                    continue;
                }
                // The scan timed out but made progress: the tail's position advanced over records that the brokers
                // filtered out.
                Err(_elapsed) if std::mem::replace(&mut reached, tail.position()) < tail.position() => {
                    continue;
                }
                Err(_elapsed) => return Err(CallError::TimedOut { last: None, source: None }.into()),
            };

            for (index, matches) in filter_set.match_batch(&batch.producer, &batch.batch, &batch.position) {
                let (group, range) = &ranges[index];
                let found = &mut all[index];
                let is_wanted = |offset: &Offset| range.contains(offset) && *offset >= batch.first_offset;
                for offset in matches.offsets_for_group(group).filter(is_wanted) {
                    found.record_count += 1;
                    found.first_offset.get_or_insert(offset);
                }
            }
        }
    }
}

/// Returns a filter that matches at least all records that either filter matches. Both have the same topic.
pub(super) fn covering_filter(one: RecordFilter, other: &RecordFilter) -> RecordFilter {
    RecordFilter {
        producer: one.producer.filter(|it| Some(it) == other.producer.as_ref()),
        keys: one.keys.filter(|it| Some(it) == other.keys.as_ref()),
        partition: one.partition.filter(|it| Some(*it) == other.partition),
        omits_subtopics: true,
        ..one
    }
}
