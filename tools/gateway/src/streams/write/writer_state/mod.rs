//! A gateway's cached state of a stream that it writes to: the stream's end, and each producer's last sequence number.
//!
//! The sequence numbers are stored in the chunks. To avoid reading all chunks, a gateway periodically summarizes them
//! into one key per producer. Loading the state reads those keys and the few chunks after the summary.

mod producer_summaries;

use std::collections::HashMap;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use sequor_client::{
    Compare, CompareOp, KeyRange, Op, RangeQuery,
    protocol::{KeyValue, OpResult, encoding::size_of},
};

use crate::{
    server::error_response::HttpError,
    streams::{
        StreamHandle, StreamStore,
        offset::StreamOffset,
        postcard_value,
        storage::{
            key_layout::StreamKeys,
            message_chunk::{Chunk, ChunkHeader, ProducerSeq, RequestSummary},
            metadata::mime_essence,
            producer_state::{DigestBlock, ProducerState, SequenceCheck},
        },
        stream_name::StreamName,
        write::{
            append::{AppendRequest, AppendResult, PendingAppend, StreamAppendAck},
            group_commit::StreamWrite,
        },
    },
};

/// Number of writes that bypass group commit after a conflict with another gateway.
const WRITES_AFTER_CONFLICT: u32 = 64;
/// Maximum number of concurrent key reads.
const CONCURRENT_READS_MAX: usize = 64;

/// Identifies a block of digests: the producer, the epoch and the block index.
type BlockId = (String, u64, u64);

/// The cached state from which a gateway plans and deduplicates appends to one stream.
#[derive(Clone, Debug)]
pub(crate) struct WriterState {
    pub(crate) stream: StreamHandle,
    end_position: u64,
    /// `Some` if the stream is closed. The inner value identifies the closing request, if it had a producer.
    closed: Option<Option<ProducerSeq>>,
    /// The highest `Stream-Seq`.
    stream_seq: Option<String>,
    /// The position up to which the producers' state keys are current.
    summarized_until: u64,
    /// Number of chunks written since the last summary of the producer states, and their size in bytes.
    chunks_since_summary: (usize, usize),
    /// The state of each producer that was looked up, or `None` if it has not written anything.
    producers: HashMap<String, Option<ProducerState>>,
    /// The producers whose state keys are out of date.
    dirty_producers: HashMap<String, ProducerChange>,
    /// Full digest blocks that are not stored in a key yet.
    unwritten_digest_blocks: HashMap<BlockId, DigestBlock>,
    /// Number of further writes that bypass group commit, because another gateway also writes to this stream.
    solo_writes_left: u32,
}

/// A change to a producer's state that has not been written to its state key yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ProducerChange {
    /// The producer has a new epoch, so the digest blocks of older epochs can be deleted.
    has_new_epoch: bool,
}

/// The planned write and results for a batch of requests, valid unless another gateway has written meanwhile.
#[derive(Debug, Default)]
pub(crate) struct AppendPlan {
    requests: Vec<RequestSummary>,
    data: Vec<Bytes>,
    end_position: u64,
    closed: Option<Option<ProducerSeq>>,
    stream_seq: Option<String>,
    /// The epoch and last sequence number of each producer in this plan.
    producer_sequences: HashMap<String, (u64, u64)>,
    results: Vec<AppendResult>,
    /// Compares that check the permissions of the principals that share this write. Empty for a single principal, whose
    /// own client does the write.
    permissions: Vec<Compare>,
}

impl AppendPlan {
    /// Adds a request to the plan. Returns the acknowledgement to send if the plan is committed.
    fn add(&mut self, append: &AppendRequest, generation: u64) -> StreamAppendAck {
        let sequenced = append.producer_seq.as_ref();
        self.end_position += append.count;
        self.requests.push(RequestSummary {
            count: append.count,
            bytes: u32::try_from(append.data.len()).expect("a body is bounded"),
            sequenced: sequenced.cloned(),
        });
        if !append.data.is_empty() {
            self.data.push(append.data.clone());
        }
        self.stream_seq = append.seq.clone().or(self.stream_seq.take());
        if append.closes {
            self.closed = Some(sequenced.cloned());
        }
        if let Some(entry) = sequenced {
            self.producer_sequences.insert(entry.producer.clone(), (entry.epoch, entry.sequence));
        }
        let producer = sequenced.map(|entry| (entry.epoch, entry.sequence));
        let next = StreamOffset { position: self.end_position, generation };
        StreamAppendAck { next_offset: next, is_closed: append.closes, is_duplicate: false, producer }
    }
}

