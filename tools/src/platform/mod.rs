//! Process supervision, timers and measurements, which differ between operating systems.
//!
//! `descendant_processes` and `proc_files` compile everywhere, but only work after [`require_linux`] has succeeded.
//!
//! `linux` and `portable` have the same interface. `--cfg sequor_portable` selects `portable` on Linux, to test it.

pub(crate) mod descendant_processes;
#[cfg(all(target_os = "linux", not(sequor_portable)))]
mod linux;
#[cfg(any(not(target_os = "linux"), sequor_portable))]
mod portable;
pub(crate) mod proc_files;

use std::{io, os::fd::OwnedFd};

use tokio::io::{Interest, unix::AsyncFd};

#[cfg(all(target_os = "linux", not(sequor_portable)))]
pub(crate) use self::linux::*;
#[cfg(any(not(target_os = "linux"), sequor_portable))]
pub(crate) use self::portable::*;

/// Registers a descriptor with the runtime for read readiness.
#[expect(
    deprecated,
    reason = "the replacement is unsafe because a descriptor may be closed elsewhere; this one is owned"
)]
pub(crate) fn register_read_interest(file: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(file, Interest::READABLE)
}
