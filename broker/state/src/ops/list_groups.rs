//! `ListGroupsRequest` returns the lag of consumer groups.

use sequor_protocol::{ListGroupsRequest, ListGroupsResponse, Rejection, encoding::encoded_size};

use super::{ReadContext, ReadOp};
use crate::pagination::take_page;

impl ReadOp for ListGroupsRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<ListGroupsResponse, Rejection> {
        let (lags, next) =
            take_page(view.state.group_lags(&self.keys, view.log_time_ms), u32::MAX, encoded_size);
        Ok(ListGroupsResponse { lags, next: next.map(|next| next.group.storage_key()) })
    }
}
