//! The tables of `sequor top`, shared by the interactive screen and the printed snapshot.

use std::{cmp::Reverse, ops::Range};

use sequor_cli_common::{
    cluster_monitor::{
        BrokerMetrics, BrokerOverview, ClusterOverview, ConsumerGroupRow, LockParticipant, LockRow,
        ScheduleRow, TruncatedRowList,
    },
    cluster_status::raft_role_name,
    reports::topics::format_retention,
    terminal::{
        humanize::{
            self, format_coarse_ms, format_coarse_size, format_count_with_noun, format_thousands,
            format_timestamp,
        },
        sanitize::sanitize,
        table::{RowStyle, Table},
    },
};
use sequor_client::protocol::{ProducerInfo, RaftRole, TopicInfo};

use super::log_activity::LogActivity;

/// Maximum number of characters of a name in a table. The detail view shows the whole name.
const NAME_CHARACTERS_MAX: usize = 28;
/// A group counts as stalled once its records have waited this many milliseconds.
const WAITING_MS_MAX: u64 = 10_000;

/// The columns that the table of brokers omits if it does not fit: version, memory and uptime. The details have them.
const OPTIONAL_BROKER_COLUMNS: [usize; 3] = [2, 9, 3];

/// The order of the rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SortOrder {
    /// By name, or by id.
    #[default]
    Name,
    /// Most urgent first: brokers by their lag and then their writes, topics by their last write, groups by their lag,
    /// locks by their waiters, and schedules by their failures and then their next fire time.
    Urgency,
}

/// One rendered table of the dashboard.
#[derive(Debug)]
pub(super) struct TopTable {
    /// The header line.
    pub(super) header: String,
    pub(super) rows: Vec<TopRow>,
    /// A note shown below the rows, or instead of them.
    pub(super) footer_note: Option<String>,
}

