//! `sequor member`: cluster membership changes and leadership transfer.

use std::{
    fs,
    num::NonZeroU64,
    path::{Path, PathBuf},
    time::Duration,
};

use sequor_broker::{
    io::readdress,
    setup::{ClusterDir, NewMemberDir},
};
use sequor_cli_common::{
    cluster_status::apply_status_timeouts,
    connection, context_file,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_number},
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        cluster_wait_notice::{self, WaitNoticeDelay},
        sanitize::sanitize_path,
        shell_quoting,
        table::{RowStyle, Table},
    },
};
use sequor_client::{
    Address, CallError, Client,
    protocol::{
        BrokerId, ChangeMemberRequest, ListMembersRequest, ListMembersResponse, Member, MemberChange,
        MemberInfo, MemberRole, Rejection, RetryClass, SnapshotProgress,
    },
};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::{admin::restore, broker_errors::to_failure};

/// Interval between checks of a membership change that is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A new broker joins as a learner: it receives the log, but does not count toward the quorum until `promote`. All \
commands are safe to retry.

To replace a machine: `member replace`, start the new broker, `member promote`. See docs/operations.md.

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
    /// List the brokers of the cluster and their roles.
    #[command(after_help = "\
Examples:
  sequor member list
  sequor member list -o json | jq -r 'select(.role == \"Learner\") | .id'")]
    List {
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Add a broker as a learner, and create the directory to copy to its machine.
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
    /// Promote a learner to a voter. Waits until it has caught up.
    #[command(after_help = "\
If the learner replaces another broker, the old broker is removed in the same membership change.

Examples:
  sequor member promote 4
  sequor member promote 4 --request-timeout 10min")]
    Promote {
        /// Id of the broker.
        #[arg(value_parser = parse_number)]
        id: u64,
    },
    /// Permanently remove a broker from the cluster. The broker stops.
    #[command(after_help = "\
Its id is never reused. To bring the machine back, use `member add`.

Examples:
  sequor member remove 2")]
    Remove {
        /// Id of the broker.
        #[arg(value_parser = parse_number)]
        id: u64,
    },
    /// Add a broker that replaces another one, for example after a disk failure.
    #[command(after_help = "\
The old broker stays in the cluster until `member promote` makes the new one a voter. The old broker then stops, if \
it is still running.

Examples:
  sequor member replace demo 2                     new disk on the same machine
  sequor member replace demo 2 10.0.0.4:7400       another machine")]
    Replace {
        /// Directory that `certs init` created. It must still hold ca-peers.key.
        dir: PathBuf,
        /// Id of the broker to replace.
        #[arg(value_parser = parse_number)]
        id: u64,
        /// Address of the new broker. Default: that of the old one.
        #[arg(value_name = "HOST:PORT")]
        address: Option<Address>,
    },
    /// Create a new cluster from the data of one broker, after the quorum is permanently lost.
    #[command(after_help = "\
Use this only if a majority of the brokers is permanently lost: as long as their disks exist, start them instead. \
Choose the broker with the longest log (run `sequor wal verify` on all surviving data directories), and stop it. Its \
directory is not modified. After lost commits, choose the directory as docs/operations.md#lost-commits describes.

The new cluster has everything that this broker received. Records that only the lost brokers had are missing. \
`sequor restore --help` lists the other differences from the old cluster. Never start a broker of the old cluster \
again.

Exit code 3: the broker is still running, or DIR is not empty.

Examples:
  sequor member recover prod/broker-2 rescued
  sequor member recover prod/broker-2 rescued --listen 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400")]
    Recover {
        /// Data directory of the broker.
        data: PathBuf,
        /// Directory to create. If it exists, it must be empty.
        dir: PathBuf,
        #[command(flatten)]
        cluster_args: restore::RestoredClusterArgs,
    },
    /// Change the address of a broker.
    #[command(after_help = "\
The other brokers accept a broker only if it responds at this address. The command needs a leader: without one, use \
`member readdress`.

Examples:
  sequor member move 2 10.0.0.9:7400")]
    Move {
        /// Id of the broker.
        #[arg(value_parser = parse_number)]
        id: u64,
        /// New address of the broker.
        #[arg(value_name = "HOST:PORT")]
        address: Address,
    },
    /// Change the addresses of all brokers offline, without a leader.
    #[command(after_help = "\
Stop all brokers, run this command with the same list for each data directory, and start the brokers. Their first \
leader registers the addresses. The data and the certificates stay valid. See docs/operations.md#change-all-addresses.

Never use it to run copies beside the originals: both clusters would accept writes, and issue the same ids and fencing \
tokens. `member recover` creates an independent cluster from a copy.

Exit code 3: the broker is still running.

Examples:
  sequor member readdress prod/broker-1 1=db1:7400 2=db2:7400 3=db3:7400 --originals-stopped")]
    Readdress {
        /// Data directory of a stopped broker.
        data: PathBuf,
        /// Id and address of each member, also of those that do not move.
        #[arg(value_name = "ID=HOST:PORT", value_parser = parse_member_address, required = true)]
        addresses: Vec<(BrokerId, Address)>,
        /// Confirm that no broker runs at the old addresses, and that none can start there again.
        #[arg(long)]
        originals_stopped: bool,
    },
    /// Transfer leadership to another broker.
    #[command(after_help = "\
Examples:
  sequor member transfer
  sequor member transfer 3")]
    Transfer {
        /// Id of the new leader. Default: the voter with the most up-to-date log.
        #[arg(value_parser = parse_number)]
        id: Option<u64>,
    },
}

