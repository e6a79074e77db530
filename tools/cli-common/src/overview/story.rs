//! What has happened to a cluster, in sentences: an election is over before the next round, and so is a refusal.
//!
//! What happens to brokers is the difference of two rounds. What happens to locks is watched.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use serde::Serialize;
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

use sequor_client::{Client, LockChange, LockChangeKind, protocol::Recipe};

use super::{Broker, Party};
use crate::terminal::{visible::excerpt, words::count};

/// Events of brokers that are kept, and as many of locks: a busy lock does not push an election out. Count.
const EVENTS_MAX: usize = 20;
/// Pause before locks are watched again, after a refusal or after more changes than anybody can read.
const WATCH_PAUSE: Duration = Duration::from_secs(5);

/// Something that has happened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Event {
    /// When it was seen, by the clock of this machine. Milliseconds since 1970.
    pub at_ms: i64,
    /// What it is to who reads it.
    pub mood: Mood,
    /// The sentence.
    pub text: String,
}

/// What an event is to who reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Mood {
    /// One of many.
    Plain,
    /// Something works, or works again.
    Good,
    /// Somebody was refused, as it should be.
    Refused,
    /// It needs attention.
    Bad,
}

/// The events so far.
#[derive(Debug)]
pub(super) struct Story {
    brokers: BrokerStory,
    of_brokers: VecDeque<Event>,
    of_locks: VecDeque<Event>,
    watched: mpsc::Receiver<Event>,
    /// Ends its task when it is dropped.
    _watching: JoinSet<()>,
}

impl Story {
    pub(super) fn new(client: &Client) -> Self {
        let ((tell, watched), mut watching) = (mpsc::channel(EVENTS_MAX), JoinSet::new());
        watching.spawn(watch_locks(client.clone(), tell));
        let (brokers, of_brokers, of_locks) = Default::default();
        Self { brokers, of_brokers, of_locks, watched, _watching: watching }
    }

    /// Takes a round, and returns all events that are kept.
    pub(super) fn go_on(&mut self, at_ms: i64, leader: Option<u64>, brokers: &[Broker]) -> Vec<Event> {
        let told = self.brokers.tell(leader, brokers);
        self.of_brokers.extend(told.into_iter().map(|(mood, text)| Event { at_ms, mood, text }));
        self.of_locks.extend(std::iter::from_fn(|| self.watched.try_recv().ok()).take(EVENTS_MAX));
        for events in [&mut self.of_brokers, &mut self.of_locks] {
            events.drain(..events.len().saturating_sub(EVENTS_MAX));
        }
        let mut all: Vec<_> = self.of_brokers.iter().chain(&self.of_locks).cloned().collect();
        all.sort_by_key(|event| event.at_ms);
        all
    }
}

async fn watch_locks(client: Client, tell: mpsc::Sender<Event>) {
    loop {
        // The list of locks says why they cannot be watched.
        if let Ok(mut watcher) = client.watch_locks().await {
            while let Ok(change) = watcher.next().await {
                let Some((mood, text)) = of_lock(&change) else { continue };
                let at_ms = client.wall_clock_ms();
                if tell.try_send(Event { at_ms, mood, text }).is_err() {
                    drop(watcher);
                    let text = "Locks change faster than anybody can read. Some changes are left out.".into();
                    let _gone = tell.send(Event { at_ms, mood: Mood::Plain, text }).await;
                    break;
                }
            }
        }
        sleep(WATCH_PAUSE).await;
    }
}

fn of_lock(LockChange { lock, claimant, kind }: &LockChange) -> Option<(Mood, String)> {
    if Recipe::is_own_lock(lock) {
        return None;
    }
    let (Party { who, token }, lock) = (Party::of(claimant), excerpt(lock.as_bytes()));
    let token = token.unwrap_or_default();
    Some(match kind {
        LockChangeKind::Waits => {
            (Mood::Plain, format!("“{who}” asks for the lock “{lock}”. It is not free."))
        }
        LockChangeKind::Took => {
            (Mood::Good, format!("“{who}” has got the lock “{lock}”, with token {token}."))
        }
        LockChangeKind::Left => (Mood::Plain, format!("“{who}” holds the lock “{lock}” no longer.")),
        LockChangeKind::WentWithout => {
            (Mood::Refused, format!("“{who}” was refused the lock “{lock}”, and waits no longer."))
        }
    })
}

/// What the last round has shown.
#[derive(Debug, Default)]
struct BrokerStory {
    /// Empty before the first round.
    brokers: Vec<Broker>,
    /// The leader, and its term.
    led: Option<(u64, u64)>,
    /// Those that are back, and still lack entries.
    behind: BTreeSet<u64>,
}

