//! `Fetch`. A connection keeps a tail open for each partition that it reads, so consecutive requests cost no
//! subscription, and the brokers read ahead while the client processes a response.

mod cursor;
mod last_positions;
pub(super) mod session;

use std::{
    collections::HashMap,
    future::poll_fn,
    pin::pin,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::future::join_all;
use kafka_protocol::{
    ResponseError,
    messages::{
        FetchRequest, FetchResponse,
        fetch_response::{FetchableTopicResponse, PartitionData},
    },
};
use rand::{Rng, SeedableRng as _, seq::SliceRandom as _};
use rand_chacha::ChaCha8Rng;
use sequor_client::protocol::partition::split_name;
use tokio::{
    sync::OnceCell,
    time::{Instant, sleep_until},
};

use self::{
    cursor::{Cursor, FIRST_BATCH_BYTES_MAX},
    session::{PartitionKey, PartitionState},
};
use super::{
    connection::Connection,
    error::Result,
    topics::{fetch_topic_by_id, partition_name},
    user::User,
    wire::record_encoder::RecordEncoder,
};
use crate::server::response_memory::Reservation;

/// Maximum size of a response's records in bytes.
const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Maximum time that a request waits for records.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Minimum time that a request waits for records that are known to exist.
const BACKLOG_WAIT_MIN: Duration = Duration::from_millis(500);
/// Maximum number of partitions with a backlog that one request reads. Each tail can buffer several megabytes.
const BACKLOG_TAILS_MAX: usize = 32;
/// Maximum time that a request waits if it cannot follow all its partitions, because the user has too many watches.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The read of one partition in a request.
struct PartitionRead<'a> {
    key: &'a PartitionKey,
    state: &'a mut PartitionState,
    error: Option<ResponseError>,
    records: RecordEncoder,
}

impl PartitionRead<'_> {
    fn cursor(&self) -> Option<&Cursor> {
        self.state.cursor.as_deref()
    }

    fn fail(&mut self, code: ResponseError) {
        self.error = Some(code);
        self.state.cursor = None;
        self.records = RecordEncoder::default();
    }

    /// A polled partition needs a new cursor, which looks up its end offset again.
    fn needs_new_cursor(&self) -> bool {
        !self
            .cursor()
            .is_some_and(|it| it.position() == self.state.offset && (it.has_tail() || it.has_backlog()))
    }

    /// `resolved_name` is present if the request has topic ids. The partitions of a topic share it.
    async fn open_cursor(
        &self,
        connection: &Connection,
        resolved_name: Option<&OnceCell<Result<String>>>,
    ) -> Result<Cursor> {
        let PartitionKey { topic, topic_id, index } = self.key;
        let resolve = || async { Ok(fetch_topic_by_id(&connection.server, *topic_id).await?.name) };
        let topic = match resolved_name {
            Some(name) => name.get_or_init(resolve).await.as_deref().map_err(Clone::clone)?,
            None => topic.as_str(),
        };
        Cursor::open_at(&connection.user, partition_name(topic, *index)?, self.state.offset).await
    }

    /// Returns whether the read has no records yet, although some are on their way.
    fn is_waiting_for_backlog(&self) -> bool {
        self.records.len_bytes() == 0 && self.cursor().is_some_and(|it| it.has_backlog() && it.has_tail())
    }

    /// Adds the records that have arrived, while the response's `total_bytes` stay within `limit`. Returns whether the
    /// response should be sent without waiting.
    fn encode_ready_records(
        &mut self,
        context: &mut Context<'_>,
        total_bytes: &mut usize,
        limit: usize,
    ) -> bool {
        let Some(cursor) = &mut self.state.cursor else { return true };
        let other_bytes = *total_bytes - self.records.len_bytes();
        let own_limit = limit.saturating_sub(other_bytes).min(self.state.bytes_max);
        let filled = cursor.poll_fill(context, &mut self.records, own_limit, other_bytes == 0);
        if let Poll::Ready(Err(error)) = &filled {
            self.fail(error.code);
        }
        *total_bytes = other_bytes + self.records.len_bytes();
        filled.is_ready()
    }

    /// Returns the response for the partition, unless the client's session knows all of it.
    fn finish(self) -> Option<PartitionData> {
        let bounds @ (first, end) = self.cursor().map_or((-1, -1), Cursor::bounds);
        let has_new_bounds = self.state.reported_bounds.replace(bounds) != Some(bounds);
        (has_new_bounds || self.error.is_some() || self.records.len_bytes() > 0).then(|| {
            PartitionData::default()
                .with_partition_index(self.key.index)
                .with_error_code(self.error.map_or(0, |error| error.code()))
                .with_log_start_offset(first)
                .with_high_watermark(end)
                .with_last_stable_offset(end)
                .with_records(Some(self.records.finish()))
        })
    }
}

