//! The ways in which a consumer command can fail.

use std::{fmt, time::Duration};

use rustix::process::Signal;
use sequor_cli_common::{
    exit_codes::cause_messages,
    terminal::{sanitize::sanitize, shell_quoting},
};
use sequor_client::{ConsumerError, processor::FailureCause, protocol::Offset};
use thiserror::Error;

use crate::supervisor::signal_from_exit_code;

/// A failure of a consumer command: a bad exit, a timeout or a violation of the acknowledgement protocol.
#[derive(Debug, Error)]
pub(super) enum CommandError {
    /// The command exited with this non-zero code.
    #[error("the command {}", describe_exit(*.0))]
    Exited(u8),
    /// The command exited with code 0 but left records unacknowledged.
    #[error("the command exited before acknowledging all records")]
    Unprocessed,
    /// The command exited with code 0, although the group runs without `--until-end`.
    #[error("the command exited with code 0, but it must keep running unless --until-end is set")]
    UnexpectedExit,
    /// The command acknowledged nothing within the timeout, and was killed.
    #[error("the command acknowledged nothing for {}, and was killed", humantime::format_duration(*.0))]
    AckTimeout(Duration),
    /// The command printed a line that is not an acknowledgement.
    #[error(
        "the command must print lines like \
         {{\"ack\":7,\"results\":[\"text\",{{\"key\":\"k\",\"value\":\"text\"}}]}}, but printed {}",
        sanitize(.line)
    )]
    InvalidAck {
        /// The invalid line.
        line: String,
        /// The parse error.
        source: serde_json::Error,
    },
    /// The command acknowledged a record that it did not receive.
    #[error("the command acknowledged offset {0}, which it did not receive")]
    UnknownOffset(Offset),
    /// The command acknowledged a record that was already acknowledged.
    #[error(
        "the command acknowledged offset {offset} after offset {last}: an `ack` is cumulative, so all earlier \
         records already count as processed"
    )]
    DuplicateAck {
        /// Offset of the record.
        offset: Offset,
        /// The highest offset acknowledged before.
        last: Offset,
    },
    /// The command set a state, but the group does not store one.
    #[error(
        "the command printed a `state`, but the group does not store state: start it with --state INITIAL"
    )]
    StateNotEnabled,
    /// The command's results cannot be appended.
    #[error("the results for offset {offset} that the command printed cannot be written to the log")]
    InvalidResults {
        /// The acknowledged offset.
        offset: Offset,
        /// Why the result records cannot be appended.
        source: ConsumerError,
    },
}

/// A failure of the command. Its message has all causes, followed by the last line of the command's stderr.
#[derive(Debug)]
pub(super) struct CommandFailure {
    pub(super) error: CommandError,
    /// The last line of the command's stderr, if it was captured.
    pub(super) last_stderr_line: Option<String>,
}

impl fmt::Display for CommandFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.error)?;
        let causes = cause_messages(&self.error);
        causes.iter().chain(&self.last_stderr_line).try_for_each(|cause| write!(formatter, ": {cause}"))
    }
}

impl std::error::Error for CommandFailure {}

/// Signals that are sent to a process externally: by a user, a service manager or the OOM killer.
const EXTERNAL_SIGNALS: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::KILL, Signal::TERM];

/// Returns the signal number that a shell-style exit code (128 + signal) stands for.
fn terminating_signal(code: u8) -> Option<i32> {
    signal_from_exit_code(code).map(Into::into)
}

fn describe_exit(code: u8) -> String {
    let Some(number) = terminating_signal(code) else { return format!("exited with code {code}") };
    let name = match Signal::from_named_raw(number) {
        Some(Signal::HUP) => " (SIGHUP)",
        Some(Signal::INT) => " (SIGINT)",
        Some(Signal::ABORT) => " (SIGABRT)",
        Some(Signal::KILL) => " (SIGKILL)",
        Some(Signal::SEGV) => " (SIGSEGV)",
        Some(Signal::TERM) => " (SIGTERM)",
        _ => "",
    };
    format!("was killed by signal {number}{name}")
}

impl CommandError {
    /// Returns whether the command was killed externally, in which case no record is at fault.
    fn is_external_kill(&self) -> bool {
        let Self::Exited(code) = self else { return false };
        terminating_signal(*code)
            .is_some_and(|number| EXTERNAL_SIGNALS.iter().any(|signal| signal.as_raw() == number))
    }

    /// Returns whether another attempt would fail in the same way, regardless of the record.
    fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::Exited(126 | 127)
                | Self::UnknownOffset(_)
                | Self::DuplicateAck { .. }
                | Self::StateNotEnabled
        )
    }

    /// Classifies this failure for the handler loop.
    pub(super) fn failure_cause(&self) -> FailureCause {
        if self.is_permanent() {
            FailureCause::Permanent
        } else if self.is_external_kill() {
            FailureCause::External
        } else {
            FailureCause::Record
        }
    }

    /// Returns whether the record being processed may have caused this failure.
    fn may_be_caused_by_record(&self) -> bool {
        !self.is_permanent() && !self.is_external_kill() && !matches!(self, Self::InvalidAck { .. })
    }

    /// Returns the exit code of the command, if it failed with one.
    pub(super) fn exit_code(&self) -> Option<u8> {
        if let Self::Exited(code) = self { Some(*code) } else { None }
    }

    /// Returns a message with the group's position and, if the record can be at fault, how to continue without it.
    pub(super) fn recovery_hint(&self, group: &str, position: Offset, record: Option<Offset>) -> String {
        let display_name = sanitize(group);
        let quoted = shell_quoting::quote_path(group.as_ref());
        let prefix = format!("Group {display_name} is at offset {position}");
        match (self, record.filter(|record| *record >= position)) {
            (Self::DuplicateAck { offset, .. }, _) => {
                format!("{prefix}: `sequor consumer seek {quoted} {offset} --yes` rewinds it")
            }
            (_, Some(record)) if self.may_be_caused_by_record() => {
                format!(
                    "{prefix}. If a record is at fault, --max-attempts 3 isolates it, makes it a dead letter and \
                     continues. `sequor consumer seek {quoted} {}` skips offset {record} permanently",
                    record.plus(1)
                )
            }
            _ => prefix,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn external_signals_are_not_attributed_to_a_record() {
        for (code, is_from_outside, message) in [
            (1, false, "the command exited with code 1"),
            (128, false, "the command exited with code 128"),
            (134, false, "the command was killed by signal 6 (SIGABRT)"),
            (137, true, "the command was killed by signal 9 (SIGKILL)"),
            (255, false, "the command exited with code 255"),
        ] {
            let fault = CommandError::Exited(code);
            assert_eq!((fault.is_external_kill(), &*fault.to_string()), (is_from_outside, message));
        }
    }

    #[test]
    fn recovery_hint_suggests_skipping_only_a_suspect_record() {
        let message = |fault: CommandError| fault.recovery_hint("my group", Offset(2), Some(Offset(4)));
        let prefix = "Group my group is at offset 2";
        assert_eq!(
            message(CommandError::Exited(1)),
            format!(
                "{prefix}. If a record is at fault, --max-attempts 3 isolates it, makes it a dead letter and \
                 continues. `sequor consumer seek 'my group' 5` skips offset 4 permanently"
            )
        );

        let quoted = serde_json::from_str::<u8>("x").unwrap_err();
        for unrelated in [
            CommandError::Exited(127),
            CommandError::Exited(137),
            CommandError::InvalidAck { line: "x".to_owned(), source: quoted },
        ] {
            assert_eq!(message(unrelated), prefix, "must not suggest skipping a record that is not at fault");
        }
    }
}
