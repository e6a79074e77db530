//! `sequor cron`: a distributed cron. Each scheduled run executes once, on one of many machines.
//!
//! | file | contents |
//! |---|---|
//! | `worker.rs` | `cron run`: creates scheduled runs and claims them |
//! | `execute_run.rs` | executes one scheduled run and records its outcome |
//! | `allowlist.rs` | the allowlist of commands that a machine may run |
//! | `list_and_history.rs` | `cron list`, `cron history`: the status of schedules and the outcomes of runs |
//! | `metrics.rs` | the status of schedules as Prometheus metrics |

mod allowlist;
mod execute_run;
pub(crate) mod list_and_history;
mod metrics;
mod worker;

use std::time::{Duration, UNIX_EPOCH};

use clap::{Subcommand, ValueEnum};
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::GlobalArgs,
    terminal::{
        buffered_stdout,
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::{format_count_with_noun, format_elapsed, format_timestamp},
        sanitize::sanitize,
    },
};
use sequor_client::Client;
use sequor_jobs::{CronExpr, MissedRunPolicy, OverlappingRunPolicy, PauseReason, Schedule, ScheduleClient};
use tokio::time::{Instant, sleep};

use crate::{
    job::task_flags::{ResolutionArg, RetryArgs},
    platform::require_linux,
    supervisor::{CommandArgs, KILL_TIMEOUT},
};

/// How long `cron cancel` waits for a command to exit. The command itself is killed after [`KILL_TIMEOUT`].
const CANCEL_TIMEOUT: Duration = KILL_TIMEOUT.saturating_mul(2);
/// Interval between checks whether a cancelled command has exited.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(crate) struct CronArgs {
    #[command(subcommand)]
    command: CronCommand,
}

#[derive(Debug, Subcommand)]
enum CronCommand {
    /// Add a schedule, or change one.
    Add(AddArgs),
    /// Start a worker that runs scheduled commands. Start one on as many machines as you like.
    Run(worker::RunArgs),
    /// List all schedules with their next fire times.
    List(list_and_history::ListArgs),
    /// Show the outcome of each run of a schedule.
    History(list_and_history::HistoryArgs),
    /// Pause a schedule: skip its runs until `resume`.
    Pause(NameArgs),
    /// Resume a paused schedule.
    Resume(ResumeArgs),
    /// Stop the running command of a schedule, on whichever machine it runs.
    Cancel(NameArgs),
    /// Record whether a run took effect: mark it as done, or run it again.
    Resolve(ResolveArgs),
    /// Delete the recorded outcomes of a schedule's runs.
    DeleteHistory(DeleteHistoryArgs),
    /// Remove a schedule and its history.
    Remove(NameArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The five fields are minute, hour, day of the month, month and day of the week, as in crontab(5). Shortcuts such as \
@hourly and @daily also work.

Daylight saving time: if the hour field starts with *, the schedule follows elapsed time. Otherwise each fire time \
runs once: a skipped local time fires when the clocks go forward, and a repeated local time fires at its first \
occurrence.

Examples:
  sequor cron add report \"30 2 * * *\" --timezone Europe/Berlin -- /usr/local/bin/report --daily
  sequor cron add sync \"*/5 * * * *\" --overlap wait -- /usr/local/bin/sync
  sequor cron add bill \"0 0 1 * *\" --catch-up all --check /usr/local/bin/is-billed -- /usr/local/bin/bill
  sequor cron add sync \"*/9 * * * *\" --timeout 5min --replace -- /usr/local/bin/sync")]
struct AddArgs {
    /// Name of the schedule: 1 to 255 bytes.
    name: String,

    /// Cron expression with five fields, such as "30 2 * * *".
    when: String,

    /// Time zone of the cron expression, such as Europe/Berlin.
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    timezone: String,

    /// Which runs to execute if they were missed while no worker was running: none, the last, or all. With `all`, later
    /// runs are never skipped either; each waits for the previous one.
    #[arg(long, value_name = "POLICY", default_value = "last")]
    catch_up: CatchUpPolicy,

    /// What to do if the previous run is still running: skip the new run, wait, or allow both. Default: skip, or wait
    /// with --catch-up all.
    #[arg(long, value_name = "POLICY")]
    overlap: Option<OverlapPolicy>,

    #[command(flatten)]
    retry: RetryArgs,

    #[command(flatten)]
    supervision: CommandArgs,

