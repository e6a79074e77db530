//! `sequor member`: brokers that join the cluster, leave it, or take the place of others.

use std::{fs, path::PathBuf, time::Duration};

use serde::Serialize;
use tokio::time::{Instant, sleep};

use sequor_broker::setup::{ClusterDir, Newcomer};
use sequor_client::{
    Address, CallError, Client,
    protocol::{BrokerId, ChangeMember, Class, ListMembers, Member, MemberChange, Members, Seat, Seated},
};

use crate::broker_errors::to_failure;
use sequor_cli_common::{global::{Global, Shape, number}, context, exit::{Exit, Failure}, cluster_status::ANSWER_TIMEOUT, remote, terminal::{output::{self, Output}, shell, table::{Table, Tone}, visible::visible_path, waiting::{self, Told}}};
use crate::operation::{certs::Places, restore};

/// Time between two looks at a change that is not finished.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A new broker first receives the log, as a learner. It counts for no majority before `promote`. All commands can be \
repeated.

To replace a machine: `member replace`, start the new broker, `member promote`. docs/operations.md says more.

Exit code 3: the change is not possible.

Examples:
  sequor member list
  sequor member add demo 10.0.0.4:7400
  sequor member promote 4
  sequor member remove 2")]
pub(crate) struct MemberArgs {
    #[command(subcommand)]
    command: MemberCommand,
}

