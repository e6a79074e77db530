//! Checks key-value requests by comparing their responses with a simple model: a map from keys to values.
//!
//! Every response names the revision at which it holds, so the checker does not have to search for a valid order. The
//! log lists the changes of each revision, and the model applies them in order. Each response must match the model at
//! its revision.
//!
//! Given the revisions, linearizability needs only a check of real-time order: a response must not be older than any
//! revision that some client had seen when the request was sent.
//!
//! Each written value starts with the ID of the request that wrote it, as in `17/a`. So the checker knows the request
//! behind each revision, even if no client learned the outcome.

use std::collections::{BTreeMap, HashMap};

use super::{KeyValuePair, KvHistoryEvent, KvHistoryRequest, KvViolation, lock_and_counter_checks};

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
enum RequestOutcome {
    Unknown,
    Rejected,
    Response { revision: u64, succeeded: bool, read: Option<Vec<Option<String>>>, token: Option<u64> },
}

/// The changes that a watcher received between two progress notifications.
#[derive(Clone, Debug)]
struct WatchInterval {
    watcher_id: u64,
    /// The first revision of these changes. `None` if they start with a snapshot.
    start_revision: Option<u64>,
    changes: Vec<(u64, KeyValuePair)>,
    end_revision: u64,
}

/// Checks the key-value events of a history against a model.
#[derive(Debug, Default)]
pub(super) struct KvChecker {
    requests_by_id: BTreeMap<u64, (KvHistoryRequest, u64, RequestOutcome)>,
    /// The newest revision that any client has seen.
    max_seen_revision: u64,
    logged_writes_by_revision: Vec<(u64, Vec<KeyValuePair>)>,
    /// Maps each revision at which a session ended to that session's ID.
    ended_session_by_revision: BTreeMap<u64, u64>,
    reference_broker: Option<u64>,
    /// For each broker other than the reference broker, the number of revisions of its log that were compared.
    compared_count_by_broker: HashMap<u64, usize>,
    open_interval_by_watcher: BTreeMap<u64, WatchInterval>,
    closed_watch_intervals: Vec<WatchInterval>,
}

impl KvChecker {
    /// Consumes the next event. Returns a violation if it contradicts earlier events.
    pub(super) fn process_event(&mut self, event: &KvHistoryEvent) -> Option<KvViolation> {
        match event {
            KvHistoryEvent::Request { id, request } => {
                let known = request.min_revision.unwrap_or(self.max_seen_revision);
                let before =
                    self.requests_by_id.insert(*id, (request.clone(), known, RequestOutcome::Unknown));
                before.map(|_| KvViolation::Malformed(format!("request {id} is sent twice")))
            }
            KvHistoryEvent::Response { id, revision, succeeded: done, read, token } => {
                let outcome = RequestOutcome::Response {
                    revision: *revision,
                    succeeded: *done,
                    read: read.clone(),
                    token: *token,
                };
                let known = self.record_outcome(*id, outcome)?;
                self.max_seen_revision = self.max_seen_revision.max(*revision);
                (*revision < known).then_some(KvViolation::Stale { id: *id, reported: *revision, known })
            }
            KvHistoryEvent::Rejected { id } => self.record_outcome(*id, RequestOutcome::Rejected).and(None),
            KvHistoryEvent::WatchStarted { watcher, from } => {
                let interval = WatchInterval {
                    watcher_id: *watcher,
                    start_revision: *from,
                    changes: Vec::new(),
                    end_revision: 0,
                };
                self.open_interval_by_watcher.insert(*watcher, interval);
                None
            }
            KvHistoryEvent::WatchReset { watcher } => self.update_watcher(*watcher, |interval| {
                interval.changes.clear();
                interval.start_revision = None;
            }),
            KvHistoryEvent::WatchChange { watcher, revision, pair } => {
                self.max_seen_revision = self.max_seen_revision.max(*revision);
                self.update_watcher(*watcher, |interval| interval.changes.push((*revision, pair.clone())))
            }
            KvHistoryEvent::WatchProgress { watcher, revision } => {
                self.max_seen_revision = self.max_seen_revision.max(*revision);
                let next = WatchInterval {
                    watcher_id: *watcher,
                    start_revision: Some(revision + 1),
                    changes: Vec::new(),
                    end_revision: 0,
                };
                let interval = self.open_interval_by_watcher.insert(*watcher, next);
                self.closed_watch_intervals
                    .extend(interval.map(|open| WatchInterval { end_revision: *revision, ..open }));
                None
            }
            KvHistoryEvent::LogRevision { broker, revision, write, ended_session: ended } => {
                self.ended_session_by_revision.extend(ended.map(|session| (*revision, session)));
                self.on_log_revision(*broker, *revision, write)
            }
        }
    }

