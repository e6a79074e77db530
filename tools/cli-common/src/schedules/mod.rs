//! The state of cron schedules, as `sequor cron`, `check`, `top` and the web UI show it.

pub mod pending_runs;
pub mod run_outcome;
