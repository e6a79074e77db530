//! `sequor status`: what each broker reports about itself.
//!
//! The command asks every broker directly and at the same time. So it also works without a leader, when it is needed
//! most.

use std::{collections::BTreeMap, time::Duration};

use serde::{Serialize, Serializer};
use tokio::{task::JoinSet, time::timeout};

use sequor_client::{
    CallError, Client, ConnectError,
    protocol::{BrokerId, Counters, ListMembers, Member, Report, Resource, Role, Seat, StateHash, Status},
};

use crate::{
    command_line::global::{Global, Shape},
    exit::{Exit, Failure},
    remote,
    terminal::{
        output,
        table::{Table, Tone},
        visible::visible,
        words::plain_count,
    },
};

/// Longest wait for the brokers' answers. A slower broker counts as unreachable, so the others are shown in time.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit code 4: no broker answers. 5: no leader has a majority, or the states of two brokers differ.

Examples:
  sequor --context demo/context.toml status
  sequor status -o json | jq '.brokers[] | select(.role == \"leader\")'")]
pub(crate) struct StatusArgs {
    /// How to print the brokers.
    #[arg(short, long, default_value = "table")]
    output: Shape,
}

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

/// All brokers.
#[derive(Debug, Serialize)]
struct Brokers<'a> {
    brokers: &'a [Row],
}