    fn update_watcher(&mut self, watcher: u64, then: impl FnOnce(&mut WatchInterval)) -> Option<KvViolation> {
        match self.open_interval_by_watcher.get_mut(&watcher) {
            Some(interval) => then(interval),
            None => {
                return Some(KvViolation::Malformed(format!(
                    "watcher {watcher} receives events but was never started"
                )));
            }
        }
        None
    }

    /// Records the outcome of a request. Returns the newest revision that was known when it was sent, or `None` if it
    /// read at an explicit revision.
    fn record_outcome(&mut self, id: u64, outcome: RequestOutcome) -> Option<u64> {
        let (request, known, open) = self.requests_by_id.get_mut(&id)?;
        *open = outcome;
        request.at.is_none().then_some(*known)
    }

    fn on_log_revision(&mut self, broker: u64, revision: u64, write: &[KeyValuePair]) -> Option<KvViolation> {
        if *self.reference_broker.get_or_insert(broker) == broker {
            self.logged_writes_by_revision.push((revision, write.to_vec()));
            return None;
        }

        let at = self.compared_count_by_broker.entry(broker).or_default();
        *at += 1;
        let is_same = self
            .logged_writes_by_revision
            .get(*at - 1)
            .is_some_and(|(number, held)| *number == revision && held == write);
        (!is_same).then_some(KvViolation::LogsDiffer { broker, revision })
    }

    /// Replays the log, and returns all violations.
    pub(super) fn run_final_checks(&self) -> Vec<KvViolation> {
        let mut violations =
            lock_and_counter_checks::check_locks_and_counters(&self.logged_writes_by_revision);
        // For each revision, the responses at that revision whose requests wrote nothing.
        let mut responses: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (id, (request, _, outcome)) in &self.requests_by_id {
            if let RequestOutcome::Response { revision, succeeded: done, .. } = outcome
                && (!*done || request.write.is_empty())
            {
                responses.entry(*revision).or_default().push(*id);
            }
        }

        let mut state = KvModel::default();
        let mut revisions = BTreeMap::new();
        let mut last_token = 0;
        self.check_responses(&responses.remove(&1).unwrap_or_default(), &state, &mut violations);

        for (revision, write) in &self.logged_writes_by_revision {
            let revision = *revision;
            match self.ended_session_by_revision.get(&revision) {
                _ if write.is_empty() => {}
                Some(session) => {
                    if *write != state.session_expiry_deletions(*session) {
                        violations.push(KvViolation::WrongExpiry { session: *session, revision });
                    }
                    state.apply(revision, write, None);
                }
                None => {
                    self.check_writes_match_request(
                        revision,
                        write,
                        &state,
                        &mut revisions,
                        &mut last_token,
                        &mut violations,
                    );
                    let request = writer_request_id(write).and_then(|id| self.requests_by_id.get(&id));
                    state.apply(revision, write, request.and_then(|(invoked, ..)| invoked.lease));
                }
            }
            self.check_responses(&responses.remove(&revision).unwrap_or_default(), &state, &mut violations);
        }

        for (id, (request, _, outcome)) in &self.requests_by_id {
            if let RequestOutcome::Response { revision, succeeded: true, .. } = outcome
                && !request.write.is_empty()
                && revisions.get(id) != Some(revision)
            {
                violations.push(KvViolation::Lost { id: *id, revision: *revision });
            }
        }

        // The remaining responses report revisions that are not in the log, so those revisions were lost.
        let beyond =
            responses.into_iter().flat_map(|(revision, ids)| ids.into_iter().map(move |id| (id, revision)));
        violations.extend(beyond.map(|(id, revision)| KvViolation::Lost { id, revision }));
        violations.extend(
            self.closed_watch_intervals.iter().filter_map(|interval| self.check_watch_interval(interval)),
        );
        violations
    }

