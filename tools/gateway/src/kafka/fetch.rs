//! `Fetch`. A connection keeps a tail open for each topic that it reads, so consecutive requests cost no subscription,
//! and the brokers read ahead while the client processes a response.

use std::{
    collections::HashMap,
    convert::Infallible,
    future::{pending, poll_fn},
    pin::pin,
    sync::{Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::join_all;
use kafka_protocol::{
    ResponseError,
    messages::{
        FetchRequest, FetchResponse, TopicName,
        fetch_request::FetchPartition,
        fetch_response::{FetchableTopicResponse, PartitionData},
    },
};
use rand::seq::SliceRandom as _;
use sequor_client::{Offset, Tail, TailBatch, TailError};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, sleep, sleep_until},
};
use uuid::Uuid;

use super::{
    connection::Connection,
    error::{ErrorFields as _, Result, check_partition_exists},
    topics::topic_uuid,
    user::User,
    wire::record_encoder::RecordEncoder,
};

/// Maximum size of a response's records in bytes, apart from its first batch.
const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Typical number of bytes by which Kafka's encoding of a record is larger than sequor's.
const RECORD_GROWTH_BYTES: usize = 8;
/// Maximum time that a request waits for records.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Minimum time that a request waits for records that are known to exist.
const BACKLOG_WAIT_MIN: Duration = Duration::from_millis(500);
/// Maximum number of topics with a backlog that one request reads. Each tail can buffer several megabytes.
const BACKLOG_TAILS_MAX: usize = 32;
/// Maximum time that a request waits if it cannot follow all its topics, because the user has too many watches.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a tail that no request uses is closed.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(10);

/// A position in a topic.
#[derive(Debug)]
struct Cursor {
    topic_id: Uuid,
    /// `None` until the first read, while other backlogs have their turn, and while the topic is polled.
    tail: Option<Tail>,
    /// Counts the tail as one of the user's watches. Only a tail with a backlog can do without.
    watch_permit: Option<OwnedSemaphorePermit>,
    /// A batch that did not fit into the previous response.
    unsent_batch: Option<TailBatch>,
    /// The offset of the next record to send.
    next_offset: Offset,
    /// The first and the end offset of the topic, as far as they are known.
    topic_first_offset: Offset,
    topic_end_offset: Offset,
    last_used_at: Instant,
}

impl Cursor {
    async fn open_at(
        connection: &Connection,
        topic: &str,
        wanted_id: Option<Uuid>,
        offset: i64,
    ) -> Result<Self> {
        let bounds = connection.user.client.bounds(Some(topic)).await?;
        let topic_id = bounds.topic_id.map(|id| topic_uuid(connection.server.timeline_hash, id));
        if wanted_id.is_some() && wanted_id != topic_id {
            return Err(ResponseError::UnknownTopicId.into());
        }
        let topic_id = topic_id.ok_or(ResponseError::UnknownTopicOrPartition)?;
        let next_offset =
            u64::try_from(offset).map(Offset).ok().filter(|it| (bounds.first..=bounds.end).contains(it));
        let next_offset = next_offset.ok_or(ResponseError::OffsetOutOfRange)?;
        Ok(Self {
            topic_id,
            tail: None,
            watch_permit: None,
            unsent_batch: None,
            next_offset,
            topic_first_offset: bounds.first,
            topic_end_offset: bounds.end,
            last_used_at: Instant::now(),
        })
    }

    fn has_backlog(&self) -> bool {
        self.next_offset < self.topic_end_offset
    }

    /// Estimates from a sample how large a buffer has to be for the backlog, or for `room` bytes and one more record.
    fn estimate_buffer_bytes(&self, sample: &TailBatch, room: usize) -> usize {
        let record_bytes =
            sample.batch.bytes().len() / sample.batch.record_count() as usize + RECORD_GROWTH_BYTES;
        let backlog = self.topic_end_offset.0.saturating_sub(self.next_offset.0) as usize;
        record_bytes.saturating_mul(backlog).min(room + record_bytes)
    }

    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<Result<TailBatch>> {
        if let Some(batch) = self.unsent_batch.take() {
            return Poll::Ready(Ok(batch));
        }
        let Some(tail) = &mut self.tail else { return Poll::Pending };
        let batch = pin!(tail.next_batch()).poll(context)?;
        self.topic_end_offset = self.topic_end_offset.max(tail.end());
        batch.map(Ok)
    }
}

