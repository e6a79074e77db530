//! `sequor consumer list` and `sequor consumer lag`. The lag counts only the records that a group still has to process,
//! not those that its filter skips.

use std::{collections::BTreeMap, time::Duration};

use sequor_cli_common::{
    exit_codes::{CliError, CliExitCode},
    global_flags::OutputFormat,
    reports::decode_errors,
    terminal::{
        buffered_stdout::{self, BufferedStdout},
        humanize::format_ungrouped_count as count,
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::{Client, ConsumerError, ConsumerGroupState, GroupLag, TailRecord, stored::Namespace};
use serde::Serialize;
use tokio::time::timeout;

/// Timeout for the log scan that computes the record counts that the brokers do not track.
const SCAN_TIMEOUT: Duration = Duration::from_secs(3);

/// A group's lag, and the records that it lost to trimming.
#[derive(Debug, Default)]
pub(crate) struct GroupStatus {
    pub(crate) lag: GroupLag,
    /// Number of records that were trimmed before the group processed them.
    pub(crate) missed_record_count: u64,
    /// Whether `missed_record_count` is exact. Otherwise it is an upper bound.
    pub(crate) is_missed_count_exact: bool,
}

/// Returns the group with this name, or its partitions. Fails if there is no such group.
pub(super) async fn find_group(client: &Client, group: &str) -> Result<Vec<ConsumerGroupState>, CliError> {
    let known = client.groups().partitions(group).await?;
    if known.is_empty() { Err(no_such_group(group)) } else { Ok(known) }
}

pub(super) fn no_such_group(group: &str) -> CliError {
    CliExitCode::Precondition
        .with_message(format!("there is no group {}: `sequor consumer run` creates one", sanitize(group)))
}

/// Runs a scan of the log. Returns `None` if the scan times out, or if this client may not read the log.
async fn scan_log_best_effort<T>(
    scan: impl Future<Output = Result<T, ConsumerError>>,
) -> Result<Option<T>, CliError> {
    match timeout(SCAN_TIMEOUT, scan).await.map(|found| found.map_err(CliError::from)) {
        Err(_) | Ok(Err(CliError::Message { exit: CliExitCode::NotAllowed, .. })) => Ok(None),
        Ok(found) => found.map(Some),
    }
}

/// Returns the status of each group in `lags`, scanning the log for exact counts where possible.
pub(crate) async fn fetch_group_statuses(
    client: &Client,
    mut lags: Vec<GroupLag>,
) -> Result<Vec<GroupStatus>, CliError> {
    scan_log_best_effort(client.groups().count_exact_lags(&mut lags)).await?;
    let missed = scan_log_best_effort(client.groups().count_trimmed_unprocessed(&lags)).await?;
    let status = |(at, lag): (usize, GroupLag)| {
        let bound = lag.missed_records_max();
        let missed = missed.as_ref().map(|missed| missed[at]);
        GroupStatus {
            missed_record_count: missed.unwrap_or(bound),
            is_missed_count_exact: missed.is_some() && lag.is_exact,
            lag,
        }
    };
    Ok(lags.into_iter().enumerate().map(status).collect())
}

/// Returns the first record that a group still has to process, or `None` if there is none or the scan times out.
async fn first_unprocessed_record(client: &Client, lag: &GroupLag) -> Result<Option<TailRecord>, CliError> {
    let group = ConsumerGroupState { position: lag.first_unprocessed, ..lag.group.clone() };
    let log = client.bounds(lag.group.filter.topic.as_deref()).await?;
    Ok(scan_log_best_effort(async { Ok(client.groups().first_unprocessed(&group, &log).await?) })
        .await?
        .flatten())
}

/// The JSON output for a group and its lag.
#[derive(Debug, Serialize)]
struct GroupLagJson<'a> {
    group: &'a str,
    /// The topic that the group reads. `position` is then one of its offsets, unless the name ends with `*`.
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<String>,
    position: u64,
    /// Number of records that the group still has to process.
    lag: u64,
    /// Whether `lag` or `trimmed` is an upper bound.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_upper_bound: bool,
    /// Age of the oldest unprocessed record, if it was read.
    #[serde(skip_serializing_if = "Option::is_none")]
    lag_ms: Option<u64>,
    /// How long records have been waiting without the group processing any.
    waiting_ms: u64,
    /// Number of unprocessed records that were trimmed.
    #[serde(skip_serializing_if = "is_zero")]
    trimmed: u64,
    /// Number of failed attempts on the next record.
    #[serde(skip_serializing_if = "is_zero")]
    failures: u64,
    /// The command's last error, if the group has processed nothing since.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<&'a str>,
    /// Number of dead letters.
    #[serde(skip_serializing_if = "is_zero")]
    dead_letters: u64,
    /// Number of active and standby members.
    members: u64,
    /// Time since the group's position last changed.
    last_commit_ms: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(count: &u64) -> bool {
    *count == 0
}

fn age_ms(client: &Client, at_ms: i64) -> u64 {
    u64::try_from(client.wall_clock_ms() - at_ms).unwrap_or_default()
}

impl<'a> GroupLagJson<'a> {
    fn new(
        client: &Client,
        GroupStatus { lag, missed_record_count, is_missed_count_exact: is_missed_counted }: &'a GroupStatus,
    ) -> Self {
        Self {
            group: &lag.group.name,
            topic: lag.group.filter.topic.clone().or_else(|| lag.group.filter.topic_selector()),
            position: lag.group.position.0,
            lag: lag.records,
            is_upper_bound: !lag.is_exact || *missed_record_count > 0 && !is_missed_counted,
            lag_ms: (lag.records == 0).then_some(0),
            waiting_ms: lag.waiting_ms,
            trimmed: *missed_record_count,
            failures: lag.group.failures.into(),
            last_error: lag.group.last_error.as_deref(),
            dead_letters: lag.dead_letters,
            members: lag.members,
            last_commit_ms: age_ms(client, lag.group.updated_ms),
        }
    }

    /// Combines two partitions of a group: counts are summed, and the position is that of the slowest partition.
    fn merge(self, other: &Self) -> Self {
        Self {
            position: self.position.min(other.position),
            lag: self.lag + other.lag,
            is_upper_bound: self.is_upper_bound || other.is_upper_bound,
            waiting_ms: self.waiting_ms.max(other.waiting_ms),
            trimmed: self.trimmed + other.trimmed,
            failures: self.failures.max(other.failures),
            last_error: self.last_error.or(other.last_error),
            dead_letters: self.dead_letters + other.dead_letters,
            last_commit_ms: self.last_commit_ms.min(other.last_commit_ms),
            ..self
        }
    }
}

/// Formats a duration in milliseconds as whole seconds.
pub(crate) fn format_ms_as_seconds(ms: u64) -> String {
    humantime::format_duration(Duration::from_secs(ms / 1000)).to_string()
}

pub(super) async fn list_groups(client: &Client, format: OutputFormat) -> Result<(), CliError> {
    let lags = client.groups().lags().await?;
    decode_errors::warn_incomplete(&lags.decode_errors);
    let all = fetch_group_statuses(client, lags.items).await?;
    let mut output = BufferedStdout::new();
    if format == OutputFormat::Json {
        for status in &all {
            output.push_json(&GroupLagJson::new(client, status));
        }
        return output.flush().await;
    }

    let locks = client.locks().holders_with_prefix(&Namespace::GROUP.lock_name("")).await?;
    decode_errors::warn_incomplete(&locks.decode_errors);
    let holders: BTreeMap<_, _> = locks.items.into_iter().collect();

    let mut table = Table::new(["group", "position", "lag", "dead letters", "last commit", "active member"]);
    for status in &all {
        let row = GroupLagJson::new(client, status);
        let holder = holders.get(&status.lag.group.lock_name());
        let member = holder.map(|holder| sanitize(&String::from_utf8_lossy(&holder.value)));
        let has_kafka_member = status.lag.members > 0 && super::is_kafka_group(&status.lag.group);
        let member = member.or_else(|| has_kafka_member.then(|| "a Kafka consumer".to_owned()));
        let style = if member.is_some() { RowStyle::Plain } else { RowStyle::Faint };
        let member = member.unwrap_or_else(|| "none".to_owned());
        let bound = if status.lag.is_exact { "" } else { "at most " };
        let trimmed = match row.trimmed {
            0 => String::new(),
            trimmed if status.is_missed_count_exact => format!(" ({trimmed} trimmed)"),
            trimmed => format!(" (up to {trimmed} trimmed)"),
        };
        let position = row.position.to_string();
        let dead_letter = row.dead_letters.to_string();
        let behind = format!("{bound}{}{trimmed}", row.lag);
        let moved = format_ms_as_seconds(row.last_commit_ms) + " ago";
        table.add_row(style, [sanitize(row.group), position, behind, dead_letter, moved, member]);
    }

    output.buffer().extend_from_slice(table.render_text(1..5).as_bytes());
    output.flush().await
}

pub(super) async fn show_group(client: &Client, group: &str, format: OutputFormat) -> Result<(), CliError> {
    let all = fetch_group_statuses(client, client.groups().lags_of(group).await?).await?;
    let each = all.iter().map(|status| GroupLagJson::new(client, status));
    let mut row = GroupLagJson {
        group,
        ..each.reduce(|sum, other| sum.merge(&other)).ok_or_else(|| no_such_group(group))?
    };
    if let Some(last) = all
        .iter()
        .filter(|it| it.lag.records > it.missed_record_count)
        .min_by_key(|it| it.lag.first_unprocessed)
    {
        row.lag_ms =
            first_unprocessed_record(client, &last.lag).await?.map(|open| age_ms(client, open.timestamp));
    }

    if format == OutputFormat::Json {
        return buffered_stdout::print(
            &(serde_json::to_string(&row).expect("serializing to JSON cannot fail") + "\n"),
        );
    }

    let bound = if row.is_upper_bound { "at most " } else { "" };
    let behind = format!("{bound}{} behind", count(row.lag, "record"));
    let trimmed = row.trimmed;
    buffered_stdout::print(&match row.lag_ms.map(format_ms_as_seconds) {
        _ if row.lag == 0 => "0 records behind\n".to_owned(),
        _ if trimmed == row.lag => format!("{behind}, and all of them were trimmed\n"),
        Some(age) if trimmed > 0 => {
            format!(
                "{behind}. {bound}{trimmed} of them were trimmed, and the oldest remaining one is {age} old\n"
            )
        }
        None if trimmed > 0 => format!("{behind}. {bound}{trimmed} of them were trimmed\n"),
        Some(age) => format!("{behind}; the oldest is {age} old\n"),
        None => format!("{behind}\n"),
    })
}
