//! Reports how the recent runs of schedules have ended.

use std::collections::{BTreeMap, BTreeSet};

use sequor_client::{KeyRange, KvError, RangeQuery};
use tokio::task::JoinSet;

use super::{
    ScheduleClient,
    key_layout::{active_key, decode, key, run_key, schedule_keys},
    newest_outcomes,
    schedule_definition::{Schedule, ScheduleHistoryEntry, ScheduledRunOutcome},
};

/// Maximum number of outcomes since the last success that a [`ScheduleStatus`] includes.
const RECENT_OUTCOMES_MAX: u32 = 100;

/// The status of a schedule: see [`ScheduleClient::statuses`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleStatus {
    /// The schedule's name.
    pub name: String,
    /// The schedule's definition.
    pub schedule: Schedule,
    /// The fire time of the last run that exited with code 0, as Unix time in milliseconds.
    pub success_ms: Option<i64>,
    /// The last successful run and the runs after it, oldest first. Limited to the newest 100.
    pub recent: Vec<ScheduleHistoryEntry>,
}

impl ScheduleStatus {
    /// Returns the number of failed runs since the last success.
    #[must_use]
    pub fn failures(&self) -> usize {
        self.recent.iter().filter(|past| past.outcome.is_failure()).count()
    }

    /// Returns the runs since the last success that were skipped for a reason other than a pause.
    pub fn skipped(&self) -> impl Iterator<Item = &ScheduleHistoryEntry> {
        self.recent
            .iter()
            .filter(|past| past.outcome.is_skip() && past.outcome != ScheduledRunOutcome::Paused)
    }
}

/// What a health check needs to know about schedules: see [`ScheduleClient::health`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScheduleHealth {
    /// The number of schedules that are not paused.
    pub active: u64,
    /// The number of schedules that a restore has paused.
    pub restored: u64,
    /// The schedules that have a pending run, or a run that failed or was skipped since their last success, sorted by
    /// name.
    pub statuses: Vec<ScheduleStatus>,
}

impl ScheduleClient {
    /// Returns the status of every schedule, sorted by name.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if the cluster does not respond or rejects a read.
    pub async fn statuses(&self) -> Result<Vec<ScheduleStatus>, KvError> {
        let (prefix, mut reads) = (key("success", ""), JoinSet::new());
        let successes = self.kv.all(RangeQuery::new(KeyRange::prefix(prefix.clone()))).await?.page.items;
        let successes: BTreeMap<_, _> =
            successes.iter().map(|item| (&item.key[prefix.len()..], item)).collect();
        for (name, schedule) in self.list().await? {
            let success_ms = successes.get(name.as_bytes()).and_then(|item| decode(item));
            reads.spawn(self.clone().status(name, schedule, success_ms));
        }
        let mut statuses = reads.join_all().await.into_iter().collect::<Result<Vec<_>, KvError>>()?;
        statuses.sort_unstable_by(|one, other| one.name.cmp(&other.name));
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
        for prefix in [key("trouble", ""), key("open", "")] {
            for item in
                self.kv.all(RangeQuery::new(KeyRange::prefix(prefix.clone())).keys_only()).await?.page.items
            {
                let name = item.key[prefix.len()..].split(|byte| *byte == 0).next().unwrap_or_default();
                names.insert(String::from_utf8_lossy(name).into_owned());
            }
        }
        let mut reads = JoinSet::new();
        for name in names {
            reads.spawn(self.clone().status_if_exists(name));
        }
        let statuses = reads.join_all().await.into_iter().filter_map(Result::transpose);
        let mut statuses = statuses.collect::<Result<Vec<_>, KvError>>()?;
        statuses.sort_unstable_by(|one, other| one.name.cmp(&other.name));

        let count = async |keys| {
            let query = RangeQuery::new(keys).keys_only().limit(1).with_count();
            Ok::<_, KvError>(self.kv.range(query).await?.page.count.unwrap_or(0))
        };
        let cluster = self.client.config().cluster;
        let (first, end) = (active_key(cluster, ""), key("active", &format!("{cluster}\x01")));
        let before = KeyRange::between(key("active", ""), first.clone());
        let after = KeyRange::between(end, key("active\x01", ""));
        let restored = count(before).await? + count(after).await?;
        Ok(ScheduleHealth { active: count(KeyRange::prefix(first)).await?, restored, statuses })
    }

    async fn status_if_exists(self, name: String) -> Result<Option<ScheduleStatus>, KvError> {
        let Some((name, schedule, _)) = self.read_schedules(schedule_keys(&name)).await?.pop() else {
            return Ok(None);
        };
        let success_ms = self.kv.get(key("success", &name)).await?.as_ref().and_then(decode);
        self.status(name, schedule, success_ms).await.map(Some)
    }

    async fn status(
        self,
        name: String,
        schedule: Schedule,
        success_ms: Option<i64>,
    ) -> Result<ScheduleStatus, KvError> {
        let since = KeyRange::between(
            run_key("done", &name, success_ms.unwrap_or(0)),
            run_key("done", &name, i64::MAX),
        );
        let recent = newest_outcomes(&self.kv, since, RECENT_OUTCOMES_MAX).await?;
        Ok(ScheduleStatus { name, schedule, success_ms, recent })
    }
}
