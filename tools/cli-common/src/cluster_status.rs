//! Fetches the status of each broker, and derives the cluster's leader and whether the brokers' state hashes agree.

use std::{collections::BTreeMap, time::Duration};

use sequor_client::{
    CallError, Client, Config,
    protocol::{
        BrokerCounters, BrokerHealth, BrokerId, BrokerReadiness, BrokerStatus, DivergedFollower,
        DuplicateProcess, FeatureLevels, GetStatusResponse, ListMembersRequest, Member, MemberRole, RaftRole,
        SegmentResourceKind, SnapshotProgress, SpacePressure, StateHash,
    },
};
use serde::{Serialize, Serializer};
use tokio::{task::JoinSet, time::timeout};

use crate::{
    exit_codes::{CliError, CliExitCode},
    terminal::humanize::format_ungrouped_count,
};

/// Timeout for a broker's status response, before [`timeout_plus_round_trips`]. A slower broker counts as unreachable,
/// so that it does not delay the output.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the first connection of a status command. A connection over TCP takes up to eight round trips.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);
/// Number of round trips to connect to the leader, possibly through a relay, and to get a response that a quorum has
/// confirmed.
const REQUEST_ROUND_TRIPS: u32 = 8;

/// Shortens the timeouts of a command that reports the status of brokers, and returns the timeout for one response.
pub fn apply_status_timeouts(config: &mut Config) -> Duration {
    config.request_timeout = config.request_timeout.min(CONNECT_TIMEOUT);
    config.unreachable_timeout = STATUS_TIMEOUT;
    config.request_timeout.min(STATUS_TIMEOUT)
}

/// Extends a short timeout by the time that one request spends on the network between this client and its cluster.
pub fn timeout_plus_round_trips(client: &Client, timeout: Duration) -> Duration {
    timeout + client.max_round_trip_time() * REQUEST_ROUND_TRIPS
}

/// The status of one broker. The optional fields are `None` if it did not respond.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct BrokerStatusRow {
    /// The broker's id.
    pub id: u64,
    /// The address at which clients reach the broker.
    pub address: String,
    /// The broker's software version.
    pub version: Option<String>,
    /// The feature level of the cluster, and the highest one that the broker supports.
    pub feature_levels: Option<FeatureLevels>,
    /// The broker's Raft role.
    pub role: Option<RaftRole>,
    /// The broker's current Raft term.
    pub term: Option<u64>,
    /// The id of the leader, as far as this broker knows.
    pub leader: Option<u64>,
    /// Index of the last entry in the broker's log.
    pub last_index: Option<u64>,
    /// The broker's commit index.
    pub commit: Option<u64>,
    /// Index of the last entry applied to the broker's state machine.
    pub applied: Option<u64>,
    /// The offset that the next committed record will get.
    pub end_offset: Option<u64>,
    /// The resource that the broker has run out of. While this is set, it rejects appends as the leader.
    pub exhausted: Option<SegmentResourceKind>,
    /// Whether the broker responded.
    pub reachable: bool,
    /// Whether the broker takes part in writes, as its `/readyz` reports.
    #[serde(skip)]
    pub is_ready: bool,
    /// Whether the broker has committed entries that the cluster has lost.
    #[serde(skip)]
    pub is_quarantined: bool,
    /// Whether the broker is a voter. A learner does not count toward the quorum.
    pub voter: bool,
    /// The progress of the snapshot that the broker is receiving. Such a broker does not respond to clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<SnapshotProgress>,
    /// The processes that this broker rejects although they have the identity of a member.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub duplicate_processes: Vec<DuplicateProcess>,
    /// Counters since the broker started: fsyncs, blocks, batches and so on.
    pub counters: Option<BrokerCounters>,
    /// Hashes of the broker's state machine at some recent indexes.
    #[serde(serialize_with = "serialize_hashes")]
    pub hashes: Vec<StateHash>,
    /// The followers whose state differs from this leader's.
    pub diverged_followers: Vec<DivergedFollower>,
}

