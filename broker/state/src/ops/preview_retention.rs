//! `PreviewRetentionRequest` returns a page of what a change of a retention would delete.
//!
//! The preview reads only the index. It counts an extent in full if the new retention may remove its first batch.

use sequor_protocol::{
    DeletionEstimate, PreviewCursor, PreviewRetentionRequest, PreviewRetentionResponse, Rejection,
    RetentionPreview, RetentionScope, SUBTOPIC_SEPARATOR, TopicError, TopicRetention, parent_or_own_name,
};

use super::{ReadContext, ReadOp};
use crate::{
    cpu_cost,
    topics::{retention_change::RetentionChange, topic::Topic},
};

/// Maximum number of topics and extents that one page visits.
const VISITS_MAX: u64 = 2048;
/// Maximum number of items in a page. They fit into a frame with the longest names.
const DELETIONS_MAX: usize = 128;

impl ReadOp for PreviewRetentionRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<PreviewRetentionResponse, Rejection> {
        let table = &view.state.topics;
        let from = self.from.as_ref().map_or("", |from| from.topic.as_str());
        let (change, parent, prefix) = match &self.scope {
            RetentionScope::Prefix(prefix) => {
                (RetentionChange::of_rule(table, prefix, self.retention), None, prefix.clone())
            }
            RetentionScope::Topic(name) => {
                let topic = table.get(name).ok_or_else(|| TopicError::NotFound.into_rejection(name))?;
                let parent = (from <= name.as_str()).then_some((name.as_str(), topic));
                (
                    RetentionChange::of_topic(table, name, self.retention),
                    parent,
                    format!("{name}{SUBTOPIC_SEPARATOR}"),
                )
            }
        };
        let is_affected = |name: &str, topic: &Topic| {
            matches!(self.scope, RetentionScope::Topic(_))
                || topic.own_retention() == TopicRetention::Inherited
                    && table.rules().longest_match(name).0.len() <= prefix.len()
        };

        let preview =
            RetentionPreview { old: change.old.effective, new: change.new.effective, deletions: Vec::new() };
        if !change.is_shortening() {
            return Ok(PreviewRetentionResponse { preview, next: None });
        }

        let mut page = Page { preview, visits: 0, log_time_ms: view.log_time_ms };
        let later = table.iter_from(from.max(prefix.as_str())).map(|(name, topic)| (&**name, topic));
        let mut topics = parent.into_iter().chain(later.take_while(|(name, _)| name.starts_with(&prefix)));
        let next = topics.find_map(|(name, topic)| {
            let resumed =
                self.from.as_ref().filter(|from| from.topic == name && from.offset > topic.first_offset());
            let cursor = resumed.cloned().unwrap_or_else(|| PreviewCursor {
                topic: name.to_owned(),
                offset: topic.first_offset(),
                remaining_bytes: topic.stored_bytes(),
            });
            if page.visits >= VISITS_MAX || page.preview.deletions.len() >= DELETIONS_MAX {
                return Some(cursor);
            }
            page.visits += 1;
            if is_affected(name, topic) { page.add_topic(topic, cursor) } else { None }
        });
        cpu_cost::charge_units(2 * page.visits);
        Ok(PreviewRetentionResponse { preview: page.preview, next })
    }
}

/// A page that is being filled.
struct Page {
    preview: RetentionPreview,
    visits: u64,
    log_time_ms: u64,
}

impl Page {
    /// Counts what a topic would lose from the cursor on. Returns the next cursor if the page ends within the topic.
    fn add_topic(&mut self, topic: &Topic, mut cursor: PreviewCursor) -> Option<PreviewCursor> {
        let retention = self.preview.new;
        let first = cursor.offset;
        let mut bytes = 0;
        for extent in topic.extents_from(first) {
            let age_ms = self.log_time_ms.saturating_sub(extent.first_log_time_ms);
            let exceeds_limit = retention.age_limit_ms().is_some_and(|limit| age_ms >= limit)
                || retention.size_limit_bytes().is_some_and(|limit| cursor.remaining_bytes > limit);
            if !exceeds_limit || self.visits >= VISITS_MAX {
                break;
            }
            self.visits += 1;
            bytes += extent.stored_bytes();
            cursor.offset = extent.end_topic_offset;
            cursor.remaining_bytes = cursor.remaining_bytes.saturating_sub(extent.stored_bytes());
        }

        if cursor.offset > first {
            let topic = parent_or_own_name(&cursor.topic).to_owned();
            self.preview.deletions.push(DeletionEstimate {
                topic,
                records: cursor.offset.0 - first.0,
                bytes,
            });
        }
        (self.visits >= VISITS_MAX).then_some(cursor)
    }
}
