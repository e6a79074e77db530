//! The newest records, for pages.
//!
//! A log can grow by a million records in a second, and nobody reads those. So no tail follows it: a look reads only
//! the end of the log, and after a pause the next one reads what is the end then.

use std::collections::VecDeque;

use futures_util::{FutureExt as _, future::BoxFuture};
use sequor_cli_common::{exit::Failure, overview::excerpt};
use sequor_client::{
    Client, TailBatch,
    protocol::{End, Filter, Offset},
};
use serde::Serialize;

use super::subject::{Subject, value};

/// Records that a page shows. Count.
const SHOWN_MAX: usize = 50;
/// Records among which a look searches for those of some producers. Count.
const SEARCHED_MAX: u64 = 10_000;

/// What a page is told.
#[derive(Debug, Default, Serialize)]
pub(super) struct Newest {
    /// The oldest first.
    records: VecDeque<Shown>,
    /// Before this offset, there may be records that were not searched. None: all that the log has were.
    searched_from: Option<u64>,
    /// Where the last look has ended.
    #[serde(skip)]
    next: Offset,
}

#[derive(Debug, Serialize)]
struct Shown {
    offset: u64,
    producer: String,
    key: Option<String>,
    /// None for a tombstone.
    value: Option<String>,
}

impl Subject for Newest {
    const NAME: &str = "log";
    /// The beginning of the names of the producers.
    type Choice = String;

    async fn look(&mut self, client: &Client, producers: &String) -> Result<BoxFuture<'static, ()>, Failure> {
        let producer = (!producers.is_empty()).then(|| format!("{producers}*"));
        let filter = Filter { producer, ..Filter::default() };
        let End { first, end, .. } = client.end().await?;
        self.records.retain(|record| record.offset >= first.0);
        self.searched_from.take_if(|from| *from <= first.0);
        let most = if filter.takes_all() { SHOWN_MAX as u64 } else { SEARCHED_MAX };
        let (wanted, from) = (self.next.max(first), Offset(end.0.saturating_sub(most)));
        if from > wanted {
            self.searched_from = Some(from.0);
        }
        let from = from.max(wanted);
        if from >= end {
            // Who lacks the rule to read the log hears of it also when there is nothing to read.
            client.offset_at(i64::MAX).await?;
        }
        let (mut tail, mut batches) = (client.tail_filtered(from, filter).await?, VecDeque::new());
        while tail.position() < end
            && let Some(batch) = tail.next_batch_before(end).await?
        {
            batches.push_back(batch);
            // Each has a record at least.
            batches.drain(..batches.len().saturating_sub(SHOWN_MAX));
        }
        self.next = tail.position();
        let mut found: Vec<_> = batches.iter().rev().flat_map(last_of).take(SHOWN_MAX).collect();
        found.reverse();
        self.records.extend(found);
        self.records.drain(..self.records.len().saturating_sub(SHOWN_MAX));
        // Whatever it brings, the next look finds it.
        Ok(async move { drop(tail.next_batch().await) }.boxed())
    }
}

/// The last records of a batch, the newest first.
fn last_of(batch: &TailBatch) -> Vec<Shown> {
    let count = usize::try_from(batch.end_offset().0 - batch.first_offset.0).unwrap_or(usize::MAX);
    let last = (batch.first_offset.0..).zip(batch.borrowed_records()).skip(count.saturating_sub(SHOWN_MAX));
    let mut shown: Vec<_> = last
        .map(|(offset, record)| Shown {
            offset,
            producer: excerpt(batch.producer.as_bytes()),
            key: record.key.map(excerpt),
            value: record.value.map(value),
        })
        .collect();
    shown.reverse();
    shown
}
