//! The simulated clients. They use the real client core, and they write and read continuously.
//!
//! Each client opens a named producer and appends batches, whose content depends only on the producer name and the
//! sequence number. The client also reads the log from some offset. When its producer closes for any reason, the client
//! reopens it and continues at the sequence number that the brokers report. Sometimes it continues at an earlier one,
//! and so resends written records with different batch boundaries.
//!
//! The clients vary, as real programs do:
//!
//! - Each client has its own clocks, which drift and jump like those of the brokers.
//! - In some runs, two clients write identical records as the same producer, and fence each other.
//! - Some clients manage their own sequence numbers, and abort them when a write fails.
//! - Some clients are anonymous producers, and write in one session after another.
//! - In some profiles, one client imports large records faster than the brokers can replicate them.
//! - If a producer is retired, its client continues with a new name.

mod event_handlers;
pub(super) mod event_loop;
pub(super) mod history_recorder;
mod kv_workload;
mod large_requests;
pub(super) mod offset_and_sequence_queries;
pub(super) mod record_content;
mod size_limit_workload;
mod staging_admin;
mod staging_workload;
mod topic_workload;
mod txn_generator;

use std::{collections::BTreeMap, time::Duration};

use history_recorder::{HistoryRecorder, InFlightBatches};
use offset_and_sequence_queries::PendingQueries;
use rand_chacha::{
    ChaCha8Rng,
    rand_core::{Rng, SeedableRng},
};
use record_content::{BULK_RECORDS_PREFIX, IDENTICAL_RECORDS_PREFIX};
use sequor_broker::core::time::MonotonicTime;
use sequor_client::core::{
    CallId, ClientCore, Config, LocalProducerId, LocalSubscriptionId, MonotonicInstant, ProducerOptions,
    SendWindow, SequenceMode, TargetBroker,
};
use sequor_protocol::{
    Acks, BrokerId, CompressionCodec, Epoch, GetEndRequest, Member, Offset, ProducerId, ResolveRequest,
    RetireRequest, Revision, RevokeRequest, Sequence, batch::BatchBuilder,
};

use self::{
    kv_workload::KvWorkload, size_limit_workload::LimitProbe, staging_workload::StagingWorkload,
    topic_workload::TopicWorkload,
};
use super::{
    brokers::{clock::SimClock, machine::CLUSTER},
    checks::{invariants::InvariantViolation, reader_checker::CheckedReader, topic_checker::TopicChecker},
    random::{chance_per_mille, random_in_range},
};
use crate::consistency_check::{HistoryEvent, RecordDigest};

/// Number of producer names at the start of a run. Each has one client.
const PRODUCERS: usize = 3;
/// Probability that a run has two independent clients that write identical records as one producer, per thousand.
const SHARED_PRODUCER_PER_MILLE: u64 = 400;
/// Pause of a busy client between two batches, in microseconds.
const BUSY_PAUSE_US: (u64, u64) = (0, 25_000);
/// Pause of an idle client between two batches, in microseconds.
const IDLE_PAUSE_US: (u64, u64) = (0, 2_000_000);
/// Probability, per mille, that a busy client turns idle after a batch.
const TURNS_IDLE_PER_MILLE: u64 = 70;
const TURNS_BUSY_PER_MILLE: u64 = 200;
/// Probability that a client sends a query with a batch, per thousand.
const QUERIES_PER_MILLE: u64 = 60;
/// Pause before a client reopens its producer, in microseconds.
const REOPEN_DELAY_US: (u64, u64) = (1_000, 300_000);
/// Range of the normal timeout of a batch or request, in microseconds.
const TIMEOUT_US: (u64, u64) = (500_000, 20_000_000);
const SHORT_TIMEOUT_US: (u64, u64) = (1_000, 200_000);
/// The TTL of a session, in microseconds. It is often shorter than a fault.
const TTL_US: (u64, u64) = (500_000, 3_000_000);
/// Maximum number of sequence numbers that are resent after a producer is reopened.
const RESENT_MAX: u64 = 40;
/// Maximum number of records that a restarted client reads again.
const REREAD_MAX: u64 = 500;
/// Probability, per mille, that a restarted client rewinds to an arbitrary earlier offset.
const RANDOM_REWIND_PER_MILLE: u64 = 200;
const BATCH_RECORDS: (u64, u64) = (1, 12);
/// Maximum number of batches that the library has in flight with a fixed window.
const IN_FLIGHT_BATCHES: usize = 6;
/// A client stops appending while more than this many records are in flight. At this number, the library already has to
/// queue some batches.
const IN_FLIGHT_RECORDS: u64 = 60;
/// The same limit for a client with the adaptive window. These records fill more than its base of 16 batches.
const ADAPTIVE_IN_FLIGHT_RECORDS: u64 = 240;
/// Number of records in a batch of an import.
const IMPORT_BATCH_RECORDS: usize = 4;
/// Maximum number of batches that an import has in flight: 2 MiB, which take several seconds on a narrow link.
const IMPORT_IN_FLIGHT_BATCHES: usize = 32;

