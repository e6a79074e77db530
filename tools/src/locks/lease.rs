//! `sequor lease`: grants, renews, revokes and lists leases.

use std::time::Duration;

use bytes::Bytes;
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_lease_ttl, parse_number},
    signals::ShutdownSignalListener,
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::format_ungrouped_count,
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{
    CallError, Client,
    protocol::{KeepAliveRequest, LeaseInfo, ListLeasesRequest, ProducerId, Rejection, SessionPurpose},
};
use serde::Serialize;
use tokio::{task::JoinSet, time::sleep};

/// Page size for listing leases: as many as fit into one response.
const PAGE_LIMIT: u32 = u32::MAX;
/// Maximum number of concurrent revocations.
const REVOCATIONS_MAX: usize = 128;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A lease expires if it receives no keep-alive within its TTL. The brokers then atomically delete all keys attached to \
it. `sequor lock` manages its own lease.

Exit code 3: there is no such lease, or it has expired.

Examples:
  lease=$(sequor lease grant 30s)
  sequor kv put --lease \"$lease\" \"alive/$(hostname)\" yes
  sequor lease keepalive \"$lease\"")]
pub(crate) struct LeaseArgs {
    #[command(subcommand)]
    command: LeaseCommand,
}

#[derive(Debug, clap::Subcommand)]
enum LeaseCommand {
    /// Grant a new lease and print its id.
    #[command(after_help = "\
Examples:
  sequor lease grant 30s")]
    Grant {
        /// Time after which the lease expires without a keep-alive: from 500ms to 10years.
        #[arg(value_parser = parse_lease_ttl)]
        ttl: Duration,
    },
    /// Keep a lease alive until you stop this command.
    #[command(after_help = "\
While the cluster is unreachable, the command keeps retrying. It fails only when the cluster reports that the lease \
has expired.

Examples:
  sequor lease keepalive 42
  sequor lease keepalive 42 --once")]
    Keepalive {
        /// Id of the lease.
        #[arg(value_parser = parse_number)]
        lease: u64,
        /// Renew the lease once and exit.
        #[arg(long)]
        once: bool,
    },
    /// Revoke leases and delete their keys. The command is idempotent.
    #[command(after_help = "\
--unused cleans up leaked leases. It also revokes a lease that was just granted and has no key yet, so its owner \
must then grant a new one.

Examples:
  sequor lease revoke 42
  sequor lease revoke --unused --yes
  sequor lease list -o json | jq 'select(.ttl_ms == 3600000).lease' | xargs sequor lease revoke")]
    Revoke {
        /// Ids of the leases.
        #[arg(value_name = "LEASE", value_parser = parse_number, required_unless_present = "unused")]
        leases: Vec<u64>,
        /// Revoke all granted leases that have no keys.
        #[arg(long, conflicts_with = "leases")]
        unused: bool,
        /// Confirm --unused.
        #[arg(long, requires = "unused")]
        yes: bool,
    },
    /// Show the remaining TTL of a lease, and its keys.
    #[command(after_help = "\
Examples:
  sequor lease ttl 42
  sequor lease ttl 42 -o json | jq .remaining_ms")]
    Ttl {
        /// Id of the lease.
        #[arg(value_parser = parse_number)]
        lease: u64,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// List the explicitly granted leases that have not expired.
    #[command(after_help = "\
Locks and anonymous producers also use leases. --all includes those.

Examples:
  sequor lease list
  sequor lease list --all")]
    List {
        /// Include the leases of locks and anonymous producers.
        #[arg(long)]
        all: bool,
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
}

pub(crate) async fn run(args: LeaseArgs, global: &GlobalArgs) -> Result<(), CliError> {
    if let LeaseCommand::Revoke { unused: true, yes: false, .. } = args.command {
        return Err(CliExitCode::Usage.with_message(
            "nothing was revoked: this would revoke every granted lease that has no keys. Pass --yes to confirm",
        ));
    }

    let client = connection::connect(global).await?;
    let mut output = BufferedStdout::new();
    let work = async {
        match args.command {
            LeaseCommand::Grant { ttl } => output.push_line(&client.leases().grant(ttl).await?.to_string()),
            LeaseCommand::Keepalive { lease, once } => keep_alive(&client, ProducerId(lease), once).await?,
            LeaseCommand::Revoke { unused: true, .. } => revoke_unused_leases(&client).await?,
            LeaseCommand::Revoke { leases, .. } => {
                revoke(&client, leases.into_iter().map(ProducerId).collect()).await?;
            }
            LeaseCommand::Ttl { lease, output: format } => {
                print_lease_ttl(&client, ProducerId(lease), format, &mut output).await?;
            }
            LeaseCommand::List { all, output: format } => {
                list_leases(&client, all, format, &mut output).await?;
            }
        }
        output.flush().await
    };
    cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await?;
    client.close_without_flush().await;
    Ok(())
}

async fn keep_alive(client: &Client, session: ProducerId, once: bool) -> Result<(), CliError> {
    let mut interruptions = ShutdownSignalListener::listen()?;
    loop {
        let alive = tokio::select! {
            alive = client.call(KeepAliveRequest { sessions: vec![session] }) => match alive {
                // Keep retrying during an outage, even beyond the TTL. Log time may stop while the cluster is down, so
                // only the cluster knows whether the lease has expired.
                Err(CallError::TimedOut { .. } | CallError::Unknown { .. }) if !once => continue,
                alive => alive?,
            },
            interruption = interruptions.next() => return Err(interruption.to_silent_exit()),
        };

        let ttl_ms = alive.ttls_ms.first().copied().unwrap_or_default();
        if ttl_ms == 0 {
            return Err(CallError::Rejected(Rejection::NoSuchLease { lease: session.into() }).into());
        }
        if once {
            return Ok(());
        }

        tokio::select! {
            () = sleep(Duration::from_millis(ttl_ms) / 3) => {}
            interruption = interruptions.next() => return Err(interruption.to_silent_exit()),
        }
    }
}

/// The JSON output for a lease.
#[derive(Debug, Serialize)]
struct LeaseJson {
    lease: u64,
    ttl_ms: u64,
    remaining_ms: u64,
    #[serde(flatten)]
    details: LeaseDetailsJson,
}

/// The JSON fields that differ between `lease ttl` and `lease list`.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum LeaseDetailsJson {
    Keys { keys: Vec<String> },
    Summary { purpose: SessionPurpose, has_keys: bool },
}

async fn revoke(client: &Client, leases: Vec<ProducerId>) -> Result<(), CliError> {
    let mut revocations = JoinSet::new();
    for lease in leases {
        if revocations.len() >= REVOCATIONS_MAX
            && let Some(ended) = revocations.join_next().await
        {
            ended.expect("a revocation does not panic")?;
        }
        let client = client.clone();
        revocations.spawn(async move { client.leases().revoke(lease.into()).await });
    }

    while let Some(ended) = revocations.join_next().await {
        ended.expect("a revocation does not panic")?;
    }
    Ok(())
}

/// Returns the request for one page of leases. It fetches one key per lease, to show whether the lease has any.
fn lease_page_request(from: ProducerId) -> ListLeasesRequest {
    ListLeasesRequest { from, limit: PAGE_LIMIT, keys_from: Bytes::new(), keys: 1 }
}

async fn revoke_unused_leases(client: &Client) -> Result<(), CliError> {
    let mut next = Some(ProducerId(0));
    let mut count = 0;
    while let Some(from) = next {
        let page = client.call(lease_page_request(from)).await?;
        let unused = page
            .leases
            .iter()
            .filter(|lease| lease.purpose == SessionPurpose::Lease && lease.keys.is_empty());
        let unused: Vec<_> = unused.map(|lease| lease.session).collect();
        count += unused.len() as u64;
        revoke(client, unused).await?;
        next = page.next;
    }
    buffered_stdout::print_best_effort(&format!("{} revoked\n", format_ungrouped_count(count, "lease")))
}

async fn print_lease_ttl(
    client: &Client,
    session: ProducerId,
    format: OutputFormat,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    let page = async |keys_from| {
        let page = client.call(ListLeasesRequest::for_session(session, keys_from)).await?;
        page.into_lease_info(session).map_err(CallError::Rejected)
    };
    let mut info = page(Bytes::new()).await?;
    while let Some(from) = info.next.take() {
        let page = page(from).await?;
        info.keys.extend(page.keys);
        info.next = page.next;
    }

    let keys: Vec<_> = info.keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect();
    if format == OutputFormat::Json {
        let ttl_ms = info.ttl_ms;
        let left_ms = info.remaining_ms;
        output.push_json(&LeaseJson {
            lease: session.0,
            ttl_ms,
            remaining_ms: left_ms,
            details: LeaseDetailsJson::Keys { keys },
        });
        return Ok(());
    }

    let mut facts = Table::new(["lease", &session.to_string()]);
    facts.add_row(RowStyle::Plain, ["ttl".to_owned(), format_ms(info.ttl_ms)]);
    facts.add_row(RowStyle::Plain, ["remaining".to_owned(), format_ms(info.remaining_ms)]);
    keys.iter().for_each(|key| facts.add_row(RowStyle::Plain, ["key".to_owned(), sanitize(key)]));
    output.buffer().extend_from_slice(facts.render_text(0..0).as_bytes());
    Ok(())
}

async fn list_leases(
    client: &Client,
    all: bool,
    format: OutputFormat,
    output: &mut BufferedStdout,
) -> Result<(), CliError> {
    let mut table = Table::new(["lease", "ttl", "remaining", "used by", "keys"]);
    let mut next = Some(ProducerId(0));
    while let Some(from) = next {
        let page = client.call(lease_page_request(from)).await?;
        let selected = page.leases.iter().filter(|lease| all || lease.purpose == SessionPurpose::Lease);
        for &LeaseInfo { session, ttl_ms, remaining_ms: left_ms, purpose, ref keys, .. } in selected {
            let lease = session.0;
            let has_keys = !keys.is_empty();
            if format == OutputFormat::Json {
                output.push_json(&LeaseJson {
                    lease,
                    ttl_ms,
                    remaining_ms: left_ms,
                    details: LeaseDetailsJson::Summary { purpose, has_keys },
                });
                continue;
            }

            let of = match purpose {
                SessionPurpose::Writer => "producer",
                SessionPurpose::Lock => "lock",
                SessionPurpose::Lease => "user",
            };
            let of = of.to_owned();
            let keys = if has_keys { "yes" } else { "none" }.to_owned();
            table.add_row(
                RowStyle::Plain,
                [lease.to_string(), format_ms(ttl_ms), format_ms(left_ms), of, keys],
            );
        }

        output.flush_if_full().await?;
        next = page.next;
    }

    if format == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(0..3).as_bytes());
    }
    Ok(())
}

fn format_ms(ms: u64) -> String {
    humantime::format_duration(Duration::from_millis(ms)).to_string()
}