/// The outcome of an attempt to write a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamWriteOutcome {
    Committed,
    /// Another gateway wrote first. The cached state now includes its writes.
    Conflict,
    /// The stream was deleted, or has expired.
    Gone,
    /// The ACL of one of the principals that share the write has changed.
    AclChanged,
}

impl WriterState {
    /// Loads the state of a stream from the cluster.
    ///
    /// # Errors
    /// 404 or 410 if the stream does not exist or was deleted, and 503 if the cluster does not respond.
    pub(crate) async fn load(streams: &StreamStore, name: &StreamName) -> Result<Self, HttpError> {
        let stream = streams.find(name).await?;
        let (mut end, mut summarized_until) =
            (stream.metadata.start_position(), stream.metadata.start_position());
        let last = RangeQuery::new(stream.keys.data()).descending().limit(1);
        let last = streams.kv().range(last).await.map_err(HttpError::from_read_error)?.page.items.pop();
        if let Some(last) = last.filter(|last| stream.keys.parse_data_key(&last.key).is_some()) {
            summarized_until = stream.chunk(&last)?.header.summarized_until;
            end = summarized_until;
        }
        let mut loaded = Self {
            stream,
            end_position: end,
            closed: None,
            stream_seq: None,
            summarized_until,
            chunks_since_summary: (0, 0),
            producers: HashMap::new(),
            dirty_producers: HashMap::new(),
            unwritten_digest_blocks: HashMap::new(),
            solo_writes_left: 0,
        };
        let items = loaded.read_new_chunks(streams).await?;
        loaded.replay(streams, &items).await?;
        Ok(loaded)
    }

    /// Applies chunks that other gateways have written.
    async fn replay(&mut self, streams: &StreamStore, items: &[KeyValue]) -> Result<(), HttpError> {
        let chunks = items.iter().map(|item| self.stream.chunk(item)).collect::<Result<Vec<_>, _>>()?;
        let sequenced = |chunk: &Chunk| {
            chunk.header.requests.iter().filter_map(|entry| entry.sequenced.clone()).collect()
        };
        let sent: Vec<Vec<ProducerSeq>> = chunks.iter().map(sequenced).collect();
        self.load_producers(streams, sent.iter().flatten().map(|entry| &*entry.producer)).await?;
        for (item, (chunk, sent)) in items.iter().zip(chunks.into_iter().zip(sent)) {
            let Some((end, closes)) = self.stream.keys.parse_data_key(&item.key) else { continue };
            for entry in &sent {
                self.record_sequence(entry);
            }
            if closes {
                self.closed = Some(sent.into_iter().next());
            }
            self.end_position = end;
            self.stream_seq = chunk.header.seq;
            self.summarized_until = self.summarized_until.max(chunk.header.summarized_until);
            self.chunks_since_summary = (
                self.chunks_since_summary.0 + 1,
                self.chunks_since_summary.1 + item.value.as_ref().map_or(0, Bytes::len),
            );
        }
        Ok(())
    }

    /// Updates a producer's state with a stored request, unless the state already includes it.
    fn record_sequence(&mut self, ProducerSeq { producer, epoch, sequence: number, digest }: &ProducerSeq) {
        let state = self.producers.entry(producer.clone()).or_default();
        if state.as_ref().is_some_and(|state| (state.epoch, state.last) >= (*epoch, *number)) {
            return;
        }
        let has_new_epoch = state.as_ref().is_some_and(|state| state.epoch < *epoch);
        if let Some((block, digests)) = ProducerState::advance(state, *epoch, *number, *digest) {
            self.unwritten_digest_blocks.insert((producer.clone(), *epoch, block), digests);
        }
        self.dirty_producers.entry(producer.clone()).or_default().has_new_epoch |= has_new_epoch;
    }

