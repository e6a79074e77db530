//! The writer workload: a named producer that crashes, reopens under the same name, and continues.
//!
//! ```text
//!   connect ─► (abort a sequence number?) ─► open ─► many batches in flight ─► crash, failure, or end of run
//!      ▲                                                                         │
//!      └────────────── batches without an outcome are unknown ◄──────────────────┘
//! ```
//!
//! The writer uses the real client library with the default acks. A crash takes one of two forms: the producer stops at
//! once, leaving its in-flight batches without an outcome, or it keeps running next to its successor as a zombie that
//! does not know it has been fenced. The successor either continues at the sequence number that the brokers report, or
//! resends the records whose outcome is unknown, with different batch boundaries. Occasionally, an abort of sequence
//! numbers races with their append. Each sequence number has fixed content, so the checker knows the one correct record
//! for it.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_client::{
    AckFuture, AppendAck, AppendError, Client, Config, Producer,
    protocol::{Epoch, ProducerId, Rejection, Sequence, SequenceOutcome},
};
use sequor_sim::consistency_check::{HistoryEvent, OffsetRange};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{history::HistoryWriter, rate_limit::RateLimiter, record_generator};

/// Range of the delay before a producer is reopened, in milliseconds.
const REOPEN_MS: std::ops::Range<u64> = 1..200;
/// Range of a producer instance's lifetime until it crashes, in milliseconds.
const LIFETIME_MS: std::ops::Range<u64> = 1_000..20_000;
/// Ranges for a long, a short and a very short append timeout, in milliseconds. The very short timeout makes the writer
/// abort sequence numbers even without faults.
const TIMEOUT_MS: [std::ops::Range<u64>; 3] = [15_000..30_000, 200..2_000, 5..50];
/// Range of the delay before a zombie resumes, in milliseconds.
const ZOMBIE_PAUSE_MS: std::ops::Range<u64> = 0..1_500;
/// Number of batches that a zombie sends sequentially after it resumes. Each has `ZOMBIE_RECORDS` records.
const ZOMBIE_BATCHES: usize = 3;
const ZOMBIE_RECORDS: u32 = 3;
/// On average, one in this many batches is aborted just as it is sent.
const ABORT_ONE_IN: u32 = 400;

/// State that all clients of a run share.
#[derive(Debug)]
pub(super) struct WorkloadState {
    pub(super) recorder: HistoryWriter,
    pub(super) limiter: RateLimiter,
    /// A lower bound on the number of acknowledged records.
    pub(super) acked_records: AtomicU64,
    /// Number of simulated client crashes, including those that leave a zombie producer.
    pub(super) client_crash_count: AtomicU64,
}

/// The parameters of the writers.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriterConfig {
    /// Average number of records per batch.
    pub(super) mean_batch_records: u32,
    /// Maximum number of batches in flight.
    pub(super) in_flight_batches_max: usize,
    /// Whether clients crash.
    pub(super) simulates_crashes: bool,
}

/// The history ID and the sequence numbers of one batch.
#[derive(Clone, Copy, Debug)]
struct BatchRange {
    operation_id: u64,
    first_sequence: u64,
    record_count: u32,
}

/// The first batch with an unknown outcome since the producer was last opened.
#[derive(Clone, Copy, Debug, Default)]
struct FirstUnknownBatch(Option<BatchRange>);

impl FirstUnknownBatch {
    fn record(&mut self, range: BatchRange) {
        if self.0.is_none_or(|before| range.first_sequence < before.first_sequence) {
            self.0 = Some(range);
        }
    }
}

impl BatchRange {
    fn last_sequence(self) -> u64 {
        self.first_sequence + u64::from(self.record_count) - 1
    }
}

#[derive(Debug)]
struct InFlightBatch {
    range: BatchRange,
    acknowledgement: AckFuture,
}