/// Returns whether a broker has no disk space for appends, although its log may still grow.
pub fn lacks_space_for_appends(health: &BrokerHealth) -> bool {
    health.retention.space.is_some_and(|space| space.pressure >= SpacePressure::Backpressure)
}

/// Serializes hashes as hex strings. Many JSON parsers read numbers as floats, which would make distinct hashes equal.
fn serialize_hashes<S: Serializer>(hashes: &[StateHash], serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct StateHashJson {
        index: u64,
        hash: String,
    }
    serializer.collect_seq(
        hashes.iter().map(|at| StateHashJson { index: at.index, hash: format!("{:016x}", at.hash) }),
    )
}

impl BrokerStatusRow {
    /// Creates a row from a broker's status, or for an unreachable broker if `status` is `None`.
    pub fn new(broker: &Member, status: Option<&BrokerStatus>) -> Self {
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
            exhausted: status.and_then(|status| status.exhausted),
            reachable: status.is_some(),
            is_ready: false,
            is_quarantined: false,
            voter: true,
            snapshot: None,
            duplicate_processes: Vec::new(),
            counters: status.map(|status| status.counters),
            hashes: Vec::new(),
            feature_levels: None,
            diverged_followers: Vec::new(),
        }
    }

    /// Creates a row from a full report, which also has the version and the state hashes.
    fn from_report(broker: &Member, report: Option<&GetStatusResponse>) -> Self {
        Self {
            version: report.map(|report| report.activity.version.clone()),
            exhausted: report.and_then(|report| {
                report
                    .status
                    .exhausted
                    .or(lacks_space_for_appends(&report.health).then_some(SegmentResourceKind::Disk))
            }),
            is_ready: report.is_some_and(|report| report.health.readiness == BrokerReadiness::Ready),
            is_quarantined: report
                .is_some_and(|report| report.health.readiness == BrokerReadiness::Quarantined),
            duplicate_processes: report
                .map(|report| report.health.connections.duplicate_processes.clone())
                .unwrap_or_default(),
            hashes: report.map(|report| report.hashes.clone()).unwrap_or_default(),
            feature_levels: report.map(|report| report.feature_levels),
            diverged_followers: report.map(|report| report.diverged_followers.clone()).unwrap_or_default(),
            ..Self::new(broker, report.map(|report| &report.status))
        }
    }
}

/// The brokers whose status is requested.
#[derive(Debug)]
pub struct KnownBrokers {
    /// The members, with their addresses.
    pub brokers: Vec<Member>,
    /// The brokers that are not voters.
    learners: Vec<BrokerId>,
    /// The progress of the brokers that are receiving a snapshot.
    snapshot_progress: BTreeMap<BrokerId, SnapshotProgress>,
    /// Whether a leader confirmed the membership.
    pub(crate) is_confirmed_by_leader: bool,
}

impl KnownBrokers {
    /// Returns the brokers that this client knows, except those that have left the cluster. Only a leader knows which
    /// brokers have left and which are learners. Without a leader, all brokers count as voters.
    pub async fn discover(client: &Client, leader_timeout: Duration) -> Result<Self, CallError> {
        let mut brokers = client.cluster().brokers().await?;
        let mut learners = Vec::new();
        let present =
            timeout(timeout_plus_round_trips(client, leader_timeout), client.call(ListMembersRequest))
                .await
                .ok()
                .and_then(Result::ok);

        if let Some(present) = &present {
            brokers.retain(|broker| present.members.iter().any(|member| member.id == broker.id));
            // One address for several brokers is no broker's own, and addresses without ids can be in any order.
            let is_shared = client.config().sole_bootstrap_address().is_some() && present.members.len() > 1;
            let is_reordered = present.members.iter().any(|member| {
                brokers.iter().any(|broker| broker.address == member.address && broker.id != member.id)
            });
            if is_shared || is_reordered {
                brokers = present
                    .members
                    .iter()
                    .map(|member| Member { id: member.id, address: member.address.clone() })
                    .collect();
            }
            let non_voters = present.members.iter().filter(|member| member.role == MemberRole::Learner);
            learners.extend(non_voters.map(|member| member.id));
        }

        let members = present.iter().flat_map(|present| &present.members);
        let snapshot_progress = members.filter_map(|member| Some((member.id, member.snapshot?))).collect();
        Ok(Self { brokers, learners, snapshot_progress, is_confirmed_by_leader: present.is_some() })
    }