pub(crate) async fn run(args: MemberArgs, global: &GlobalArgs) -> Result<(), CliError> {
    match args.command {
        MemberCommand::Add { dir, address } => return add_member(&dir, Some(address), None, global).await,
        MemberCommand::Replace { dir, id, address } => {
            return add_member(&dir, address, Some(id), global).await;
        }
        MemberCommand::Recover { data, dir, cluster_args } => {
            return restore::recover_from_data_dir(&data, &dir, &cluster_args);
        }
        MemberCommand::Readdress { data, addresses, originals_stopped } => {
            return readdress_members(&data, &addresses, originals_stopped);
        }
        _ => {}
    }

    let client = connection::connect(global).await?;
    let work = async {
        match args.command {
            MemberCommand::List { output } => list_members(&client, output).await,
            MemberCommand::Promote { id } => {
                change_member(&client, id, MemberChange::Promote).await?;
                wait_for_membership_change(&client, global).await?;
                update_context_file(&client, global).await
            }
            MemberCommand::Remove { id } => {
                super::recovery::check_no_quarantined_broker_runs(&client).await?;
                change_member(&client, id, MemberChange::Remove).await?;
                wait_for_membership_change(&client, global).await?;
                update_context_file(&client, global).await
            }
            MemberCommand::Move { id, address } => {
                change_member(&client, id, MemberChange::SetAddress { address: address.to_string() }).await?;
                if is_reachable_at(id, &address, global).await? {
                    update_context_file(&client, global).await
                } else {
                    // Do not update the context file yet: with a wrong address in it, the next command might reach no
                    // broker.
                    buffered_stdout::print_best_effort(&format!(
                        "no broker responds at {address} yet, so the context file keeps the old address of broker \
                         {id}: start the broker there, and run this command again\n"
                    ))
                }
            }
            MemberCommand::Transfer { id } => transfer_leadership(&client, id).await,
            MemberCommand::Add { .. }
            | MemberCommand::Replace { .. }
            | MemberCommand::Recover { .. }
            | MemberCommand::Readdress { .. } => Ok(()),
        }
    };
    cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await?;
    client.close_without_flush().await;
    Ok(())
}

fn parse_member_address(text: &str) -> Result<(BrokerId, Address), String> {
    let (id, address) = text.split_once('=').ok_or("write ID=HOST:PORT, such as 2=10.0.1.2:7400")?;
    let id: NonZeroU64 = id.parse().map_err(|_| format!("{id:?} is not the id of a broker"))?;
    let address = address.parse::<Address>().map_err(|error| error.to_string())?;
    Ok((BrokerId(id.get()), address))
}

fn readdress_members(
    data: &Path,
    addresses: &[(BrokerId, Address)],
    is_confirmed: bool,
) -> Result<(), CliError> {
    if !is_confirmed {
        return Err(CliExitCode::Usage.with_message(
            "the addresses were not changed: if brokers still run at the old addresses, two clusters would issue the \
             same ids. Stop them for good, and pass --originals-stopped to confirm",
        ));
    }

    let id = readdress(data, addresses).map_err(to_failure)?;
    buffered_stdout::print(&format!(
        "broker {id} uses the new addresses from its next start on\n\nRun the same command for the other brokers. \
         Check the `listen` setting of each, start them, and put the new addresses into the clients' context files.\n"
    ))
}