    /// Replace an existing schedule with this name. Its history and pending runs are kept.
    #[arg(long)]
    replace: bool,

    /// The command to run. It runs without a shell.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum CatchUpPolicy {
    None,
    Last,
    All,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OverlapPolicy {
    Skip,
    Wait,
    Allow,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor cron resolve bill 2026-12-01T00:00:00Z done
  sequor cron resolve bill 2026-12-01T00:00:00Z again")]
struct ResolveArgs {
    /// Name of the schedule.
    name: String,
    /// Fire time of the run, as `sequor cron history` prints it.
    #[arg(value_name = "FIRE_TIME", value_parser = parse_fire_time)]
    fire_time_ms: i64,
    /// Whether the run is done, or a worker runs it again without a check.
    outcome: ResolutionArg,
}

fn parse_fire_time(text: &str) -> Result<i64, &'static str> {
    let since_epoch =
        humantime::parse_rfc3339(text).ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    since_epoch
        .and_then(|time| time.as_millis().try_into().ok())
        .ok_or("expected a time such as 2026-12-01T00:00:00Z")
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor cron pause report
  sequor cron cancel report
  sequor cron remove report")]
struct NameArgs {
    /// Name of the schedule.
    name: String,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor cron resume report
  sequor cron resume --restored")]
struct ResumeArgs {
    /// Name of the schedule.
    #[arg(required_unless_present = "restored")]
    name: Option<String>,
    /// Resume all schedules that were paused by a restore from a backup.
    #[arg(long, conflicts_with = "name")]
    restored: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
`sequor check` warns about failed runs until the next success, or until their outcomes are deleted.

Examples:
  sequor cron delete-history report
  sequor cron delete-history report --keep 100")]
struct DeleteHistoryArgs {
    /// Name of the schedule.
    name: String,
    /// Keep the newest N outcomes.
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep: u32,
}

pub(crate) async fn run(args: CronArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if let CronCommand::Run(args) = &args.command {
        require_linux("cron run")?;
        args.require_allow_flag()?;
    }
    let client = connection::connect(global).await?;
    if let CronCommand::Run(args) = args.command {
        return worker::run(args, client, global).await;
    }

    let done = cluster_wait_notice::with_outage_notices(
        &client,
        WaitNoticeDelay::Interactive,
        run_admin_command(args.command, &client),
    )
    .await;
    client.close_without_flush().await;
    done
}

async fn run_admin_command(command: CronCommand, client: &Client) -> Result<(), CliError> {
    let schedules = ScheduleClient::new(client);
    match command {
        CronCommand::Add(args) => add_schedule(args, client).await,
        CronCommand::List(args) => list_and_history::list_schedules(&args, client).await,
        CronCommand::History(args) => list_and_history::print_run_history(&args, client).await,
        CronCommand::Pause(args) => Ok(schedules.pause(&args.name).await?),
        CronCommand::Resume(args) => resume_schedule(args, client).await,
        CronCommand::Cancel(args) => cancel_running_commands(&args.name, client).await,
        CronCommand::Resolve(args) => Ok(schedules
            .resolve_run(&args.name, args.fire_time_ms, args.outcome.into_task_resolution(None)?)
            .await?),
        CronCommand::DeleteHistory(args) => {
            let deleted = schedules.prune_history(&args.name, args.keep).await?;
            buffered_stdout::print(&format!("{} deleted\n", format_count_with_noun(deleted, "outcome")))
        }
        CronCommand::Remove(args) => Ok(schedules.remove(&args.name).await?),
        CronCommand::Run(_) => unreachable!("`cron run` is handled by the caller"),
    }
}

async fn add_schedule(args: AddArgs, client: &Client) -> Result<(), CliError> {
    let mut schedule = Schedule::new(args.when, args.command);
    schedule.zone = args.timezone;
    schedule.catch_up = match args.catch_up {
        CatchUpPolicy::None => MissedRunPolicy::None,
        CatchUpPolicy::Last => MissedRunPolicy::Last,
        CatchUpPolicy::All => MissedRunPolicy::All,
    };
    schedule.overlap = match args.overlap {
        None | Some(OverlapPolicy::Skip) => OverlappingRunPolicy::Skip,
        Some(OverlapPolicy::Wait) => OverlappingRunPolicy::Wait,
        Some(OverlapPolicy::Allow) => OverlappingRunPolicy::Allow,
    };
    schedule.retry = args.retry.to_retry_options()?;
    schedule.timeout = args.supervision.timeout;
    schedule.leave_running = args.supervision.leave_running;

    let schedules = ScheduleClient::new(client);
    let now_ms = client.time_ms().await?;
    let stored = if args.replace {
        schedules.replace(&args.name, schedule, now_ms).await?
    } else {
        schedules.add(&args.name, schedule, now_ms).await?
    };
    let name = sanitize(&args.name);
    let next = format_timestamp(stored.next_ms);
    let paused = match stored.pause {
        Some(_) => format!(". It is paused: resume it with `sequor cron resume {name}`"),
        None => String::new(),
    };
    buffered_stdout::print(&format!(
        "{name} next runs at {next} (time zone database {}){paused}\n",
        CronExpr::tzdb_version()
    ))?;
    if let (CatchUpPolicy::All, Some(OverlapPolicy::Skip)) = (args.catch_up, args.overlap) {
        cluster_wait_notice::print_wait_notice(
            "--catch-up all never skips a run: despite --overlap skip, each run waits for the previous one",
        );
    }
    if args.replace {
        warn_about_pending_runs(&schedules, &args.name).await?;
    }
    if !sequor_cli_common::schedules::pending_runs::has_worker(client).await? {
        cluster_wait_notice::print_wait_notice(
            "no worker is running, so the schedule will not run. Start one on each machine that may run commands: \
             `sequor cron run --allow FILE`, where the file has lines of the form `SCHEDULE: COMMAND`, or `sequor \
             cron run --allow-any`",
        );
    }
    Ok(())
}

/// Prints how many pending runs of a replaced schedule will execute its new command.
async fn warn_about_pending_runs(schedules: &ScheduleClient, name: &str) -> Result<(), CliError> {
    let waiting =
        schedules.pending_runs(Some(name)).await?.items.iter().filter(|run| run.claimed_by.is_none()).count();
    if waiting > 0 {
        let name = sanitize(name);
        cluster_wait_notice::print_wait_notice(&format!(
            "{} already pending will execute the new command as soon as a worker is free. To skip them, run `sequor \
             cron pause {name}` and then `sequor cron resume {name}`",
            format_count_with_noun(waiting as u64, "run")
        ));
    }
    Ok(())
}

async fn resume_schedule(args: ResumeArgs, client: &Client) -> Result<(), CliError> {
    let schedules = ScheduleClient::new(client);
    let now_ms = client.time_ms().await?;
    if let Some(name) = args.name {
        return Ok(schedules.resume(&name, now_ms).await?);
    }

    let all = schedules.list().await?;
    for (name, _) in all.items.iter().filter(|(_, it)| it.pause == Some(PauseReason::Restored)) {
        schedules.resume(name, now_ms).await?;
        buffered_stdout::print(&format!("{} resumed\n", sanitize(name)))?;
    }
    Ok(all.try_into_items().map(drop)?)
}

/// Cancels the running commands of a schedule, and waits until they have exited.
async fn cancel_running_commands(name: &str, client: &Client) -> Result<(), CliError> {
    let schedules = ScheduleClient::new(client);
    let deadline = Instant::now() + CANCEL_TIMEOUT;
    let running = schedules.cancel_active_runs(name).await?;
    if running.is_empty() {
        return Err(CliExitCode::Precondition.with_message(format!(
            "nothing was cancelled: schedule {} has no running command",
            sanitize(name)
        )));
    }

    for due in running {
        let at = format_timestamp(due.fire_time_ms);
        let worker = sanitize(due.claimed_by.as_deref().unwrap_or_default());
        // Wait until the run is no longer attached to its worker's lease. No command outlives that lease.
        while let Some(lease) = schedules.claim_holder_lease(&due).await? {
            if Instant::now() > deadline {
                return Err(CliExitCode::Unreachable.with_message(format!(
                    "{worker} did not confirm within {} that the command of {} exited, and its lease {lease} is \
                     still alive. If the lease is no longer renewed, the command is stopped when it expires: see \
                     `sequor lease ttl {lease}`. Otherwise, check that worker's log",
                    format_elapsed(CANCEL_TIMEOUT),
                    sanitize(name)
                )));
            }
            sleep(CANCEL_POLL_INTERVAL).await;
        }

        buffered_stdout::print(&format!(
            "{}, scheduled for {at}, was stopped on {worker}\n",
            sanitize(name)
        ))?;
    }
    Ok(())
}
