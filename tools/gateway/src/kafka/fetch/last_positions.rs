//! Detects a consumer that continues at its old offset in a topic that was deleted and created again.
//!
//! Clients keep their offset even when the id of a topic changes, and would skip the start of the new topic. An open
//! tail reports the deletion itself, but a paused consumer has none.

use std::collections::HashMap;

use sequor_client::protocol::TopicId;

use super::cursor::Cursor;

/// Maximum number of partitions that a connection remembers.
const ENTRIES_MAX: usize = 100_000;

/// The id of each partition that a connection has read, and the offset after the last record that it was sent.
#[derive(Debug, Default)]
pub(super) struct LastPositions(HashMap<String, (Option<TopicId>, i64)>);

impl LastPositions {
    pub(super) fn record(&mut self, cursor: &Cursor) {
        if self.0.len() == ENTRIES_MAX {
            self.0.clear();
        }
        self.0.insert(cursor.partition.clone(), (cursor.topic_id, cursor.position()));
    }

    /// Records a new cursor. Returns whether it starts where the client has stopped in a deleted topic.
    pub(super) fn continues_deleted_topic(&mut self, cursor: &Cursor) -> bool {
        let last = self.0.get(&cursor.partition).copied();
        self.record(cursor);
        last.is_some_and(|(id, position)| {
            id != cursor.topic_id && position == cursor.position() && position > 0
        })
    }
}