async fn change_member(client: &Client, id: u64, change: MemberChange) -> Result<(), CliError> {
    Ok(client.call(ChangeMemberRequest { member: BrokerId(id), change }).await?)
}

/// Waits until no member is joining or leaving.
async fn wait_for_membership_change(client: &Client, global: &GlobalArgs) -> Result<(), CliError> {
    let deadline = Instant::now() + global.request_timeout.get()?;
    let is_changing = |member: &MemberInfo| {
        matches!(member.role, MemberRole::Joining | MemberRole::Leaving | MemberRole::Left)
    };
    while client.call(ListMembersRequest).await?.members.iter().any(is_changing) {
        if Instant::now() >= deadline {
            let text = "the change is committed, but not complete: `sequor member list` shows its progress";
            return Err(CliExitCode::Unreachable.with_message(text));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Writes the current members to the context file, so that later commands use their addresses. Changes only the context
/// file that `certs init` created.
async fn update_context_file(client: &Client, global: &GlobalArgs) -> Result<(), CliError> {
    let context = context_file::find_context_file(global)?;
    let Some(Ok(Some(cluster))) = context.parent().map(ClusterDir::open_if_exists) else { return Ok(()) };
    if cluster.context_path() == context {
        let members = client.call(ListMembersRequest).await?.members;
        let address =
            |member: &MemberInfo| member.address.parse().expect("the cluster stores valid addresses");
        cluster
            .update_context_brokers(
                &members.iter().map(|member| (member.id, address(member))).collect::<Vec<_>>(),
            )
            .map_err(to_failure)?;
    }
    Ok(())
}

/// Returns whether a broker of this cluster responds at `address`.
async fn is_reachable_at(id: u64, address: &Address, global: &GlobalArgs) -> Result<bool, CliError> {
    let mut config = connection::load_client_config(global)?;
    config.brokers = vec![Member { id: BrokerId(id), address: address.to_string() }];
    apply_status_timeouts(&mut config);
    Ok(Client::connect(&config).await.is_ok())
}

async fn transfer_leadership(client: &Client, id: Option<u64>) -> Result<(), CliError> {
    let to = match id {
        Some(id) => BrokerId(id),
        None => {
            let ListMembersResponse { members, leader, .. } = client.call(ListMembersRequest).await?;
            let others =
                members.iter().filter(|member| member.role == MemberRole::Voter && Some(member.id) != leader);
            let best = others.filter_map(|member| Some((member.lag?, member.id))).min();
            let none = "no other broker can become the leader: see `sequor member list`";
            best.ok_or_else(|| CliExitCode::Precondition.with_message(none))?.1
        }
    };
    Ok(client.call(ChangeMemberRequest { member: to, change: MemberChange::TransferLeadership }).await?)
}

/// The JSON output for a member.
#[derive(Debug, Serialize)]
struct MemberJson<'a> {
    id: u64,
    address: &'a str,
    role: MemberRole,
    is_leader: bool,
    replaces: Option<u64>,
    lag_entries: Option<u64>,
    snapshot: Option<SnapshotProgress>,
}

async fn list_members(client: &Client, format: OutputFormat) -> Result<(), CliError> {
    let mut output = BufferedStdout::new();
    let mut table = Table::new(["broker", "address", "role", "log"]);
    let ListMembersResponse { members, leader, .. } = client.call(ListMembersRequest).await?;
    for MemberInfo { id, address, role, replaces, lag, snapshot } in &members {
        let leads = leader == Some(*id);
        if format == OutputFormat::Json {
            let id = id.0;
            let replaces = replaces.map(|id| id.0);
            output.push_json(&MemberJson {
                id,
                address,
                role: *role,
                is_leader: leads,
                replaces,
                lag_entries: *lag,
                snapshot: *snapshot,
            });
            continue;
        }

        let role_text = match (role, replaces) {
            (MemberRole::Voter, _) if leads => "leader".to_owned(),
            (MemberRole::Voter, _) => "voter".to_owned(),
            (MemberRole::Learner, Some(old)) => format!("learner, will replace {old}"),
            (MemberRole::Learner, None) => "learner".to_owned(),
            (MemberRole::Joining, _) => "joining".to_owned(),
            (MemberRole::Leaving | MemberRole::Left, _) => "leaving".to_owned(),
        };

        let (log, style) = match (snapshot, lag) {
            (Some(progress), _) => (format!("receiving a snapshot: {progress}"), RowStyle::Plain),
            (None, Some(0)) => ("complete".to_owned(), RowStyle::Plain),
            (None, Some(lag)) => (format!("{lag} behind"), RowStyle::Plain),
            (None, None) => ("no response".to_owned(), RowStyle::Bad),
        };
        table.add_row(style, [id.to_string(), address.clone(), role_text, log]);
    }

    if format == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(0..1).as_bytes());
    }
    output.flush().await
}

