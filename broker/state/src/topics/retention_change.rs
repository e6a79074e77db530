//! The old and the new value of a change of a retention, for its confirmation, its preview and its audit record.

use std::fmt;

use sequor_protocol::{Rejection, TopicError, TopicRetention};

use super::{topic::Topic, topic_table::TopicTable};

const AGE_UNITS: [(u64, &str); 5] =
    [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms")];
const SIZE_UNITS: [(u64, &str); 5] =
    [(1 << 30, "GiB"), (1_000_000_000, "GB"), (1 << 20, "MiB"), (1_000_000, "MB"), (1, "B")];

/// The setting of a topic or a prefix, and the retention that applies with it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResolvedRetention {
    setting: TopicRetention,
    pub(crate) effective: TopicRetention,
}

/// A change that is not applied yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetentionChange {
    pub(crate) old: ResolvedRetention,
    pub(crate) new: ResolvedRetention,
}

impl RetentionChange {
    pub(crate) fn of_topic(table: &TopicTable, name: &str, new: TopicRetention) -> Self {
        let resolve =
            |setting| ResolvedRetention { setting, effective: table.rules().resolve(name, setting) };
        Self {
            old: resolve(table.get(name).map(Topic::own_retention).unwrap_or_default()),
            new: resolve(new),
        }
    }

    pub(crate) fn of_rule(table: &TopicTable, prefix: &str, new: TopicRetention) -> Self {
        let resolve =
            |setting| ResolvedRetention { setting, effective: table.rules().resolve_rule(prefix, setting) };
        Self { old: resolve(table.rules().get(prefix)), new: resolve(new) }
    }

    pub(crate) fn is_shortening(&self) -> bool {
        self.new.effective.is_shorter_than(self.old.effective)
    }

    /// Rejects a shortening of the topic or the pattern `name`.
    pub(crate) fn check_not_shortening(&self, name: &str) -> Result<(), Rejection> {
        if self.is_shortening() { Err(TopicError::RetentionShortened.into_rejection(name)) } else { Ok(()) }
    }
}

/// Writes the limits without rounding, so that an operator can set the old value again.
impl fmt::Display for ResolvedRetention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits =
            [(self.effective.age_limit_ms(), AGE_UNITS), (self.effective.size_limit_bytes(), SIZE_UNITS)];
        let limits = limits.into_iter().filter_map(|(limit, units)| {
            let limit = limit?;
            let (factor, unit) = units.into_iter().find(|(factor, _)| limit.is_multiple_of(*factor))?;
            Some(format!("{}{unit}", limit / factor))
        });
        let text = limits.collect::<Vec<_>>().join(",");
        f.write_str(if text.is_empty() { "forever" } else { &text })?;
        f.write_str(if self.setting == TopicRetention::Inherited { " (inherited)" } else { "" })
    }
}