impl Row {
    /// A row from an answer, or from its absence.
    fn new(broker: &Member, status: Option<&Status>) -> Self {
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
pub(crate) struct Members {
    pub(crate) brokers: Vec<Member>,
    /// Those that do not vote.
    learners: Vec<BrokerId>,
    /// Whether a leader has said who they are.
    pub(crate) is_from_leader: bool,
}

impl Members {
    /// The brokers that this client knows, without those that have left the cluster. Only a leader can tell which have
    /// left, and which do not vote. Without one, all count as voters.
    pub(crate) async fn of(client: &Client, patience: Duration) -> Result<Self, CallError> {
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
    pub(crate) async fn ask(&self, client: &Client, patience: Duration) -> Vec<Row> {
        self.rows(&self.reports(client, patience).await)
    }

    /// The reports of those that answer in time, by their ids.
    pub(crate) async fn reports(&self, client: &Client, patience: Duration) -> BTreeMap<u64, Report> {
        reports(client, &self.brokers, patience).await
    }

    /// A row for each broker, whether it has a report or not.
    pub(crate) fn rows(&self, reports: &BTreeMap<u64, Report>) -> Vec<Row> {
        let mut rows = rows(&self.brokers, reports);
        rows.iter_mut().for_each(|row| row.votes = !self.learners.contains(&BrokerId(row.id)));
        rows
    }
}

pub(crate) async fn run(args: StatusArgs, global: &Global) -> Result<(), Failure> {
    let mut config = remote::config(global)?;
    config.deadline = config.deadline.min(ANSWER_TIMEOUT);
    let brokers = config.brokers.clone();
    let (rows, trouble) = match Client::connect(&config).await {
        // Those that the context names, at the addresses that it gives, and those that they know.
        Ok(client) => {
            let members = Members::of(&client, config.deadline).await?;
            (members.ask(&client, config.deadline).await, None)
        }
        Err(error @ (ConnectError::Tls(_) | ConnectError::NoBroker | ConnectError::Socket(_))) => {
            return Err(error.into());
        }
        Err(error) => (brokers.iter().map(|broker| Row::new(broker, None)).collect(), Some(error)),
    };
    output::print(&match args.output {
        Shape::Table => render(&rows),
        Shape::Json => {
            serde_json::to_string(&Brokers { brokers: &rows }).expect("rows have string keys") + "\n"
        }
    })?;
    match leader(&rows).and_then(|_| compare(&rows)) {
        Ok(()) => Ok(()),
        // No connection came about at all.
        Err(failure) => Err(trouble.iter().fold(failure, |failure, cause| failure.caused_by(cause))),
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
pub(crate) fn compare(rows: &[Row]) -> Result<(), Failure> {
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

fn render(rows: &[Row]) -> String {
    let mut table = Table::new([
        "id",
        "address",
        "version",
        "role",
        "term",
        "leader",
        "last index",
        "commit",
        "applied",
        "end offset",
        "room",
    ]);
    let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    for row in rows {
        let tone = match row.role {
            Some(Role::Leader) => Tone::Good,
            Some(_) => Tone::Plain,
            None => Tone::Bad,
        };
        let cells = [
            row.id.to_string(),
            visible(&row.address),
            visible(row.version.as_deref().unwrap_or("-")),
            row.role.map_or("unreachable", role).to_owned(),
            number(row.term),
            number(row.leader),
            number(row.last_index),
            number(row.commit),
            number(row.applied),
            number(row.end_offset),
            if row.reachable { room(row.lacking) } else { "-" }.to_owned(),
        ];
        table.row(tone, cells);
    }
    table.text(4..10)
}

/// Whether there is room for the log to grow.
pub(crate) fn room(lacking: Option<Resource>) -> &'static str {
    match lacking {
        None => "ok",
        Some(Resource::Disk) => "disk full",
        Some(Resource::Files) => "too few files",
        Some(_) => "too little memory",
    }
}

pub(crate) fn role(role: Role) -> &'static str {
    match role {
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Learner => "learner",
    }
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::Offset;

    use super::*;

    fn broker(id: u64) -> Member {
        Member { id: BrokerId(id), address: format!("127.0.0.1:740{id}") }
    }

    fn row(id: u64, role: Role, term: u64, leader: Option<u64>) -> Row {
        let status = Status {
            id: BrokerId(id),
            role,
            term,
            leader: leader.map(BrokerId),
            last_index: 12,
            commit: 11,
            applied: 10,
            end: Offset(9),
            lacking: None,
            counters: Counters::default(),
        };
        Row::new(&broker(id), Some(&status))
    }

    #[test]
    fn states_are_compared_after_the_newest_entry_that_both_know() {
        let with = |id, hashes: &[(u64, u64)]| {
            let hashes = hashes.iter().map(|&(index, hash)| StateHash { index, hash }).collect();
            Row { hashes, ..row(id, Role::Follower, 1, Some(1)) }
        };
        let one = with(1, &[(1000, 5), (2000, 6), (3000, 7)]);
        assert!(compare(&[one.clone(), silent(2), with(3, &[(1000, 9), (2000, 6)])]).is_ok());
        assert!(compare(&[one.clone(), with(2, &[(4000, 1)])]).is_ok(), "nothing to compare");
        let differs = compare(&[one, with(2, &[(2000, 6), (3000, 8)])]).unwrap_err();
        assert!(differs.to_string().contains("brokers 1 and 2 differ after entry 3000"), "{differs}");
    }

    fn silent(id: u64) -> Row {
        Row::new(&broker(id), None)
    }

    #[test]
    fn a_leader_is_whom_a_majority_follows() {
        let (leads, follows) = (row(1, Role::Leader, 2, Some(1)), row(2, Role::Follower, 2, Some(1)));
        let no_leader = Exit::Unhealthy.because("no leader that a majority of the 3 brokers follows");
        let none = |rows: &[Row]| leader(rows) == Err(no_leader.clone());
        assert_eq!(leader(&[leads.clone(), follows.clone(), silent(3)]).unwrap(), 1);
        let newcomer = Row { votes: false, ..silent(4) };
        assert_eq!(leader(&[leads.clone(), follows.clone(), silent(3), newcomer]).unwrap(), 1);
        assert!(none(&[leads.clone(), silent(2), silent(3)]), "nobody follows");
        assert!(none(&[silent(1), follows, silent(3)]), "the leader does not answer");
        let later = row(2, Role::Follower, 3, Some(1));
        assert!(none(&[leads, later, silent(3)]), "a leader of another term");
        let unreachable = leader(&[silent(1), silent(2), silent(3)]);
        assert_eq!(unreachable, Err(Exit::Unreachable.because("of 3 brokers, none answers")));
    }

    #[test]
    fn json_has_the_promised_fields() {
        let json = serde_json::to_value(Brokers { brokers: &[row(1, Role::Leader, 2, Some(1)), silent(2)] })
            .unwrap();
        let expected = serde_json::json!({ "brokers": [
            { "id": 1, "address": "127.0.0.1:7401", "version": null,
              "role": "leader", "term": 2, "leader": 1, "last_index": 12,
              "commit": 11, "applied": 10, "end_offset": 9, "lacking": null, "reachable": true, "votes": true,
              "counters": {
                  "log_syncs": 0, "vote_syncs": 0, "blocks": 0, "block_bytes": 0, "removed_bytes": 0,
                  "proposals": 0, "batches": 0, "records": 0, "duplicates": 0, "elections_won": 0, "sends": 0, "datagrams_sent": 0, "bytes_sent": 0,
                  "receives": 0, "datagrams_received": 0, "bytes_received": 0,
              }, "hashes": [] },
            { "id": 2, "address": "127.0.0.1:7402", "version": null,
              "role": null, "term": null, "leader": null, "last_index": null,
              "commit": null, "applied": null, "end_offset": null, "lacking": null, "reachable": false, "votes": true,
              "counters": null, "hashes": [] },
        ]});
        assert_eq!(json, expected);
    }

    #[test]
    fn a_hash_is_text() {
        let row = Row { hashes: vec![StateHash { index: 1000, hash: u64::MAX - 1 }], ..silent(1) };
        let expected = serde_json::json!([{ "index": 1000, "hash": "fffffffffffffffe" }]);
        assert_eq!(serde_json::to_value(row).unwrap()["hashes"], expected);
    }

    #[test]
    fn the_table_has_a_line_for_each_broker() {
        let table = render(&[row(1, Role::Leader, 2, Some(1)), silent(2)]);
        assert_eq!(table.lines().count(), 3);
        assert!(table.contains("leader") && table.contains("unreachable"), "{table}");
    }
}