/// The outcome of an append, classified by whether the writer can keep using its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BatchOutcome {
    Committed,
    /// The batch was not written, and the producer continues after it.
    Skipped,
    /// The producer is unusable. The batch was not written, or its outcome is unknown.
    ProducerFailed,
}

/// A client that appends under one producer name through crashes and faults, and records each call in the history.
#[derive(Debug)]
pub(super) struct AppendClient {
    producer_name: String,
    rng: ChaCha8Rng,
    config: Config,
    writer_config: WriterConfig,
    workload: Arc<WorkloadState>,
    first_unknown_batch: FirstUnknownBatch,
    zombie_producers: JoinSet<Result<(), CliError>>,
}

/// One instance of a writer's producer. It lasts until the producer is reopened.
struct ProducerInstance {
    client: Client,
    producer: Producer,
    /// The next sequence number to send.
    next_sequence: u64,
    /// The next sequence number that the brokers reported when the producer was opened.
    next_sequence_at_open: u64,
    in_flight: VecDeque<InFlightBatch>,
    crash_at: Instant,
}

/// Why a producer instance ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProducerEndReason {
    /// The producer is unusable.
    Broken,
    /// The producer's random lifetime has expired, so the writer simulates a crash.
    Crash,
    /// The run has ended.
    Stopped,
}

