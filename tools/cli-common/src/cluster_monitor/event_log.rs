//! A human-readable log of cluster events. Elections and rejected writes are often over before the next poll, so the
//! current state alone would not show them.
//!
//! Broker events are derived from the difference between two polls. Lock events come from a watch.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use sequor_client::{Client, LockChange, LockChangeKind, stored::Namespace};
use serde::Serialize;
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

use super::{BrokerOverview, LockParticipant};
use crate::terminal::{humanize::format_count_with_noun, sanitize::printable_excerpt};

/// Number of broker events that are kept. Lock events have a separate limit of the same size, so that a busy lock
/// cannot evict an election.
const EVENTS_MAX: usize = 20;
/// Delay before the lock watch restarts after an error, or after too many changes.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(5);

/// An event in the cluster, described for users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterEvent {
    /// When the event was observed by the local clock, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The category of the event, which determines its color.
    pub kind: ClusterEventKind,
    /// A sentence that describes the event.
    pub text: String,
}

/// The category of a cluster event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterEventKind {
    /// A routine event.
    Plain,
    /// A success or a recovery.
    Good,
    /// A request was correctly rejected.
    Rejected,
    /// A problem that needs attention.
    Bad,
}

/// The recent broker and lock events.
#[derive(Debug)]
pub(super) struct EventLog {
    broker_event_tracker: BrokerEventTracker,
    broker_events: VecDeque<ClusterEvent>,
    lock_events: VecDeque<ClusterEvent>,
    lock_event_rx: mpsc::Receiver<ClusterEvent>,
    /// Dropping this aborts the watch task.
    _lock_watch_task: JoinSet<()>,
}

impl EventLog {
    pub(super) fn new(client: &Client) -> Self {
        let (event_tx, watched) = mpsc::channel(EVENTS_MAX);
        let mut watching = JoinSet::new();
        watching.spawn(watch_locks(client.clone(), event_tx));
        Self {
            broker_event_tracker: BrokerEventTracker::default(),
            broker_events: VecDeque::new(),
            lock_events: VecDeque::new(),
            lock_event_rx: watched,
            _lock_watch_task: watching,
        }
    }

    /// Adds the events of one poll, and returns all retained events in time order.
    pub(super) fn record_poll(
        &mut self,
        at_ms: i64,
        leader: Option<u64>,
        brokers: &[BrokerOverview],
    ) -> Vec<ClusterEvent> {
        let new_events = self.broker_event_tracker.events_since_last_poll(leader, brokers);
        self.broker_events.extend(new_events.into_iter().map(|(kind, text)| ClusterEvent {
            at_ms,
            kind,
            text,
        }));
        self.lock_events.extend(std::iter::from_fn(|| self.lock_event_rx.try_recv().ok()).take(EVENTS_MAX));
        for events in [&mut self.broker_events, &mut self.lock_events] {
            events.drain(..events.len().saturating_sub(EVENTS_MAX));
        }

        let mut all: Vec<_> = self.broker_events.iter().chain(&self.lock_events).cloned().collect();
        all.sort_by_key(|event| event.at_ms);
        all
    }
}

async fn watch_locks(client: Client, event_tx: mpsc::Sender<ClusterEvent>) {
    loop {
        // Ignore errors here, because the overview's lock list already reports them.
        if let Ok(mut watcher) = client.locks().watch_all().await {
            while let Ok(change) = watcher.next().await {
                let Some((kind, text)) = describe_lock_change(&change) else { continue };
                let at_ms = client.wall_clock_ms();
                if event_tx.try_send(ClusterEvent { at_ms, kind, text }).is_err() {
                    drop(watcher);
                    let text = "Locks are changing too fast to display. Some changes are omitted.".into();
                    let _closed =
                        event_tx.send(ClusterEvent { at_ms, kind: ClusterEventKind::Plain, text }).await;
                    break;
                }
            }
        }
        sleep(WATCH_RETRY_DELAY).await;
    }
}

