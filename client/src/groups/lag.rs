//! How far consumer groups are behind, and whether they have missed records that were trimmed.
//!
//! The brokers count the records of each group (`protocol/group.rs`), so a lag is one question. A client reads the log
//! only in two cases, and then once for all groups:
//!
//! - A group begins before the end of the log, or is moved. The brokers have not counted those records for it. The
//!   client counts them, and tells the brokers.
//! - The log is trimmed beyond what a group has processed. The group has missed as many records as the log has fewer
//!   than its lag.

use std::{ops::Range, time::Duration};

use tokio::time::{Instant, timeout};

use crate::groups::group::GroupExt as _;
use crate::{
    client::Client,
    core::Transaction,
    error::CallError,
    groups::error::ConsumerError,
    protocol::{Counted, Filter, Group, Keys, Lag, ListGroups, Offset, POSITIONS, Sieve, Step},
    recipe::reserved,
};

/// For how long a count may delay a group that has records to process.
const BRIEF: Duration = Duration::from_secs(1);
/// Counts that one transaction writes. Count.
const WRITTEN_AT_ONCE_MAX: usize = 256;

/// How a client counts the records of groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Counting {
    /// To the end.
    Fully,
    /// It gives up after [`BRIEF`], as soon as it has found a record.
    Briefly,
    /// The same, for groups that have just begun at the first record of the log. If that is trimmed meanwhile, they
    /// begin at the first one that is left.
    New,
}

/// The records of a group in a part of the log.
#[derive(Clone, Copy, Debug, Default)]
struct Found {
    records: u64,
    first: Option<Offset>,
    /// Whether the beginning of that part was trimmed. The figures are those of the rest.
    is_cut: bool,
}

impl Client {
    /// How far all consumer groups are behind, sorted by name. For a divided group, its partitions.
    ///
    /// # Errors
    ///
    /// [`CallError`].
    pub async fn lags(&self) -> Result<Vec<Lag>, CallError> {
        self.lags_within(Keys::prefix(POSITIONS)).await
    }

    /// How far the group with this name is behind, or each of its partitions. Empty if there is none.
    ///
    /// # Errors
    ///
    /// [`CallError`].
    pub async fn lags_of(&self, group: &str) -> Result<Vec<Lag>, CallError> {
        let mut all = self.lags_within(Keys::One(reserved("position", group))).await?;
        if all.is_empty() {
            all = self.lags_within(Keys::prefix([POSITIONS, group.as_bytes(), b"/"].concat())).await?;
            all.retain(|lag| lag.group.family() == group);
            all.sort_by_key(|lag| lag.group.filter.partition);
        }
        Ok(all)
    }

    /// The lag of a group that is not divided, or of a partition, which a member works for.
    pub(crate) async fn lag(&self, group: &Group) -> Result<Lag, ConsumerError> {
        self.lags_within(Keys::One(group.key())).await?.pop().ok_or(ConsumerError::Superseded)
    }

    async fn lags_within(&self, mut keys: Keys) -> Result<Vec<Lag>, CallError> {
        let mut all = Vec::new();
        loop {
            let page = self.call(ListGroups { keys: keys.clone() }).await?;
            all.extend(page.lags);
            let Some(next) = page.next else { return Ok(all) };
            keys = keys.from(&next, false);
        }
    }

    /// Counts the records of the groups whose lag is only an [upper bound](Lag::is_counted), and tells the brokers. It
    /// reads the log once for all of them. A group whose position is trimmed cannot be counted.
    ///
    /// # Errors
    ///
    /// [`ConsumerError`]. If only the brokers could not be told, the lags are counted all the same.
    pub async fn count(&self, lags: &mut [Lag]) -> Result<(), ConsumerError> {
        self.count_lags(lags, Counting::Fully).await
    }

    pub(crate) async fn count_lags(&self, lags: &mut [Lag], how: Counting) -> Result<(), ConsumerError> {
        let is_new = how == Counting::New;
        let can_count = |lag: &&mut Lag| !lag.is_counted && (is_new || lag.group.position >= lag.first);
        let lags: Vec<_> = lags.iter_mut().filter(can_count).collect();
        let parts: Vec<_> = lags.iter().map(|lag| (&lag.group, lag.group.position..lag.since)).collect();
        let Some(found) = self.search(&parts, how).await? else { return Ok(()) };
        let mut counts = Vec::new();
        for (lag, found) in lags.into_iter().zip(found).filter(|(_, found)| is_new || !found.is_cut) {
            let (records, open) =
                (lag.group.passed.earlier + found.records, found.first.unwrap_or(lag.since));
            let counted = postcard::to_stdvec(&Counted { placed: lag.placed, records, open });
            let put =
                Step::put(reserved("counted", &lag.group.name), counted.expect("it has a postcard form"));
            counts.push((lag.group.exists(), put));
            let later = lag.records - (lag.since.0 - lag.group.position.0);
            (lag.records, lag.open, lag.is_counted) = (found.records + later, open, true);
        }
        for counts in counts.chunks(WRITTEN_AT_ONCE_MAX) {
            let with = |all: Transaction, (exists, put)| all.when(exists).then(put);
            // If a group is deleted meanwhile, the next caller counts the others again.
            self.kv().transact(counts.iter().cloned().fold(Transaction::new(), with)).await?;
        }
        Ok(())
    }

