//! The demo writer of the web UI: appends records, and reads them back from the log.
//!
//! A user who stops the leader wants to know whether anything was lost. So the web UI does not rely on acknowledgements
//! alone: it shows how many records were sent, acknowledged, and read back.

use std::{convert::Infallible, time::Duration};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::sanitize::printable_excerpt,
    web_ui_demo_actions::DemoWriterStats,
};
use sequor_client::{
    Client, Config, Producer, Record, Tail,
    protocol::{RecordFilter, Sequence},
};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep},
};

/// Name of the demo writer's producer.
const PRODUCER_NAME: &str = "page";
/// Maximum number of queued records.
const QUEUE_CAPACITY: usize = 64;
/// Interval between records in continuous mode.
const WRITE_INTERVAL: Duration = Duration::from_millis(250);
/// Continuous mode stops after this long, so that a forgotten browser tab cannot fill the disk.
const CONTINUOUS_WRITE_MAX: Duration = Duration::from_secs(30 * 60);

/// A handle to the background task that appends demo records and verifies them. Dropping it stops the task.
#[derive(Debug)]
pub(super) struct DemoWriter {
    record_tx: mpsc::Sender<String>,
    /// When continuous mode ends.
    continuous_mode_deadline: watch::Sender<Instant>,
    stats: watch::Sender<DemoWriterStats>,
    _task: JoinSet<()>,
}

impl DemoWriter {
    pub(super) fn start(config: Config) -> Self {
        let (record_tx, record_rx) = mpsc::channel(QUEUE_CAPACITY);
        let (until, until_rx) = watch::channel(Instant::now());
        let stats = watch::Sender::new(DemoWriterStats::default());
        let mut task = JoinSet::new();
        let work = DemoWriterTask { record_rx, continuous_mode_deadline: until_rx, stats: stats.clone() };
        let own = stats.clone();
        task.spawn(async move {
            let Err(failure) = work.run(config).await;
            own.send_modify(|stats| stats.error = Some(failure.to_string()));
        });
        Self { record_tx, continuous_mode_deadline: until, stats, _task: task }
    }

    pub(super) fn stats(&self) -> DemoWriterStats {
        let stats = self.stats.borrow().clone();
        DemoWriterStats {
            is_writing: stats.error.is_none() && *self.continuous_mode_deadline.borrow() > Instant::now(),
            ..stats
        }
    }

    /// Queues a record without waiting for its acknowledgement.
    pub(super) fn enqueue_record(&self, text: String) -> Result<String, CliError> {
        let message = format!("You sent the record “{}”.", printable_excerpt(text.as_bytes()));
        let full = |_| {
            CliExitCode::Unreachable.with_message(format!(
                "the record was not sent: the queue is full, with {QUEUE_CAPACITY} records already waiting \
                 for a leader"
            ))
        };
        self.record_tx.try_send(text).map_err(full)?;
        self.stats.send_modify(|stats| stats.sent += 1);
        Ok(message)
    }

    pub(super) fn set_continuous_mode(&self, on: bool) -> String {
        self.continuous_mode_deadline
            .send_replace(Instant::now() + if on { CONTINUOUS_WRITE_MAX } else { Duration::ZERO });
        if on { "You started the writer." } else { "You stopped the writer." }.to_owned()
    }
}

/// The background task of the demo writer.
struct DemoWriterTask {
    record_rx: mpsc::Receiver<String>,
    continuous_mode_deadline: watch::Receiver<Instant>,
    stats: watch::Sender<DemoWriterStats>,
}

impl DemoWriterTask {
    async fn run(mut self, config: Config) -> Result<Infallible, CliError> {
        let client = Client::connect(&config).await?;
        let producer = client.producer(PRODUCER_NAME).open().await?;
        let own = RecordFilter { producer: Some(PRODUCER_NAME.to_owned()), ..RecordFilter::default() };
        let tail = client.tail_filtered(client.end().await?.end, own).await?;
        let stats = self.stats.clone();
        tokio::select! {
            failed = self.write_records(&producer) => failed,
            failed = verify_tailed_sequences(tail, producer.initial_state().next, &stats) => failed,
        }
    }

    async fn write_records(&mut self, producer: &Producer) -> Result<Infallible, CliError> {
        let mut generated = 0;
        loop {
            let keeps_writing = *self.continuous_mode_deadline.borrow_and_update() > Instant::now();
            let record = tokio::select! {
                Some(text) = self.record_rx.recv() => Record::new(text),
                _ = self.continuous_mode_deadline.changed() => continue,
                () = sleep(WRITE_INTERVAL), if keeps_writing => {
                    generated += 1;
                    self.stats.send_modify(|stats| stats.sent += 1);
                    Record::new(format!("tick {generated}")).with_key("clock")
                }
            };

            let started = Instant::now();
            producer.append(record).await?;
            let took_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            self.stats.send_modify(|stats| {
                stats.confirmed += 1;
                stats.longest_ms = stats.longest_ms.max(took_ms);
            });
        }
    }
}

async fn verify_tailed_sequences(
    mut tail: Tail,
    mut expected: Sequence,
    stats: &watch::Sender<DemoWriterStats>,
) -> Result<Infallible, CliError> {
    loop {
        let sequence = tail.recv().await?.sequence;
        stats.send_modify(|stats| {
            if sequence == expected {
                stats.found += 1;
            } else {
                stats.misplaced += 1;
            }
        });
        expected = sequence.plus(1);
    }
}