/// Responds with records, for which it leaves `memory` reserved.
pub(super) async fn fetch(
    connection: &Connection,
    request: FetchRequest,
    version: i16,
    memory: &mut Reservation,
) -> FetchResponse {
    let started = Instant::now();
    let session = &mut *connection.fetch_session.lock().await;
    let random = &mut ChaCha8Rng::seed_from_u64(connection.random());
    if let Err(error) = session.apply_request(&request, random) {
        return FetchResponse::default().with_error_code(error.code());
    }

    let wanted = session.partitions.iter_mut().filter(|(_, state)| state.rank.is_some());
    let mut reads: Vec<_> = wanted
        .map(|(key, state)| PartitionRead { key, state, error: None, records: RecordEncoder::default() })
        .collect();
    reads.sort_by_cached_key(|read| read.state.rank);

    let unopened: Vec<_> = reads.iter_mut().filter(|read| read.needs_new_cursor()).collect();
    let names_by_id: HashMap<_, _> =
        unopened.iter().filter(|_| version >= 13).map(|read| (read.key.topic_id, OnceCell::new())).collect();
    let opens: Vec<_> = unopened
        .iter()
        .map(|read| read.open_cursor(connection, names_by_id.get(&read.key.topic_id)))
        .collect();
    let cursors = join_all(opens).await;
    for (read, cursor) in unopened.into_iter().zip(cursors) {
        match cursor {
            Ok(cursor) if session.last_positions.continues_deleted_topic(&cursor) => {
                read.fail(ResponseError::OffsetOutOfRange);
            }
            Ok(cursor) => read.state.cursor = Some(cursor.into()),
            Err(error) => read.fail(error.code),
        }
    }
    for read in &mut reads {
        let topic = read.cursor().map(|cursor| split_name(&cursor.partition).0);
        let rules = topic.map(|topic| connection.server.batch_rules.get(topic)).unwrap_or_default();
        read.records = RecordEncoder::new(rules.timestamp_type);
    }
    open_tails(&connection.user, &mut reads, random).await;
    tokio::select! {
        biased;
        () = collect_records(&mut reads, &request, started, memory) => {}
        () = connection.liveness.closed() => {}
    }

    let advanced = reads.iter().filter(|read| read.records.len_bytes() > 0).filter_map(PartitionRead::cursor);
    advanced.for_each(|cursor| session.last_positions.record(cursor));
    let topics = to_topic_responses(reads);
    session.remove_unused_partitions();
    FetchResponse::default().with_session_id(session.id).with_responses(topics)
}

/// Opens the tails of a request. If too many partitions have a backlog, they take turns in random order. Beyond the
/// user's limit of watches, a partition without a backlog gets no tail, and each request polls it.
async fn open_tails(user: &User, reads: &mut [PartitionRead<'_>], random: &mut impl Rng) {
    let now = Instant::now();
    let (mut ordered, caught_up): (Vec<_>, Vec<_>) =
        reads.iter_mut().partition(|read| read.cursor().is_some_and(Cursor::has_backlog));
    ordered.shuffle(random);
    ordered.sort_by_key(|read| read.cursor().is_none_or(|it| !it.has_its_turn(now)));
    ordered.extend(caught_up);

    for (position, read) in ordered.into_iter().enumerate() {
        let Some(cursor) = &mut read.state.cursor else { continue };
        let may_open =
            if cursor.has_backlog() { position < BACKLOG_TAILS_MAX } else { cursor.try_acquire_watch(user) };
        if !may_open {
            cursor.close_tail();
        } else if !cursor.has_tail()
            && let Err(error) = cursor.open_tail(user).await
        {
            read.fail(error.code);
        }
    }
}

/// Encodes records until the response is due. While it waits for more, it holds memory only for those that it has.
async fn collect_records(
    reads: &mut [PartitionRead<'_>],
    request: &FetchRequest,
    started: Instant,
    memory: &mut Reservation,
) {
    let mut wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0)).min(WAIT_MAX);
    let mut min_bytes = usize::try_from(request.min_bytes).unwrap_or(0);
    // This request will not get the records of a partition without a tail, so it must not wait for them.
    for cursor in reads.iter().filter_map(PartitionRead::cursor).filter(|cursor| !cursor.has_tail()) {
        wait = wait.min(POLL_INTERVAL);
        if cursor.has_backlog() {
            min_bytes = min_bytes.min(1);
        }
    }

    let mut total_bytes = 0;
    let limit = usize::try_from(request.max_bytes).unwrap_or(0).min(RESPONSE_BYTES_MAX);
    let mut timer = pin!(sleep_until(started + wait));
    let mut backlog_timer = pin!(sleep_until(started + BACKLOG_WAIT_MIN));
    let bytes_max = limit.max(FIRST_BATCH_BYTES_MAX);
    // Returns whether the response is due. Without memory, the records that are already encoded are sent early.
    let mut poll_collect = |context: &mut Context<'_>, memory: &mut Reservation| {
        if !memory.try_grow(bytes_max) {
            return Poll::Ready(total_bytes > 0);
        }
        let must_send = reads
            .iter_mut()
            .fold(false, |any, it| it.encode_ready_records(context, &mut total_bytes, limit) | any);
        memory.shrink(total_bytes);
        let awaits_backlog = reads.iter().any(PartitionRead::is_waiting_for_backlog)
            && backlog_timer.as_mut().poll(context).is_pending();
        let is_due = total_bytes >= min_bytes || timer.as_mut().poll(context).is_ready();
        if must_send || is_due && !awaits_backlog { Poll::Ready(true) } else { Poll::Pending }
    };
    while !poll_fn(|context| poll_collect(context, memory)).await {
        memory.grow(bytes_max).await;
    }
}

fn to_topic_responses(reads: Vec<PartitionRead<'_>>) -> Vec<FetchableTopicResponse> {
    let mut topics = Vec::<FetchableTopicResponse>::new();
    for (key, partition) in reads.into_iter().filter_map(|read| Some((read.key, read.finish()?))) {
        match topics.last_mut().filter(|last| (&last.topic, last.topic_id) == (&key.topic, key.topic_id)) {
            Some(last) => last.partitions.push(partition),
            None => topics.push(
                FetchableTopicResponse::default()
                    .with_topic(key.topic.clone())
                    .with_topic_id(key.topic_id)
                    .with_partitions(vec![partition]),
            ),
        }
    }
    topics
}
