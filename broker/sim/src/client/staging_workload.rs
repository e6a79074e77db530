//! The staged transactions of a simulated client. It has one at a time, which it commits, aborts or abandons.
//!
//! The client writes with a named producer and a session of their own. One of them owns a transaction, as in the
//! libraries. Or a key owns it, as in the Kafka gateway: then both stage batches, and another client may take over the
//! key. Like some Kafka clients, the workload continues and commits after the brokers have failed its transaction.
//!
//! Each step waits for the outcomes of the previous one. `checks/staging_model.rs` checks the commits.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use sequor_broker::core::time::MonotonicTime;
use sequor_client::core::{
    BatchOutcome, ClientCoreEvent, LocalProducerId, MonotonicInstant, NotAppliedError, ProducerOptions,
    Transaction,
};
use sequor_protocol::{
    Compare, CompareOp, CompressionCodec, Epoch, GroupLag, KeyRange, Op, ProducerId, Rejection,
    ResolveRequest, Revision, Sequence, StageTarget, StagedAction, TransactionOwner, batch::BatchBuilder,
};

use super::{
    NEVER, SHORT_TIMEOUT_US, SimClient, TIMEOUT_US, TTL_US,
    history_recorder::{HistoryRecorder, offset_ranges},
    record_content,
    topic_workload::TOPICS,
};
use crate::{
    checks::{
        invariants::{InvariantViolation, violation_error},
        staging_model::WriteId,
    },
    consistency_check::{HistoryEvent, RecordDigest, anonymous_producer_name},
    random::{chance_per_mille, pick, random_in_range},
};

/// The indexes of the two producers in [`StagingWorkload::writers`].
const NAMED: usize = 0;
const SESSION: usize = 1;
/// The number of steps in which a transaction stages batches is one of these.
const STEP_COUNTS: [u64; 6] = [1, 1, 2, 3, 5, 14];
const BATCHES_PER_STEP: (u64, u64) = (1, 4);
const BATCH_RECORDS: (u64, u64) = (1, 16);
/// Number of consecutive sequence numbers that have the same topic.
const TOPIC_RUN_RECORDS: u64 = 24;
/// The timeout of a transaction is one of these, in milliseconds.
const TIMEOUTS_MS: [u64; 5] = [100, 1_000, 8_000, 3_600_000, 3_600_000];
/// Number of keys that own transactions.
const OWNER_KEYS: u64 = 2;
/// Share of the pauses, per mille, that are long enough for a relocation of the open transaction.
const LONG_PAUSES_PER_MILLE: u64 = 15;
const LONG_PAUSE_US: (u64, u64) = (500_000, 4_000_000);

/// The state of a client's staged transactions.
#[derive(Debug, Default)]
pub(super) struct StagingWorkload {
    /// The longest usual pause between two steps in microseconds, or `None` if the client stages nothing.
    pub(super) pause_us_max: Option<u64>,
    /// The consumer groups, as the client has last listed them.
    pub(super) listed_groups: Vec<GroupLag>,
    pub(super) next_admin_request_at: MonotonicTime,
    next_step_at: MonotonicTime,
    writers: [Option<Writer>; 2],
    is_opening: bool,
    /// All producers of the workload, including the closed ones.
    handles: BTreeSet<LocalProducerId>,
    transaction: Option<ClientTransaction>,
    in_flight: BTreeMap<Sequence, InFlightWrite>,
}

#[derive(Clone, Debug)]
struct Writer {
    handle: LocalProducerId,
    name: String,
    id: ProducerId,
    epoch: Epoch,
    next: Sequence,
}

#[derive(Debug)]
struct ClientTransaction {
    /// The writer that ends the transaction. It is the owner, unless `key` is set.
    writer: usize,
    /// The key that owns the transaction, and the revision at which this client has written it.
    key: Option<(Bytes, Revision)>,
    timeout_ms: u64,
    remaining_steps: u64,
    /// The batches in the order of their future offsets.
    batches: Vec<SentBatch>,
    /// Whether the brokers may lack a batch without knowing it.
    must_abort: bool,
}

