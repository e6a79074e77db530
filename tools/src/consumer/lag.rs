//! Which consumer groups there are, and how far they are behind: the records that they still have to process, and no
//! others.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;
use tokio::time::timeout;

use sequor_client::{Client, ConsumerError, Group, Lag, TailRecord, protocol::Offset};

use sequor_cli_common::{global::Shape, exit::{Exit, Failure}, terminal::{output::{self, Output}, table::{Table, Tone}, visible::visible, words::{self, plain_count as count}}};

/// How long to read the log for what the brokers do not know.
const LOOK: Duration = Duration::from_secs(3);

/// A group, its lag, and what it has lost.
#[derive(Debug, Default)]
pub(crate) struct Standing {
    pub(crate) lag: Lag,
    /// How many of its records were trimmed before it had processed them. Count.
    pub(crate) missed: u64,
    /// If not, that is an upper bound.
    pub(crate) is_missed_counted: bool,
}

/// The group of this name, or its partitions: at least one.
pub(super) async fn known(client: &Client, group: &str) -> Result<Vec<Group>, Failure> {
    let known = client.partitions(group).await?;
    if known.is_empty() { Err(absent(group)) } else { Ok(known) }
}

pub(super) fn absent(group: &str) -> Failure {
    Exit::Precondition
        .because(format!("there is no group {}: `sequor consumer run` begins one", visible(group)))
}

/// What a look at the log finds. None if it takes too long, or if this client may not do it.
async fn looked<T>(look: impl Future<Output = Result<T, ConsumerError>>) -> Result<Option<T>, Failure> {
    match timeout(LOOK, look).await.map(|found| found.map_err(Failure::from)) {
        Err(_) | Ok(Err(Failure::Told { exit: Exit::NotAllowed, .. })) => Ok(None),
        Ok(found) => found.map(Some),
    }
}

/// The lags of all groups. The brokers leave out one that they cannot read, and this fails then.
pub(crate) async fn all_lags(client: &Client) -> Result<Vec<Lag>, Failure> {
    let (readable, lags) = tokio::join!(client.groups(), client.lags());
    readable?;
    Ok(lags?)
}

/// How these groups stand.
pub(crate) async fn standings(client: &Client, mut lags: Vec<Lag>) -> Result<Vec<Standing>, Failure> {
    looked(client.count(&mut lags)).await?;
    let missed = looked(client.missed(&lags)).await?;
    let standing = |(at, lag): (usize, Lag)| {
        let most = lag.records.min(lag.first.0.saturating_sub(lag.open.0));
        let missed = missed.as_ref().map(|missed| missed[at]);
        Standing {
            missed: missed.unwrap_or(most),
            is_missed_counted: missed.is_some() && lag.is_counted,
            lag,
        }
    };
    Ok(lags.into_iter().enumerate().map(standing).collect())
}

/// The first record of the log that a group still has to process. None also if that is not found in time.
async fn first_open(client: &Client, lag: &Lag) -> Result<Option<TailRecord>, Failure> {
    let (group, log) = (Group { position: lag.open, ..lag.group.clone() }, client.end().await?);
    Ok(looked(async { Ok(client.first_open(&group, &log).await?) }).await?.flatten())
}

/// Some records that a group has not processed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unprocessed {
    /// None of them lies before this offset.
    pub(crate) from: Offset,
    /// Count.
    pub(crate) records: u64,
    /// If not, that is an upper bound.
    pub(crate) is_counted: bool,
}

impl Unprocessed {
    /// Those before an offset. None if there is none.
    pub(crate) async fn before(client: &Client, lag: &Lag, end: Offset) -> Result<Option<Self>, Failure> {
        let mut from = lag.open;
        // The brokers know where the first one lies, unless the group has stopped in the middle of its records.
        if lag.records > 0
            && from == lag.group.position
            && (lag.first..end).contains(&from)
            && (lag.until > end || !lag.is_counted)
        {
            from = first_open(client, lag).await?.map_or(from, |open| open.offset);
        }
        let records = lag.records.min(end.0.saturating_sub(from.0));
        let is_counted = lag.is_counted
            && (lag.until <= end || records == 1 || lag.records == lag.until.0.saturating_sub(from.0));
        Ok((records > 0).then_some(Self { from, records, is_counted }))
    }

    /// How many they are, for people.
    pub(crate) fn words(&self) -> String {
        format!("{}{}", if self.is_counted { "" } else { "up to " }, words::count(self.records, "record"))
    }
}

/// A group and its lag, as JSON.
#[derive(Debug, Serialize)]
struct Shown<'a> {
    group: &'a str,
    position: u64,
    /// How many records the group still has to process. Count.
    lag: u64,
    /// Whether `lag` or `trimmed` is an upper bound.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    at_most: bool,
    /// The age of the first of them, if somebody has looked at it.
    #[serde(skip_serializing_if = "Option::is_none")]
    lag_ms: Option<u64>,
    /// For how long records have waited, and the group has processed none.
    waiting_ms: u64,
    /// How many of them are gone. Count.
    #[serde(skip_serializing_if = "is_zero")]
    trimmed: u64,
    /// How often the first record has failed. Count.
    #[serde(skip_serializing_if = "is_zero")]
    failures: u64,
    /// Why its command has failed, if it has processed nothing since.
    #[serde(skip_serializing_if = "Option::is_none")]
    fault: Option<&'a str>,
    /// How many records the group has set aside. Count.
    #[serde(skip_serializing_if = "is_zero")]
    set_aside: u64,
    /// How many members are active or stand by. Count.
    members: u64,
    /// Time since the group has moved.
    last_commit_ms: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
