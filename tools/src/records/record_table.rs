//! Formats records as a table for people to read: the output of `tail` on a terminal, and the newest records in `top`.
//!
//! `tail --follow` never has all rows, so the table is rendered in parts. Its columns only grow, and the header is
//! repeated when they do.

use sequor_cli_common::terminal::{humanize::format_timestamp, sanitize::sanitize};
use sequor_client::TailRecord;

const HEADER: [&str; 6] = ["offset", "time", "topic", "producer", "key", "value"];
/// The column that appears with the first record that has a topic.
const TOPIC_COLUMN: usize = 2;
/// Maximum width of a column in characters. A longer cell shifts only the rest of its own row.
const COLUMN_CHARACTERS_MAX: usize = 32;

/// A table of records that is rendered incrementally.
#[derive(Debug, Default)]
pub(crate) struct RecordTable {
    /// The rows that were not rendered yet.
    unrendered_rows: Vec<[String; 6]>,
    /// The widths of the columns before the value, as last rendered.
    column_widths: [usize; 5],
    has_topics: bool,
}

impl RecordTable {
    /// Adds the row for a record.
    pub(crate) fn push(&mut self, record: &TailRecord) {
        let text = |bytes: &[u8]| sanitize(&String::from_utf8_lossy(bytes));
        let is_anonymous = record.producer.strip_prefix('#').is_some_and(|id| id.parse::<u64>().is_ok());
        self.has_topics |= record.topic.is_some();
        self.unrendered_rows.push([
            record.offset.to_string(),
            if record.timestamp == 0 { "-".to_owned() } else { format_timestamp(record.timestamp) },
            record.topic.as_ref().map_or_else(|| "-".to_owned(), |topic| sanitize(&topic.name)),
            format!("{}{}", if is_anonymous { "anonymous " } else { "" }, sanitize(&record.producer)),
            record.key.as_deref().map_or_else(|| "-".to_owned(), text),
            record.value.as_deref().map_or_else(|| "(tombstone)".to_owned(), text),
        ]);
    }

    /// Returns the number of rows that were not rendered yet.
    pub(crate) fn unrendered_row_count(&self) -> usize {
        self.unrendered_rows.len()
    }

    /// Renders the rows that were added since the last call, one line each.
    pub(crate) fn render_pending(&mut self) -> Vec<String> {
        let mut rows = std::mem::take(&mut self.unrendered_rows);
        let header = HEADER.map(str::to_owned);
        let widths = std::array::from_fn(|column| {
            let cells = rows.iter().chain([&header]).map(|row| row[column].chars().count());
            let width = cells.fold(self.column_widths[column], usize::max).min(COLUMN_CHARACTERS_MAX);
            if column == TOPIC_COLUMN && !self.has_topics { 0 } else { width }
        });
        if !rows.is_empty() && std::mem::replace(&mut self.column_widths, widths) != widths {
            rows.insert(0, header);
        }

        let [offset_width, time_width, topic_width, producer_width, key_width] = widths;
        let line = |[offset, time, topic, producer, key, value]: [String; 6]| {
            let topic = if self.has_topics { format!("{topic:topic_width$}  ") } else { String::new() };
            format!(
                "{offset:>offset_width$}  {time:time_width$}  {topic}{producer:producer_width$}  \
                 {key:key_width$}  {value}"
            )
        };
        rows.into_iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use sequor_client::{
        Record,
        protocol::{Offset, Sequence},
    };

    use super::*;

    #[test]
    fn header_is_repeated_only_when_a_column_grows() {
        let mut table = RecordTable::default();
        let mut render = |offset, producer: &str, record| {
            let offset = Offset(offset);
            let producer = producer.into();
            table.push(&TailRecord::new(offset, producer, Sequence(0), record));
            table.render_pending()
        };
        assert_eq!(
            render(9, "orders", Record::new("a\n\u{1b}").with_key("eu").with_timestamp(1000)),
            [
                "offset  time                  producer  key  value",
                r"     9  1970-01-01T00:00:01Z  orders    eu   a\n\u{1b}"
            ]
        );
        assert_eq!(
            render(10, "orders", Record::tombstone("eu")),
            ["    10  -                     orders    eu   (tombstone)"]
        );
        assert_eq!(
            render(11, "#9", Record::new("b")),
            [
                "offset  time                  producer      key  value",
                "    11  -                     anonymous #9  -    b"
            ]
        );
        assert!(table.render_pending().is_empty());
    }
}
