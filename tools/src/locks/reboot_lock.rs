//! `sequor reboot-lock`: limits how many machines of a fleet are down at the same time.

use std::{convert::Infallible, fs, future::pending, time::Duration};

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_duration, parse_printable_name},
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        cluster_wait_notice::{self, NOTICE_DELAY, WaitNoticeDelay, print_wait_notice},
        humanize::format_timestamp,
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_jobs::{HostIdentity, JobsExt, RebootLock};
use serde::Serialize;
use tokio::time::sleep;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A machine takes a slot before it goes down, and releases it when it is up and healthy again. The slot belongs to the \
machine and does not expire, so no other machine can take it in the meantime. See docs/reboots.md for systemd units.

Exit code 3: all slots are taken, or another machine with the same name holds one.

Examples:
  sequor reboot-lock take && systemctl reboot
  sequor reboot-lock release                          when the machine is back and healthy
  sequor reboot-lock list
  sequor reboot-lock remove web-2 --yes               if the machine will not come back")]
pub(crate) struct RebootLockArgs {
    #[command(subcommand)]
    command: RebootLockCommand,
}

#[derive(Debug, clap::Subcommand)]
enum RebootLockCommand {
    /// Acquire a reboot slot, waiting until one is free. Idempotent: a machine that has a slot keeps it.
    #[command(after_help = "\
Examples:
  sequor reboot-lock take && systemctl reboot
  sequor reboot-lock take --fleet db --slots 2 --wait 1h && systemctl reboot")]
    Take {
        #[command(flatten)]
        host_args: HostArgs,
        /// Number of machines of the fleet that may be down at the same time. It must match the number that the current
        /// slot holders use.
        #[arg(long, value_name = "N", default_value_t = 1)]
        slots: u32,
        /// Fail immediately if no slot is free.
        #[arg(long, conflicts_with = "wait")]
        no_wait: bool,
        /// Maximum time to wait, such as 30min. Default: no limit.
        #[arg(long, value_name = "TIME", value_parser = parse_duration)]
        wait: Option<Duration>,
    },
    /// Release this machine's reboot slot, so that the next machine can reboot.
    #[command(after_help = "\
Examples:
  curl --fail http://localhost:8080/health && sequor reboot-lock release")]
    Release {
        #[command(flatten)]
        host_args: HostArgs,
    },
    /// List the machines that hold a slot or are waiting for one.
    #[command(after_help = "\
Examples:
  sequor reboot-lock list --fleet db -o json")]
    List {
        #[command(flatten)]
        fleet: FleetArgs,
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Free the slot of a machine that will not come back.
    #[command(after_help = "\
Examples:
  sequor reboot-lock remove web-2 --yes")]
    Remove {
        /// Name of the machine.
        machine: String,
        #[command(flatten)]
        fleet: FleetArgs,
        /// Confirm the removal.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
struct FleetArgs {
    /// Name of the fleet. Each fleet has its own slots.
    #[arg(long, value_name = "NAME", default_value = "all", value_parser = parse_printable_name)]
    fleet: String,
}

#[derive(Debug, clap::Args)]
struct HostArgs {
    /// Name of this machine in the fleet. Default: the host name.
    #[arg(long, value_name = "NAME", value_parser = parse_printable_name)]
    machine: Option<String>,

    #[command(flatten)]
    fleet: FleetArgs,
}

impl HostArgs {
    fn host_identity(&self) -> Result<HostIdentity, CliError> {
        let host = || rustix::system::uname().nodename().to_string_lossy().into_owned();
        // Identify the machine by its machine id as well, so that two machines with the same host name do not share a
        // slot.
        let id = fs::read_to_string("/etc/machine-id").unwrap_or_default();
        let id = id.trim();

        // Machine images ship with an empty or uninitialized machine id.
        if self.machine.is_none() && (id.is_empty() || id == "uninitialized") {
            return Err(CliExitCode::Usage.with_message(
                "/etc/machine-id is empty or uninitialized, so machines with the same host name cannot be \
                 distinguished: pass a unique name with --machine",
            ));
        }
        Ok(HostIdentity { name: self.machine.clone().unwrap_or_else(host), id: id.to_owned() })
    }
}

pub(crate) async fn run(args: RebootLockArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if let RebootLockCommand::Remove { machine, yes: false, .. } = args.command {
        return Err(CliExitCode::Usage.with_message(format!(
            "the reboot slot was not released: if {machine} is still rebooting, releasing its slot could let too \
             many machines be down at once. Pass --yes to confirm"
        )));
    }

    let client = connection::connect(global).await?;
    let mut interruptions = ShutdownSignalListener::listen()?;
    let work = async {
        match args.command {
            RebootLockCommand::Take { host_args, slots, no_wait, wait } => {
                let wait = if no_wait { Some(Duration::ZERO) } else { wait };
                let lock = client.reboot_lock(&host_args.fleet.fleet);
                let machine = host_args.host_identity()?;
                tokio::select! {
                    taken = lock.acquire(&machine, slots, wait) => taken?,
                    never = log_holders_if_waiting(&lock) => match never {},
                }
                buffered_stdout::print_best_effort(&format!("{} may go down\n", sanitize(&machine.name)))
            }
            RebootLockCommand::Release { host_args } => {
                let machine = host_args.host_identity()?;
                let had_one = client.reboot_lock(&host_args.fleet.fleet).release(&machine).await?;
                let next = if had_one { "is back: the next machine may go down" } else { "had no slot" };
                buffered_stdout::print_best_effort(&format!(
                    "{} {next} in the fleet {}\n",
                    sanitize(&machine.name),
                    sanitize(&host_args.fleet.fleet)
                ))
            }
            RebootLockCommand::List { fleet, output } => {
                list_slot_holders(&client.reboot_lock(fleet.fleet), output).await
            }
            RebootLockCommand::Remove { machine, fleet, .. } => {
                if client.reboot_lock(fleet.fleet).force_release(&machine).await? {
                    Ok(())
                } else {
                    Err(CliExitCode::Precondition
                        .with_message(format!("{machine} has no slot in the reboot lock")))
                }
            }
        }
    };

    let done = interruptions
        .run_until_signal(cluster_wait_notice::with_outage_notices(
            &client,
            WaitNoticeDelay::Interactive,
            work,
        ))
        .await;

    // Closing the client removes a waiter from the queue.
    client.close_without_flush().await;
    done
}

/// Prints which machines hold the slots, if the wait is long.
async fn log_holders_if_waiting(lock: &RebootLock) -> Infallible {
    sleep(NOTICE_DELAY).await;
    if let Ok(down) = lock.holders().await {
        let all =
            down.iter().map(|down| format!("{} since {}", down.host.name, format_timestamp(down.since_ms)));
        print_wait_notice(&format!(
            "waiting until this machine may go down. Down: {}",
            all.collect::<Vec<_>>().join(", ")
        ));
    }
    pending().await
}

/// The JSON output for a machine that holds a slot or is waiting for one.
#[derive(Debug, Serialize)]
struct RebootSlotJson {
    machine: String,
    down_since_ms: Option<i64>,
}

async fn list_slot_holders(lock: &RebootLock, format: OutputFormat) -> Result<(), CliError> {
    let down = lock.holders().await?;
    let waiting = lock.waiters().await?;
    let down: Vec<_> = down.into_iter().map(|down| (down.host.name, Some(down.since_ms))).collect();
    let waiting = waiting.into_iter().map(|machine| (machine, None));
    let mut output = BufferedStdout::new();
    let mut table = Table::new(["machine", "state"]);
    for (machine, down_since_ms) in down.into_iter().chain(waiting) {
        if format == OutputFormat::Json {
            output.push_json(&RebootSlotJson { machine, down_since_ms });
            continue;
        }
        let state = down_since_ms
            .map_or("waiting".to_owned(), |since| format!("may be down since {}", format_timestamp(since)));
        table.add_row(RowStyle::Plain, [sanitize(&machine), state]);
    }

    if format == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(0..0).as_bytes());
    }
    output.flush().await
}