    /// Loads the states of the producers of these requests.
    ///
    /// # Errors
    /// Fails if the cluster does not respond.
    pub(crate) async fn read_producers(
        &mut self,
        streams: &StreamStore,
        pending: &[PendingAppend],
    ) -> Result<(), HttpError> {
        let producers =
            pending.iter().filter_map(|entry| Some(&*entry.append.producer_seq.as_ref()?.producer));
        self.load_producers(streams, producers).await
    }

    async fn load_producers(
        &mut self,
        streams: &StreamStore,
        producers: impl Iterator<Item = &str>,
    ) -> Result<(), HttpError> {
        let mut unknown: Vec<&str> = producers.filter(|entry| !self.producers.contains_key(*entry)).collect();
        unknown.sort_unstable();
        unknown.dedup();
        if unknown.is_empty() {
            return Ok(());
        }
        let read_one =
            |entry: &str| read_producer(streams.clone(), self.stream.keys.clone(), entry.to_owned());
        let reads: Vec<_> = unknown.into_iter().map(read_one).collect();
        let read: Vec<_> = stream::iter(reads).buffer_unordered(CONCURRENT_READS_MAX).try_collect().await?;
        self.producers.extend(read);
        Ok(())
    }

    /// Evaluates a batch of requests, and plans the write for them.
    ///
    /// # Errors
    /// Fails if the cluster does not respond.
    pub(crate) async fn plan(
        &self,
        streams: &StreamStore,
        permissions: &[Compare],
        pending: &[PendingAppend],
    ) -> Result<AppendPlan, HttpError> {
        let mut plan = AppendPlan {
            end_position: self.end_position,
            closed: self.closed.clone(),
            stream_seq: self.stream_seq.clone(),
            permissions: permissions.to_vec(),
            ..AppendPlan::default()
        };
        // The requests are concurrent, so any order is valid. Sorting by sequence number avoids false gaps from
        // requests that overtook each other.
        let mut order: Vec<usize> = (0..pending.len()).collect();
        order.sort_by_key(|at| {
            let append = &pending[*at].append;
            let number = append.producer_seq.as_ref().map(|entry| (entry.epoch, entry.sequence));
            (append.closes && number.is_none(), number)
        });
        let mut results: Vec<Option<AppendResult>> = vec![None; pending.len()];
        for at in order {
            results[at] = Some(self.evaluate(streams, &mut plan, &pending[at].append).await?);
        }
        plan.results =
            results.into_iter().map(|result| result.expect("every request was evaluated")).collect();
        Ok(plan)
    }

    async fn evaluate(
        &self,
        streams: &StreamStore,
        plan: &mut AppendPlan,
        append: &AppendRequest,
    ) -> Result<AppendResult, HttpError> {
        let sequenced = append.producer_seq.as_ref();
        let state = sequenced.and_then(|entry| self.producers.get(&entry.producer)?.as_ref());
        let planned = sequenced.and_then(|entry| plan.producer_sequences.get(&entry.producer).copied());
        let newest = planned.or(state.map(|state| (state.epoch, state.last)));
        let check = match sequenced {
            None => SequenceCheck::Next,
            Some(entry) => match ProducerState::check_order(newest, entry.epoch, entry.sequence) {
                Some(check) => check,
                None => self.check_duplicate(streams, plan, state, entry).await?,
            },
        };
        let generation = self.stream.metadata.line;
        let next = StreamOffset { position: plan.end_position, generation };
        let is_closed = plan.closed.is_some();
        let duplicate =
            Ok(StreamAppendAck { next_offset: next, is_closed, is_duplicate: true, producer: newest });
        // A retried close may carry a different last message. The first close wins.
        let closer = plan.closed.iter().flatten().next();
        let has_closed = append.closes
            && sequenced.zip(closer).is_some_and(|(entry, closer)| entry.has_same_sequence(closer));
        if check == SequenceCheck::Duplicate || has_closed {
            return Ok(duplicate);
        }
        let epoch = newest.map_or(0, |(epoch, _)| epoch);
        if check == SequenceCheck::StaleEpoch {
            let text =
                format!("this Producer-Id is fenced by epoch {epoch}: another program is writing with it");
            return Ok(Err(HttpError::new(403, text).with_header("producer-epoch", epoch)));
        }
        if is_closed {
            if append.closes && append.data.is_empty() && sequenced.is_none() {
                return Ok(duplicate);
            }
            let rejection = HttpError::conflict("this stream is closed");
            return Ok(Err(sequenced
                .map_or(rejection.clone(), |entry| {
                    with_sequence_headers(rejection, entry.sequence, entry.sequence)
                })
                .with_header("stream-closed", true)
                .with_header("stream-next-offset", next)));
        }
        let rejection =
            self.check_conflicts(append, plan).or_else(|| sequence_error(check, sequenced?.sequence, epoch));
        Ok(rejection.map_or_else(|| Ok(plan.add(append, generation)), Err))
    }

