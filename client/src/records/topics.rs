//! Creating, listing, altering and deleting topics. `groups/trim.rs` trims them.

use std::{collections::BTreeSet, num::NonZeroU32};

use futures_util::future::try_join_all;

use crate::{
    client::Client,
    error::CallError,
    protocol::{
        ChangeTopicRequest, GetEndRequest, InvalidRequestPart, ListTopicsRequest, LogBounds, Offset,
        OffsetSpec, RecordFilter, TopicChange, TopicErasure, TopicError, TopicInfo, TopicRetention,
        check_topic_name,
        limits::{SUBTOPICS_MAX, check_limit},
        partition,
    },
};

/// Manages topics and their retention. Created by [`Client::topics`].
#[derive(Clone, Copy, Debug)]
pub struct Topics<'a> {
    pub(crate) client: &'a Client,
}

impl Client {
    /// Returns the handle that manages topics and their retention.
    #[must_use]
    pub fn topics(&self) -> Topics<'_> {
        Topics { client: self }
    }
}

impl Topics<'_> {
    /// Creates a topic with this retention, unless it exists with it. Appending a record
    /// [with a topic](crate::Record::with_topic) also creates the topic, which then inherits its retention.
    ///
    /// ```no_run
    /// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use sequor_client::{Offset, Record, TopicRetention};
    ///
    /// client.topics().create("audit", TopicRetention::FOREVER).await?;
    /// let producer = client.producer("shop").open().await?;
    /// producer.append(Record::new("refund 17").with_topic("audit")).await?;
    /// let first = client.tail_topic("audit", Offset(0)).await?.recv().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] with [`TopicError::InvalidName`], with [`TopicError::Exists`] if the topic has
    /// another retention, or with [`TooMany`](crate::protocol::Rejection::TooMany) if there are 250,000 topics. See
    /// [`CallError`] for the other errors.
    pub async fn create(self, name: &str, retention: TopicRetention) -> Result<TopicInfo, CallError> {
        self.apply_change(name, TopicChange::Create(retention)).await
    }

    /// Atomically creates a topic with 1 to 1,024 [partitions](partition), unless it exists with this retention and
    /// this number of them. The retention applies to each partition. Returns partition 0.
    ///
    /// # Errors
    ///
    /// Fails like [`Topics::create`], and with [`TooLarge`](crate::protocol::Rejection::TooLarge) for more partitions.
    pub async fn create_partitioned(
        self,
        name: &str,
        retention: TopicRetention,
        partitions: NonZeroU32,
    ) -> Result<TopicInfo, CallError> {
        self.apply_change(name, TopicChange::CreateWithSubtopics(retention, subtopic_suffixes(partitions)?))
            .await
    }

    /// Atomically adds partitions until the topic has at least this many. Returns partition 0. Tails and groups that
    /// read the topic by its plain name then fail with [`TopicError::HasSubtopics`].
    ///
    /// # Errors
    ///
    /// Fails like [`Topics::create_partitioned`], and with [`TopicError::NotFound`] if the topic does not exist.
    pub async fn grow(self, name: &str, partitions: NonZeroU32) -> Result<TopicInfo, CallError> {
        let id = self.get_existing(name).await?.id;
        self.apply_change(name, TopicChange::AddSubtopics(id, subtopic_suffixes(partitions)?)).await
    }

    /// Returns the partitions of a topic in order, or none if the topic does not exist.
    ///
    /// # Errors
    ///
    /// Fails like [`Topics::get`], and with [`TopicError::NotFound`] if the topic is deleted during the call.
    pub async fn partitions(self, name: &str) -> Result<Vec<TopicInfo>, CallError> {
        let Some(first) = self.get(name).await? else { return Ok(Vec::new()) };
        let names: Vec<_> =
            (1..=first.subtopic_count).map(|number| partition::topic_name(&first.name, number)).collect();
        let others = try_join_all(names.iter().map(|name| self.get_existing(name))).await?;
        Ok([first].into_iter().chain(others).collect())
    }

    /// Deletes a topic with all its partitions. Returns `false` if it does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] with [`TopicInUse`](crate::protocol::Rejection::TopicInUse) while a consumer
    /// group reads the topic. See [`CallError`] for the other errors.
    pub async fn delete(self, name: &str) -> Result<bool, CallError> {
        let Some(topic) = self.get(name).await? else { return Ok(false) };
        self.client
            .call(ChangeTopicRequest { name: name.to_owned(), change: TopicChange::Delete(topic.id) })
            .await?;
        Ok(true)
    }

    pub(crate) async fn apply_change(self, name: &str, change: TopicChange) -> Result<TopicInfo, CallError> {
        let changed = self.client.call(ChangeTopicRequest { name: name.to_owned(), change }).await?;
        changed.ok_or_else(|| CallError::Rejected(TopicError::Deleted.into_rejection(name)))
    }

    /// Returns the state of a topic, or `None` if it does not exist. For a topic with several partitions, this is the
    /// state of partition 0: see [`Topics::partitions`].
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the name is invalid. See [`CallError`] for the other errors.
    pub async fn get(self, name: &str) -> Result<Option<TopicInfo>, CallError> {
        check_topic_name(name).map_err(CallError::Rejected)?;
        Ok(self
            .client
            .call(ListTopicsRequest { from: partition::stored_name(name).to_owned(), limit: 1 })
            .await?
            .topics
            .pop())
    }

    /// Returns when the bytes of the topic's removed records leave the leader's disk and new backups.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] with [`TopicError::NotFound`] if the topic does not exist. See [`CallError`]
    /// for the other errors.
    pub async fn erasure(self, name: &str) -> Result<TopicErasure, CallError> {
        let found = self
            .client
            .call(ListTopicsRequest { from: partition::stored_name(name).to_owned(), limit: 1 })
            .await?;
        found.erasure.ok_or_else(|| CallError::Rejected(TopicError::NotFound.into_rejection(name)))
    }

    pub(crate) async fn get_existing(self, name: &str) -> Result<TopicInfo, CallError> {
        self.get(name).await?.ok_or_else(|| CallError::Rejected(TopicError::NotFound.into_rejection(name)))
    }

    /// Returns the topics whose names start with `prefix`, sorted by name. A long list takes several requests, and is
    /// not a snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the client lacks the ACL rule `read state`. See [`CallError`] for the
    /// other errors.
    pub async fn list(self, prefix: &str) -> Result<Vec<TopicInfo>, CallError> {
        let mut all = Vec::new();
        let mut next = Some(prefix.to_owned());
        while let Some(from) = next.filter(|from| from.starts_with(prefix)) {
            let page = self.client.call(ListTopicsRequest { from, limit: u32::MAX }).await?;
            all.extend(page.topics.into_iter().filter(|topic| topic.name.starts_with(prefix)));
            next = page.next;
        }
        Ok(all)
    }
}

