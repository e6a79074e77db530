//! Minimal versions of the client library's coordination primitives (locks, consumer group offsets and unique IDs), and
//! the checks of their writes in the log. The lock protects one fenced key. Offsets and IDs are counters, and each
//! update of a counter must start at its current value.
//!
//! | key | value | meaning |
//! |---|---|---|
//! | `k/lock` | `REQUEST/LEASE` | the lease that holds the lock; the key is attached to it |
//! | `k/held` | `REQUEST/LEASE` | the fenced key: only the lock holder may write it |
//! | `k/position` | `REQUEST/FROM..TO` | the committed offset of a group |
//! | `k/ids` | `REQUEST/FROM..TO` | the most recently allocated range of unique IDs |

use std::collections::BTreeMap;

use super::{KeyValuePair, KvHistoryRequest, KvViolation};

/// The key of the lock.
const LOCK_KEY: &str = "k/lock";
/// The key that only the lock holder may write.
pub const FENCED_KEY: &str = "k/held";
/// The key with the committed offset of a group.
pub const GROUP_OFFSET_KEY: &str = "k/position";
/// The key with the most recently allocated range of unique IDs.
pub const IDS_KEY: &str = "k/ids";

impl KvHistoryRequest {
    /// Returns a request that acquires the lock for this lease, if it is free.
    #[must_use]
    pub fn acquire_lock(id: u64, lease: u64) -> Self {
        let when = vec![(LOCK_KEY.into(), None)];
        let write = vec![(LOCK_KEY.into(), Some(format!("{id}/{lease}")))];
        Self { when, write, lease: Some(lease), ..Self::default() }
    }

    /// Returns a request that writes the fenced key as the holder of this lease.
    #[must_use]
    pub fn fenced_write(id: u64, lease: u64) -> Self {
        Self { write: vec![(FENCED_KEY.into(), Some(format!("{id}/{lease}")))], ..Self::default() }
    }

    /// Returns a compare-and-set that advances `counter` by `by`, starting from its last known value in `seen`.
    #[must_use]
    pub fn advance_counter(id: u64, counter: &str, by: u64, seen: &BTreeMap<String, String>) -> Self {
        let before = seen.get(counter).cloned();
        let from = before.as_deref().and_then(parse_counter_range).map_or(0, |(_, to)| to);
        let moved = format!("{id}/{from}..{}", from + by);
        Self {
            when: vec![(counter.into(), before)],
            write: vec![(counter.into(), Some(moved))],
            ..Self::default()
        }
    }

    /// Returns whether this request was created by [`KvHistoryRequest::acquire_lock`].
    #[must_use]
    pub fn acquires_lock(&self) -> bool {
        self.write.iter().any(|(key, _)| key == LOCK_KEY)
    }
}

/// Returns the part of a value after the ID of the request that wrote it.
fn strip_request_id_prefix(value: &str) -> Option<&str> {
    value.split_once('/').map(|(_, payload)| payload)
}

fn parse_counter_range(value: &str) -> Option<(u64, u64)> {
    let (from, to) = strip_request_id_prefix(value)?.split_once("..")?;
    Some((from.parse().ok()?, to.parse().ok()?))
}

/// Checks the revisions of a log: only the lock holder may write the fenced key, and each update of a counter must
/// start where the previous one ended.
pub(super) fn check_locks_and_counters(log: &[(u64, Vec<KeyValuePair>)]) -> Vec<KvViolation> {
    let mut holder = None;
    let mut counters = BTreeMap::new();
    let mut violations = Vec::new();
    for (revision, (key, value)) in log.iter().flat_map(|(at, write)| write.iter().map(|pair| (*at, pair))) {
        match (key.as_str(), value.as_deref()) {
            (LOCK_KEY, value) => holder = value.and_then(strip_request_id_prefix),
            (FENCED_KEY, Some(value)) if strip_request_id_prefix(value) != holder => {
                let by = strip_request_id_prefix(value).unwrap_or_default().into();
                let holder = holder.map(str::to_owned);
                violations.push(KvViolation::WriteWithoutLock { revision, by, holder });
            }
            (GROUP_OFFSET_KEY | IDS_KEY, Some(value)) => {
                let (from, to) = parse_counter_range(value).unwrap_or_default();
                let end = counters.insert(key, to).unwrap_or(0);
                if from != end {
                    violations.push(KvViolation::BrokenChain { key: key.clone(), revision, from, end });
                }
            }
            _ => {}
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the violations in a log that writes these values, one per revision. An empty value deletes the key.
    fn violations(log: &[(&str, &str)]) -> Vec<KvViolation> {
        let pair = |(key, value): &(&str, &str)| {
            ((*key).to_owned(), (!value.is_empty()).then(|| (*value).to_owned()))
        };
        let log: Vec<_> = (2..).zip(log).map(|(revision, written)| (revision, vec![pair(written)])).collect();
        check_locks_and_counters(&log)
    }

    #[test]
    fn only_the_lock_holder_may_write_the_fenced_key() {
        let without_lock = |revision, holder: Option<&str>| KvViolation::WriteWithoutLock {
            revision,
            by: "7".into(),
            holder: holder.map(Into::into),
        };
        let taken = [(LOCK_KEY, "1/7"), (FENCED_KEY, "2/7"), (LOCK_KEY, "")];
        assert_eq!(violations(&taken), []);
        assert_eq!(violations(&[&taken[..], &[(FENCED_KEY, "3/7")]].concat()), [without_lock(5, None)]);
        let followed = [&taken[..], &[(LOCK_KEY, "4/8"), (FENCED_KEY, "5/8"), (FENCED_KEY, "3/7")]].concat();
        assert_eq!(violations(&followed), [without_lock(7, Some("8"))]);
    }

    #[test]
    fn counter_updates_must_form_one_chain() {
        let request = KvHistoryRequest::advance_counter(
            9,
            IDS_KEY,
            5,
            &BTreeMap::from([(IDS_KEY.to_owned(), "1/0..3".to_owned())]),
        );
        assert_eq!(request.write, [(IDS_KEY.to_owned(), Some("9/3..8".to_owned()))]);

        let broken_chain =
            |revision, from, end| KvViolation::BrokenChain { key: IDS_KEY.into(), revision, from, end };
        assert_eq!(violations(&[(IDS_KEY, "1/0..3"), (GROUP_OFFSET_KEY, "2/0..1"), (IDS_KEY, "9/3..8")]), []);
        assert_eq!(
            violations(&[(IDS_KEY, "1/0..3"), (IDS_KEY, "2/0..3")]),
            [broken_chain(3, 0, 3)],
            "allocated twice"
        );
        assert_eq!(violations(&[(IDS_KEY, "1/0..3"), (IDS_KEY, "2/4..5")]), [broken_chain(3, 4, 3)], "a gap");
    }
}