fn is_zero(count: &u64) -> bool {
    *count == 0
}

fn age_ms(client: &Client, at_ms: i64) -> u64 {
    u64::try_from(client.wall_clock_ms() - at_ms).unwrap_or_default()
}

impl<'a> Shown<'a> {
    fn of(client: &Client, Standing { lag, missed, is_missed_counted }: &'a Standing) -> Self {
        Self {
            group: &lag.group.name,
            position: lag.group.position.0,
            lag: lag.records,
            at_most: !lag.is_counted || *missed > 0 && !is_missed_counted,
            lag_ms: (lag.records == 0).then_some(0),
            waiting_ms: lag.waiting_ms,
            trimmed: *missed,
            failures: lag.group.failures.into(),
            fault: lag.group.fault.as_deref(),
            set_aside: lag.set_aside,
            members: lag.members,
            last_commit_ms: age_ms(client, lag.group.moved_ms),
        }
    }

    /// A divided group lacks what all of its partitions lack, and is as late as the last of them.
    fn with(self, other: &Self) -> Self {
        Self {
            position: self.position.min(other.position),
            lag: self.lag + other.lag,
            at_most: self.at_most || other.at_most,
            waiting_ms: self.waiting_ms.max(other.waiting_ms),
            trimmed: self.trimmed + other.trimmed,
            failures: self.failures.max(other.failures),
            fault: self.fault.or(other.fault),
            set_aside: self.set_aside + other.set_aside,
            last_commit_ms: self.last_commit_ms.min(other.last_commit_ms),
            ..self
        }
    }
}

/// A time for people, in whole seconds.
pub(crate) fn time(ms: u64) -> String {
    humantime::format_duration(Duration::from_secs(ms / 1000)).to_string()
}

pub(super) async fn list(client: &Client, shape: Shape) -> Result<(), Failure> {
    let all = standings(client, all_lags(client).await?).await?;
    let mut output = Output::new();
    if shape == Shape::Json {
        for standing in &all {
            output.push_json(&Shown::of(client, standing));
        }
        return output.flush().await;
    }
    let holders: BTreeMap<_, _> = client.held_locks("consumer/").await?.into_iter().collect();
    let mut table = Table::new(["group", "position", "lag", "set aside", "last commit", "active member"]);
    for standing in &all {
        let (shown, holder) = (Shown::of(client, standing), holders.get(&standing.lag.group.own()));
        let member = holder.map(|holder| visible(&String::from_utf8_lossy(&holder.value)));
        let tone = if member.is_some() { Tone::Plain } else { Tone::Faint };
        let member = member.unwrap_or_else(|| "nobody".to_owned());
        let most = if standing.lag.is_counted { "" } else { "at most " };
        let trimmed = match shown.trimmed {
            0 => String::new(),
            trimmed if standing.is_missed_counted => format!(" ({trimmed} trimmed)"),
            trimmed => format!(" (up to {trimmed} trimmed)"),
        };
        let (position, set_aside) = (shown.position.to_string(), shown.set_aside.to_string());
        let (behind, moved) = (format!("{most}{}{trimmed}", shown.lag), time(shown.last_commit_ms) + " ago");
        table.row(tone, [visible(shown.group), position, behind, set_aside, moved, member]);
    }
    output.buffer().extend_from_slice(table.text(1..5).as_bytes());
    output.flush().await
}

pub(super) async fn one(client: &Client, group: &str, shape: Shape) -> Result<(), Failure> {
    let all = standings(client, client.lags_of(group).await?).await?;
    let each = all.iter().map(|standing| Shown::of(client, standing));
    let mut shown =
        Shown { group, ..each.reduce(|sum, other| sum.with(&other)).ok_or_else(|| absent(group))? };
    if let Some(last) = all.iter().filter(|it| it.lag.records > it.missed).min_by_key(|it| it.lag.open) {
        shown.lag_ms = first_open(client, &last.lag).await?.map(|open| age_ms(client, open.record.timestamp));
    }
    if shape == Shape::Json {
        return output::print(&(serde_json::to_string(&shown).expect("it has a JSON form") + "\n"));
    }
    let most = if shown.at_most { "at most " } else { "" };
    let (behind, trimmed) = (format!("{most}{} behind", count(shown.lag, "record")), shown.trimmed);
    output::print(&match shown.lag_ms.map(time) {
        _ if shown.lag == 0 => "0 records behind\n".to_owned(),
        _ if trimmed == shown.lag => format!("{behind}, and all of them were trimmed\n"),
        Some(age) if trimmed > 0 => {
            format!(
                "{behind}. {most}{trimmed} of them were trimmed, and the first that is left is {age} old\n"
            )
        }
        None if trimmed > 0 => format!("{behind}. {most}{trimmed} of them were trimmed\n"),
        Some(age) => format!("{behind}, the first of them {age} old\n"),
        None => format!("{behind}\n"),
    })
}