#[derive(Clone, Copy, Debug)]
struct SentBatch {
    attempt_id: u64,
    id: WriteId,
    topic: Option<&'static str>,
    record_count: u32,
}

#[derive(Debug)]
enum InFlightWrite {
    /// Writes this key, and aborts its transaction.
    TakeKey(Bytes),
    Stage,
    /// An append outside the transaction.
    Append(SentBatch),
    Commit(Vec<SentBatch>),
    Abort,
}

impl StagingWorkload {
    pub(super) fn new(pause_us_max: Option<u64>) -> Self {
        Self { pause_us_max, ..Self::default() }
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.is_opening && self.in_flight.is_empty()
    }

    /// Returns the name of the named producer, if it is open.
    pub(super) fn producer_name(&self) -> Option<&String> {
        self.writers[NAMED].as_ref().map(|writer| &writer.name)
    }

    /// Returns a request for the outcome of the named producer's last sequence number, if it has used one.
    pub(super) fn resolve_request(&self, abort: bool) -> Option<ResolveRequest> {
        let Writer { id, epoch, next, .. } = *self.writers[NAMED].as_ref()?;
        Some(ResolveRequest { producer: id, epoch, sequence: Sequence(next.0.checked_sub(1)?), abort })
    }
}

impl ClientTransaction {
    fn next_target(&self) -> StageTarget {
        let timeout_ms = self.timeout_ms;
        match self.key.clone() {
            Some((key, modified)) => StageTarget::Key { key, modified, timeout_ms },
            None if self.batches.is_empty() => StageTarget::Begin { timeout_ms },
            None => StageTarget::Continue,
        }
    }

    /// Adds a batch after the others of its producer and topic.
    fn add(&mut self, batch: SentBatch) {
        let previous = self.batches.iter().rposition(|it| (it.id.0, it.topic) == (batch.id.0, batch.topic));
        self.batches.insert(previous.map_or(self.batches.len(), |at| at + 1), batch);
    }

    /// Returns the request for an action. It has no effect if another client has taken the key.
    fn request(&self, producer: ProducerId, action: StagedAction) -> Transaction {
        let request = Transaction::new().then(Op::Staged(self.next_target().owner(producer), action));
        match self.key.clone() {
            Some((key, modified)) => {
                request.when(Compare::Modified(KeyRange::One(key), CompareOp::Equal, modified))
            }
            None => request,
        }
    }
}

impl SimClient {
    /// Makes the client stage transactions, with usual pauses of up to this many microseconds between their steps.
    pub(crate) fn enable_staging(&mut self, pause_us_max: u64) {
        self.staging = StagingWorkload::new(Some(pause_us_max));
    }

