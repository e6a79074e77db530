//! Paginates lists, so that a response fits into one frame however long the list is.

use sequor_protocol::limits::{LIST_MAX, LIST_NAMES_BYTES_MAX};

/// Returns the first page of a list, and the first item of the next page. A page has at most `limit` items and a
/// bounded size, but at least one item. `bytes_of` returns the size of the names or keys in an item.
pub(crate) fn take_page<T>(
    all: impl IntoIterator<Item = T>,
    limit: u32,
    bytes_of: impl Fn(&T) -> usize,
) -> (Vec<T>, Option<T>) {
    let limit = (limit as usize).min(LIST_MAX);
    let mut items = Vec::new();
    let mut bytes = 0;
    for item in all {
        bytes += bytes_of(&item);
        if items.len() >= limit || bytes > LIST_NAMES_BYTES_MAX && !items.is_empty() {
            return (items, Some(item));
        }
        items.push(item);
    }
    (items, None)
}
