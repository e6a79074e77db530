//! `sequor retention`: lists, previews and changes retentions.

use std::cmp::Reverse;

use bytesize::ByteSize;
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat},
    reports::topics::{format_retention, format_rule_prefix},
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::{format_bytes, format_ungrouped_count},
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{
    Client, DeletionEstimate, RetentionScope, ShorteningPolicy, TopicRetention,
    protocol::check_parent_topic_name,
};
use serde_json::json;

/// Stands for the records without a topic. No topic has a space in its name.
const WITHOUT_TOPIC: &str = "without topic";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A topic has its own retention, or else that of its longest prefix with a rule, or else the cluster's default. A size \
limits each topic and partition separately.

Examples:
  sequor retention list
  sequor retention set forever --topic 'account/*'
  sequor retention set 30d --default --yes")]
pub(crate) struct RetentionArgs {
    #[command(subcommand)]
    command: RetentionCommand,
}

#[derive(Debug, clap::Subcommand)]
enum RetentionCommand {
    /// List the default retention and the rules for prefixes.
    #[command(after_help = "\
`sequor topic list` shows the retention of each topic.

Examples:
  sequor retention list")]
    List {
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Set the default retention, or that of a prefix or a topic.
    #[command(after_help = "\
A shorter retention deletes records, even if a consumer group has not processed them. Without --yes, the command only \
shows what it would delete, and exits with code 2.

Examples:
  sequor retention set forever --topic 'account/*'
  sequor retention set 30d --default --yes
  sequor retention set 1d,10GB --without-topic --yes")]
    Set {
        /// `forever`, an age such as 7d, a size such as 10GB, or both, as in 7d,10GB.
        #[arg(value_parser = parse_retention)]
        retention: TopicRetention,
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        confirmation: ConfirmationArgs,
    },
    /// Let a prefix or a topic inherit its retention again.
    #[command(after_help = "\
If the inherited retention is shorter, the command shows what it would delete, and requires --yes. The default returns \
to `forever`.

Examples:
  sequor retention unset --topic 'account/*' --yes")]
    Unset {
        #[command(flatten)]
        scope: ScopeArgs,
        #[command(flatten)]
        confirmation: ConfirmationArgs,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct ScopeArgs {
    /// Change the cluster's default.
    #[arg(long)]
    default: bool,
    /// Change one topic, or with a trailing `*` the rule for a prefix.
    #[arg(long, value_name = "NAME", value_parser = parse_scope)]
    topic: Option<RetentionScope>,
    /// Change the retention of the records without a topic.
    #[arg(long)]
    without_topic: bool,
}

impl ScopeArgs {
    fn into_scope(self) -> RetentionScope {
        match self {
            Self { topic: Some(scope), .. } => scope,
            Self { default: true, .. } => RetentionScope::Prefix(String::new()),
            Self { without_topic: true, .. } => RetentionScope::Topic(String::new()),
            _ => unreachable!("clap requires one of the flags"),
        }
    }
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct ConfirmationArgs {
    /// Confirm a shorter retention, which deletes records.
    #[arg(long)]
    yes: bool,
}

fn parse_scope(text: &str) -> Result<RetentionScope, String> {
    if text == "*" {
        return Err("use --default, which also applies to the records without a topic".into());
    }
    let prefix = text.strip_suffix('*');
    check_parent_topic_name(prefix.unwrap_or(text)).map_err(|rejection| rejection.to_string())?;
    Ok(prefix
        .map_or_else(|| RetentionScope::Topic(text.into()), |prefix| RetentionScope::Prefix(prefix.into())))
}

pub(super) fn parse_retention(text: &str) -> Result<TopicRetention, String> {
    if text == "inherit" {
        return Ok(TopicRetention::Inherited);
    }
    parse_limits(text)
        .map_err(|expected| format!("{expected}. `inherit` selects the prefix's rule or the default"))
}

/// Parses a retention that is not inherited.
pub(crate) fn parse_limits(text: &str) -> Result<TopicRetention, String> {
    if text == "forever" {
        return Ok(TopicRetention::FOREVER);
    }

    let mut age_ms = None;
    let mut bytes = None;
    for limit in text.split(',').map(str::trim) {
        let (slot, value) = if limit.ends_with('B') {
            (&mut bytes, limit.parse::<ByteSize>().ok().map(|size| size.as_u64()))
        } else if limit.ends_with('M') {
            // humantime reads `M` as months, but a user is more likely to mean megabytes.
            (&mut age_ms, None)
        } else {
            (
                &mut age_ms,
                humantime::parse_duration(limit).ok().and_then(|age| age.as_millis().try_into().ok()),
            )
        };
        if value.is_none_or(|value| value == 0 || slot.replace(value).is_some()) {
            return Err(
                "expected forever, an age such as 7d, a size such as 10GB (in capitals), or both, as in 7d,10GB"
                    .into(),
            );
        }
    }
    Ok(TopicRetention::Own { age_ms, bytes })
}

pub(crate) async fn run(args: RetentionArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let client = connection::connect(global).await?;
    let work = async {
        match args.command {
            RetentionCommand::List { output } => list_rules(&client, output).await,
            RetentionCommand::Set { retention, scope, confirmation } => {
                change_retention(&client, &scope.into_scope(), retention, confirmation).await
            }
            RetentionCommand::Unset { scope, confirmation } => {
                change_retention(&client, &scope.into_scope(), TopicRetention::Inherited, confirmation).await
            }
        }
    };
    cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await?;
    client.close_without_flush().await;
    Ok(())
}

async fn list_rules(client: &Client, format: OutputFormat) -> Result<(), CliError> {
    let rules = client.topics().retention_rules().await?;
    let unnamed = client.topics().unnamed().await?.retention;
    let mut rows: Vec<_> =
        rules.iter().map(|rule| (format_rule_prefix(&rule.prefix), rule.retention)).collect();
    rows.extend((unnamed != TopicRetention::Inherited).then(|| (WITHOUT_TOPIC.to_owned(), unnamed)));

    let mut output = BufferedStdout::new();
    match format {
        OutputFormat::Json => {
            for (scope, retention) in rows {
                output.push_json(&json!({
                    "scope": scope,
                    "retention": format_retention(retention),
                    "retention_ms": retention.age_limit_ms(),
                    "retention_bytes": retention.size_limit_bytes(),
                }));
            }
        }
        OutputFormat::Table => {
            let mut table = Table::new(["scope", "retention"]);
            for (scope, retention) in rows {
                table.add_row(RowStyle::Plain, [sanitize(&scope), format_retention(retention)]);
            }
            output.buffer().extend_from_slice(table.render_text(..0).as_bytes());
        }
    }
    output.flush().await
}

/// Changes a retention. A shortening also prints what it deletes, and fails unless it is confirmed.
pub(super) async fn change_retention(
    client: &Client,
    scope: &RetentionScope,
    retention: TopicRetention,
    confirmation: ConfirmationArgs,
) -> Result<(), CliError> {
    let topics = client.topics();
    let preview = topics.preview_retention(scope, retention).await?;
    let is_shortening = preview.new.is_shorter_than(preview.old);
    let values = format!("from {} to {}", format_retention(preview.old), format_retention(preview.new));
    let total = describe_total(&preview.deletions);
    let table = render_deletions(preview.deletions);
    if is_shortening && !confirmation.yes {
        // A closed pipe must not turn the refusal into a success.
        drop(buffered_stdout::print(&table));
        return Err(CliExitCode::Usage.with_message(format!(
            "nothing was changed: shortening the retention {values} would delete {total}. Pass --yes to confirm"
        )));
    }

    let shortening = if confirmation.yes { ShorteningPolicy::Allow } else { ShorteningPolicy::Reject };
    match scope {
        RetentionScope::Prefix(prefix) => topics.set_retention_rule(prefix, retention, shortening).await?,
        RetentionScope::Topic(name) => drop(topics.set_retention(name, retention, shortening).await?),
    }
    if is_shortening {
        buffered_stdout::print(&format!("{table}shortened the retention {values}, which deletes {total}\n"))?;
    }
    Ok(())
}

fn describe_total(deletions: &[DeletionEstimate]) -> String {
    if deletions.is_empty() {
        return "no record yet".to_owned();
    }
    let records = format_ungrouped_count(deletions.iter().map(|it| it.records).sum::<u64>(), "record");
    let size = format_bytes(deletions.iter().map(|it| it.bytes).sum::<u64>());
    format!("up to {records} ({size}) of {} now", format_ungrouped_count(deletions.len() as u64, "topic"))
}

/// Returns a table with the largest deletion first, or nothing if there is none.
fn render_deletions(mut deletions: Vec<DeletionEstimate>) -> String {
    if deletions.is_empty() {
        return String::new();
    }
    deletions.sort_by_key(|deletion| Reverse(deletion.bytes));
    let mut table = Table::new(["topic", "records (at most)", "size (at most)"]);
    for DeletionEstimate { topic, records, bytes } in deletions {
        let name = if topic.is_empty() { WITHOUT_TOPIC.to_owned() } else { sanitize(&topic) };
        table.add_row(RowStyle::Plain, [name, records.to_string(), format_bytes(bytes)]);
    }
    table.render_text(1..2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_a_word_or_one_limit_of_each_kind() {
        let own = |age_ms, bytes| Ok(TopicRetention::Own { age_ms, bytes });
        assert_eq!(parse_retention("7d"), own(Some(604_800_000), None));
        assert_eq!(parse_retention("2MiB,1m"), own(Some(60_000), Some(2 << 20)));
        for text in ["inherit", "forever", "90days", "7days, 2.00 MiB", "10.0 GB"] {
            assert_eq!(format_retention(parse_retention(text).unwrap()), text);
        }
        for ambiguous in ["", "log", "100", "0s", "10M", "1d,2d", "-1", "forever,1d", "1XB"] {
            assert!(parse_retention(ambiguous).is_err(), "{ambiguous}");
        }
    }
}