fn subtopic_suffixes(partitions: NonZeroU32) -> Result<BTreeSet<String>, CallError> {
    check_limit(InvalidRequestPart::Subtopics, partitions.get() as usize - 1, SUBTOPICS_MAX)
        .map_err(CallError::Rejected)?;
    Ok((1..partitions.get()).map(|number| number.to_string()).collect())
}

impl Client {
    /// Returns the offset range of a topic, or of the log if `topic` is `None`. A topic that does not exist counts as
    /// empty. The name is as for [`RecordFilter::topic`]. With a `*`, the range is from 0 to the end of the log.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the name is invalid. See [`CallError`] for the other errors.
    pub async fn bounds(&self, topic: Option<&str>) -> Result<LogBounds, CallError> {
        let filter = topic.map(RecordFilter::topic).unwrap_or_default();
        let bounds = self.call(GetEndRequest { at: OffsetSpec::Now, topic: filter.topic }).await?;
        Ok(if filter.topic_prefix.is_some() { LogBounds { first: Offset(0), ..bounds } } else { bounds })
    }

    /// Like [`Client::offset_at`], but returns an offset of this topic, or of the log if `topic` is `None`.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the name is invalid, or if the client may not read the topic. See
    /// [`CallError`] for the other errors.
    pub async fn offset_at_in(&self, topic: Option<&str>, time_ms: i64) -> Result<Offset, CallError> {
        let at = OffsetSpec::Time(u64::try_from(time_ms).unwrap_or_default());
        Ok(self
            .call(GetEndRequest { at, topic: topic.map(|name| partition::stored_name(name).to_owned()) })
            .await?
            .end)
    }
}
