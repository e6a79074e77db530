//! `ListGroups` asks how far consumer groups are behind.

use sequor_protocol::encoding::size_of;
use sequor_protocol::{Groups, ListGroups, Refusal};

use super::{Ask, View};
use crate::page::page;

impl Ask for ListGroups {
    fn answer(&self, view: View<'_>) -> Result<Groups, Refusal> {
        let (lags, next) = page(view.state.lags(&self.keys, view.log_time_ms), u32::MAX, size_of);
        Ok(Groups { lags, next: next.map(|next| next.group.key()) })
    }
}