    /// Checks the writes of a revision against the request that made them. `revisions` maps each request that was
    /// applied so far to its revision.
    fn check_writes_match_request(
        &self,
        revision: u64,
        write: &[KeyValuePair],
        state: &KvModel,
        revisions: &mut BTreeMap<u64, u64>,
        last_token: &mut u64,
        violations: &mut Vec<KvViolation>,
    ) {
        let request = writer_request_id(write).and_then(|id| Some((id, self.requests_by_id.get(&id)?)));
        let Some((id, (request, known, outcome))) =
            request.filter(|(_, (.., outcome))| *outcome != RequestOutcome::Rejected)
        else {
            return violations.push(KvViolation::Phantom { revision });
        };

        if *revisions.entry(id).or_insert(revision) != revision {
            violations.push(KvViolation::Duplicated { id, revision });
        }

        let is_atomic =
            state.compares_hold(&request.when) && state.without_noop_deletes(&request.write) == *write;
        if !is_atomic {
            violations.push(KvViolation::NotAtomic { id, revision });
        }
        if revision <= *known {
            violations.push(KvViolation::Stale { id, reported: revision, known: *known });
        }
        if let RequestOutcome::Response { read: Some(read), .. } = outcome
            && *read != state.read(&request.read)
        {
            violations.push(KvViolation::WrongResponse { id, revision });
        }

        if let RequestOutcome::Response { token: Some(token), .. } = *outcome {
            let before = std::mem::replace(last_token, token);
            if token <= before {
                violations.push(KvViolation::TokenReused { id, token, before });
            }
        }
    }

    fn check_responses(&self, ids: &[u64], state: &KvModel, violations: &mut Vec<KvViolation>) {
        for id in ids {
            let (request, _, RequestOutcome::Response { revision, succeeded: done, read, .. }) =
                &self.requests_by_id[id]
            else {
                continue;
            };
            if read.as_ref().is_some_and(|read| *read != state.read(&request.read))
                || *done != state.compares_hold(&request.when)
            {
                violations.push(KvViolation::WrongResponse { id: *id, revision: *revision });
            }
        }
    }

    fn check_watch_interval(
        &self,
        WatchInterval { watcher_id: watcher, start_revision: from, changes, end_revision: until }: &WatchInterval,
    ) -> Option<KvViolation> {
        let up_to = self.logged_writes_by_revision.iter().take_while(|(revision, _)| revision <= until);
        let mut expected: Vec<(u64, KeyValuePair)> = match from {
            Some(from) => {
                let due = up_to.filter(|(revision, _)| revision >= from);
                due.flat_map(|(revision, write)| write.iter().map(|pair| (*revision, pair.clone()))).collect()
            }
            None => {
                let mut state = KvModel::default();
                up_to.for_each(|(revision, write)| state.apply(*revision, write, None));
                let entries = state.0.into_iter();
                entries.map(|(key, (value, modified, _))| (modified, (key, Some(value)))).collect()
            }
        };

        let mut received = changes.clone();
        if from.is_some() {
            // The changes of one revision may come in any order, but revisions must ascend.
            if !received.is_sorted_by_key(|(revision, _)| *revision) {
                expected.clear();
            }
        }

        received.sort();
        expected.sort();
        let same = received.iter().zip(&expected).take_while(|(actual, expected)| actual == expected).count();
        let received = received.get(same).cloned();
        let expected = expected.get(same).cloned();
        let watcher = *watcher;
        let revision = *until;
        (received != expected).then_some(KvViolation::WrongWatchEvent {
            watcher,
            revision,
            received,
            expected,
        })
    }
}

/// Returns the ID of the request that made these writes.
fn writer_request_id(write: &[KeyValuePair]) -> Option<u64> {
    write.iter().find_map(|(_, value)| value.as_ref()?.split('/').next()?.parse().ok())
}