/// A simulated client: a producer, a log reader, and workloads for keys, topics and transactions on one client core.
#[derive(Debug)]
pub(super) struct SimClient {
    name: String,
    random: ChaCha8Rng,
    pub(super) clock: SimClock,
    pub(super) core: ClientCore,
    /// Number of restarts so far. Messages to an earlier generation do not reach a later one.
    pub(super) generation: u64,
    pub(super) connection_id_by_broker: BTreeMap<BrokerId, u64>,
    writer: WriterState,
    /// All records of the producer before this sequence number are known to be written.
    written_end_sequence: Sequence,
    has_short_timeout: bool,
    send_window: SendWindow,
    /// Whether the client is an anonymous producer, which writes in sessions.
    is_anonymous: bool,
    is_idle: bool,
    /// Whether the client also sends expensive requests.
    pub(super) sends_large_requests: bool,
    /// Whether the client trims the log, which also advances the window.
    pub(super) trims_log: bool,
    /// Present if the client also sends requests at the limits.
    size_limit_probe: Option<LimitProbe>,
    /// The producers that the client is retiring.
    retiring_producers: BTreeMap<CallId, String>,
    /// The batches that are in flight.
    in_flight_batches: InFlightBatches,
    queries: PendingQueries,
    kv_workload: KvWorkload,
    topic_workload: TopicWorkload,
    staging: StagingWorkload,
    /// The brokers that the client is configured with at startup.
    pub(super) bootstrap_brokers: Vec<u64>,
    subscription: LocalSubscriptionId,
    log_reader: CheckedReader,
    /// The offset at which the history expects the next batch of that reader.
    recorded_read_end: Offset,
    /// The reader ID, which is unique in the run because the checker follows each subscription separately.
    pub(super) reader_id: u64,
    producer_names: BTreeMap<ProducerId, String>,
    pub(super) frozen_until: MonotonicTime,
    pub(super) wake_at: Option<MonotonicTime>,
    /// Whether another client has taken over the producer. This client then stops once it is fenced.
    is_producer_taken_over: bool,
    /// Whether the fault phase has ended. The client then completes its pending requests, writes one more batch, and
    /// stops.
    has_fault_phase_ended: bool,
    /// The last batch that the client started after the faults ended.
    last_batch_after_faults: Option<(LocalProducerId, Sequence)>,
    /// Whether a batch that was started after the faults ended has been written.
    has_written_after_faults: bool,
}

#[derive(Clone, Copy, Debug)]
enum WriterState {
    /// The producer is closed. The client opens it at this time.
    Closed { reopen_at: MonotonicTime },
    /// The producer is being opened. `from` is the sequence number to continue with; `None` means the next one.
    /// `query_id` is the ID of the query in the history, for a named producer.
    Opening { key: LocalProducerId, from: Option<Sequence>, query_id: Option<u64> },
    /// The producer is open. The next batch is due at this time.
    Open {
        key: LocalProducerId,
        id: ProducerId,
        epoch: Epoch,
        next: Sequence,
        /// Number of records in flight.
        in_flight: u64,
        next_batch_at: MonotonicTime,
    },
    /// The successor has fenced this client permanently.
    Retired,
}

impl SimClient {
    /// Creates the clients at the start of a run. They read from the start of the log.
    pub(super) fn initial_clients(brokers: &[u64], random: &mut ChaCha8Rng) -> Vec<Self> {
        let client = |number| {
            let name = format!("writer-{number}");
            let mut client = Self::new(brokers, name, 1 + number as u64, random.next_u64());
            client.is_anonymous = number == 0 && chance_per_mille(random, 500);
            client
        };

        let mut clients: Vec<_> = (0..PRODUCERS).map(client).collect();
        if chance_per_mille(random, SHARED_PRODUCER_PER_MILLE) {
            IDENTICAL_RECORDS_PREFIX.clone_into(&mut clients[PRODUCERS - 1].name);
            clients.push(Self::new(
                brokers,
                IDENTICAL_RECORDS_PREFIX.to_owned(),
                1 + PRODUCERS as u64,
                random.next_u64(),
            ));
        }
        clients
    }

