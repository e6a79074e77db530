//! Read requests, which the broker serves from its applied state once `pending_responses.rs` releases them.

use sequor_protocol::{GetEndRequest, OffsetSpec, Request, batch::Batch};
use sequor_state::cluster::authorization::{RequiredPermission, required_read_permissions};

use super::{offset_for_time::TimestampSearch, topic_offset_search::TopicOffsetSearch};

/// A request that does not change the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::core) enum ReadRequest {
    /// A read-only protocol request.
    Plain(Request),
    /// A search for the first record written at or after a point in time.
    TimeSearch(TimestampSearch),
    /// A search for the offset of a topic at a point in time, or at a log offset.
    TopicSearch(Box<TopicOffsetSearch>),
    /// A check whether a batch's records are already written under its sequence numbers, in batches with different
    /// boundaries.
    Rebatched(Batch),
}

impl From<Request> for ReadRequest {
    fn from(request: Request) -> Self {
        match request {
            Request::GetEnd(GetEndRequest { at, topic: Some(topic) }) if at != OffsetSpec::Now => {
                Self::TopicSearch(TopicOffsetSearch::new(topic, at).into())
            }
            Request::GetEnd(GetEndRequest { at: OffsetSpec::Time(time_ms), .. }) => {
                Self::TimeSearch(TimestampSearch::new(time_ms))
            }
            other => Self::Plain(other),
        }
    }
}

impl ReadRequest {
    /// Returns the name of the request type.
    pub(in crate::core) fn name(&self) -> &'static str {
        match self {
            Self::Plain(request) => request.name(),
            Self::TimeSearch(_) | Self::TopicSearch(_) => "GetEnd",
            Self::Rebatched(_) => "Append",
        }
    }

    /// Returns the permissions that the read requires.
    pub(in crate::core) fn required_permissions(&self) -> Vec<RequiredPermission> {
        match self {
            Self::Plain(request) => required_read_permissions(request),
            Self::TimeSearch(_) => vec![RequiredPermission::for_record_read(None)],
            Self::TopicSearch(search) => vec![RequiredPermission::for_record_read(Some(&search.topic))],
            Self::Rebatched(batch) => RequiredPermission::for_append(batch),
        }
    }

    /// Returns whether a follower can serve this read.
    pub(in crate::core) fn can_serve_on_follower(&self) -> bool {
        // Only the leader knows the deadlines of tracked sessions.
        !matches!(self, Self::Rebatched(_) | Self::Plain(Request::ListLeases(_)))
    }

    /// Returns whether this read starts a subscription or a watch.
    pub(in crate::core) fn is_subscription(&self) -> bool {
        matches!(self, Self::Plain(Request::Subscribe(_) | Request::Watch(_)))
    }
}
