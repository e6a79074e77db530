//! The status of each broker, and what follows from all of them: the leader, and whether the states agree.

use std::{collections::BTreeMap, time::Duration};

use serde::{Serialize, Serializer};
use tokio::{task::JoinSet, time::timeout};

use sequor_client::{
    CallError, Client,
    protocol::{BrokerId, Counters, ListMembers, Member, Report, Resource, Role, Seat, StateHash, Status},
};

use crate::{
    exit::{Exit, Failure},
    terminal::words::plain_count,
};

/// Longest wait for the brokers' answers. A slower broker counts as unreachable, so the others are shown in time.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// One broker: what it says of itself, as far as it answered.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Row {
    /// Its number in the cluster.
    pub id: u64,
    /// Where clients reach it.
    pub address: String,
    /// The version of its program.
    pub version: Option<String>,
    /// What it is in its term.
    pub role: Option<Role>,
    /// The newest Raft term that it knows.
    pub term: Option<u64>,
    /// The broker that it follows.
    pub leader: Option<u64>,
    /// The last entry of its log.
    pub last_index: Option<u64>,
    /// The last entry that it knows to be committed.
    pub commit: Option<u64>,
    /// The last entry in its state.
    pub applied: Option<u64>,
    /// The offset that the next record gets.
    pub end_offset: Option<u64>,
    /// What it has too little of: as leader it takes no writes.
    pub lacking: Option<Resource>,
    /// Whether it has answered.
    pub reachable: bool,
    /// Whether it counts for a majority: a new broker does not before it is promoted.
    pub votes: bool,
    /// What it did since it started: syncs, blocks, batches and the like.
    pub counters: Option<Counters>,
    /// Hashes of its state after some entries.
    #[serde(serialize_with = "as_text")]
    pub hashes: Vec<StateHash>,
}

/// Many programs keep the numbers of JSON as floating point, and would take two hashes for one.
fn as_text<S: Serializer>(hashes: &[StateHash], serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct Shown {
        index: u64,
        hash: String,
    }
    serializer
        .collect_seq(hashes.iter().map(|at| Shown { index: at.index, hash: format!("{:016x}", at.hash) }))
}

impl Row {
    /// A row from an answer, or from its absence.
    pub fn new(broker: &Member, status: Option<&Status>) -> Self {
        Self {
            id: broker.id.0,
            address: broker.address.clone(),
            version: None,
            role: status.map(|status| status.role),
            term: status.map(|status| status.term),
            leader: status.and_then(|status| status.leader).map(|leader| leader.0),
            last_index: status.map(|status| status.last_index),
            commit: status.map(|status| status.commit),
            applied: status.map(|status| status.applied),
            end_offset: status.map(|status| status.end.0),
            lacking: status.and_then(|status| status.lacking),
            reachable: status.is_some(),
            votes: true,
            counters: status.map(|status| status.counters),
            hashes: Vec::new(),
        }
    }

    /// The same from a whole report.
    fn of(broker: &Member, report: Option<&Report>) -> Self {
        Self {
            version: report.map(|report| report.activity.version.clone()),
            hashes: report.map(|report| report.hashes.clone()).unwrap_or_default(),
            ..Self::new(broker, report.map(|report| &report.status))
        }
    }
}

/// The brokers to ask.
#[derive(Debug)]
pub struct Members {
    /// The members, with their addresses.
    pub brokers: Vec<Member>,
    /// Those that do not vote.
    learners: Vec<BrokerId>,
    /// Whether a leader has said who they are.
    pub(crate) is_from_leader: bool,
}

impl Members {
    /// The brokers that this client knows, without those that have left the cluster. Only a leader can tell which have
    /// left, and which do not vote. Without one, all count as voters.
    pub async fn of(client: &Client, patience: Duration) -> Result<Self, CallError> {
        let (mut brokers, mut learners) = (client.brokers().await?, Vec::new());
        let present = timeout(patience, client.call(ListMembers)).await.ok().and_then(Result::ok);
        if let Some(present) = &present {
            brokers.retain(|broker| present.members.iter().any(|member| member.id == broker.id));
            let do_not_vote = present.members.iter().filter(|member| member.seat == Seat::Learner);
            learners.extend(do_not_vote.map(|member| member.id));
        }
        Ok(Self { brokers, learners, is_from_leader: present.is_some() })
    }