    /// Makes a new client with a named producer import large records without pause.
    pub(super) fn start_bulk_import(&mut self) {
        BULK_RECORDS_PREFIX.clone_into(&mut self.name);
        self.has_short_timeout = false;
        self.send_window = SendWindow::Fixed(IMPORT_IN_FLIGHT_BATCHES);
    }

    /// Returns whether the client imports large records.
    pub(super) fn imports_bulk_data(&self) -> bool {
        self.name.starts_with(BULK_RECORDS_PREFIX)
    }

    /// Creates a client that takes over the producer of `client`.
    pub(super) fn take_over_producer_of(client: &Self, reader: u64, seed: u64) -> Self {
        let Self { send_window, is_anonymous, sends_large_requests, trims_log, .. } = *client;
        Self {
            send_window,
            is_anonymous,
            sends_large_requests,
            trims_log,
            staging: StagingWorkload::new(client.staging.pause_us_max),
            ..Self::new(&client.bootstrap_brokers, client.name.clone(), reader, seed)
        }
    }

    fn new(brokers: &[u64], name: String, reader: u64, seed: u64) -> Self {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let clock = SimClock::with_random_drift(&mut random);
        let (session, subscription) =
            start_core(brokers, &mut random, clock.local_time(MonotonicTime(0)), Offset(0));
        Self {
            name,
            clock,
            core: session,
            generation: 0,
            connection_id_by_broker: BTreeMap::new(),
            writer: WriterState::Closed { reopen_at: MonotonicTime(0) },
            written_end_sequence: Sequence(0),
            has_short_timeout: chance_per_mille(&mut random, 300),
            send_window: if seed.is_multiple_of(2) {
                SendWindow::Adaptive
            } else {
                SendWindow::Fixed(IN_FLIGHT_BATCHES)
            },
            is_anonymous: false,
            is_idle: false,
            sends_large_requests: false,
            trims_log: true,
            size_limit_probe: None,
            retiring_producers: BTreeMap::new(),
            in_flight_batches: InFlightBatches::default(),
            queries: PendingQueries::default(),
            kv_workload: KvWorkload::default(),
            topic_workload: TopicWorkload::default(),
            staging: StagingWorkload::default(),
            bootstrap_brokers: brokers.to_vec(),
            subscription,
            log_reader: CheckedReader::of_log(Offset(0)),
            recorded_read_end: Offset(0),
            reader_id: reader << 32,
            producer_names: BTreeMap::new(),
            frozen_until: MonotonicTime(0),
            wake_at: None,
            is_producer_taken_over: false,
            has_fault_phase_ended: false,
            last_batch_after_faults: None,
            has_written_after_faults: false,
            random,
        }
    }

    /// Restarts the client: it keeps its producer name, but loses all other state. It reads again from a record that it
    /// has already seen.
    pub(super) fn restart(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        let position = self.core.subscription_position(self.subscription).unwrap_or_default();
        let back =
            if chance_per_mille(&mut self.random, RANDOM_REWIND_PER_MILLE) { position.0 } else { REREAD_MAX };
        let from = Offset(random_in_range(&mut self.random, (position.0.saturating_sub(back), position.0)));
        (self.core, self.subscription) =
            start_core(&self.bootstrap_brokers, &mut self.random, self.clock.local_time(now), from);
        self.log_reader = CheckedReader::of_log(from);
        self.recorded_read_end = from;
        self.retiring_producers.clear();
        self.in_flight_batches.clear();
        self.queries.clear();
        self.kv_workload.reset(now);
        self.topic_workload = TopicWorkload::default();
        self.staging = StagingWorkload::new(self.staging.pause_us_max);
        self.size_limit_probe.iter_mut().for_each(LimitProbe::clear_pending_calls);
        self.generation += 1;
        self.reader_id += 1;
        self.connection_id_by_broker.clear();
        self.producer_names.clear();
        if !matches!(self.writer, WriterState::Retired) {
            self.writer = WriterState::Closed { reopen_at: now };
        }
        recorder.record(&HistoryEvent::Subscribed { reader: self.reader_id, from: from.0 })
    }

