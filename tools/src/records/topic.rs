//! `sequor topic`: creates, lists, describes, alters, trims and deletes topics.

use std::time::Duration;

use bytesize::ByteSize;
use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_number},
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::{self, format_timestamp, format_ungrouped_count},
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{
    CallError, Client, Offset, TopicErasure, TopicInfo, TopicRetention,
    protocol::{TopicError, check_topic_name},
};
use serde::Serialize;

use super::trim::UnprocessedArgs;

const RETENTION_HELP: &str = "How long the topic keeps its records: `log` (as long as the log does), `forever`, an age \
such as 7d, a size such as 10GB, or both, as in 7d,10GB";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A topic is a label on records in the one log. It has its own offsets, from 0 and without gaps, and can have its own \
retention. `sequor append --topic` creates a topic with the log's retention.

Examples:
  sequor topic create audit --retention forever
  sequor topic list
  sequor topic describe audit")]
pub(crate) struct TopicArgs {
    #[command(subcommand)]
    command: TopicCommand,
}

#[derive(Debug, clap::Subcommand)]
enum TopicCommand {
    /// Create a topic, unless it exists with this retention.
    #[command(after_help = "\
Exit code 3: the topic exists with another retention.

Examples:
  sequor topic create audit --retention forever
  sequor topic create clicks --retention 7d,10GB")]
    Create {
        /// Name of the topic: 1 to 255 bytes without spaces, control characters or `*`.
        #[arg(value_parser = parse_topic_name)]
        name: String,
        #[arg(long, help = RETENTION_HELP, default_value = "log", value_parser = parse_retention)]
        retention: TopicRetention,
    },
    /// List the topics, sorted by name.
    #[command(after_help = "\
Examples:
  sequor topic list
  sequor topic list account/ -o json | jq .records")]
    List {
        /// List only the topics whose names start with this prefix.
        prefix: Option<String>,
        /// Output format: a table, or one JSON object per line.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Show the offsets, size and retention of a topic, and when its removed records leave the disks.
    #[command(after_help = "\
Exit code 3: there is no such topic.

Examples:
  sequor topic describe orders -o json | jq .end_offset")]
    Describe {
        /// Name of the topic.
        #[arg(value_parser = parse_topic_name)]
        name: String,
        /// Output format.
        #[arg(short, long, default_value = "table")]
        output: OutputFormat,
    },
    /// Change the retention of a topic.
    #[command(after_help = "\
Records that the new retention does not keep are removed, even if a consumer group has not processed them. So every \
retention except `forever` requires --yes.

Exit code 3: there is no such topic.

Examples:
  sequor topic alter audit --retention forever
  sequor topic alter clicks --retention 1d --yes")]
    Alter {
        /// Name of the topic.
        #[arg(value_parser = parse_topic_name)]
        name: String,
        #[arg(long, help = RETENTION_HELP, value_parser = parse_retention)]
        retention: TopicRetention,
        /// Confirm a retention that may remove records.
        #[arg(long)]
        yes: bool,
    },
    /// Remove the oldest records of a topic, and print its new first offset.
    #[command(after_help = "\
Readers of the whole log still get the records until the log is trimmed.

Exit code 3: there is no such topic or offset, or a consumer group has not processed the records.

Examples:
  sequor topic trim orders --before 1000")]
    Trim {
        /// Name of the topic.
        #[arg(value_parser = parse_topic_name)]
        name: String,
        /// Remove the records before this topic offset.
        #[arg(long, value_name = "OFFSET", value_parser = parse_number)]
        before: u64,
        #[command(flatten)]
        unprocessed: UnprocessedArgs,
    },
    /// Delete a topic. A later append creates a new one, which starts at offset 0.
    #[command(after_help = "\
Readers of the whole log still get the records until the log is trimmed.

Exit code 3: there is no such topic, or a consumer group reads it.

Examples:
  sequor topic delete orders --yes")]
    Delete {
        /// Name of the topic.
        #[arg(value_parser = parse_topic_name)]
        name: String,
        /// Confirm the deletion, which cannot be undone.
        #[arg(long)]
        yes: bool,
    },
}

/// Validates a topic name on the command line.
pub(crate) fn parse_topic_name(text: &str) -> Result<String, String> {
    check_topic_name(text).map(|()| text.to_owned()).map_err(|rejection| rejection.to_string())
}

fn parse_retention(text: &str) -> Result<TopicRetention, String> {
    match text {
        "log" => return Ok(TopicRetention::Log),
        "forever" => return Ok(TopicRetention::FOREVER),
        _ => {}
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
                "expected log, forever, an age such as 7d, a size such as 10GB (in capitals), or both, as in 7d,10GB"
                    .into(),
            );
        }
    }
    Ok(TopicRetention::Own { age_ms, bytes })
}

