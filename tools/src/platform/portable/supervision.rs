//! Rejects process supervision. macOS has no child subreaper and no parent-death signal, so a child process could
//! outlive its lease.
//!
//! Subcommands fail in [`require_linux`]. If one omitted that call, it would still fail before it starts a process.

use std::{convert::Infallible, ffi::CStr, io};

use rustix::{
    net::{RecvFlags, SendFlags, SocketFlags},
    process::Signal,
    pty::OpenptFlags,
    time::{ClockId, clock_gettime},
};
use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_supervisor::TimeSinceBoot;

pub(crate) const SOCKET_CLOEXEC: SocketFlags = SocketFlags::empty();
pub(crate) const RECV_CLOEXEC: RecvFlags = RecvFlags::empty();
pub(crate) const SEND_NOSIGNAL: SendFlags = SendFlags::empty();
pub(crate) const OPENPT_CLOEXEC: OpenptFlags = OpenptFlags::empty();

pub(crate) fn require_linux(subcommand: &str) -> Result<(), CliError> {
    Err(CliExitCode::Error.with_message(format!(
        "nothing was done: `sequor {subcommand}` needs Linux, because this system cannot guarantee that child \
         processes stop when their lease is lost. Run it in a Linux container or virtual machine"
    )))
}

pub(crate) fn become_subreaper() -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn set_parent_death_signal(_signal: Signal) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn set_process_name(_name: &CStr) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn time_since_boot() -> TimeSinceBoot {
    clock_gettime(ClockId::Monotonic).try_into().unwrap_or_default()
}

/// A timer that cannot be created on this system.
#[derive(Debug)]
pub(crate) struct BootClockTimer(Infallible);

impl BootClockTimer {
    pub(crate) fn new() -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) async fn sleep_until(&self, _deadline: Option<TimeSinceBoot>) {
        match self.0 {}
    }
}
