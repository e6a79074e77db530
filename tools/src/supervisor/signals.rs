//! The signals that a holder listens for, in the words of the system and of the supervisor.

use rustix::process::Signal as Raw;

use sequor_supervisor::Signal;

use sequor_cli_common::{exit::Failure, interruption::Interruption};

/// Signals that mean nothing to this program, and perhaps something to its command.
pub(super) const OTHERS: &[Raw] = &[Raw::QUIT, Raw::USR1, Raw::USR2];

pub(super) fn raw(signal: Signal) -> Raw {
    match signal {
        Signal::HangUp => Raw::HUP,
        Signal::Interrupt => Raw::INT,
        Signal::Quit => Raw::QUIT,
        Signal::Terminate => Raw::TERM,
        Signal::User1 => Raw::USR1,
        Signal::User2 => Raw::USR2,
    }
}

pub(super) fn of(signal: Raw) -> Signal {
    match signal {
        Raw::HUP => Signal::HangUp,
        Raw::INT => Signal::Interrupt,
        Raw::QUIT => Signal::Quit,
        Raw::USR1 => Signal::User1,
        Raw::USR2 => Signal::User2,
        _ => Signal::Terminate,
    }
}

/// The error of a program that this signal has ended.
pub(super) fn failure(signal: Signal) -> Failure {
    match signal {
        Signal::HangUp => Interruption::HungUp.into(),
        Signal::Interrupt => Interruption::Interrupted.into(),
        Signal::Terminate => Interruption::Terminated.into(),
        other => Failure::Code(u8::try_from(128 + raw(other).as_raw()).unwrap_or(1)),
    }
}
