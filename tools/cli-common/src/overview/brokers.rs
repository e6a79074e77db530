//! The brokers of an overview. One that is silent keeps the figures that it has last told.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;

use sequor_client::protocol::{Rates, Readiness, Report, Role};

use crate::cluster_status::{Row, room};
use crate::terminal::visible::excerpt;

/// Rates are taken over at least this time, also if rounds follow each other sooner. Milliseconds.
const RATES_MS_MIN: u64 = 800;

/// One broker.
#[derive(Clone, Debug, Serialize)]
pub struct Broker {
    /// Its number in the cluster.
    pub id: u64,
    /// Where clients reach it.
    pub address: String,
    /// Whether it counts for a majority.
    pub votes: bool,
    /// Whether it has answered in this round.
    pub answers: bool,
    /// How many committed entries its log lacks. Of a silent broker, this is an upper bound. Count.
    pub lacks: Option<u64>,
    /// What it has last told. None if it has never answered.
    pub figures: Option<Figures>,
}

/// What a broker has told of itself.
#[derive(Clone, Debug, Serialize)]
pub struct Figures {
    /// When it has told them. Milliseconds since 1970.
    pub at_ms: i64,
    /// What it is in its term.
    pub role: Role,
    /// The newest Raft term that it knows.
    pub term: u64,
    /// The version of its program.
    pub version: String,
    /// For how long it has served. Milliseconds.
    pub uptime_ms: u64,
    /// The last entry of its log.
    pub last_index: u64,
    /// The last entry that it knows to be committed.
    pub commit: u64,
    /// The offset after the last committed record that it has applied.
    pub end_offset: u64,
    /// Clients that are connected. Count.
    pub clients: u64,
    /// The room on its disk. Bytes.
    pub disk_free: Option<u64>,
    /// The memory of its process. Bytes.
    pub memory: Option<u64>,
    /// Writes that it has refused for an old token or a replaced producer, since it started. Count.
    pub fenced: u64,
    /// What holds it up, for people.
    pub hindrance: Option<&'static str>,
    /// Requests for a change, in a second.
    pub writes_per_s: Option<f64>,
    /// Other requests, in a second.
    pub reads_per_s: Option<f64>,
    /// Records that it took as leader, in a second.
    pub records_per_s: Option<f64>,
    /// The mean time of its syncs. Milliseconds.
    pub sync_ms: Option<f64>,
    /// The mean time until a majority had an entry. Milliseconds.
    pub commit_ms: Option<f64>,
}

impl Broker {
    /// Its figures, if they are of this round.
    #[must_use]
    pub fn fresh(&self) -> Option<&Figures> {
        self.figures.as_ref().filter(|_| self.answers)
    }
}

impl Figures {
    fn of(Report { status, health, activity, .. }: &Report, rates: Option<Rates>, at_ms: i64) -> Self {
        let ms = |time: Duration| time.as_micros() as f64 / 1000.0;
        Self {
            at_ms,
            role: status.role,
            term: status.term,
            version: excerpt(activity.version.as_bytes()),
            uptime_ms: activity.uptime_ms,
            last_index: status.last_index,
            commit: status.commit,
            end_offset: status.end.0,
            clients: health.callers.clients,
            disk_free: health.room.map(|room| room.free),
            memory: activity.memory,
            fenced: activity.fenced,
            hindrance: match health.readiness {
                Readiness::Ready | Readiness::NoLeader => None,
                Readiness::CatchingUp => Some("catches up"),
                Readiness::Hanging => Some("disk hangs"),
                Readiness::Preparing => Some("makes its files"),
                Readiness::Full(lacking) => Some(room(Some(lacking))),
            },
            writes_per_s: rates.map(|rates| rates.writes),
            reads_per_s: rates.map(|rates| rates.reads),
            records_per_s: rates.map(|rates| rates.records),
            sync_ms: rates.and_then(|rates| rates.sync).map(ms),
            commit_ms: rates.and_then(|rates| rates.commit).map(ms),
        }
    }
}

/// What is remembered from one round to the next.
#[derive(Debug, Default)]
pub(super) struct Brokers {
    figures: BTreeMap<u64, Figures>,
    /// For each broker that has answered the last round: the report with which the next rates begin, and the last ones.
    rates: BTreeMap<u64, (Report, Option<Rates>)>,
}

impl Brokers {
    /// Takes the answers of a round.
    pub(super) fn take(&mut self, rows: &[Row], reports: BTreeMap<u64, Report>, at_ms: i64) -> Vec<Broker> {
        self.figures.retain(|id, _| rows.iter().any(|row| row.id == *id));
        self.rates.retain(|id, _| reports.contains_key(id));
        for (id, report) in reports {
            let (base, rates) = self.rates.entry(id).or_insert_with(|| (report.clone(), None));
            let since_ms = report.activity.uptime_ms.checked_sub(base.activity.uptime_ms);
            if since_ms.is_none_or(|ms| ms >= RATES_MS_MIN) {
                (*rates, *base) = (report.rates_since(base), report.clone());
            }
            self.figures.insert(id, Figures::of(&report, *rates, at_ms));
        }
        let committed = self.figures.values().map(|figures| figures.commit).max().unwrap_or_default();
        let broker = |row: &Row| {
            let figures = self.figures.get(&row.id).cloned();
            Broker {
                id: row.id,
                address: excerpt(row.address.as_bytes()),
                votes: row.votes,
                answers: row.reachable,
                lacks: figures.as_ref().map(|figures| committed.saturating_sub(figures.last_index)),
                figures,
            }
        };
        rows.iter().map(broker).collect()
    }
}
