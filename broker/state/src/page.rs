//! Pages of lists. An answer fits its frame, however long the list is.

use sequor_protocol::limits::{LIST_MAX, LIST_NAMES_BYTES_MAX};

/// The first items of a list: at most `limit`, and no more than a page can hold, but at least one. Returns them, and
/// the item with which the next page begins. `bytes_of` is the size of the names or keys in an item.
pub(crate) fn page<T>(
    all: impl IntoIterator<Item = T>,
    limit: u32,
    bytes_of: impl Fn(&T) -> usize,
) -> (Vec<T>, Option<T>) {
    let limit = (limit as usize).min(LIST_MAX);
    let (mut items, mut bytes) = (Vec::new(), 0);
    for item in all {
        bytes += bytes_of(&item);
        if items.len() >= limit || bytes > LIST_NAMES_BYTES_MAX && !items.is_empty() {
            return (items, Some(item));
        }
        items.push(item);
    }
    (items, None)
}
