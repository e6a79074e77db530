//! What a group's command did wrong.

use std::time::Duration;

use rustix::process::Signal;
use thiserror::Error;

use sequor_client::{ConsumerError, protocol::Offset};

use crate::supervisor::by_signal;
use sequor_cli_common::terminal::{shell, visible::visible};

/// See the file's header.
#[derive(Debug, Error)]
pub(super) enum Fault {
    /// It has ended with this code, which is not 0.
    #[error("the command {}", ending(*.0))]
    Ended(u8),
    /// It has ended with code 0 and without some acknowledgements.
    #[error("the command has ended before it had acknowledged all records")]
    Unprocessed,
    /// It has ended with code 0, and the group has no end.
    #[error("the command has ended by itself, with exit code 0, and without --until-end it has to go on")]
    Left,
    /// It has acknowledged nothing for too long, and was killed.
    #[error("the command has acknowledged nothing for {}, and was killed", humantime::format_duration(*.0))]
    Silent(Duration),
    /// It printed a line that is not an acknowledgement.
    #[error(
        "the command has to print lines like {{\"ack\":7,\"results\":[\"text\",{{\"key\":\"k\",\"value\":\"text\"}}]}}, \
         and printed {}",
        visible(.line)
    )]
    Word {
        /// The line.
        line: String,
        /// What is wrong with it.
        source: serde_json::Error,
    },
    /// It acknowledged a record that it was not given.
    #[error("the command has acknowledged offset {0}, which it was not given")]
    Unknown(Offset),
    /// It acknowledged a record for the second time.
    #[error(
        "the command has acknowledged offset {offset} after offset {last}: each `ack` counts for all records before \
         it, too, so they are processed"
    )]
    Again {
        /// Offset of the record.
        offset: Offset,
        /// The newest offset that it had acknowledged before.
        last: Offset,
    },
    /// It gave a state that would be lost.
    #[error("the command has printed a `state`, and nobody keeps it: start the group with --state INITIAL")]
    Stateless,
    /// What it gave cannot be written.
    #[error("the results for offset {offset} cannot be written")]
    Results {
        /// The offset that it acknowledged.
        offset: Offset,
        /// The cause.
        source: ConsumerError,
    },
}

/// Signals that come from outside of a program: from a person, a supervisor, or a machine without memory.
const FROM_OUTSIDE: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::KILL, Signal::TERM];

/// The number of the signal that a shell's exit code stands for.
fn signal(code: u8) -> Option<i32> {
    by_signal(code).map(Into::into)
}

fn ending(code: u8) -> String {
    let Some(number) = signal(code) else { return format!("has ended with exit code {code}") };
    let name = match Signal::from_named_raw(number) {
        Some(Signal::HUP) => " (SIGHUP)",
        Some(Signal::INT) => " (SIGINT)",
        Some(Signal::ABORT) => " (SIGABRT)",
        Some(Signal::KILL) => " (SIGKILL)",
        Some(Signal::SEGV) => " (SIGSEGV)",
        Some(Signal::TERM) => " (SIGTERM)",
        _ => "",
    };
    format!("was ended by signal {number}{name}")
}

impl Fault {
    /// Whether somebody else has ended the command, so that no record can be blamed.
    pub(super) fn is_from_outside(&self) -> bool {
        let Self::Ended(code) = self else { return false };
        signal(*code).is_some_and(|number| FROM_OUTSIDE.iter().any(|signal| signal.as_raw() == number))
    }

    /// Whether the next attempt would end in the same way, whatever the record is.
    pub(super) fn is_lasting(&self) -> bool {
        matches!(self, Self::Ended(126 | 127) | Self::Unknown(_) | Self::Again { .. } | Self::Stateless)
    }

    /// Whether the record that the command had can be the cause.
    fn may_be_of_record(&self) -> bool {
        !self.is_lasting() && !self.is_from_outside() && !matches!(self, Self::Word { .. })
    }

    /// The exit code of the command, if it has failed with one.
    pub(super) fn code(&self) -> Option<u8> {
        if let Self::Ended(code) = self { Some(*code) } else { None }
    }

    /// Where the group stands now, and how it goes on without the record, if that can be at fault.
    pub(super) fn way_on(&self, group: &str, position: Offset, record: Option<Offset>) -> String {
        let (shown, word) = (visible(group), shell::word(group.as_ref()));
        let stands = format!("Group {shown} stands at offset {position}");
        match (self, record.filter(|record| *record >= position)) {
            (Self::Again { offset, .. }, _) => {
                format!("{stands}: `sequor consumer seek {word} {offset} --yes` goes back")
            }
            (_, Some(record)) if self.may_be_of_record() => {
                format!(
                    "{stands}. If a record is at fault, --set-aside-after 3 finds it, puts it aside and goes on. \
                     `sequor consumer seek {word} {}` leaves out offset {record} for ever",
                    record.plus(1)
                )
            }
            _ => stands,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_not_blamed_for_signals_from_outside() {
        for (code, is_from_outside, told) in [
            (1, false, "the command has ended with exit code 1"),
            (128, false, "the command has ended with exit code 128"),
            (134, false, "the command was ended by signal 6 (SIGABRT)"),
            (137, true, "the command was ended by signal 9 (SIGKILL)"),
            (255, false, "the command has ended with exit code 255"),
        ] {
            let fault = Fault::Ended(code);
            assert_eq!((fault.is_from_outside(), &*fault.to_string()), (is_from_outside, told));
        }
    }

    #[test]
    fn it_is_said_how_the_group_goes_on() {
        let told = |fault: Fault| fault.way_on("my group", Offset(2), Some(Offset(4)));
        let stands = "Group my group stands at offset 2";
        assert_eq!(
            told(Fault::Ended(1)),
            format!(
                "{stands}. If a record is at fault, --set-aside-after 3 finds it, puts it aside and goes on. `sequor \
                 consumer seek 'my group' 5` leaves out offset 4 for ever"
            )
        );
        let word = serde_json::from_str::<u8>("x").unwrap_err();
        for innocent in
            [Fault::Ended(127), Fault::Ended(137), Fault::Word { line: "x".to_owned(), source: word }]
        {
            assert_eq!(told(innocent), stands, "nobody is told to leave out a record that is not at fault");
        }
    }
}
