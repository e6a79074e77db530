//! Jobs in whole clusters in virtual time.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod absences;
mod migrations;
mod schedules;
