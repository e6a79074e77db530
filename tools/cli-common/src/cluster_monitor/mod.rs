//! Polls the state of the whole cluster once a second, for `sequor top` and the gateway's web UI.
//!
//! | file | contents |
//! |---|---|
//! | `broker_status.rs` | the metrics that each broker reports, and the rates derived from them |
//! | `group_lock_schedule_lists.rs` | consumer groups, locks and schedules |
//! | `event_log.rs` | a human-readable log of changes |
//!
//! Brokers are queried directly, and the lists are read from the leader. A poll waits half a second for both, and
//! longer on a distant cluster. A cluster without a leader therefore still shows its brokers, along with the last known
//! lists.
//!
//! An [`OverviewPoller`] only reads, with the ACL rules of its client. All untrusted text in an overview is already
//! [escaped](crate::terminal::sanitize).

mod broker_status;
mod event_log;
mod group_lock_schedule_lists;

use std::{future::pending, time::Duration};

use sequor_client::{Client, protocol::BrokerId};
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};

use self::{
    broker_status::BrokerTracker, event_log::EventLog, group_lock_schedule_lists::FetchedOverviewLists,
};
pub use self::{
    broker_status::{BrokerMetrics, BrokerOverview},
    event_log::{ClusterEvent, ClusterEventKind},
    group_lock_schedule_lists::{
        ClusterResourceTables, ConsumerGroupRow, LockParticipant, LockRow, ScheduleRow, TruncatedRowList,
    },
};
pub use crate::terminal::sanitize::printable_excerpt;
use crate::{
    cluster_status::{self, KnownBrokers, timeout_plus_round_trips},
    exit_codes::CliError,
};

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between polls, which applies after a leader change.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Timeout for the responses of one poll, before [`timeout_plus_round_trips`]. A slower broker counts as unreachable.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// Each row of a list delays the next read of the lists by this much, so that a thousand groups put no more load on the
/// leader than a hundred.
const LIST_DELAY_PER_ROW: Duration = Duration::from_millis(10);

/// The state of the cluster at one point in time.
#[derive(Clone, Debug, Serialize)]
pub struct ClusterOverview {
    /// Time of the poll by the local clock, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// Id of the leader, if a quorum follows it.
    pub leader: Option<u64>,
    /// All brokers, sorted by id.
    pub brokers: Vec<BrokerOverview>,
    /// Consumer groups, locks and schedules.
    #[serde(flatten)]
    pub lists: ClusterResourceTables,
    /// The most recent events since the first poll, oldest first.
    pub events: Vec<ClusterEvent>,
    /// Why the cluster has no leader, with the matching exit code. `None` if there is a leader.
    #[serde(skip)]
    pub failure: Option<CliError>,
}

/// Polls a cluster repeatedly, producing a [`ClusterOverview`] each time. Dropping it stops its background tasks.
#[derive(Debug)]
pub struct OverviewPoller {
    client: Client,
    members: KnownBrokers,
    broker_tracker: BrokerTracker,
    resource_tables: ClusterResourceTables,
    /// The task that reads the lists. There is at most one, and it can span several polls.
    list_fetch_task: JoinSet<FetchedOverviewLists>,
    next_list_fetch_at: Instant,
    event_log: EventLog,
    /// When the last poll started, and which broker the client considered the leader then.
    last_poll_time_and_leader: (Instant, Option<BrokerId>),
}

impl OverviewPoller {
    /// Creates a poller, and discovers the brokers of the cluster.
    ///
    /// # Errors
    /// Fails if the client is closed.
    pub async fn new(client: Client) -> Result<Self, CliError> {
        Ok(Self {
            members: KnownBrokers::discover(&client, POLL_TIMEOUT).await?,
            broker_tracker: BrokerTracker::default(),
            resource_tables: ClusterResourceTables::default(),
            list_fetch_task: JoinSet::new(),
            next_list_fetch_at: Instant::now(),
            event_log: EventLog::new(&client),
            last_poll_time_and_leader: (Instant::now(), None),
            client,
        })
    }

    /// Polls the cluster once. Rates are available from the second poll on.
    pub async fn poll(&mut self) -> ClusterOverview {
        self.last_poll_time_and_leader = (Instant::now(), self.client.health().borrow().leader);
        let at_ms = self.client.wall_clock_ms();
        let poll_timeout = timeout_plus_round_trips(&self.client, POLL_TIMEOUT);
        if self.list_fetch_task.is_empty() && self.next_list_fetch_at <= self.last_poll_time_and_leader.0 {
            self.list_fetch_task.spawn(FetchedOverviewLists::fetch(self.client.clone(), poll_timeout));
        }

        let (reports, read) = tokio::join!(
            self.members.fetch_status_reports(&self.client, POLL_TIMEOUT),
            timeout(poll_timeout, self.list_fetch_task.join_next())
        );
        let rows = self.members.build_status_rows(&reports);
        if let Ok(Some(Ok(read))) = read {
            if let Some(members) = self.resource_tables.store_fetched_lists(read) {
                self.members = members;
            }
            self.next_list_fetch_at = self.last_poll_time_and_leader.0
                + LIST_DELAY_PER_ROW * self.resource_tables.total_row_count();
        }

        let leader_result = cluster_status::find_quorum_leader(&rows);
        let brokers = self.broker_tracker.record_poll(&rows, reports, at_ms);
        let leader = leader_result.as_ref().ok().copied();
        let failure = leader_result.err();
        let events = self.event_log.record_poll(at_ms, leader, &brokers);
        ClusterOverview { at_ms, leader, brokers, lists: self.resource_tables.clone(), events, failure }
    }

    /// Waits until the next poll is due: after a second, or sooner if the leader changes. Cancel safe.
    pub async fn wait_for_next_poll(&self) {
        let (started, leader) = self.last_poll_time_and_leader;
        let mut health = self.client.health();
        let has_changed = async {
            if health.wait_for(|health| health.leader != leader).await.is_err() {
                pending::<()>().await;
            }
            sleep_until(started + POLL_INTERVAL_MIN).await;
        };
        tokio::select! {
            () = has_changed => {}
            () = sleep_until(started + POLL_INTERVAL) => {}
        }
    }

    /// Polls twice, a second apart, and returns the second overview, which has rates.
    pub async fn poll_with_rates(&mut self) -> ClusterOverview {
        self.poll().await;
        sleep_until(self.last_poll_time_and_leader.0 + POLL_INTERVAL).await;
        self.poll().await
    }
}
