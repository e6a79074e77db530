//! `sequor cron`: commands that are due at certain times, each time once, on one of many machines.
//!
//! | file | noun |
//! |---|---|
//! | `worker.rs` | `cron run`: decides what is due, and takes it |
//! | `job.rs` | the command of one due time, from its start to its outcome |
//! | `allowed.rs` | the commands that a machine may run |
//! | `listing.rs`, `outcome.rs` | `cron list`, `cron history`: how schedules do, and what became of a due time |
//! | `metrics.rs` | the same for Prometheus |

mod allowed;
mod job;
pub(crate) mod listing;
mod metrics;
mod worker;

use std::time::Duration;

use clap::{Subcommand, ValueEnum};

use sequor_client::{Client, protocol::ClusterId};
use sequor_jobs::{
    Calendar, CatchUp, Due, Interrupted, Overlap, Pause, Schedule, Schedules,
};
use tokio::time::{Instant, sleep};

use sequor_cli_common::{global::{Global, duration}, exit::{Exit, Failure}, remote, terminal::{output, visible::visible, waiting::{self, Told}, words::{count, moment, time}}};
use crate::supervisor::ENDS_WITHIN;

/// How long a command that is to end is waited for: it has [`ENDS_WITHIN`] itself.
const CANCELLED_WITHIN: Duration = ENDS_WITHIN.saturating_mul(2);
/// Pause between two looks whether it has ended.
const LOOK: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(crate) struct CronArgs {
    #[command(subcommand)]
    command: CronCommand,
}

#[derive(Debug, Subcommand)]
enum CronCommand {
    /// Add a schedule, or change one.
    Add(AddArgs),
    /// Run commands when they are due. Start it on as many machines as you like.
    Run(worker::RunArgs),
    /// List all schedules, with their next due times.
    List(listing::ListArgs),
    /// Show what became of each due time of a schedule.
    History(listing::HistoryArgs),
    /// Skip due times until `resume`.
    Pause(NameArgs),
    /// Go on with a paused schedule.
    Resume(ResumeArgs),
    /// End the command of a schedule that runs now, on whichever machine.
    Cancel(NameArgs),
    /// Forget what became of old due times.
    Forget(ForgetArgs),
    /// Remove a schedule and its history.
    Remove(NameArgs),
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The five fields are minute, hour, day of the month, month and day of the week, as in crontab(5); also @hourly, @daily and the like.

When the clocks change: if the hour begins with *, real time counts. Otherwise each due time counts once: one that does not \
come is due when the clocks go forward, and one that comes twice is due the first time.

Examples:
  sequor cron add report \"30 2 * * *\" --timezone Europe/Berlin -- /usr/local/bin/report --daily
  sequor cron add sync \"*/5 * * * *\" --overlap wait -- /usr/local/bin/sync
  sequor cron add bill \"0 0 1 * *\" --catch-up all --interrupted leave -- /usr/local/bin/bill
  sequor cron add sync \"*/9 * * * *\" --limit 5min --replace -- /usr/local/bin/sync")]
struct AddArgs {
    /// The schedule: 1 to 255 bytes.
    name: String,

    /// When it is due: five fields, such as "30 2 * * *".
    when: String,

    /// The time zone of the fields, such as Europe/Berlin.
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    timezone: String,

    /// Due times that came while no worker ran: skip them, do the last one, or do all. With `all`, no later one is
    /// skipped either: it waits for those before it.
    #[arg(long, value_name = "RULE", default_value = "last")]
    catch_up: CatchUpRule,

    /// When the command of the due time before still runs: skip this one, wait, or run both. Default: skip; with
    /// --catch-up all, wait.
    #[arg(long, value_name = "RULE")]
    overlap: Option<OverlapRule>,

    /// When a machine dies while the command runs: leave it and say so, or run it again.
    #[arg(long, value_name = "RULE", default_value = "leave")]
    interrupted: InterruptedRule,

    /// How long the command may take, such as 10min. Then it is ended, and counts as failed. Default: no limit.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    limit: Option<Duration>,

    /// If there is a schedule of this name, change it. It keeps its history and its open due times.
    #[arg(long)]
    replace: bool,

