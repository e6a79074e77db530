//! Configures and opens a producer.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    client::Client,
    config::clamp_request_timeout,
    core::{ProducerOptions, SendWindow, SequenceMode},
    error::OpenProducerError,
    locks::suspend_aware_clock::Stopwatch,
    network::driver_commands::{DriverCommand, ProducerIdentity},
    protocol::{
        Acks, CompressionCodec, Sequence,
        limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX},
    },
    records::{
        producer::{Producer, ProducerSettings},
        record_accumulator::BatchLimits,
    },
};

impl Client {
    /// Returns a builder for the producer with this name, which must have 1 to 255 bytes. Call
    /// [`ProducerBuilder::open`] to open it.
    ///
    /// The producer continues after the last record written under the name, so a restarted program appends new records.
    /// To write the same records only once across restarts, use [`Client::append_once`]. Opening a producer fences its
    /// previous writer, so several instances of a program need different names, or [`Client::elected_producer`].
    pub fn producer(&self, name: impl Into<String>) -> ProducerBuilder {
        ProducerBuilder::new(self.clone(), ProducerIdentity::Name(name.into()))
    }

    /// Returns a builder for an anonymous producer, for a program that does not need to resume after a restart. The
    /// producer belongs to a session, which this client keeps alive while the producer is open. The session expires
    /// after `ttl` (500 ms to an hour) without a keep-alive.
    ///
    /// Each record is written once, across retries and leader changes. After the session has expired, all writes
    /// are rejected with [`SessionExpired`](crate::protocol::Rejection::SessionExpired): open a new producer.
    pub fn anonymous_producer(&self, ttl: Duration) -> ProducerBuilder {
        ProducerBuilder::new(self.clone(), ProducerIdentity::Session(ttl))
    }
}

/// Configures and opens a [`Producer`]. Created by [`Client::producer`] or [`Client::anonymous_producer`].
#[derive(Debug)]
#[must_use = "nothing happens before `open`"]
pub struct ProducerBuilder {
    client: Client,
    identity: ProducerIdentity,
    request_timeout: Duration,
    in_flight_bytes: usize,
    limits: BatchLimits,
    options: ProducerOptions,
}

impl ProducerBuilder {
    fn new(client: Client, identity: ProducerIdentity) -> Self {
        let config = client.config();
        let limits = BatchLimits {
            records_max: config.batch_records.clamp(1, BATCH_RECORDS_MAX),
            bytes_max: config.batch_bytes.min(BATCH_BYTES_MAX),
            codec: CompressionCodec::None,
        };
        let request_timeout = config.request_timeout;
        let in_flight_bytes = config.in_flight_bytes;
        let window = config.in_flight_batches.map_or(SendWindow::Adaptive, SendWindow::Fixed);
        let options = ProducerOptions { window, ..ProducerOptions::default() };
        Self { client, identity, request_timeout, in_flight_bytes, limits, options }
    }

    /// Starts at this sequence number instead of the producer's next one. The program resends its records from there,
    /// batched in any way, and the brokers deduplicate those that are already written.
    ///
    /// Use this if a sequence number identifies something outside the log, such as a table row: the program can then
    /// resume without knowing the outcome of its last records. Opening fails if `from` would leave a gap.
    pub fn from_sequence(mut self, from: Sequence) -> Self {
        self.options.first_sequence = Some(from);
        self
    }

    /// Disables the automatic abort of sequence numbers whose outcome is unknown.
    ///
    /// By default, if the outcome of a batch is still unknown shortly before its deadline, the client *aborts* its
    /// sequence numbers: the batch can then never be written, and the producer continues with the next sequence number.
    /// That is wrong if a sequence number identifies something outside the log. With this option, the outcome stays
    /// unknown until the producer is opened again, and no record is written after one that failed.
    pub fn keep_sequence(mut self) -> Self {
        self.options.sequence_mode = SequenceMode::External;
        self
    }

    /// Sets when a write is acknowledged:
    ///
    /// - by default, once the batch is durable on a quorum;
    /// - with [`Acks::Leader`], once it is durable on the leader. This has lower latency, but the acknowledgement is
    ///   provisional.
    ///
    /// For fire-and-forget writes, drop the acknowledgement that [`Producer::send`] returns. The client still retries
    /// the batch until a quorum has it. [`Producer::take_lost`] and [`Producer::flush`] report the records for which
    /// that failed.
    pub fn acks(mut self, acks: Acks) -> Self {
        self.options.acks = acks;
        self
    }

    /// Sets the timeout for opening the producer and for each batch, clamped to 1 ms to 10 min. Default: the client's.
    /// The timeout of a queued batch restarts whenever an earlier batch is acknowledged, so a slow link causes no
    /// timeout as long as each single batch takes less.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = clamp_request_timeout(timeout);
        self
    }

    /// Sets a fixed limit on the batches and transactions in flight, from 1 to 4,096. Default: the client's
    /// [setting](crate::Config::in_flight_batches).
    pub fn in_flight(mut self, batches: usize) -> Self {
        self.options.window = SendWindow::Fixed(batches);
        self
    }

    /// Sets the maximum number of records that [`Producer::send`] puts into one batch, up to 65,536. Default: the
    /// client's setting.
    pub fn batch_records(mut self, records: usize) -> Self {
        self.limits.records_max = records.clamp(1, BATCH_RECORDS_MAX);
        self
    }

    /// Sets the maximum size in bytes of a batch that [`Producer::send`] builds, up to 1,088 KiB. Default: the client's
    /// setting. Batches are [smaller on a slow link](Producer::batch_bytes).
    pub fn batch_bytes(mut self, bytes: usize) -> Self {
        self.limits.bytes_max = bytes.min(BATCH_BYTES_MAX);
        self
    }

    /// Compresses the batches that [`Producer::send`] builds. Default: no compression.
    pub fn compress(mut self, codec: CompressionCodec) -> Self {
        self.limits.codec = codec;
        self
    }

    /// Opens the producer and fences earlier writers with the same name. For an anonymous producer, opens its session.
    ///
    /// # Errors
    ///
    /// - [`OpenProducerError::Fenced`] if another client opens the name at the same time, or a lock protects it.
    /// - [`OpenProducerError::Rejected`] if the name is invalid or retired, or an ACL denies it.
    /// - [`OpenProducerError::Gap`] if [`ProducerBuilder::from_sequence`] would leave a gap.
    /// - [`OpenProducerError::TimedOut`] if the request times out. The previous writer may still have been fenced.
    /// - [`OpenProducerError::Closed`] if the client is closed.
    ///
    /// In all cases, no record was written.
    pub async fn open(self) -> Result<Producer, OpenProducerError> {
        let Self { client, identity, request_timeout, in_flight_bytes, limits, options } = self;
        let settings = ProducerSettings {
            request_timeout,
            in_flight_bytes_max: in_flight_bytes,
            in_flight_batches_max: options.window.writes_max(),
            codec: limits.codec,
            has_external_sequence: options.sequence_mode == SequenceMode::External
                || options.first_sequence.is_some(),
        };
        let until = Instant::now() + request_timeout;
        let session = match identity {
            ProducerIdentity::Session(ttl) => Some((ttl, Stopwatch::start(client.config()))),
            ProducerIdentity::Name(_) => None,
        };
        let command = |reply| DriverCommand::Open { identity, options, deadline: until, limits, reply };
        let opened = client.send_command(command).await.ok_or(OpenProducerError::Closed)??;
        Ok(Producer::new(client, opened, session, settings))
    }
}
