//! The web UI's key browser: the first keys with a prefix, and the history of one key.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures_util::{FutureExt as _, future::BoxFuture};
use sequor_cli_common::{cluster_monitor::printable_excerpt, exit_codes::CliError};
use sequor_client::{Client, KeyRange, KeyValue, RangeQuery, WatchEvent, WatchQuery};
use serde::Serialize;

use super::live_view::{WebUiView, format_value};
use crate::server::error_response::HttpError;

/// Maximum number of keys shown, and of revisions shown for one key.
pub(super) const ROWS_MAX: u32 = 30;

/// The key prefix and the key that a browser tab has selected in the key browser.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct KeyFilter {
    prefix: String,
    /// The key whose history is shown.
    history_key: Option<Vec<u8>>,
}

impl KeyFilter {
    /// Creates a filter. `id` is empty, or the `id` of a row that was sent earlier.
    pub(super) fn new(prefix: String, id: &str) -> Result<Self, HttpError> {
        Ok(Self { prefix, history_key: decode_key_id(id)? })
    }
}

/// Returns the key of the row with this `id`, or `None` if `id` is empty.
pub(super) fn decode_key_id(id: &str) -> Result<Option<Vec<u8>>, HttpError> {
    let key = URL_SAFE_NO_PAD
        .decode(id)
        .map_err(|_| HttpError::malformed("`key` must be the `id` of a listed key"))?;
    Ok((!key.is_empty()).then_some(key))
}

/// The state of the key browser, as sent to the web UI.
#[derive(Debug, Default, Serialize)]
pub(super) struct KeysView {
    rows: Vec<KeyRow>,
    /// Whether more keys have the prefix.
    has_more: bool,
    /// The revisions of the selected key, newest first.
    history: Vec<KeyRow>,
}

#[derive(Debug, Serialize)]
struct KeyRow {
    /// The key in URL-safe base64, because it may not be valid UTF-8.
    id: String,
    key: String,
    /// The key's value, or `None` if the key was deleted.
    value: Option<String>,
    revision: u64,
    version: u64,
}

impl KeyRow {
    fn from_key_value(item: &KeyValue) -> Self {
        Self {
            id: URL_SAFE_NO_PAD.encode(&item.key),
            key: printable_excerpt(&item.key),
            value: item.value.as_deref().map(format_value),
            revision: item.modified.0,
            version: item.version,
        }
    }
}

impl WebUiView for KeysView {
    const NAME: &str = "keys";
    type Selection = KeyFilter;

    async fn refresh(
        &mut self,
        client: &Client,
        choice: &KeyFilter,
    ) -> Result<BoxFuture<'static, ()>, CliError> {
        let kv = client.kv();
        let keys = KeyRange::prefix(choice.prefix.clone());
        let read = kv.range(RangeQuery::new(keys.clone()).limit(ROWS_MAX)).await?;
        let rows = read.page.items.iter().map(KeyRow::from_key_value).collect();
        let has_more = read.page.rest.is_some();
        let history = match &choice.history_key {
            Some(key) => kv.history(key.clone(), None, ROWS_MAX).await?.page.items,
            None => Vec::new(),
        };
        *self = Self { rows, has_more, history: history.iter().map(KeyRow::from_key_value).collect() };

        let mut watcher = kv.watch(WatchQuery::new(keys).since(read.revision.plus(1))).await?;
        Ok(async move { while let Ok(WatchEvent::Progress(_)) = watcher.recv().await {} }.boxed())
    }
}
