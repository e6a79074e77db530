//! Trimming the log or a topic, and finding the records that consumer groups would lose by it.

use std::{fmt, time::Duration};

use tokio::time::{Instant, sleep, timeout};

use crate::{
    ClusterAdmin, Groups, Topics,
    error::CallError,
    groups::error::ConsumerError,
    protocol::{
        ConsumerGroupState, GetEndRequest, GroupLag, LogBounds, Offset, OffsetSpec, RecordFilter, Rejection,
        TopicChange, TopicError, TopicRetention, TrimRequest, partition,
    },
};

/// Timeout for the log scan that finds the first unprocessed record of a group.
const SCAN_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a trim asks whether the topics with the log's retention have been trimmed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What [`ClusterAdmin::trim_log_with`] does with records that a consumer group has not processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UnprocessedPolicy {
    /// Trims nothing, and fails with [`ConsumerError::Unprocessed`].
    Reject,
    /// Trims only up to the first unprocessed record.
    Keep,
    /// Deletes them. Their groups fail with [`ConsumerError::Trimmed`] until [`Groups::skip_trimmed`] moves them.
    Delete,
}

/// The result of [`ClusterAdmin::trim_log_with`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TrimResult {
    /// The first readable offset.
    pub first: Offset,
    /// The unprocessed records that were kept or deleted, by group. The group that is furthest behind comes first.
    pub unprocessed: Vec<UnprocessedRecords>,
}

/// Records that a consumer group has not processed.
#[derive(Clone, Debug)]
pub struct UnprocessedRecords {
    /// The group, or one of its partitions.
    pub group: ConsumerGroupState,
    /// Lower bound of the records' offsets. They are topic offsets if the group reads a topic.
    pub first_offset: Offset,
    /// Number of records.
    pub record_count: u64,
    /// Whether `record_count` is exact. Otherwise it is an upper bound.
    pub is_count_exact: bool,
}

impl fmt::Display for UnprocessedRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the consumer group {} has not processed {}{} record{}, starting at offset {}{}",
            self.group.name.escape_debug(),
            if self.is_count_exact { "" } else { "up to " },
            self.record_count,
            if self.record_count == 1 { "" } else { "s" },
            self.first_offset,
            self.group
                .filter
                .topic
                .as_ref()
                .map(|topic| format!(" of the topic {topic}"))
                .unwrap_or_default()
        )
    }
}

