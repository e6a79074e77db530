//! Log subscriptions, which deliver committed records in order, directly from the memory-mapped log.
//!
//! A subscription remembers the Raft index of its next offset, so it can continue without a search. A delivery consists
//! of slices of the log itself: for each entry, the runs of adjacent batches. The first batch may start before the
//! requested offset.

use std::collections::BTreeSet;

use bytes::Bytes;
use sequor_protocol::{
    Offset, ProducerId, RecordFilter, Rejection, Response, SubscribeRequest, SubscriptionBatches,
};
use sequor_state::entry_effects::{AppendOp, EntryEffect, EntryEffectIter, LoggedOp};
use sequor_wal::Index;

use super::ReadResult;
use crate::core::{HaltReason, applied_state::indexed_state_machine::AppliedView};

/// Maximum number of producer names that a subscription remembers having sent. Beyond that, it clears the set and sends
/// names again.
const SENT_NAMES_MAX: usize = 4096;
/// Maximum size of the producer names in one delivery in bytes, so that they fit into a frame's body.
const NAMES_BYTES_MAX: usize = 32 << 10;
/// Maximum bytes of the log that a filter may skip in one delivery. The delivery then ends, which reports the scan
/// position to the reader and lets other readers be served.
const SKIPPED_BYTES_MAX: usize = 256 << 10;
/// The cost of checking one record's key, expressed as bytes of the log skipped without inspection.
const KEY_CHECK_COST_BYTES: usize = 64;
/// Bytes that each name takes in a delivery in addition to its text.
const NAME_OVERHEAD_BYTES: usize = 16;

/// A reader's position in the log, and its filter.
#[derive(Debug)]
pub struct Subscription {
    next_offset: Offset,
    /// The `next` of the last delivery. No record from here to `next_offset` matches the filter.
    reported_offset: Offset,
    scan_index: Option<Index>,
    sent_names: BTreeSet<ProducerId>,
    filter: RecordFilter,
    progress_at: Option<Offset>,
}

impl From<SubscribeRequest> for Subscription {
    fn from(SubscribeRequest { from, filter, progress_at }: SubscribeRequest) -> Self {
        Self {
            next_offset: from,
            reported_offset: from,
            scan_index: None,
            sent_names: BTreeSet::new(),
            filter,
            progress_at,
        }
    }
}

impl Subscription {
    /// Creates a subscription that starts at `from`.
    #[must_use]
    pub fn new(from: Offset) -> Self {
        Self::filtered(from, RecordFilter::default())
    }

    /// Creates a subscription that skips batches without a record that matches the filter.
    #[must_use]
    pub fn filtered(from: Offset, filter: RecordFilter) -> Self {
        SubscribeRequest::filtered(from, filter).into()
    }

    /// Returns the next offset to deliver.
    #[must_use]
    pub fn next(&self) -> Offset {
        self.next_offset
    }

    pub(super) fn filter(&self) -> &RecordFilter {
        &self.filter
    }

    /// Returns the offset that the reader waits for, unless a delivery has reported it.
    pub(super) fn awaited_offset(&self) -> Option<Offset> {
        self.progress_at.filter(|offset| self.needs_progress(*offset))
    }

    /// Returns whether no delivery has reported this offset yet.
    pub(super) fn needs_progress(&self, offset: Offset) -> bool {
        self.reported_offset < offset
    }

    /// Skips the records before `offset`, none of which match the filter. No entry before the index `at` has a later
    /// record.
    pub(super) fn advance_to(&mut self, offset: Offset, at: Index) {
        if offset >= self.next_offset {
            (self.next_offset, self.scan_index) = (offset, Some(at));
        }
    }

    /// Returns the index at which to continue reading, or `None` if the subscription is caught up.
    pub(super) fn next_entry(&self, applied: AppliedView<'_>) -> Option<Index> {
        let at = || {
            self.scan_index
                .unwrap_or_else(|| applied.state.offset_index().index_lower_bound(self.next_offset.0))
        };
        (self.next_offset < applied.machine().end()).then(|| at().max(applied.log().first_index()))
    }

    /// Returns the next committed records: about `bytes_max` bytes, but at least one batch.
    ///
    /// # Errors
    ///
    /// Returns a [`HaltReason`] if the log cannot be read, an entry cannot be decoded, or records are missing from the
    /// log.
    pub(in crate::core) fn read(
        &mut self,
        applied: AppliedView<'_>,
        bytes_max: usize,
    ) -> Result<ReadResult, HaltReason> {
        if self.sent_names.len() > SENT_NAMES_MAX {
            self.sent_names.clear();
        }
        let (next, first, end) = (self.next_offset, applied.machine().first(), applied.machine().end());
        if next < first {
            let rejection = Rejection::OffsetOutOfRange { requested: next, first, end };
            return Ok(ReadResult::Ready(Response::Rejected(rejection)));
        }
        let (end, last) = match sequor_wal::injected_bugs::is_injected("follower-serves-uncommitted") {
            true if !applied.replica.is_leader() => (Offset(u64::MAX), applied.log().last_index()),
            _ => (end, applied.state.index()),
        };
        let mut index = self.next_entry(applied).unwrap_or(applied.state.index() + 1);
        let mut builder = DeliveryBuilder {
            sent_names: &mut self.sent_names,
            filter: &self.filter,
            delivery: SubscriptionBatches { next, end, names: Vec::new(), chunks: Vec::new() },
            remaining_bytes: bytes_max,
            skipped_bytes: 0,
            names_bytes: 0,
            has_batch: false,
            is_full: false,
        };
        while builder.delivery.next < end && index <= last && builder.remaining_bytes > 0 {
            builder.add_entry(applied, index)?;
            if builder.is_full {
                break;
            }
            index += 1;
        }
        let DeliveryBuilder { delivery, .. } = builder;
        let has_moved = self.needs_progress(delivery.next);
        (self.next_offset, self.reported_offset, self.scan_index) =
            (delivery.next, delivery.next, Some(index));
        Ok(if has_moved { ReadResult::Ready(Response::Delivery(delivery)) } else { ReadResult::Pending })
    }
}

