//! Cleaning up behind streams that have expired. The brokers end their leases, and with them the keys that say that
//! they live. Their messages are deleted here.

use std::collections::HashSet;

use bytes::Bytes;
use sequor_client::{Keys, Query, Watch, Watched};

use crate::{streams::{duty::Duty, storage::keys::{ABOUT, ENDS, Place}, name::Name, Streams, found}, server::refusal::{Refusal, causes}};

/// The duty of one gateway.
const CLEANING: Duty =
    Duty { lock: "streams/expiry", keys: ENDS, what: "clean up behind streams that have expired" };

/// Cleans up as long as this gateway runs.
pub(crate) async fn clean(streams: Streams) {
    CLEANING.attend(streams, clean_up).await;
}

async fn clean_up(streams: Streams) -> Result<(), String> {
    let told = |refusal: Refusal| format!("{refusal:?}");
    // What ends from now on is heard. What ended before is looked for once.
    let watch = Watch::new(Keys::prefix(ENDS));
    let mut ends = streams.kv().watch(watch).await.map_err(|error| causes(&error))?;
    streams.clean_missed().await.map_err(told)?;
    loop {
        match ends.next().await.map_err(|error| causes(&error))? {
            Watched::Begin => return Err("changes were compacted before they were seen".to_owned()),
            Watched::Changed(changed) if changed.now.value.is_none() => {
                if let Some(place) = Place::of_end(&changed.now.key) {
                    streams.clean_one(&place.name).await.map_err(told)?;
                }
            }
            Watched::Changed(_) | Watched::Until(_) => {}
        }
    }
}

impl Streams {
    /// Cleans up behind a stream, if it has expired.
    async fn clean_one(&self, name: &Name) -> Result<(), Refusal> {
        match self.look(name).await? {
            Some(found) if !found.about.deleted && !self.lives(&found).await? => self.remove(&found).await,
            _ => Ok(()),
        }
    }

    /// Cleans up behind the streams that have expired while no gateway ran.
    async fn clean_missed(&self) -> Result<(), Refusal> {
        let ends = self.kv().all(Query::new(Keys::prefix(ENDS)).keys_only()).await;
        let ends: HashSet<Bytes> =
            ends.map_err(Refusal::unread)?.selection.items.into_iter().map(|item| item.key).collect();
        let mut next = Some(Query::new(Keys::prefix(ABOUT)));
        while let Some(query) = next {
            let page = self.kv().range(query.clone()).await.map_err(Refusal::unread)?;
            for item in &page.selection.items {
                let name =
                    str::from_utf8(&item.key).ok().and_then(|key| Name::new(key.strip_prefix(ABOUT)?).ok());
                let Some(name) = name else { continue };
                let found = found(&name, item)?;
                if found.about.expiry.is_some() && !ends.contains(&found.place.ends()) {
                    self.clean_one(&name).await?;
                }
            }
            next = query.following(&page);
        }
        Ok(())
    }
}
