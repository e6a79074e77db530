//! Finds the topic offset that corresponds to a point in time, a log offset or a record's timestamp.
//!
//! The search finds the extent in memory, and then reads only that extent's batches. It also finds relocated records.

use sequor_protocol::{LogBounds, Offset, OffsetSpec, Response, Timeline};
use sequor_state::topics::topic::Topic;

use super::ReadResult;
use crate::core::{
    HaltReason,
    applied_state::{
        chain_reader::{ChainKind, ChainRead, ChainReader},
        indexed_state_machine::AppliedView,
    },
};

/// Maximum number of extents that one search by record timestamp skips. They hold several gigabytes.
const EXTENTS_PER_REQUEST_MAX: usize = 16_384;

/// The state of a resumable search in a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::core) struct TopicOffsetSearch {
    pub(super) topic: String,
    target: OffsetSpec,
    reader: ChainReader,
}

impl TopicOffsetSearch {
    pub(super) fn new(topic: String, target: OffsetSpec) -> Self {
        Self { topic, target, reader: ChainReader::default() }
    }

    /// Continues the search as far as the log is in memory. The response has the topic's end offset at that point, but
    /// at least its first offset.
    pub(super) fn resume(
        &mut self,
        applied: AppliedView<'_>,
        timeline: Timeline,
    ) -> Result<ReadResult, HaltReason> {
        let bounds = applied.machine().topic_or_log_bounds(Some(&self.topic), timeline);
        let found = match (applied.machine().topics().get(&self.topic), self.target) {
            (Some(topic), OffsetSpec::Time(time_ms))
                if let Some(extent) = topic.find_extent(|extent| extent.last_written_at_ms >= time_ms) =>
            {
                self.reader.read_extent(applied, topic, extent)?.map(|batches| {
                    let found = batches.iter().find(|it| it.position.topic.written_ms >= time_ms);
                    found
                        .map_or(extent.end_topic_offset, |found| found.first_offset.max(topic.first_offset()))
                })
            }
            (Some(topic), OffsetSpec::Offset(offset))
                if let Some(extent) = topic.find_extent(|extent| extent.end_log_offset > offset) =>
            {
                self.reader.find_record_from_log_offset(applied, (topic, extent), offset)?
            }
            (Some(topic), OffsetSpec::RecordTimestamp { timestamp, from }) if from < bounds.end => {
                self.find_record_timestamp(applied, topic, timestamp, from.max(bounds.first))?
            }
            _ => Ok(bounds.end),
        };
        Ok(match found {
            Ok(end) => ReadResult::Ready(Response::GetEnd(LogBounds { end, ..bounds })),
            Err(fetch) => ReadResult::NeedsDiskRead(vec![fetch]),
        })
    }

    /// Skips the extents and batches from the offset `from` on that have only lower timestamps. The timestamps of
    /// producers are not sorted, so this is no binary search.
    fn find_record_timestamp(
        &mut self,
        applied: AppliedView<'_>,
        topic: &Topic,
        timestamp: i64,
        mut from: Offset,
    ) -> ChainRead<Offset> {
        for extent in topic.extents_from(from).take(EXTENTS_PER_REQUEST_MAX) {
            applied.budget.charge(1);
            if extent.max_timestamp >= timestamp {
                let batches = self.reader.read_batches(
                    applied,
                    ChainKind::Topic,
                    extent.last_batch_location(),
                    from,
                )?;
                return Ok(batches.map(|batches| {
                    let found = batches.iter().find(|it| it.batch.max_timestamp() >= timestamp);
                    found.map_or(extent.end_topic_offset, |found| found.first_offset.max(from))
                }));
            }
            from = extent.end_topic_offset;
        }
        Ok(Ok(from))
    }
}