    /// Freezes the client for a while, as with SIGSTOP, and marks that it has a successor. Returns `false` if it is
    /// already frozen or has one.
    pub(super) fn try_freeze_for_takeover(&mut self, now: MonotonicTime, until: MonotonicTime) -> bool {
        if !self.can_be_taken_over(now) {
            return false;
        }
        self.is_producer_taken_over = true;
        self.freeze(now, until);
        true
    }

    /// Freezes the client for a while, unless it is already frozen.
    pub(super) fn freeze(&mut self, now: MonotonicTime, until: MonotonicTime) {
        if !self.is_frozen(now) {
            self.frozen_until = until;
        }
    }

    pub(super) fn is_frozen(&self, now: MonotonicTime) -> bool {
        now < self.frozen_until
    }

    /// Notifies the client that the faults are over.
    pub(super) fn end_fault_phase(&mut self, now: MonotonicTime) {
        self.has_fault_phase_ended = true;
        self.frozen_until = MonotonicTime(0);
        if let WriterState::Open { next_batch_at: until, .. } | WriterState::Closed { reopen_at: until } =
            &mut self.writer
        {
            *until = now;
        }
        self.kv_workload.end_fault_phase(now);
    }

    /// Returns whether the client has an open producer that it could retire.
    pub(super) fn has_open_producer(&self, now: MonotonicTime) -> bool {
        !self.is_frozen(now) && matches!(self.writer, WriterState::Open { .. })
    }

    /// Returns whether the client can be frozen and replaced by a successor.
    pub(super) fn can_be_taken_over(&self, now: MonotonicTime) -> bool {
        !self.is_frozen(now) && !self.is_producer_taken_over
    }

    /// Returns the time on the client's clock.
    pub(super) fn local_time(&self, now: MonotonicTime) -> MonotonicInstant {
        MonotonicInstant(self.clock.local_time(now).0)
    }

    /// Returns a random deadline after `now`, on the client's clock.
    fn random_deadline(&mut self, now: MonotonicTime, wait_us: (u64, u64)) -> MonotonicInstant {
        let until = now + random_in_range(&mut self.random, wait_us);
        self.local_time(until)
    }

    /// Returns when the client library must be woken.
    pub(super) fn next_timeout(&self, now: MonotonicTime) -> MonotonicTime {
        let MonotonicInstant(next) = self.core.next_timeout();
        if next == NEVER.0 { NEVER } else { self.clock.to_sim_time(MonotonicTime(next), now) }
    }

    /// Returns whether the client has nothing more to write, has read up to `end`, and has seen all key changes and
    /// all records of the topic or producer that it reads.
    pub(super) fn is_done(&self, end: Offset, newest: Revision, topics: &TopicChecker) -> bool {
        let written = match self.writer {
            WriterState::Open { in_flight, .. } => in_flight == 0 && self.has_written_after_faults,
            WriterState::Retired => true,
            WriterState::Closed { .. } | WriterState::Opening { .. } => false,
        };
        written
            && self.core.subscription_position(self.subscription) == Some(end)
            && self.kv_workload.is_done(newest)
            && self.staging.is_idle()
            && self.topic_workload.is_reader_caught_up(topics)
    }

    /// Returns whether a batch that the client started after the faults ended has been written.
    pub(super) fn has_written_after_faults(&self) -> bool {
        self.has_written_after_faults
    }

    /// Describes the client's state for a failure report.
    pub(super) fn describe_state(&self) -> String {
        let position = self.core.subscription_position(self.subscription);
        let Self { name, writer, kv_workload, topic_workload, .. } = self;
        let known: Vec<u64> = self.core.brokers().map(|broker| broker.id.0).collect();
        format!(
            "{name}: known brokers {known:?}, writer {writer:?}, read position {position:?}, key-value workload \
             {kv_workload:?}, topic workload {topic_workload:?}"
        )
    }

