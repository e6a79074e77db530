//! Runs one process of a consumer command: sends it records and commits its acknowledgements.

use std::{ffi::OsString, future::pending, io, process::Stdio, time::Duration};

use bytes::{Buf as _, BytesMut};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, wrap_action_error},
    record_json::RecordJson,
};
use sequor_client::{Consumer, ConsumerError, TailRecord, protocol::Offset};
use serde_json::value::RawValue;
use tokio::{
    io::AsyncWriteExt as _,
    net::unix::pipe::{Sender, pipe},
    time::{Instant, sleep_until, timeout},
};

use super::{
    ack_parser::{AckReader, AckTracker, AckedRange, count_acks_fitting_txn},
    command_error::CommandError,
    options::{ConsumeOptions, DeliveryMode, consumer_failure},
};
use crate::supervisor::{
    self, CommandExit, CommandSlot, OUTPUT_DRAIN_TIMEOUT, SupervisedCommand, Supervisor, SupervisorStopReason,
};

/// Maximum number of bytes buffered for a command that is not reading its stdin.
const UNWRITTEN_BYTES_MAX: usize = 1 << 20;
/// The prefetch limit doubles if the command has reached it and then acknowledges nothing for this long.
const PREFETCH_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an idle command may take to exit after its partition has been revoked.
const REVOKED_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the member checks for a seek or a dead-letter retry. Each check also commits the position past the records
/// that the group skips.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The records that one process of the command receives before its stdin is closed.
#[derive(Debug)]
pub(super) enum AttemptInput {
    /// Up to this many records from the log.
    Next(usize),
    /// Dead letters that are being retried.
    Retried(Vec<TailRecord>),
}

/// How one process of the command ended.
#[derive(Debug)]
pub(super) enum AttemptOutcome {
    /// The command processed all of its input records, and the group has reached its end offset.
    AtEnd,
    /// The command processed all of its input records.
    InputProcessed,
    /// The command exited with code 0 after the member received a stop signal.
    Stopped,
    /// The command failed or violated the protocol.
    Failed(AttemptFailure),
}

/// A failure of the command, and the record that may have caused it.
#[derive(Debug)]
pub(super) struct AttemptFailure {
    pub(super) error: CommandError,
    /// The last line of the command's stderr, if it was captured.
    pub(super) last_stderr_line: Option<String>,
    /// The first unacknowledged record, if there is one.
    pub(super) first_unacked: Option<Offset>,
    /// Whether `first_unacked` was the only unacknowledged record.
    pub(super) is_single_unacked_record: bool,
}

impl AttemptFailure {
    fn new(fault: CommandError, tracker: &AckTracker) -> Self {
        let first_unacked = tracker.unacked.front().copied();
        Self {
            error: fault,
            last_stderr_line: None,
            first_unacked,
            is_single_unacked_record: tracker.unacked.len() == 1,
        }
    }
}