/// One row of a dashboard table.
#[derive(Debug)]
pub(super) struct TopRow {
    /// The unique key of the row, such as `group billing`.
    pub(super) key: String,
    pub(super) style: RowStyle,
    pub(super) rendered_line: String,
    /// The names and values that the detail view shows.
    pub(super) details: Vec<(&'static str, String)>,
    /// The name and the current value of the metric that the detail view charts.
    pub(super) charted_metric: Option<(&'static str, f64)>,
}

impl TopTable {
    /// Builds the tables of brokers, topics (if there are any), groups, producers, locks and schedules, for lines of
    /// `width` characters.
    pub(super) fn build_all(
        overview: &ClusterOverview,
        activity: &LogActivity,
        order: SortOrder,
        width: usize,
    ) -> Vec<Self> {
        let now_ms = overview.at_ms;
        let lists = &overview.lists;
        let mut brokers: Vec<_> = overview.brokers.iter().collect();
        let mut groups: Vec<_> = lists.groups.rows.iter().collect();
        let mut locks: Vec<_> = lists.locks.rows.iter().collect();
        let mut schedules: Vec<_> = lists.schedules.rows.iter().collect();
        let mut topics: Vec<_> = activity.topics.iter().collect();
        groups.sort_by_key(|group| &group.name);

        if order == SortOrder::Urgency {
            let writes = |broker: &BrokerOverview| {
                broker.current_metrics().and_then(|it| it.writes_per_s).map(|it| it as u64)
            };
            brokers.sort_by_key(|broker| (broker.reachable, Reverse((broker.lag_entries, writes(broker)))));
            topics.sort_by_key(|topic| Reverse(topic.last_write_ms));
            groups.sort_by_key(|group| Reverse(group.lag));
            locks.sort_by_key(|lock| Reverse(lock.waiter_count));
            schedules.sort_by_key(|it| (Reverse(it.failures), it.next_ms.unwrap_or(i64::MAX)));
        }

        let head = [
            "id", "role", "version", "uptime", "lag", "writes/s", "reads/s", "sync", "free", "memory",
            "clients",
        ];
        let mut tables = vec![
            Self::new(
                head,
                3..11,
                (width, &OPTIONAL_BROKER_COLUMNS),
                brokers.into_iter().map(|it| broker_row(it, now_ms)),
                None,
            ),
            Self::new(
                ["group", "lag", "position", "last commit", "members", "state"],
                1..5,
                (width, &[]),
                groups.into_iter().map(|it| group_row(it, now_ms)),
                list_footer_note(&lists.groups, "consumer groups"),
            ),
            Self::new(
                ["producer", "epoch", "next sequence", "state"],
                1..3,
                (width, &[]),
                activity.producers.iter().map(producer_row),
                activity.missing_producers_reason.clone(),
            ),
            Self::new(
                ["lock", "token", "waiters", "holder"],
                1..3,
                (width, &[]),
                locks.into_iter().map(lock_row),
                list_footer_note(&lists.locks, "locks"),
            ),
            Self::new(
                ["schedule", "next", "last", "state"],
                1..3,
                (width, &[]),
                schedules.into_iter().map(|it| schedule_row(it, now_ms)),
                list_footer_note(&lists.schedules, "schedules"),
            ),
        ];

        if !topics.is_empty() {
            let head = ["topic", "records", "end offset", "size", "last write", "retention"];
            let note = activity.has_more_topics.then(|| "`sequor topic list` shows more topics".to_owned());
            tables.insert(
                1,
                Self::new(head, 1..5, (width, &[]), topics.into_iter().map(|it| topic_row(it, now_ms)), note),
            );
        }
        tables
    }

    fn new<const COLUMNS: usize>(
        head: [&str; COLUMNS],
        numbers: Range<usize>,
        (width, optional_columns): (usize, &[usize]),
        rows: impl Iterator<Item = (TopRow, [String; COLUMNS])>,
        footer_note: Option<String>,
    ) -> Self {
        let mut table = Table::new(head);
        let mut rows: Vec<_> = rows
            .map(|(row, cells)| {
                table.add_row(row.style, cells);
                row
            })
            .collect();

        let text = table.render_plain_to_width(numbers, width, optional_columns);
        let mut lines = text.lines().map(str::to_owned);
        let head = lines.next().unwrap_or_default();
        rows.iter_mut().zip(lines).for_each(|(row, line)| row.rendered_line = line);
        Self { header: head, rows, footer_note }
    }

    /// Returns the whole table as text.
    pub(super) fn render_text(&self) -> String {
        let head = (!self.rows.is_empty()).then_some(&self.header);
        let lines =
            head.into_iter().chain(self.rows.iter().map(|row| &row.rendered_line)).chain(&self.footer_note);
        lines.map(|line| format!("{line}\n")).collect()
    }
}

/// Returns a one-line summary of the cluster's health.
pub(super) fn health_headline(overview: &ClusterOverview) -> (RowStyle, String) {
    let reachable_count = overview.brokers.iter().filter(|broker| broker.reachable).count();
    let all = overview.brokers.len();
    let leading = overview.brokers.iter().find(|broker| Some(broker.id) == overview.leader);
    match leading.and_then(|broker| Some((broker.id, broker.current_metrics()?))) {
        Some((id, metrics)) => {
            let term = metrics.term;
            let end = format_thousands(metrics.end_offset);
            let records = format_rate(metrics.records_per_s);
            let text = format!(
                "broker {id} is the leader in term {term}; {reachable_count} of {all} reachable; end offset {end}; \
                 {records} records/s"
            );
            (if reachable_count == all { RowStyle::Good } else { RowStyle::Bad }, text)
        }
        None if reachable_count == 0 => {
            (RowStyle::Bad, "the cluster is unreachable; showing the last known state".into())
        }
        None => (
            RowStyle::Bad,
            format!("no leader; {reachable_count} of {all} reachable; showing the last known lists"),
        ),
    }
}

fn list_footer_note<T>(list: &TruncatedRowList<T>, noun: &str) -> Option<String> {
    match list.error.as_ref().or(list.undecodable.as_ref()) {
        Some(error) => Some(format!("{noun}: {error}")),
        None if list.rows.is_empty() => Some(format!("no {noun}")),
        None => (list.more > 0).then(|| format!("and {} more {noun}", format_thousands(list.more as u64))),
    }
}

impl TopRow {
    fn new(key: String, tone: RowStyle, details: Vec<(&'static str, String)>) -> Self {
        Self { key, style: tone, rendered_line: String::new(), details, charted_metric: None }
    }
}

fn text_or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".to_owned())
}

fn format_rate(per_s: Option<f64>) -> String {
    text_or_dash(per_s.map(|per_s| format_thousands(per_s.round() as u64)))
}

fn format_millis(ms: Option<f64>) -> String {
    text_or_dash(ms.map(|ms| if ms < 10.0 { format!("{ms:.1} ms") } else { format!("{ms:.0} ms") }))
}

/// Formats a time relative to now.
fn format_relative_time(at_ms: i64, now_ms: i64) -> String {
    let time = format_coarse_ms(at_ms.abs_diff(now_ms));
    if at_ms > now_ms { format!("in {time}") } else { format!("{time} ago") }
}

/// Shortens a long name in the middle, because similar names differ at their start or their end.
fn truncate_middle(name: &str) -> String {
    let all: Vec<_> = name.chars().collect();
    let half = NAME_CHARACTERS_MAX / 2;
    if all.len() > NAME_CHARACTERS_MAX {
        all[..half].iter().chain(&['…']).chain(&all[all.len() - half..]).collect()
    } else {
        name.to_owned()
    }
}

fn broker_row(broker: &BrokerOverview, now_ms: i64) -> (TopRow, [String; 11]) {
    let fresh = broker.current_metrics();
    let last = broker.metrics.as_ref();
    let now = |text: fn(&BrokerMetrics) -> Option<String>| text_or_dash(fresh.and_then(text));
    let known = |number: fn(&BrokerMetrics) -> u64| text_or_dash(last.map(number).map(format_thousands));
    let (tone, state) = match fresh {
        None => (RowStyle::Bad, "unreachable"),
        Some(BrokerMetrics { condition: Some(condition), .. }) => (RowStyle::Bad, *condition),
        Some(metrics) => (
            if metrics.role == RaftRole::Leader { RowStyle::Good } else { RowStyle::Plain },
            raft_role_name(metrics.role),
        ),
    };

    let cells = [
        broker.id.to_string(),
        broker
            .snapshot
            .map_or_else(|| state.to_owned(), |progress| format!("snapshot {}%", progress.percent)),
        text_or_dash(last.map(|it| it.version.clone())),
        now(|it| Some(format_coarse_ms(it.uptime_ms))),
        text_or_dash(broker.lag_entries.map(format_thousands)),
        now(|it| Some(format_rate(it.writes_per_s))),
        now(|it| Some(format_rate(it.reads_per_s))),
        now(|it| Some(format_millis(it.sync_ms))),
        now(|it| it.disk_free.map(format_coarse_size)),
        now(|it| it.memory.map(format_coarse_size)),
        now(|it| Some(format_thousands(it.clients))),
    ];

    let details = vec![
        ("address", broker.address.clone()),
        ("role", text_or_dash(last.map(|it| raft_role_name(it.role).to_owned()))),
        ("last response", text_or_dash(last.map(|it| format_relative_time(it.at_ms, now_ms)))),
        ("version", cells[2].clone()),
        ("uptime", cells[3].clone()),
        ("term", known(|it| it.term)),
        ("last index", known(|it| it.last_index)),
        ("commit index", known(|it| it.commit)),
        ("end offset", known(|it| it.end_offset)),
        ("records/s", now(|it| Some(format_rate(it.records_per_s)))),
        ("commit latency", now(|it| Some(format_millis(it.commit_ms)))),
        ("fenced writes", known(|it| it.fenced)),
        ("disk free", cells[8].clone()),
        ("memory", cells[9].clone()),
        ("clients", cells[10].clone()),
    ];
    let charted_metric = Some(("writes/s", fresh.and_then(|it| it.writes_per_s).unwrap_or_default()));
    (TopRow { charted_metric, ..TopRow::new(format!("broker {}", broker.id), tone, details) }, cells)
}

fn group_row(group: &ConsumerGroupRow, now_ms: i64) -> (TopRow, [String; 6]) {
    let is_stuck = group.lag > 0 && group.waiting_ms >= WAITING_MS_MAX;
    let (tone, state) = match &group.last_error {
        Some(fault) => (RowStyle::Bad, format!("failed: {fault}")),
        None if group.members == 0 => {
            (if group.lag > 0 { RowStyle::Bad } else { RowStyle::Faint }, "no members".into())
        }
        None if is_stuck => (RowStyle::Bad, format!("stalled for {}", format_coarse_ms(group.waiting_ms))),
        None => (RowStyle::Plain, String::new()),
    };

    let lag =
        format!("{}{}", if group.is_upper_bound { "at most " } else { "" }, format_thousands(group.lag));
    let details = vec![
        ("lag", lag.clone()),
        ("position", format_thousands(group.position)),
        ("last commit", format_timestamp(group.committed_ms)),
        ("waiting for", format_coarse_ms(group.waiting_ms)),
        ("members", format_thousands(group.members)),
        ("dead letters", format_count_with_noun(group.dead_letters, "record")),
        ("last error", text_or_dash(group.last_error.clone())),
    ];

    let committed = format_relative_time(group.committed_ms.min(now_ms), now_ms);
    let cells = [
        truncate_middle(&group.name),
        lag,
        format_thousands(group.position),
        committed,
        format_thousands(group.members),
        state,
    ];
    let charted_metric = Some(("lag", group.lag as f64));
    (TopRow { charted_metric, ..TopRow::new(format!("group {}", group.name), tone, details) }, cells)
}

fn topic_row(topic: &TopicInfo, now_ms: i64) -> (TopRow, [String; 6]) {
    let name = sanitize(&topic.display_name());
    let records = format_thousands(topic.record_count());
    let end = format_thousands(topic.end.0);
    let size = humanize::format_bytes(topic.bytes);
    let retention = format_retention(topic.effective_retention);
    let last_write_ms = topic.last_write_ms.map(u64::cast_signed);
    let details = vec![
        ("first offset", format_thousands(topic.first.0)),
        ("end offset", end.clone()),
        ("size", size.clone()),
        ("last write", text_or_dash(last_write_ms.map(format_timestamp))),
        ("retention", retention.clone()),
    ];

    let last_write = text_or_dash(last_write_ms.map(|ms| format_relative_time(ms.min(now_ms), now_ms)));
    let cells = [truncate_middle(&name), records, end, size, last_write, retention];
    let charted_metric = Some(("records", topic.record_count() as f64));
    (TopRow { charted_metric, ..TopRow::new(format!("topic {name}"), RowStyle::Plain, details) }, cells)
}

fn producer_row(producer: &ProducerInfo) -> (TopRow, [String; 4]) {
    let name = sanitize(&producer.name);
    let epoch = producer.epoch.to_string();
    let next = format_thousands(producer.next.0);
    let (tone, state) =
        if producer.retired { (RowStyle::Faint, "retired") } else { (RowStyle::Plain, "open") };
    let details = vec![
        ("id", producer.id.to_string()),
        ("epoch", epoch.clone()),
        ("next sequence", next.clone()),
        ("aborted", format_count_with_noun(producer.aborted_count, "sequence number")),
        ("state", state.to_owned()),
    ];
    let cells = [truncate_middle(&name), epoch, next, state.to_owned()];
    (TopRow::new(format!("producer {name}"), tone, details), cells)
}

fn lock_row(lock: &LockRow) -> (TopRow, [String; 4]) {
    let holder = |client: &LockParticipant| {
        ("holder", format!("{}, with fencing token {}", client.owner, client.fencing_token.unwrap_or(0)))
    };
    let waiters = lock.waiters.iter().map(|client| ("waiter", client.owner.clone()));
    let details = lock.holders.iter().map(holder).chain(waiters).collect();
    let first = lock.holders.first();
    let owner = match first {
        Some(first) if lock.holder_count > 1 => {
            format!("{}, and {} more", first.owner, lock.holder_count - 1)
        }
        Some(first) => first.owner.clone(),
        None => "none".to_owned(),
    };

    let token = text_or_dash(first.and_then(|first| first.fencing_token).map(|token| token.to_string()));
    let cells = [truncate_middle(&lock.name), token, format_thousands(lock.waiter_count as u64), owner];
    let tone = if lock.is_internal { RowStyle::Faint } else { RowStyle::Plain };
    let charted_metric = Some(("waiters", lock.waiter_count as f64));
    (TopRow { charted_metric, ..TopRow::new(format!("lock {}", lock.name), tone, details) }, cells)
}

fn schedule_row(schedule: &ScheduleRow, now_ms: i64) -> (TopRow, [String; 4]) {
    let is_blocked = schedule.state.as_ref().is_some_and(|now| now.starts_with("blocked:"));
    let tone = match schedule.next_ms {
        None => RowStyle::Faint,
        Some(_) if schedule.failures > 0 || is_blocked => RowStyle::Bad,
        Some(_) => RowStyle::Plain,
    };

    let details = vec![
        ("when", schedule.when.clone()),
        ("next run", schedule.next_ms.map_or_else(|| "paused".to_owned(), format_timestamp)),
        ("last run", text_or_dash(schedule.last_ms.map(format_timestamp))),
        ("last outcome", text_or_dash(schedule.last.clone())),
        ("failures", format_thousands(schedule.failures as u64)),
        ("state", text_or_dash(schedule.state.clone())),
    ];

    let cells = [
        truncate_middle(&schedule.name),
        schedule.next_ms.map_or_else(|| "paused".to_owned(), |next_ms| format_relative_time(next_ms, now_ms)),
        text_or_dash(schedule.last_ms.map(|last_ms| format_relative_time(last_ms, now_ms))),
        schedule.state.clone().or_else(|| schedule.last.clone()).unwrap_or_default(),
    ];
    (TopRow::new(format!("schedule {}", schedule.name), tone, details), cells)
}
