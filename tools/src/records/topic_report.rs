//! The output of `sequor topic list` and `sequor topic describe`.

use sequor_cli_common::{
    exit_codes::CliError,
    global_flags::OutputFormat,
    reports::{
        largest_topics::{describe_topic_size, fetch_topics_by_size},
        log_pins::REMOVE_RECORDS_ADVICE,
        topics::{TopicJson, TopicSummary},
    },
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        humanize::{self, format_timestamp, format_ungrouped_count},
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{
    CallError, Client, Offset, TopicErasure, TopicRetention,
    protocol::{SUBTOPIC_SEPARATOR, TopicError},
};
use serde::Serialize;

const COLUMNS: [&str; 8] =
    ["name", "partitions", "first offset", "end offset", "records", "size", "retention", "last write"];

pub(super) async fn fetch_summary(client: &Client, name: &str) -> Result<TopicSummary, CallError> {
    let found = TopicSummary::fetch(client, name).await?;
    found.ok_or_else(|| CallError::Rejected(TopicError::NotFound.into_rejection(name)))
}

fn to_row(topic: &TopicSummary) -> [String; 8] {
    let topic = topic.to_json();
    let offset = |offset: Option<u64>| offset.map_or_else(|| "-".to_owned(), |offset| offset.to_string());
    [
        sanitize(topic.name),
        topic.partitions.to_string(),
        offset(topic.first_offset),
        offset(topic.end_offset),
        topic.records.to_string(),
        humanize::format_bytes(topic.bytes),
        format!("{} ({})", topic.retention, sanitize(&topic.retention_source)),
        topic.last_write_ms.map_or_else(|| "-".to_owned(), |ms| format_timestamp(ms.cast_signed())),
    ]
}

fn render_table(topics: &[TopicSummary]) -> String {
    let mut table = Table::new(COLUMNS);
    topics.iter().for_each(|topic| table.add_row(RowStyle::Plain, to_row(topic)));
    table.render_text(1..6)
}

/// Lists whole topics, or partitions if the prefix has a `#`.
pub(super) async fn list_topics(client: &Client, prefix: &str, format: OutputFormat) -> Result<(), CliError> {
    let topics: Vec<_> = if let Some((name, _)) = prefix.split_once(SUBTOPIC_SEPARATOR) {
        let partitions = client.topics().partitions(name).await?.into_iter().map(TopicSummary::from);
        partitions.filter(|it| it.name == name || it.name.starts_with(prefix)).collect()
    } else {
        TopicSummary::from_listing(client.topics().list(prefix).await?)
    };

    let mut output = BufferedStdout::new();
    match format {
        OutputFormat::Json => topics.iter().for_each(|topic| output.push_json(&topic.to_json())),
        OutputFormat::Table => output.buffer().extend_from_slice(render_table(&topics).as_bytes()),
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

/// Topics can delay an erasure once they hold this many bytes: half of the smallest segment.
const DELAYING_BYTES_MIN: u64 = 4 << 20;

/// Returns the largest topic, if retained records may keep old segments on disk. Returns `None` if the client may not
/// list the topics.
async fn find_topic_delaying_erasure(client: &Client, erasure: TopicErasure) -> Option<TopicSummary> {
    if erasure == TopicErasure::Done {
        return None;
    }
    let topics = fetch_topics_by_size(client).await.ok()?;
    let kept_bytes: u64 = topics.iter().map(TopicSummary::bytes).sum();
    topics.into_iter().next().filter(|_| kept_bytes >= DELAYING_BYTES_MIN)
}

/// Returns a word for machines and a sentence that say when removed records leave the disks.
fn erasure_status_and_message(topic: &TopicSummary, erasure: TopicErasure) -> (&'static str, String) {
    let stays = "removed records stay on disk and in new backups";
    match erasure {
        TopicErasure::Done if topic.partitions.iter().all(|it| it.first == Offset(0)) => {
            ("done", "no record was removed".to_owned())
        }
        TopicErasure::Done => ("done", "done: removed records are no longer on disk".to_owned()),
        TopicErasure::Within(ms) => {
            let time = match ms.div_ceil(3_600_000) {
                hours @ ..=48 => format_ungrouped_count(hours, "hour"),
                hours => format_ungrouped_count(hours.div_ceil(24), "day"),
            };
            ("scheduled", format!("{stays} for up to about {time}"))
        }
        TopicErasure::Blocked => {
            ("blocked", format!("blocked: {stays}, because most of the log up to them is retained data"))
        }
    }
}

pub(super) async fn describe_topic(
    client: &Client,
    name: &str,
    format: OutputFormat,
) -> Result<(), CliError> {
    let topic = fetch_summary(client, name).await?;
    let mut erasure = TopicErasure::Done;
    for partition in &topic.partitions {
        erasure = erasure.max(client.topics().erasure(&partition.name).await?);
    }
    let id = if let [only] = &topic.partitions[..] { Some(only.id.0) } else { None };
    let (word, sentence) = erasure_status_and_message(&topic, erasure);
    let delaying = find_topic_delaying_erasure(client, erasure).await;
    let delay = delaying.as_ref().map(|kept| {
        let text = format!(
            "old segments stay until they have more garbage than retained data, such as the {}. \
             {REMOVE_RECORDS_ADVICE}",
            describe_topic_size(kept)
        );
        ("delay", text)
    });

    buffered_stdout::print(&match format {
        OutputFormat::Json => {
            let json = DescriptionJson {
                topic: topic.to_json(),
                erasure: word,
                erasure_within_ms: if let TopicErasure::Within(ms) = erasure { Some(ms) } else { None },
                erasure_delayed_by: delaying.as_ref().map(|kept| kept.name.as_str()),
            };
            serde_json::to_string(&json).expect("a description has only string keys") + "\n"
        }
        OutputFormat::Table => {
            let compaction = (topic.effective_retention() == TopicRetention::FOREVER).then(|| {
                (
                    "compaction",
                    "none: every record is kept, also with Kafka's cleanup.policy=compact".to_owned(),
                )
            });
            let lines = COLUMNS
                .into_iter()
                .zip(to_row(&topic))
                .chain(id.map(|id| ("id", id.to_string())))
                .chain(compaction)
                .chain([("erasure", sentence)])
                .chain(delay);
            let details: String = lines.map(|(label, value)| format!("{label:<14}{value}\n")).collect();
            let partitions: Vec<_> = topic.partitions.into_iter().map(TopicSummary::from).collect();
            if partitions.len() == 1 { details } else { format!("{details}\n{}", render_table(&partitions)) }
        }
    })
}
