//! Keys, for pages: the first ones that begin like something, and the history of one.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures_util::{FutureExt as _, future::BoxFuture};
use sequor_cli_common::{exit::Failure, overview::excerpt};
use sequor_client::{Client, KeyValue, Keys, Query, Watch, Watched};
use serde::Serialize;

use super::subject::{Subject, value};
use crate::server::refusal::Refusal;

/// Keys that a page shows, and as many values of one. Count.
const SHOWN_MAX: u32 = 30;

/// Which keys a page wants.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Choice {
    prefix: String,
    /// The one whose history it wants.
    key: Option<Vec<u8>>,
}

impl Choice {
    /// `id` is empty, or the id of a key that was shown.
    pub(super) fn new(prefix: String, id: &str) -> Result<Self, Refusal> {
        let key = URL_SAFE_NO_PAD.decode(id).map_err(|_| Refusal::malformed("`key` is the `id` of a key"))?;
        Ok(Self { prefix, key: (!key.is_empty()).then_some(key) })
    }
}

/// What a page is told.
#[derive(Debug, Default, Serialize)]
pub(super) struct Listing {
    rows: Vec<Shown>,
    /// Whether more keys begin like that.
    has_more: bool,
    /// The values of the chosen key, the newest first.
    history: Vec<Shown>,
}

#[derive(Debug, Serialize)]
struct Shown {
    /// The key itself, which need not be a text.
    id: String,
    key: String,
    /// None if it was deleted.
    value: Option<String>,
    revision: u64,
    version: u64,
}

impl Shown {
    fn of(item: &KeyValue) -> Self {
        Self {
            id: URL_SAFE_NO_PAD.encode(&item.key),
            key: excerpt(&item.key),
            value: item.value.as_deref().map(value),
            revision: item.modified.0,
            version: item.version,
        }
    }
}

impl Subject for Listing {
    const NAME: &str = "keys";
    type Choice = Choice;

    async fn look(&mut self, client: &Client, choice: &Choice) -> Result<BoxFuture<'static, ()>, Failure> {
        let (kv, keys) = (client.kv(), Keys::prefix(choice.prefix.clone()));
        let read = kv.range(Query::new(keys.clone()).limit(SHOWN_MAX)).await?;
        let history = match &choice.key {
            Some(key) => kv.history(key.clone(), None, SHOWN_MAX).await?.selection.items,
            None => Vec::new(),
        };
        self.rows = read.selection.items.iter().map(Shown::of).collect();
        self.has_more = read.selection.rest.is_some();
        self.history = history.iter().map(Shown::of).collect();
        let mut watcher = kv.watch(Watch::new(keys).since(read.revision.plus(1))).await?;
        Ok(async move { while let Ok(Watched::Until(_)) = watcher.next().await {} }.boxed())
    }
}
