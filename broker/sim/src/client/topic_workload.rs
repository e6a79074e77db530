//! The topic workload of a simulated client. It changes topics and retention rules, appends to several topics in one
//! transaction, searches them, and has one reader of any kind at a time. The client's producer also writes to the
//! topics (`record_content.rs`).
//!
//! All clients share a few topics, so that their changes conflict. `checks/topic_checker.rs` checks the results.

use std::collections::{BTreeMap, BTreeSet};

use rand_chacha::ChaCha8Rng;
use sequor_broker::core::time::MonotonicTime;
use sequor_client::core::{
    BatchOutcome, CallId, ClientCoreEvent, LocalProducerId, LocalSubscriptionId, TargetBroker, Transaction,
};
use sequor_protocol::{
    ChangeTopicRequest, Compare, CompareOp, GetEndRequest, ListTopicsRequest, Offset, OffsetSpec, Response,
    Sequence, SetRetentionRuleRequest, TopicChange, TopicInfo, TopicRetention,
};

use super::{NEVER, SimClient, TIMEOUT_US, history_recorder::HistoryRecorder, record_content};
use crate::{
    checks::{
        invariants::InvariantViolation,
        reader_checker::{CheckedReader, Selection, SkippedRemovals},
        topic_checker::TopicChecker,
    },
    consistency_check::{HistoryEvent, OffsetRange, anonymous_producer_name},
    random::{chance_per_mille, pick, random_in_range},
};

/// The topics, each with the retention that it has most of the time.
pub(super) const TOPICS: [(&str, TopicRetention); 5] = [
    ("log", TopicRetention::Inherited),
    ("kept/forever", TopicRetention::FOREVER),
    ("sized", TopicRetention::Own { age_ms: None, bytes: Some(12 << 10) }),
    ("kept/aged", TopicRetention::Own { age_ms: Some(15_000), bytes: None }),
    (OFTEN_DELETED_TOPIC, TopicRetention::Own { age_ms: Some(4_000), bytes: Some(4 << 10) }),
];
const OFTEN_DELETED_TOPIC: &str = "temporary";
/// Longest pause between two actions, in microseconds.
const PAUSE_US_MAX: u64 = 2_000_000;
/// The pauses are at most this many times as long as those between the steps of the client's staged transactions.
const STAGING_PAUSE_FACTOR: u64 = 6;
/// Share of the actions, per mille, that replace the reader.
const NEW_READERS_PER_MILLE: u64 = 300;
/// Share of the actions, per mille, that are transactions. The remaining ones list the topics, and then change
/// and search them.
const TRANSACTIONS_PER_MILLE: u64 = 300;
/// Share of the readers, per mille, that filter by the staging producer or by a key, if the client stages transactions.
const STAGING_READERS_PER_MILLE: u64 = 300;
/// Share of the other readers, per mille, that read a producer instead of a topic.
const PRODUCER_READERS_PER_MILLE: u64 = 200;
/// Share of the other readers, per mille, that read a prefix.
const PREFIX_READERS_PER_MILLE: u64 = 300;
const PREFIXES: [&str; 4] = ["", "kept/", "kept/forever#", "temporary#"];
/// Share of the other readers, per mille, that read the whole log.
const LOG_READERS_PER_MILLE: u64 = 200;
/// Share of the listings, per mille, after which the client sets or removes a retention rule.
const RULE_CHANGES_PER_MILLE: u64 = 200;
/// The prefixes of the rules. Three of them compete for the topic that usually inherits its retention.
const RULE_PREFIXES: [&str; 5] = ["", "l", "log", "kept/", "temp"];
/// Maximum time that a search goes back from the last write of its topic, in milliseconds.
const SEARCH_BACK_MS_MAX: u64 = 30_000;
const TRANSACTION_RECORDS: (u64, u64) = (1, 4);

/// The state of a client's topic workload.
#[derive(Debug, Default)]
pub(super) struct TopicWorkload {
    reader: Option<(LocalSubscriptionId, CheckedReader)>,
    /// All subscriptions of the workload. Events for abandoned ones may still arrive.
    subscriptions: BTreeSet<LocalSubscriptionId>,
    /// The transactions without an outcome. Each record has an attempt ID in the history, and a topic.
    in_flight_txns: BTreeMap<(LocalProducerId, Sequence), Vec<(u64, &'static str)>>,
    /// The searches in flight, each with its topic and the point to find.
    pending_offset_lookups: BTreeMap<CallId, (TopicInfo, OffsetSpec)>,
    /// The topics, as the client has last listed them.
    listed_topics: Vec<TopicInfo>,
    next_action_at: MonotonicTime,
}

impl TopicWorkload {
    /// Returns whether the reader has got everything.
    pub(super) fn is_reader_caught_up(&self, checker: &TopicChecker) -> bool {
        self.reader.as_ref().is_none_or(|(_, reader)| checker.is_caught_up(reader))
    }