pub(crate) fn format_retention(retention: TopicRetention) -> String {
    let age =
        retention.age_limit_ms().map(|ms| humantime::format_duration(Duration::from_millis(ms)).to_string());

    // Print a size in the kind of unit in which it was given.
    let size = |bytes: u64| {
        if bytes.is_multiple_of(1000) {
            ByteSize(bytes).display().si().to_string()
        } else {
            humanize::format_bytes(bytes)
        }
    };
    let limits: Vec<_> = age.into_iter().chain(retention.size_limit_bytes().map(size)).collect();
    match retention {
        TopicRetention::Log => "log".to_owned(),
        _ if limits.is_empty() => "forever".to_owned(),
        _ => limits.join(", "),
    }
}

/// The JSON output for a topic.
#[derive(Debug, Serialize)]
struct TopicJson<'a> {
    name: &'a str,
    id: u64,
    first_offset: u64,
    end_offset: u64,
    records: u64,
    bytes: u64,
    retention: String,
    retention_ms: Option<u64>,
    retention_bytes: Option<u64>,
    last_write_ms: Option<u64>,
}

impl<'a> TopicJson<'a> {
    fn new(topic: &'a TopicInfo) -> Self {
        Self {
            name: &topic.name,
            id: topic.id.0,
            first_offset: topic.first.0,
            end_offset: topic.end.0,
            records: topic.record_count(),
            bytes: topic.bytes,
            retention: format_retention(topic.retention),
            retention_ms: topic.retention.age_limit_ms(),
            retention_bytes: topic.retention.size_limit_bytes(),
            last_write_ms: topic.last_write_ms,
        }
    }
}

const COLUMNS: [&str; 7] =
    ["name", "first offset", "end offset", "records", "size", "retention", "last write"];

fn topic_row(topic: &TopicInfo) -> [String; 7] {
    [
        sanitize(&topic.name),
        topic.first.to_string(),
        topic.end.to_string(),
        topic.record_count().to_string(),
        humanize::format_bytes(topic.bytes),
        format_retention(topic.retention),
        topic.last_write_ms.map_or_else(|| "-".to_owned(), |ms| format_timestamp(ms.cast_signed())),
    ]
}

fn move_name_column_last<T>(mut columns: [T; 7]) -> [T; 7] {
    columns.rotate_left(1);
    columns
}

pub(crate) async fn run(args: TopicArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let client = connection::connect(global).await?;
    let work = async {
        match args.command {
            TopicCommand::Create { name, retention } => {
                Ok(client.topics().create(&name, retention).await.map(drop)?)
            }
            TopicCommand::List { prefix, output } => {
                list_topics(&client, &prefix.unwrap_or_default(), output).await
            }
            TopicCommand::Describe { name, output } => {
                let topic = find_topic(&client, &name).await?;
                let erasure = client.topics().erasure(&name).await?;
                print_topic_details(
                    &topic,
                    erasure,
                    find_topic_delaying_erasure(&client, erasure).await.as_ref(),
                    output,
                )
            }
            TopicCommand::Alter { name, retention, yes } => {
                let topic = find_topic(&client, &name).await?;
                if !yes && ![TopicRetention::FOREVER, topic.retention].contains(&retention) {
                    return Err(confirmation_required_error(
                        "altered: the new retention may remove some of",
                        &topic,
                    ));
                }
                Ok(client.topics().set_retention(&name, retention).await.map(drop)?)
            }
            TopicCommand::Trim { name, before, unprocessed } => {
                let trimmed = client.topics().trim(&name, Offset(before), unprocessed.policy()).await;
                buffered_stdout::print(&format!("{}\n", unprocessed.report_trim_result(trimmed)?))
            }
            TopicCommand::Delete { name, yes } => {
                let topic = find_topic(&client, &name).await?;
                if !yes {
                    return Err(confirmation_required_error("deleted: that would remove", &topic));
                }
                super::require_decodable_groups(&client).await?;
                // Succeed even if the topic no longer exists: another client may have deleted it first.
                Ok(client.topics().delete(&name).await.map(drop)?)
            }
        }
    };
    cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await?;
    client.close_without_flush().await;
    Ok(())
}

fn confirmation_required_error(what: &str, topic: &TopicInfo) -> CliError {
    let name = sanitize(&topic.name);
    let records = format_ungrouped_count(topic.record_count(), "record");
    CliExitCode::Usage
        .with_message(format!("the topic {name} was not {what} its {records}. Pass --yes to confirm"))
}

/// Returns the state of the topic with this name.
///
/// # Errors
/// Fails if there is no such topic.
pub(crate) async fn find_topic(client: &Client, name: &str) -> Result<TopicInfo, CliError> {
    client
        .topics()
        .get(name)
        .await?
        .ok_or_else(|| CallError::Rejected(TopicError::NotFound.into_rejection(name)).into())
}

