//! A subscription: one reader of the log. It receives committed records, in order, straight from the mapped file.
//!
//! A subscription remembers the Raft index at which its next offset lies. So it can go on without a search. A
//! delivery holds pieces of the log itself: from each entry, the chunks in which batches lie side by side. The
//! first batch may begin before the offset that the client asked for.

use std::collections::BTreeSet;

use bytes::Bytes;
use sequor_protocol::{Delivery, Filter, Offset, ProducerId, Refusal, Response};
use sequor_state::effect::{Done, Effect, Effects, Write};
use sequor_wal::Index;

use super::Found;
use crate::core::Halt;
use crate::core::applied::state::Applied;

/// Producers whose names a subscription remembers to have sent, at most. Then it forgets them, and sends names again.
/// Count.
const TOLD_MAX: usize = 4096;
/// Maximum size of the names in one delivery, so that they fit into the body of a frame. Bytes.
const NAMES_BYTES_MAX: usize = 32 << 10;
/// A delivery ends after the broker has left out so much of the log. Its reader learns then how far the broker has
/// looked, and others have their turn. Bytes.
const LEFT_OUT_BYTES_MAX: usize = 256 << 10;
/// To look at the key of a record takes as long as to leave out so much of the log unseen. Bytes.
const KEY_LOOK_BYTES: usize = 64;
/// Size of a name in a delivery, beyond its text. Bytes.
const NAME_OVERHEAD_BYTES: usize = 16;

/// The position of a reader in the log.
#[derive(Debug)]
pub struct Subscription {
    next: Offset,
    at: Option<Index>,
    told: BTreeSet<ProducerId>,
    filter: Filter,
}

impl Subscription {
    /// A subscription that begins at `from`.
    #[must_use]
    pub fn new(from: Offset) -> Self {
        Self::filtered(from, Filter::default())
    }

    /// A subscription that leaves out batches without a record that the filter takes.
    #[must_use]
    pub fn filtered(from: Offset, filter: Filter) -> Self {
        Self { next: from, at: None, told: BTreeSet::new(), filter }
    }

    /// The next offset it will deliver.
    #[must_use]
    pub fn next(&self) -> Offset {
        self.next
    }

    /// The entry at which it goes on, if there is something to read.
    pub(super) fn next_entry(&self, applied: Applied<'_>) -> Option<Index> {
        let at = || self.at.unwrap_or_else(|| applied.state.positions().at_or_before(self.next.0));
        (self.next < applied.machine().end()).then(|| at().max(applied.log().first_index()))
    }

    /// The next records: about `bytes_max`, but at least one batch. Only committed records are ever delivered.
    ///
    /// # Errors
    /// If the log cannot be read. This broker must stop.
    pub(in crate::core) fn read(&mut self, applied: Applied<'_>, bytes_max: usize) -> Result<Found, Halt> {
        if self.told.len() > TOLD_MAX {
            self.told.clear();
        }
        let (next, first, end) = (self.next, applied.machine().first(), applied.machine().end());
        if next < first {
            let refusal = Refusal::OffsetOutOfRange { asked: next, first, end };
            return Ok(Found::Answer(Response::Refused(refusal)));
        }
        let Some(mut index) = self.next_entry(applied) else { return Ok(Found::Nothing) };
        let mut parcel = Parcel {
            told: &mut self.told,
            filter: &self.filter,
            delivery: Delivery { next, end, names: Vec::new(), chunks: Vec::new() },
            room_bytes: bytes_max,
            left_out_bytes: 0,
            names_bytes: 0,
            begun: false,
            full: false,
        };
        while parcel.delivery.next < end && index <= applied.state.index() && parcel.room_bytes > 0 {
            parcel.take_entry(applied, index)?;
            if parcel.full {
                break;
            }
            index += 1;
        }
        let Parcel { delivery, .. } = parcel;
        let has_moved = delivery.next > self.next;
        (self.next, self.at) = (delivery.next, Some(index));
        Ok(if has_moved { Found::Answer(Response::Delivery(delivery)) } else { Found::Nothing })
    }
}