    fn topic_info(&self, name: &str) -> Option<&TopicInfo> {
        self.listed_topics.iter().find(|info| info.name == name)
    }
}

impl SimClient {
    /// Takes the next action if it is due. Returns the time of the following one.
    pub(super) fn run_topic_workload(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<MonotonicTime, InvariantViolation> {
        if self.has_fault_phase_ended {
            return Ok(NEVER);
        }

        if self.topic_workload.next_action_at <= now {
            let pause_us_max = self
                .staging
                .pause_us_max
                .map_or(PAUSE_US_MAX, |step| PAUSE_US_MAX.min(STAGING_PAUSE_FACTOR * step));
            self.topic_workload.next_action_at = now + random_in_range(&mut self.random, (0, pause_us_max));
            let draw = random_in_range(&mut self.random, (0, 999));
            if draw < NEW_READERS_PER_MILLE {
                let reader = self.random_reader(&recorder.topic_checker);
                self.replace_reader(now, reader);
            } else if draw < NEW_READERS_PER_MILLE + TRANSACTIONS_PER_MILLE {
                self.transact_on_topics(now, recorder)?;
            } else {
                let deadline = self.random_deadline(now, TIMEOUT_US);
                let list = ListTopicsRequest { from: String::new(), limit: u32::MAX };
                self.core.call(self.local_time(now), list, deadline);
            }
        }
        Ok(self.topic_workload.next_action_at)
    }

    /// Returns a random reader. Half of the readers start at offset 0.
    fn random_reader(&mut self, checker: &TopicChecker) -> CheckedReader {
        let mut end = self.core.subscription_position(self.subscription);
        let selection = if let Some(name) = self.staging.producer_name()
            && chance_per_mille(&mut self.random, STAGING_READERS_PER_MILLE)
        {
            pick(&mut self.random, &[Selection::Producer(name.clone()), Selection::Keys("k\x07")]).clone()
        } else if !self.is_anonymous && chance_per_mille(&mut self.random, PRODUCER_READERS_PER_MILLE) {
            Selection::Producer(self.name.clone())
        } else if chance_per_mille(&mut self.random, PREFIX_READERS_PER_MILLE) {
            let prefix = *pick(&mut self.random, &PREFIXES);
            Selection::Prefix(prefix)
        } else if chance_per_mille(&mut self.random, LOG_READERS_PER_MILLE) {
            Selection::Log
        } else {
            let (name, _) = *pick(&mut self.random, &TOPICS);
            end = self.topic_workload.topic_info(name).map(|info| info.end);
            Selection::Topic(name, None)
        };
        let skipped = *pick(
            &mut self.random,
            &[SkippedRemovals::NONE, checker.removals_so_far(), SkippedRemovals::ALL],
        );
        let last = end.filter(|_| chance_per_mille(&mut self.random, 500)).unwrap_or_default();
        CheckedReader {
            selection,
            skipped,
            next_offset: Offset(random_in_range(&mut self.random, (0, last.0))),
        }
    }

    fn replace_reader(&mut self, now: MonotonicTime, reader: CheckedReader) {
        let subscription =
            self.core.subscribe_filtered(self.local_time(now), reader.next_offset, reader.filter());
        self.topic_workload.subscriptions.insert(subscription);
        if let Some((previous, _)) = self.topic_workload.reader.replace((subscription, reader)) {
            self.core.unsubscribe(previous);
        }
    }

    /// Sends a transaction that compares the end of a topic, and appends records to random topics. It uses the session
    /// of the key-value workload.
    fn transact_on_topics(
        &mut self,
        now: MonotonicTime,
        recorder: &mut HistoryRecorder,
    ) -> Result<(), InvariantViolation> {
        let Some((key, producer, first)) = self.kv_workload.current_session() else { return Ok(()) };
        let (compared, _) = *pick(&mut self.random, &TOPICS);
        let operators = [CompareOp::Equal, CompareOp::NotEqual, CompareOp::Less, CompareOp::Greater];
        let operator = *pick(&mut self.random, &operators);
        let end = self.topic_workload.topic_info(compared).map(|info| info.end).unwrap_or_default();
        let topic_id = self.topic_workload.topic_info(compared).map(|info| info.id);
        let mut transaction = Transaction::new().when(match operator {
            CompareOp::Equal => Compare::TopicUnchanged { topic: compared.into(), id: topic_id, end },
            _ => Compare::TopicEnd(compared.into(), operator, end),
        });
        let name = anonymous_producer_name(producer);
        let mut attempts = Vec::new();
        let mut events = Vec::new();

        // The first sequence number belongs to the transaction itself.
        for sequence in (1..=random_in_range(&mut self.random, TRANSACTION_RECORDS)).map(|at| first.plus(at))
        {
            let id = recorder.next_id();
            let (topic, _) = *pick(&mut self.random, &TOPICS);
            let record = record_content::record(&name, sequence).with_topic(topic);
            transaction = transaction.append(&record).expect("a few small records fit");

            let digest = record_content::digest(&name, sequence, &record);
            let producer = name.clone();
            events.push(HistoryEvent::Invoked {
                id,
                producer,
                epoch: 1,
                first: sequence.0,
                count: 1,
                digest,
            });
            attempts.push((id, topic));
        }

        if !self.try_send_session_txn(now, transaction) {
            return Ok(());
        }

        recorder.topic_checker.record_txn_compare((producer, first), (compared, operator, end, topic_id));
        self.topic_workload.in_flight_txns.insert((key, first), attempts);
        events.iter().try_for_each(|event| recorder.record(event))
    }

    /// Gives each topic its usual retention, or else sometimes changes a random one.
    fn configure_or_mutate_topics(&mut self, now: MonotonicTime) {
        let chosen = pick(&mut self.random, &TOPICS).0;
        for (name, usual) in TOPICS {
            let change = match self.topic_workload.topic_info(name) {
                None if name == OFTEN_DELETED_TOPIC => {
                    Some(TopicChange::CreateWithSubtopics(usual, ["1".into()].into()))
                }
                None => chance_per_mille(&mut self.random, 500).then_some(TopicChange::Create(usual)),
                Some(info) if info.retention != usual => Some(TopicChange::SetRetention(info.id, usual)),
                Some(info) if name == chosen => random_topic_change(&mut self.random, info),
                Some(_) => None,
            };
            if let Some(change) = change {
                let deadline = self.random_deadline(now, TIMEOUT_US);
                self.core.call(
                    self.local_time(now),
                    ChangeTopicRequest { name: name.into(), change },
                    deadline,
                );
            }
        }
    }

    fn maybe_change_retention_rule(&mut self, now: MonotonicTime) {
        if chance_per_mille(&mut self.random, RULE_CHANGES_PER_MILLE) {
            let prefix = (*pick(&mut self.random, &RULE_PREFIXES)).to_owned();
            let is_removed = chance_per_mille(&mut self.random, 300);
            let retention =
                if is_removed { TopicRetention::Inherited } else { pick(&mut self.random, &TOPICS).1 };
            let deadline = self.random_deadline(now, TIMEOUT_US);
            self.core.call(
                self.local_time(now),
                SetRetentionRuleRequest { may_shorten: true, prefix, retention },
                deadline,
            );
        }
    }

    /// Asks any broker for the offset of a random topic at a past time, or at a log offset.
    fn send_random_offset_lookup(&mut self, now: MonotonicTime) {
        let Some(info) = self.topic_workload.topic_info(pick(&mut self.random, &TOPICS).0).cloned() else {
            return;
        };

        let read = self.core.subscription_position(self.subscription).unwrap_or_default();
        let at = match info.last_write_ms.filter(|_| chance_per_mille(&mut self.random, 500)) {
            Some(last) => OffsetSpec::Time(
                last.saturating_sub(random_in_range(&mut self.random, (0, SEARCH_BACK_MS_MAX))),
            ),
            None => OffsetSpec::Offset(Offset(random_in_range(&mut self.random, (0, read.0)))),
        };
        let request = GetEndRequest { at, topic: Some(info.name.clone()) };
        let deadline = self.random_deadline(now, TIMEOUT_US);
        let call =
            self.core.call_to(self.local_time(now), TargetBroker::Any { stale: false }, request, deadline);
        self.topic_workload.pending_offset_lookups.insert(call, (info, at));
    }

    /// Handles an event of the topic workload. Returns the event if another part of the client needs it.
    pub(super) fn handle_topic_event(
        &mut self,
        now: MonotonicTime,
        event: ClientCoreEvent,
        recorder: &mut HistoryRecorder,
    ) -> Result<Option<ClientCoreEvent>, InvariantViolation> {
        let TopicWorkload {
            reader,
            subscriptions,
            in_flight_txns,
            pending_offset_lookups,
            listed_topics,
            ..
        } = &mut self.topic_workload;

        match event {
            ClientCoreEvent::CallSucceeded { response: Response::ListTopics(page), .. } => {
                *listed_topics = page.topics;
                if !self.has_fault_phase_ended {
                    self.configure_or_mutate_topics(now);
                    self.maybe_change_retention_rule(now);
                    self.send_random_offset_lookup(now);
                }
            }
            ClientCoreEvent::CallSucceeded { call, response: Response::GetEnd(found) }
                if let Some((info, at)) = pending_offset_lookups.remove(&call) =>
            {
                recorder.topic_checker.check_offset_lookup(&info, at, found)?;
            }
            ClientCoreEvent::CallFailed { call, .. } if pending_offset_lookups.remove(&call).is_some() => {}
            ClientCoreEvent::Records { subscription, batches, next, .. }
                if subscriptions.contains(&subscription) =>
            {
                if let Some((_, reader)) = reader.as_mut().filter(|(current, _)| *current == subscription) {
                    recorder.topic_checker.check_read_and_advance(reader, &batches, next)?;
                }
            }
            ClientCoreEvent::SubscriptionEnded { subscription, reason }
                if subscriptions.contains(&subscription) =>
            {
                if let Some((_, mut ended)) = reader.take_if(|(current, _)| *current == subscription) {
                    recorder.topic_checker.check_failure_and_resume(&mut ended, &reason)?;
                    self.replace_reader(now, ended);
                }
            }
            ClientCoreEvent::WriteFinished { producer, first, ref outcome, .. } => {
                if let Some(attempts) = in_flight_txns.remove(&(producer, first)) {
                    record_txn_outcome(&attempts, outcome, recorder)?;
                }
                return Ok(Some(event));
            }
            other => return Ok(Some(other)),
        }
        Ok(None)
    }
}

/// Returns a random change to a topic, or none.
fn random_topic_change(random: &mut ChaCha8Rng, info: &TopicInfo) -> Option<TopicChange> {
    let deletions = if info.name == OFTEN_DELETED_TOPIC { 70 } else { 3 };
    match random_in_range(random, (0, 99)) {
        draw if draw < deletions => Some(TopicChange::Delete(info.id)),
        65..70 => Some(TopicChange::AddSubtopics(info.id, ["1".into(), "2".into()].into())),
        70..80 => {
            Some(TopicChange::Trim(info.id, Offset(random_in_range(random, (info.first.0, info.end.0)))))
        }
        80..83 => Some(TopicChange::Trim(info.id, info.end)),
        83.. => Some(TopicChange::SetRetention(info.id, pick(random, &TOPICS).1)),
        _ => None,
    }
}

/// Records the outcome of each record of a transaction, if it is known.
fn record_txn_outcome(
    attempts: &[(u64, &str)],
    outcome: &BatchOutcome,
    recorder: &mut HistoryRecorder,
) -> Result<(), InvariantViolation> {
    let written = match outcome {
        BatchOutcome::TxnCommitted(response) => response.offset.map(|offset| (offset, response)),
        BatchOutcome::Failed(_) => None,
        _ => return Ok(()),
    };
    let Some((mut offset, response)) = written else {
        let rejected = |id| HistoryEvent::Rejected { id, reason: "the transaction appended nothing".into() };
        return attempts.iter().try_for_each(|(id, _)| recorder.record(&rejected(*id)));
    };

    for (at, batch) in attempts.chunk_by(|(_, topic), (_, next)| topic == next).enumerate() {
        recorder.topic_checker.record_acked_offsets(offset, response.topic_offsets.get(at).copied());
        for &(id, _) in batch {
            let ranges = vec![OffsetRange { offset: offset.0, count: 1 }];
            recorder.record(&HistoryEvent::Written { id, ranges, duplicate: response.duplicate })?;
            offset = offset.plus(1);
        }
    }
    Ok(())
}
