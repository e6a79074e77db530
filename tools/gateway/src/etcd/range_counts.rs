//! The `count` of a range response: the number of keys in the whole range, however few the response contains.
//!
//! At an old revision, the brokers count a range by scanning it. A client that pages through a range at one revision
//! would therefore cause a scan of all remaining keys for each page. The keys of a revision never change, so the
//! gateway remembers how many remain after a page. For a later page, it counts only the keys that the client has
//! skipped since, for example because other gateways served them.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
};

use sequor_client::{
    KeyRange, Kv, RangeQuery,
    protocol::{RangeResult, Revision},
};

use super::errors::{Result, StatusResultExt as _};

/// Number of recent pages whose counts are remembered, per user.
const COUNTS_MAX: usize = 128;

/// The number of keys in a range at a revision.
#[derive(Debug)]
struct RangeCount {
    keys: KeyRange,
    revision: Revision,
    key_count: u64,
}

/// The counts of the keys that remained after recent pages, oldest first.
#[derive(Debug, Default)]
pub(super) struct RangeCounts(Mutex<VecDeque<RangeCount>>);

impl RangeCounts {
    /// Remembers how many keys remain after a page of a range that has `key_count` keys.
    pub(super) fn cache_remaining_count(&self, query: &RangeQuery, read: &RangeResult, key_count: u64) {
        let (KeyRange::Between { from, until }, Some(last), Some(_)) =
            (query.keys.clone(), read.page.items.last(), &read.page.rest)
        else {
            return;
        };

        let keys = if query.descending {
            KeyRange::Between { from, until: Some(last.key.clone()) }
        } else {
            KeyRange::Between { from: [&last.key[..], &[0]].concat().into(), until }
        };
        let revision = query.at.unwrap_or(read.revision);
        let key_count = key_count - read.page.items.len() as u64;
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if counts.len() == COUNTS_MAX {
            counts.pop_front();
        }
        counts.push_back(RangeCount { keys, revision, key_count });
    }

    /// Returns the number of keys that match a query, if it continues a remembered page.
    pub(super) async fn cached_count(&self, kv: &Kv, query: &RangeQuery) -> Option<u64> {
        let at = query.at.filter(|_| query.count)?;
        let (known, skipped) = {
            let counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let usable = counts.iter().filter(|known| known.revision == at);
            let usable = usable
                .filter_map(|known| Some((known.key_count, key_range_difference(&known.keys, &query.keys)?)));
            usable.min_by_key(|(count, _)| *count)?
        };
        let Some(keys) = skipped else { return Some(known) };
        let skipped = RangeQuery::new(keys).at(at).keys_only().limit(1).with_count();
        // If the query itself is affected by the error, it reports the error.
        let read = kv.range(skipped.clone()).await.ok()?;
        known.checked_sub(count_matching_keys(kv, &skipped, &read, read.page.items.len()).await.ok()?)
    }
}

/// Returns the keys of `known` that `keys` lacks at one of its ends: `Some(None)` if the ranges are equal, and `None`
/// if they differ in any other way.
fn key_range_difference(known: &KeyRange, keys: &KeyRange) -> Option<Option<KeyRange>> {
    let (KeyRange::Between { from: known_from, until: known_until }, KeyRange::Between { from, until }) =
        (known, keys)
    else {
        return None;
    };
    match (from == known_from, until == known_until) {
        _ if !known.contains_all(keys) => None,
        (true, true) => Some(None),
        (false, true) => Some(Some(KeyRange::between(known_from.clone(), from.clone()))),
        (true, false) => Some(Some(KeyRange::Between { from: until.clone()?, until: known_until.clone() })),
        (false, false) => None,
    }
}

/// Returns the number of keys that match a query, of which `items` have already been read. Pages through the rest if
/// the brokers returned no count: at an old revision, they count only up to a few thousand keys.
pub(super) async fn count_matching_keys(
    kv: &Kv,
    query: &RangeQuery,
    read: &RangeResult,
    items: usize,
) -> Result<u64> {
    if let Some(count) = read.page.count {
        return Ok(count);
    }

    let at = query.at.or(Some(read.revision));
    let mut count = items as u64;
    let mut rest = read.page.rest.clone();
    while let Some(keys) = rest {
        let page = kv
            .range(RangeQuery { keys, at, limit: 0, values: false, count: false, ..*query })
            .await
            .or_status()?;
        count += page.page.items.len() as u64;
        rest = page.page.rest;
    }
    Ok(count)
}
