//! Reads a watch on the brokers as etcd events, in whole revisions.

use std::{mem, sync::Arc};

use prost::Message as _;
use sequor_client::{
    KeyRange, Kv, RangeQuery, WatchEvent, Watcher,
    protocol::{KeyChange, Rejection, Revision, WatchQuery},
};

use super::{DELETE, PUT, RESPONSE_BYTES};
use crate::etcd::{
    errors::{Result, StatusResultExt as _},
    messages::Event,
    range::to_etcd_key_value,
};

/// The next events of a watch, in order.
#[derive(Debug, Default)]
pub(super) struct EventBatch {
    pub(super) events: Vec<Arc<Event>>,
    /// The batch completes all revisions up to this one, and has no later event.
    pub(super) complete_up_to: Revision,
}

impl EventBatch {
    /// Returns the size of the events in memory.
    pub(super) fn bytes(&self) -> usize {
        self.events.iter().map(|event| event.bytes()).sum()
    }

    /// Removes and returns the events up to `complete_up_to`.
    pub(super) fn take_until(&mut self, complete_up_to: Revision) -> Self {
        let later =
            self.events.split_off(self.events.partition_point(|event| event.revision() <= complete_up_to));
        Self { events: mem::replace(&mut self.events, later), complete_up_to }
    }
}

/// Accessors for the key-value pair of an event.
pub(super) trait EventExt {
    fn key(&self) -> &[u8];

    fn revision(&self) -> Revision;

    /// Returns the size of the event in memory.
    fn bytes(&self) -> usize;

    /// Returns whether the key existed before the event, but the event has no previous value.
    fn lacks_previous(&self) -> bool;
}

impl EventExt for Event {
    fn key(&self) -> &[u8] {
        self.kv.as_ref().map_or(&[], |kv| &kv.key)
    }

    fn revision(&self) -> Revision {
        Revision(self.kv.as_ref().map_or(0, |kv| kv.mod_revision.cast_unsigned()))
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + self.encoded_len()
    }

    fn lacks_previous(&self) -> bool {
        self.prev_kv.is_none() && self.kv.as_ref().is_some_and(|kv| kv.version != 1)
    }
}

fn to_event(KeyChange { current, previous }: KeyChange) -> Event {
    let kind = if current.version == 0 { DELETE } else { PUT };
    Event { kind, kv: Some(to_etcd_key_value(current)), prev_kv: previous.map(to_etcd_key_value) }
}

/// One subscription on the brokers. It survives leader changes.
pub(super) struct BrokerWatch {
    kv: Kv,
    watcher: Watcher,
    /// The events that have been read and not yet returned.
    pending_events: EventBatch,
}

impl BrokerWatch {
    pub(super) async fn start(kv: &Kv, request: WatchQuery) -> Result<Self> {
        let watcher = kv.watch(request).await.or_status()?;
        Ok(Self { kv: kv.clone(), watcher, pending_events: EventBatch::default() })
    }

    /// Waits for the next events or progress. Returns `None` if the next revision has been compacted.
    pub(super) async fn read(&mut self) -> Result<Option<EventBatch>> {
        let mut bytes = 0;
        loop {
            match self.watcher.recv().await.or_status()? {
                WatchEvent::Changed(mut changed) => {
                    fill_previous_value(&self.kv, &mut changed).await?;
                    let revision = changed.current.modified;
                    let event = to_event(changed);
                    let is_next =
                        self.pending_events.events.last().is_some_and(|last| last.revision() < revision);
                    let is_full = bytes >= RESPONSE_BYTES && is_next;
                    bytes += event.encoded_len();
                    self.pending_events.events.push(Arc::new(event));
                    if is_full {
                        return Ok(Some(self.pending_events.take_until(Revision(revision.0 - 1))));
                    }
                }
                WatchEvent::Progress(revision) => return Ok(Some(self.pending_events.take_until(revision))),
                WatchEvent::Reset => return Ok(None),
            }
        }
    }
}

/// Reads the previous value of a changed key, if both values did not fit into one broker message.
async fn fill_previous_value(kv: &Kv, changed: &mut KeyChange) -> Result<()> {
    if changed.previous.as_ref().is_some_and(|previous| previous.value.is_none()) {
        let before = RangeQuery::new(KeyRange::One(changed.current.key.clone()))
            .at(Revision(changed.current.modified.0 - 1));
        changed.previous = match kv.range(before).await {
            Err(error) if matches!(error.rejection(), Some(Rejection::Compacted { .. })) => None,
            read => read.or_status()?.page.items.pop(),
        };
    }
    Ok(())
}
