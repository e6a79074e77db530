//! `Append` writes a batch. The log holds the batch in the form in which readers receive it
//! ([`placed`](sequor_protocol::placed)).

use bytes::{Bytes, BytesMut};
use sequor_protocol::batch::Batch;
use sequor_protocol::{Append, Epoch, Offset, Placed, Refusal, Response, Sequence, Span, placed};
use serde::{Serialize, Serializer, ser::SerializeStruct as _};

use super::{Change, Decision, Done};
use crate::append::producers::AppendVerdict;
use crate::effect::{EFFECT_HEADER_BYTES, EntryError, readable, u64_at};
use crate::machine::Machine;

/// Length of the effect's body in front of the batch. Bytes.
const FIXED_BYTES: usize = placed::PLACE_BYTES - EFFECT_HEADER_BYTES;

/// A checked batch, with its settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The batch.
    pub batch: Batch,
    /// The lowest sequence number that the producer may still send again.
    pub settled: Sequence,
}

/// Describes a batch without its records, for people.
impl Serialize for Write {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { batch, settled } = self;
        let mut fields = serializer.serialize_struct("Write", 7)?;
        fields.serialize_field("producer", &batch.producer())?;
        fields.serialize_field("epoch", &batch.epoch())?;
        fields.serialize_field("first_sequence", &batch.first_sequence())?;
        fields.serialize_field("last_sequence", &(batch.end_sequence().0 - 1))?;
        fields.serialize_field("settled", settled)?;
        fields.serialize_field("records", &batch.count())?;
        fields.serialize_field("bytes", &batch.bytes().len())?;
        fields.end()
    }
}

/// The place of a batch in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Place {
    /// Offset of its first record.
    pub offset: Offset,
}

impl Write {
    /// Reads the batch of a request.
    pub(crate) fn read(append: Append) -> Result<Self, Refusal> {
        Ok(Self { batch: readable(append.batch)?, settled: append.settled })
    }
}

impl Change for Write {
    type Stamp = Place;

    fn epoch(&self) -> Option<Epoch> {
        Some(self.batch.epoch())
    }

    fn decide(&self, state: &Machine) -> Result<Decision<Place>, Refusal> {
        Ok(match state.judge_append(&self.batch)? {
            AppendVerdict::Next => Decision::Write(Place { offset: state.end }),
            AppendVerdict::Known(place) => {
                Decision::Known(Response::Appended(state.appended(place, true, Vec::new())))
            }
            AppendVerdict::Regrouped { .. } => Decision::Regrouped(self.batch.clone()),
        })
    }

    fn apply(&self, Place { offset }: Place, state: &mut Machine) -> Response {
        debug_assert_eq!(offset, state.end, "offsets are dense");
        let (count, epoch) = (self.batch.count(), self.batch.epoch());
        // A number that is not written yet cannot be settled.
        let settled = self.settled.min(self.batch.first_sequence());
        state.producers.absorb_append(&self.batch, settled, offset);
        if !state.groups.is_empty() {
            let id = self.batch.producer();
            let name = state.producers.name(id).cloned().unwrap_or_else(|| format!("#{id}").into());
            state.groups.absorb_append(&name, &self.batch, offset, state.log_time_ms);
        }
        state.end = state.end.plus(count.into());
        Response::Appended(state.appended(Span { offset, count, epoch }, false, Vec::new()))
    }
}

impl Done<Write> {
    pub(super) fn put(&self, out: &mut BytesMut) {
        Placed::put(out, self.stamp.offset, self.op.settled, self.op.batch.bytes());
    }

    pub(super) fn take(mut body: Bytes) -> Result<Self, EntryError> {
        if body.len() <= FIXED_BYTES {
            return Err(EntryError::Malformed);
        }
        let batch = Batch::trusted(body.split_off(FIXED_BYTES)).map_err(EntryError::Batch)?;
        let (offset, settled) = (Offset(u64_at(&body, 0)), Sequence(u64_at(&body, 8)));
        Ok(Self { op: Write { batch, settled }, stamp: Place { offset } })
    }
}
