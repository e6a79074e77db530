//! Reads a whole topic, such as the events of one entity, for a conditional append.

use thiserror::Error;
use tokio::time::timeout;

use crate::{
    client::Client,
    error::{CallError, TailError},
    protocol::{Compare, LogBounds, Offset, TopicError, TopicId, check_topic_name, partition},
    records::tail_record::TailRecord,
};

/// All records of a topic at one point in time. Returned by [`Client::load_topic`].
#[derive(Clone, Debug)]
#[doc(alias = "Entity", alias = "Aggregate")]
#[non_exhaustive]
pub struct LoadedTopic {
    /// The name under which records are appended to the topic.
    pub name: String,
    /// The id of the topic, or `None` if it did not exist.
    pub id: Option<TopicId>,
    /// The topic offset of the next record.
    pub end: Offset,
    /// The records in order, from offset 0.
    pub records: Vec<TailRecord>,
}

impl LoadedTopic {
    /// Returns the compare for a conditional append. It fails if the topic has got another record since it was loaded,
    /// or if the topic with the loaded records was deleted.
    #[must_use]
    pub fn unchanged(&self) -> Compare {
        Compare::TopicUnchanged { topic: self.name.clone(), id: self.id, end: self.end }
    }
}

/// The reason why [`Client::load_topic`] failed.
#[derive(Clone, Debug, Error)]
#[non_exhaustive]
pub enum LoadTopicError {
    /// A trim or the retention has removed the topic's first records. A retry does not help.
    #[error(
        "the topic `{topic}` is incomplete: its records before offset {first} are removed. \
         Give such topics the retention `forever`, and do not trim them"
    )]
    Trimmed {
        /// The name of the topic.
        topic: String,
        /// The offset of the first remaining record.
        first: Offset,
    },
    /// A request was rejected or timed out, or the client is closed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The records cannot be read.
    #[error(transparent)]
    Tail(#[from] TailError),
}

impl Client {
    /// Reads all records of a topic into memory, from offset 0 to its current end. The result includes every append
    /// that was acknowledged before the call. A topic that does not exist has no records.
    ///
    /// With [`LoadedTopic::unchanged`], this is the optimistic concurrency control of event sourcing:
    ///
    /// ```no_run
    /// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use sequor_client::{Record, Transaction};
    ///
    /// let account = client.load_topic("account/42").await?;
    /// if account.records.last().is_some_and(|event| event.text() != Some("closed")) {
    ///     let event = Record::new("closed").with_topic("account/42");
    ///     let close = Transaction::new().when(account.unchanged()).append(&event)?;
    ///     let is_closed = client.kv().transact(close).await?.failed_compare.is_none();
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`LoadTopicError::Trimmed`] if the topic's first records are removed.
    /// - [`LoadTopicError::Call`] if the name is invalid or has a `*`, if the topic is deleted during the call, or if
    ///   no response or record arrives within the request timeout.
    /// - [`LoadTopicError::Tail`] if the brokers reject the read, for example for lack of an ACL rule.
    /// - One of the last two, with [`TopicError::HasSubtopics`], if the name does not select one of several partitions.
    pub async fn load_topic(&self, name: &str) -> Result<LoadedTopic, LoadTopicError> {
        check_topic_name(name).map_err(CallError::Rejected)?;
        let LogBounds { end, topic_id: id, .. } = self.bounds(Some(name)).await?;
        let mut loaded =
            LoadedTopic { name: partition::stored_name(name).to_owned(), id, end, records: Vec::new() };
        if end == Offset(0) {
            // The bounds are those of partition 0. If it has records, the tail reports the other partitions.
            if id.is_some()
                && loaded.name == name
                && self.topics().get(name).await?.is_some_and(|topic| topic.subtopic_count > 0)
            {
                return Err(CallError::Rejected(TopicError::HasSubtopics.into_rejection(name)).into());
            }
            return Ok(loaded);
        }

        let mut tail = self.tail_topic(name, Offset(0)).await?;
        loop {
            let next = timeout(self.config().request_timeout, tail.next_raw_batch_before(end)).await;
            let next = next.map_err(|_elapsed| CallError::TimedOut { last: None, source: None })?;
            match next {
                Ok(None) => return Ok(loaded),
                Ok(Some(batch)) if Some(batch.position.topic.id) == id => {
                    loaded.records.extend(batch.records());
                }
                // The topic was deleted and created again before the tail started.
                Ok(Some(_)) => {
                    return Err(CallError::Rejected(TopicError::Deleted.into_rejection(name)).into());
                }
                Err(error) => {
                    let Some(first) = error.trimmed_before() else { return Err(error.into()) };
                    return Err(LoadTopicError::Trimmed { topic: loaded.name, first });
                }
            }
        }
    }
}