    /// The command. It runs without a shell.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum CatchUpRule {
    None,
    Last,
    All,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum OverlapRule {
    Skip,
    Wait,
    Allow,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum InterruptedRule {
    Leave,
    Again,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor cron pause report
  sequor cron cancel report
  sequor cron remove report")]
struct NameArgs {
    /// The schedule.
    name: String,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sequor cron resume report
  sequor cron resume --restored")]
struct ResumeArgs {
    /// The schedule.
    #[arg(required_unless_present = "restored")]
    name: Option<String>,
    /// All schedules that are paused because the cluster was restored from a backup.
    #[arg(long, conflicts_with = "name")]
    restored: bool,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "\
`sequor check` warns of failures until the next success, or until they are forgotten.

Examples:
  sequor cron forget report
  sequor cron forget report --keep 100")]
struct ForgetArgs {
    /// The schedule.
    name: String,
    /// How many outcomes stay, the newest ones.
    #[arg(long, value_name = "N", default_value_t = 0)]
    keep: u32,
}

pub(crate) async fn run(args: CronArgs, global: &Global) -> Result<(), Failure> {
    if let CronCommand::Run(args) = &args.command {
        args.check()?;
    }
    let client = remote::connect(global).await?;
    if let CronCommand::Run(args) = args.command {
        return worker::run(args, client, global).await;
    }
    let done = waiting::during(&client, Told::Person, ask(args.command, &client)).await;
    client.close().await;
    done
}

async fn ask(command: CronCommand, client: &Client) -> Result<(), Failure> {
    let schedules = Schedules::new(client);
    match command {
        CronCommand::Add(args) => add(args, client).await,
        CronCommand::List(args) => listing::list(&args, client).await,
        CronCommand::History(args) => listing::history(&args, client).await,
        CronCommand::Pause(args) => Ok(schedules.pause(&args.name).await?),
        CronCommand::Resume(args) => resume(args, client).await,
        CronCommand::Cancel(args) => cancel(&args.name, client).await,
        CronCommand::Forget(args) => {
            let forgotten = schedules.forget(&args.name, args.keep).await?;
            output::print(&format!("{} forgotten\n", count(forgotten, "outcome")))
        }
        CronCommand::Remove(args) => Ok(schedules.remove(&args.name).await?),
        CronCommand::Run(_) => unreachable!("it does not end like these"),
    }
}

async fn add(args: AddArgs, client: &Client) -> Result<(), Failure> {
    let schedule = Schedule {
        calendar: args.when,
        zone: args.timezone,
        command: args.command,
        catch_up: match args.catch_up {
            CatchUpRule::None => CatchUp::None,
            CatchUpRule::Last => CatchUp::Last,
            CatchUpRule::All => CatchUp::All,
        },
        overlap: match args.overlap {
            None | Some(OverlapRule::Skip) => Overlap::Skip,
            Some(OverlapRule::Wait) => Overlap::Wait,
            Some(OverlapRule::Allow) => Overlap::Allow,
        },
        interrupted: match args.interrupted {
            InterruptedRule::Leave => Interrupted::Leave,
            InterruptedRule::Again => Interrupted::Again,
        },
        limit: args.limit,
        pause: None,
        next_ms: 0,
        cluster: ClusterId::default(),
    };
    let (schedules, now_ms) = (Schedules::new(client), client.time_ms().await?);
    let made = match args.replace {
        true => schedules.replace(&args.name, schedule, now_ms).await?,
        false => schedules.add(&args.name, schedule, now_ms).await?,
    };
    let (name, next) = (visible(&args.name), moment(made.next_ms));
    let paused = match made.pause {
        Some(_) => format!(". It is paused: `sequor cron resume {name}` lets it run"),
        None => String::new(),
    };
    output::print(&format!(
        "{name} is due at {next} (time zones of {}){paused}\n",
        Calendar::zones_version()
    ))?;
    if let (CatchUpRule::All, Some(OverlapRule::Skip)) = (args.catch_up, args.overlap) {
        waiting::say(
            "--catch-up all skips no due time: in spite of --overlap skip, each waits for the one before",
        );
    }
    if args.replace {
        say_what_waits(&schedules, &args.name).await?;
    }
    if !sequor_cli_common::schedules::pending::is_served(client).await? {
        waiting::say(
            "no worker runs, so nothing will happen. Start one on each machine that may run commands: `sequor cron run \
             --allow FILE`, with the commands in the file, or `sequor cron run --allow-any`",
        );
    }
    Ok(())
}

/// Says how many due times of a schedule that was replaced will run its new command.
async fn say_what_waits(schedules: &Schedules, name: &str) -> Result<(), Failure> {
    let waits = |due: &&Due| due.name == name && due.worker.is_none();
    let waiting = schedules.open().await?.iter().filter(waits).count();
    if waiting > 0 {
        let name = visible(name);
        waiting::say(&format!(
            "{} that were due before will run the new command as soon as a worker is free. To skip them: `sequor cron \
             pause {name}`, and then `sequor cron resume {name}`",
            count(waiting as u64, "run")
        ));
    }
    Ok(())
}

async fn resume(args: ResumeArgs, client: &Client) -> Result<(), Failure> {
    let (schedules, now_ms) = (Schedules::new(client), client.time_ms().await?);
    if let Some(name) = args.name {
        return Ok(schedules.resume(&name, now_ms).await?);
    }
    for (name, _) in schedules.list().await?.iter().filter(|(_, it)| it.pause == Some(Pause::Restored)) {
        schedules.resume(name, now_ms).await?;
        output::print(&format!("{} goes on\n", visible(name)))?;
    }
    Ok(())
}

/// Ends what runs of a schedule, and waits until it has ended.
async fn cancel(name: &str, client: &Client) -> Result<(), Failure> {
    let (schedules, until) = (Schedules::new(client), Instant::now() + CANCELLED_WITHIN);
    let running = schedules.cancel(name).await?;
    if running.is_empty() {
        return Err(Exit::Precondition.because(format!("no command of {} runs", visible(name))));
    }
    for due in running {
        let (at, worker) = (moment(due.due_ms), visible(due.worker.as_deref().unwrap_or_default()));
        // No command outlives the lease of its worker.
        while let Some(lease) = schedules.lease_of(&due).await? {
            if Instant::now() > until {
                return Err(Exit::Unreachable.because(format!(
                    "{worker} has not said within {} that the command of {} has ended, and its lease {lease} still \
                     lives. If that lease is not renewed any more, the command ends with it: `sequor lease ttl \
                     {lease}` says when. If it is, see what that worker has logged",
                    time(CANCELLED_WITHIN),
                    visible(name)
                )));
            }
            sleep(LOOK).await;
        }
        output::print(&format!("{}, due at {at}, has ended on {worker}\n", visible(name)))?;
    }
    Ok(())
}
