//! The main loop of an active group member: runs the command until the group reaches its end, and handles failures.
//!
//! With `--max-attempts N`, [`RestartBackoffState`] decides whether a failing record is retried or becomes a dead
//! letter. Without it, the member exits when its command fails, and prints the group's position.

use std::{
    ffi::OsString,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode, cause_messages},
    global_flags::GlobalArgs,
    signals::ShutdownSignalListener,
    terminal::{
        cluster_wait_notice::print_wait_notice,
        humanize::{format_count_with_noun, format_elapsed},
        sanitize::sanitize,
        shell_quoting,
    },
};
use sequor_client::{Client, Consumer, ConsumerError, protocol::Offset};
use sequor_supervisor::restart_policy::{
    CommandFailureCause, DeadLetterPolicy, RestartBackoffState, RestartDecision,
};
use tokio::time::{sleep, timeout};

use super::{
    command_process::{AttemptFailure, AttemptInput, AttemptOutcome, run_attempt},
    options::ConsumeOptions,
};
use crate::supervisor::{FORWARD_SIGNALS, Supervisor, SupervisorStopReason, lock_lost_error};

/// Timeout for reporting a failure of the command to the cluster.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of dead letters that one process of the command retries. `RETRIED_BYTES_MAX` limits their total size
/// in bytes.
const RETRIED_MAX: usize = 100;
const RETRIED_BYTES_MAX: usize = 4 << 20;
/// After retrying dead letters for this long, the member switches back to records from the log.
const RETRY_TIME_SLICE: Duration = Duration::from_secs(5);

/// Runs the command until it has processed all of its records, or fails.
pub(super) async fn process_records(
    client: &Client,
    mut consumer: Consumer,
    options: &ConsumeOptions,
    (command, global): (&[OsString], &GlobalArgs),
    interruptions: &mut ShutdownSignalListener,
) -> Result<(), CliError> {
    if options.initial_state.is_none() && consumer.state().is_some() {
        return Err(CliExitCode::Precondition.with_message(format!(
            "no record was processed: group {} stores state, but --state was not given, so the command would not \
             receive that state. Pass --state, as in earlier runs",
            sanitize(&consumer.group().name)
        )));
    }

    let supervisor = Supervisor::new(consumer.lock().validity(), FORWARD_SIGNALS, global);
    let mut active = ActiveMember {
        log_record_backoff: RestartBackoffState::new(consumer.group().failures > 0),
        dead_letter_backoff: RestartBackoffState::new(false),
        dead_letter_retry_start: None,
        consumer: &mut consumer,
        options,
        argv_and_supervisor: (command, &supervisor),
    };
    let done = supervisor.supervise(interruptions, active.process_records(client)).await;
    if done.is_ok() && consumer.is_revoked() {
        supervisor.release_lease(consumer.leave()).await;
    }

    match done.map_err(
        |failure| if failure == lock_lost_error() { options.session_expired_error() } else { failure },
    ) {
        // A member that was asked to stop does not rejoin.
        Err(failure)
            if options.should_rejoin(&failure)
                && !matches!(supervisor.stop_reason(), None | Some(SupervisorStopReason::Lost)) =>
        {
            Err(supervisor.stop_error())
        }
        done => done,
    }
}

/// The active member of a group, or of a partition.
struct ActiveMember<'a> {
    consumer: &'a mut Consumer,
    options: &'a ConsumeOptions,
    argv_and_supervisor: (&'a [OsString], &'a Supervisor),
    log_record_backoff: RestartBackoffState,
    dead_letter_backoff: RestartBackoffState,
    /// When the member switched from log records to retried dead letters.
    dead_letter_retry_start: Option<Instant>,
}