#[derive(Debug, clap::Subcommand)]
enum MemberCommand {
    /// List the brokers of the cluster and their parts.
    #[command(after_help = "\
Examples:
  sequor member list
  sequor member list -o json | jq -r 'select(.seat == \"Learner\") | .id'")]
    List {
        /// How to print the list: a table, or one JSON object a line.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
    /// Add a broker, and make the directory that its machine needs.
    #[command(after_help = "\
The directory holds the identity, certificate and configuration of the new broker. Copy it to one machine, and start \
the broker there.

Examples:
  sequor member add demo 10.0.0.4:7400")]
    Add {
        /// Directory that `certs init` created. It must still hold ca-peers.key.
        dir: PathBuf,
        /// Address of the new broker for clients and other brokers.
        #[arg(value_name = "HOST:PORT")]
        address: Address,
    },
    /// Let a learner vote. Waits until the learner has the log.
    #[command(after_help = "\
If the learner replaces another broker, that one leaves the cluster in the same step.

Examples:
  sequor member promote 4
  sequor member promote 4 --deadline 10min")]
    Promote {
        /// Number of the broker.
        #[arg(value_parser = number)]
        id: u64,
    },
    /// Remove a broker from the cluster for ever. The broker stops.
    #[command(after_help = "\
Its number is never used again. To bring the machine back, use `member add`.

Examples:
  sequor member remove 2")]
    Remove {
        /// Number of the broker.
        #[arg(value_parser = number)]
        id: u64,
    },
    /// Add a broker that takes the place of another one, for example after a lost disk.
    #[command(after_help = "\
The old broker stays in the cluster until `member promote` lets the new one vote. If the old one still runs, it then \
stops.

Examples:
  sequor member replace demo 2                     new disk on the same machine
  sequor member replace demo 2 10.0.0.4:7400       another machine")]
    Replace {
        /// Directory that `certs init` created. It must still hold ca-peers.key.
        dir: PathBuf,
        /// Number of the broker that leaves.
        #[arg(value_parser = number)]
        id: u64,
        /// Address of the new broker. Default: that of the old one.
        #[arg(value_name = "HOST:PORT")]
        address: Option<Address>,
    },
    /// Make a new cluster from the data of one broker, after the majority was lost for ever.
    #[command(after_help = "\
Use it only if a majority of the brokers is lost for ever: as long as their disks exist, start them instead. Choose the \
broker with the longest log (`sequor wal verify` with the directories of all that are left), and stop it. Its directory \
stays as it is.

The new cluster has everything that this broker has received. Records that only the lost brokers had are missing. \
`sequor restore --help` says what else is different from the old cluster. Never start a broker of the old one again.

Exit code 3: the broker still runs, or DIR is not empty.

Examples:
  sequor member recover prod/broker-2 rescued
  sequor member recover prod/broker-2 rescued --listen 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400")]
    Recover {
        /// Data directory of the broker.
        data: PathBuf,
        /// Directory to create. If it exists, it must be empty.
        dir: PathBuf,
        #[command(flatten)]
        places: Places,
    },
    /// Tell the cluster the new address of a broker.
    #[command(after_help = "\
Examples:
  sequor member move 2 10.0.0.9:7400")]
    Move {
        /// Number of the broker.
        #[arg(value_parser = number)]
        id: u64,
        /// Its new address.
        #[arg(value_name = "HOST:PORT")]
        address: Address,
    },
    /// Let another broker lead.
    #[command(after_help = "\
Examples:
  sequor member transfer
  sequor member transfer 3")]
    Transfer {
        /// Number of the broker. Default: the one with the most complete log.
        #[arg(value_parser = number)]
        id: Option<u64>,
    },
}

pub(crate) async fn run(args: MemberArgs, global: &Global) -> Result<(), Failure> {
    match args.command {
        MemberCommand::Add { dir, address } => return add(&dir, Some(address), None, global).await,
        MemberCommand::Replace { dir, id, address } => return add(&dir, address, Some(id), global).await,
        MemberCommand::Recover { data, dir, places } => return restore::recover(&data, &dir, &places),
        _ => {}
    }
    let client = remote::connect(global).await?;
    let work = async {
        match args.command {
            MemberCommand::List { output } => list(&client, output).await,
            MemberCommand::Promote { id } => {
                change(&client, id, MemberChange::Promote).await?;
                finish(&client, global).await?;
                relist(&client, global).await
            }
            MemberCommand::Remove { id } => {
                change(&client, id, MemberChange::Remove).await?;
                finish(&client, global).await?;
                relist(&client, global).await
            }
            MemberCommand::Move { id, address } => {
                change(&client, id, MemberChange::Move { address: address.to_string() }).await?;
                match is_at(id, &address, global).await? {
                    true => relist(&client, global).await,
                    // With a wrong address in it, the next command might find nobody.
                    false => output::tell(&format!(
                        "no broker answers at {address} yet, so the context file keeps the old address of broker {id}: \
                         start it there, and run this command again\n"
                    )),
                }
            }
            MemberCommand::Transfer { id } => transfer(&client, id).await,
            MemberCommand::Add { .. } | MemberCommand::Replace { .. } | MemberCommand::Recover { .. } => {
                Ok(())
            }
        }
    };
    waiting::during(&client, Told::Person, work).await?;
    client.close().await;
    Ok(())
}

async fn change(client: &Client, id: u64, change: MemberChange) -> Result<(), Failure> {
    Ok(client.call(ChangeMember { member: BrokerId(id), change }).await?)
}

/// Waits until nobody is joining or leaving any more.
async fn finish(client: &Client, global: &Global) -> Result<(), Failure> {
    let until = Instant::now() + global.deadline.get()?;
    let is_moving = |member: &Seated| matches!(member.seat, Seat::Joining | Seat::Leaving | Seat::Left);
    while client.call(ListMembers).await?.members.iter().any(is_moving) {
        if Instant::now() >= until {
            let text = "the change is decided, but not finished: `sequor member list` shows how far it is";
            return Err(Exit::Unreachable.because(text));
        }
        sleep(LOOK_AGAIN).await;
    }
    Ok(())
}

/// Lists the present members in the context file, if it is as `certs init` made it. So the next command finds them.
async fn relist(client: &Client, global: &Global) -> Result<(), Failure> {
    let context = context::find(global)?;
    let Some(Ok(Some(cluster))) = context.parent().map(ClusterDir::find) else { return Ok(()) };
    if cluster.context() == context {
        let members = client.call(ListMembers).await?.members;
        let address = |member: &Seated| member.address.parse().expect("the cluster has sound addresses");
        cluster.list(&members.iter().map(|member| (member.id, address(member))).collect::<Vec<_>>()).map_err(to_failure)?;
    }
    Ok(())
}

/// Whether a broker of this cluster answers at an address.
async fn is_at(id: u64, address: &Address, global: &Global) -> Result<bool, Failure> {
    let mut config = remote::config(global)?;
    config.brokers = vec![Member { id: BrokerId(id), address: address.to_string() }];
    config.deadline = config.deadline.min(ANSWER_TIMEOUT);
    Ok(Client::connect(&config).await.is_ok())
}

async fn transfer(client: &Client, id: Option<u64>) -> Result<(), Failure> {
    let to = match id {
        Some(id) => BrokerId(id),
        None => {
            let Members { members, leader, .. } = client.call(ListMembers).await?;
            let others =
                members.iter().filter(|member| member.seat == Seat::Voter && Some(member.id) != leader);
            let best = others.filter_map(|member| Some((member.lacks?, member.id))).min();
            let none = "no other broker can lead: `sequor member list` shows why";
            best.ok_or_else(|| Exit::Precondition.because(none))?.1
        }
    };
    Ok(client.call(ChangeMember { member: to, change: MemberChange::Lead }).await?)
}

/// A member, as JSON.
#[derive(Debug, Serialize)]
struct Shown<'a> {
    id: u64,
    address: &'a str,
    seat: Seat,
    leads: bool,
    replaces: Option<u64>,
    lacks: Option<u64>,
}

