//! `Subscribe` asks whether a subscription may begin at an offset.

use sequor_protocol::{End, Refusal, Subscribe};

use super::{Ask, View};

impl Ask for Subscribe {
    fn answer(&self, view: View<'_>) -> Result<End, Refusal> {
        let answer @ End { first, end, .. } = view.state.end_in(view.lineage);
        if !(first..=end).contains(&self.from) {
            return Err(Refusal::OffsetOutOfRange { asked: self.from, first, end });
        }
        Ok(answer)
    }
}