    /// Takes the next step if it is due. Returns the time of the following one.
    pub(super) fn run_staging_workload(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<MonotonicTime, InvariantViolation> {
        let Some(pause_us_max) = self.staging.pause_us_max.filter(|_| !self.has_fault_phase_ended) else {
            return Ok(NEVER);
        };

        if self.staging.is_idle() && self.staging.next_step_at <= now {
            let is_long = chance_per_mille(&mut self.random, LONG_PAUSES_PER_MILLE);
            let pause_us = if is_long { LONG_PAUSE_US } else { (0, pause_us_max) };
            self.staging.next_step_at = now + random_in_range(&mut self.random, pause_us);
            match (self.staging.writers.iter().position(Option::is_none), &self.staging.transaction) {
                (Some(closed), _) => self.open_staging_writer(now, closed),
                (None, None) => self.begin_transaction(now),
                (None, Some(open)) if open.remaining_steps > 0 && !open.must_abort => {
                    self.stage_batches(now, recorder)?;
                }
                (None, Some(_)) => self.end_transaction(now, recorder)?,
            }
        }
        let next_step_at = if self.staging.is_idle() { self.staging.next_step_at } else { NEVER };
        Ok(next_step_at.min(self.run_staging_admin(now, pause_us_max)))
    }

    fn staging_deadline(&mut self, now: MonotonicTime) -> MonotonicInstant {
        self.random_deadline(now, if self.has_short_timeout { SHORT_TIMEOUT_US } else { TIMEOUT_US })
    }

    fn open_staging_writer(&mut self, now: MonotonicTime, writer: usize) {
        let deadline = self.random_deadline(now, TIMEOUT_US);
        let now = self.local_time(now);
        let options = ProducerOptions::default();
        self.staging.is_opening = true;
        self.staging.handles.insert(if writer == NAMED {
            self.core.open_producer(now, &format!("staging-{}", self.reader_id >> 32), options, deadline)
        } else {
            self.core.open_anonymous_producer(now, Duration::from_micros(TTL_US.1), options, deadline)
        });
    }

    /// Closes a producer. The transaction continues with its successor, so the brokers have to reject the commit.
    fn close_staging_writer(&mut self, writer: usize) {
        if let Some(closed) = self.staging.writers[writer].take() {
            self.core.close_producer(closed.handle);
        }
    }

    fn begin_transaction(&mut self, now: MonotonicTime) {
        let writer = *pick(&mut self.random, &[NAMED, SESSION]);
        let timeout_ms = *pick(&mut self.random, &TIMEOUTS_MS);
        let remaining_steps = *pick(&mut self.random, &STEP_COUNTS);
        self.staging.transaction = Some(ClientTransaction {
            writer,
            key: None,
            timeout_ms,
            remaining_steps,
            batches: Vec::new(),
            must_abort: false,
        });

        if chance_per_mille(&mut self.random, 500) {
            let is_foreign = chance_per_mille(&mut self.random, 200);
            let key = Bytes::from(format!(
                "owner/{}",
                ((self.reader_id >> 32) + u64::from(is_foreign)) % OWNER_KEYS
            ));
            let abort = Op::Staged(TransactionOwner::Key(key.clone()), StagedAction::Abort);
            let request = Transaction::new().then(Op::put(key.clone(), "")).then(abort);
            self.send_staging_txn(now, writer, request, InFlightWrite::TakeKey(key));
        }
    }

    /// Sends a few batches of one producer. Some of them are plain appends.
    fn stage_batches(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        let Some(mut transaction) = self.staging.transaction.take() else { return Ok(()) };
        transaction.remaining_steps -= 1;
        let has_key = transaction.key.is_some();
        let writer = if has_key { *pick(&mut self.random, &[NAMED, SESSION]) } else { transaction.writer };
        if chance_per_mille(&mut self.random, 60) {
            self.close_staging_writer(writer);
        }

        if let Some(Writer { id, .. }) = self.staging.writers[writer]
            && has_key
            && chance_per_mille(&mut self.random, 200)
        {
            let open = transaction.request(id, StagedAction::Open { timeout_ms: transaction.timeout_ms });
            self.send_staging_txn(now, writer, open, InFlightWrite::Stage);
        }

        for _ in 0..random_in_range(&mut self.random, BATCHES_PER_STEP) {
            let is_staged = chance_per_mille(&mut self.random, 900);
            let target = is_staged.then(|| transaction.next_target());
            let Some(batch) = self.send_staging_batch(now, writer, target, recorder)? else { break };
            if is_staged {
                transaction.add(batch);
            }
            let write = if is_staged { InFlightWrite::Stage } else { InFlightWrite::Append(batch) };
            self.staging.in_flight.insert(batch.id.1, write);
        }
        self.staging.transaction = Some(transaction);
        Ok(())
    }

    /// Stages a batch, or appends it if it has no target. Returns `None` if the producer cannot write any more.
    fn send_staging_batch(
        &mut self,
        now: MonotonicTime,
        writer: usize,
        target: Option<StageTarget>,
        recorder: &mut HistoryRecorder,
    ) -> Result<Option<SentBatch>, InvariantViolation> {
        let deadline = self.staging_deadline(now);
        let now = self.local_time(now);
        let Some(Writer { handle, name, id, epoch, next }) = &mut self.staging.writers[writer] else {
            return Ok(None);
        };
        let first = *next;
        let topic = topic_at(*id, first);
        let is_compressed = chance_per_mille(&mut self.random, 200);
        let mut builder = BatchBuilder::new().with_codec(if is_compressed {
            CompressionCodec::Lz4
        } else {
            CompressionCodec::None
        });
        let mut digest = RecordDigest::default();
        let sequences = (0..random_in_range(&mut self.random, BATCH_RECORDS)).map(|at| first.plus(at));
        for sequence in sequences.take_while(|sequence| topic_at(*id, *sequence) == topic) {
            let mut record = record_content::record(name, sequence);
            record.topic = topic.map(Into::into);
            builder.push(&record).expect("a few small records fit a batch");
            digest = digest + record_content::digest(name, sequence, &record);
        }

        let count = builder.record_count() as u32;
        let sent = match target {
            Some(target) => self.core.stage(now, *handle, builder, target, deadline),
            None => self.core.append(now, *handle, builder, deadline),
        };
        if sent.is_err() {
            self.close_staging_writer(writer);
            return Ok(None);
        }

        *next = first.plus(count.into());
        let attempt_id = recorder.next_id();
        let producer = name.clone();
        recorder.record(&HistoryEvent::Invoked {
            id: attempt_id,
            producer,
            epoch: epoch.0,
            first: first.0,
            count,
            digest,
        })?;
        Ok(Some(SentBatch { attempt_id, id: (*id, first), topic, record_count: count }))
    }

    fn end_transaction(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        let Some(transaction) = self.staging.transaction.take() else { return Ok(()) };
        let writer = transaction.writer;
        let Some(Writer { id, epoch, next, .. }) = self.staging.writers[writer] else { return Ok(()) };
        if transaction.must_abort || transaction.batches.is_empty() || chance_per_mille(&mut self.random, 250)
        {
            let is_abandoned = chance_per_mille(&mut self.random, 500);
            if !is_abandoned {
                self.send_staging_txn(
                    now,
                    writer,
                    transaction.request(id, StagedAction::Abort),
                    InFlightWrite::Abort,
                );
            }
            return record_never_written(&transaction.batches, recorder);
        }

        let request = self.with_group_change(transaction.request(id, StagedAction::Commit), recorder);
        let batches = transaction.batches.iter().map(|batch| batch.id).collect();
        recorder.topic_checker.record_staged_commit((id, next), epoch, batches);
        self.send_staging_txn(now, writer, request, InFlightWrite::Commit(transaction.batches));
        Ok(())
    }

    fn send_staging_txn(
        &mut self,
        now: MonotonicTime,
        writer: usize,
        request: Transaction,
        write: InFlightWrite,
    ) {
        let deadline = self.staging_deadline(now);
        let now = self.local_time(now);
        let Some(Writer { handle, next, .. }) = &mut self.staging.writers[writer] else { return };
        match self.core.transact(now, *handle, request, deadline) {
            Ok(first) => {
                *next = first.plus(1);
                self.staging.in_flight.insert(first, write);
            }
            Err(_) => self.close_staging_writer(writer),
        }
    }

    /// Handles an event of the workload. Returns any other event to the caller.
    pub(super) fn handle_staging_event(
        &mut self,
        now: MonotonicTime,
        event: ClientCoreEvent,
        recorder: &mut HistoryRecorder,
    ) -> Result<Option<ClientCoreEvent>, InvariantViolation> {
        let staging = &mut self.staging;
        match event {
            ClientCoreEvent::Opened { producer, state } if staging.handles.contains(&producer) => {
                let (writer, name) = if state.name.is_empty() {
                    (SESSION, anonymous_producer_name(state.id))
                } else {
                    (NAMED, state.name)
                };
                staging.writers[writer] = Some(Writer {
                    handle: producer,
                    name,
                    id: state.id,
                    epoch: state.epoch,
                    next: state.next,
                });
                staging.is_opening = false;
            }
            ClientCoreEvent::OpenFailed { producer, .. } if staging.handles.contains(&producer) => {
                staging.is_opening = false;
            }
            ClientCoreEvent::WriteFinished { producer, first, outcome, .. }
                if staging.handles.contains(&producer) =>
            {
                let write = staging.in_flight.remove(&first).expect("the library splits no new batch");
                record_outcome(write, outcome, staging.transaction.as_mut(), recorder)?;
            }
            other => return Ok(self.handle_staging_admin_event(now, other)),
        }
        Ok(None)
    }
}

/// Returns the topic of a record. A later epoch may send the same sequence number again, with the same content.
fn topic_at(producer: ProducerId, sequence: Sequence) -> Option<&'static str> {
    let hash = crc32fast::hash(&((producer.0 << 32) + sequence.0 / TOPIC_RUN_RECORDS).to_le_bytes());
    TOPICS.get(hash as usize % (TOPICS.len() + 2)).map(|(name, _)| *name)
}