impl ActiveMember<'_> {
    async fn process_records(&mut self, client: &Client) -> Result<(), CliError> {
        loop {
            let input = self.next_attempt_input().await?;
            let is_retried = matches!(input, AttemptInput::Retried(_));
            match run_attempt(self.consumer, (self.options, input), self.argv_and_supervisor).await? {
                AttemptOutcome::AtEnd if self.consumer.has_retry().await? => {}
                AttemptOutcome::Stopped | AttemptOutcome::AtEnd => {
                    let Some(end) = self.options.stop_offset else { return Ok(()) };
                    return commit_past_filtered_records(client, self.consumer, end).await;
                }
                AttemptOutcome::InputProcessed if self.consumer.is_revoked() => return Ok(()),
                AttemptOutcome::InputProcessed if is_retried => self.dead_letter_backoff.on_success(),
                AttemptOutcome::InputProcessed => self.log_record_backoff.on_success(),
                AttemptOutcome::Failed(failure_info)
                    if is_retried && failure_info.may_be_caused_by_record() =>
                {
                    self.on_dead_letter_retry_failure(failure_info).await?;
                }
                AttemptOutcome::Failed(failure_info) => self.on_command_failure(failure_info).await?,
            }
        }
    }

    /// Returns the input for the next process of the command.
    async fn next_attempt_input(&mut self) -> Result<AttemptInput, ConsumerError> {
        let mut records = Vec::new();
        let mut bytes = 0;
        let since = *self.dead_letter_retry_start.get_or_insert_with(Instant::now);
        let records_max = self
            .dead_letter_backoff
            .max_records_per_process()
            .min(self.options.prefetch.max_unacked_records)
            .min(RETRIED_MAX);

        while since.elapsed() < RETRY_TIME_SLICE
            && records.len() < records_max
            && bytes < RETRIED_BYTES_MAX
            && let Some(retried) = self.consumer.next_retry().await?
        {
            bytes += retried.value.as_ref().map_or(0, bytes::Bytes::len);
            records.push(retried);
        }

        if records.is_empty() {
            self.dead_letter_retry_start = None;
            return Ok(AttemptInput::Next(self.log_record_backoff.max_records_per_process()));
        }
        Ok(AttemptInput::Retried(records))
    }

    fn log(&self, message: &str) {
        // Prefix the message with the partition's name, because a member can have several partitions.
        match self.consumer.group().filter.partition {
            Some(_) => print_wait_notice(&format!("{}: {message}", sanitize(&self.consumer.group().name))),
            None => print_wait_notice(message),
        }
    }

    /// Handles a failure of the command on retried dead letters.
    async fn on_dead_letter_retry_failure(&mut self, failure_info: AttemptFailure) -> Result<(), CliError> {
        self.dead_letter_backoff.limit_to_one_record();
        if let Some(record) = failure_info.failing_record() {
            self.consumer.dead_letter(record, failure_info.message_with_stderr()).await?;
            self.log(&format!(
                "{}: offset {record} is a dead letter again",
                failure_info.message_with_stderr()
            ));
            self.options.dead_letter_count.fetch_add(1, Ordering::Relaxed);
        }
        Ok(self.consumer.rewind().await?)
    }

    /// Handles a failure of the command. Returns when the command should be restarted.
    async fn on_command_failure(&mut self, failure_info: AttemptFailure) -> Result<(), CliError> {
        // Reporting the failure is best effort: without the report, `sequor check` still detects the unprocessed
        // records.
        let _best_effort =
            timeout(REPORT_TIMEOUT, self.consumer.report_fault(failure_info.error.to_string())).await;
        let Some(policy) = self.options.dead_letter_policy.filter(|_| !failure_info.error.is_permanent())
        else {
            return Err(self.member_exit_error(&failure_info, None));
        };

        self.consumer.rewind().await?;
        let consecutive_dead_letters = self.consumer.group().consecutive_dead_letters;
        let suspect = match failure_info.failing_record() {
            Some(_) => CommandFailureCause::Record {
                failures: self.consumer.record_failure().await?,
                consecutive_dead_letters,
            },
            None if failure_info.error.is_external_kill() => CommandFailureCause::External,
            None => CommandFailureCause::Records,
        };

        let (failure_info, outage) = match self.log_record_backoff.on_failure(suspect, policy) {
            RestartDecision::Retry => (failure_info, None),
            RestartDecision::Outage => (failure_info, Some(self.stuck_group_hint())),
            // Probe with empty input: a command that fails even then would fail on every record.
            RestartDecision::DeadLetter => {
                match run_attempt(
                    self.consumer,
                    (self.options, AttemptInput::Next(0)),
                    self.argv_and_supervisor,
                )
                .await?
                {
                    AttemptOutcome::Failed(broken) => (
                        broken,
                        Some(
                            "The command also fails on empty input, so no record becomes a dead letter"
                                .to_owned(),
                        ),
                    ),
                    _ => return self.dead_letter_record(&failure_info, policy).await,
                }
            }
        };

        // With `--until-end`, fail instead of retrying forever.
        if outage.is_some() && self.options.stops_at_end {
            return Err(self.member_exit_error(&failure_info, outage));
        }

        let pause = self.log_record_backoff.next_backoff();
        let outage = outage.map(|reason| format!(". {reason}")).unwrap_or_default();
        self.log(&format!(
            "{}; retrying in {}{outage}",
            failure_info.message_with_stderr(),
            format_elapsed(pause)
        ));
        sleep(pause).await;
        Ok(())
    }

    async fn dead_letter_record(
        &mut self,
        failure_info: &AttemptFailure,
        policy: DeadLetterPolicy,
    ) -> Result<(), CliError> {
        self.log_record_backoff.reset_backoff();
        let record = failure_info.failing_record().expect("only a suspect record becomes a dead letter");
        // The member has rewound since it delivered the record. With `--skip-trimmed`, the record may be gone by now.
        if self.consumer.next_before(record.plus(1)).await?.is_none() {
            return Ok(());
        }
        self.consumer.dead_letter(record, failure_info.message_with_stderr()).await?;
        self.consumer.rewind().await?;
        let attempts = format_count_with_noun(policy.max_attempts.into(), "attempt");
        self.log(&format!(
            "{}: offset {record} is a dead letter after {attempts}",
            failure_info.message_with_stderr()
        ));
        self.options.dead_letter_count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Returns a message that explains why the group is stuck at this record, and how to continue.
    fn stuck_group_hint(&self) -> String {
        let group = self.consumer.group();
        format!(
            "Offset {} was not made a dead letter, because the command also failed on the {} before it. Once the \
             command works again, `sequor consumer dead-letters {} --retry` retries those. If the records are at \
             fault, raise --max-consecutive-dead-letters",
            group.position,
            format_count_with_noun(group.consecutive_dead_letters.into(), "record"),
            shell_quoting::quote_path(group.parent_or_own_name().as_ref())
        )
    }

    /// Returns the error with which the member exits. Its exit code is that of the command.
    fn member_exit_error(&self, failure_info: &AttemptFailure, hint: Option<String>) -> CliError {
        let group = self.consumer.group();
        let fault = &failure_info.error;
        let hint = hint
            .unwrap_or_else(|| fault.recovery_hint(&group.name, group.position, failure_info.first_unacked));
        let failure = CliError::Message {
            exit: CliExitCode::Error,
            text: format!("{fault}. {hint}"),
            causes: cause_messages(fault),
        };
        let Some(code) = fault.exit_code() else { return failure };
        // Print the message here, because `CliError::Code` carries only the exit code.
        let _reported = failure.print_to_stderr("sequor");
        CliError::Code(code)
    }
}