impl AppendClient {
    pub(super) fn new(
        number: u64,
        seed: u64,
        config: Config,
        load: WriterConfig,
        workload: Arc<WorkloadState>,
    ) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(number);
        let producer_name = format!("writer-{number}");
        let zombie_producers = JoinSet::new();
        Self {
            producer_name,
            rng,
            config,
            writer_config: load,
            workload,
            first_unknown_batch: FirstUnknownBatch::default(),
            zombie_producers,
        }
    }

    /// Writes until the rate limiter is stopped, and then waits for every outcome.
    ///
    /// # Errors
    /// Fails if the client library or a broker violates a guarantee.
    pub(super) async fn run(mut self) -> Result<(), CliError> {
        while !self.workload.limiter.is_stopped() {
            if let Some(mut instance) = self.open_producer().await {
                let end = self.write_batches(&mut instance).await?;
                self.end_producer_instance(instance, end).await?;
            }
            let pause = self.rng.random_range(REOPEN_MS);
            if !self.workload.limiter.is_stopped() {
                sleep(Duration::from_millis(pause)).await;
            }
        }

        while let Some(zombie) = self.zombie_producers.join_next().await {
            // A zombie's panic fails the whole run.
            zombie.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
        }
        Ok(())
    }

    /// Opens a new producer instance. Returns `None` on failure, and the caller retries.
    async fn open_producer(&mut self) -> Option<ProducerInstance> {
        let client = Client::connect(&self.config).await.ok()?;
        if let Some(first_unknown) = self.first_unknown_batch.0
            && self.rng.random_ratio(1, 2)
        {
            self.query_or_abort_batch(&client, first_unknown).await;
        }

        let timeout_class =
            if self.rng.random_ratio(2, 3) { 0 } else { self.rng.random_range(1..TIMEOUT_MS.len()) };
        let append_timeout = Duration::from_millis(self.rng.random_range(TIMEOUT_MS[timeout_class].clone()));
        let mut builder = client
            .producer(&self.producer_name)
            .in_flight(self.writer_config.in_flight_batches_max)
            .request_timeout(append_timeout);
        if self.rng.random_ratio(1, 2) {
            builder = builder.keep_sequence();
        }

        // Sequence numbers that were aborted in the meantime cannot be resent. The next instance then continues after
        // them.
        let resend_from = self
            .first_unknown_batch
            .0
            .filter(|_| self.rng.random_ratio(1, 2))
            .map(|range| range.first_sequence);
        if let Some(from) = resend_from {
            builder = builder.from_sequence(Sequence(from));
        }

        let recorder = &self.workload.recorder;
        let id = recorder.next_operation_id();
        recorder.record(&HistoryEvent::SequenceQuery { id, producer: self.producer_name.clone() });
        let Ok(producer) = builder.open().await else {
            client.close_without_flush().await;
            return None;
        };

        let next = producer.initial_state().next.0;
        recorder.record(&HistoryEvent::NextSequence { id, next });
        self.first_unknown_batch = FirstUnknownBatch::default();
        let cursor = resend_from.unwrap_or(next);
        let ends = Instant::now() + Duration::from_millis(self.rng.random_range(LIFETIME_MS));
        Some(ProducerInstance {
            client,
            producer,
            next_sequence: cursor,
            next_sequence_at_open: next,
            in_flight: VecDeque::new(),
            crash_at: ends,
        })
    }

    /// Queries the outcome of a batch's last sequence number, and randomly aborts the batch.
    async fn query_or_abort_batch(&mut self, client: &Client, range: BatchRange) {
        let Ok(Some(info)) = client.producers().get(&self.producer_name).await else { return };
        let abort = self.rng.random_ratio(1, 2);
        self.workload
            .query_or_abort_sequence(
                client,
                &self.producer_name,
                (info.id, info.epoch),
                range.last_sequence(),
                abort,
            )
            .await;
    }

    async fn write_batches(
        &mut self,
        instance: &mut ProducerInstance,
    ) -> Result<ProducerEndReason, CliError> {
        let mut failed = false;
        loop {
            let stopped = self.workload.limiter.is_stopped();
            if self.writer_config.simulates_crashes
                && !failed
                && !stopped
                && Instant::now() >= instance.crash_at
            {
                return Ok(ProducerEndReason::Crash);
            }

            if !failed && !stopped && instance.in_flight.len() < self.writer_config.in_flight_batches_max {
                let count = self.next_batch_size(instance);
                if self.workload.limiter.try_take(count.into()) {
                    failed |= !self.try_send_batch(instance, count).await;
                    continue;
                }
            }

            match instance.in_flight.pop_front() {
                Some(pending) => {
                    failed |= self
                        .workload
                        .await_and_record_outcome(&self.producer_name, pending, &mut self.first_unknown_batch)
                        .await?
                        == BatchOutcome::ProducerFailed;
                }
                None if failed => return Ok(ProducerEndReason::Broken),
                None if stopped => return Ok(ProducerEndReason::Stopped),
                None => self.workload.limiter.wait_for_budget_change().await,
            }
        }
    }

    /// Returns a random size for the next batch. The batch never spans both resent and new sequence numbers.
    fn next_batch_size(&mut self, instance: &ProducerInstance) -> u32 {
        let max = self.writer_config.mean_batch_records.saturating_mul(2).saturating_sub(1).max(1);
        let count = self.rng.random_range(1..=max);
        match instance.next_sequence_at_open.checked_sub(instance.next_sequence) {
            None | Some(0) => count,
            Some(before) => count.min(u32::try_from(before).unwrap_or(u32::MAX)),
        }
    }

    /// Sends a batch. Returns `false` if the producer accepts no more.
    async fn try_send_batch(&mut self, instance: &mut ProducerInstance, count: u32) -> bool {
        let first = instance.next_sequence;
        instance.next_sequence += u64::from(count);
        let send = self.workload.send_batch(&self.producer_name, &instance.producer, first, count);
        let pending = if self.writer_config.simulates_crashes && self.rng.random_ratio(1, ABORT_ONE_IN) {
            let info = instance.producer.initial_state();
            let last = instance.next_sequence - 1;
            let abort = self.workload.query_or_abort_sequence(
                &instance.client,
                &self.producer_name,
                (info.id, info.epoch),
                last,
                true,
            );
            // Poll `abort` first, so that the abort is requested before the batch is sent.
            tokio::join!(abort, send).1
        } else {
            send.await
        };
        let accepted = pending.is_some();
        instance.in_flight.extend(pending);
        accepted
    }

    async fn end_producer_instance(
        &mut self,
        instance: ProducerInstance,
        end: ProducerEndReason,
    ) -> Result<(), CliError> {
        let ProducerInstance { client, producer, next_sequence: cursor, in_flight: pending, .. } = instance;
        if end != ProducerEndReason::Crash {
            drop(producer);
            client.close_without_flush().await;
            return Ok(());
        }

        self.workload.client_crash_count.fetch_add(1, Ordering::Relaxed);
        if let Some(pending) = pending.front() {
            self.first_unknown_batch.record(pending.range);
        }

        if self.rng.random_ratio(1, 3) {
            let shared = Arc::clone(&self.workload);
            let name = self.producer_name.clone();
            let pause = Duration::from_millis(self.rng.random_range(ZOMBIE_PAUSE_MS));
            self.zombie_producers
                .spawn(run_zombie_producer(shared, name, client, producer, cursor, pending, pause));
            return Ok(());
        }

        client.close_without_flush().await;
        for InFlightBatch { range, .. } in pending {
            self.workload.recorder.record(&HistoryEvent::Unknown {
                id: range.operation_id,
                reason: "the client crashed".into(),
            });
        }
        Ok(())
    }
}