/// A delivery that is being put together.
struct Parcel<'a> {
    told: &'a mut BTreeSet<ProducerId>,
    filter: &'a Filter,
    delivery: Delivery,
    room_bytes: usize,
    left_out_bytes: usize,
    names_bytes: usize,
    /// True once the delivery has a batch.
    begun: bool,
    full: bool,
}

impl Parcel<'_> {
    /// Takes a batch that has this many bytes in the log. Returns false if the reader already has the batch or does not
    /// want it, or if the delivery is full. A delivery takes at least one batch.
    fn take<'a>(
        &mut self,
        written: &Done<Write>,
        bytes: usize,
        name: impl Fn(ProducerId) -> Option<&'a str>,
    ) -> bool {
        let after = written.stamp.offset.plus(written.op.batch.count().into());
        if after <= self.delivery.next {
            return false;
        }
        let batch = &written.op.batch;
        let is_wanted = self.filter.takes_all()
            || match name(batch.producer()) {
                Some(name) => self.filter.may_take(name, batch, written.stamp.offset),
                None => self.filter.may_take(&format!("#{}", batch.producer()), batch, written.stamp.offset),
            };
        if !is_wanted {
            let has_looked = self.filter.keys.is_some() || self.filter.partition.is_some();
            self.left_out_bytes += bytes + usize::from(has_looked) * batch.count() as usize * KEY_LOOK_BYTES;
            self.full = self.left_out_bytes >= LEFT_OUT_BYTES_MAX;
            self.delivery.next = after;
            return false;
        }
        self.full = self.begun && (bytes > self.room_bytes || self.names_bytes >= NAMES_BYTES_MAX);
        if self.full {
            return false;
        }
        self.tell(batch.producer(), name);
        self.room_bytes = self.room_bytes.saturating_sub(bytes);
        self.begun = true;
        self.delivery.next = after;
        true
    }

    /// Takes the batches of one entry. Batches that lie side by side become one stretch.
    fn take_entry(&mut self, applied: Applied<'_>, index: Index) -> Result<(), Halt> {
        let damaged = |cause| Halt::Entry { index, cause };
        let data = applied.data_at(index)?;
        if data.is_empty() {
            return Ok(());
        }
        let mut effects = Effects::open(data.clone()).map_err(damaged)?;
        let mut stretch = 0..0;
        while !self.full {
            let begin = data.len() - effects.left_bytes();
            let Some(effect) = effects.next() else { break };
            let Effect::Append(written) = effect.map_err(damaged)? else { continue };
            if written.stamp.offset > self.delivery.next {
                return Err(gap(applied, self.delivery.next));
            }
            let end = data.len() - effects.left_bytes();
            let name = |id| applied.machine().producers().name(id).map(|name| &**name);
            if self.take(&written, end - begin, name) {
                if stretch.end != begin {
                    self.put(data.slice(stretch));
                    stretch = begin..begin;
                }
                stretch.end = end;
            }
        }
        self.put(data.slice(stretch));
        Ok(())
    }

    fn put(&mut self, stretch: Bytes) {
        if !stretch.is_empty() {
            self.delivery.chunks.push(stretch);
        }
    }

    fn tell<'a>(&mut self, producer: ProducerId, name: impl Fn(ProducerId) -> Option<&'a str>) {
        if self.told.insert(producer)
            && let Some(name) = name(producer)
        {
            self.names_bytes += name.len() + NAME_OVERHEAD_BYTES;
            self.delivery.names.push((producer, name.to_owned()));
        }
    }
}

/// The record that comes next is not in the log, though it was never trimmed: a file is missing.
fn gap(applied: Applied<'_>, next: Offset) -> Halt {
    let before = sequor_wal::Repair::segment_before(&*applied.log().disk()).ok().flatten();
    let (expected, found) = (format!("the record at offset {next}"), "a log that begins later".into());
    let file = before.unwrap_or_else(|| "the log".into());
    Halt::Log(sequor_wal::Damage { file, offset: 0, expected, found }.into())
}
