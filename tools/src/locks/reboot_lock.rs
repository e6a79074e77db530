//! `sequor reboot-lock`: only some machines of a fleet are down at the same time.

use std::{convert::Infallible, fs, future::pending, time::Duration};

use serde::Serialize;
use tokio::time::sleep;

use sequor_client::{Machine, RebootLock};

use sequor_cli_common::{global::{Global, Shape, duration, plain_name}, exit::{Exit, Failure}, interruption::Interruptions, remote, terminal::{output::{self, Output}, table::{Table, Tone}, visible::visible, waiting::{self, SILENCE, Told, say}, words::moment}};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A machine takes a slot before it goes down, and gives it back when it is up and well again. The slot belongs to the \
machine and does not expire: as long as a machine is away, no other one takes its place. docs/locks.md has units for \
systemd.

Exit code 3: all slots are taken, or another machine with the same name has one.

Examples:
  sequor reboot-lock take && systemctl reboot
  sequor reboot-lock release                          when the machine is back, and well
  sequor reboot-lock list
  sequor reboot-lock remove web-2 --yes               it will not come back")]
pub(crate) struct RebootLockArgs {
    #[command(subcommand)]
    command: RebootLockCommand,
}

#[derive(Debug, clap::Subcommand)]
enum RebootLockCommand {
    /// Wait until this machine may go down. You can repeat it: a machine keeps the slot that it has.
    #[command(after_help = "\
Examples:
  sequor reboot-lock take && systemctl reboot
  sequor reboot-lock take --fleet db --slots 2 --wait 1h && systemctl reboot")]
    Take {
        #[command(flatten)]
        own: Own,
        /// How many machines of the fleet may be down at the same time. Another number than that of the machines which
        /// are down is refused.
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        slots: u32,
        /// Fail at once if this machine may not go down now.
        #[arg(long, conflicts_with = "wait")]
        no_wait: bool,
        /// Longest wait, such as 30min. Default: no limit.
        #[arg(long, value_name = "TIME", value_parser = duration)]
        wait: Option<Duration>,
    },
    /// Say that this machine is up and well: the next one may go down.
    #[command(after_help = "\
Examples:
  curl --fail http://localhost:8080/health && sequor reboot-lock release")]
    Release {
        #[command(flatten)]
        own: Own,
    },
    /// List the machines that may be down, and those that wait.
    #[command(after_help = "\
Examples:
  sequor reboot-lock list --fleet db -o json")]
    List {
        #[command(flatten)]
        fleet: Fleet,
        /// How to print the list: a table, or one JSON object a line.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
    /// Take the slot of a machine away that will not come back.
    #[command(after_help = "\
Examples:
  sequor reboot-lock remove web-2 --yes")]
    Remove {
        /// Name of the machine.
        machine: String,
        #[command(flatten)]
        fleet: Fleet,
        /// Confirm it.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, clap::Args)]
struct Fleet {
    /// Name of the fleet. Each fleet has slots of its own.
    #[arg(long, value_name = "NAME", default_value = "all", value_parser = plain_name)]
    fleet: String,
}

#[derive(Debug, clap::Args)]
struct Own {
    /// Name of this machine in the fleet. Default: the host name.
    #[arg(long, value_name = "NAME", value_parser = plain_name)]
    machine: Option<String>,

    #[command(flatten)]
    fleet: Fleet,
}

impl Own {
    fn machine(&self) -> Result<Machine, Failure> {
        let host = || rustix::system::uname().nodename().to_string_lossy().into_owned();
        // Two machines can have the same host name by mistake. They must not share a slot.
        let id = fs::read_to_string("/etc/machine-id").unwrap_or_default();
        let id = id.trim();
        // An image for many machines has one of these.
        if self.machine.is_none() && (id.is_empty() || id == "uninitialized") {
            return Err(Exit::Usage.because(
                "/etc/machine-id says nothing, so another machine may have the same name: give this one its own with \
                 --machine",
            ));
        }
        Ok(Machine { name: self.machine.clone().unwrap_or_else(host), id: id.to_owned() })
    }
}

pub(crate) async fn run(args: RebootLockArgs, global: &Global) -> Result<(), Failure> {
    if let RebootLockCommand::Remove { machine, yes: false, .. } = args.command {
        return Err(Exit::Usage.because(format!(
            "nothing was done: if {machine} is only slow to come back, two machines can be down then. Say --yes to do it"
        )));
    }
    let client = remote::connect(global).await?;
    let mut interruptions = Interruptions::listen()?;
    let work = async {
        match args.command {
            RebootLockCommand::Take { own, slots, no_wait, wait } => {
                let wait = if no_wait { Some(Duration::ZERO) } else { wait };
                let (lock, machine) = (client.reboot_lock(&own.fleet.fleet), own.machine()?);
                tokio::select! {
                    taken = lock.take(&machine, slots, wait) => taken?,
                    never = tell(&lock) => match never {},
                }
                output::tell(&format!("{} may go down\n", visible(&machine.name)))
            }
            RebootLockCommand::Release { own } => {
                let machine = own.machine()?;
                let had_one = client.reboot_lock(&own.fleet.fleet).release(&machine).await?;
                let next = if had_one { "is back: the next machine may go down" } else { "had no slot" };
                output::tell(&format!(
                    "{} {next} in the fleet {}\n",
                    visible(&machine.name),
                    visible(&own.fleet.fleet)
                ))
            }
            RebootLockCommand::List { fleet, output } => list(&client.reboot_lock(fleet.fleet), output).await,
            RebootLockCommand::Remove { machine, fleet, .. } => {
                match client.reboot_lock(fleet.fleet).remove(&machine).await? {
                    true => Ok(()),
                    false => Err(Exit::Precondition.because(format!("{machine} has no slot"))),
                }
            }
        }
    };
    let done = interruptions.during(waiting::during(&client, Told::Person, work)).await;
    // Whoever waits leaves the queue.
    client.close().await;
    done
}

/// Says for whom this machine waits, if that takes long.
async fn tell(lock: &RebootLock) -> Infallible {
    sleep(SILENCE).await;
    if let Ok(down) = lock.down().await {
        let all = down.iter().map(|down| format!("{} since {}", down.machine.name, moment(down.since_ms)));
        say(&format!("waiting until this machine may go down. Down: {}", all.collect::<Vec<_>>().join(", ")));
    }
    pending().await
}

/// A machine, as JSON.
#[derive(Debug, Serialize)]
struct Shown {
    machine: String,
    down_since_ms: Option<i64>,
}

async fn list(lock: &RebootLock, shape: Shape) -> Result<(), Failure> {
    let (down, waiting) = (lock.down().await?, lock.waiting().await?);
    let down: Vec<_> = down.into_iter().map(|down| (down.machine.name, Some(down.since_ms))).collect();
    let waiting = waiting.into_iter().map(|machine| (machine, None));
    let (mut output, mut table) = (Output::new(), Table::new(["machine", "state"]));
    for (machine, down_since_ms) in down.into_iter().chain(waiting) {
        if shape == Shape::Json {
            output.push_json(&Shown { machine, down_since_ms });
            continue;
        }
        let state =
            down_since_ms.map_or("waits".to_owned(), |since| format!("may be down since {}", moment(since)));
        table.row(Tone::Plain, [visible(&machine), state]);
    }
    if shape == Shape::Table {
        output.buffer().extend_from_slice(table.text(0..0).as_bytes());
    }
    output.flush().await
}