/// Runs a zombie producer: after a pause, it sends a few more batches and waits for the outcome of everything it has
/// sent.
async fn run_zombie_producer(
    shared: Arc<WorkloadState>,
    name: String,
    client: Client,
    producer: Producer,
    cursor: u64,
    mut pending: VecDeque<InFlightBatch>,
    pause: Duration,
) -> Result<(), CliError> {
    sleep(pause).await;
    for batch in (0..).map(|batch| cursor + batch * u64::from(ZOMBIE_RECORDS)).take(ZOMBIE_BATCHES) {
        pending.extend(shared.send_batch(&name, &producer, batch, ZOMBIE_RECORDS).await);
        for pending in pending.drain(..) {
            shared.await_and_record_outcome(&name, pending, &mut FirstUnknownBatch::default()).await?;
        }
    }

    drop(producer);
    client.close_without_flush().await;
    Ok(())
}

impl WorkloadState {
    /// Queries the outcome of a sequence number, and aborts it if `abort` is set. The sequence number must be the last
    /// of its batch.
    async fn query_or_abort_sequence(
        &self,
        client: &Client,
        producer: &str,
        (id, epoch): (ProducerId, Epoch),
        sequence: u64,
        abort: bool,
    ) {
        let inquiry_id = self.recorder.next_operation_id();
        let producer = producer.to_owned();
        self.recorder.record(&HistoryEvent::SequenceQuery { id: inquiry_id, producer: producer.clone() });

        match client.producers().resolve(id, epoch, Sequence(sequence), abort).await {
            Ok(SequenceOutcome::Aborted) => {
                self.recorder.record(&HistoryEvent::Aborted { producer, sequence });
            }
            Ok(SequenceOutcome::Committed { offset, epoch }) => {
                let offset = offset.map(|offset| offset.0);
                let epoch = epoch.map(|epoch| epoch.0);
                self.recorder.record(&HistoryEvent::Committed { producer, sequence, offset, epoch });
            }
            Ok(SequenceOutcome::Unwritten) => {
                self.recorder.record(&HistoryEvent::SequenceUnused { id: inquiry_id, sequence });
            }
            Ok(SequenceOutcome::Staged { .. } | SequenceOutcome::Unknown) | Err(_) => {}
        }
    }

