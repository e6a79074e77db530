//! The check of requests about keys. It compares the answers with a simple model: a map from keys to values.
//!
//! Every answer names the revision at which it is true. So the checker does not have to search for a possible order.
//! The log lists the changes of each revision, and the model applies them in order. Each answer must fit the model at
//! its revision.
//!
//! For linearizability, only time remains to be checked. When a client asks a question, some client may already have
//! heard of a revision. The answer must not be of an older one.
//!
//! Each written value begins with the id of the question that wrote it, as in `17/a`. So the checker knows the
//! question behind each revision, even if no client was told the outcome.

use std::collections::{BTreeMap, HashMap};

use super::{Asked, KeysBroken, KeysEvent, Pair, recipes};

/// What became of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Fate {
    Unknown,
    Refused,
    Told { revision: u64, done: bool, read: Option<Vec<Option<String>>>, token: Option<u64> },
}

/// What a watcher received between two `until` events.
#[derive(Clone, Debug)]
struct Heard {
    watcher: u64,
    /// The first revision of these changes. `None` if they begin with a snapshot.
    from: Option<u64>,
    changes: Vec<(u64, Pair)>,
    until: u64,
}

/// See the file's header.
#[derive(Debug, Default)]
pub(super) struct KeysChecker {
    asked: BTreeMap<u64, (Asked, u64, Fate)>,
    /// The newest revision that any client has heard of.
    known: u64,
    log: Vec<(u64, Vec<Pair>)>,
    /// The revisions that end a session, each with that session.
    ended: BTreeMap<u64, u64>,
    reference: Option<u64>,
    /// How many revisions of each other log were compared.
    others: HashMap<u64, usize>,
    listening: BTreeMap<u64, Heard>,
    heard: Vec<Heard>,
}

impl KeysChecker {
    /// Takes the next event. Returns what contradicts the earlier events, if something does.
    pub(super) fn push(&mut self, event: &KeysEvent) -> Option<KeysBroken> {
        match event {
            KeysEvent::Asked { id, asked } => {
                let known = asked.least.unwrap_or(self.known);
                let before = self.asked.insert(*id, (asked.clone(), known, Fate::Unknown));
                before.map(|_| KeysBroken::Unsound(format!("question {id} is asked twice")))
            }
            KeysEvent::Told { id, revision, done, read, token } => {
                let fate = Fate::Told { revision: *revision, done: *done, read: read.clone(), token: *token };
                let known = self.settle(*id, fate)?;
                self.known = self.known.max(*revision);
                (*revision < known).then_some(KeysBroken::Stale { id: *id, told: *revision, known })
            }
            KeysEvent::Refused { id } => self.settle(*id, Fate::Refused).and(None),
            KeysEvent::Watches { watcher, from } => {
                let heard = Heard { watcher: *watcher, from: *from, changes: Vec::new(), until: 0 };
                self.listening.insert(*watcher, heard);
                None
            }
            KeysEvent::StartsOver { watcher } => self.listens(*watcher, |heard| {
                heard.changes.clear();
                heard.from = None;
            }),
            KeysEvent::Changed { watcher, revision, pair } => {
                self.known = self.known.max(*revision);
                self.listens(*watcher, |heard| heard.changes.push((*revision, pair.clone())))
            }
            KeysEvent::Until { watcher, revision } => {
                self.known = self.known.max(*revision);
                let next =
                    Heard { watcher: *watcher, from: Some(revision + 1), changes: Vec::new(), until: 0 };
                let heard = self.listening.insert(*watcher, next);
                self.heard.extend(heard.map(|heard| Heard { until: *revision, ..heard }));
                None
            }
            KeysEvent::Held { broker, revision, write, ended } => {
                self.ended.extend(ended.map(|session| (*revision, session)));
                self.holds(*broker, *revision, write)
            }
        }
    }

    fn listens(&mut self, watcher: u64, then: impl FnOnce(&mut Heard)) -> Option<KeysBroken> {
        match self.listening.get_mut(&watcher) {
            Some(heard) => then(heard),
            None => return Some(KeysBroken::Unsound(format!("watcher {watcher} hears and did not begin"))),
        }
        None
    }

    /// Notes the answer to a request. Returns the newest revision that was known when the client asked. `None` if the
    /// request named a revision of its own.
    fn settle(&mut self, id: u64, fate: Fate) -> Option<u64> {
        let (asked, known, open) = self.asked.get_mut(&id)?;
        *open = fate;
        asked.at.is_none().then_some(*known)
    }