async fn list_topics(client: &Client, prefix: &str, format: OutputFormat) -> Result<(), CliError> {
    let topics = client.topics().list(prefix).await?;
    let mut output = BufferedStdout::new();
    match format {
        OutputFormat::Json => topics.iter().for_each(|topic| output.push_json(&TopicJson::new(topic))),
        OutputFormat::Table => {
            // The name is the last column, so that a long one does not widen every row.
            let mut table = Table::new(move_name_column_last(COLUMNS));
            topics
                .iter()
                .for_each(|topic| table.add_row(RowStyle::Plain, move_name_column_last(topic_row(topic))));
            output.buffer().extend_from_slice(table.render_text(0..4).as_bytes());
        }
    }
    output.flush().await
}

/// The JSON output of `describe`.
#[derive(Debug, Serialize)]
struct DescriptionJson<'a> {
    #[serde(flatten)]
    topic: TopicJson<'a>,
    erasure: &'static str,
    erasure_within_ms: Option<u64>,
    erasure_delayed_by: Option<&'a str>,
}

/// Topics with their own retention can delay an erasure once they hold this many bytes: half of the smallest segment.
const DELAYING_BYTES_MIN: u64 = 4 << 20;

/// Returns the largest topic with its own retention, if such topics may keep old segments on disk. Returns `None` if
/// the client may not list the topics.
async fn find_topic_delaying_erasure(client: &Client, erasure: TopicErasure) -> Option<TopicInfo> {
    if erasure == TopicErasure::Done {
        return None;
    }
    let mut topics = client.topics().list("").await.ok()?;
    topics.retain(|topic| topic.retention != TopicRetention::Log);
    let kept_bytes: u64 = topics.iter().map(|topic| topic.bytes).sum();
    topics.into_iter().max_by_key(|topic| topic.bytes).filter(|_| kept_bytes >= DELAYING_BYTES_MIN)
}

/// Returns a word for machines and a sentence that say when removed records leave the disks.
fn erasure_status_and_message(topic: &TopicInfo, erasure: TopicErasure) -> (&'static str, String) {
    let stays = "removed records stay on disk and in new backups";
    match erasure {
        TopicErasure::Done if topic.first == Offset(0) => ("done", "no record was removed".to_owned()),
        TopicErasure::Done => ("done", "done: removed records are no longer on disk".to_owned()),
        TopicErasure::Within(ms) => {
            let time = match ms.div_ceil(3_600_000) {
                hours @ ..=48 => format_ungrouped_count(hours, "hour"),
                hours => format_ungrouped_count(hours.div_ceil(24), "day"),
            };
            ("scheduled", format!("{stays} for up to about {time}"))
        }
        TopicErasure::AfterAppends => {
            ("after-appends", format!("{stays} until new records push them out of `keep_bytes`"))
        }
        TopicErasure::AfterTrim(offset) => (
            "never",
            format!(
                "never: {stays}, unless you set `keep_hours` or run `sequor trim --before {offset}`. Both also remove \
                 the records without a topic, and those of all topics with the log's retention"
            ),
        ),
        TopicErasure::Blocked => (
            "never",
            format!("never: {stays}, because their segments hold data that is kept. See `sequor check`"),
        ),
    }
}

fn print_topic_details(
    topic: &TopicInfo,
    erasure: TopicErasure,
    delaying: Option<&TopicInfo>,
    format: OutputFormat,
) -> Result<(), CliError> {
    let (word, sentence) = erasure_status_and_message(topic, erasure);
    let delay = delaying.map(|kept| {
        let name = sanitize(&kept.name);
        let size = humanize::format_bytes(kept.bytes);
        let text = format!(
            "a segment with kept records stays until more has been trimmed than topics keep. The topic {name} keeps \
             {size}: trim it, or wait for more records to pass through the log"
        );
        ("delay", text)
    });

    buffered_stdout::print(&match format {
        OutputFormat::Json => {
            let erasure_within_ms = if let TopicErasure::Within(ms) = erasure { Some(ms) } else { None };
            let erasure_delayed_by = delaying.map(|kept| kept.name.as_str());
            let json = DescriptionJson {
                topic: TopicJson::new(topic),
                erasure: word,
                erasure_within_ms,
                erasure_delayed_by,
            };
            serde_json::to_string(&json).expect("a description has only string keys") + "\n"
        }
        OutputFormat::Table => {
            let lines = COLUMNS.into_iter().zip(topic_row(topic)).chain([("erasure", sentence)]).chain(delay);
            lines.map(|(label, value)| format!("{label:<14}{value}\n")).collect()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_a_word_or_one_limit_of_each_kind() {
        let own = |age_ms, bytes| Ok(TopicRetention::Own { age_ms, bytes });
        assert_eq!(parse_retention("7d"), own(Some(604_800_000), None));
        assert_eq!(parse_retention("2MiB,1m"), own(Some(60_000), Some(2 << 20)));
        for text in ["log", "forever", "7days, 2.00 MiB", "10.0 GB"] {
            assert_eq!(format_retention(parse_retention(text).unwrap()), text);
        }
        for ambiguous in ["", "100", "0s", "10M", "1d,2d", "-1", "forever,1d", "1XB"] {
            assert!(parse_retention(ambiguous).is_err(), "{ambiguous}");
        }
    }
}