impl BrokerStory {
    /// What differs from the last round.
    fn tell(&mut self, leader: Option<u64>, brokers: &[Broker]) -> Vec<(Mood, String)> {
        let mut told = Vec::new();
        for now in brokers {
            self.tell_of_broker(now, leader.is_some(), &mut told);
        }
        let leading = brokers.iter().find(|broker| Some(broker.id) == leader).and_then(Broker::fresh);
        let led = leader.zip(leading.map(|figures| figures.term));
        let is_first = self.brokers.is_empty();
        match led {
            _ if led == self.led && !is_first => {}
            Some((id, term)) if is_first => {
                told.push((Mood::Plain, format!("Broker {id} leads, in term {term}.")));
            }
            Some((id, term)) => {
                let ends = self.brokers.iter().filter_map(|broker| Some(broker.figures.as_ref()?.end_offset));
                let has_all = leading.map(|figures| figures.end_offset) >= ends.max();
                let kept = if has_all { " It has every record that was committed before." } else { "" };
                told.push((Mood::Good, format!("Broker {id} is elected, and leads in term {term}.{kept}")));
            }
            None => told
                .push((Mood::Bad, "No broker leads. Writers wait until a majority has elected one.".into())),
        }
        self.behind.retain(|id| brokers.iter().any(|broker| broker.id == *id && broker.answers));
        (self.brokers, self.led) = (brokers.to_vec(), led);
        told
    }

    fn tell_of_broker(&mut self, now: &Broker, is_led: bool, told: &mut Vec<(Mood, String)>) {
        let id = now.id;
        let before = self.brokers.iter().find(|before| before.id == id);
        let Some(figures) = now.fresh() else {
            if before.is_none_or(|before| before.answers) {
                let has_led = self.led.is_some_and(|(leader, _)| leader == id);
                let what = if has_led { " It was the leader." } else { "" };
                told.push((Mood::Bad, format!("Broker {id} does not answer.{what}")));
            }
            return;
        };
        let Some(before) = before else { return };
        let is_new = before.figures.as_ref().is_some_and(|before| {
            // The clock of this machine and that of the broker may differ by a round.
            let since_ms = u64::try_from(figures.at_ms - before.at_ms).unwrap_or_default();
            figures.uptime_ms < before.uptime_ms || figures.uptime_ms + 1000 < since_ms
        });
        if is_new {
            told.push((
                Mood::Plain,
                format!("Broker {id} has started again, with version {}.", figures.version),
            ));
        } else if !before.answers {
            told.push((Mood::Plain, format!("Broker {id} answers again.")));
        }
        if is_new || !before.answers {
            self.behind.insert(id);
        }
        if is_led && now.lacks == Some(0) && self.behind.remove(&id) {
            told.push((Mood::Good, format!("Broker {id} has caught up: it has all that is committed.")));
        }
        let earlier = before.figures.as_ref().filter(|_| !is_new).map_or(figures.fenced, |it| it.fenced);
        if figures.fenced > earlier {
            let writes = count(figures.fenced - earlier, "write");
            told.push((
                Mood::Refused,
                format!("{writes} without the newest token: refused, by broker {id}."),
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use sequor_client::protocol::Role;

    use super::{super::Figures, *};

    fn broker(id: u64, term: u64, end_offset: u64, uptime_ms: u64) -> Broker {
        let figures = Figures {
            at_ms: 0,
            role: Role::Follower,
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
            hindrance: None,
            writes_per_s: None,
            reads_per_s: None,
            records_per_s: None,
            sync_ms: None,
            commit_ms: None,
        };
        Broker {
            id,
            address: String::new(),
            votes: true,
            answers: true,
            lacks: Some(0),
            figures: Some(figures),
        }
    }

    fn told(story: &mut BrokerStory, leader: Option<u64>, brokers: &[Broker]) -> Vec<String> {
        story.tell(leader, brokers).into_iter().map(|(_, text)| text).collect()
    }

    #[test]
    fn a_death_an_election_and_a_return_are_each_told_once() {
        let story = &mut BrokerStory::default();
        let (one, two) = (broker(1, 2, 7, 5000), broker(2, 2, 7, 5000));
        let (dead, both) = (Broker { answers: false, ..one.clone() }, [one, two.clone()]);
        assert_eq!(told(story, Some(1), &both), ["Broker 1 leads, in term 2."]);
        assert!(told(story, Some(1), &both).is_empty());
        let (unled, led) = ([dead.clone(), two], [dead, broker(2, 3, 7, 6000)]);
        let death = told(story, None, &unled);
        assert_eq!(death[0], "Broker 1 does not answer. It was the leader.");
        assert!(death[1].starts_with("No broker leads.") && told(story, None, &unled).is_empty());
        let elected =
            "Broker 2 is elected, and leads in term 3. It has every record that was committed before.";
        assert_eq!(told(story, Some(2), &led), [elected]);
        let back = |lacks| [Broker { lacks: Some(lacks), ..broker(1, 3, 7, 100) }, led[1].clone()];
        assert_eq!(told(story, Some(2), &back(4)), ["Broker 1 has started again, with version 0.2.0."]);
        assert_eq!(told(story, Some(2), &back(0)), ["Broker 1 has caught up: it has all that is committed."]);
        assert!(told(story, Some(2), &back(0)).is_empty());
    }

    #[test]
    fn that_nothing_is_lost_is_said_only_where_it_is_seen() {
        let story = &mut BrokerStory::default();
        told(story, Some(1), &[broker(1, 2, 7, 0), broker(2, 2, 6, 0)]);
        let next = told(story, Some(2), &[broker(1, 3, 7, 0), broker(2, 3, 6, 0)]);
        assert_eq!(next, ["Broker 2 is elected, and leads in term 3."]);
    }
}