    fn holds(&mut self, broker: u64, revision: u64, write: &[Pair]) -> Option<KeysBroken> {
        if *self.reference.get_or_insert(broker) == broker {
            self.log.push((revision, write.to_vec()));
            return None;
        }
        let at = self.others.entry(broker).or_default();
        *at += 1;
        let is_same =
            self.log.get(*at - 1).is_some_and(|(number, held)| *number == revision && held == write);
        (!is_same).then_some(KeysBroken::LogsDiffer { broker, revision })
    }

    /// Goes through the log, and returns everything that does not fit it.
    pub(super) fn finish(&self) -> Vec<KeysBroken> {
        let mut broken = recipes::judge(&self.log);
        // For each revision, the answers that are true at it and wrote nothing.
        let mut answers: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (id, (asked, _, fate)) in &self.asked {
            if let Fate::Told { revision, done, .. } = fate
                && (!*done || asked.write.is_empty())
            {
                answers.entry(*revision).or_default().push(*id);
            }
        }
        let mut state = Model::default();
        let (mut done, mut last_token) = (BTreeMap::new(), 0);
        self.check_answers(&answers.remove(&1).unwrap_or_default(), &state, &mut broken);
        for (revision, write) in &self.log {
            let revision = *revision;
            match self.ended.get(&revision) {
                _ if write.is_empty() => {}
                Some(session) => {
                    if *write != state.attached_to(*session) {
                        broken.push(KeysBroken::Outlived { session: *session, revision });
                    }
                    state.take(revision, write, None);
                }
                None => {
                    self.check_write(revision, write, &state, &mut done, &mut last_token, &mut broken);
                    let asked = author(write).and_then(|id| self.asked.get(&id));
                    state.take(revision, write, asked.and_then(|(asked, ..)| asked.lease));
                }
            }
            self.check_answers(&answers.remove(&revision).unwrap_or_default(), &state, &mut broken);
        }
        for (id, (asked, _, fate)) in &self.asked {
            if let Fate::Told { revision, done: true, .. } = fate
                && !asked.write.is_empty()
                && done.get(id) != Some(revision)
            {
                broken.push(KeysBroken::Lost { id: *id, revision: *revision });
            }
        }
        // These answers name revisions that the log does not have.
        let beyond =
            answers.into_iter().flat_map(|(revision, ids)| ids.into_iter().map(move |id| (id, revision)));
        broken.extend(beyond.map(|(id, revision)| KeysBroken::Lost { id, revision }));
        broken.extend(self.heard.iter().filter_map(|heard| self.check_heard(heard)));
        broken
    }

    /// Compares a revision with the request that wrote it. `done` has the revision of each request so far.
    fn check_write(
        &self,
        revision: u64,
        write: &[Pair],
        state: &Model,
        done: &mut BTreeMap<u64, u64>,
        last_token: &mut u64,
        broken: &mut Vec<KeysBroken>,
    ) {
        let request = author(write).and_then(|id| Some((id, self.asked.get(&id)?)));
        let Some((id, (asked, known, fate))) = request.filter(|(_, (.., fate))| *fate != Fate::Refused)
        else {
            return broken.push(KeysBroken::FromNowhere { revision });
        };
        if *done.entry(id).or_insert(revision) != revision {
            broken.push(KeysBroken::Doubled { id, revision });
        }
        let is_whole = state.meets(&asked.when) && state.changes(&asked.write) == *write;
        if !is_whole {
            broken.push(KeysBroken::Torn { id, revision });
        }
        if revision <= *known {
            broken.push(KeysBroken::Stale { id, told: revision, known: *known });
        }
        if let Fate::Told { read: Some(read), .. } = fate
            && *read != state.read(&asked.read)
        {
            broken.push(KeysBroken::Wrong { id, revision });
        }
        if let Fate::Told { token: Some(token), .. } = *fate {
            let before = std::mem::replace(last_token, token);
            if token <= before {
                broken.push(KeysBroken::TokenReused { id, token, before });
            }
        }
    }

    fn check_answers(&self, ids: &[u64], state: &Model, broken: &mut Vec<KeysBroken>) {
        for id in ids {
            let (asked, _, Fate::Told { revision, done, read, .. }) = &self.asked[id] else { continue };
            if read.as_ref().is_some_and(|read| *read != state.read(&asked.read))
                || *done != state.meets(&asked.when)
            {
                broken.push(KeysBroken::Wrong { id: *id, revision: *revision });
            }
        }
    }