    /// Returns a rejection if the request's content type or `Stream-Seq` conflicts with the stream.
    fn check_conflicts(&self, append: &AppendRequest, plan: &AppendPlan) -> Option<HttpError> {
        let wanted = &self.stream.metadata.content_type;
        if let Some(content_type) = append.content_type.as_ref().filter(|_| !append.data.is_empty())
            && mime_essence(content_type) != mime_essence(wanted)
        {
            return Some(HttpError::conflict(format!("this stream is {wanted}, and not {content_type}")));
        }
        match (&append.seq, &plan.stream_seq) {
            (Some(seq), Some(last)) if seq <= last => Some(HttpError::conflict(format!(
                "Stream-Seq {seq} is not greater than the stream's last value {last}; the values are compared as text"
            ))),
            _ => None,
        }
    }

    /// Compares a request's digest with that of the earlier request with the same sequence number.
    async fn check_duplicate(
        &self,
        streams: &StreamStore,
        plan: &AppendPlan,
        state: Option<&ProducerState>,
        entry: &ProducerSeq,
    ) -> Result<SequenceCheck, HttpError> {
        let ProducerSeq { producer, epoch, sequence: number, digest } = entry;
        let is_same = |other: &&ProducerSeq| entry.has_same_sequence(other);
        if let Some(first) = plan.requests.iter().filter_map(|entry| entry.sequenced.as_ref()).find(is_same) {
            return Ok(if first.digest == *digest {
                SequenceCheck::Duplicate
            } else {
                SequenceCheck::Reused
            });
        }
        let block = match ProducerState::check(state, *epoch, *number, *digest) {
            SequenceCheck::InOlderBlock { block } => block,
            check => return Ok(check),
        };
        if let Some(digests) = self.unwritten_digest_blocks.get(&(producer.clone(), *epoch, block)) {
            return Ok(ProducerState::compare_digest(digests, *number, *digest));
        }
        let key = self.stream.keys.digest_block(producer, *epoch, block);
        let digests = streams.kv().get(key).await.map_err(HttpError::from_read_error)?;
        let digests: DigestBlock = digests.map(|item| postcard_value(&item)).transpose()?.unwrap_or_default();
        Ok(ProducerState::compare_digest(&digests, *number, *digest))
    }

    /// Writes the plan, unless another gateway has written in the meantime.
    ///
    /// # Errors
    /// Fails if the write was rejected, or if its outcome is unknown.
    pub(crate) async fn write(
        &mut self,
        streams: &StreamStore,
        plan: &mut AppendPlan,
    ) -> Result<StreamWriteOutcome, HttpError> {
        match self.try_to_write(streams, plan).await {
            // A shared write runs under the gateway's identity, so it is the gateway that lacks the permission. Return
            // the error, so that each principal retries separately.
            Err(rejection) if !plan.permissions.is_empty() && rejection.is_permission_denied() => {
                Err(rejection)
            }
            // Duplicates of earlier writes must still succeed, even if the new writes are rejected.
            Err(rejection) if rejection.status() < 500 && plan.results.len() > plan.requests.len() => {
                self.reject_new_writes(plan, &rejection);
                self.try_to_write(streams, plan).await
            }
            written => written,
        }
    }