/// Adds a broker as a learner, optionally as the replacement of another broker.
async fn add_member(
    dir: &Path,
    address: Option<Address>,
    replaces: Option<u64>,
    global: &GlobalArgs,
) -> Result<(), CliError> {
    let cluster = ClusterDir::open(dir).map_err(to_failure)?;
    // The CA keys in `dir` belong to its own cluster, so ignore any other context.
    let global = GlobalArgs { context: Some(cluster.context_path()), ..global.clone() };
    let client = connection::connect(&global).await?;
    let work = async {
        let listed = client.call(ListMembersRequest).await?;
        let replaced = replaces.map(|id| {
            let old = listed.members.iter().find(|member| member.id == BrokerId(id));
            old.ok_or_else(|| {
                CliExitCode::Precondition
                    .with_message(format!("the cluster has no broker {id}: see `sequor member list`"))
            })
        });
        let replaced = replaced.transpose()?;
        super::recovery::check_no_quarantined_broker_runs(&client).await?;
        let address = match (address, replaced) {
            (Some(address), _) => address,
            (None, Some(old)) => old.address.parse().expect("the cluster stores valid addresses"),
            (None, None) => unreachable!("the command line requires an address"),
        };

        // An earlier run may have been interrupted after the cluster added the broker.
        let existing = listed.members.iter().find(|member| {
            member.role == MemberRole::Learner
                && member.address == address.to_string()
                && member.replaces.map(|id| id.0) == replaces
        });
        let id = existing.map_or(BrokerId(listed.newest.0 + 1), |existing| existing.id);
        let new_member = cluster.create_broker_files(id, &address, &listed.genesis).map_err(to_failure)?;
        let change = MemberChange::Add {
            address: address.to_string(),
            certificate: new_member.certificate_fingerprint(),
            replaces: replaces.map(BrokerId),
        };

        let added = client.call(ChangeMemberRequest { member: id, change }).await;
        if let Err(CallError::Rejected(rejection)) = &added
            && rejection.retry_class() == RetryClass::Permanent
        {
            // The cluster rejected the broker, so remove its directory: the next new broker reuses this id. If the
            // removal fails, the next `member add` finds the leftover files.
            let _best_effort = fs::remove_dir_all(new_member.path());
            if existing.is_some() && matches!(rejection, Rejection::MembershipChange { .. }) {
                return Err(CliExitCode::Precondition.with_message(format!(
                    "broker {id} has already joined as a learner: start it with the files from then, and promote it. \
                     If they are lost, run `sequor member remove {id}`, and repeat this command"
                )));
            }
        }

        added?;
        update_context_file(&client, &global).await?;
        buffered_stdout::print(&describe_new_member(&cluster, &new_member, id))
    };
    cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await?;
    client.close_without_flush().await;
    Ok(())
}

fn describe_new_member(cluster: &ClusterDir, new_member: &NewMemberDir, id: BrokerId) -> String {
    format!(
        "broker {id} has joined the cluster as a learner\n\nCopy {} to its machine, and keep no other copy. Open its \
         port for UDP and TCP, and start it:\n\n  sequor serve --config {}\n\nThen promote it to a voter:\n\n  sequor --context \
         {} member promote {id}\n",
        sanitize_path(new_member.path()),
        shell_quoting::quote_path(&new_member.config_path()),
        shell_quoting::quote_path(&cluster.context_path()),
    )
}
