//! Turns the log of a broker into the events of a history.

use std::array;
use std::collections::HashMap;
use std::iter::Flatten;

use sequor_protocol::batch::Batch;
use sequor_protocol::{Keys, Offset, ProducerId};
use sequor_state::effect::{Done, Effect, From, Granted, KeysChange, Place, Write};
use sequor_state::keys::kv::Written;

use super::{Event, KeysEvent, Run};

/// The name of a session's producer in a history. In the log it has none.
#[must_use]
pub fn session_name(id: ProducerId) -> String {
    format!("session {id}")
}

/// The events for one effect: at most two.
pub type Events = Flatten<array::IntoIter<Option<Event>, 2>>;

/// Turns the effects of a log into events, in their order.
#[derive(Debug)]
pub struct Reading {
    broker: u64,
    names: HashMap<ProducerId, String>,
    end: Offset,
}

impl Reading {
    /// Begins to read the log of this broker.
    #[must_use]
    pub fn new(broker: u64) -> Self {
        Self { broker, names: HashMap::new(), end: Offset(0) }
    }

    /// The events for an effect. There are none if histories do not record such effects. `run` reads a batch of this
    /// producer at this offset.
    ///
    /// # Errors
    /// Those of `run`.
    pub fn take<E>(
        &mut self,
        effect: &Effect,
        run: impl FnOnce(&str, Offset, &Batch) -> Result<Run, E>,
    ) -> Result<Events, E> {
        let broker = self.broker;
        let mut more = None;
        let event = match effect {
            Effect::Open(Done { op, stamp: Granted { id, epoch } }) => {
                self.names.insert(*id, op.name.clone());
                Event::Granted { broker, producer: op.name.clone(), epoch: epoch.0 }
            }
            Effect::OpenSession(Done { stamp, .. }) => {
                let producer = session_name(stamp.id);
                self.names.insert(stamp.id, producer.clone());
                Event::Granted { broker, producer, epoch: 1 }
            }
            Effect::Append(Done { op: Write { batch, .. }, stamp: Place { offset } }) => {
                self.end = offset.plus(batch.count().into());
                Event::Held { broker, run: run(&self.name(batch.producer()), *offset, batch)? }
            }
            Effect::Resolve(Done { op: seal, stamp: From { first } }) => {
                let (producer, end) = (self.name(seal.producer), seal.sequence.plus(1));
                Event::GaveUp { broker, producer, first: first.0, end: end.0 }
            }
            // Histories know the revision, and not what the leader has noted there.
            Effect::Commit(Done { op, .. }) if op.is_note() => {
                let revision = op.at.plus(1).0;
                Event::Keys(KeysEvent::Held { broker, revision, write: Vec::new(), ended: None })
            }
            Effect::Commit(Done { op, .. }) if op.once.is_some() => {
                let keys = effect.change_of_keys().map(|change| held(broker, change, None));
                return Ok([keys, None].into_iter().flatten());
            }
            Effect::Commit(Done { op, .. }) => {
                more = effect.change_of_keys().map(|change| held(broker, change, None));
                let (producer, end) = (self.name(op.producer), op.first.plus(op.count.into()));
                Event::GaveUp { broker, producer, first: op.first.0, end: end.0 }
            }
            Effect::EndSession(end) => {
                let keys = effect.change_of_keys().map(|change| held(broker, change, Some(end.op.session.0)));
                return Ok([keys, None].into_iter().flatten());
            }
            _ => return Ok([None, None].into_iter().flatten()),
        };
        Ok([Some(event), more].into_iter().flatten())
    }

    /// The event for the end of the log.
    #[must_use]
    pub fn end(self) -> Event {
        Event::Ended { broker: self.broker, end: self.end.0 }
    }

    fn name(&self, id: ProducerId) -> String {
        self.names.get(&id).cloned().unwrap_or_else(|| format!("#{id}"))
    }
}

/// The event for a change of keys. If a whole interval of keys is deleted, the event names only its beginning.
fn held(broker: u64, change: KeysChange<'_>, ended: Option<u64>) -> Event {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut begin = 0;
    let pair = |written: &Written| match written {
        Written::Put { key, bytes, .. } => {
            let value = begin..begin + *bytes as usize;
            begin = value.end;
            (text(key), Some(text(&change.values[value])))
        }
        Written::Delete { keys: Keys::One(key) | Keys::Between { from: key, .. }, .. } => (text(key), None),
    };
    let write = change.written.iter().map(pair).collect();
    Event::Keys(KeysEvent::Held { broker, revision: change.at.plus(1).0, write, ended })
}
