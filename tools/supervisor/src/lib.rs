//! What sequor decides about the commands that it starts: `once`, `lock`, `elect`, `instance`, `cron run`, `run`,
//! `consumer run` and `rotate` all use this.
//!
//! ```text
//!   the holder of a lease                       one process for each command
//!   ┌────────────┐ ── Word: sure until, end ──► ┌──────────┐ ── starts, signals, kills ──► the command,
//!   │ Supervisor │                              │ Watchdog │                               and all that
//!   └────────────┘ ◄── Report: all have ended ─ └──────────┘                               it starts
//! ```
//!
//! Events go in, orders come out, and time is an argument. The crate is `no_std`, so it cannot reach a process, a clock
//! or a socket. `tools/src/supervisor` carries the orders out on real processes, and `sim/` in virtual time.
//!
//! | file | noun |
//! |---|---|
//! | `supervisor.rs` | the commands under one lease: which may start, which must end, when the lease is given back |
//! | `watchdog.rs` | one command: it ends with the lease, whether the holder is frozen, stuck or dead |
//! | `message.rs` | what the two say to each other |
//! | `restarts.rs` | a command that fails on records: again, without the record, or not at all |
//! | `sim/` | machines with faults, a judge, and the faults that it has to find |
//!
//! # Invariants
//!
//! 1. No process of a command runs when its lease may have ended. This needs the holder or the watchdog, and not both.
//! 2. A lease is given back only after the last process has ended.
//! 3. An exit code counts only if all processes have ended by themselves, under the lease.
//! 4. A holder that cannot work does not keep its lease.

#![cfg_attr(not(test), no_std)]

extern crate alloc;

mod message;
pub mod restarts;
#[cfg(test)]
mod sim;
pub mod supervisor;
pub mod watchdog;

use core::time::Duration;

pub use self::message::{Cause, Report, Signal, Word};

/// A moment: how long after the start of the machine it is. Time in which the machine sleeps counts.
pub type Time = Duration;

/// How long a command has between SIGTERM and SIGKILL, if its lease lives for so long.
pub const ENDS_WITHIN: Duration = Duration::from_secs(10);

/// When a command gets SIGTERM, if a lease of this time to live is sure until then.
fn notice(until: Time, ttl: Duration) -> Time {
    until.saturating_sub(ttl / 4)
}

/// When it gets SIGKILL: it takes a moment to find and kill all of its processes.
fn last_moment(until: Time, ttl: Duration) -> Time {
    until.saturating_sub(ttl / 20)
}

#[cfg(test)]
thread_local! {
    static PLANTED: core::cell::Cell<&'static str> = const { core::cell::Cell::new("") };
}

/// Whether a fault is built in, for the simulator to find.
#[cfg(test)]
fn is_planted(fault: &str) -> bool {
    PLANTED.get() == fault
}

/// Only tests have any.
#[cfg(not(test))]
const fn is_planted(_fault: &str) -> bool {
    false
}