fn describe_lock_change(
    LockChange { lock, entry: claimant, kind, .. }: &LockChange,
) -> Option<(ClusterEventKind, String)> {
    if Namespace::parse_lock_name(lock).is_some() {
        return None;
    }

    let LockParticipant { owner: who, fencing_token: token } = LockParticipant::from_entry(claimant);
    let lock = printable_excerpt(lock.as_bytes());
    let token = token.unwrap_or_default();
    Some(match kind {
        LockChangeKind::Enqueued => {
            (ClusterEventKind::Plain, format!("“{who}” is waiting for the lock “{lock}”."))
        }
        LockChangeKind::Acquired => (
            ClusterEventKind::Good,
            format!("“{who}” acquired the lock “{lock}” with fencing token {token}."),
        ),
        LockChangeKind::Released => {
            (ClusterEventKind::Plain, format!("“{who}” no longer holds the lock “{lock}”."))
        }
        LockChangeKind::Cancelled => (
            ClusterEventKind::Rejected,
            format!("“{who}” stopped waiting for the lock “{lock}” without acquiring it."),
        ),
    })
}

/// Derives broker events by comparing each poll with the previous one.
#[derive(Debug, Default)]
struct BrokerEventTracker {
    /// The brokers of the previous poll. Empty before the first poll.
    previous_brokers: Vec<BrokerOverview>,
    /// The id and term of the leader in the previous poll.
    last_leader_and_term: Option<(u64, u64)>,
    /// Brokers that have come back and are still catching up.
    catching_up_brokers: BTreeSet<u64>,
}

impl BrokerEventTracker {
    /// Returns the events that describe the changes since the previous poll.
    fn events_since_last_poll(
        &mut self,
        leader: Option<u64>,
        brokers: &[BrokerOverview],
    ) -> Vec<(ClusterEventKind, String)> {
        let mut events = Vec::new();
        for now in brokers {
            self.push_broker_change_events(now, leader.is_some(), &mut events);
        }

        let leading =
            brokers.iter().find(|broker| Some(broker.id) == leader).and_then(BrokerOverview::current_metrics);
        let led = leader.zip(leading.map(|metrics| metrics.term));
        let is_first = self.previous_brokers.is_empty();
        match led {
            _ if led == self.last_leader_and_term && !is_first => {}
            Some((id, term)) if is_first => {
                events.push((ClusterEventKind::Plain, format!("Broker {id} is the leader in term {term}.")));
            }
            Some((id, term)) => {
                let ends = self
                    .previous_brokers
                    .iter()
                    .filter_map(|broker| Some(broker.metrics.as_ref()?.end_offset));
                let has_all = leading.map(|metrics| metrics.end_offset) >= ends.max();
                let kept = if has_all { " It has every record that was committed before." } else { "" };
                events.push((
                    ClusterEventKind::Good,
                    format!("Broker {id} was elected leader in term {term}.{kept}"),
                ));
            }
            None => events.push((
                ClusterEventKind::Bad,
                "There is no leader. Writes wait until a quorum elects one.".into(),
            )),
        }

        self.catching_up_brokers
            .retain(|id| brokers.iter().any(|broker| broker.id == *id && broker.reachable));
        self.previous_brokers = brokers.to_vec();
        self.last_leader_and_term = led;
        events
    }