    fn check_heard(&self, Heard { watcher, from, changes, until }: &Heard) -> Option<KeysBroken> {
        let up_to = self.log.iter().take_while(|(revision, _)| revision <= until);
        let mut expected: Vec<(u64, Pair)> = match from {
            Some(from) => {
                let due = up_to.filter(|(revision, _)| revision >= from);
                due.flat_map(|(revision, write)| write.iter().map(|pair| (*revision, pair.clone()))).collect()
            }
            None => {
                let mut state = Model::default();
                up_to.for_each(|(revision, write)| state.take(*revision, write, None));
                let there = state.0.into_iter();
                there.map(|(key, (value, modified, _))| (modified, (key, Some(value)))).collect()
            }
        };
        let mut heard = changes.clone();
        if from.is_some() {
            // The changes of one revision may come in any order, but revisions must ascend.
            if !heard.is_sorted_by_key(|(revision, _)| *revision) {
                expected.clear();
            }
        }
        heard.sort();
        expected.sort();
        let same = heard.iter().zip(&expected).take_while(|(heard, expected)| heard == expected).count();
        let (heard, expected) = (heard.get(same).cloned(), expected.get(same).cloned());
        let (watcher, revision) = (*watcher, *until);
        (heard != expected).then_some(KeysBroken::Miswatched { watcher, revision, heard, expected })
    }
}

/// The id of the request behind these writes.
fn author(write: &[Pair]) -> Option<u64> {
    write.iter().find_map(|(_, value)| value.as_ref()?.split('/').next()?.parse().ok())
}

/// For each key: its value, the revision that wrote it, and the session with which it ends.
#[derive(Debug, Default)]
struct Model(BTreeMap<String, (String, u64, Option<u64>)>);

impl Model {
    fn value(&self, key: &str) -> Option<String> {
        self.0.get(key).map(|(value, ..)| value.clone())
    }

    fn meets(&self, when: &[Pair]) -> bool {
        when.iter().all(|(key, value)| self.value(key) == *value)
    }

    fn read(&self, keys: &[String]) -> Vec<Option<String>> {
        keys.iter().map(|key| self.value(key)).collect()
    }

    /// These writes, without the deletions of keys that do not exist.
    fn changes(&self, write: &[Pair]) -> Vec<Pair> {
        write.iter().filter(|(key, value)| value.is_some() || self.0.contains_key(key)).cloned().collect()
    }

    /// The deletions that the end of a session must make.
    fn attached_to(&self, session: u64) -> Vec<Pair> {
        let own = self.0.iter().filter(|(_, (_, _, lease))| *lease == Some(session));
        own.map(|(key, _)| (key.clone(), None)).collect()
    }

