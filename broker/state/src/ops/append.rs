//! `AppendRequest` writes a batch. The log stores the batch in the format in which readers receive it
//! ([`stored_batch`](sequor_protocol::stored_batch)).

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use sequor_protocol::{
    AppendRequest, Epoch, Offset, OffsetSpan, Rejection, Response, Sequence, StoredBatch, batch::Batch,
    stored_batch,
};
use serde::{Serialize, Serializer, ser::SerializeStruct as _};

use super::{LoggedOp, WriteEvaluation, WriteOp};
use crate::{
    append::producer_table::AppendDedupResult,
    entry_effects::{EFFECT_HEADER_BYTES, EntryDecodeError, u64_at, validate_batch},
    state_machine::StateMachine,
};

/// Length of the effect's body before the batch, in bytes.
const FIXED_BYTES: usize = stored_batch::PREFIX_BYTES - EFFECT_HEADER_BYTES;

/// An append whose batch has been validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendOp {
    /// The validated batch of records.
    pub batch: Batch,
    /// The lowest sequence number that the producer may still retry.
    pub first_unacked: Sequence,
}

/// A human-readable summary of the batch, without its records.
impl Serialize for AppendOp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { batch, first_unacked: settled } = self;
        let mut fields = serializer.serialize_struct("Write", 7)?;
        fields.serialize_field("producer", &batch.producer())?;
        fields.serialize_field("epoch", &batch.epoch())?;
        fields.serialize_field("first_sequence", &batch.first_sequence())?;
        fields.serialize_field("last_sequence", &(batch.end_sequence().0 - 1))?;
        fields.serialize_field("first_unacked", settled)?;
        fields.serialize_field("records", &batch.count())?;
        fields.serialize_field("bytes", &batch.bytes().len())?;
        fields.end()
    }
}

/// The offset that the leader assigned to a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct AssignedOffset {
    /// Offset of the batch's first record.
    pub offset: Offset,
}

impl AppendOp {
    /// Validates the batch of a request.
    pub(crate) fn from_request(append: AppendRequest) -> Result<Self, Rejection> {
        Ok(Self { batch: validate_batch(append.batch)?, first_unacked: append.first_unacked })
    }
}

impl WriteOp for AppendOp {
    type Assignment = AssignedOffset;

    fn epoch(&self) -> Option<Epoch> {
        Some(self.batch.epoch())
    }

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<AssignedOffset>, Rejection> {
        Ok(match state.evaluate_append(&self.batch)? {
            AppendDedupResult::Next => WriteEvaluation::Write(AssignedOffset { offset: state.end }),
            AppendDedupResult::Duplicate(span) => WriteEvaluation::AlreadyApplied(Response::Append(
                state.append_response(span, true, Vec::new()),
            )),
            AppendDedupResult::Rebatched { .. } => WriteEvaluation::Rebatched(self.batch.clone()),
        })
    }

    fn apply(&self, AssignedOffset { offset }: AssignedOffset, state: &mut StateMachine) -> Response {
        debug_assert_eq!(offset, state.end, "offsets have no gaps");
        let (count, epoch) = (self.batch.count(), self.batch.epoch());
        // A sequence number that is not written yet cannot have been acknowledged.
        let first_unacked = self.first_unacked.min(self.batch.first_sequence());
        state.producers.apply_append(&self.batch, first_unacked, offset);
        if !state.groups.is_empty() {
            let id = self.batch.producer();
            let name = state.producers.name(id).map_or_else(|| format!("#{id}").into(), Cow::Borrowed);
            state.groups.apply_append(&name, &self.batch, offset, state.log_time_ms);
        }
        state.end = state.end.plus(count.into());
        Response::Append(state.append_response(OffsetSpan { offset, count, epoch }, false, Vec::new()))
    }
}

impl LoggedOp<AppendOp> {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        StoredBatch::put(out, self.assignment.offset, self.op.first_unacked, self.op.batch.bytes());
    }

    pub(super) fn decode(mut body: Bytes) -> Result<Self, EntryDecodeError> {
        if body.len() <= FIXED_BYTES {
            return Err(EntryDecodeError::Malformed);
        }
        let batch = Batch::parse_trusted(body.split_off(FIXED_BYTES)).map_err(EntryDecodeError::Batch)?;
        let (offset, settled) = (Offset(u64_at(&body, 0)), Sequence(u64_at(&body, 8)));
        Ok(Self { op: AppendOp { batch, first_unacked: settled }, assignment: AssignedOffset { offset } })
    }
}
