//! The responses that are ready for the driver to send.

use std::collections::VecDeque;

use sequor_protocol::{AppendResponse, Rejection, Response};

use super::RequestOrigin;

/// A response addressed to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutgoingResponse {
    /// The request that this responds to.
    pub caller: RequestOrigin,
    /// The response.
    pub response: Response,
}

/// A queue of responses, which also counts the outcomes that a broker's status reports.
#[derive(Debug, Default)]
pub(super) struct ResponseQueue {
    responses: VecDeque<OutgoingResponse>,
    duplicate_append_count: u64,
    fenced_request_count: u64,
}

impl ResponseQueue {
    pub(super) fn push(&mut self, caller: RequestOrigin, response: Response) {
        match response {
            Response::Append(AppendResponse { duplicate: true, .. })
            | Response::Stage(AppendResponse { duplicate: true, .. }) => self.duplicate_append_count += 1,
            Response::Rejected(Rejection::FencingTokenRequired { .. } | Rejection::Fenced { .. }) => {
                self.fenced_request_count += 1;
            }
            _ => {}
        }
        self.responses.push_back(OutgoingResponse { caller, response });
    }

    pub(super) fn pop(&mut self) -> Option<OutgoingResponse> {
        self.responses.pop_front()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.responses.is_empty()
    }

    /// Returns how many appends were acknowledged as duplicates since the broker started.
    pub(super) fn duplicate_append_count(&self) -> u64 {
        self.duplicate_append_count
    }

    /// Returns how many requests were rejected by fencing since the broker started.
    pub(super) fn fenced_request_count(&self) -> u64 {
        self.fenced_request_count
    }
}