    fn take(&mut self, revision: u64, write: &[Pair], lease: Option<u64>) {
        for (key, value) in write {
            match value {
                Some(value) => _ = self.0.insert(key.clone(), (value.clone(), revision, lease)),
                None => _ = self.0.remove(key),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &str, value: &str) -> Pair {
        (key.to_owned(), (!value.is_empty()).then(|| value.to_owned()))
    }

    fn asked(id: u64, when: &[(&str, &str)], write: &[(&str, &str)], read: &[&str]) -> KeysEvent {
        let pairs = |pairs: &[(&str, &str)]| pairs.iter().map(|(key, value)| pair(key, value)).collect();
        let read = read.iter().map(|key| (*key).to_owned()).collect();
        KeysEvent::Asked {
            id,
            asked: Asked { when: pairs(when), write: pairs(write), read, ..Asked::default() },
        }
    }

    fn told(id: u64, revision: u64, done: bool, read: &[&str]) -> KeysEvent {
        let read = read.iter().map(|value| pair("", value).1).collect();
        KeysEvent::Told { id, revision, done, read: Some(read), token: None }
    }

    fn held(revision: u64, write: &[(&str, &str)]) -> KeysEvent {
        KeysEvent::Held {
            broker: 1,
            revision,
            write: write.iter().map(|(key, value)| pair(key, value)).collect(),
            ended: None,
        }
    }

    /// The name of each fault that the checker finds.
    fn broken(events: &[KeysEvent]) -> Vec<String> {
        let mut checker = KeysChecker::default();
        let mut broken: Vec<_> = events.iter().filter_map(|event| checker.push(event)).collect();
        broken.extend(checker.finish());
        broken.iter().map(|broken| broken.to_string().split(':').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn what_fits_is_sound() {
        let sound = [
            asked(1, &[("a", "")], &[("a", "1/x"), ("b", "")], &["a"]),
            told(1, 2, true, &[""]),
            asked(2, &[("a", "")], &[("a", "2/x")], &["a"]),
            told(2, 2, false, &["1/x"]),
            asked(3, &[], &[("a", ""), ("b", "3/y")], &[]),
            asked(4, &[], &[], &["a", "b"]),
            told(4, 3, true, &["", "3/y"]),
            held(2, &[("a", "1/x")]),
            held(3, &[("a", ""), ("b", "3/y")]),
        ];
        assert_eq!(broken(&sound), [""; 0]);
    }

    #[test]
    fn each_kind_of_fault_is_seen() {
        let put = |id: u64, revision| {
            [asked(id, &[], &[("a", &format!("{id}/x"))], &[]), told(id, revision, true, &[])]
        };
        let write = |revision, id: u64| held(revision, &[("a", &format!("{id}/x"))]);
        let first = put(1, 2);
        let with = |more: &[KeysEvent]| broken(&[&first[..], more].concat());
        assert_eq!(with(&[]), ["LOST"]);
        assert_eq!(with(&[write(2, 1), write(3, 1)]), ["DOUBLED"]);
        assert_eq!(with(&[write(2, 1), write(3, 9)]), ["FROM NOWHERE"]);
        assert_eq!(with(&[asked(2, &[], &[], &["a"]), told(2, 1, true, &[""]), write(2, 1)]), ["STALE"]);
        assert_eq!(
            with(&[asked(2, &[], &[], &["a"]), told(2, 2, true, &[""]), write(2, 1)]),
            ["WRONG ANSWER"]
        );
        let cas = asked(2, &[("a", "")], &[("a", "2/x")], &[]);
        assert_eq!(
            with(&[cas.clone(), write(2, 1), write(3, 2)]),
            ["NOT IN ONE PIECE"],
            "decided on an older state"
        );
        assert_eq!(with(&[cas, KeysEvent::Refused { id: 2 }, write(2, 1), write(3, 2)]), ["FROM NOWHERE"]);
        let both = asked(2, &[], &[("a", "2/x"), ("b", "2/x")], &[]);
        assert_eq!(with(&[both, write(2, 1), write(3, 2)]), ["NOT IN ONE PIECE"], "half of it");
    }

    #[test]
    fn tokens_rise_in_the_order_of_the_log() {
        let granted = |id: u64, revision, token| {
            let asked = asked(id, &[], &[("a", &format!("{id}/x"))], &[]);
            [asked, KeysEvent::Told { id, revision, done: true, read: Some(Vec::new()), token: Some(token) }]
        };
        let log = [held(2, &[("a", "1/x")]), held(3, &[("a", "2/x")])];
        let both = |one, other| broken(&[&granted(1, 2, one)[..], &granted(2, 3, other), &log].concat());
        assert_eq!(both(2, 3), [""; 0]);
        assert_eq!(both(2, 2), ["NOT A NEW TOKEN"]);
        assert_eq!(both(3, 2), ["NOT A NEW TOKEN"]);
    }

    #[test]
    fn a_watcher_hears_everything_once() {
        let log = [held(2, &[("a", "1/x")]), held(3, &[("b", "2/x")])];
        let writes = [asked(1, &[], &[("a", "1/x")], &[]), asked(2, &[], &[("b", "2/x")], &[])];
        let heard = |from, changes: &[(u64, &str, &str)], until| {
            let mut events = vec![KeysEvent::Watches { watcher: 7, from }];
            events.extend(changes.iter().map(|(revision, key, value)| KeysEvent::Changed {
                watcher: 7,
                revision: *revision,
                pair: pair(key, value),
            }));
            events.push(KeysEvent::Until { watcher: 7, revision: until });
            let all = [&writes[..], &events, &log].concat();
            broken(&all).is_empty()
        };
        assert!(heard(Some(2), &[(2, "a", "1/x"), (3, "b", "2/x")], 3));
        assert!(heard(Some(3), &[(3, "b", "2/x")], 3));
        assert!(heard(None, &[(2, "a", "1/x"), (3, "b", "2/x")], 3));
        assert!(!heard(Some(2), &[(3, "b", "2/x")], 3), "a gap");
        assert!(!heard(Some(2), &[(3, "b", "2/x"), (2, "a", "1/x")], 3), "another order");
        assert!(!heard(Some(3), &[(2, "a", "1/x"), (3, "b", "2/x")], 3), "a repeat");
        assert!(!heard(None, &[(3, "b", "2/x")], 3), "not all of it");
        assert!(!heard(Some(2), &[(2, "a", "1/x")], 3), "the end is missing");
    }
}