fn record_outcome(
    write: InFlightWrite,
    outcome: BatchOutcome,
    transaction: Option<&mut ClientTransaction>,
    recorder: &mut HistoryRecorder,
) -> Result<(), InvariantViolation> {
    match (write, outcome, transaction) {
        (InFlightWrite::TakeKey(key), BatchOutcome::TxnCommitted(done), Some(transaction)) => {
            transaction.key = Some((key, done.revision));
        }
        (
            InFlightWrite::Stage,
            BatchOutcome::Written(_)
            | BatchOutcome::TxnCommitted(_)
            | BatchOutcome::Failed(NotAppliedError::Rejected(Rejection::Transaction { .. })),
            _,
        ) => {}
        (InFlightWrite::Stage, _, Some(transaction)) => transaction.must_abort = true,
        (InFlightWrite::Append(batch), BatchOutcome::Written(written), _) => {
            let ranges = offset_ranges(batch.record_count, written.first, &written.rest);
            recorder.record(&HistoryEvent::Written {
                id: batch.attempt_id,
                ranges,
                duplicate: written.duplicate,
            })?;
        }
        (InFlightWrite::Append(batch), BatchOutcome::Failed(_), _) => {
            record_never_written(&[batch], recorder)?;
        }
        (InFlightWrite::Commit(batches), BatchOutcome::TxnCommitted(done), _)
            if done.failed_compare.is_none() =>
        {
            let mut offset = done.offset.unwrap_or(done.end);
            for batch in batches {
                let ranges = offset_ranges(batch.record_count, offset, &[]);
                recorder.record(&HistoryEvent::Written {
                    id: batch.attempt_id,
                    ranges,
                    duplicate: done.duplicate,
                })?;
                offset = offset.plus(batch.record_count.into());
            }
            if offset != done.end {
                return violation_error(format!(
                    "the records of a commit end at {offset}, but it got {done:?}"
                ));
            }
        }
        (InFlightWrite::Commit(batches), BatchOutcome::TxnCommitted(_) | BatchOutcome::Failed(_), _) => {
            record_never_written(&batches, recorder)?;
        }
        _ => {}
    }
    Ok(())
}

fn record_never_written(
    batches: &[SentBatch],
    recorder: &mut HistoryRecorder,
) -> Result<(), InvariantViolation> {
    let rejected = |id| HistoryEvent::Rejected { id, reason: "it was not committed".into() };
    batches.iter().try_for_each(|batch| recorder.record(&rejected(batch.attempt_id)))
}
