//! Converts between OS signals and the supervisor's signal type.

use rustix::process::Signal as Raw;
use sequor_cli_common::{exit_codes::CliError, signals::ShutdownSignal};
use sequor_supervisor::UnixSignal;

/// Signals that sequor does not use itself, but that a supervised command may use.
pub(super) const EXTRA_SIGNALS: &[Raw] = &[Raw::QUIT, Raw::USR1, Raw::USR2];

pub(super) fn to_os_signal(signal: UnixSignal) -> Raw {
    match signal {
        UnixSignal::HangUp => Raw::HUP,
        UnixSignal::Interrupt => Raw::INT,
        UnixSignal::Quit => Raw::QUIT,
        UnixSignal::Terminate => Raw::TERM,
        UnixSignal::User1 => Raw::USR1,
        UnixSignal::User2 => Raw::USR2,
    }
}

pub(super) fn from_os_signal(signal: Raw) -> UnixSignal {
    match signal {
        Raw::HUP => UnixSignal::HangUp,
        Raw::INT => UnixSignal::Interrupt,
        Raw::QUIT => UnixSignal::Quit,
        Raw::USR1 => UnixSignal::User1,
        Raw::USR2 => UnixSignal::User2,
        _ => UnixSignal::Terminate,
    }
}

/// Returns the failure of a program that this signal stopped.
pub(super) fn stopped_by_signal_error(signal: UnixSignal) -> CliError {
    match signal {
        UnixSignal::HangUp => ShutdownSignal::HungUp.into(),
        UnixSignal::Interrupt => ShutdownSignal::Interrupted.into(),
        UnixSignal::Terminate => ShutdownSignal::Terminated.into(),
        other => CliError::Code(u8::try_from(128 + to_os_signal(other).as_raw()).unwrap_or(1)),
    }
}
