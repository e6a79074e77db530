//! `ListTopicsRequest` returns a page of the topics.

use sequor_protocol::{ListTopicsRequest, ListTopicsResponse, Rejection, encoding::encoded_size};

use super::{ReadContext, ReadOp};
use crate::pagination::take_page;

impl ReadOp for ListTopicsRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<ListTopicsResponse, Rejection> {
        // A lookup needs fewer permissions than a list, so it must not reveal other names.
        let all = view
            .state
            .topics
            .iter_from(&self.from)
            .take_while(|(name, _)| self.limit != 1 || ***name == self.from);
        let (topics, next) =
            take_page(all.map(|(name, topic)| topic.describe(name)), self.limit, encoded_size);
        // The broker adds the erasure, which depends on its segments.
        Ok(ListTopicsResponse { topics, next: next.map(|next| next.name), erasure: None })
    }
}
