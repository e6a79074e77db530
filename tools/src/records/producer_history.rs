//! Reads the whole history of a producer, from the start of a topic or of the log.
//!
//! The brokers find the producer's batches in their index. The reader stops at the current end offset, and never waits
//! for new records.

use std::{collections::VecDeque, time::Duration};

use sequor_cli_common::{connection, exit_codes::CliError};
use sequor_client::{
    Client, Tail, TailError, TailRecord,
    protocol::{Offset, ProducerInfo, RecordFilter, Sequence, TopicRecordCounts, batch::Record},
};

/// Reads a producer's records in order.
#[derive(Debug)]
pub(crate) struct ProducerRecordReader<'a> {
    client: &'a Client,
    /// The topic to read, or `None` for the log.
    topic: Option<&'a str>,
    request_timeout: Duration,
    tail: Option<Tail>,
    /// The number of removed records without a topic before the tail was opened.
    removed_count: u64,
    /// The end offset when it was last requested.
    end_offset: Offset,
    /// The producer's next sequence number at that time, and its counts, which also show a commit of staged records.
    producer_progress: (Sequence, TopicRecordCounts),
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
            producer_progress: (Sequence(0), TopicRecordCounts::default()),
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
                    if self.topic.is_none() {
                        self.removed_count = self.client.topics().unnamed().await?.first.0;
                    }
                    let bounds = self.client.bounds(self.topic).await?;
                    let open = self.client.tail_from_earliest(bounds.first..bounds.end, filter);
                    none.insert(connection::with_timeout(self.request_timeout, open).await??)
                }
            };
            let progress = || (producer.next, producer.record_counts.clone());
            if tail.position() >= self.end_offset && self.producer_progress != progress() {
                self.end_offset = self.client.bounds(self.topic).await?.end;
                self.producer_progress = progress();
            }
            if tail.position() >= self.end_offset {
                return Ok(None);
            }

            let batch =
                connection::with_timeout(self.request_timeout, tail.next_raw_batch_before(self.end_offset))
                    .await?;
            if self.topic.is_none() && batch.as_ref().is_err_and(TailError::is_trimmed) {
                // The input has no topic, so the removals of named topics do not matter.
                let filter =
                    tail.filter().clone().skipping_removals_up_to(self.client.end().await?.last_removal);
                if self.client.topics().unnamed().await?.first.0 == self.removed_count {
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

/// Returns a record as its producer wrote it, with its topic.
pub(crate) fn to_original_record(record: TailRecord) -> Record {
    Record { topic: record.topic.as_ref().map(|topic| topic.name.clone()), ..record.into() }
}