    /// As [`ask`].
    pub async fn ask(&self, client: &Client, patience: Duration) -> Vec<Row> {
        self.rows(&self.reports(client, patience).await)
    }

    /// The reports of those that answer in time, by their ids.
    pub(crate) async fn reports(&self, client: &Client, patience: Duration) -> BTreeMap<u64, Report> {
        reports(client, &self.brokers, patience).await
    }

    /// A row for each broker, whether it has a report or not.
    pub fn rows(&self, reports: &BTreeMap<u64, Report>) -> Vec<Row> {
        let mut rows = rows(&self.brokers, reports);
        rows.iter_mut().for_each(|row| row.votes = !self.learners.contains(&BrokerId(row.id)));
        rows
    }
}

/// Asks all brokers at the same time. One that has not answered after `patience` counts as unreachable.
pub async fn ask(client: &Client, brokers: &[Member], patience: Duration) -> Vec<Row> {
    rows(brokers, &reports(client, brokers, patience).await)
}

async fn reports(client: &Client, brokers: &[Member], patience: Duration) -> BTreeMap<u64, Report> {
    let mut asked = JoinSet::new();
    for id in brokers.iter().map(|broker| broker.id) {
        let client = client.clone();
        asked.spawn(async move { Some((id.0, client.status(id, patience).await.ok()?)) });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

fn rows(brokers: &[Member], reports: &BTreeMap<u64, Report>) -> Vec<Row> {
    let mut rows: Vec<_> = brokers.iter().map(|broker| Row::of(broker, reports.get(&broker.id.0))).collect();
    rows.sort_by_key(|row| row.id);
    rows
}

/// The broker that says it leads and that a majority names as leader.
///
/// # Errors
/// If there is none.
pub fn leader(rows: &[Row]) -> Result<u64, Failure> {
    if rows.iter().all(|row| !row.reachable) {
        let brokers = plain_count(rows.len() as u64, "broker");
        return Err(Exit::Unreachable.because(format!("of {brokers}, none answers")));
    }
    let voters = || rows.iter().filter(|row| row.votes);
    let follow = |leader: &Row| {
        let followers = voters().filter(|row| row.leader == Some(leader.id) && row.term == leader.term);
        followers.count() > voters().count() / 2
    };
    let leader = rows.iter().find(|row| row.role == Some(Role::Leader) && follow(row));
    leader.map(|leader| leader.id).ok_or_else(|| {
        let brokers = plain_count(voters().count() as u64, "broker");
        Exit::Unhealthy.because(format!("no leader that a majority of the {brokers} follows"))
    })
}

/// Compares the states of the brokers, each with the one before it, after the newest entry of which both have the hash.
///
/// # Errors
/// If two differ.
pub fn compare(rows: &[Row]) -> Result<(), Failure> {
    let known: Vec<_> = rows.iter().filter(|row| !row.hashes.is_empty()).collect();
    for pair in known.windows(2) {
        let of = |row: &Row, index| row.hashes.iter().find(|known| known.index == index).copied();
        let common = pair[0].hashes.iter().rev().find_map(|one| Some((one, of(pair[1], one.index)?)));
        if let Some((one, _)) = common.filter(|(one, other)| one.hash != other.hash) {
            return Err(Exit::Unhealthy.because(format!(
                "the states of brokers {} and {} differ after entry {}: stop both, and compare their data directories with \
                 `sequor wal verify`",
                pair[0].id, pair[1].id, one.index
            )));
        }
    }
    Ok(())
}

/// Whether there is room for the log to grow.
pub fn room(lacking: Option<Resource>) -> &'static str {
    match lacking {
        None => "ok",
        Some(Resource::Disk) => "disk full",
        Some(Resource::Files) => "too few files",
        Some(_) => "too little memory",
    }
}

/// Returns the name of a Raft role, as tables show it.
pub fn role(role: Role) -> &'static str {
    match role {
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Learner => "learner",
    }
}

