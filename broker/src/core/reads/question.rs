//! Questions: a client asks, and the broker answers from what it has applied, as soon as `waiting.rs` allows it.

use sequor_protocol::batch::Batch;
use sequor_protocol::{GetEnd, Moment, Request};
use sequor_state::cluster::access::{Need, needs_to_answer};

use super::time_search::Search;

/// A request that changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Question {
    /// An operation that only reads.
    Asked(Request),
    /// Where the records begin that were written at or after a moment.
    Search(Search),
    /// Whether the records of a batch are already written under its numbers, in batches with other borders.
    Regrouped(Batch),
}

impl From<Request> for Question {
    fn from(request: Request) -> Self {
        match request {
            Request::GetEnd(GetEnd { at: Moment::Time(time_ms) }) => Self::Search(Search::new(time_ms)),
            other => Self::Asked(other),
        }
    }
}

impl Question {
    /// The name of the operation.
    pub(in crate::core) fn name(&self) -> &'static str {
        match self {
            Self::Asked(request) => request.name(),
            Self::Search(_) => "GetEnd",
            Self::Regrouped(_) => "Append",
        }
    }

    /// What the question touches.
    pub(in crate::core) fn needs(&self) -> Vec<Need> {
        match self {
            Self::Asked(request) => needs_to_answer(request),
            Self::Search(_) => vec![Need::READ_LOG],
            Self::Regrouped(batch) => vec![Need::Append(batch.producer())],
        }
    }

    /// Whether any broker can answer it. Only the leader serves subscriptions and watches.
    pub(in crate::core) fn is_for_any_broker(&self) -> bool {
        match self {
            Self::Asked(request) => !matches!(request, Request::Subscribe(_) | Request::Watch(_)),
            Self::Search(_) => true,
            Self::Regrouped(_) => false,
        }
    }
}