    /// Requests the status of these brokers, like [`fetch_status_rows`], and marks the learners.
    pub async fn fetch_status_rows(&self, client: &Client, timeout: Duration) -> Vec<BrokerStatusRow> {
        self.build_status_rows(&self.fetch_status_reports(client, timeout).await)
    }

    /// Returns the reports of the brokers that respond in time, by broker id.
    pub async fn fetch_status_reports(
        &self,
        client: &Client,
        timeout: Duration,
    ) -> BTreeMap<u64, GetStatusResponse> {
        fetch_status_reports(client, &self.brokers, timeout).await
    }

    /// Returns one row per broker, including those without a report.
    pub fn build_status_rows(&self, reports: &BTreeMap<u64, GetStatusResponse>) -> Vec<BrokerStatusRow> {
        let mut rows = build_status_rows(&self.brokers, reports);
        for row in &mut rows {
            row.voter = !self.learners.contains(&BrokerId(row.id));
            row.snapshot = self.snapshot_progress.get(&BrokerId(row.id)).copied().filter(|_| !row.reachable);
        }
        rows
    }
}

/// Requests the status of all brokers concurrently. A broker that does not respond within `timeout`, extended
/// by [`timeout_plus_round_trips`], counts as unreachable.
pub async fn fetch_status_rows(
    client: &Client,
    brokers: &[Member],
    timeout: Duration,
) -> Vec<BrokerStatusRow> {
    build_status_rows(brokers, &fetch_status_reports(client, brokers, timeout).await)
}

async fn fetch_status_reports(
    client: &Client,
    brokers: &[Member],
    timeout: Duration,
) -> BTreeMap<u64, GetStatusResponse> {
    let mut requests = JoinSet::new();
    let timeout = timeout_plus_round_trips(client, timeout);
    for id in brokers.iter().map(|broker| broker.id) {
        let client = client.clone();
        requests.spawn(async move { Some((id.0, client.cluster().status(id, timeout).await.ok()?)) });
    }
    requests.join_all().await.into_iter().flatten().collect()
}

fn build_status_rows(brokers: &[Member], reports: &BTreeMap<u64, GetStatusResponse>) -> Vec<BrokerStatusRow> {
    let mut rows: Vec<_> = brokers
        .iter()
        .map(|broker| BrokerStatusRow::from_report(broker, reports.get(&broker.id.0)))
        .collect();
    rows.sort_by_key(|row| row.id);
    rows
}

/// Returns the id of the broker that reports itself as the leader, and that a quorum follows in the same term.
///
/// # Errors
/// Fails with `CliExitCode::Unreachable` if no broker responded, and with `CliExitCode::Unhealthy` if there is no such
/// leader among the brokers that responded.
pub fn find_quorum_leader(rows: &[BrokerStatusRow]) -> Result<u64, CliError> {
    if rows.iter().all(|row| !row.reachable) {
        return Err(CliExitCode::Unreachable.with_message(describe_no_response(rows.len())));
    }

    let voters = || rows.iter().filter(|row| row.voter);
    let has_quorum = |leader: &BrokerStatusRow| {
        let followers = voters().filter(|row| row.leader == Some(leader.id) && row.term == leader.term);
        followers.count() > voters().count() / 2
    };
    let leader = rows.iter().find(|row| row.role == Some(RaftRole::Leader) && has_quorum(row));
    leader.map(|leader| leader.id).ok_or_else(|| {
        CliExitCode::Unhealthy.with_message(match unreachable_leader(rows) {
            Some(BrokerStatusRow { id, address, .. }) => format!(
                "broker {id} is the leader according to its followers, but this client cannot reach it at {address}"
            ),
            None => {
                let brokers = format_ungrouped_count(voters().count() as u64, "broker");
                format!("there is no leader that a majority of the {brokers} follows")
            }
        })
    })
}

