//! Sans-io process supervision for the commands that sequor runs under a lease. `once`, `lock`, `elect`, `instance`,
//! `cron run`, `run`, `consumer run` and `rotate` all use this crate.
//!
//! ```text
//!   the lease holder                               one process per command
//!   ┌────────────┐ ── message: valid until, stop ─► ┌──────────┐ ── starts, signals, kills ──► the command
//!   │ Supervisor │                                  │ Watchdog │                               and all its
//!   └────────────┘ ◄── report: all have exited ──── └──────────┘                               descendants
//! ```
//!
//! The state machines take events and the current time, and emit actions. The crate is `no_std`, so it cannot access
//! processes, clocks or sockets. `tools/src/supervisor` executes the actions on real processes, and `sim/` executes
//! them in virtual time.
//!
//! | file | contents |
//! |---|---|
//! | `supervisor.rs` | the commands under one lease: which may start, which must stop, and when the lease is released |
//! | `watchdog.rs` | stops one command before the lease expires, even if the holder is frozen, stuck or dead |
//! | `watchdog_protocol.rs` | the messages between the supervisor and a watchdog |
//! | `sim/` | deterministic simulation with faults, a checker, and injected bugs |
//!
//! # Invariants
//!
//! 1. No process of a command runs once its lease may have expired. The lease holder and the watchdog each enforce this
//!    independently.
//! 2. A lease is released only after the last process has exited.
//! 3. An exit code counts only if all processes exited on their own while the lease was valid.
//! 4. A lease holder that cannot run commands does not keep its lease.

#![cfg_attr(not(test), no_std)]

extern crate alloc;

#[cfg(test)]
mod sim;
pub mod supervisor;
pub mod watchdog;
mod watchdog_protocol;

use core::time::Duration;

pub use self::watchdog_protocol::{SupervisorMessage, TerminationCause, UnixSignal, WatchdogExitMessage};

/// An instant, as the time since the machine booted. Includes the time during which the machine was suspended.
pub type TimeSinceBoot = Duration;

/// The time between SIGTERM and SIGKILL, unless the lease expires sooner.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns when a command gets SIGTERM, for a lease with this `ttl` that is valid until `until`.
fn sigterm_deadline(until: TimeSinceBoot, ttl: Duration) -> TimeSinceBoot {
    until.saturating_sub(ttl / 4)
}

/// Returns when a command gets SIGKILL. The margin allows time to find and kill all its processes.
fn sigkill_deadline(until: TimeSinceBoot, ttl: Duration) -> TimeSinceBoot {
    until.saturating_sub(ttl / 20)
}