impl ClusterAdmin<'_> {
    /// Deletes the records before an offset, so that the brokers can reclaim disk space. Returns the first readable
    /// offset. Offsets do not change, and retries of trimmed records are still deduplicated. The call is idempotent.
    /// Topics with their own retention keep their records, which can then be read only by topic.
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Unprocessed`] if a consumer group has not processed all of those records: nothing was
    /// trimmed. See [`ClusterAdmin::trim_log_with`] for the alternatives, and for the other errors.
    pub async fn trim_log(self, before: Offset) -> Result<Offset, ConsumerError> {
        Ok(self.trim_log_with(before, UnprocessedPolicy::Reject).await?.first)
    }

    /// Like [`ClusterAdmin::trim_log`], but with a policy for the records that a consumer group has not processed. The
    /// policy does not protect a group that is created or moved back during the call.
    ///
    /// # Errors
    ///
    /// - [`ConsumerError::Unprocessed`] if there are such records, and the policy is [`UnprocessedPolicy::Reject`].
    /// - [`ConsumerError::Call`] with [`Rejection::OffsetOutOfRange`] if `before` is beyond the end offset.
    /// - [`ConsumerError::Kv`] or [`ConsumerError::Tail`] if the groups or their records cannot be read.
    /// - [`ConsumerError::Call`] if a request is rejected or times out. After a timeout, the log may have been trimmed.
    pub async fn trim_log_with(
        self,
        before: Offset,
        policy: UnprocessedPolicy,
    ) -> Result<TrimResult, ConsumerError> {
        // Records that are appended during this call would otherwise be trimmed without a check.
        let LogBounds { first, end, .. } = self.client.end().await?;
        if before > end {
            return Err(CallError::Rejected(Rejection::OffsetOutOfRange {
                requested: before,
                first,
                end,
                topic: None,
            })
            .into());
        }

        let mut cuts = Vec::new();
        for lag in self.client.groups().lags().await? {
            let cut = match &lag.group.filter.topic {
                None => Some(before),
                Some(topic) if lag.records > 0 => self.topic_offset_for_log_trim(topic, before).await?,
                Some(_) => None,
            };
            cuts.extend(cut.map(|cut| (lag, cut)));
        }

        let unprocessed = self.client.groups().unprocessed_per_group(cuts).await?;
        let before = match policy {
            UnprocessedPolicy::Reject if !unprocessed.is_empty() => {
                return Err(ConsumerError::Unprocessed(unprocessed));
            }
            UnprocessedPolicy::Keep => self.min_unprocessed_log_offset(&unprocessed).await?.unwrap_or(before),
            UnprocessedPolicy::Reject | UnprocessedPolicy::Delete => before,
        };

        let mut first = self.client.call(TrimRequest { before, reclaim_now: true }).await?.first;
        let mut deadline = Instant::now() + self.client.config().request_timeout;
        while first < before {
            sleep(POLL_INTERVAL).await;
            if std::mem::replace(&mut first, self.client.end().await?.first) < first {
                deadline = Instant::now() + self.client.config().request_timeout;
            } else if Instant::now() > deadline {
                return Err(CallError::Unknown { last: None, source: None }.into());
            }
        }
        Ok(TrimResult { first, unprocessed })
    }

    /// Returns the topic offset at which a trim of the log cuts a topic, or `None` if the topic has its own retention.
    async fn topic_offset_for_log_trim(
        self,
        topic: &str,
        before: Offset,
    ) -> Result<Option<Offset>, CallError> {
        if self.client.topics().get(topic).await?.is_none_or(|topic| topic.retention != TopicRetention::Log) {
            return Ok(None);
        }
        Ok(Some(
            self.client
                .call(GetEndRequest { at: OffsetSpec::Offset(before), topic: Some(topic.to_owned()) })
                .await?
                .end,
        ))
    }

    /// Returns the lowest log offset of these records.
    async fn min_unprocessed_log_offset(
        self,
        all: &[UnprocessedRecords],
    ) -> Result<Option<Offset>, ConsumerError> {
        let mut offsets = Vec::new();
        for unprocessed in all {
            offsets.push(match &unprocessed.group.filter.topic {
                Some(topic) => {
                    let filter = RecordFilter::stored_topic(topic);
                    self.client
                        .tail_filtered(unprocessed.first_offset, filter)
                        .await?
                        .recv()
                        .await?
                        .log_offset()
                }
                None => unprocessed.first_offset,
            });
        }
        Ok(offsets.into_iter().min())
    }
}

impl Topics<'_> {
    /// Removes a topic's records before one of its offsets, with a policy for those that a consumer group of the topic
    /// has not processed. Readers of the whole log still get the records until the log is trimmed.
    ///
    /// # Errors
    ///
    /// Fails like [`ClusterAdmin::trim_log_with`], and with [`TopicError::NotFound`](crate::protocol::TopicError) if
    /// the topic does not exist.
    pub async fn trim(
        self,
        name: &str,
        before: Offset,
        policy: UnprocessedPolicy,
    ) -> Result<TrimResult, ConsumerError> {
        let topic = self.get_existing(name).await?;
        if topic.subtopic_count > 0 && topic.name == name {
            return Err(CallError::Rejected(TopicError::HasSubtopics.into_rejection(name)).into());
        }
        let name = partition::stored_name(name);
        if before > topic.end {
            let first = topic.first;
            let end = topic.end;
            let topic = Some(topic.name);
            return Err(CallError::Rejected(Rejection::OffsetOutOfRange {
                requested: before,
                first,
                end,
                topic,
            })
            .into());
        }

        let lags = self
            .client
            .groups()
            .lags()
            .await?
            .into_iter()
            .filter(|lag| lag.group.filter.topic.as_deref() == Some(name));

        let unprocessed =
            self.client.groups().unprocessed_per_group(lags.map(|lag| (lag, before)).collect()).await?;
        let before = match (policy, unprocessed.first()) {
            (UnprocessedPolicy::Reject, Some(_)) => return Err(ConsumerError::Unprocessed(unprocessed)),
            (UnprocessedPolicy::Keep, Some(oldest)) => oldest.first_offset,
            (UnprocessedPolicy::Delete, _) | (_, None) => before,
        };
        let first = self.apply_change(name, TopicChange::Trim(topic.id, before)).await?.first;
        Ok(TrimResult { first, unprocessed })
    }
}

impl Groups<'_> {
    /// Returns the unprocessed records of each group before the offset that comes with it, the lowest offset first.
    async fn unprocessed_per_group(
        self,
        cuts: Vec<(GroupLag, Offset)>,
    ) -> Result<Vec<UnprocessedRecords>, ConsumerError> {
        let (mut lags, cuts): (Vec<_>, Vec<_>) =
            cuts.into_iter().filter(|(lag, cut)| lag.first_unprocessed < *cut).unzip();
        // Count the records before trimming: afterwards, it is impossible to tell which groups they matched.
        match self.count_exact_lags(&mut lags).await {
            // Storing the counts fails on a full disk. The trim must still proceed.
            Err(ConsumerError::Kv(error)) => {
                tracing::warn!(%error, "some consumer groups may report this trim as lost records");
            }
            counted => counted?,
        }

        let mut lagging = Vec::new();
        for (mut lag, before) in lags.into_iter().zip(cuts) {
            // Records that a group has already lost do not block the trim.
            lag.is_exact &= !lag.may_have_missed_records();
            lag.first_unprocessed = lag.first_unprocessed.max(lag.first);
            lag.group.position = lag.group.position.max(lag.first);
            if lag.first_unprocessed < lag.until {
                lagging.extend(self.unprocessed_before(&lag, before).await);
            }
        }

        lagging.sort_by_key(|unprocessed| unprocessed.first_offset);
        Ok(lagging)
    }

    /// Returns the records before the offset `end` that a group has not processed, or `None` if there are none. The
    /// call may scan the log for up to 3 s. If the scan fails, the result has wider bounds.
    pub async fn unprocessed_before(self, lag: &GroupLag, end: Offset) -> Option<UnprocessedRecords> {
        let mut from = lag.first_unprocessed;
        // The brokers report the exact offset of the first unprocessed record, unless the group stopped partway through
        // a range of consecutive records that match its filter. In that case, scan the log for it.
        if lag.records > 0
            && from == lag.group.position
            && (lag.first..end).contains(&from)
            && (lag.until > end || !lag.is_exact)
        {
            let bounds = self.client.bounds(lag.group.filter.topic.as_deref());
            let scan = async { self.first_unprocessed(&lag.group, &bounds.await.ok()?).await.ok()? };
            from = timeout(SCAN_TIMEOUT, scan).await.ok().flatten().map_or(from, |record| record.offset);
        }

        let record_count = lag.records.min(end.0.saturating_sub(from.0));
        let is_count_exact = lag.is_exact
            && (lag.until <= end || record_count == 1 || lag.records == lag.until.0.saturating_sub(from.0));
        (record_count > 0).then(|| UnprocessedRecords {
            group: lag.group.clone(),
            first_offset: from,
            record_count,
            is_count_exact,
        })
    }
}
