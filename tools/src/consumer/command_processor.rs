//! The handler loop's processor for a command: starts one process for each attempt, and describes its failures.

use std::pin::Pin;

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    terminal::{
        cluster_wait_notice::print_wait_notice,
        humanize::{format_count_with_noun, format_elapsed},
        sanitize::sanitize,
        shell_quoting,
    },
};
use sequor_client::{
    ConsumerError,
    processor::{Attempt, AttemptError, FailureAction, FailureReport, OutageEvidence, Processor},
};

use super::{
    command_error::{CommandError, CommandFailure},
    command_process::{ProcessOutcome, run_process},
    member_exit::MemberExit,
    options::ConsumeOptions,
};
use crate::supervisor::{LockLostError, Supervisor};

/// Runs the command for the active member of a group, or of a partition.
pub(super) struct CommandProcessor<'a> {
    pub(super) options: &'a ConsumeOptions,
    pub(super) supervisor: &'a Supervisor,
    pub(super) exit: &'a MemberExit,
}

impl Processor for CommandProcessor<'_> {
    fn process<'a>(
        &'a mut self,
        attempt: Attempt<'a>,
    ) -> Pin<Box<dyn Future<Output = Result<(), AttemptError>> + Send + 'a>> {
        Box::pin(async move {
            let result = match run_process(attempt, self.options, self.supervisor).await {
                Ok(ProcessOutcome::InputProcessed) => return Ok(()),
                Ok(ProcessOutcome::Failed(failure)) => {
                    return Err(AttemptError::Failed(failure.error.failure_cause(), failure.into()));
                }
                Ok(ProcessOutcome::Stopped) => Ok(()),
                Err(failure) if failure.is::<LockLostError>() => return Err(AttemptError::lock_lost()),
                Err(failure) => Err(failure),
            };
            self.exit.set(result);
            Err(AttemptError::Stopped)
        })
    }

    fn report(&mut self, report: &FailureReport<'_>) {
        let offset = report.offset.unwrap_or(report.group.position);
        let rejected_results = report.error.downcast_ref::<ConsumerError>().map(|source| CommandFailure {
            error: CommandError::InvalidResults { offset, source: source.clone() },
            last_stderr_line: None,
        });
        let failure = rejected_results.as_ref().or(report.error.downcast_ref::<CommandFailure>());
        let failure = failure.expect("an attempt fails in its command or in its commit");
        let outage = report.outage.map(|evidence| describe_outage(report, evidence));

        let message = match report.action {
            FailureAction::Retry(backoff) => {
                let outage = outage.map(|reason| format!(". {reason}")).unwrap_or_default();
                format!("{failure}; retrying in {}{outage}", format_elapsed(backoff))
            }
            FailureAction::DeadLetter => {
                let attempts =
                    format_count_with_noun(self.options.max_attempts.unwrap_or(1).into(), "attempt");
                format!("{failure}: offset {offset} is a dead letter after {attempts}")
            }
            FailureAction::DeadLetterAgain => format!("{failure}: offset {offset} is a dead letter again"),
            FailureAction::SkipTrimmed => {
                format!("{failure}: offset {offset} is trimmed, so it has no dead letter")
            }
            FailureAction::Stop => return self.exit.set(Err(exit_error(report, &failure.error, outage))),
        };

        // Prefix the message with the partition's name, because a member can have several partitions.
        match report.group.filter.partition {
            Some(_) => print_wait_notice(&format!("{}: {message}", sanitize(&report.group.name))),
            None => print_wait_notice(&message),
        }
    }

    fn stores_state(&self) -> bool {
        self.options.initial_state.is_some()
    }

    fn stages_large_results(&self) -> bool {
        false
    }
}

/// Explains why the group is stuck at its record, and how to continue.
fn describe_outage(report: &FailureReport<'_>, evidence: OutageEvidence) -> String {
    match evidence {
        OutageEvidence::FailsOnEmptyInput => {
            "The command also fails on empty input, so no record becomes a dead letter".to_owned()
        }
        OutageEvidence::ConsecutiveDeadLetters => format!(
            "Offset {} was not made a dead letter, because the command also failed on the {} before it. Once the \
             command works again, `sequor consumer dead-letters {} --retry` retries those. If the records are at \
             fault, raise --max-consecutive-dead-letters",
            report.group.position,
            format_count_with_noun(report.group.consecutive_dead_letters.into(), "record"),
            shell_quoting::quote_path(report.group.parent_or_own_name().as_ref())
        ),
    }
}

/// Returns the error with which the member exits. Its exit code is that of the command.
fn exit_error(report: &FailureReport<'_>, error: &CommandError, outage: Option<String>) -> CliError {
    let hint = outage
        .unwrap_or_else(|| error.recovery_hint(&report.group.name, report.group.position, report.offset));
    let mut failure = CliExitCode::Error.with_message(format!("{error}. {hint}"));
    if let Some(source) = std::error::Error::source(error) {
        failure = failure.caused_by(source);
    }

    let Some(code) = error.exit_code() else { return failure };
    // Print the message here, because `CliError::Code` carries only the exit code.
    let _reported = failure.print_to_stderr("sequor");
    CliError::Code(code)
}
