//! `sequor lease`: leases, and the keys that are deleted when a lease ends.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use tokio::{task::JoinSet, time::sleep};

use sequor_client::{
    CallError, Client,
    protocol::{KeepAlive, Lease, ListLeases, ProducerId, Purpose, Refusal},
};

use sequor_cli_common::{global::{Global, Shape, lease_lifetime, number}, exit::{Exit, Failure}, interruption::Interruptions, remote, terminal::{output::{self, Output}, table::{Table, Tone}, visible::visible, waiting::{self, Told}, words::plain_count}};

/// Leases in one answer, as many as there can be.
const PAGE: u32 = u32::MAX;
/// Leases that are ended at the same time. Count.
const REVOCATIONS_MAX: usize = 128;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A lease lives for its TTL, and its holder keeps it alive. If nobody does that for the length of the TTL, the lease \
ends. The brokers then delete all keys that were put with it, in one step. `sequor lock` manages its lease by \
itself.

Exit code 3: there is no such lease, or it has ended.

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
    /// Grant a new lease and print its number.
    #[command(after_help = "\
Examples:
  sequor lease grant 30s")]
    Grant {
        /// TTL: how long the lease lives when nobody keeps it alive, from 500ms to 10years.
        #[arg(value_parser = lease_lifetime)]
        ttl: Duration,
    },
    /// Keep a lease alive until you stop this command.
    #[command(after_help = "\
While the cluster cannot be reached, the command tries again until it hears that the lease has ended.

Examples:
  sequor lease keepalive 42
  sequor lease keepalive 42 --once")]
    Keepalive {
        /// Number of the lease.
        #[arg(value_parser = number)]
        lease: u64,
        /// Renew the lease once, and end.
        #[arg(long)]
        once: bool,
    },
    /// End leases now and delete their keys. You can repeat it.
    #[command(after_help = "\
--unused ends the leases that somebody has granted and forgotten. Whoever has just granted a lease and has not put a \
key with it yet has to grant another one.

Examples:
  sequor lease revoke 42
  sequor lease revoke --unused --yes
  sequor lease list -o json | jq 'select(.ttl_ms == 3600000).lease' | xargs sequor lease revoke")]
    Revoke {
        /// Numbers of the leases.
        #[arg(value_name = "LEASE", value_parser = number, required_unless_present = "unused")]
        leases: Vec<u64>,
        /// End all granted leases that have no keys.
        #[arg(long, conflicts_with = "leases")]
        unused: bool,
        /// Confirm --unused.
        #[arg(long, requires = "unused")]
        yes: bool,
    },
    /// Show how long a lease has left, and the keys that end with it.
    #[command(after_help = "\
Examples:
  sequor lease ttl 42
  sequor lease ttl 42 -o json | jq .left_ms")]
    Ttl {
        /// Number of the lease.
        #[arg(value_parser = number)]
        lease: u64,
        /// How to print it.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
    /// List the leases that somebody has granted and that live.
    #[command(after_help = "\
Commands that write without a producer name have leases, too, and so have locks. --all lists them.

Examples:
  sequor lease list
  sequor lease list --all")]
    List {
        /// List also the leases of locks and of writers.
        #[arg(long)]
        all: bool,
        /// How to print the list: a table, or one JSON object a line.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
}

pub(crate) async fn run(args: LeaseArgs, global: &Global) -> Result<(), Failure> {
    if let LeaseCommand::Revoke { unused: true, yes: false, .. } = args.command {
        return Err(Exit::Usage
            .because("nothing was done: every granted lease without keys would end. Say --yes to do it"));
    }
    let client = remote::connect(global).await?;
    let mut output = Output::new();
    let work = async {
        match args.command {
            LeaseCommand::Grant { ttl } => output.line(&client.grant(ttl).await?.to_string()),
            LeaseCommand::Keepalive { lease, once } => keep_alive(&client, ProducerId(lease), once).await?,
            LeaseCommand::Revoke { unused: true, .. } => revoke_unused(&client).await?,
            LeaseCommand::Revoke { leases, .. } => {
                revoke(&client, leases.into_iter().map(ProducerId).collect()).await?;
            }
            LeaseCommand::Ttl { lease, output: shape } => {
                ttl(&client, ProducerId(lease), shape, &mut output).await?;
            }
            LeaseCommand::List { all, output: shape } => list(&client, all, shape, &mut output).await?,
        }
        output.flush().await
    };
    waiting::during(&client, Told::Person, work).await?;
    client.close().await;
    Ok(())
}

async fn keep_alive(client: &Client, session: ProducerId, once: bool) -> Result<(), Failure> {
    let mut interruptions = Interruptions::listen()?;
    loop {
        let alive = tokio::select! {
            alive = client.call(KeepAlive { sessions: vec![session] }) => match alive {
                // Only the cluster knows whether the lease has ended: its time may stand still meanwhile.
                Err(CallError::Unanswered { .. } | CallError::Unknown { .. }) if !once => continue,
                alive => alive?,
            },
            interruption = interruptions.next() => return Err(interruption.as_code()),
        };
        let ttl_ms = alive.ttls_ms.first().copied().unwrap_or_default();
        if ttl_ms == 0 {
            return Err(CallError::Refused(Refusal::NoSuchLease { lease: session }).into());
        }
        if once {
            return Ok(());
        }
        tokio::select! {
            () = sleep(Duration::from_millis(ttl_ms) / 3) => {}
            interruption = interruptions.next() => return Err(interruption.as_code()),
        }
    }
}

/// A lease, as JSON.
#[derive(Debug, Serialize)]
struct Shown {
    lease: u64,
    ttl_ms: u64,
    left_ms: u64,
    #[serde(flatten)]
    more: More,
}

/// What only one of the two commands knows.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum More {
    Keys { keys: Vec<String> },
    Summary { purpose: Purpose, has_keys: bool },
}