/// Commits the acknowledgements, batching as many into each transaction as fit.
async fn commit_acks(
    consumer: &mut Consumer,
    mut all: &[AckedRange],
) -> Result<Result<(), AttemptFailure>, ConsumerError> {
    let mut batch_max = usize::MAX;
    while !all.is_empty() {
        let (now, later) = all.split_at(count_acks_fitting_txn(all).min(batch_max));
        if let Some(state) = now.iter().rev().find_map(|done| done.new_state.clone()) {
            consumer.set_state(state);
        }

        let commits = now.iter().map(|done| (done.first..=done.last, done.output_records.iter().cloned()));
        match consumer.commit_ranges(commits).await {
            Ok(()) => all = later,
            // The brokers add overhead to each result record, so the transaction can still be too large. Commit one
            // acknowledgement at a time.
            Err(ConsumerError::TooLarge { .. } | ConsumerError::TooManyTopicChanges) if now.len() > 1 => {
                batch_max = 1;
            }
            Err(source) if source.exceeds_commit_limit() => {
                let AckedRange { first, last, .. } = now[0];
                let fault = CommandError::InvalidResults { offset: last, source };
                return Ok(Err(AttemptFailure {
                    error: fault,
                    last_stderr_line: None,
                    first_unacked: Some(first),
                    is_single_unacked_record: first == last,
                }));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Ok(()))
}

/// Returns the first input line for the command of a group that stores state.
fn group_state_input_line(consumer: &Consumer, initial: &str) -> Result<String, CliError> {
    let Some(state) = consumer.state() else { return Ok(format!("{{\"state\":{initial}}}\n")) };
    let state: &RawValue = serde_json::from_slice(state).map_err(|error| {
        CliExitCode::Error
            .with_message(
                "cannot pass the group's stored state to the command: the state is not JSON, so another \
             program must have written it",
            )
            .caused_by(&error)
    })?;
    Ok(format!("{{\"state\":{state}}}\n"))
}

/// Starts the command, sends it its input, and commits its acknowledgements. If this returns `Ok`, the command has
/// exited.
pub(super) async fn run_attempt(
    consumer: &mut Consumer,
    (options, input): (&ConsumeOptions, AttemptInput),
    (command, supervisor): (&[OsString], &Supervisor),
) -> Result<AttemptOutcome, CliError> {
    let first = options
        .initial_state
        .as_ref()
        .map(|initial| group_state_input_line(consumer, initial))
        .transpose()?;
    let (is_retried, left, records) = match input {
        AttemptInput::Next(count) => (false, count, Vec::new()),
        AttemptInput::Retried(records) => (true, 0, records),
    };
    let pipe = pipe().and_then(|(stdin, other_end)| Ok((stdin, other_end.into_blocking_fd()?)));
    let (stdin, other_end) = pipe.map_err(wrap_action_error("create a pipe"))?;
    let mut slot = supervisor.reserve_slot()?;
    let command = SupervisedCommand::new(command)
        .leave_descendants_running(options.allows_orphan_processes)
        .env("SEQUOR_CLUSTER_ID", &options.cluster_id)
        .stdin(other_end)
        .stdout(Stdio::piped());

    let mut outputs = slot.start(command.pipe_stderr(options.dead_letter_policy.is_some() || is_retried))?;
    let now = Instant::now();
    let mut attempt = CommandAttempt {
        consumer,
        options,
        supervisor,
        slot,
        stdin: Some(stdin),
        unwritten_input: first.unwrap_or_default().as_bytes().into(),
        ack_reader: outputs.stdout.take().map(AckReader::new),
        tracker: AckTracker { group_stores_state: options.initial_state.is_some(), ..AckTracker::default() },
        records_left_to_send: left,
        has_no_more_records: false,
        prefetch_limit: options.prefetch.max_unacked_records,
        last_progress_at: now,
        next_poll_at: (!is_retried).then_some(now + POLL_INTERVAL),
        revoked_exit_timer_start: now,
    };

    let last_stderr_line = supervisor::OutputForwarder::start(outputs);
    for record in &records {
        attempt.send_record(record).await?;
    }

    let ended = attempt.run().await?;
    attempt.slot.kill();
    attempt.slot.wait().await?;

    let last_stderr_line = Some(last_stderr_line.wait_for_last_line().await).filter(|line| !line.is_empty());
    match ended {
        // The member was asked to stop, so no record is at fault and nothing is retried.
        AttemptOutcome::Failed(failed) if attempt.is_interrupted() => {
            Err(failed.error.exit_code().map_or_else(|| supervisor.stop_error(), CliError::Code))
        }
        AttemptOutcome::Failed(failed) => {
            Ok(AttemptOutcome::Failed(AttemptFailure { last_stderr_line, ..failed }))
        }
        ended => Ok(ended),
    }
}

/// An event in the loop that drives the command.
enum AttemptEvent {
    /// A line of stdout, or `None` if the command closed stdout. The command may still be running.
    Line(Option<Vec<u8>>),
    Written(io::Result<usize>),
    Ended(Result<CommandExit, CliError>),
    /// The command acknowledged nothing within `--timeout`.
    AckTimeout,
    Poll,
    Record(Result<Option<TailRecord>, ConsumerError>),
}

struct CommandAttempt<'a> {
    consumer: &'a mut Consumer,
    options: &'a ConsumeOptions,
    supervisor: &'a Supervisor,
    slot: CommandSlot,
    /// The command's stdin. `None` once it has been closed.
    stdin: Option<Sender>,
    unwritten_input: BytesMut,
    ack_reader: Option<AckReader>,
    tracker: AckTracker,
    /// Number of records that remain to be sent to the command.
    records_left_to_send: usize,
    has_no_more_records: bool,
    prefetch_limit: usize,
    /// When the command last acknowledged a record, or received one while it had none pending.
    last_progress_at: Instant,
    next_poll_at: Option<Instant>,
    /// The start of `REVOKED_EXIT_TIMEOUT`. Each poll resets it until the partition is revoked, stdin is closed and all
    /// records are acknowledged.
    revoked_exit_timer_start: Instant,
}

/// Awaits the future if there is one; otherwise never completes.
async fn await_or_pending<T>(wait: Option<impl Future<Output = T>>) -> T {
    match wait {
        Some(wait) => wait.await,
        None => pending().await,
    }
}

impl CommandAttempt<'_> {
    async fn run(&mut self) -> Result<AttemptOutcome, CliError> {
        loop {
            match self.next_event().await {
                AttemptEvent::Line(Some(line)) => {
                    if let Err(failed) = self.handle_acks(&line).await? {
                        return Ok(AttemptOutcome::Failed(failed));
                    }
                }
                AttemptEvent::Line(None) => self.ack_reader = None,
                AttemptEvent::Written(Ok(written)) => self.unwritten_input.advance(written),
                AttemptEvent::Written(Err(_closed)) => self.stdin = None,
                AttemptEvent::Ended(end) => return self.handle_exit(end).await,
                AttemptEvent::AckTimeout => {
                    return Ok(self.failure_outcome(CommandError::AckTimeout(
                        self.options.ack_timeout.unwrap_or_default(),
                    )));
                }
                AttemptEvent::Poll => self.check_no_concurrent_seek().await?,
                AttemptEvent::Record(Ok(Some(record))) => {
                    self.records_left_to_send -= 1;
                    self.send_record(&record).await?;
                }
                AttemptEvent::Record(Ok(None)) => self.has_no_more_records = true,
                AttemptEvent::Record(Err(ConsumerError::Superseded)) if self.consumer.is_revoked() => {
                    self.records_left_to_send = 0;
                }
                AttemptEvent::Record(Err(error)) => return Err(consumer_failure(error)),
            }
        }
    }

    async fn next_event(&mut self) -> AttemptEvent {
        if self.is_input_complete() && self.unwritten_input.is_empty() {
            // Close stdin, so that the command sees EOF and exits.
            self.stdin = None;
        }

        let has_capacity = !self.is_input_complete()
            && self.tracker.unacked.len() < self.prefetch_limit
            && self.unwritten_input.len() < UNWRITTEN_BYTES_MAX
            && self.stdin.is_some();
        let stdin = self.stdin.as_mut().filter(|_| !self.unwritten_input.is_empty());
        let timeout = self.options.ack_timeout.filter(|_| !self.tracker.unacked.is_empty());
        let end = self.options.stop_offset.unwrap_or(Offset(u64::MAX));
        tokio::select! {
            biased;
            line = await_or_pending(self.ack_reader.as_mut().map(AckReader::next_line)) => AttemptEvent::Line(line),
            written = await_or_pending(stdin.map(|stdin| stdin.write(&self.unwritten_input))) => {
                AttemptEvent::Written(written)
            }
            end = self.slot.wait() => AttemptEvent::Ended(end),
            () = await_or_pending(timeout.map(|timeout| sleep_until(self.last_progress_at + timeout))) => {
                AttemptEvent::AckTimeout
            }
            () = await_or_pending(self.next_poll_at.map(sleep_until)) => AttemptEvent::Poll,
            record = self.consumer.next_before(end), if has_capacity => AttemptEvent::Record(record),
        }
    }

    fn is_input_complete(&self) -> bool {
        self.has_no_more_records || self.records_left_to_send == 0
    }

    fn is_interrupted(&self) -> bool {
        matches!(
            self.supervisor.stop_reason(),
            Some(SupervisorStopReason::Signal(_) | SupervisorStopReason::Forced(_))
        )
    }

    fn failure_outcome(&self, fault: CommandError) -> AttemptOutcome {
        AttemptOutcome::Failed(AttemptFailure::new(fault, &self.tracker))
    }

    async fn send_record(&mut self, record: &TailRecord) -> Result<(), ConsumerError> {
        self.unwritten_input
            .extend(serde_json::to_vec(&RecordJson::new(record)).expect("serializing to JSON cannot fail"));
        self.unwritten_input.extend(b"\n");
        match self.options.mode {
            DeliveryMode::ExactlyOnce => self.tracker.unacked.push_back(record.offset),
            DeliveryMode::AtMostOnce => self.consumer.commit(record).await?,
        }
        if self.tracker.unacked.len() == 1 {
            self.last_progress_at = Instant::now();
        }
        Ok(())
    }

    /// Commits the acknowledgement in `line`, together with any others that are available without waiting.
    async fn handle_acks(&mut self, line: &[u8]) -> Result<Result<(), AttemptFailure>, ConsumerError> {
        let (Some(lines), DeliveryMode::ExactlyOnce) = (&mut self.ack_reader, self.options.mode) else {
            return Ok(Ok(()));
        };

        let (acks, all_read) = lines.read_available_acks(line, &mut self.tracker).await;
        let committed = commit_acks(self.consumer, &acks).await?;
        self.last_progress_at = Instant::now();
        Ok(committed.and(all_read.map_err(|fault| AttemptFailure::new(fault, &self.tracker))))
    }

    /// Fails with `Superseded` if a seek has moved the group. Ends the command's input if its partition was revoked or
    /// a dead letter awaits a retry. Also commits the position past the records that the group skips.
    async fn check_no_concurrent_seek(&mut self) -> Result<(), ConsumerError> {
        let consumer = &mut *self.consumer;
        let is_idle = self.tracker.unacked.is_empty();
        let is_stalled = self.tracker.unacked.len() >= self.prefetch_limit
            && self.last_progress_at.elapsed() > PREFETCH_STALL_TIMEOUT;
        if is_stalled && !self.options.prefetch.is_set_by_user {
            // The command may be waiting for a larger batch before it acknowledges.
            self.prefetch_limit *= 2;
            self.last_progress_at = Instant::now();
        }

        if self.stdin.is_some() || !is_idle || !consumer.is_revoked() {
            self.revoked_exit_timer_start = Instant::now();
        } else if self.revoked_exit_timer_start.elapsed() > REVOKED_EXIT_TIMEOUT {
            // The command has processed all of its input but ignores EOF, so stop it to hand over the revoked
            // partition.
            self.slot.cancel();
        }

        // Do not commit past the end offset: the partition count can be changed later only if all partitions stop at
        // the same offset.
        let end = self.options.stop_offset.unwrap_or(Offset(u64::MAX));
        let has_committed = is_idle && consumer.commit_skipped(end).await?;
        if !has_committed && !consumer.is_stored_group_unchanged().await? {
            return Err(ConsumerError::Superseded);
        }

        if consumer.is_revoked() || consumer.has_retry().await? {
            self.records_left_to_send = 0;
        }
        self.next_poll_at = Some(Instant::now() + POLL_INTERVAL);
        Ok(())
    }

    /// Commits the remaining acknowledgements, and classifies the command's exit.
    async fn handle_exit(&mut self, end: Result<CommandExit, CliError>) -> Result<AttemptOutcome, CliError> {
        let mut ack_result = Ok(());
        // The last acknowledgements may still be in the pipe.
        while let Some(lines) = &mut self.ack_reader
            && ack_result.is_ok()
            && let Ok(Some(line)) = timeout(OUTPUT_DRAIN_TIMEOUT, lines.next_line()).await
        {
            ack_result = self.handle_acks(&line).await?;
        }

        let is_idle = self.tracker.unacked.is_empty();
        let is_endless = self.options.stop_offset.is_none();
        let is_complete = self.is_input_complete() && self.unwritten_input.is_empty() && is_idle;
        Ok(match (end?, ack_result) {
            (_, Err(failed)) => AttemptOutcome::Failed(failed),
            (CommandExit::Cancelled | CommandExit::TimedOut, _) => AttemptOutcome::InputProcessed,
            (CommandExit::Code(0), _) if is_complete && self.has_no_more_records => AttemptOutcome::AtEnd,
            (CommandExit::Code(0), _) if is_complete && !self.is_interrupted() => {
                AttemptOutcome::InputProcessed
            }
            (CommandExit::Code(0), _) if is_endless && self.is_interrupted() => AttemptOutcome::Stopped,
            (CommandExit::Code(0), _) if is_endless && !self.is_input_complete() && is_idle => {
                self.failure_outcome(CommandError::UnexpectedExit)
            }
            (CommandExit::Code(0), _) => self.failure_outcome(CommandError::Unprocessed),
            (CommandExit::Code(code), _) => self.failure_outcome(CommandError::Exited(code)),
        })
    }
}
