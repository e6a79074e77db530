//! Runs one process of a consumer command: sends it the records of an attempt, and passes on its acknowledgements.

use std::{future::pending, io, process::Stdio, time::Duration};

use bytes::{Buf as _, Bytes, BytesMut};
use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, wrap_action_error},
    record_json::RecordJson,
};
use sequor_client::{TailRecord, processor::Attempt};
use serde_json::value::RawValue;
use tokio::{
    io::AsyncWriteExt as _,
    net::unix::pipe::{Sender, pipe},
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    ack_parser::{AckReader, AckTracker},
    command_error::{CommandError, CommandFailure},
    options::{ConsumeOptions, DeliveryMode},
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
/// How often the member checks for these two timeouts.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How one process of the command ended.
#[derive(Debug)]
pub(super) enum ProcessOutcome {
    /// The command processed all of its input records.
    InputProcessed,
    /// The command exited with code 0 after the member received a stop signal.
    Stopped,
    /// The command failed or violated the protocol.
    Failed(CommandFailure),
}

impl From<CommandError> for ProcessOutcome {
    fn from(error: CommandError) -> Self {
        Self::Failed(CommandFailure { error, last_stderr_line: None })
    }
}

/// Returns the first input line for the command of a group that stores state.
fn group_state_input_line(stored: Option<&Bytes>, initial: &str) -> Result<String, CliError> {
    let Some(state) = stored else { return Ok(format!("{{\"state\":{initial}}}\n")) };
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

/// Starts the command, sends it its input, and acknowledges its records. If this returns `Ok`, the command has exited.
pub(super) async fn run_process(
    attempt: Attempt<'_>,
    options: &ConsumeOptions,
    supervisor: &Supervisor,
) -> Result<ProcessOutcome, CliError> {
    let first = options
        .initial_state
        .as_ref()
        .map(|initial| group_state_input_line(attempt.state(), initial))
        .transpose()?;
    let pipe = pipe().and_then(|(stdin, other_end)| Ok((stdin, other_end.into_blocking_fd()?)));
    let (stdin, other_end) = pipe.map_err(wrap_action_error("create a pipe"))?;
    let mut slot = supervisor.reserve_slot()?;
    let command = SupervisedCommand::new(&options.command)
        .leave_descendants_running(options.allows_orphan_processes)
        .env("SEQUOR_CLUSTER_ID", &options.cluster_id)
        .stdin(other_end)
        .stdout(Stdio::piped());

    let mut outputs =
        slot.start(command.pipe_stderr(options.max_attempts.is_some() || attempt.is_retry()))?;
    let now = Instant::now();
    let mut process = CommandProcess {
        attempt,
        options,
        supervisor,
        slot,
        stdin: Some(stdin),
        unwritten_input: first.unwrap_or_default().as_bytes().into(),
        ack_reader: outputs.stdout.take().map(AckReader::new),
        tracker: AckTracker { group_stores_state: options.initial_state.is_some(), ..AckTracker::default() },
        prefetch_limit: options.prefetch.max_unacked_records,
        last_progress_at: now,
        next_poll_at: now + POLL_INTERVAL,
        revoked_exit_timer_start: now,
    };

    let last_stderr_line = supervisor::OutputForwarder::start(outputs);
    let ended = process.run().await?;
    process.slot.kill();
    process.slot.wait().await?;
    // After a signal, the supervisor waits for the last commit only while the slot is held.
    process.attempt.flush().await;

    let last_stderr_line = Some(last_stderr_line.wait_for_last_line().await).filter(|line| !line.is_empty());
    match ended {
        // The member was asked to stop, so no record is at fault and nothing is retried.
        ProcessOutcome::Failed(failed) if process.is_interrupted() => {
            Err(failed.error.exit_code().map_or_else(|| supervisor.stop_error(), CliError::Code))
        }
        ProcessOutcome::Failed(failed) => {
            Ok(ProcessOutcome::Failed(CommandFailure { last_stderr_line, ..failed }))
        }
        ended => Ok(ended),
    }
}

/// An event in the loop that drives the command.
enum ProcessEvent {
    /// A line of stdout, or `None` if the command closed stdout. The command may still be running.
    Line(Option<Vec<u8>>),
    Written(io::Result<usize>),
    Ended(Result<CommandExit, CliError>),
    /// The command acknowledged nothing within `--timeout`.
    AckTimeout,
    Poll,
    /// The next record, or `None` at the end of the input.
    Record(Option<TailRecord>),
}

struct CommandProcess<'a> {
    attempt: Attempt<'a>,
    options: &'a ConsumeOptions,
    supervisor: &'a Supervisor,
    slot: CommandSlot,
    /// The command's stdin. `None` once it has been closed.
    stdin: Option<Sender>,
    unwritten_input: BytesMut,
    ack_reader: Option<AckReader>,
    tracker: AckTracker,
    prefetch_limit: usize,
    /// When the command last acknowledged a record, or received one while it had none pending.
    last_progress_at: Instant,
    next_poll_at: Instant,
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

/// Completes shortly after the deadline. When a stopped process continues, tokio fires its timers before it notices the
/// acknowledgements that have arrived in the meantime.
async fn wait_for_ack_timeout(deadline: Instant) {
    sleep_until(deadline).await;
    sleep(Duration::from_millis(10)).await;
}

impl CommandProcess<'_> {
    async fn run(&mut self) -> Result<ProcessOutcome, CliError> {
        // The handler loop reports results that it cannot commit.
        while !self.attempt.is_rejected() {
            match self.next_event().await {
                ProcessEvent::Line(Some(line)) => {
                    if let Err(error) = self.handle_acks(&line).await {
                        return Ok(error.into());
                    }
                }
                ProcessEvent::Line(None) => self.ack_reader = None,
                ProcessEvent::Written(Ok(written)) => self.unwritten_input.advance(written),
                ProcessEvent::Written(Err(_closed)) => self.stdin = None,
                ProcessEvent::Ended(end) => return self.handle_exit(end).await,
                ProcessEvent::AckTimeout => {
                    return Ok(CommandError::AckTimeout(self.options.ack_timeout.unwrap_or_default()).into());
                }
                ProcessEvent::Poll => self.check_timeouts(),
                ProcessEvent::Record(Some(record)) => self.send_record(&record).await,
                ProcessEvent::Record(None) => {}
            }
        }
        Ok(ProcessOutcome::InputProcessed)
    }

    async fn next_event(&mut self) -> ProcessEvent {
        let is_input_complete = self.attempt.is_input_complete();
        if is_input_complete && self.unwritten_input.is_empty() {
            // Close stdin, so that the command sees EOF and exits.
            self.stdin = None;
        }

        let has_capacity = !is_input_complete
            && self.tracker.unacked.len() < self.prefetch_limit
            && self.unwritten_input.len() < UNWRITTEN_BYTES_MAX
            && self.stdin.is_some();
        let stdin = self.stdin.as_mut().filter(|_| !self.unwritten_input.is_empty());
        let timeout = self.options.ack_timeout.filter(|_| !self.tracker.unacked.is_empty());
        tokio::select! {
            biased;
            line = await_or_pending(self.ack_reader.as_mut().map(AckReader::next_line)) => ProcessEvent::Line(line),
            written = await_or_pending(stdin.map(|stdin| stdin.write(&self.unwritten_input))) => {
                ProcessEvent::Written(written)
            }
            end = self.slot.wait() => ProcessEvent::Ended(end),
            () = await_or_pending(timeout.map(|timeout| wait_for_ack_timeout(self.last_progress_at + timeout))) => {
                ProcessEvent::AckTimeout
            }
            () = sleep_until(self.next_poll_at) => ProcessEvent::Poll,
            record = self.attempt.next(), if has_capacity => ProcessEvent::Record(record),
        }
    }

    fn is_interrupted(&self) -> bool {
        matches!(
            self.supervisor.stop_reason(),
            Some(SupervisorStopReason::Signal(_) | SupervisorStopReason::Forced(_))
        )
    }

    async fn send_record(&mut self, record: &TailRecord) {
        match self.options.mode {
            DeliveryMode::ExactlyOnce => self.tracker.unacked.push_back(record.offset),
            DeliveryMode::AtMostOnce => {
                self.attempt.acknowledge(record.offset, Vec::new(), None).await;
                self.attempt.flush().await;
            }
        }
        self.unwritten_input
            .extend(serde_json::to_vec(&RecordJson::new(record)).expect("serializing to JSON cannot fail"));
        self.unwritten_input.extend(b"\n");
        if self.tracker.unacked.len() == 1 {
            self.last_progress_at = Instant::now();
        }
    }

    /// Passes on the acknowledgement in `line`, together with any others that are available without waiting.
    async fn handle_acks(&mut self, line: &[u8]) -> Result<(), CommandError> {
        let (Some(lines), DeliveryMode::ExactlyOnce) = (&mut self.ack_reader, self.options.mode) else {
            return Ok(());
        };

        let (acks, all_read) = lines.read_available_acks(line, &mut self.tracker).await;
        for ack in acks {
            self.attempt.acknowledge(ack.last, ack.output_records, ack.new_state).await;
        }
        // `--prefetch` also limits the records that a crash repeats.
        if self.options.prefetch.is_set_by_user {
            self.attempt.flush().await;
        }
        self.last_progress_at = Instant::now();
        all_read
    }

    /// Raises the prefetch limit of a stalled command, and stops a command that ignores the end of its term.
    fn check_timeouts(&mut self) {
        let is_stalled = self.tracker.unacked.len() >= self.prefetch_limit
            && self.last_progress_at.elapsed() > PREFETCH_STALL_TIMEOUT;
        if is_stalled && !self.options.prefetch.is_set_by_user {
            // The command may be waiting for a larger batch before it acknowledges.
            self.prefetch_limit *= 2;
            self.last_progress_at = Instant::now();
        }

        if self.stdin.is_some() || !self.tracker.unacked.is_empty() || !self.attempt.is_stopping() {
            self.revoked_exit_timer_start = Instant::now();
        } else if self.revoked_exit_timer_start.elapsed() > REVOKED_EXIT_TIMEOUT {
            // The command has processed all of its input but ignores EOF, so stop it to hand over the partition.
            self.slot.cancel();
        }
        self.next_poll_at = Instant::now() + POLL_INTERVAL;
    }

    /// Passes on the remaining acknowledgements, and classifies the command's exit.
    async fn handle_exit(&mut self, end: Result<CommandExit, CliError>) -> Result<ProcessOutcome, CliError> {
        let mut ack_result = Ok(());
        // The last acknowledgements may still be in the pipe.
        while let Some(lines) = &mut self.ack_reader
            && ack_result.is_ok()
            && let Ok(Some(line)) = timeout(OUTPUT_DRAIN_TIMEOUT, lines.next_line()).await
        {
            ack_result = self.handle_acks(&line).await;
        }
        self.attempt.flush().await;

        let is_idle = self.tracker.unacked.is_empty();
        let is_endless = !self.options.stops_at_end;
        let is_input_complete = self.attempt.is_input_complete();
        let is_complete = is_input_complete && self.unwritten_input.is_empty() && is_idle;
        Ok(match (end?, ack_result) {
            (_, Err(error)) => error.into(),
            (CommandExit::Cancelled | CommandExit::TimedOut, _) => ProcessOutcome::InputProcessed,
            (CommandExit::Code(0), _) if is_complete && !self.is_interrupted() => {
                ProcessOutcome::InputProcessed
            }
            (CommandExit::Code(0), _) if is_endless && self.is_interrupted() => ProcessOutcome::Stopped,
            (CommandExit::Code(0), _) if is_endless && !is_input_complete && is_idle => {
                CommandError::UnexpectedExit.into()
            }
            (CommandExit::Code(0), _) => CommandError::Unprocessed.into(),
            (CommandExit::Code(code), _) => CommandError::Exited(code).into(),
        })
    }
}
