//! Reading the end offset of the log, now or at an earlier point.

use serde::{Deserialize, Serialize};

use super::Rpc;
use crate::{
    InvalidRequestPart, Offset, Rejection, RemovalId, Revision, StreamKind, Timeline, TopicId,
    check_topic_name,
};

/// Requests the end offset of the log, or of a topic, at a given point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetEndRequest {
    /// The point in the history of the log.
    pub at: OffsetSpec,
    /// The topic whose offsets the response has, or `None` for those of the log. A topic that does not exist counts as
    /// empty. For a topic, the response always has the current revision.
    pub topic: Option<String>,
}

/// A point in the history of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OffsetSpec {
    /// The present. The response includes every write that was acknowledged before the request.
    Now,
    /// A wall-clock time in milliseconds since the Unix epoch. The result is the offset of the first record written at
    /// or after that time, or the current end offset if there is none.
    ///
    /// The lookup uses the cluster time at which each record was written. If the clocks were set back, these times are
    /// not monotonic. The result is then any offset at which they cross the requested time: the record before it was
    /// written earlier, or is trimmed.
    ///
    /// Before the brokers' window, a log offset can be up to ten minutes early. The response has the current revision.
    Time(u64),
    /// The point at which the record at this log offset was written, including the key writes of its own transaction.
    /// The end offset stands for the present. Without a topic, an offset before the brokers' window is rejected.
    Offset(Offset),
    /// A step in the search for the first record whose producer has given it at least this timestamp. The result is
    /// `from` or a later offset, and no record between the two qualifies. It is usually the start of the batch with
    /// that record, or the end offset. The request must name a topic.
    RecordTimestamp {
        /// The timestamp, in milliseconds since the Unix epoch.
        timestamp: i64,
        /// The topic offset at which the search starts.
        from: Offset,
    },
}

impl GetEndRequest {
    /// Requests the current end offset.
    #[must_use]
    pub fn current() -> Self {
        Self { at: OffsetSpec::Now, topic: None }
    }
}

impl Rpc for GetEndRequest {
    const STREAM: StreamKind = StreamKind::Requests;

    fn is_write(&self) -> bool {
        false
    }

    fn check(&self) -> Result<(), Rejection> {
        if self.topic.is_none() && matches!(self.at, OffsetSpec::RecordTimestamp { .. }) {
            return Err(Rejection::Malformed { what: InvalidRequestPart::Topic });
        }
        self.topic.as_deref().map_or(Ok(()), check_topic_name)
    }
}

/// The committed offset range of the log or a topic, and the revision, at one point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogBounds {
    /// The first offset that is currently readable. In the log, later records of other topics may be removed.
    pub first: Offset,
    /// The end offset (exclusive) at that point.
    pub end: Offset,
    /// The revision of the key-value view at that point.
    pub revision: Revision,
    /// The timeline of these offsets and this revision.
    pub timeline: Timeline,
    /// The id of the topic, if the request names one that exists.
    pub topic_id: Option<TopicId>,
    /// The newest removal of records from any topic.
    pub last_removal: RemovalId,
}