/// The cursors of a connection between two requests, by topic.
#[derive(Debug, Default)]
pub(super) struct OpenTails(Mutex<HashMap<String, Cursor>>);

impl OpenTails {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Cursor>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close_unused(&self) {
        self.lock().retain(|_, cursor| cursor.last_used_at.elapsed() < UNUSED_TIMEOUT);
    }

    /// Closes the tails if the connection stays without requests.
    pub(super) async fn run_idle_close_loop(&self) -> Infallible {
        if !self.lock().is_empty() {
            sleep(UNUSED_TIMEOUT).await;
            self.close_unused();
        }
        pending().await
    }
}

/// The read of one partition in a request.
struct PartitionRead<'a> {
    topic: &'a TopicName,
    topic_id: Uuid,
    request: &'a FetchPartition,
    cursor: Result<Cursor>,
    records: RecordEncoder,
}

impl PartitionRead<'_> {
    /// Returns whether the read has no records yet, although some are on their way.
    fn is_waiting_for_backlog(&self) -> bool {
        self.records.len_bytes() == 0
            && self.cursor.as_ref().is_ok_and(|it| it.has_backlog() && it.tail.is_some())
    }

    /// Adds the batches that have arrived, while the response's `total_bytes` stay within `limit`. The first batch of a
    /// response may exceed all limits (KIP-74). Returns whether the response should be sent without waiting.
    fn encode_ready_batches(
        &mut self,
        context: &mut Context<'_>,
        total_bytes: &mut usize,
        limit: usize,
    ) -> bool {
        let Ok(cursor) = &mut self.cursor else { return true };
        let partition_limit = usize::try_from(self.request.partition_max_bytes).unwrap_or(0);
        loop {
            let batch = match cursor.poll_batch(context) {
                Poll::Ready(Ok(batch)) => batch,
                Poll::Ready(Err(error)) => {
                    self.cursor = Err(error);
                    self.records = RecordEncoder::default();
                    return true;
                }
                Poll::Pending => return false,
            };

            let before = self.records.len_bytes();
            let room = limit.saturating_sub(*total_bytes).min(partition_limit.saturating_sub(before));
            if before == 0 {
                self.records.reserve(cursor.estimate_buffer_bytes(&batch, room));
            }

            let max_bytes = if *total_bytes == 0 { usize::MAX } else { before + room };
            if !self.records.try_extend(batch.first_offset, batch.borrowed_records(), max_bytes) {
                cursor.unsent_batch = Some(batch);
                return true;
            }

            let added = self.records.len_bytes() - before;
            *total_bytes += added;
            cursor.next_offset = batch.end_offset();
        }
    }
}

