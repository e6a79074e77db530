//! `sequor access`: who may do what. The rules themselves are explained in `client/src/protocol/rule.rs`.

mod command;

use std::ffi::OsString;

use serde::Serialize;

use sequor_client::{
    Client,
    protocol::{ADMINISTRATOR, Audited, Grant, Rule},
};

use sequor_cli_common::{global::{Global, Shape}, exit::{Exit, Failure}, remote, terminal::{output::{self, Output}, table::{Table, Tone}, visible::{visible, visible_lines}, waiting::{self, Told}, words}};
use crate::command_line::moment::{Moment, moment};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A client is known by the name in its certificate: `sequor certs add-client prod billing` makes one for `billing`. What no \
rule allows is refused. Only `admin`, whose certificate `sequor certs init` makes, needs no rule.

Rules:
  admin                         do everything
  read state                    see everything that `sequor status`, `check` and the lists show
  read log                      read all records
  append log                    append records without a producer's name
  append producer:billing/*     append under these names
  read keys:invoices/           read and watch the keys that begin like this
  write keys:invoices/          read, write and delete them
  lock deploy                   take this lock, or be elected under this name
  group billing                 work in this consumer group, and read the log
  ids orders                    take unique numbers
  job nightly                   run this job
  migrate shop                  publish and run these schema migrations
  reboot-lock fleet             reboot machines of this fleet
  cron                          change schedules, and run what is due
  read stream:orders            read this stream of `sequor gateway`
  write stream:orders           create, read, write and delete it
  impersonate shop-*            pass on the requests of these names, as a gateway does

A name that ends with * stands for all names that begin like it.

Limits, which allow nothing. Each broker counts requests, bytes and connections for itself:
  limit requests:1000/s         send so many requests in a second
  limit bytes:10MB/s            send so much in a second
  limit connections:20          have so many connections
  limit leases:100              have so many leases, locks and writers without a name
  limit keys:100MB              fill all keys that it may write with so much, keys and values together

Examples:
  sequor access grant billing 'append producer:billing/*, read log, write keys:invoices/, group billing'
  sequor access explain billing 'write keys:invoices/7'
  sequor access grant billing 'limit requests:100/s'
  sequor access revoke billing 'read log'")]
pub(crate) struct AccessArgs {
    #[command(subcommand)]
    command: AccessCommand,
}

#[derive(Debug, clap::Subcommand)]
enum AccessCommand {
    /// Give rules to a client, in addition to those that it has.
    #[command(after_help = "\
Examples:
  sequor access grant billing 'append producer:billing/*, read log'
  sequor access grant ops admin")]
    Grant {
        /// The name in the client's certificate.
        client: String,
        /// The rules, separated by commas.
        #[arg(required = true, value_delimiter = ',', value_parser = rule)]
        rules: Vec<Rule>,
    },
    /// Take rules from a client. It holds from the next request on.
    #[command(after_help = "\
Examples:
  sequor access revoke billing 'read log'
  sequor access revoke billing --all")]
    Revoke {
        /// The name in the client's certificate.
        client: String,
        /// The rules, separated by commas, as `sequor access list` shows them.
        #[arg(required_unless_present = "all", value_delimiter = ',', value_parser = rule)]
        rules: Vec<Rule>,
        /// Take all rules from the client. It may do nothing then.
        #[arg(long, conflicts_with = "rules")]
        all: bool,
    },
    /// List the rules of all clients, or of one.
    #[command(after_help = "\
Examples:
  sequor access list
  sequor access list billing -o json")]
    List {
        /// The name in the client's certificate.
        client: Option<String>,
        /// How to print the list: a table, or one JSON object a line.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
    /// Say whether a client may do something, and which of its rules allows it.
    #[command(after_help = "\
Exit code 6: the client may not do it.

Examples:
  sequor access explain billing -- kv put invoices/7 open
  sequor access explain billing 'write keys:invoices/7'
  sequor access explain billing 'append producer:billing/eu'")]
    Explain {
        /// The name in the client's certificate.
        client: String,
        /// What the client wants to do, written as a rule.
        #[arg(value_parser = rule, required_unless_present = "command", conflicts_with = "command")]
        rule: Option<Rule>,
        /// What the client wants to do, as a command of sequor. It is not run.
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Show who has changed rules, members or schedules, or has removed something for ever.
    #[command(after_help = "\
The brokers write each change down together with the change itself, and keep the newest 10,000. Nobody can alter the list.

Examples:
  sequor access history
  sequor access history --since 24h -o json")]
    History {
        /// How many changes, the newest ones.
        #[arg(long, value_name = "N", default_value = "20", value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        /// All changes since this moment: how long ago, such as 24h, or a time, such as 2026-12-20T12:00:00Z.
        #[arg(long, value_name = "TIME", value_parser = moment, conflicts_with = "limit")]
        since: Option<Moment>,
        /// How to print the list: a table, or one JSON object a line.
        #[arg(short, long, default_value = "table")]
        output: Shape,
    },
}

/// A rule of a client, as JSON.
#[derive(Debug, Serialize)]
struct Shown<'a> {
    client: &'a str,
    rule: String,
}

fn rule(text: &str) -> Result<Rule, String> {
    text.trim().parse().map_err(|error: sequor_client::protocol::NoRule| error.to_string())
}

pub(crate) async fn run(args: AccessArgs, global: &Global, program: clap::Command) -> Result<(), Failure> {
    let connected = remote::connect(global).await?;
    let work = async {
        match args.command {
            AccessCommand::Grant { client, rules } => grant(&connected, &client, &rules).await,
            AccessCommand::Revoke { client, rules, all } => revoke(&connected, &client, rules, all).await,
            AccessCommand::List { client, output } => list(&connected, client.as_deref(), output).await,
            AccessCommand::Explain { client, rule, command } => {
                let rule = rule.map_or_else(|| command::needed(program, &command), Ok)?;
                explain(&connected, &client, &rule).await
            }
            AccessCommand::History { limit, since, output } => {
                history(&connected, limit, since, output).await
            }
        }
    };
    waiting::during(&connected, Told::Person, work).await?;
    connected.close().await;
    Ok(())
}

async fn grant(connected: &Client, client: &str, rules: &[Rule]) -> Result<(), Failure> {
    if client == ADMINISTRATOR {
        return Err(Exit::Usage.because(format!("{ADMINISTRATOR} may do everything, and needs no rule")));
    }
    if client.is_empty() || client.trim() != client || client.contains(char::is_control) {
        return Err(Exit::Usage.because("no certificate has this name"));
    }
    for rule in rules {
        if let Rule::Read(prefix) | Rule::Write(prefix) = rule
            && prefix.ends_with('*')
        {
            let text = rule.to_string();
            let meant = text.trim_end_matches('*');
            return Err(Exit::Usage.because(format!(
                "`{rule}` would mean only keys with a `*` in them. Keys are always meant by their beginning: write `{meant}`"
            )));
        }
    }
    for (at, rule) in rules.iter().enumerate() {
        if let Rule::Limit(quota, most) = rule
            && let Some(other) = rules[..at]
                .iter()
                .find(|other| matches!(other, Rule::Limit(same, other) if same == quota && other != most))
        {
            return Err(Exit::Usage
                .because(format!("`{other}` and `{rule}` are two limits for the same: give one of them")));
        }
    }
    Ok(connected.allow(client, rules).await?)
}

async fn revoke(connected: &Client, client: &str, rules: Vec<Rule>, all: bool) -> Result<(), Failure> {
    if client == ADMINISTRATOR {
        return Err(Exit::Usage.because(format!(
            "nobody can take rights from {ADMINISTRATOR}. If its key was stolen: `sequor certs rotate-authority --help`"
        )));
    }
    let has = connected.rules().await?.remove(client).unwrap_or_default();
    if has.is_empty() {
        return Err(Exit::Precondition.because(format!(
            "nothing was done: {client} has no rules. `sequor access list` shows who has some"
        )));
    }
    if let Some(other) = rules.iter().find(|rule| !has.contains(rule)) {
        return Err(Exit::Precondition.because(format!("nothing was done: {client} has no rule `{other}`")));
    }
    let gone = if all { &has } else { &rules };
    connected.disallow(client, gone).await?;
    let left: Vec<_> = has.iter().filter(|rule| !gone.contains(rule)).cloned().collect();
    for rule in gone.iter().filter(|rule| !matches!(rule, Rule::Limit(..))) {
        if let Some(by) = allowing(&left, rule) {
            let text = format!("{client} may still `{rule}`, by {by}");
            output::say("sequor access", &visible(&text));
        }
    }
    Ok(())
}

/// Those of the rules that allow all that the wanted one does. `None` if they do not.
fn allowing(rules: &[Rule], wanted: &Rule) -> Option<String> {
    let by =
        |wanted: &Grant| rules.iter().find(|rule| rule.grants().iter().any(|grant| grant.covers(wanted)));
    let mut by: Vec<_> = wanted.grants().iter().map(by).collect::<Option<_>>()?;
    by.dedup();
    Some(by.into_iter().map(|rule| format!("`{rule}`")).collect::<Vec<_>>().join(" and "))
}

async fn list(connected: &Client, only: Option<&str>, shape: Shape) -> Result<(), Failure> {
    let mut output = Output::new();
    let mut table = Table::new(["client", "rule"]);
    let rules = connected.rules().await?;
    for (client, rules) in rules.iter().filter(|(client, _)| only.is_none_or(|only| only == **client)) {
        for rule in rules.iter().map(ToString::to_string) {
            match shape {
                Shape::Json => output.push_json(&Shown { client, rule }),
                Shape::Table => table.row(Tone::Plain, [visible(client), visible(&rule)]),
            }
        }
    }
    if shape == Shape::Table {
        output.buffer().extend_from_slice(table.text(2..2).as_bytes());
    }
    output.flush().await
}

async fn history(connected: &Client, limit: u32, since: Option<Moment>, shape: Shape) -> Result<(), Failure> {
    let (mut output, mut table) = (Output::new(), Table::new(["time", "client", "change", "of"]));
    let changes = match since {
        None => connected.audit(limit).await?,
        Some(since) => {
            let since_ms = since.time_ms(connected.time_ms().await?);
            let all = connected.audit(u32::MAX).await?;
            all.into_iter().filter(|audited| audited.at_ms >= since_ms).collect()
        }
    };
    for audited in changes {
        match shape {
            Shape::Json => output.push_json(&audited),
            Shape::Table => {
                let Audited { at_ms, client, change, of, gateway } = audited;
                let client = gateway.map_or(client.clone(), |gateway| format!("{client} through {gateway}"));
                table.row(
                    Tone::Plain,
                    [words::moment(at_ms), visible(&client), visible(&change), visible(&of)],
                );
            }
        }
    }
    if shape == Shape::Table {
        output.buffer().extend_from_slice(table.text(..0).as_bytes());
    }
    output.flush().await
}

async fn explain(connected: &Client, client: &str, wanted: &Rule) -> Result<(), Failure> {
    if let Rule::Limit(..) = wanted {
        return Err(
            Exit::Usage.because("a limit allows nothing. `sequor access list` shows the limits of a client")
        );
    }
    if client == ADMINISTRATOR {
        return output::print(&format!("yes: {ADMINISTRATOR} may do everything\n"));
    }
    let rules = connected.rules().await?.remove(client).unwrap_or_default();
    match allowing(&rules, wanted) {
        Some(by) => output::print(&visible_lines(&format!("yes: {client} may `{wanted}`, by {by}\n"))),
        None => Err(Exit::NotAllowed.because(format!(
            "no: {client} lacks the rule `{wanted}`. `sequor access grant {client} '{wanted}'` gives it"
        ))),
    }
}
