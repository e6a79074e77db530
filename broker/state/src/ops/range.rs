//! `RangeRequest` reads a range of keys, or the version history of one key.

use bytes::Bytes;
use sequor_protocol::{KeyPage, KeyRange, RangeQuery, RangeRequest, RangeResult, Rejection, Revision};

use super::{ReadContext, ReadOp};
use crate::keys::mvcc_reader::KvReader;

/// Maximum number of versions of one key in a response.
const VERSIONS_MAX: usize = 16 << 10;

impl ReadOp for RangeRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<RangeResult, Rejection> {
        let kv = &view.state.kv;
        let query = &self.query;
        let page = match &query.keys {
            KeyRange::One(key) if self.history => key_history_page(key, query, view)?,
            _ => KvReader::for_page(kv, kv.resolve_read_revision(&query.keys, query.at)?, view.value_reader)
                .into_key_page(query)?,
        };
        Ok(RangeResult { page, revision: kv.revision(), end: view.state.end_offset })
    }
}

fn key_history_page(key: &Bytes, query: &RangeQuery, view: ReadContext<'_>) -> Result<KeyPage, Rejection> {
    let kv = &view.state.kv;
    let mut reader = KvReader::for_page(kv, kv.revision(), view.value_reader);
    let mut page = KeyPage::default();
    let limit = if query.limit == 0 { VERSIONS_MAX } else { VERSIONS_MAX.min(query.limit as usize) };
    let before = query.at.map(|at| Revision(at.0.saturating_add(1)));

    for (revision, version) in kv.history(key, before, limit + 1) {
        let is_full = page.items.len() == limit;
        let item = match version {
            _ if is_full => None,
            Some(version) => reader.build_item_if_fits(key, &version.into(), query.values)?,
            None => reader.build_deleted_item(key, revision),
        };
        let Some(item) = item else {
            page.rest = Some(KeyRange::One(key.clone()));
            break;
        };
        page.items.push(item);
    }
    Ok(page)
}