/// Returns the duplicate processes that any broker reports, once for each member and source address.
pub fn duplicate_processes(rows: &[BrokerStatusRow]) -> impl Iterator<Item = &DuplicateProcess> {
    let reports = rows.iter().flat_map(|row| &row.duplicate_processes);
    let distinct: BTreeMap<_, _> =
        reports.map(|report| ((report.peer, &report.source_address), report)).collect();
    distinct.into_values()
}

/// Returns the message that none of this many known brokers responds.
pub fn describe_no_response(brokers: usize) -> String {
    match brokers {
        1 => "no broker responds".to_owned(),
        _ => format!("none of {brokers} brokers responds"),
    }
}

/// Returns the broker that a follower of the latest term reports as its leader, if that broker did not respond.
///
/// A follower forgets its leader after an election timeout without heartbeats, so that leader was just running. A
/// learner has no election timeout, and does not count.
pub fn unreachable_leader(rows: &[BrokerStatusRow]) -> Option<&BrokerStatusRow> {
    let latest_term = rows.iter().filter_map(|row| row.term).max();
    let mut followers =
        rows.iter().filter(|row| row.role == Some(RaftRole::Follower) && row.term == latest_term);
    let leader = followers.find_map(|follower| follower.leader)?;
    rows.iter().find(|row| row.id == leader && !row.reachable)
}

/// Describes the loss of the commits that the broker `holder` has.
pub fn describe_lost_commits(holder: u64) -> String {
    format!("the cluster has lost committed writes, which the data directory of broker {holder} still has")
}

/// Checks that no broker is quarantined.
///
/// # Errors
/// Fails with the first such broker.
pub fn check_no_lost_commits(rows: &[BrokerStatusRow]) -> Result<(), CliError> {
    rows.iter().find(|row| row.is_quarantined).map_or(Ok(()), |holder| {
        Err(CliExitCode::Unhealthy.with_message(describe_lost_commits(holder.id) + ". Run `sequor check`"))
    })
}

/// Checks that the leader has found no follower with another state.
///
/// # Errors
/// Fails with the first such follower.
pub fn check_no_divergence(rows: &[BrokerStatusRow]) -> Result<(), CliError> {
    let diverged = rows.iter().find_map(|leader| Some((leader.id, leader.diverged_followers.first()?)));
    diverged.map_or(Ok(()), |(leader, DivergedFollower { id, index })| {
        let message = format!("the states of brokers {leader} and {id} differ after entry {index}");
        Err(CliExitCode::Unhealthy.with_message(message))
    })
}

/// Returns "ok", or the resource shortage that prevents the log from growing.
pub fn describe_resource_shortage(lacking: Option<SegmentResourceKind>) -> &'static str {
    match lacking {
        None => "ok",
        Some(SegmentResourceKind::Disk) => "disk full",
        Some(SegmentResourceKind::Files) => "too few file descriptors",
        Some(SegmentResourceKind::Checkpoint) => "state too large",
        Some(_) => "too little memory",
    }
}

/// Returns the name of a Raft role, as tables show it.
pub fn raft_role_name(role: RaftRole) -> &'static str {
    match role {
        RaftRole::Follower => "follower",
        RaftRole::Candidate => "candidate",
        RaftRole::Leader => "leader",
        RaftRole::Learner => "learner",
    }
}
