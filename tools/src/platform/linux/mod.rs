//! The implementation for Linux.

mod boottime_clock;
mod measurements;

use std::{ffi::CStr, io, num::NonZeroU64, time::Duration};

use rustix::{
    net::{RecvFlags, SendFlags, SocketFlags},
    process::{Signal, getpid, set_child_subreaper, set_parent_process_death_signal},
    pty::OpenptFlags,
    thread::{set_current_timer_slack, set_name},
};
use sequor_cli_common::exit_codes::CliError;

pub(crate) use self::{boottime_clock::*, measurements::*};

pub(crate) const SOCKET_CLOEXEC: SocketFlags = SocketFlags::CLOEXEC;
pub(crate) const RECV_CLOEXEC: RecvFlags = RecvFlags::CMSG_CLOEXEC;
pub(crate) const SEND_NOSIGNAL: SendFlags = SendFlags::NOSIGNAL;
pub(crate) const OPENPT_CLOEXEC: OpenptFlags = OpenptFlags::CLOEXEC;

/// Timer slack in nanoseconds: how late the kernel may fire a timer.
const TIMER_SLACK_NS: u64 = 1_000;

/// Checks that this system can supervise the child processes of a subcommand.
pub(crate) fn require_linux(_subcommand: &str) -> Result<(), CliError> {
    Ok(())
}

/// Makes this process the parent of its orphaned descendants.
pub(crate) fn become_subreaper() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Asks the kernel to send `signal` to this process when its parent dies.
pub(crate) fn set_parent_death_signal(signal: Signal) -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(signal))?)
}

/// Sets the name of this process. The caller must be the main thread.
pub(crate) fn set_process_name(name: &CStr) -> io::Result<()> {
    Ok(set_name(name)?)
}

/// Lowers the timer slack of the calling thread. If that fails, the default of 50 microseconds applies.
pub(crate) fn request_precise_timers() {
    let _best_effort = set_current_timer_slack(NonZeroU64::new(TIMER_SLACK_NS));
}

/// Returns the timeout with which `poll` returns no later than after `wait`.
pub(crate) fn poll_timeout(wait: Duration) -> Duration {
    wait
}