async fn revoke(client: &Client, leases: Vec<ProducerId>) -> Result<(), Failure> {
    let mut ending = JoinSet::new();
    for lease in leases {
        if ending.len() >= REVOCATIONS_MAX
            && let Some(ended) = ending.join_next().await
        {
            ended.expect("a revocation does not panic")?;
        }
        let client = client.clone();
        ending.spawn(async move { client.revoke(lease).await });
    }
    while let Some(ended) = ending.join_next().await {
        ended.expect("a revocation does not panic")?;
    }
    Ok(())
}

/// A page of all leases. One key of each tells whether there are any.
fn page_from(from: ProducerId) -> ListLeases {
    ListLeases { from, limit: PAGE, keys_from: Bytes::new(), keys: 1 }
}

async fn revoke_unused(client: &Client) -> Result<(), Failure> {
    let (mut next, mut count) = (Some(ProducerId(0)), 0);
    while let Some(from) = next {
        let page = client.call(page_from(from)).await?;
        let unused =
            page.leases.iter().filter(|lease| lease.purpose == Purpose::Lease && lease.keys.is_empty());
        let unused: Vec<_> = unused.map(|lease| lease.session).collect();
        count += unused.len() as u64;
        revoke(client, unused).await?;
        next = page.next;
    }
    output::tell(&format!("{} ended\n", plain_count(count, "lease")))
}

async fn ttl(client: &Client, session: ProducerId, shape: Shape, output: &mut Output) -> Result<(), Failure> {
    let page = async |keys_from| {
        let page = client.call(ListLeases::one(session, keys_from)).await?;
        page.only(session).map_err(CallError::Refused)
    };
    let mut known = page(Bytes::new()).await?;
    while let Some(from) = known.next.take() {
        let page = page(from).await?;
        known.keys.extend(page.keys);
        known.next = page.next;
    }
    let keys: Vec<_> = known.keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect();
    if shape == Shape::Json {
        let (ttl_ms, left_ms) = (known.ttl_ms, known.left_ms);
        output.push_json(&Shown { lease: session.0, ttl_ms, left_ms, more: More::Keys { keys } });
        return Ok(());
    }
    let mut facts = Table::new(["lease", &session.to_string()]);
    facts.row(Tone::Plain, ["lives for".to_owned(), time(known.ttl_ms)]);
    facts.row(Tone::Plain, ["left".to_owned(), time(known.left_ms)]);
    keys.iter().for_each(|key| facts.row(Tone::Plain, ["key".to_owned(), visible(key)]));
    output.buffer().extend_from_slice(facts.text(0..0).as_bytes());
    Ok(())
}

async fn list(client: &Client, all: bool, shape: Shape, output: &mut Output) -> Result<(), Failure> {
    let mut table = Table::new(["lease", "lives for", "left", "of", "keys"]);
    let mut next = Some(ProducerId(0));
    while let Some(from) = next {
        let page = client.call(page_from(from)).await?;
        let shown = page.leases.iter().filter(|lease| all || lease.purpose == Purpose::Lease);
        for &Lease { session, ttl_ms, left_ms, purpose, ref keys, .. } in shown {
            let (lease, has_keys) = (session.0, !keys.is_empty());
            if shape == Shape::Json {
                output.push_json(&Shown {
                    lease,
                    ttl_ms,
                    left_ms,
                    more: More::Summary { purpose, has_keys },
                });
                continue;
            }
            let of = match purpose {
                Purpose::Writer => "a writer",
                Purpose::Lock => "a lock",
                Purpose::Lease => "a user",
            };
            let (of, keys) = (of.to_owned(), if has_keys { "yes" } else { "none" }.to_owned());
            table.row(Tone::Plain, [lease.to_string(), time(ttl_ms), time(left_ms), of, keys]);
        }
        output.settle().await?;
        next = page.next;
    }
    if shape == Shape::Table {
        output.buffer().extend_from_slice(table.text(0..3).as_bytes());
    }
    Ok(())
}

fn time(ms: u64) -> String {
    humantime::format_duration(Duration::from_millis(ms)).to_string()
}