    /// Performs all actions that are due. Returns the time of the next action.
    pub(super) fn run_due_actions(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<MonotonicTime, InvariantViolation> {
        let next = self.run_kv_workload(now, recorder)?.min(self.run_topic_workload(now, recorder)?);
        let next = next.min(self.run_staging_workload(now, recorder)?);
        Ok(next.min(self.run_writer(now, recorder)?).min(self.send_requests_at_limits(now)))
    }

    fn run_writer(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<MonotonicTime, InvariantViolation> {
        match self.writer {
            WriterState::Closed { reopen_at: until } if until <= now => {
                self.open_producer(now, recorder)?;
                Ok(NEVER)
            }
            WriterState::Open { next_batch_at: until, .. } if until <= now => {
                self.maybe_query_offset_or_sequence(now, recorder)?;
                self.append_batch(now, recorder)
            }
            WriterState::Closed { reopen_at: until } | WriterState::Open { next_batch_at: until, .. } => {
                Ok(until)
            }
            WriterState::Opening { .. } | WriterState::Retired => Ok(NEVER),
        }
    }

    fn open_producer(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        let deadline = self.random_deadline(now, TIMEOUT_US);
        if self.is_anonymous {
            let ttl = Duration::from_micros(random_in_range(&mut self.random, TTL_US));
            let acks = if chance_per_mille(&mut self.random, 300) { Acks::Leader } else { Acks::Quorum };
            let options = ProducerOptions { acks, window: self.send_window, ..ProducerOptions::default() };
            let key = self.core.open_anonymous_producer(self.local_time(now), ttl, options, deadline);
            self.writer = WriterState::Opening { key, from: None, query_id: None };
            return Ok(());
        }

        let sequence_mode = if chance_per_mille(&mut self.random, 500) {
            SequenceMode::Internal
        } else {
            SequenceMode::External
        };
        let confirmed = self.written_end_sequence.0;
        let again = (confirmed.saturating_sub(RESENT_MAX), confirmed);
        let from = chance_per_mille(&mut self.random, 400)
            .then(|| Sequence(random_in_range(&mut self.random, again)));
        let acks = if chance_per_mille(&mut self.random, 300) { Acks::Leader } else { Acks::Quorum };
        let options = ProducerOptions { first_sequence: from, sequence_mode, acks, window: self.send_window };
        let key = self.core.open_producer(self.local_time(now), &self.name, options, deadline);
        let id = recorder.next_id();
        self.writer = WriterState::Opening { key, from, query_id: Some(id) };
        recorder.record(&HistoryEvent::SequenceQuery { id, producer: self.name.clone() })
    }

    fn append_batch(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<MonotonicTime, InvariantViolation> {
        let WriterState::Open { key, id, epoch, next, in_flight, .. } = self.writer else { return Ok(NEVER) };
        let is_import = self.imports_bulk_data();
        let in_flight_max = if is_import {
            (IMPORT_IN_FLIGHT_BATCHES * IMPORT_BATCH_RECORDS) as u64
        } else if self.send_window == SendWindow::Adaptive {
            ADAPTIVE_IN_FLIGHT_RECORDS
        } else {
            IN_FLIGHT_RECORDS
        };

        // Send nothing for now. An event wakes the client when fewer records are in flight, or when its producer has
        // closed.
        if in_flight > in_flight_max
            || self.has_fault_phase_ended && (self.has_written_after_faults || in_flight > 0)
        {
            return Ok(NEVER);
        }

        let codec = if !is_import && chance_per_mille(&mut self.random, 250) {
            [CompressionCodec::Lz4, CompressionCodec::Zstd][next.0 as usize % 2]
        } else {
            CompressionCodec::None
        };

        let mut builder = BatchBuilder::new().with_codec(codec);
        let mut digest = RecordDigest::default();
        let records = if is_import { IMPORT_BATCH_RECORDS } else { random_batch_size(&mut self.random) };
        for sequence in (next.0..).map(Sequence).take(records) {
            let record = record_content::record(&self.name, sequence);
            if !builder.is_empty() && builder.topic() != record.topic.as_ref() {
                break;
            }
            builder.push(&record).expect("a dozen small records fit a batch");
            digest = digest + record_content::digest(&self.name, sequence, &record);
        }

        let count = u32::try_from(builder.record_count()).expect("a dozen records");
        let timeout =
            if self.has_short_timeout && !self.has_fault_phase_ended { SHORT_TIMEOUT_US } else { TIMEOUT_US };
        let deadline = self.random_deadline(now, timeout);
        let until = now + self.random_pause_us();
        match self.core.append(self.local_time(now), key, builder, deadline) {
            Ok(first) => {
                assert_eq!(first, next, "the library assigns sequence numbers without gaps");
                let attempt = recorder.next_id();
                let producer = self.name.clone();
                self.in_flight_batches.insert(key, first, attempt, count);
                self.last_batch_after_faults = self.has_fault_phase_ended.then_some((key, first));
                recorder.record(&HistoryEvent::Invoked {
                    id: attempt,
                    producer,
                    epoch: epoch.0,
                    first: first.0,
                    count,
                    digest,
                })?;

                let next = next.plus(count.into());
                let in_flight = in_flight + u64::from(count);
                self.writer = WriterState::Open { key, id, epoch, next, in_flight, next_batch_at: until };
                Ok(until)
            }
            Err(_) => {
                self.reopen_producer(now);
                Ok(now)
            }
        }
    }

    /// Returns a random pause before the next batch. The client alternates between busy and idle periods.
    fn random_pause_us(&mut self) -> u64 {
        let turns = if self.is_idle { TURNS_BUSY_PER_MILLE } else { TURNS_IDLE_PER_MILLE };
        self.is_idle ^= chance_per_mille(&mut self.random, turns);
        let is_idle = self.is_idle && !self.has_fault_phase_ended && !self.imports_bulk_data();
        random_in_range(&mut self.random, if is_idle { IDLE_PAUSE_US } else { BUSY_PAUSE_US })
    }

    /// Occasionally queries the end offset, or the outcome of a sequence number.
    fn maybe_query_offset_or_sequence(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        if !self.queries.has_capacity() || !chance_per_mille(&mut self.random, QUERIES_PER_MILLE) {
            return Ok(());
        }

        let deadline = self.random_deadline(now, TIMEOUT_US);
        let WriterState::Open { id, epoch, next, .. } = self.writer else { return Ok(()) };

        let target = if chance_per_mille(&mut self.random, 500) {
            TargetBroker::Leader
        } else {
            TargetBroker::Any { stale: false }
        };

        if chance_per_mille(&mut self.random, 500) {
            let call = self.core.call_to(self.local_time(now), target, GetEndRequest::current(), deadline);
            self.queries.record_end_offset_query(call, recorder)
        } else {
            let sequence = Sequence(random_in_range(&mut self.random, (0, next.0 + 3)));
            let resolve = ResolveRequest { producer: id, epoch, sequence, abort: false };
            let call = self.core.call_to(self.local_time(now), target, resolve, deadline);
            self.queries.record_sequence_query(call, &self.name, sequence, recorder)
        }
    }

    /// Closes the producer, and reopens it after a pause.
    fn reopen_producer(&mut self, now: MonotonicTime) {
        if let WriterState::Open { key, .. } | WriterState::Opening { key, .. } = self.writer {
            self.core.close_producer(key);
        }
        self.writer =
            WriterState::Closed { reopen_at: now + random_in_range(&mut self.random, REOPEN_DELAY_US) };
    }

    /// Continues with a new producer name, because the old one is retired.
    fn switch_producer_name(&mut self, now: MonotonicTime) {
        if !self.is_anonymous {
            self.name.push('+');
        }
        self.written_end_sequence = Sequence(0);
        self.reopen_producer(now);
    }

    /// Retires the client's producer, or ends its session.
    pub(super) fn retire_producer(&mut self, now: MonotonicTime) {
        if let WriterState::Open { id, epoch, .. } = self.writer {
            let deadline = self.random_deadline(now, TIMEOUT_US);
            let call = if self.is_anonymous {
                self.core.call(self.local_time(now), RevokeRequest { session: id }, deadline)
            } else {
                let retire = RetireRequest { producer: id, epoch, delete: false, if_next: None };
                self.core.call(self.local_time(now), retire, deadline)
            };
            self.retiring_producers.insert(call, self.name.clone());
        }
    }
}

pub(super) const NEVER: MonotonicTime = MonotonicTime(u64::MAX);

fn random_batch_size(random: &mut ChaCha8Rng) -> usize {
    let max = if chance_per_mille(random, 50) { BATCH_RECORDS.1 * 20 } else { BATCH_RECORDS.1 };
    usize::try_from(random_in_range(random, (BATCH_RECORDS.0, max))).expect("a small number")
}

fn start_core(
    brokers: &[u64],
    random: &mut ChaCha8Rng,
    now: MonotonicTime,
    from: Offset,
) -> (ClientCore, LocalSubscriptionId) {
    let member = |&id| Member { id: BrokerId(id), address: format!("broker-{id}:7400") };
    let config = Config {
        connect_timeout_min: Duration::from_millis(500),
        response_timeout_min: Duration::from_millis(700),
        ..Config::new(CLUSTER, brokers.iter().map(member).collect())
    };
    let now = MonotonicInstant(now.0);
    let mut core = ClientCore::new(config, random.next_u64(), now);
    let subscription = core.subscribe(now, from);
    (core, subscription)
}
