//! `sequor topic`: creates, lists, describes, alters, trims and deletes topics.

use std::num::NonZeroU32;

use sequor_cli_common::{
    connection,
    exit_codes::{CliError, CliExitCode},
    global_flags::{GlobalArgs, OutputFormat, parse_number},
    terminal::{
        buffered_stdout,
        cluster_wait_notice::{self, WaitNoticeDelay},
        humanize::format_ungrouped_count,
        sanitize::sanitize,
    },
};
use sequor_client::{
    CallError, Client, Offset, RetentionScope, TopicInfo, TopicRetention,
    protocol::{TopicError, check_topic_name, partition},
};

use super::{
    retention::{ConfirmationArgs, change_retention, parse_retention},
    topic_report::{describe_topic, fetch_summary, list_topics},
    trim::UnprocessedArgs,
};

const RETENTION_HELP: &str = "How long the topic keeps its records: `inherit` (see `sequor retention`), `forever`, \
an age such as 7d, a size such as 10GB, or both, as in 7d,10GB";

#[derive(Debug, clap::Args)]
#[command(after_help = "\
A topic is a label on records in the one log. It has its own offsets, from 0 and without gaps, and can have its own \
retention. `sequor append --topic` creates a topic that inherits its retention: see `sequor retention`.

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
        /// Name of the topic: 1 to 255 bytes without spaces, control characters, `*` or `#`.
        #[arg(value_parser = parse_topic_name)]
        name: String,
        #[arg(long, help = RETENTION_HELP, default_value = "inherit", value_parser = parse_retention)]
        retention: TopicRetention,
        /// Number of partitions for Kafka clients, up to 1024. Default: 1.
        #[arg(long, value_name = "N")]
        partitions: Option<NonZeroU32>,
    },
    /// List the topics, sorted by name.
    #[command(after_help = "\
Examples:
  sequor topic list
  sequor topic list account/ -o json | jq .records")]
    List {
        /// List only the topics whose names start with this prefix. `NAME#` lists the partitions of one topic.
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
    /// Change the retention of a topic, or add partitions.
    #[command(after_help = "\
Records that the new retention does not keep are removed, even if a consumer group has not processed them. So a \
shorter retention shows what it would delete, and requires --yes.

Exit code 3: there is no such topic.

Examples:
  sequor topic alter audit --retention forever
  sequor topic alter clicks --retention 1d --yes")]
    Alter {
        /// Name of the topic.
        #[arg(value_parser = parse_topic_name)]
        name: String,
        #[arg(long, help = RETENTION_HELP, value_parser = parse_retention, required_unless_present = "partitions")]
        retention: Option<TopicRetention>,
        /// The new number of partitions. It cannot be lowered.
        #[arg(long, value_name = "N", conflicts_with = "retention")]
        partitions: Option<NonZeroU32>,
        #[command(flatten)]
        confirmation: ConfirmationArgs,
    },
    /// Remove the oldest records of a topic, and print its new first offset.
    #[command(after_help = "\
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

/// Validates the name of a topic or partition to which a command appends.
pub(crate) fn parse_stored_topic_name(text: &str) -> Result<String, String> {
    parse_topic_name(partition::stored_name(text))
}

/// The error for a conditional append that names an end offset, but not the topic's id.
pub(crate) const TOPIC_ID_REQUIRED: &str = "\
an expected end offset above 0 needs `--topic-id ID`, because a topic that is deleted and created again can reach the \
same offset. `sequor topic describe NAME` prints the id";

pub(crate) async fn run(args: TopicArgs, global: &GlobalArgs) -> Result<(), CliError> {
    let client = connection::connect(global).await?;
    let work = async {
        match args.command {
            TopicCommand::Create { name, retention, partitions: Some(partitions) } => {
                Ok(client.topics().create_partitioned(&name, retention, partitions).await.map(drop)?)
            }
            TopicCommand::Create { name, retention, partitions: None } => {
                Ok(client.topics().create(&name, retention).await.map(drop)?)
            }
            TopicCommand::List { prefix, output } => {
                list_topics(&client, &prefix.unwrap_or_default(), output).await
            }
            TopicCommand::Describe { name, output } => describe_topic(&client, &name, output).await,
            TopicCommand::Alter { name, retention: None, partitions, .. } => {
                let wanted = partitions.expect("clap requires one of the two flags");
                let actual = client.topics().grow(&name, wanted).await?.subtopic_count + 1;
                if actual > wanted.get() {
                    return Err(CliExitCode::Precondition.with_message(format!(
                        "the topic {name} has {actual} partitions, and cannot lose any"
                    )));
                }
                Ok(())
            }
            TopicCommand::Alter { name, retention: Some(retention), confirmation, .. } => {
                change_retention(&client, &RetentionScope::Topic(name), retention, confirmation).await
            }
            TopicCommand::Trim { name, before, unprocessed } => {
                let trimmed = client.topics().trim(&name, Offset(before), unprocessed.policy()).await;
                buffered_stdout::print(&format!("{}\n", unprocessed.report_trim_result(trimmed)?))
            }
            TopicCommand::Delete { name, yes } => {
                let topic = fetch_summary(&client, &name).await?;
                if !yes {
                    let name = sanitize(&topic.name);
                    let records = format_ungrouped_count(topic.record_count(), "record");
                    return Err(CliExitCode::Usage.with_message(format!(
"the topic {name} was not deleted: that would remove its {records}. Pass --yes to confirm")));
                }
                // Succeed even if the topic no longer exists: another client may have deleted it first.
                client.topics().delete(&name).await?;
                super::find_and_warn_of_unprotected_groups(&client).await;
                Ok(())
            }
        }
    };
    cluster_wait_notice::with_outage_notices(&client, WaitNoticeDelay::Interactive, work).await?;
    client.close_without_flush().await;
    Ok(())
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
