//! The whole cluster at one moment, once a second: what `sequor top` and the gateway's page show.
//!
//! | file | noun |
//! |---|---|
//! | `brokers.rs` | what each broker says of itself, and what that makes in a second |
//! | `lists.rs` | consumer groups, locks and schedules |
//! | `story.rs` | what has changed, in sentences |
//!
//! Brokers are asked directly, and lists are asked of the leader. A round waits half a second for both. So a cluster
//! without a leader still shows its brokers, beside the lists as they were last seen.
//!
//! A [`Lookout`] only reads, with the rules of its client. All text of others is [visible](crate::terminal::visible)
//! here.

mod brokers;
mod lists;
mod story;

use std::{future::pending, time::Duration};

use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};

use sequor_client::{Client, protocol::BrokerId};

use self::{brokers::Brokers, lists::Read, story::Story};
pub use self::{
    brokers::{Broker, Figures},
    lists::{Group, List, Lists, Lock, Party, Schedule},
    story::{Event, Mood},
};
pub use crate::terminal::visible::excerpt;
use crate::{exit::Failure, cluster_status::{self, Members}};

/// Time from one round to the next.
const ROUND: Duration = Duration::from_secs(1);
/// The same after a change of leader.
const ROUND_MIN: Duration = Duration::from_millis(100);
/// Longest wait for answers within a round. A slower broker counts as silent.
const PATIENCE: Duration = Duration::from_millis(500);
/// What each row of a list adds to the pause before the lists are read again. So a thousand groups cost the leader as
/// little as a hundred.
const PAUSE_PER_ROW: Duration = Duration::from_millis(10);

/// The cluster at one moment.
#[derive(Clone, Debug, Serialize)]
pub struct Overview {
    /// The moment, by the clock of this machine. Milliseconds since 1970.
    pub at_ms: i64,
    /// The broker that leads, and that a majority follows.
    pub leader: Option<u64>,
    /// All brokers, by their ids.
    pub brokers: Vec<Broker>,
    /// Consumer groups, locks and schedules.
    #[serde(flatten)]
    pub lists: Lists,
    /// What has happened since the first round, the oldest first. Only the newest ones are kept.
    pub events: Vec<Event>,
    /// Why there is no leader, with the exit code for that.
    #[serde(skip)]
    pub failure: Option<Failure>,
}

/// Looks at a cluster again and again. Its tasks end when it is dropped.
#[derive(Debug)]
pub struct Lookout {
    client: Client,
    members: Members,
    brokers: Brokers,
    lists: Lists,
    /// Reads the lists. One task at most, which can take several rounds.
    reading: JoinSet<Read>,
    lists_due: Instant,
    story: Story,
    /// When the last round began, and whom the client took for the leader then.
    last: (Instant, Option<BrokerId>),
}

impl Lookout {
    /// One that has seen nothing yet.
    ///
    /// # Errors
    /// If the client is closed.
    pub async fn new(client: Client) -> Result<Self, Failure> {
        Ok(Self {
            members: Members::of(&client, PATIENCE).await?,
            brokers: Brokers::default(),
            lists: Lists::default(),
            reading: JoinSet::new(),
            lists_due: Instant::now(),
            story: Story::new(&client),
            last: (Instant::now(), None),
            client,
        })
    }

    /// Makes a round. It has rates from the second round on.
    pub async fn look(&mut self) -> Overview {
        self.last = (Instant::now(), self.client.health().borrow().leader);
        let at_ms = self.client.wall_clock_ms();
        if self.reading.is_empty() && self.lists_due <= self.last.0 {
            self.reading.spawn(Read::of(self.client.clone(), PATIENCE));
        }
        let (reports, read) = tokio::join!(
            self.members.reports(&self.client, PATIENCE),
            timeout(PATIENCE, self.reading.join_next())
        );
        let rows = self.members.rows(&reports);
        if let Ok(Some(Ok(read))) = read {
            if let Some(members) = self.lists.take(read) {
                self.members = members;
            }
            self.lists_due = self.last.0 + PAUSE_PER_ROW * self.lists.rows();
        }
        let led = cluster_status::leader(&rows);
        let brokers = self.brokers.take(&rows, reports, at_ms);
        let (leader, failure) = (led.as_ref().ok().copied(), led.err());
        let events = self.story.go_on(at_ms, leader, &brokers);
        Overview { at_ms, leader, brokers, lists: self.lists.clone(), events, failure }
    }

    /// Waits until the next round is due: after a second, or when the leader has changed. Cancel safe.
    pub async fn rest(&self) {
        let ((begun, leader), mut health) = (self.last, self.client.health());
        let has_changed = async {
            if health.wait_for(|health| health.leader != leader).await.is_err() {
                pending::<()>().await;
            }
            sleep_until(begun + ROUND_MIN).await;
        };
        tokio::select! {
            () = has_changed => {}
            () = sleep_until(begun + ROUND) => {}
        }
    }

    /// Makes two rounds, a second apart, so that the second one has rates.
    pub async fn look_twice(&mut self) -> Overview {
        self.look().await;
        sleep_until(self.last.0 + ROUND).await;
        self.look().await
    }
}
