//! Cron schedules, schema migrations and change data capture: jobs that must run once, with a record of each outcome.
//!
//! | module | purpose |
//! |---|---|
//! | `schedules.rs`, `schedule_definition.rs`, `cron_expr.rs` | cron schedules, and their fire times |
//! | `key_layout.rs` | the key layout of schedules and their runs |
//! | `scheduler.rs`, `scheduled_run.rs` | how one worker creates due runs, and how other workers execute them |
//! | `migrator/` | ordered migration scripts, and the databases in which each has run |
//! | `cdc_state.rs`, `cdc_table.rs` | the progress of change data capture (CDC) from a database into the log |
//!
//! Everything is built on the keys, locks and leases of [`sequor_client`]. The brokers know nothing about jobs.

mod cdc_state;
mod cdc_table;
mod cron_expr;
mod key_layout;
mod migrator;
mod schedule_definition;
mod schedule_status;
mod scheduled_run;
mod scheduler;
mod schedules;

pub use self::{
    cdc_state::{
        BackfillProgress, CdcGap, CdcSource, CdcState, CdcStatus, ExclusionAlias, LastCapturedTransaction,
        SourceWalPosition,
    },
    cdc_table::{CdcColumn, CdcSchema, CdcTable},
    cron_expr::{CronExpr, CronExprError},
    migrator::{
        Migration, MigrationEvent, MigrationEventReader, MigrationRunner, MigrationScript, Migrator,
        MigratorError, RegisteredDatabase,
    },
    schedule_definition::{
        InterruptedRunPolicy, MissedRunPolicy, OverlappingRunPolicy, PauseReason, Schedule,
        ScheduleHistoryEntry, ScheduledRunOutcome,
    },
    schedule_status::{ScheduleHealth, ScheduleStatus},
    scheduled_run::{DeclinedRunNotice, ScheduledRun},
    scheduler::SchedulerTickResult,
    schedules::{ScheduleClient, ScheduleError},
};
