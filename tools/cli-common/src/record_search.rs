//! Finds where to start reading, for `sequor tail` and the web console.

use std::{collections::VecDeque, time::Duration};

use sequor_client::{Client, Offset, RecordFilter, RemovalId, protocol::LogBounds};

use crate::{connection, exit_codes::CliError};

/// Number of records in the first window of the backward search for matching records.
const INITIAL_SEARCH_WINDOW: u64 = 1000;

/// Returns `NAME#*` for the name of a topic with several partitions, and any other name unchanged.
///
/// # Errors
/// Fails if the name is invalid, or if the cluster does not respond.
pub async fn select_whole_topic(client: &Client, name: &str) -> Result<String, CliError> {
    let is_partitioned = !name.contains(['#', '*'])
        && client.topics().get(name).await?.is_some_and(|topic| topic.subtopic_count > 0);
    Ok(if is_partitioned { format!("{name}#*") } else { name.to_owned() })
}

/// Returns the offset of the first record of the filter's topics that was written at or after a time, in milliseconds
/// since the Unix epoch. A topic prefix costs two requests for each topic that was written since then.
///
/// # Errors
/// Fails if the client may not read the records. Any prefix but `NAME#` also needs the rule `read state`.
pub async fn offset_at_time(
    client: &Client,
    filter: &RecordFilter,
    time_ms: i64,
) -> Result<Offset, CliError> {
    let Some(selected) = &filter.topic_prefix else {
        return Ok(client.offset_at_in(filter.topic.as_deref(), time_ms).await?);
    };

    let mut lowest = client.end().await?.end;
    let topics = match selected.parent_topic() {
        Some(name) => client.topics().partitions(name).await?,
        None => client.topics().list(&selected.prefix).await?,
    };
    for topic in topics.iter().filter(|it| it.last_write_ms.is_some_and(|ms| ms.cast_signed() >= time_ms)) {
        let from = client.offset_at_in(Some(&topic.name), time_ms).await?;
        let mut tail =
            client.tail_from_earliest(from..topic.end, RecordFilter::stored_topic(&topic.name)).await?;
        if let Some(first) = tail.next_before(topic.end).await? {
            lowest = lowest.min(first.log_offset());
        }
    }
    Ok(lowest)
}

/// Returns the offset of the first of the newest `count` records that match the filter. Searches backward from the end
/// in growing windows; the brokers apply the filter.
///
/// # Errors
/// Fails if the client may not read the records, or if a read takes longer than `request_timeout`.
pub async fn start_of_last_n_matches(
    filter: &RecordFilter,
    count: u64,
    request_timeout: Duration,
    client: &Client,
    &LogBounds { mut first, end, .. }: &LogBounds,
) -> Result<Offset, CliError> {
    let filter = filter.clone().skipping_removals_up_to(RemovalId::ALL);
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let mut begin = end;
    let mut window = INITIAL_SEARCH_WINDOW;
    let mut found = VecDeque::new();
    while begin > first && found.len() < count {
        let window_end = begin;
        begin = Offset(begin.0.saturating_sub(window)).max(first);
        let mut tail = client.tail_filtered(begin, filter.clone()).await?;
        let mut earlier = VecDeque::new();
        loop {
            let record = match connection::with_timeout(request_timeout, tail.next_before(window_end)).await?
            {
                Ok(Some(record)) => record,
                Ok(None) => break,
                Err(error) => {
                    // The topic was trimmed in the meantime.
                    first = error.trimmed_before().ok_or(error)?;
                    tail = client.tail_filtered(first, filter.clone()).await?;
                    earlier = VecDeque::new();
                    continue;
                }
            };
            earlier.push_back(record.offset);
            if earlier.len() + found.len() > count {
                earlier.pop_front();
            }
        }

        earlier.append(&mut found);
        found = earlier;
        window = window.saturating_mul(8);
    }
    Ok(found.front().copied().unwrap_or(end))
}