/// The reference model of the key-value view. Maps each key to its value, the revision that wrote it, and its lease.
#[derive(Debug, Default)]
struct KvModel(BTreeMap<String, (String, u64, Option<u64>)>);

impl KvModel {
    fn value(&self, key: &str) -> Option<String> {
        self.0.get(key).map(|(value, ..)| value.clone())
    }

    fn compares_hold(&self, when: &[KeyValuePair]) -> bool {
        when.iter().all(|(key, value)| self.value(key) == *value)
    }

    fn read(&self, keys: &[String]) -> Vec<Option<String>> {
        keys.iter().map(|key| self.value(key)).collect()
    }

    /// Returns these writes, without the deletions of keys that do not exist.
    fn without_noop_deletes(&self, write: &[KeyValuePair]) -> Vec<KeyValuePair> {
        write.iter().filter(|(key, value)| value.is_some() || self.0.contains_key(key)).cloned().collect()
    }

    /// Returns the deletions that the end of a session must make.
    fn session_expiry_deletions(&self, session: u64) -> Vec<KeyValuePair> {
        let own = self.0.iter().filter(|(_, (_, _, lease))| *lease == Some(session));
        own.map(|(key, _)| (key.clone(), None)).collect()
    }

    fn apply(&mut self, revision: u64, write: &[KeyValuePair], lease: Option<u64>) {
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

    fn pair(key: &str, value: &str) -> KeyValuePair {
        (key.to_owned(), (!value.is_empty()).then(|| value.to_owned()))
    }

    fn request_event(
        id: u64,
        when: &[(&str, &str)],
        write: &[(&str, &str)],
        read: &[&str],
    ) -> KvHistoryEvent {
        let pairs = |pairs: &[(&str, &str)]| pairs.iter().map(|(key, value)| pair(key, value)).collect();
        let read = read.iter().map(|key| (*key).to_owned()).collect();
        KvHistoryEvent::Request {
            id,
            request: KvHistoryRequest {
                when: pairs(when),
                write: pairs(write),
                read,
                ..KvHistoryRequest::default()
            },
        }
    }

    fn response_event(id: u64, revision: u64, done: bool, read: &[&str]) -> KvHistoryEvent {
        let read = read.iter().map(|value| pair("", value).1).collect();
        KvHistoryEvent::Response { id, revision, succeeded: done, read: Some(read), token: None }
    }

    fn log_event(revision: u64, write: &[(&str, &str)]) -> KvHistoryEvent {
        KvHistoryEvent::LogRevision {
            broker: 1,
            revision,
            write: write.iter().map(|(key, value)| pair(key, value)).collect(),
            ended_session: None,
        }
    }

    /// Returns the label of each violation that the checker finds.
    fn violations(events: &[KvHistoryEvent]) -> Vec<String> {
        let mut checker = KvChecker::default();
        let mut broken: Vec<_> = events.iter().filter_map(|event| checker.process_event(event)).collect();
        broken.extend(checker.run_final_checks());
        broken.iter().map(|broken| broken.to_string().split(':').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn valid_history_has_no_violations() {
        let valid = [
            request_event(1, &[("a", "")], &[("a", "1/x"), ("b", "")], &["a"]),
            response_event(1, 2, true, &[""]),
            request_event(2, &[("a", "")], &[("a", "2/x")], &["a"]),
            response_event(2, 2, false, &["1/x"]),
            request_event(3, &[], &[("a", ""), ("b", "3/y")], &[]),
            request_event(4, &[], &[], &["a", "b"]),
            response_event(4, 3, true, &["", "3/y"]),
            log_event(2, &[("a", "1/x")]),
            log_event(3, &[("a", ""), ("b", "3/y")]),
        ];
        assert_eq!(violations(&valid), [""; 0]);
    }

    #[test]
    fn each_kind_of_violation_is_detected() {
        let put = |id: u64, revision| {
            [
                request_event(id, &[], &[("a", &format!("{id}/x"))], &[]),
                response_event(id, revision, true, &[]),
            ]
        };

        let write = |revision, id: u64| log_event(revision, &[("a", &format!("{id}/x"))]);
        let first = put(1, 2);
        let with = |more: &[KvHistoryEvent]| violations(&[&first[..], more].concat());
        assert_eq!(with(&[]), ["LOST"]);
        assert_eq!(with(&[write(2, 1), write(3, 1)]), ["DUPLICATED"]);
        assert_eq!(with(&[write(2, 1), write(3, 9)]), ["PHANTOM"]);
        assert_eq!(
            with(&[request_event(2, &[], &[], &["a"]), response_event(2, 1, true, &[""]), write(2, 1)]),
            ["STALE"]
        );
        assert_eq!(
            with(&[request_event(2, &[], &[], &["a"]), response_event(2, 2, true, &[""]), write(2, 1)]),
            ["WRONG RESPONSE"]
        );

        let cas = request_event(2, &[("a", "")], &[("a", "2/x")], &[]);
        assert_eq!(
            with(&[cas.clone(), write(2, 1), write(3, 2)]),
            ["NOT ATOMIC"],
            "evaluated on a stale state"
        );
        assert_eq!(with(&[cas, KvHistoryEvent::Rejected { id: 2 }, write(2, 1), write(3, 2)]), ["PHANTOM"]);
        let both = request_event(2, &[], &[("a", "2/x"), ("b", "2/x")], &[]);
        assert_eq!(with(&[both, write(2, 1), write(3, 2)]), ["NOT ATOMIC"], "only half of the writes");
    }

    #[test]
    fn fencing_tokens_must_increase_in_log_order() {
        let granted = |id: u64, revision, token| {
            let request = request_event(id, &[], &[("a", &format!("{id}/x"))], &[]);
            [
                request,
                KvHistoryEvent::Response {
                    id,
                    revision,
                    succeeded: true,
                    read: Some(Vec::new()),
                    token: Some(token),
                },
            ]
        };

        let log = [log_event(2, &[("a", "1/x")]), log_event(3, &[("a", "2/x")])];
        let both = |one, other| violations(&[&granted(1, 2, one)[..], &granted(2, 3, other), &log].concat());
        assert_eq!(both(2, 3), [""; 0]);
        assert_eq!(both(2, 2), ["TOKEN REUSED"]);
        assert_eq!(both(3, 2), ["TOKEN REUSED"]);
    }

    #[test]
    fn watcher_must_receive_each_change_once_in_order() {
        let log = [log_event(2, &[("a", "1/x")]), log_event(3, &[("b", "2/x")])];
        let writes =
            [request_event(1, &[], &[("a", "1/x")], &[]), request_event(2, &[], &[("b", "2/x")], &[])];
        let is_valid = |from, changes: &[(u64, &str, &str)], until| {
            let mut events = vec![KvHistoryEvent::WatchStarted { watcher: 7, from }];
            events.extend(changes.iter().map(|(revision, key, value)| KvHistoryEvent::WatchChange {
                watcher: 7,
                revision: *revision,
                pair: pair(key, value),
            }));
            events.push(KvHistoryEvent::WatchProgress { watcher: 7, revision: until });
            let all = [&writes[..], &events, &log].concat();
            violations(&all).is_empty()
        };
        assert!(is_valid(Some(2), &[(2, "a", "1/x"), (3, "b", "2/x")], 3));
        assert!(is_valid(Some(3), &[(3, "b", "2/x")], 3));
        assert!(is_valid(None, &[(2, "a", "1/x"), (3, "b", "2/x")], 3));
        assert!(!is_valid(Some(2), &[(3, "b", "2/x")], 3), "a gap");
        assert!(!is_valid(Some(2), &[(3, "b", "2/x"), (2, "a", "1/x")], 3), "another order");
        assert!(!is_valid(Some(3), &[(2, "a", "1/x"), (3, "b", "2/x")], 3), "a repeat");
        assert!(!is_valid(None, &[(3, "b", "2/x")], 3), "not all of it");
        assert!(!is_valid(Some(2), &[(2, "a", "1/x")], 3), "the end is missing");
    }
}