    fn push_broker_change_events(
        &mut self,
        now: &BrokerOverview,
        has_leader: bool,
        events: &mut Vec<(ClusterEventKind, String)>,
    ) {
        let id = now.id;
        let before = self.previous_brokers.iter().find(|before| before.id == id);
        let Some(metrics) = now.current_metrics() else {
            if before.is_none_or(|before| before.reachable) {
                let has_led = self.last_leader_and_term.is_some_and(|(leader, _)| leader == id);
                let suffix = if has_led { " It was the leader." } else { "" };
                events.push((ClusterEventKind::Bad, format!("Broker {id} is unreachable.{suffix}")));
            }
            return;
        };
        let Some(before) = before else { return };

        let has_restarted = before.metrics.as_ref().is_some_and(|before| {
            // Allow the local clock and the broker's uptime to differ by one poll interval.
            let since_ms = u64::try_from(metrics.at_ms - before.at_ms).unwrap_or_default();
            metrics.uptime_ms < before.uptime_ms || metrics.uptime_ms + 1000 < since_ms
        });

        if has_restarted {
            events.push((
                ClusterEventKind::Plain,
                format!("Broker {id} restarted with version {}.", metrics.version),
            ));
        } else if !before.reachable {
            events.push((ClusterEventKind::Plain, format!("Broker {id} is reachable again.")));
        }

        if has_restarted || !before.reachable {
            self.catching_up_brokers.insert(id);
        }

        if has_leader && now.lag_entries == Some(0) && self.catching_up_brokers.remove(&id) {
            events.push((
                ClusterEventKind::Good,
                format!("Broker {id} has caught up: it has all committed entries."),
            ));
        }

        let earlier =
            before.metrics.as_ref().filter(|_| !has_restarted).map_or(metrics.fenced, |it| it.fenced);
        if metrics.fenced > earlier {
            let writes = format_count_with_noun(metrics.fenced - earlier, "write");
            events.push((
                ClusterEventKind::Rejected,
                format!("Broker {id} rejected {writes} with a stale fencing token or epoch."),
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::RaftRole;

    use super::{super::BrokerMetrics, *};

    fn broker_overview(id: u64, term: u64, end_offset: u64, uptime_ms: u64) -> BrokerOverview {
        let metrics = BrokerMetrics {
            at_ms: 0,
            role: RaftRole::Follower,
            term,
            version: "0.2.0".into(),
            uptime_ms,
            last_index: 0,
            commit: 0,
            end_offset,
            clients: 0,
            disk_free: None,
            memory: None,
            fenced: 0,
            condition: None,
            writes_per_s: None,
            reads_per_s: None,
            records_per_s: None,
            sync_ms: None,
            commit_ms: None,
        };
        BrokerOverview {
            id,
            address: String::new(),
            voter: true,
            reachable: true,
            snapshot: None,
            lag_entries: Some(0),
            metrics: Some(metrics),
        }
    }

    fn event_texts(
        tracker: &mut BrokerEventTracker,
        leader: Option<u64>,
        brokers: &[BrokerOverview],
    ) -> Vec<String> {
        tracker.events_since_last_poll(leader, brokers).into_iter().map(|(_, text)| text).collect()
    }

    #[test]
    fn failure_election_and_restart_each_produce_one_event() {
        let tracker = &mut BrokerEventTracker::default();
        let one = broker_overview(1, 2, 7, 5000);
        let two = broker_overview(2, 2, 7, 5000);
        let dead = BrokerOverview { reachable: false, ..one.clone() };
        let both = [one, two.clone()];
        assert_eq!(event_texts(tracker, Some(1), &both), ["Broker 1 is the leader in term 2."]);
        assert!(event_texts(tracker, Some(1), &both).is_empty());

        let unled = [dead.clone(), two];
        let led = [dead, broker_overview(2, 3, 7, 6000)];
        let death = event_texts(tracker, None, &unled);
        assert_eq!(death[0], "Broker 1 is unreachable. It was the leader.");
        assert!(death[1].starts_with("There is no leader.") && event_texts(tracker, None, &unled).is_empty());
        let elected = "Broker 2 was elected leader in term 3. It has every record that was committed before.";
        assert_eq!(event_texts(tracker, Some(2), &led), [elected]);

        let back = |lag| {
            [BrokerOverview { lag_entries: Some(lag), ..broker_overview(1, 3, 7, 100) }, led[1].clone()]
        };
        assert_eq!(event_texts(tracker, Some(2), &back(4)), ["Broker 1 restarted with version 0.2.0."]);
        assert_eq!(
            event_texts(tracker, Some(2), &back(0)),
            ["Broker 1 has caught up: it has all committed entries."]
        );
        assert!(event_texts(tracker, Some(2), &back(0)).is_empty());
    }

    #[test]
    fn no_data_loss_is_claimed_only_when_the_end_offsets_show_it() {
        let tracker = &mut BrokerEventTracker::default();
        event_texts(tracker, Some(1), &[broker_overview(1, 2, 7, 0), broker_overview(2, 2, 6, 0)]);
        let next = event_texts(tracker, Some(2), &[broker_overview(1, 3, 7, 0), broker_overview(2, 3, 6, 0)]);
        assert_eq!(next, ["Broker 2 was elected leader in term 3."]);
    }
}
