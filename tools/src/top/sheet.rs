//! The tables of `sequor top`: an overview in words. The screen and a printed round have the same ones.

use std::{cmp::Reverse, ops::Range};

use sequor_client::protocol::Role;

use sequor_cli_common::{cluster_status::role, overview::{Broker, Figures, Group, List, Lock, Overview, Party, Schedule}, terminal::{table::{Table, Tone}, words::{count, grouped, moment, size, span}}};

/// Longest name in a table. A closer look has all of it. Characters.
const NAME_CHARACTERS_MAX: usize = 28;
/// A group whose records have waited for so long needs attention. Milliseconds.
const WAITING_MS_MAX: u64 = 10_000;

/// The order of the rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Order {
    /// By name, or by id.
    #[default]
    Name,
    /// Brokers by what they lack and then by their writes, groups by their lag, locks by their waiters, schedules by
    /// their failures and then by their next due time.
    Urgency,
}

/// One table.
#[derive(Debug)]
pub(super) struct Sheet {
    /// The line with the names of the columns.
    pub(super) head: String,
    pub(super) rows: Vec<Row>,
    /// What stands below the rows, or in their place.
    pub(super) note: Option<String>,
}

/// One row.
#[derive(Debug)]
pub(super) struct Row {
    /// What it is about, such as `group billing`. No other row has this.
    pub(super) about: String,
    pub(super) tone: Tone,
    pub(super) line: String,
    /// What a closer look shows: names, and their values.
    pub(super) facts: Vec<(&'static str, String)>,
    /// The figure of which a closer look shows the course, with its name.
    pub(super) curve: Option<(&'static str, f64)>,
}

impl Sheet {
    /// Brokers, groups, locks and schedules.
    pub(super) fn all(overview: &Overview, order: Order) -> [Self; 4] {
        let (now_ms, lists) = (overview.at_ms, &overview.lists);
        let mut brokers: Vec<_> = overview.brokers.iter().collect();
        let mut groups: Vec<_> = lists.groups.rows.iter().collect();
        let mut locks: Vec<_> = lists.locks.rows.iter().collect();
        let mut schedules: Vec<_> = lists.schedules.rows.iter().collect();
        groups.sort_by_key(|group| &group.name);
        if order == Order::Urgency {
            let writes = |broker: &Broker| broker.fresh().and_then(|it| it.writes_per_s).map(|it| it as u64);
            brokers.sort_by_key(|broker| (broker.answers, Reverse((broker.lacks, writes(broker)))));
            groups.sort_by_key(|group| Reverse(group.lag));
            locks.sort_by_key(|lock| Reverse(lock.waiting));
            schedules.sort_by_key(|it| (Reverse(it.failures), it.next_ms.unwrap_or(i64::MAX)));
        }
        let head = [
            "id", "role", "version", "up", "lacks", "writes/s", "reads/s", "sync", "free", "memory",
            "clients",
        ];
        [
            Self::new(head, 3..11, brokers.into_iter().map(|it| broker(it, now_ms)), None),
            Self::new(
                ["group", "lag", "position", "last commit", "members", "state"],
                1..5,
                groups.into_iter().map(|it| group(it, now_ms)),
                note(&lists.groups, "consumer groups"),
            ),
            Self::new(
                ["lock", "token", "waiters", "holder"],
                1..3,
                locks.into_iter().map(lock),
                note(&lists.locks, "locks"),
            ),
            Self::new(
                ["schedule", "next", "last", "state"],
                1..3,
                schedules.into_iter().map(|it| schedule(it, now_ms)),
                note(&lists.schedules, "schedules"),
            ),
        ]
    }

    fn new<const COLUMNS: usize>(
        head: [&str; COLUMNS],
        numbers: Range<usize>,
        rows: impl Iterator<Item = (Row, [String; COLUMNS])>,
        note: Option<String>,
    ) -> Self {
        let mut table = Table::new(head);
        let mut rows: Vec<_> = rows
            .map(|(row, cells)| {
                table.row(row.tone, cells);
                row
            })
            .collect();
        let text = table.bare(numbers);
        let mut lines = text.lines().map(str::to_owned);
        let head = lines.next().unwrap_or_default();
        rows.iter_mut().zip(lines).for_each(|(row, line)| row.line = line);
        Self { head, rows, note }
    }

    /// All of it, to be printed.
    pub(super) fn text(&self) -> String {
        let head = (!self.rows.is_empty()).then_some(&self.head);
        let lines = head.into_iter().chain(self.rows.iter().map(|row| &row.line)).chain(&self.note);
        lines.map(|line| format!("{line}\n")).collect()
    }
}

/// How the cluster is, in one line.
pub(super) fn headline(overview: &Overview) -> (Tone, String) {
    let answering = overview.brokers.iter().filter(|broker| broker.answers).count();
    let all = overview.brokers.len();
    let leading = overview.brokers.iter().find(|broker| Some(broker.id) == overview.leader);
    match leading.and_then(|broker| Some((broker.id, broker.fresh()?))) {
        Some((id, figures)) => {
            let (term, end, records) =
                (figures.term, grouped(figures.end_offset), rate(figures.records_per_s));
            let text = format!(
                "broker {id} leads in term {term}; {answering} of {all} answer; end offset {end}; {records} records/s"
            );
            (if answering == all { Tone::Good } else { Tone::Bad }, text)
        }
        None if answering == 0 => {
            (Tone::Bad, "the cluster does not answer; this is how it was last seen".into())
        }
        None => {
            (Tone::Bad, format!("no broker leads; {answering} of {all} answer; the lists are as last seen"))
        }
    }
}

fn note<T>(list: &List<T>, things: &str) -> Option<String> {
    match &list.trouble {
        Some(trouble) => Some(format!("{things}: {trouble}")),
        None if list.rows.is_empty() => Some(format!("no {things}")),
        None => (list.more > 0).then(|| format!("and {} more {things}", grouped(list.more as u64))),
    }
}

impl Row {
    fn new(about: String, tone: Tone, facts: Vec<(&'static str, String)>) -> Self {
        Self { about, tone, line: String::new(), facts, curve: None }
    }
}

fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".to_owned())
}

fn rate(per_s: Option<f64>) -> String {
    or_dash(per_s.map(|per_s| grouped(per_s.round() as u64)))
}

fn millis(ms: Option<f64>) -> String {
    or_dash(ms.map(|ms| if ms < 10.0 { format!("{ms:.1} ms") } else { format!("{ms:.0} ms") }))
}

/// A moment, as seen from now.
fn from_now(at_ms: i64, now_ms: i64) -> String {
    let time = span(at_ms.abs_diff(now_ms));
    if at_ms > now_ms { format!("in {time}") } else { format!("{time} ago") }
}

/// Names that are alike differ at their beginning or at their end.
fn short(name: &str) -> String {
    let (all, half): (Vec<_>, _) = (name.chars().collect(), NAME_CHARACTERS_MAX / 2);
    match all.len() > NAME_CHARACTERS_MAX {
        true => all[..half].iter().chain(&['…']).chain(&all[all.len() - half..]).collect(),
        false => name.to_owned(),
    }
}

fn broker(broker: &Broker, now_ms: i64) -> (Row, [String; 11]) {
    let (fresh, last) = (broker.fresh(), broker.figures.as_ref());
    let now = |text: fn(&Figures) -> Option<String>| or_dash(fresh.and_then(text));
    let known = |number: fn(&Figures) -> u64| or_dash(last.map(number).map(grouped));
    let (tone, state) = match fresh {
        None => (Tone::Bad, "silent"),
        Some(Figures { hindrance: Some(hindrance), .. }) => (Tone::Bad, *hindrance),
        Some(figures) => {
            (if figures.role == Role::Leader { Tone::Good } else { Tone::Plain }, role(figures.role))
        }
    };
    let cells = [
        broker.id.to_string(),
        state.to_owned(),
        or_dash(last.map(|it| it.version.clone())),
        now(|it| Some(span(it.uptime_ms))),
        or_dash(broker.lacks.map(grouped)),
        now(|it| Some(rate(it.writes_per_s))),
        now(|it| Some(rate(it.reads_per_s))),
        now(|it| Some(millis(it.sync_ms))),
        now(|it| it.disk_free.map(size)),
        now(|it| it.memory.map(size)),
        now(|it| Some(grouped(it.clients))),
    ];
    let facts = vec![
        ("address", broker.address.clone()),
        ("role", or_dash(last.map(|it| role(it.role).to_owned()))),
        ("last answer", or_dash(last.map(|it| from_now(it.at_ms, now_ms)))),
        ("version", cells[2].clone()),
        ("term", known(|it| it.term)),
        ("last entry", known(|it| it.last_index)),
        ("committed entry", known(|it| it.commit)),
        ("end offset", known(|it| it.end_offset)),
        ("records/s", now(|it| Some(rate(it.records_per_s)))),
        ("time to commit", now(|it| Some(millis(it.commit_ms)))),
        ("fenced writes", known(|it| it.fenced)),
        ("disk free", cells[8].clone()),
        ("memory", cells[9].clone()),
        ("clients", cells[10].clone()),
    ];
    let curve = Some(("writes/s", fresh.and_then(|it| it.writes_per_s).unwrap_or_default()));
    (Row { curve, ..Row::new(format!("broker {}", broker.id), tone, facts) }, cells)
}

fn group(group: &Group, now_ms: i64) -> (Row, [String; 6]) {
    let is_stuck = group.lag > 0 && group.waiting_ms >= WAITING_MS_MAX;
    let (tone, state) = match &group.fault {
        Some(fault) => (Tone::Bad, format!("failed: {fault}")),
        None if group.members == 0 => {
            (if group.lag > 0 { Tone::Bad } else { Tone::Faint }, "nobody runs it".into())
        }
        None if is_stuck => (Tone::Bad, format!("stands still for {}", span(group.waiting_ms))),
        None => (Tone::Plain, String::new()),
    };
    let lag = format!("{}{}", if group.at_most { "at most " } else { "" }, grouped(group.lag));
    let facts = vec![
        ("lag", lag.clone()),
        ("position", grouped(group.position)),
        ("last commit", moment(group.committed_ms)),
        ("records wait for", span(group.waiting_ms)),
        ("members", grouped(group.members)),
        ("set aside", count(group.set_aside, "record")),
        ("fault", or_dash(group.fault.clone())),
    ];
    let committed = from_now(group.committed_ms.min(now_ms), now_ms);
    let cells = [short(&group.name), lag, grouped(group.position), committed, grouped(group.members), state];
    let curve = Some(("lag", group.lag as f64));
    (Row { curve, ..Row::new(format!("group {}", group.name), tone, facts) }, cells)
}

fn lock(lock: &Lock) -> (Row, [String; 4]) {
    let holder =
        |party: &Party| ("holder", format!("{}, with token {}", party.who, party.token.unwrap_or(0)));
    let waiters = lock.waiters.iter().map(|party| ("waits", party.who.clone()));
    let facts = lock.holders.iter().map(holder).chain(waiters).collect();
    let first = lock.holders.first();
    let who = match first {
        Some(first) if lock.holding > 1 => format!("{}, and {} more", first.who, lock.holding - 1),
        Some(first) => first.who.clone(),
        None => "nobody".to_owned(),
    };
    let token = or_dash(first.and_then(|first| first.token).map(|token| token.to_string()));
    let cells = [short(&lock.name), token, grouped(lock.waiting as u64), who];
    let tone = if lock.is_own { Tone::Faint } else { Tone::Plain };
    let curve = Some(("waiters", lock.waiting as f64));
    (Row { curve, ..Row::new(format!("lock {}", lock.name), tone, facts) }, cells)
}

fn schedule(schedule: &Schedule, now_ms: i64) -> (Row, [String; 4]) {
    let is_held_up = schedule.now.as_ref().is_some_and(|now| now.starts_with("waits:"));
    let tone = match schedule.next_ms {
        None => Tone::Faint,
        Some(_) if schedule.failures > 0 || is_held_up => Tone::Bad,
        Some(_) => Tone::Plain,
    };
    let facts = vec![
        ("when", schedule.when.clone()),
        ("next due", schedule.next_ms.map_or_else(|| "paused".to_owned(), moment)),
        ("last due", or_dash(schedule.last_ms.map(moment))),
        ("its outcome", or_dash(schedule.last.clone())),
        ("failures", grouped(schedule.failures as u64)),
        ("now", or_dash(schedule.now.clone())),
    ];
    let cells = [
        short(&schedule.name),
        schedule.next_ms.map_or_else(|| "paused".to_owned(), |next_ms| from_now(next_ms, now_ms)),
        or_dash(schedule.last_ms.map(|last_ms| from_now(last_ms, now_ms))),
        schedule.now.clone().or_else(|| schedule.last.clone()).unwrap_or_default(),
    ];
    (Row::new(format!("schedule {}", schedule.name), tone, facts), cells)
}
