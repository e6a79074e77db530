//! Reads the whole history of a producer, from the start of a topic or of the log.
//!
//! The brokers find the producer's batches in their index. The reader stops at the current end offset, and never waits
//! for new records.

use std::{collections::VecDeque, time::Duration};

use sequor_cli_common::{connection, exit_codes::CliError};
use sequor_client::{
    Client, Tail, TailRecord,
    protocol::{Offset, ProducerInfo, RecordFilter, Sequence, batch::Record},
};

/// Reads a producer's records in order.
#[derive(Debug)]
pub(crate) struct ProducerRecordReader<'a> {
    client: &'a Client,
    /// The topic to read, or `None` for the log.
    topic: Option<&'a str>,
    request_timeout: Duration,
    tail: Option<Tail>,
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
            end_offset: Offset(0),
            end_sequence: Sequence(0),
            buffered_records: VecDeque::new(),
        }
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
                    .await??;
            let Some(batch) = batch else { continue };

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
