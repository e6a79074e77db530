//! Converts a broker's log into history events.

use std::collections::HashMap;

use sequor_protocol::{BatchPosition, KeyRange, Offset, ProducerId, TransactionId, batch::Batch};
use sequor_state::{
    entry_effects::{
        AppendOp, AssignedProducerEpoch, ChangeStaged, EntryEffect, FirstAbortedSequence, KeyChanges,
        LoggedOp, Placement,
    },
    keys::kv::KeyWrite,
};

use super::{BatchSummary, HistoryEvent, KvHistoryEvent};

/// Returns the name that a history uses for a session's anonymous producer, which has no name in the log.
#[must_use]
pub fn anonymous_producer_name(id: ProducerId) -> String {
    format!("session {id}")
}

/// Converts the effects of a broker's log into history events, in order.
#[derive(Debug)]
pub struct LogEventConverter {
    broker: u64,
    producer_names: HashMap<ProducerId, String>,
    end: Offset,
    /// The batches that are not placed yet, in the order in which a commit places them.
    staged_batches: HashMap<TransactionId, Vec<Batch>>,
}

impl LogEventConverter {
    /// Creates a converter for the log of this broker.
    #[must_use]
    pub fn new(broker: u64) -> Self {
        Self { broker, producer_names: HashMap::new(), end: Offset(0), staged_batches: HashMap::new() }
    }

    /// Returns the events for an effect: none if histories do not record that kind of effect. `summarize` summarizes a
    /// batch, given its producer's name and its offset.
    ///
    /// # Errors
    /// Returns the error of `summarize`, if it fails.
    pub fn convert_effect<E>(
        &mut self,
        effect: &EntryEffect,
        summarize: impl Fn(&str, Offset, &Batch) -> Result<BatchSummary, E>,
    ) -> Result<Vec<HistoryEvent>, E> {
        let broker = self.broker;
        let mut revision_change = None;
        let event = match effect {
            EntryEffect::OpenProducer(LoggedOp {
                op,
                leader_assignment: AssignedProducerEpoch { id, epoch },
            }) => {
                self.producer_names.insert(*id, op.name.clone());
                HistoryEvent::LogEpoch { broker, producer: op.name.clone(), epoch: epoch.0 }
            }
            EntryEffect::OpenSession(LoggedOp { leader_assignment, .. }) => {
                let producer = anonymous_producer_name(leader_assignment.id);
                self.producer_names.insert(leader_assignment.id, producer.clone());
                HistoryEvent::LogEpoch { broker, producer, epoch: 1 }
            }
            EntryEffect::Append(LoggedOp {
                op: AppendOp { batch, .. },
                leader_assignment: BatchPosition { offset, .. },
            }) => {
                self.end = offset.plus(batch.record_count().into());
                HistoryEvent::LogBatch {
                    broker,
                    batch: summarize(&self.producer_name(batch.producer()), *offset, batch)?,
                }
            }
            EntryEffect::StageBatch(LoggedOp { op, .. }) => {
                let batch = op.batch();
                let staged = self.staged_batches.entry(op.transaction).or_default();
                let previous = staged
                    .iter()
                    .rposition(|it| (it.producer(), it.topic()) == (batch.producer(), batch.topic()));
                staged.insert(previous.map_or(staged.len(), |at| at + 1), batch.clone());

                let producer = self.producer_name(batch.producer());
                HistoryEvent::LogSkip {
                    broker,
                    producer,
                    first: batch.first_sequence().0,
                    end: batch.end_sequence().0,
                }
            }
            EntryEffect::Placement(placed) => return self.convert_placement(&placed.op, summarize),
            EntryEffect::ChangeStaged(LoggedOp {
                op: ChangeStaged::Commit(id) | ChangeStaged::Abort(id) | ChangeStaged::Fail(id, _),
                ..
            }) => {
                self.staged_batches.remove(id);
                return Ok(Vec::new());
            }
            EntryEffect::Resolve(LoggedOp {
                op: abort,
                leader_assignment: FirstAbortedSequence { first },
            }) => {
                let producer = self.producer_name(abort.producer);
                let end = abort.sequence.plus(1);
                HistoryEvent::LogSkip { broker, producer, first: first.0, end: end.0 }
            }
            // A history records the revision of an internal write of the leader, but not its contents.
            EntryEffect::Commit(LoggedOp { op, .. }) if op.is_internal() => {
                let revision = op.base_revision.plus(1).0;
                HistoryEvent::Keys(KvHistoryEvent::LogRevision {
                    broker,
                    revision,
                    write: Vec::new(),
                    ended_session: None,
                })
            }
            EntryEffect::Commit(LoggedOp { op, .. }) if op.idempotency_key.is_some() => {
                let keys = effect.key_changes().map(|change| revision_event(broker, &change, None));
                return Ok(Vec::from_iter(keys));
            }
            EntryEffect::Commit(LoggedOp { op, .. }) => {
                revision_change = effect.key_changes().map(|change| revision_event(broker, &change, None));
                let producer = self.producer_name(op.producer);
                let end = op.first_sequence.plus(op.sequence_count.into());
                HistoryEvent::LogSkip { broker, producer, first: op.first_sequence.0, end: end.0 }
            }
            EntryEffect::EndSession(end) => {
                let keys = effect
                    .key_changes()
                    .map(|change| revision_event(broker, &change, Some(end.op.session.0)));
                return Ok(Vec::from_iter(keys));
            }
            _ => return Ok(Vec::new()),
        };
        Ok([event].into_iter().chain(revision_change).collect())
    }

    /// Returns an event for each batch of a placement.
    fn convert_placement<E>(
        &mut self,
        placement: &Placement,
        summarize: impl Fn(&str, Offset, &Batch) -> Result<BatchSummary, E>,
    ) -> Result<Vec<HistoryEvent>, E> {
        let producer = self.producer_name(placement.producer());
        let mut offset = placement.position_after(0).offset;
        self.end = offset.plus(placement.run().record_count.into());

        let staged = self.staged_batches.entry(placement.run_id().transaction).or_default();
        let mut events = Vec::new();
        for batch in staged.iter() {
            if offset >= self.end {
                break;
            }
            events.push(HistoryEvent::LogPlacement {
                broker: self.broker,
                batch: summarize(&producer, offset, batch)?,
            });
            offset = offset.plus(batch.record_count().into());
        }
        staged.drain(..events.len());
        Ok(events)
    }

    /// Returns the event for the end of the log.
    #[must_use]
    pub fn end(self) -> HistoryEvent {
        HistoryEvent::LogEnd { broker: self.broker, end: self.end.0 }
    }

    fn producer_name(&self, id: ProducerId) -> String {
        self.producer_names.get(&id).cloned().unwrap_or_else(|| format!("#{id}"))
    }
}

/// Returns the event for a change of keys. For a deleted key range, the event names only the start of the range.
fn revision_event(broker: u64, change: &KeyChanges<'_>, ended: Option<u64>) -> HistoryEvent {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut begin = 0;
    let pair = |written: &KeyWrite| match written {
        KeyWrite::Put { key, bytes, .. } => {
            let value = begin..begin + *bytes as usize;
            begin = value.end;
            (text(key), Some(text(&change.concatenated_values[value])))
        }
        KeyWrite::Delete { keys: KeyRange::One(key) | KeyRange::Between { from: key, .. }, .. } => {
            (text(key), None)
        }
    };

    let write = change.key_writes.iter().map(pair).collect();
    HistoryEvent::Keys(KvHistoryEvent::LogRevision {
        broker,
        revision: change.prev_revision.plus(1).0,
        write,
        ended_session: ended,
    })
}
