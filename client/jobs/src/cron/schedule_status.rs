//! Reports how the recent runs of schedules have ended.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use sequor_client::{KeyRange, KeyValue, KvError, RangeQuery, stored::StoredValue};

use super::{
    Listing, Schedule, ScheduleClient, ScheduleHistoryEntry, ScheduledRunOutcome, SkipReason,
    keys::{ACTIVE_PREFIX, LAST_FAILURE, LAST_SUCCESS, PENDING_RUN},
};
use crate::stored_types::{Timestamp, parse_name_and_suffix};

/// Maximum number of outcomes since the last success that a [`ScheduleStatus`] includes.
const RECENT_OUTCOMES_MAX: u32 = 100;

/// The status of a schedule: see [`ScheduleClient::statuses`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleStatus {
    /// The schedule's name.
    pub name: String,
    /// The schedule's definition.
    pub schedule: Schedule,
    /// The fire time of the last run that is done, as Unix time in milliseconds.
    pub last_success_fire_time_ms: Option<i64>,
    /// The last successful run and the runs after it, oldest first. Limited to the newest 100.
    pub runs_from_last_success: Vec<ScheduleHistoryEntry>,
}

impl ScheduleStatus {
    /// Returns the number of failed runs since the last success.
    #[must_use]
    pub fn failure_count_since_success(&self) -> usize {
        self.runs_from_last_success.iter().filter(|past| past.outcome.is_failure()).count()
    }

    /// Returns the runs since the last success that were skipped for a reason other than a pause.
    pub fn skipped_since_success(&self) -> impl Iterator<Item = &ScheduleHistoryEntry> {
        self.runs_from_last_success.iter().filter(|past| match &past.outcome {
            ScheduledRunOutcome::Skipped(reason) => *reason != SkipReason::Paused,
            ScheduledRunOutcome::Started(_) => false,
        })
    }
}

/// What a health check needs to know about schedules: see [`ScheduleClient::health`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScheduleHealth {
    /// The number of schedules that are not paused.
    pub active_count: u64,
    /// The number of schedules that a restore has paused.
    pub paused_by_restore_count: u64,
    /// The schedules that have a pending run, or a run that failed or was skipped since their last success, sorted by
    /// name.
    pub pending_or_failing: Listing<ScheduleStatus>,
}

impl ScheduleClient {
    /// Returns the status of every schedule, sorted by name.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects a read.
    pub async fn statuses(&self) -> Result<Listing<ScheduleStatus>, KvError> {
        let successes = self.kv.all(RangeQuery::new(LAST_SUCCESS.all_keys())).await?.page.items;
        let mut successes: BTreeMap<_, _> =
            successes.into_iter().map(|item| (item.key.clone(), item)).collect();
        let Listing { items, decode_errors } = self.list().await?;
        let reads = items.into_iter().map(|(name, schedule)| {
            let last_success = successes.remove(&LAST_SUCCESS.key(&name));
            self.load_status(name, schedule, last_success)
        });

        let mut statuses = Listing { items: Vec::new(), decode_errors };
        join_all(reads).await.into_iter().try_for_each(|read| statuses.push(read.map(Some)))?;
        Ok(statuses)
    }

    /// Counts the schedules, and returns the status of those that may need attention. A schedule whose last run has
    /// succeeded is not read.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects a read.
    pub async fn health(&self) -> Result<ScheduleHealth, KvError> {
        let mut names = BTreeSet::new();
        for kind in [LAST_FAILURE, PENDING_RUN] {
            for item in self.kv.all(RangeQuery::new(kind.all_keys()).keys_only()).await?.page.items {
                names.insert(parse_name_and_suffix(&item)?.0.to_owned());
            }
        }
        let mut pending_or_failing = Listing::default();
        let reads = names.into_iter().map(|name| self.status_if_exists(name));
        join_all(reads).await.into_iter().try_for_each(|read| pending_or_failing.push(read))?;

        let count = async |from: String, until: String| {
            let query = RangeQuery::new(KeyRange::between(from, until)).keys_only().limit(1).with_count();
            Ok::<_, KvError>(self.kv.range(query).await?.page.count.unwrap_or(0))
        };
        let own_start = format!("{ACTIVE_PREFIX}{}", self.client.config().cluster);
        let own_end = format!("{own_start}\x01");
        let active_count = count(own_start.clone(), own_end.clone()).await?;
        let paused_by_restore_count = count(ACTIVE_PREFIX.to_owned(), own_start).await?
            + count(own_end, format!("{ACTIVE_PREFIX}~")).await?;
        Ok(ScheduleHealth { active_count, paused_by_restore_count, pending_or_failing })
    }

    async fn status_if_exists(&self, name: String) -> Result<Option<ScheduleStatus>, KvError> {
        let Some((_, schedule, _)) = self.read_schedules(Some(&name)).await?.try_into_items()?.pop() else {
            return Ok(None);
        };
        let last_success = self.kv.get(LAST_SUCCESS.key(&name)).await?;
        self.load_status(name, schedule, last_success).await.map(Some)
    }

    async fn load_status(
        &self,
        name: String,
        schedule: Schedule,
        last_success: Option<KeyValue>,
    ) -> Result<ScheduleStatus, KvError> {
        let mut last_success_fire_time_ms =
            last_success.as_ref().map(Timestamp::decode).transpose()?.map(|time| time.0);
        let mut runs_from_last_success =
            self.newest_outcomes(&name, last_success_fire_time_ms.unwrap_or(0), RECENT_OUTCOMES_MAX).await?;
        // An operator or a late worker can complete a task after its run has moved to the history.
        if let Some(last_done) = runs_from_last_success.iter().rposition(|past| past.outcome.is_done()) {
            last_success_fire_time_ms = Some(runs_from_last_success[last_done].fire_time_ms);
            runs_from_last_success.drain(..last_done);
        }
        Ok(ScheduleStatus { name, schedule, last_success_fire_time_ms, runs_from_last_success })
    }
}
