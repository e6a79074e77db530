//! Reads the whole history of a producer, from the start of the log.
//!
//! All producers share one log, so the reader scans the whole log and skips the batches of other producers. It stops at
//! the current end offset, and never waits for new records.

use std::{collections::VecDeque, time::Duration};

use sequor_cli_common::{connection, exit_codes::CliError};
use sequor_client::{
    Client, Tail, TailRecord,
    protocol::{Offset, ProducerId},
};

/// Reads a producer's records in order.
#[derive(Debug)]
pub(crate) struct ProducerRecordReader<'a> {
    client: &'a Client,
    request_timeout: Duration,
    tail: Option<Tail>,
    /// The end offset of the log when it was last requested.
    end: Offset,
    /// The remaining records of the last batch read.
    records: VecDeque<TailRecord>,
}

impl<'a> ProducerRecordReader<'a> {
    /// Creates a reader without reading anything yet. `request_timeout` applies to each read.
    pub(crate) fn new(client: &'a Client, request_timeout: Duration) -> Self {
        Self { client, request_timeout, tail: None, end: Offset(0), records: VecDeque::new() }
    }

    /// Returns the next record of `producer`, or `None` at the end of the log. Every call must pass the same producer.
    ///
    /// # Errors
    /// Fails if the log cannot be read.
    pub(crate) async fn next(&mut self, producer: ProducerId) -> Result<Option<TailRecord>, CliError> {
        loop {
            if let Some(record) = self.records.pop_front() {
                return Ok(Some(record));
            }
            let tail = match &mut self.tail {
                Some(tail) => tail,
                none => none.insert(self.client.tail(self.client.end().await?.first).await?),
            };
            if tail.position() >= self.end {
                self.end = self.client.end().await?.end;
            }
            if tail.position() >= self.end {
                return Ok(None);
            }
            let batch = connection::with_timeout(self.request_timeout, tail.next_batch()).await??;
            if batch.batch.producer() == producer {
                self.records.extend(batch.records());
            }
        }
    }
}
