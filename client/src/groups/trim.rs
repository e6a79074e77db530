//! Trimming the log or a topic, and finding the records that consumer groups would lose by it.

use std::{fmt, ops::Range, time::Duration};

use tokio::time::{Instant, sleep, timeout};

use crate::{
    ClusterAdmin, Groups, Topics,
    error::CallError,
    groups::{error::ConsumerError, lag::covering_filter},
    protocol::{
        ConsumerGroupState, FilterSet, GetEndRequest, GroupLag, LogBounds, Offset, OffsetSpec, RecordFilter,
        Rejection, RemovalId, TopicChange, TopicError, TrimRequest, UNNAMED_TOPIC, partition,
    },
    stored::{DecodeError, Listing},
    warning::{format_error_chain, warn_visibly},
};

/// Timeout for the log scan that finds the first unprocessed record of a group.
const SCAN_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a trim asks whether the leader has deleted the records.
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
    /// The groups that the brokers cannot decode. No policy protects their records, because it is unknown what they
    /// read. The caller must report them.
    pub undecodable_groups: Vec<DecodeError>,
}

/// Records that a consumer group has not processed.
#[derive(Clone, Debug)]
pub struct UnprocessedRecords {
    /// The group, or one of its partitions.
    pub group: ConsumerGroupState,
    /// Lower bound of the records' offsets. They are topic offsets if the group reads a topic, or if a topic is
    /// trimmed.
    pub first_offset: Offset,
    /// Number of records.
    pub record_count: u64,
    /// Whether `record_count` is exact. Otherwise it is an upper bound.
    pub is_count_exact: bool,
}

impl UnprocessedRecords {
    /// Returns an upper bound for those of the records that are at these offsets.
    fn bounded_by(&self, offsets: Range<Offset>) -> Self {
        Self {
            group: self.group.clone(),
            first_offset: offsets.start,
            record_count: self.record_count.min(offsets.end.0 - offsets.start.0),
            is_count_exact: false,
        }
    }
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
    /// Deletes the records without a topic before a log offset, and lets the brokers reclaim their disk space at once.
    /// Returns the offset up to which they are deleted. Offsets do not change, and retries of trimmed records are still
    /// deduplicated. The call is idempotent. Topics keep their records: see [`Topics::trim`].
    ///
    /// # Errors
    ///
    /// Returns [`ConsumerError::Unprocessed`] if a consumer group has not processed all of those records: nothing was
    /// trimmed. See [`ClusterAdmin::trim_log_with`] for the alternatives, and for the other errors.
    pub async fn trim_log(self, before: Offset) -> Result<Offset, ConsumerError> {
        let result = self.trim_log_with(before, UnprocessedPolicy::Reject).await?;
        for error in &result.undecodable_groups {
            let error = format_error_chain(error);
            warn_visibly!("the trim may have deleted records that a consumer group needs: {error}");
        }
        Ok(result.first)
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

        let Listing { items: lags, decode_errors: undecodable_groups } = self.client.groups().lags().await?;
        let cuts = lags
            .into_iter()
            .filter(|lag| lag.group.filter.selects_topic(UNNAMED_TOPIC))
            .map(|lag| (lag, before))
            .collect();
        let lagging = self.client.groups().unprocessed_per_group(cuts).await?;
        let narrowed = self.client.groups().narrow_to_topic(&lagging, None, before, policy).await;
        let mut unprocessed = narrowed.unwrap_or(lagging);
        unprocessed.sort_by_key(|records| records.first_offset);
        let before = match policy {
            UnprocessedPolicy::Reject if !unprocessed.is_empty() => {
                return Err(ConsumerError::Unprocessed(unprocessed));
            }
            UnprocessedPolicy::Keep => unprocessed.first().map_or(before, |oldest| oldest.first_offset),
            UnprocessedPolicy::Reject | UnprocessedPolicy::Delete => before,
        };

        let mut first = self.client.call(TrimRequest { before, reclaim_now: true }).await?.first;
        let mut deadline = Instant::now() + self.client.config().request_timeout;
        while first < before {
            sleep(POLL_INTERVAL).await;
            let progress = self.client.call(TrimRequest { before, reclaim_now: false }).await?;
            if std::mem::replace(&mut first, progress.first) < first {
                deadline = Instant::now() + self.client.config().request_timeout;
            } else if Instant::now() > deadline {
                return Err(CallError::Unknown { last: None, source: None }.into());
            }
        }
        Ok(TrimResult { first, unprocessed, undecodable_groups })
    }
}