pub(super) async fn fetch(connection: &Connection, request: FetchRequest, version: i16) -> FetchResponse {
    let server = &connection.server;
    let started = Instant::now();
    // From version 13 on, a request has the ids of its topics instead of their names.
    let has_ids = version >= 13;
    let ids: Vec<_> = request.topics.iter().filter(|_| has_ids).map(|topic| topic.topic_id).collect();
    let names = &server.topic_names.resolve(server, &ids).await;
    let partitions =
        request.topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
    let reads = partitions.map(async |(wanted, request)| {
        let wanted_id = has_ids.then_some(wanted.topic_id);
        let found = names.as_ref().map(|names| names.get(&wanted.topic_id));
        let topic = found.ok().flatten().unwrap_or(&wanted.topic);
        let cursor = async {
            if found.map_err(Clone::clone)?.is_none() && has_ids {
                return Err(ResponseError::UnknownTopicId.into());
            }
            check_partition_exists(request.partition)?;
            let open = connection.tails.lock().remove(topic.as_str());
            match open.filter(|cursor| cursor.next_offset.0 as i64 == request.fetch_offset) {
                Some(cursor) if wanted_id.is_none_or(|id| id == cursor.topic_id) => Ok(cursor),
                // Clients keep their offset when the id of a topic changes, and would skip the start of the new topic.
                Some(_) if request.fetch_offset > 0 => Err(ResponseError::OffsetOutOfRange.into()),
                _ => Cursor::open_at(connection, topic, wanted_id, request.fetch_offset).await,
            }
        };
        PartitionRead {
            topic,
            topic_id: wanted.topic_id,
            request,
            cursor: cursor.await,
            records: RecordEncoder::default(),
        }
    });
    let mut reads = join_all(reads.collect::<Vec<_>>()).await;
    open_tails(&connection.user, &mut reads).await;

    let mut wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0)).min(WAIT_MAX);
    let mut min_bytes = usize::try_from(request.min_bytes).unwrap_or(0);
    // This request will not get the records of a topic without a tail, so it must not wait for them.
    for cursor in reads.iter().flat_map(|read| &read.cursor).filter(|cursor| cursor.tail.is_none()) {
        wait = wait.min(POLL_INTERVAL);
        if cursor.has_backlog() {
            min_bytes = min_bytes.min(1);
        }
    }
    let mut total_bytes = 0;
    let limit = usize::try_from(request.max_bytes).unwrap_or(0).min(RESPONSE_BYTES_MAX);
    let mut timer = pin!(sleep_until(started + wait));
    let mut backlog_timer = pin!(sleep_until(started + BACKLOG_WAIT_MIN));
    let collect = poll_fn(|context| {
        let must_send = reads
            .iter_mut()
            .fold(false, |any, it| it.encode_ready_batches(context, &mut total_bytes, limit) | any);
        let awaits_backlog = reads.iter().any(PartitionRead::is_waiting_for_backlog)
            && backlog_timer.as_mut().poll(context).is_pending();
        let is_due = total_bytes >= min_bytes || timer.as_mut().poll(context).is_ready();
        if must_send || is_due && !awaits_backlog { Poll::Ready(()) } else { Poll::Pending }
    });
    tokio::select! {
        biased;
        () = collect => {}
        () = connection.liveness.closed() => {}
    }
    connection.tails.close_unused();
    FetchResponse::default()
        .with_responses(reads.into_iter().map(|read| finish_partition_read(connection, read)).collect())
}

/// Opens the tails of a request. If too many topics have a backlog, it picks some of them at random, so that each gets
/// its turn. Beyond the user's limit of watches, a topic without a backlog gets no tail, and each request polls it.
async fn open_tails(user: &User, reads: &mut [PartitionRead<'_>]) {
    let mut reads = Vec::from_iter(reads);
    let mut backlogs = 0;
    reads.shuffle(&mut rand::rng());

    for read in reads {
        let Ok(cursor) = &mut read.cursor else { continue };
        let may_open = if cursor.has_backlog() {
            backlogs += 1;
            backlogs <= BACKLOG_TAILS_MAX
        } else {
            cursor.watch_permit = cursor.watch_permit.take().or_else(|| user.watch_limit.try_acquire_many(1));
            cursor.watch_permit.is_some()
        };

        if !may_open {
            cursor.tail = None;
            cursor.watch_permit = None;
            cursor.unsent_batch = None;
        } else if cursor.tail.is_none() {
            match user.client.tail_topic(read.topic.as_str(), cursor.next_offset).await {
                Ok(tail) => cursor.tail = Some(tail),
                Err(TailError::TooManySubscriptions(_)) => {}
                Err(error) => read.cursor = Err(error.into()),
            }
        }
    }
}

/// Returns the response for one partition, and keeps its cursor for the next request.
fn finish_partition_read(connection: &Connection, read: PartitionRead<'_>) -> FetchableTopicResponse {
    let (first, end) = read
        .cursor
        .as_ref()
        .map_or((-1, -1), |it| (it.topic_first_offset.0 as i64, it.topic_end_offset.0 as i64));
    let partition = PartitionData::default()
        .with_partition_index(read.request.partition)
        .with_error_code(read.cursor.error_code())
        .with_log_start_offset(first)
        .with_high_watermark(end)
        .with_last_stable_offset(end)
        .with_records(Some(read.records.finish()));

    // A polled topic needs a new cursor, which looks up its end offset again.
    if let Ok(cursor) = read.cursor
        && (cursor.tail.is_some() || cursor.has_backlog())
    {
        connection
            .tails
            .lock()
            .insert(read.topic.to_string(), Cursor { last_used_at: Instant::now(), ..cursor });
    }
    FetchableTopicResponse::default()
        .with_topic(read.topic.clone())
        .with_topic_id(read.topic_id)
        .with_partitions(vec![partition])
}