async fn list(client: &Client, shape: Shape) -> Result<(), Failure> {
    let mut output = Output::new();
    let mut table = Table::new(["broker", "address", "part", "log"]);
    let Members { members, leader, .. } = client.call(ListMembers).await?;
    for Seated { id, address, seat, replaces, lacks } in &members {
        let leads = leader == Some(*id);
        if shape == Shape::Json {
            let (id, replaces) = (id.0, replaces.map(|id| id.0));
            output.push_json(&Shown { id, address, seat: *seat, leads, replaces, lacks: *lacks });
            continue;
        }
        let part = match (seat, replaces) {
            (Seat::Voter, _) if leads => "leader".to_owned(),
            (Seat::Voter, _) => "voter".to_owned(),
            (Seat::Learner, Some(old)) => format!("learner, will replace {old}"),
            (Seat::Learner, None) => "learner".to_owned(),
            (Seat::Joining, _) => "joining".to_owned(),
            (Seat::Leaving | Seat::Left, _) => "leaving".to_owned(),
        };
        let (log, tone) = match lacks {
            Some(0) => ("complete".to_owned(), Tone::Plain),
            Some(lacks) => (format!("{lacks} behind"), Tone::Plain),
            None => ("no answer".to_owned(), Tone::Bad),
        };
        table.row(tone, [id.to_string(), address.clone(), part, log]);
    }
    if shape == Shape::Table {
        output.buffer().extend_from_slice(table.text(0..1).as_bytes());
    }
    output.flush().await
}

/// Adds a broker, in the place of another one if there is one to replace.
async fn add(
    dir: &std::path::Path,
    address: Option<Address>,
    replaces: Option<u64>,
    global: &Global,
) -> Result<(), Failure> {
    let cluster = ClusterDir::open(dir).map_err(to_failure)?;
    // The keys in that directory are those of its cluster, whatever the environment says.
    let global = Global { context: Some(cluster.context()), ..global.clone() };
    let client = remote::connect(&global).await?;
    let work = async {
        let listed = client.call(ListMembers).await?;
        let replaced = replaces.map(|id| {
            let old = listed.members.iter().find(|member| member.id == BrokerId(id));
            old.ok_or_else(|| {
                Exit::Precondition.because(format!(
                    "the cluster has no broker {id}: `sequor member list` shows those that it has"
                ))
            })
        });
        let replaced = replaced.transpose()?;
        let address = match (address, replaced) {
            (Some(address), _) => address,
            (None, Some(old)) => old.address.parse().expect("the cluster has sound addresses"),
            (None, None) => unreachable!("the command line requires an address"),
        };
        // An earlier run may have been cut off after the cluster had taken the broker in.
        let known = listed.members.iter().find(|member| {
            member.seat == Seat::Learner
                && member.address == address.to_string()
                && member.replaces.map(|id| id.0) == replaces
        });
        let id = known.map_or(BrokerId(listed.newest.0 + 1), |known| known.id);
        let newcomer = cluster.add_broker(id, &address, &listed.genesis).map_err(to_failure)?;
        let change = MemberChange::Add {
            address: address.to_string(),
            certificate: newcomer.certificate(),
            replaces: replaces.map(BrokerId),
        };
        let added = client.call(ChangeMember { member: id, change }).await;
        if let Err(CallError::Refused(refusal)) = &added
            && refusal.class() == Class::Final
        {
            // The next newcomer gets this number. What cannot be removed is found then.
            let _found_later = fs::remove_dir_all(newcomer.path());
        }
        added?;
        relist(&client, &global).await?;
        output::print(&describe(&cluster, &newcomer, id))
    };
    waiting::during(&client, Told::Person, work).await?;
    client.close().await;
    Ok(())
}

fn describe(cluster: &ClusterDir, newcomer: &Newcomer, id: BrokerId) -> String {
    format!(
        "broker {id} belongs to the cluster, and does not vote yet\n\n\
         Copy {} to its machine, and keep no other copy. Let UDP through to its port, and start it:\n\n  \
         sequor serve --config {}\n\n\
         Then let it vote:\n\n  \
         sequor --context {} member promote {id}\n",
        visible_path(newcomer.path()),
        shell::word(&newcomer.config()),
        shell::word(&cluster.context()),
    )
}