/// Advances the group's position past the newly written records that its filter skips (mostly its own results), up to
/// the first record that it must process. All partitions stop at `end`, so that the partition count can be changed
/// afterwards.
async fn commit_past_filtered_records(
    client: &Client,
    consumer: &mut Consumer,
    end: Offset,
) -> Result<(), CliError> {
    let end = match consumer.group().filter.partition {
        Some(_) => end,
        None => client.bounds(consumer.group().filter.topic.as_deref()).await?.end,
    };
    match consumer.next_before(end).await {
        // The partition's next owner advances the position.
        Err(ConsumerError::Superseded) if consumer.is_revoked() => return Ok(()),
        next => drop(next?),
    }

    consumer.commit_skipped(end).await?;
    Ok(())
}

impl AttemptFailure {
    /// Returns the error message, followed by the last line of the command's stderr.
    fn message_with_stderr(&self) -> String {
        let mut reason = self.error.to_string();
        let causes = cause_messages(&self.error);
        causes.iter().chain(&self.last_stderr_line).for_each(|more| reason += &format!(": {more}"));
        reason
    }

    /// Returns whether one of the unacknowledged records may have caused this failure.
    fn may_be_caused_by_record(&self) -> bool {
        self.first_unacked.is_some() && !self.error.is_external_kill() && !self.error.is_permanent()
    }

    /// Returns the record that caused the failure, if it has been isolated.
    fn failing_record(&self) -> Option<Offset> {
        self.first_unacked.filter(|_| self.is_single_unacked_record && self.may_be_caused_by_record())
    }
}