    /// Rejects all new writes of a plan, and keeps the results of its duplicates.
    fn reject_new_writes(&self, plan: &mut AppendPlan, rejection: &HttpError) {
        for result in &mut plan.results {
            match result {
                Ok(appended) if appended.is_duplicate => {
                    appended.next_offset.position = appended.next_offset.position.min(self.end_position);
                }
                Ok(_) => *result = Err(rejection.clone()),
                Err(_) => {}
            }
        }
        plan.requests.clear();
        plan.data.clear();
        (plan.end_position, plan.closed, plan.stream_seq) =
            (self.end_position, self.closed.clone(), self.stream_seq.clone());
    }

    async fn try_to_write(
        &mut self,
        streams: &StreamStore,
        plan: &mut AppendPlan,
    ) -> Result<StreamWriteOutcome, HttpError> {
        if plan.requests.is_empty() && plan.permissions.is_empty() {
            // The plan has only duplicates and rejections, but they may be based on stale state.
            return self.revalidate(streams).await;
        }
        let tag = rand::random();
        let parts = match &plan.data[..] {
            // A large request is always alone in its batch.
            [data] => streams.put_parts(&self.stream.keys, tag, data, true).await?,
            _ => 0,
        };
        let write = self.build_write(plan, tag, parts);
        if self.solo_writes_left == 0 && streams.shared.group_committer.write(write.clone()).await? {
            return Ok(StreamWriteOutcome::Committed);
        }
        self.solo_writes_left = self.solo_writes_left.saturating_sub(1);
        let transaction = write.into_transaction().otherwise(Op::get(RangeQuery::new(self.keys_after_end())));
        let done = streams.transact(transaction).await?;
        match done.failed_compare.map(|unmet| unmet.compare as usize) {
            None => return Ok(StreamWriteOutcome::Committed),
            Some(0) => return Ok(StreamWriteOutcome::Gone),
            Some(unmet) if unmet >= self.unchanged_compares().len() => {
                return Ok(StreamWriteOutcome::AclChanged);
            }
            Some(_) => {}
        }
        let new = match done.results.into_iter().next() {
            Some(OpResult::Get(new)) if new.rest.is_none() => new.items,
            _ => self.read_new_chunks(streams).await?,
        };
        // If the transaction was retried, the new chunk may be the one that this gateway wrote.
        let first = new.first().map(|item| self.stream.chunk(item)).transpose()?;
        if first.is_some_and(|first| first.header.tag == tag) {
            return Ok(StreamWriteOutcome::Committed);
        }
        self.solo_writes_left = WRITES_AFTER_CONFLICT;
        self.replay(streams, &new).await.map(|()| StreamWriteOutcome::Conflict)
    }

    /// Checks that the cached state is still current, without writing.
    async fn revalidate(&mut self, streams: &StreamStore) -> Result<StreamWriteOutcome, HttpError> {
        let (alive, new) =
            tokio::join!(streams.kv().get(self.stream.keys.liveness_key()), self.read_new_chunks(streams));
        let new = new?;
        match alive.map_err(HttpError::from_read_error)? {
            None => Ok(StreamWriteOutcome::Gone),
            Some(_) if new.is_empty() => Ok(StreamWriteOutcome::Committed),
            Some(_) => self.replay(streams, &new).await.map(|()| StreamWriteOutcome::Conflict),
        }
    }

    /// Reads the chunks that other gateways have written since the cached end.
    async fn read_new_chunks(&self, streams: &StreamStore) -> Result<Vec<KeyValue>, HttpError> {
        streams.range_all(self.keys_after_end()).await
    }

    /// Returns the key range after the cached end, to which other gateways would write.
    fn keys_after_end(&self) -> KeyRange {
        let stream_keys = &self.stream.keys;
        if self.closed.is_some() {
            stream_keys.after_close_marker(self.end_position)
        } else {
            stream_keys.chunks_after(self.end_position)
        }
    }

    /// Returns the compares that check that the cached state is current.
    fn unchanged_compares(&self) -> Vec<Compare> {
        let alive = KeyRange::One(self.stream.keys.liveness_key());
        vec![
            Compare::Version(alive, CompareOp::Greater, 0),
            Compare::Version(self.keys_after_end(), CompareOp::Equal, 0),
        ]
    }