    /// Records the append in the history, and sends the batch. Returns `None` if the producer accepts no more batches.
    async fn send_batch(
        &self,
        name: &str,
        producer: &Producer,
        first: u64,
        count: u32,
    ) -> Option<InFlightBatch> {
        let (batch, digest) = record_generator::generate_batch(name, first, count);
        let range = BatchRange {
            operation_id: self.recorder.next_operation_id(),
            first_sequence: first,
            record_count: count,
        };
        let id = range.operation_id;
        let producer_name = name.to_owned();
        let epoch = producer.epoch().0;
        self.recorder.record(&HistoryEvent::Invoked {
            id,
            producer: producer_name,
            epoch,
            first,
            count,
            digest,
        });

        match producer.send_batch(batch).await {
            Ok(acknowledgement) => Some(InFlightBatch { range, acknowledgement }),
            Err(error) => {
                self.recorder.record(&HistoryEvent::Unknown { id, reason: error.to_string() });
                None
            }
        }
    }

    /// Waits for the outcome of a batch and records it.
    async fn await_and_record_outcome(
        &self,
        producer: &str,
        InFlightBatch { range, acknowledgement }: InFlightBatch,
        first_unknown: &mut FirstUnknownBatch,
    ) -> Result<BatchOutcome, CliError> {
        self.record_outcome(producer, range, acknowledgement.await, first_unknown)
    }

    /// Records the outcome of a batch in the history.
    fn record_outcome(
        &self,
        producer: &str,
        range: BatchRange,
        outcome: Result<AppendAck, AppendError>,
        first_unknown: &mut FirstUnknownBatch,
    ) -> Result<BatchOutcome, CliError> {
        let (event, batch_outcome) = match outcome {
            Ok(ack) => {
                // Do not count a duplicate, which may have been acknowledged before.
                let new = if ack.duplicate { 0 } else { u64::from(ack.records) };
                self.acked_records.fetch_add(new, Ordering::Relaxed);
                let found = ack.first_sequence.0;
                if found != range.first_sequence {
                    return Err(CliExitCode::Error.with_message(format!(
                        "wrong acknowledgement for producer {producer}: the batch that starts at sequence number {} \
                         was acknowledged as starting at {found}",
                        range.first_sequence
                    )));
                }
                (written_event(range.operation_id, &ack), BatchOutcome::Committed)
            }
            Err(error) => {
                if let Some(source @ Rejection::SequenceReused { .. }) = rejection(&error).cloned() {
                    let text = format!(
                        "{producer}: the batch with sequence numbers {} to {} was rejected because they were \
                         already written with different content, which no writer sends: the log or the broker's \
                         producer state is wrong; inspect the disks with `sequor wal dump`",
                        range.first_sequence,
                        range.last_sequence()
                    );
                    return Err(CliExitCode::Error.with_message(text).caused_by(&source));
                }

                for sequence in aborted_sequence_range(range, &error) {
                    self.recorder.record(&HistoryEvent::Aborted { producer: producer.to_owned(), sequence });
                }
                classify_error(range, &error)
            }
        };

        self.recorder.record(&event);
        if batch_outcome == BatchOutcome::ProducerFailed {
            first_unknown.record(range);
        }
        Ok(batch_outcome)
    }
}

fn written_event(id: u64, ack: &AppendAck) -> HistoryEvent {
    let ranges = ack.spans().map(|span| OffsetRange { offset: span.offset.0, count: span.count });
    HistoryEvent::Written { id, ranges: ranges.collect(), duplicate: ack.duplicate }
}

/// Returns the broker's rejection of a batch, or of a part of it, if that caused the error.
fn rejection(error: &AppendError) -> Option<&Rejection> {
    match error {
        AppendError::PartlyWritten { source, .. } => rejection(source),
        error => error.rejection(),
    }
}

/// Returns the sequence numbers of a batch that an error reports as aborted.
fn aborted_sequence_range(range: BatchRange, error: &AppendError) -> std::ops::Range<u64> {
    match rejection(error) {
        Some(Rejection::Aborted { first, end }) => {
            first.0.max(range.first_sequence)..end.0.min(range.last_sequence() + 1)
        }
        _ => 0..0,
    }
}