impl Topics<'_> {
    /// Removes a topic's records before one of its offsets, with a policy for those that a consumer group has not
    /// processed. That includes the groups of a prefix and of the whole log.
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

        let groups = self.client.groups();
        let Listing { items: lags, decode_errors: undecodable_groups } = groups.lags().await?;
        let lags = lags.into_iter().filter(|lag| lag.group.filter.selects_topic(name));
        let cuts = lags.map(|lag| {
            let cut = if lag.group.filter.topic.is_some() { before } else { lag.until };
            (lag, cut)
        });
        let lagging = groups.unprocessed_per_group(cuts.collect()).await?;
        let (mut unprocessed, others): (Vec<_>, Vec<_>) =
            lagging.into_iter().partition(|records| records.group.filter.topic.is_some());
        if before > topic.first {
            let narrowed = groups.narrow_to_topic(&others, Some(name), before, policy).await;
            unprocessed.extend(
                narrowed
                    .unwrap_or_else(|| others.iter().map(|it| it.bounded_by(topic.first..before)).collect()),
            );
        }

        unprocessed.sort_by_key(|records| records.first_offset);
        let before = match (policy, unprocessed.first()) {
            (UnprocessedPolicy::Reject, Some(_)) => return Err(ConsumerError::Unprocessed(unprocessed)),
            (UnprocessedPolicy::Keep, Some(oldest)) => oldest.first_offset,
            (UnprocessedPolicy::Delete, _) | (_, None) => before,
        };
        let first = self.apply_change(name, TopicChange::Trim(topic.id, before)).await?.first;
        Ok(TrimResult { first, unprocessed, undecodable_groups })
    }
}

impl Groups<'_> {
    /// Reduces the unprocessed records of groups of several topics to those that a trim removes: the records of `topic`
    /// before its offset `end`, or those without a topic before that log offset. Returns `None` if the scan fails.
    async fn narrow_to_topic(
        self,
        lagging: &[UnprocessedRecords],
        topic: Option<&str>,
        end: Offset,
        policy: UnprocessedPolicy,
    ) -> Option<Vec<UnprocessedRecords>> {
        let Some(oldest) = lagging.iter().min_by_key(|records| records.first_offset) else {
            return Some(Vec::new());
        };
        let filters = || lagging.iter().map(|records| &records.group.filter);
        let filter_set = FilterSet::new(filters());
        let (from, filter) = match topic {
            Some(name) => {
                let request = GetEndRequest {
                    at: OffsetSpec::Offset(oldest.first_offset),
                    topic: Some(name.to_owned()),
                };
                (self.client.call(request).await.ok()?.end, RecordFilter::stored_topic(name))
            }
            None => (
                oldest.first_offset,
                filters().fold(oldest.group.tail_filter(RemovalId::ALL), covering_filter),
            ),
        };

        let mut tail = self.client.tail_filtered(from, filter).await.ok()?;
        let mut found = vec![(end, 0); lagging.len()];
        let started = Instant::now();
        // One record is enough to block a trim, so only the search for the first one has no time limit.
        let can_block = policy != UnprocessedPolicy::Delete;
        while started.elapsed() < SCAN_TIMEOUT || can_block && found.iter().all(|(_, count)| *count == 0) {
            let next = timeout(self.client.config().request_timeout, tail.next_raw_batch_before(end));
            let Some(batch) = next.await.ok()?.ok()? else { break };
            if batch.batch.topic() != topic {
                continue;
            }

            // The matches have log offsets.
            let shift = topic.map_or(0, |_| batch.position.offset.0 - batch.position.topic.offset.0);
            for (index, matches) in filter_set.match_batch(&batch.producer, &batch.batch, &batch.position) {
                let UnprocessedRecords { group, first_offset, .. } = &lagging[index];
                let (first, count) = &mut found[index];
                let unprocessed = matches.offsets_for_group(group).filter(|offset| offset >= first_offset);
                for offset in unprocessed.map(|offset| Offset(offset.0 - shift)) {
                    if (batch.first_offset..batch.end_offset()).contains(&offset) {
                        *first = offset.min(*first);
                        *count += 1;
                    }
                }
            }
        }

        let narrowed = lagging.iter().zip(found).map(|(all, (first_offset, record_count))| {
            if tail.position() < end {
                all.bounded_by(first_offset.min(tail.position())..end)
            } else {
                UnprocessedRecords {
                    group: all.group.clone(),
                    first_offset,
                    record_count,
                    is_count_exact: true,
                }
            }
        });
        Some(narrowed.filter(|records| records.record_count > 0).collect())
    }

    /// Returns the unprocessed records of each group before the offset that comes with it.
    async fn unprocessed_per_group(
        self,
        cuts: Vec<(GroupLag, Offset)>,
    ) -> Result<Vec<UnprocessedRecords>, ConsumerError> {
        let (mut lags, cuts): (Vec<_>, Vec<_>) =
            cuts.into_iter().filter(|(lag, cut)| lag.first_unprocessed < *cut).unzip();
        // Count the records before trimming: afterwards, it is impossible to tell which groups they matched.
        match self.count_exact_lags(&mut lags).await {
            // Storing the counts fails on a full disk, and an ACL may forbid the scan. The trim must still proceed.
            Err(error @ (ConsumerError::Kv(_) | ConsumerError::Tail(_))) => {
                let error = format_error_chain(&error);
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
