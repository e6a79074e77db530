//! The web UI's view of the latest records.
//!
//! A log can grow by a million records per second, far more than a user can read. The view therefore does not tail the
//! log: each refresh reads only the current end of the log.

use std::collections::VecDeque;

use futures_util::{FutureExt as _, future::BoxFuture};
use sequor_cli_common::{cluster_monitor::printable_excerpt, exit_codes::CliError};
use sequor_client::{
    Client, RemovalId, TailBatch,
    protocol::{LogBounds, Offset, RecordFilter},
};
use serde::Serialize;

use super::live_view::{WebUiView, format_value};

/// Maximum number of records shown.
const ROWS_MAX: usize = 50;
/// Maximum number of records that one refresh scans when filtering by producer.
const SCAN_MAX: u64 = 10_000;

/// The latest records, as sent to the web UI.
#[derive(Debug, Default, Serialize)]
pub(super) struct RecordsView {
    /// The records to show, oldest first.
    records: VecDeque<RecordRow>,
    /// Records before this offset may not have been scanned. `None` if the whole log was scanned.
    searched_from: Option<u64>,
    /// The offset at which the last refresh stopped.
    #[serde(skip)]
    next: Offset,
    /// The newest removal when the rows were read.
    #[serde(skip)]
    last_removal: RemovalId,
}

#[derive(Debug, Serialize)]
struct RecordRow {
    offset: u64,
    /// The time that the producer set, in milliseconds since the Unix epoch, or 0 if it set none.
    timestamp_ms: i64,
    topic: Option<String>,
    producer: String,
    sequence: u64,
    key: Option<String>,
    /// The record's value, or `None` for a tombstone.
    value: Option<String>,
}

impl WebUiView for RecordsView {
    const NAME: &str = "log";
    /// The producer name prefix by which records are filtered.
    type Selection = String;

    async fn refresh(
        &mut self,
        client: &Client,
        producers: &String,
    ) -> Result<BoxFuture<'static, ()>, CliError> {
        let producer = (!producers.is_empty()).then(|| format!("{producers}*"));
        let filter =
            RecordFilter { producer, last_skipped_removal: RemovalId::ALL, ..RecordFilter::default() };
        let LogBounds { first, end, last_removal, .. } = client.end().await?;
        if last_removal != self.last_removal {
            // Any of the rows may be removed.
            *self = Self { last_removal, ..Self::default() };
        }

        let scan_limit = if filter.matches_all() { ROWS_MAX as u64 } else { SCAN_MAX };
        let wanted = self.next.max(first);
        let from = Offset(end.0.saturating_sub(scan_limit));
        if from > wanted {
            self.searched_from = Some(from.0);
        }

        let from = from.max(wanted);
        if from >= end {
            // Check the permission to read the log even when there is nothing to read.
            client.offset_at(i64::MAX).await?;
        }

        let mut tail = client.tail_filtered(from, filter).await?;
        let mut batches = VecDeque::new();
        while tail.position() < end
            && let Some(batch) = tail.next_raw_batch_before(end).await?
        {
            batches.push_back(batch);
            // Each batch has at least one record, so older batches cannot be shown.
            batches.drain(..batches.len().saturating_sub(ROWS_MAX));
        }

        self.next = tail.position();
        let mut found: Vec<_> = batches.iter().rev().flat_map(newest_record_rows).take(ROWS_MAX).collect();
        found.reverse();
        self.records.extend(found);
        self.records.drain(..self.records.len().saturating_sub(ROWS_MAX));

        // The result does not matter: the next refresh reads any new records.
        Ok(async move { drop(tail.next_raw_batch().await) }.boxed())
    }
}

/// Returns the last records of a batch, newest first.
fn newest_record_rows(batch: &TailBatch) -> Vec<RecordRow> {
    let count = usize::try_from(batch.end_offset().0 - batch.first_offset.0).unwrap_or(usize::MAX);
    let last = (batch.first_offset.0..).zip(batch.borrowed_records()).skip(count.saturating_sub(ROWS_MAX));
    let first_sequence = batch.batch.first_sequence().0 + u64::from(batch.records_to_skip);
    let mut rows: Vec<_> = last
        .map(|(offset, record)| RecordRow {
            offset,
            timestamp_ms: record.timestamp,
            topic: batch.batch.topic().map(str::to_owned),
            producer: printable_excerpt(batch.producer.as_bytes()),
            sequence: first_sequence + (offset - batch.first_offset.0),
            key: record.key.map(printable_excerpt),
            value: record.value.map(format_value),
        })
        .collect();
    rows.reverse();
    rows
}
