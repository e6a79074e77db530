//! `Range` asks for the versions of some keys, or for all versions of one.

use bytes::Bytes;
use sequor_protocol::{Keys, Query, Range, Ranged, Refusal, Revision, Selection};

use super::{Ask, View};
use crate::keys::reader::Reader;

/// Versions of one key in an answer. Count.
const VERSIONS_MAX: usize = 16 << 10;

impl Ask for Range {
    fn answer(&self, view: View<'_>) -> Result<Ranged, Refusal> {
        let (kv, query) = (&view.state.kv, &self.query);
        let selection = match &query.keys {
            Keys::One(key) if self.history => history(key, query, view)?,
            _ => Reader::of_page(kv, kv.readable(query.at)?, view.values).into_selection(query)?,
        };
        Ok(Ranged { selection, revision: kv.revision(), end: view.state.end })
    }
}

fn history(key: &Bytes, query: &Query, view: View<'_>) -> Result<Selection, Refusal> {
    let kv = &view.state.kv;
    let mut reader = Reader::of_page(kv, kv.revision(), view.values);
    let mut selection = Selection::default();
    let limit = if query.limit == 0 { VERSIONS_MAX } else { VERSIONS_MAX.min(query.limit as usize) };
    let before = query.at.map(|at| Revision(at.0.saturating_add(1)));
    for (revision, version) in kv.history(key, before, limit + 1) {
        let is_full = selection.items.len() == limit;
        let item = match version {
            _ if is_full => None,
            Some(version) => reader.show(key, &version.into(), query.values)?,
            None => reader.show_deletion(key, revision),
        };
        let Some(item) = item else {
            selection.rest = Some(Keys::One(key.clone()));
            break;
        };
        selection.items.push(item);
    }
    Ok(selection)
}
