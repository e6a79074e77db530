//! `sequor access`: manages ACL rules and quotas. `client/protocol/src/acl` documents the rules.

mod release;
mod required_acl_rule;

use std::ffi::OsString;

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat},
    reports::decode_errors,
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize,
        sanitize::{sanitize, sanitize_lines},
        table::{RowStyle, Table},
    },
};
use sequor_client::{
    Client,
    protocol::{ADMINISTRATOR, AclPermission, AclRule, AuditEntry},
};
use serde::Serialize;

use crate::command_line::time_arg::{TimeArg, parse_time_arg};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A client is identified by the name in its certificate (its principal): `sequor certs add-client prod billing` \
creates one for `billing`. Every request that no ACL rule allows is rejected. Only `admin`, whose certificate \
`sequor certs init` creates, needs no rule.

Rules:
  admin                         do everything
  read state                    see everything that `sequor status`, `check` and the lists show
  read log                      read all records
  append log                    append records without a topic
  append producer:billing/*     use these producer names. Their records need another `append` rule
  read topic:orders             read these topics
  append topic:orders/*         append to these topics, and create them
  manage topic:orders           create, alter, trim and delete these topics
  read keys:invoices/           read and watch the keys with this prefix
  write keys:invoices/          read, write and delete the keys with this prefix
  compact                       compact the old versions of all keys
  lock deploy                   acquire this lock, or take part in this election
  fence keys:deploy/            fence this scope, and write with any holder's fencing token
  group billing                 join this consumer group. Reading and appending need their own rules
  ids orders                    allocate unique IDs
  once bills/*                  run the tasks whose names start with bills/
  job nightly                   run this job
  migrate shop                  publish new scripts of these schema migrations, and run them
  reboot-lock fleet             reboot machines of this fleet
  cron nightly                  see, cancel and resolve this schedule's runs. Workers need `cron *`
  manage cron nightly           also add, change and delete it. Likewise for group, ids and migrate
  gateway *                     store the state of a gateway
  example.billing eu            use this object of a third-party extension, whose namespace has a dot
  impersonate shop-*            send requests on behalf of these principals, as a gateway does

A name that ends with * matches all names with that prefix.

Quotas grant no access. Each broker counts requests, bytes and connections separately:
  limit requests:1000/s         maximum request rate
  limit bytes:10MB/s            maximum rate of bytes sent
  limit connections:20          maximum number of connections
  limit leases:100              maximum number of leases, locks and anonymous producers
  limit keys:100MB              maximum total size of the keys that it wrote last, including values
  limit records:10GB            maximum stored size of the retained records that it has written

Examples:
  sequor access grant billing 'read topic:orders, group billing, write keys:invoices/'
  sequor access explain billing 'write keys:invoices/7'
  sequor access grant billing 'limit requests:100/s'
  sequor access revoke billing 'read topic:orders'")]
pub(crate) struct AccessArgs {
    #[command(subcommand)]
    command: AccessCommand,
}

#[derive(Debug, clap::Subcommand)]
enum AccessCommand {
    /// Grant ACL rules to a client, in addition to its existing ones.
    #[command(after_help = "\
Examples:
  sequor access grant billing 'append topic:invoices, append producer:billing/*'
  sequor access grant ops admin")]
    Grant {
        /// The name in the client's certificate.
        client: String,
        /// The rules, separated by commas.
        #[arg(required = true, value_delimiter = ',', value_parser = parse_rule_to_grant)]
        rules: Vec<AclRule>,
    },
    /// Revoke ACL rules from a client, effective from its next request.
    #[command(after_help = "\
Examples:
  sequor access revoke billing 'read log'
  sequor access revoke billing --all")]
    Revoke {
        /// The name in the client's certificate.
        client: String,
        /// The rules, separated by commas, as `sequor access list` shows them.
        #[arg(required_unless_present = "all", value_delimiter = ',', value_parser = parse_rule)]
        rules: Vec<AclRule>,
        /// Revoke all rules, leaving the client without any access.
        #[arg(long, conflicts_with = "rules")]
        all: bool,
    },
    /// Release the leases, locks, fences and other shared resources of a revoked client.
    Release(release::ReleaseArgs),
    /// List the ACL rules of all clients, or of one.
    #[command(after_help = "\
Examples:
  sequor access list
  sequor access list billing -o json")]
    List {
        /// The name in the client's certificate.
        client: Option<String>,
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Check whether a client is allowed to do something, and by which rule.
    #[command(after_help = "\
Exit code 6: the client may not do it.

Examples:
  sequor access explain billing -- kv put invoices/7 open
  sequor access explain billing 'write keys:invoices/7'
  sequor access explain billing 'append producer:billing/eu'")]
    Explain {
        /// The name in the client's certificate.
        client: String,
        /// The operation to check, written as a rule.
        #[arg(value_parser = parse_rule, required_unless_present = "command", conflicts_with = "command")]
        rule: Option<AclRule>,
        /// The operation to check, written as a sequor command. It is not run.
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Show the audit log: changes to rules, members and schedules, and permanent deletions.
    #[command(after_help = "\
The brokers record each audit entry atomically with its change, and keep the newest 10,000 of administrators and the \
newest 1,000 of each other client. No client can modify the audit log.

Examples:
  sequor access history
  sequor access history --since 24h -o json")]
    History {
        /// Show the newest N changes.
        #[arg(long, value_name = "N", default_value = "20", value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        /// Show all changes since this time: a duration ago, such as 24h, or a timestamp, such as 2026-12-20T12:00:00Z.
        #[arg(long, value_name = "TIME", value_parser = parse_time_arg, conflicts_with = "limit")]
        since: Option<TimeArg>,
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
}

/// The JSON output for one ACL rule of a client.
#[derive(Debug, Serialize)]
struct AclRuleJson<'a> {
    client: &'a str,
    rule: String,
}

/// The namespaces of sequor's own features.
const NAMESPACES: [&str; 10] =
    ["lock", "group", "ids", "once", "job", "cron", "reboot-lock", "migrate", "gateway", "transaction"];

fn parse_rule(text: &str) -> Result<AclRule, String> {
    text.trim().parse::<AclRule>().map_err(|error| error.to_string())
}

/// Parses a rule to grant. The brokers accept any namespace, so a misspelt one would silently grant nothing useful.
fn parse_rule_to_grant(text: &str) -> Result<AclRule, String> {
    match parse_rule(text)? {
        AclRule::Use { namespace, .. } | AclRule::Manage { namespace, .. }
            if !namespace.contains('.') && !NAMESPACES.contains(&&*namespace) =>
        {
            Err(format!(
                "`{namespace}` is not a namespace of sequor: {}. That of a third-party extension contains a dot",
                NAMESPACES.join(", ")
            ))
        }
        rule => Ok(rule),
    }
}

pub(crate) async fn run(
    args: AccessArgs,
    global: &GlobalArgs,
    program: clap::Command,
) -> Result<(), CliError> {
    let connected = connection::connect(global).await?;
    let work = async {
        match args.command {
            AccessCommand::Grant { client, rules } => Ok(connected.acls().grant(&client, &rules).await?),
            AccessCommand::Revoke { client, rules, all } => revoke(&connected, &client, rules, all).await,
            AccessCommand::Release(args) => release::release(&connected, args).await,
            AccessCommand::List { client, output } => list_acls(&connected, client.as_deref(), output).await,
            AccessCommand::Explain { client, rule, command } => {
                let rules = match rule {
                    Some(rule) => vec![rule],
                    None => required_acl_rule::required_rules(program, &command)?,
                };
                explain_access(&connected, &client, &rules).await
            }
            AccessCommand::History { limit, since, output } => {
                print_acl_history(&connected, limit, since, output).await
            }
        }
    };
    cluster_wait_notice::with_outage_notices(&connected, WaitNoticeDelay::Interactive, work).await?;
    connected.close_without_flush().await;
    Ok(())
}

async fn revoke(connected: &Client, client: &str, rules: Vec<AclRule>, all: bool) -> Result<(), CliError> {
    if all {
        if connected.acls().revoke_all(client).await? == 0 {
            return Err(CliExitCode::Precondition.with_message(format!(
                "nothing was revoked: {client} has no rules. See `sequor access list`"
            )));
        }
        return Ok(());
    }

    // Only the notices need the other rules, so a failed listing must not prevent the revocation.
    let mut remaining = fetch_rules(connected, client).await.unwrap_or_default();
    connected.acls().revoke(client, &rules).await?;
    remaining.retain(|rule| !rules.contains(rule));
    for rule in rules.iter().filter(|rule| !matches!(rule, AclRule::Limit(..))) {
        if let Some(by) = format_covering_rules(&remaining, rule) {
            let text = format!("{client} still has `{rule}` through {by}");
            buffered_stdout::print_notice("sequor access", &sanitize(&text));
        }
    }
    Ok(())
}

/// Returns the rules of a client that this program understands.
async fn fetch_rules(connected: &Client, client: &str) -> Result<Vec<AclRule>, CliError> {
    let all = connected.acls().list().await?;
    decode_errors::warn_incomplete(all.decode_errors.iter().filter(|it| it.object_name() == Some(client)));
    Ok(all.items.into_iter().find(|(name, _)| name == client).map(|(_, rules)| rules).unwrap_or_default())
}

/// Returns the rules that together allow everything that `wanted` allows, as text. Returns `None` if they do not cover
/// it.
fn format_covering_rules(rules: &[AclRule], wanted: &AclRule) -> Option<String> {
    let by = |wanted: &AclPermission| {
        rules.iter().find(|rule| rule.permissions().iter().any(|grant| grant.implies(wanted)))
    };
    let mut by: Vec<_> = wanted.permissions().iter().map(by).collect::<Option<_>>()?;
    by.dedup();
    Some(by.into_iter().map(|rule| format!("`{rule}`")).collect::<Vec<_>>().join(" and "))
}

async fn list_acls(connected: &Client, only: Option<&str>, format: OutputFormat) -> Result<(), CliError> {
    let mut output = BufferedStdout::new();
    let mut table = Table::new(["client", "rule"]);
    let rules = connected.acls().list().await?;
    let is_wanted = |client: &str| only.is_none_or(|only| only == client);
    decode_errors::warn_incomplete(
        rules.decode_errors.iter().filter(|it| it.object_name().is_none_or(is_wanted)),
    );
    for (client, rules) in rules.items.iter().filter(|(client, _)| is_wanted(client)) {
        for rule in rules.iter().map(ToString::to_string) {
            match format {
                OutputFormat::Json => output.push_json(&AclRuleJson { client, rule }),
                OutputFormat::Table => table.add_row(RowStyle::Plain, [sanitize(client), sanitize(&rule)]),
            }
        }
    }

    if format == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(2..2).as_bytes());
    }
    output.flush().await
}

async fn print_acl_history(
    connected: &Client,
    limit: u32,
    since: Option<TimeArg>,
    format: OutputFormat,
) -> Result<(), CliError> {
    let mut output = BufferedStdout::new();
    let mut table = Table::new(["time", "client", "change", "target"]);
    let changes = match since {
        None => connected.acls().audit_log(limit).await?,
        Some(since) => {
            let since_ms = since.to_unix_ms(connected.time_ms().await?);
            let mut all = connected.acls().audit_log(u32::MAX).await?;
            all.items.retain(|audited| audited.at_ms >= since_ms);
            all
        }
    };

    decode_errors::warn_incomplete(&changes.decode_errors);
    for audited in changes.items {
        match format {
            OutputFormat::Json => output.push_json(&audited),
            OutputFormat::Table => {
                let AuditEntry { at_ms, client, change, target: of, impersonator } = audited;
                let client = impersonator.map_or(client.clone(), |proxy| format!("{client} through {proxy}"));
                table.add_row(
                    RowStyle::Plain,
                    [humanize::format_timestamp(at_ms), sanitize(&client), sanitize(&change), sanitize(&of)],
                );
            }
        }
    }

    if format == OutputFormat::Table {
        output.buffer().extend_from_slice(table.render_text(..0).as_bytes());
    }
    output.flush().await
}

async fn explain_access(connected: &Client, client: &str, wanted: &[AclRule]) -> Result<(), CliError> {
    if let [AclRule::Limit(..)] = wanted {
        return Err(CliExitCode::Usage.with_message(
            "cannot explain access for a quota: a quota grants no access. `sequor access list` shows the \
             quotas of a client",
        ));
    }
    if client == ADMINISTRATOR {
        return buffered_stdout::print(&format!("yes: {ADMINISTRATOR} may do everything\n"));
    }

    let rules = fetch_rules(connected, client).await?;
    let mut allowed = String::new();
    let mut missing = Vec::new();
    for rule in wanted {
        match format_covering_rules(&rules, rule) {
            Some(by) => allowed += &format!("yes: {client} has `{rule}` through {by}\n"),
            None => missing.push(rule.to_string()),
        }
    }
    if missing.is_empty() {
        return buffered_stdout::print(&sanitize_lines(&allowed));
    }

    let missing = missing.join(", ");
    Err(CliExitCode::NotAllowed.with_message(format!(
        "no: {client} lacks `{missing}`. Run `sequor access grant {client} '{missing}'`"
    )))
}
