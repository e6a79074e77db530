//! Finds the topic offset that corresponds to a point in time or to a log offset.
//!
//! The search finds the extent in memory, and then reads only that extent's batches. It also finds relocated records.

use sequor_protocol::{LogBounds, OffsetSpec, Response, Timeline};

use super::ReadResult;
use crate::core::{
    HaltReason,
    applied_state::{chain_reader::ChainReader, indexed_state_machine::AppliedView},
};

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
                    let found = batches
                        .iter()
                        .find(|it| it.position.topic.is_some_and(|it| it.written_ms >= time_ms));
                    found
                        .map_or(extent.end_topic_offset, |found| found.first_offset.max(topic.first_offset()))
                })
            }
            (Some(topic), OffsetSpec::Offset(offset))
                if let Some(extent) = topic.find_extent(|extent| extent.end_log_offset > offset) =>
            {
                self.reader
                    .find_record_from_log_offset(applied, (topic, extent), offset)?
                    .map(|(found, ..)| found)
            }
            _ => Ok(bounds.end),
        };
        Ok(match found {
            Ok(end) => ReadResult::Ready(Response::GetEnd(LogBounds { end, ..bounds })),
            Err(fetch) => ReadResult::NeedsDiskRead(vec![fetch]),
        })
    }
}