    fn build_write(&self, plan: &AppendPlan, tag: u64, parts: u32) -> StreamWrite {
        let stream_keys = &self.stream.keys;
        let header = |first, requests, parts| ChunkHeader {
            first,
            summarized_until: self.summarized_until,
            seq: plan.stream_seq.clone(),
            tag,
            parts,
            requests,
        };
        let mut then = Vec::new();
        let mut bytes = 0;
        if !plan.data.is_empty() {
            let requests = plan.requests.iter().filter(|entry| entry.count > 0).cloned().collect();
            let data = plan.data.iter().filter(|_| parts == 0).map(|data| &data[..]);
            let data: Vec<&[u8]> = data.collect();
            let chunk =
                header(self.end_position, requests, parts).encode(&data, self.stream.metadata.is_json());
            bytes += chunk.len();
            then.push(Op::put(stream_keys.chunk(plan.end_position), chunk));
        }
        if let Some(closer) = plan.closed.as_ref().filter(|_| !plan.requests.is_empty()) {
            let requests = vec![RequestSummary { count: 0, bytes: 0, sequenced: closer.clone() }];
            let closing = header(plan.end_position, requests, 0).encode(&[], false);
            bytes += closing.len();
            then.push(Op::put(stream_keys.close_marker(plan.end_position), closing));
        }
        // Estimate the size: the key appears up to five times in the compares and ops.
        bytes += 5 * stream_keys.liveness_key().len();
        bytes += plan.permissions.iter().map(size_of).sum::<usize>();
        let when = self.unchanged_compares().into_iter().chain(plan.permissions.iter().cloned()).collect();
        StreamWrite { compares: when, ops: then, bytes }
    }

    /// Applies a committed plan to the cached state, and returns the results of its requests.
    pub(crate) fn apply(&mut self, plan: AppendPlan) -> Vec<AppendResult> {
        if !plan.requests.is_empty() {
            let bytes = plan.data.iter().map(Bytes::len).sum::<usize>() + plan.requests.len() * 64;
            self.chunks_since_summary =
                (self.chunks_since_summary.0 + 1, self.chunks_since_summary.1 + bytes);
        }
        for entry in plan.requests.iter().filter_map(|entry| entry.sequenced.as_ref()) {
            self.record_sequence(entry);
        }
        (self.end_position, self.closed, self.stream_seq) = (plan.end_position, plan.closed, plan.stream_seq);
        plan.results
    }
}

async fn read_producer(
    streams: StreamStore,
    stream_keys: StreamKeys,
    producer: String,
) -> Result<(String, Option<ProducerState>), HttpError> {
    let state =
        streams.kv().get(stream_keys.producer(&producer)).await.map_err(HttpError::from_read_error)?;
    Ok((producer, state.map(|item| postcard_value(&item)).transpose()?))
}

/// Returns the rejection for a request whose sequence number is not the next one. `epoch` is the producer's newest
/// epoch.
pub(crate) fn sequence_error(check: SequenceCheck, number: u64, epoch: u64) -> Option<HttpError> {
    match check {
        SequenceCheck::Reused => {
            let text = format!(
                "Producer-Seq {number} of this epoch was already used for a different message. If this is a retry \
                 of the same work, it is already stored: do nothing. A restarted program with new work, or a \
                 second program, must use the next Producer-Epoch"
            );
            Some(HttpError::new(403, text).with_header("producer-epoch", epoch))
        }
        SequenceCheck::NonZeroStart => {
            Some(HttpError::malformed("a new Producer-Epoch must start with Producer-Seq 0"))
        }
        SequenceCheck::Gap { expected } => {
            let text = format!("Producer-Seq {expected} is missing before {number}");
            Some(with_sequence_headers(HttpError::conflict(text), expected, number))
        }
        _ => None,
    }
}

/// Adds the headers that show a client that its sequence number was not accepted.
pub(crate) fn with_sequence_headers(rejection: HttpError, expected: u64, received: u64) -> HttpError {
    rejection.with_header("producer-expected-seq", expected).with_header("producer-received-seq", received)
}