/// Assembles one delivery.
struct DeliveryBuilder<'a> {
    sent_names: &'a mut BTreeSet<ProducerId>,
    filter: &'a RecordFilter,
    delivery: SubscriptionBatches,
    remaining_bytes: usize,
    skipped_bytes: usize,
    names_bytes: usize,
    /// Whether the delivery has a batch.
    has_batch: bool,
    is_full: bool,
}

impl DeliveryBuilder<'_> {
    /// Adds a batch that takes `bytes` bytes in the log. Returns `false` if the batch was already delivered or is
    /// filtered out, or if the delivery is full. The first batch always fits.
    fn add_batch<'a>(
        &mut self,
        written: &LoggedOp<AppendOp>,
        bytes: usize,
        name: impl Fn(ProducerId) -> Option<&'a str>,
    ) -> bool {
        let after = written.assignment.offset.plus(written.op.batch.count().into());
        if after <= self.delivery.next {
            return false;
        }
        let batch = &written.op.batch;
        let is_wanted = self.filter.matches_all()
            || match name(batch.producer()) {
                Some(name) => self.filter.may_match(name, batch, written.assignment.offset),
                None => {
                    self.filter.may_match(&format!("#{}", batch.producer()), batch, written.assignment.offset)
                }
            };
        if !is_wanted {
            let has_checked_keys = self.filter.keys.is_some() || self.filter.partition.is_some();
            self.skipped_bytes +=
                bytes + usize::from(has_checked_keys) * batch.count() as usize * KEY_CHECK_COST_BYTES;
            self.is_full = self.skipped_bytes >= SKIPPED_BYTES_MAX;
            self.delivery.next = after;
            return false;
        }
        self.is_full =
            self.has_batch && (bytes > self.remaining_bytes || self.names_bytes >= NAMES_BYTES_MAX);
        if self.is_full {
            return false;
        }
        self.add_producer_name(batch.producer(), name);
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
        self.has_batch = true;
        self.delivery.next = after;
        true
    }

    /// Adds the batches of one entry. Adjacent batches become one chunk.
    fn add_entry(&mut self, applied: AppliedView<'_>, index: Index) -> Result<(), HaltReason> {
        let undecodable = |cause| HaltReason::UndecodableEntry { index, cause };
        let data = applied.data_at(index)?;
        if data.is_empty() {
            return Ok(());
        }
        let mut effects = EntryEffectIter::open(data.clone()).map_err(undecodable)?;
        let mut run = 0..0;
        while !self.is_full {
            let begin = data.len() - effects.remaining_bytes();
            let Some(effect) = effects.next() else { break };
            let EntryEffect::Append(written) = effect.map_err(undecodable)? else { continue };
            if written.assignment.offset > self.delivery.next {
                return Err(missing_segment(applied, self.delivery.next));
            }
            let end = data.len() - effects.remaining_bytes();
            let name = |id| applied.machine().producers().name(id);
            if self.add_batch(&written, end - begin, name) {
                if run.end != begin {
                    self.push_chunk(data.slice(run));
                    run = begin..begin;
                }
                run.end = end;
            }
        }
        self.push_chunk(data.slice(run));
        Ok(())
    }

    fn push_chunk(&mut self, run: Bytes) {
        if !run.is_empty() {
            self.delivery.chunks.push(run);
        }
    }

    fn add_producer_name<'a>(&mut self, producer: ProducerId, name: impl Fn(ProducerId) -> Option<&'a str>) {
        if self.sent_names.insert(producer)
            && let Some(name) = name(producer)
        {
            self.names_bytes += name.len() + NAME_OVERHEAD_BYTES;
            self.delivery.names.push((producer, name.to_owned()));
        }
    }
}

/// Returns the error for a record that is missing from the log although it was never trimmed, which means that a
/// segment file is missing.
fn missing_segment(applied: AppliedView<'_>, next: Offset) -> HaltReason {
    let before = sequor_wal::RepairPlan::segment_before(&*applied.log().disk()).ok().flatten();
    let (expected, found) = (format!("the record at offset {next}"), "a log that starts later".into());
    let file = before.unwrap_or_else(|| "the log".into());
    HaltReason::Log(sequor_wal::CorruptionDetails { file, offset: 0, expected, found }.into())
}
