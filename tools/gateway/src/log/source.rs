//! Reads the records of the log or a topic from the brokers.

use std::{ops::Range, sync::Arc};

use sequor_client::{
    Client, Tail, TailBatch, TailError,
    core::SubscriptionFailure,
    protocol::{Offset, RecordFilter, Rejection, RemovalId, TopicError, TopicId},
};

use super::{
    RequestContext,
    offset::{HttpOffset, offset_generation},
    page::{MessageFormat, Page},
};
use crate::server::{
    error_response::{HttpError, format_error_chain},
    response_memory::Reservation,
};

/// The amount of data after which a page ends, in bytes.
const PAGE_BYTES: usize = 1 << 20;

/// What a reader reads. A user's live readers with equal sources share a feed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Source {
    /// `None` for the whole log.
    topic: Option<Arc<str>>,
    topic_id: Option<TopicId>,
    offset_generation: u64,
    format: MessageFormat,
}

impl Source {
    /// Returns the source of a request and its current offsets, or `None` if there is no such topic.
    pub(super) async fn look_up_with_bounds(
        context: &RequestContext,
        format: MessageFormat,
    ) -> Result<Option<(Self, Range<u64>)>, HttpError> {
        let topic = context.topic.clone();
        let client = &context.user.client;
        let (topic_id, offsets) = if let Some(name) = topic.as_deref() {
            let Some(found) = client.topics().get(name).await.map_err(HttpError::from_read_error)? else {
                return Ok(None);
            };
            if found.subtopic_count > 0 && found.name == name {
                return Err(several_partitions_error(name));
            }
            (Some(found.id), found.first.0..found.end.0)
        } else {
            let log = client.bounds(None).await.map_err(HttpError::from_read_error)?;
            (None, log.first.0..log.end.0)
        };

        let source = Self {
            topic,
            topic_id,
            offset_generation: offset_generation(context.timeline_hash, topic_id),
            format,
        };
        Ok(Some((source, offsets)))
    }

    pub(super) fn http_offset(&self, position: u64) -> HttpOffset {
        HttpOffset::new(position, self.offset_generation)
    }

    /// Reads the page at `position`, and returns whether it reaches the end. Position 0 stands for the first record
    /// that is not trimmed. A read from there sets `last_skipped_removal`, which later pages need. Waits for `memory`
    /// only if there are records.
    ///
    /// # Errors
    /// 410 if the records were trimmed or their topic was deleted, 424 if an ACL rule is missing, and 503 if the
    /// cluster does not respond.
    pub(super) async fn read_page(
        &self,
        context: &RequestContext,
        position: u64,
        last_skipped_removal: &mut RemovalId,
        memory: &mut Reservation,
    ) -> Result<(Page, bool), HttpError> {
        let current =
            Self::look_up_with_bounds(context, self.format).await?.filter(|(source, _)| source == self);
        let (_, bounds) = current.ok_or_else(|| topic_deleted(self.topic.as_deref()))?;
        let first = if position == 0 { bounds.start } else { position };
        if first < bounds.start && *last_skipped_removal == RemovalId::NONE {
            return Err(offset_trimmed_error(bounds.start));
        }

        let client = &context.user.client;
        if first >= bounds.end {
            // Check the read permission even if there is nothing to read.
            client.offset_at_in(self.topic.as_deref(), i64::MAX).await.map_err(HttpError::from_read_error)?;
            return Ok((Page::empty(first), true));
        }

        memory.grow(PAGE_BYTES).await;
        let _permit = context.user_state.page_read_permits.acquire().await;
        let filter = self.filter().skipping_removals_up_to(*last_skipped_removal);
        let mut tail = match position {
            0 => client.tail_from_earliest(Offset(first)..Offset(bounds.end), filter).await?,
            _ => client.tail_filtered(Offset(first), filter).await?,
        };
        *last_skipped_removal = tail.filter().last_skipped_removal;
        let first = tail.position().0;
        let mut messages = Vec::new();
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && let Some(batch) = tail.next_raw_batch_before(Offset(bounds.end)).await?
        {
            let encoded = self.encode_json_messages(&batch)?;
            bytes += encoded.iter().map(String::len).sum::<usize>();
            messages.extend(encoded);
        }

        let end = tail.position().0;
        let page = if messages.is_empty() { Page::empty(end) } else { Page::new(first..end, &messages) };
        Ok((page, end >= bounds.end))
    }

    pub(super) async fn open_tail(&self, client: &Client, position: u64) -> Result<Tail, TailError> {
        client.tail_filtered(Offset(position), self.filter()).await
    }

    fn filter(&self) -> RecordFilter {
        self.topic.as_deref().map(RecordFilter::topic).unwrap_or_default()
    }

    /// Converts a batch to JSON messages.
    ///
    /// # Errors
    /// 410 if the batch belongs to a newer topic with the same name.
    pub(super) fn encode_json_messages(&self, batch: &TailBatch) -> Result<Vec<String>, HttpError> {
        if self.topic.is_some() && Some(batch.position.topic.id) != self.topic_id {
            return Err(topic_deleted(self.topic.as_deref()));
        }
        Ok(batch.records().map(|record| self.format.encode(&record)).collect())
    }
}

pub(super) fn topic_not_found(topic: Option<&str>) -> HttpError {
    HttpError::new(404, TopicError::NotFound.into_rejection(topic.unwrap_or_default()).to_string())
}

fn several_partitions_error(topic: &str) -> HttpError {
    HttpError::malformed(format!(
        "topic {topic} has several partitions: read {topic}%230, {topic}%231 and so on"
    ))
}

pub(super) fn topic_deleted(topic: Option<&str>) -> HttpError {
    HttpError::new(410, TopicError::Deleted.into_rejection(topic.unwrap_or_default()).to_string())
}

pub(super) fn offset_trimmed_error(first: u64) -> HttpError {
    HttpError::new(410, format!("the records before offset {first} were trimmed: read from `offset=-1`"))
}

impl From<TailError> for HttpError {
    fn from(error: TailError) -> Self {
        let rejected = match &error {
            TailError::Failed(SubscriptionFailure::Rejected(Rejection::Topic {
                topic,
                reason: TopicError::HasSubtopics,
            })) => Some(several_partitions_error(topic)),
            TailError::Failed(SubscriptionFailure::Rejected(
                gone @ (Rejection::OffsetOutOfRange { .. } | Rejection::Topic { .. }),
            )) => Some(Self::new(410, gone.to_string())),
            TailError::Failed(SubscriptionFailure::Rejected(other)) => Self::from_permission_denied(other),
            _ => None,
        };
        rejected.unwrap_or_else(|| {
            Self::new(503, format!("the log cannot be read: {}", format_error_chain(&error)))
        })
    }
}
