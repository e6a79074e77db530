//! `ListTopicsRequest` returns a page of the topics.

use sequor_protocol::{ListTopicsRequest, ListTopicsResponse, Rejection, encoding::encoded_size};

use super::{ReadContext, ReadOp};
use crate::pagination::take_page;

impl ReadOp for ListTopicsRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<ListTopicsResponse, Rejection> {
        // A lookup needs fewer permissions than a list, so it must not reveal other names.
        let table = &view.state.topics;
        let from = self.wanted_id().and_then(|id| table.name_of(id)).unwrap_or(&self.from);
        let all = table.iter_from(from).take_while(|(name, _)| self.limit != 1 || ***name == *from);
        // Only a lookup of its empty name returns the unnamed topic.
        let all = all.filter(|(name, _)| !name.is_empty() || self.limit == 1 && self.from.is_empty());
        let (topics, next) =
            take_page(all.map(|(name, topic)| table.describe(name, topic)), self.limit, encoded_size);
        // The broker adds the erasure, which depends on its segments.
        Ok(ListTopicsResponse { topics, next: next.map(|next| next.name), erasure: None })
    }
}
