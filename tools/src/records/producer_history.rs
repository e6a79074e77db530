//! Reads the whole history of a producer, from the start of a topic or of the log.
//!
//! The brokers find the producer's batches in their index. The reader stops at the current end offset, and never waits
//! for new records.

use std::{collections::VecDeque, time::Duration};

use sequor_cli_common::{connection, exit_codes::CliError};
use sequor_client::{
    Client, Tail, TailError, TailRecord,
    core::SubscriptionFailure,
    protocol::{
        ListTopicsRequest, Offset, ProducerInfo, RecordFilter, Rejection, RemovalId, Sequence, batch::Record,
    },
};

/// Reads a producer's records in order.
#[derive(Debug)]
pub(crate) struct ProducerRecordReader<'a> {
    client: &'a Client,
    /// The topic to read, or `None` for the log.
    topic: Option<&'a str>,
    request_timeout: Duration,
    tail: Option<Tail>,
    /// The [`removed_record_count`] before the tail was opened.
    removed_count: u64,
    /// The end offset when it was last requested.
    end_offset: Offset,
    /// The producer's records before this sequence number are before `end_offset`.
    end_sequence: Sequence,
    /// The remaining records of the last batch read.
    buffered_records: VecDeque<TailRecord>,
}

impl<'a> ProducerRecordReader<'a> {
    /// Creates a reader without reading anything yet. `request_timeout` applies to each read.
    pub(crate) fn new(client: &'a Client, topic: Option<&'a str>, request_timeout: Duration) -> Self {
        Self {
            client,
            topic,
            request_timeout,
            tail: None,
            removed_count: 0,
            end_offset: Offset(0),
            end_sequence: Sequence(0),
            buffered_records: VecDeque::new(),
        }
    }

    /// Returns whether a record is in another topic than the input. Only a reader of the log gets such records.
    pub(crate) fn is_in_other_topic(&self, record: &TailRecord) -> bool {
        self.topic.is_none() && record.topic.is_some()
    }

    /// Returns the next record of `producer`, or `None` after those that its state includes. Every call must pass the
    /// same producer.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub(crate) async fn next(&mut self, producer: &ProducerInfo) -> Result<Option<TailRecord>, CliError> {
        loop {
            if let Some(record) = self.buffered_records.pop_front() {
                return Ok(Some(record));
            }

            let tail = match &mut self.tail {
                Some(tail) => tail,
                none => {
                    let filter = RecordFilter {
                        producer: Some(producer.name.clone()),
                        ..self.topic.map(RecordFilter::stored_topic).unwrap_or_default()
                    };
                    self.removed_count = removed_record_count(self.client, self.topic).await?;
                    let bounds = self.client.bounds(self.topic).await?;
                    let open = self.client.tail_from_earliest(bounds.first..bounds.end, filter);
                    none.insert(connection::with_timeout(self.request_timeout, open).await??)
                }
            };
            if tail.position() >= self.end_offset && self.end_sequence < producer.next {
                self.end_offset = self.client.bounds(self.topic).await?.end;
                self.end_sequence = producer.next;
            }
            if tail.position() >= self.end_offset {
                return Ok(None);
            }

            let batch =
                connection::with_timeout(self.request_timeout, tail.next_batch_before(self.end_offset))
                    .await?;
            if self.topic.is_none() && batch.as_ref().is_err_and(TailError::is_trimmed) {
                // The input has no topic, so the removals of named topics do not matter.
                let filter =
                    tail.filter().clone().skipping_removals_up_to(self.client.end().await?.last_removal);
                if removed_record_count(self.client, None).await? == self.removed_count {
                    let position = tail.position();
                    *tail = self.client.tail_filtered(position, filter).await?;
                    continue;
                }
            }
            let Some(batch) = batch? else { continue };

            // A name that ends with `*` also matches other producers.
            if batch.batch.producer() == producer.id {
                self.buffered_records.extend(batch.records());
            }
        }
    }
}

/// Returns how many records of a topic are removed, or how many of those without a topic.
///
/// # Errors
/// Fails if the cluster does not respond.
pub(crate) async fn removed_record_count(client: &Client, topic: Option<&str>) -> Result<u64, CliError> {
    if topic.is_some() {
        return Ok(client.bounds(topic).await?.first.0);
    }
    let page = client.call(ListTopicsRequest { from: String::new(), limit: 1 }).await?;
    Ok(page.topics.first().map_or(0, |unnamed| unnamed.first.0))
}

/// Returns how many records of a producer before a sequence number any topic retains, or 0 if the client may not read
/// the whole log.
///
/// # Errors
/// Fails if the log cannot be read for another reason.
pub(crate) async fn count_retained_before(
    client: &Client,
    producer: &ProducerInfo,
    end_sequence: u64,
) -> Result<u64, CliError> {
    let log = client.end().await?;
    let filter = RecordFilter { producer: Some(producer.name.clone()), ..RecordFilter::default() };
    let mut tail = client.tail_filtered(log.first, filter.skipping_removals_up_to(RemovalId::ALL)).await?;
    let mut count = 0;
    loop {
        match tail.next_batch_before(log.end).await {
            Ok(Some(read)) if read.batch.producer() != producer.id => {}
            Ok(Some(read)) if read.batch.end_sequence().0 <= end_sequence => {
                count += read.end_offset().0 - read.first_offset.0;
            }
            Ok(_)
            | Err(TailError::Failed(SubscriptionFailure::Rejected(Rejection::PermissionDenied { .. }))) => {
                return Ok(count);
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns a record as its producer wrote it, with its topic.
pub(crate) fn to_original_record(record: TailRecord) -> Record {
    Record { topic: record.topic.as_ref().map(|topic| topic.name.clone()), ..record.into() }
}