/// Converts an append error into a history event and an outcome for the writer.
fn classify_error(range: BatchRange, error: &AppendError) -> (HistoryEvent, BatchOutcome) {
    let id = range.operation_id;
    let reason = error.to_string();
    match error {
        AppendError::AlreadyCommitted { first, last }
            if first.0 == range.first_sequence
                && last.0 + 1 == range.first_sequence + u64::from(range.record_count) =>
        {
            (HistoryEvent::AlreadyWritten { id }, BatchOutcome::Committed)
        }
        AppendError::Rejected(_) | AppendError::TimedOut { .. } => {
            (HistoryEvent::Rejected { id, reason }, BatchOutcome::Skipped)
        }
        AppendError::Fenced(_)
        | AppendError::Broken
        | AppendError::Record(_)
        | AppendError::AlreadyClosed
        | AppendError::Empty
        | AppendError::BatchTooLarge { .. } => {
            (HistoryEvent::Rejected { id, reason }, BatchOutcome::ProducerFailed)
        }
        // The error gives the outcome of at most some of the batch's sequence numbers.
        _ => (HistoryEvent::Unknown { id, reason }, BatchOutcome::ProducerFailed),
    }
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::Offset;

    use super::*;

    const BATCH: BatchRange = BatchRange { operation_id: 7, first_sequence: 10, record_count: 5 };

    fn rejected_with(rejection: Rejection) -> AppendError {
        AppendError::Rejected(rejection)
    }

    fn aborted_error(first: u64, end: u64) -> AppendError {
        rejected_with(Rejection::Aborted { first: Sequence(first), end: Sequence(end) })
    }

    fn partly_written_error(source: AppendError) -> AppendError {
        AppendError::PartlyWritten { first: Sequence(12), last: Sequence(14), source: Box::new(source) }
    }

    #[test]
    fn aborted_range_is_clipped_to_the_batch() {
        assert_eq!(aborted_sequence_range(BATCH, &aborted_error(3, 90)), 10..15);
        assert_eq!(aborted_sequence_range(BATCH, &aborted_error(12, 13)), 12..13);
        assert_eq!(aborted_sequence_range(BATCH, &partly_written_error(aborted_error(12, 20))), 12..15);
        assert!(aborted_sequence_range(BATCH, &aborted_error(15, 20)).is_empty());
        assert!(aborted_sequence_range(BATCH, &AppendError::Broken).is_empty());
    }

    /// Records an append error, and returns the result and the history that it wrote.
    fn history_for_append_error(outcome: AppendError) -> (Result<BatchOutcome, CliError>, String) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history");
        let shared = WorkloadState {
            recorder: HistoryWriter::create(&path).unwrap(),
            limiter: RateLimiter::new(None),
            acked_records: AtomicU64::new(0),
            client_crash_count: AtomicU64::new(0),
        };
        let settled =
            shared.record_outcome("writer-1", BATCH, Err(outcome), &mut FirstUnknownBatch::default());
        shared.recorder.flush().unwrap();
        (settled, std::fs::read_to_string(&path).unwrap())
    }

    #[test]
    fn each_aborted_sequence_number_is_recorded() {
        let (settled, history) = history_for_append_error(aborted_error(13, 20));
        assert_eq!(settled.unwrap(), BatchOutcome::Skipped);
        let events = |kind: &str| history.matches(&format!(r#""event":"{kind}""#)).count();
        assert_eq!((events("aborted"), events("rejected")), (2, 1), "{history}");
        assert!(history.contains(r#""producer":"writer-1","sequence":14"#), "{history}");
    }

    #[test]
    fn sequence_reuse_rejection_fails_the_run() {
        let reused = || rejected_with(Rejection::SequenceReused { first: Sequence(12), offset: Offset(900) });
        for outcome in [reused(), partly_written_error(reused())] {
            let error = history_for_append_error(outcome).0.unwrap_err();
            assert!(
                error.to_string().contains("the batch with sequence numbers 10 to 14 was rejected"),
                "{error}"
            );
        }
    }
}
