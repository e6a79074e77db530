//! The retentions that topics inherit: one for each configured name prefix, and the cluster's default.

use std::collections::BTreeMap;

use sequor_protocol::{RetentionRule, TopicRetention, entries_prefixing};
use serde::{Deserialize, Serialize};

/// The retention of each prefix. The empty prefix has the cluster's default, and is never removed.
///
/// Invariant: no retention is [`TopicRetention::Inherited`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RetentionRules {
    by_prefix: BTreeMap<Vec<u8>, TopicRetention>,
}

impl RetentionRules {
    /// Returns the rule for exactly this prefix, or [`TopicRetention::Inherited`] if there is none.
    #[must_use]
    pub fn get(&self, prefix: &str) -> TopicRetention {
        self.by_prefix.get(prefix.as_bytes()).copied().unwrap_or_default()
    }

    /// Iterates over the rules in the order of their prefixes.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = RetentionRule> {
        self.by_prefix.iter().map(|(prefix, retention)| RetentionRule {
            prefix: String::from_utf8_lossy(prefix).into_owned(),
            retention: *retention,
        })
    }

    /// Returns the longest prefix of a name that has a rule, and its retention.
    pub(crate) fn longest_match<'a>(&self, name: &'a str) -> (&'a str, TopicRetention) {
        let longest = entries_prefixing(&self.by_prefix, name.as_bytes()).next();
        longest.map_or(("", TopicRetention::FOREVER), |(prefix, retention)| {
            (&name[..name.floor_char_boundary(prefix.len())], *retention)
        })
    }

    /// Returns the retention that applies to a topic with this name and this setting of its own.
    #[must_use]
    pub fn resolve(&self, name: &str, own: TopicRetention) -> TopicRetention {
        if own == TopicRetention::Inherited { self.longest_match(name).1 } else { own }
    }

    /// Returns the retention that applies to a prefix if its rule has this setting.
    pub(crate) fn resolve_rule(&self, prefix: &str, setting: TopicRetention) -> TopicRetention {
        match prefix.char_indices().next_back() {
            Some((last, _)) => self.resolve(&prefix[..last], setting),
            None if setting == TopicRetention::Inherited => TopicRetention::FOREVER,
            None => setting,
        }
    }

    pub(crate) fn set(&mut self, prefix: &str, setting: TopicRetention) {
        if setting == TopicRetention::Inherited && !prefix.is_empty() {
            self.by_prefix.remove(prefix.as_bytes());
        } else {
            self.by_prefix.insert(prefix.into(), self.resolve_rule(prefix, setting));
        }
    }
}
