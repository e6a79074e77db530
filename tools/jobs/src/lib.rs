//! Jobs: things that have to be done once, and a record of what became of each.
//!
//! | file | noun |
//! |---|---|
//! | `schedules.rs`, `schedule.rs`, `calendar.rs` | commands that are due at certain times, and when that is |
//! | `keys.rs` | how schedules and their due times lie in the cluster |
//! | `deciding.rs`, `due.rs` | how one worker opens the due times that have come, and how others run them |
//! | `migrator/` | scripts in one order, and in which database each of them ran |
//! | `capture.rs` | up to where the log has the changes of a database |
//!
//! All of it is keys, locks and leases of [`sequor_client`]. The brokers know nothing of jobs.

mod calendar;
mod capture;
mod deciding;
mod due;
mod keys;
mod migrator;
mod schedule;
mod schedules;

pub use self::{
    calendar::{Calendar, CalendarError},
    capture::{Capture, CaptureStanding, Gap, LastTransaction, OldRows, Position, Source},
    deciding::Decided,
    due::{Due, Refused},
    migrator::{Identity, Migration, MigrationEvent, Migrator, MigratorError, News, Run, Script},
    schedule::{CatchUp, Interrupted, Outcome, Overlap, Past, Pause, Schedule},
    schedules::{ScheduleError, Schedules, Standing},
};