    /// For each of these groups, how many records were trimmed before it had processed them. 0 is certain. Any other
    /// number is an upper bound if the lag is not [counted](Lag::is_counted).
    ///
    /// # Errors
    ///
    /// [`ConsumerError`].
    pub async fn missed(&self, lags: &[Lag]) -> Result<Vec<u64>, ConsumerError> {
        let left = |lag: &Lag| match lag.may_have_missed() && lag.is_counted {
            true => lag.first..lag.until,
            false => lag.first..lag.first,
        };
        let parts: Vec<_> = lags.iter().map(|lag| (&lag.group, left(lag))).collect();
        let found = self.search(&parts, Counting::Fully).await?.expect("it does not give up");
        let missed = |(lag, left): (&Lag, Found)| match lag.may_have_missed() {
            false => 0,
            true if lag.is_counted => lag.records.saturating_sub(left.records),
            true => lag.records.min(lag.first.0 - lag.open.0),
        };
        Ok(lags.iter().zip(found).map(missed).collect())
    }

    /// Finds the records of each group in its part of the log. None if it gives up.
    async fn search(
        &self,
        parts: &[(&Group, Range<Offset>)],
        how: Counting,
    ) -> Result<Option<Vec<Found>>, ConsumerError> {
        let mut all = vec![Found::default(); parts.len()];
        let wanted = || parts.iter().filter(|(_, part)| !part.is_empty());
        let (from, until) =
            (wanted().map(|(_, part)| part.start).min(), wanted().map(|(_, part)| part.end).max());
        let (Some(from), Some(until)) = (from, until) else { return Ok(Some(all)) };
        let filter = wanted().next().map(|(group, _)| group.filter.clone()).unwrap_or_default();
        let filter = wanted().fold(filter, |filter, (group, _)| either(filter, &group.filter));
        let sieve = Sieve::new(parts.iter().map(|(group, _)| &group.filter));
        let (mut tail, begun) = (self.tail_filtered(from, filter.clone()).await?, Instant::now());
        let mut reached = from;
        loop {
            if how != Counting::Fully && begun.elapsed() > BRIEF && all.iter().any(|found| found.records > 0)
            {
                return Ok(None);
            }
            let batch = match timeout(self.config().deadline, tail.next_batch_before(until)).await {
                Ok(Ok(Some(batch))) if batch.first_offset < until => batch,
                Ok(Ok(_)) => return Ok(Some(all)),
                Ok(Err(error)) => {
                    let first = error.trimmed_before().ok_or(error)?;
                    let is_cut = |part: &Range<Offset>| part.start < first && part.end > tail.position();
                    for (found, _) in all.iter_mut().zip(parts).filter(|(_, (_, part))| is_cut(part)) {
                        *found = Found { is_cut: true, ..Found::default() };
                    }
                    tail = self.tail_filtered(first, filter.clone()).await?;
                    continue;
                }
                // The brokers leave out much.
                Err(_elapsed) if std::mem::replace(&mut reached, tail.position()) < tail.position() => {
                    continue;
                }
                Err(_elapsed) => return Err(CallError::Unanswered { last: None, source: None }.into()),
            };
            let begins = Offset(batch.first_offset.0 - u64::from(batch.skip));
            for (place, sifted) in sieve.sift(&batch.producer, &batch.batch, begins) {
                let ((group, part), found) = (&parts[place], &mut all[place]);
                let is_wanted = |offset: &Offset| part.contains(offset) && *offset >= batch.first_offset;
                for offset in sifted.open_for(group.family()).filter(is_wanted) {
                    found.records += 1;
                    found.first.get_or_insert(offset);
                }
            }
        }
    }
}

/// A filter that takes all that one of these two takes.
fn either(one: Filter, other: &Filter) -> Filter {
    Filter {
        producer: one.producer.filter(|it| Some(it) == other.producer.as_ref()),
        keys: one.keys.filter(|it| Some(it) == other.keys.as_ref()),
        partition: one.partition.filter(|it| Some(*it) == other.partition),
    }
}
