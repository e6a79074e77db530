//! Reading what is there, from a position on. It costs what the stream has, and not what the log has.

use bytes::Bytes;
use sequor_client::{Query, protocol::Revision};

use crate::{streams::{storage::keys::Place, Found, Streams}, server::refusal::Refusal};

/// Data after which an answer ends. Bytes.
pub(crate) const PAGE_BYTES: usize = 1 << 20;

/// The next data of a stream.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    /// Messages of JSON are joined by commas, within each part.
    pub(crate) parts: Vec<Bytes>,
    /// The position behind them.
    pub(crate) next: u64,
    /// There was nothing behind them.
    pub(crate) is_up_to_date: bool,
    /// And there will be nothing.
    pub(crate) is_closed: bool,
    /// All that is there at this revision was looked at.
    pub(crate) revision: Revision,
}

impl Streams {
    /// Reads from a position on.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub(crate) async fn read(&self, found: &Found, from: u64) -> Result<Page, Refusal> {
        if found.place.is_log() {
            return self.read_log(&found.place, from).await;
        }
        let mut page = Page {
            parts: Vec::new(),
            next: from,
            is_up_to_date: false,
            is_closed: false,
            revision: Revision(0),
        };
        for inherited in &found.about.inherited {
            while page.next < inherited.until {
                let before = page.next;
                self.read_some(found, &inherited.place()?, inherited.until, &mut page).await?;
                if page.is_full() {
                    return Ok(page);
                }
                if page.next == before {
                    return Err(Refusal::new(500, "the data of the source of this fork are not there"));
                }
            }
        }
        page.is_up_to_date = self.read_some(found, &found.place, u64::MAX, &mut page).await?;
        page.is_closed &= page.is_up_to_date;
        Ok(page)
    }

    /// Adds a piece from one place. Whether there was nothing behind it.
    async fn read_some(
        &self,
        found: &Found,
        place: &Place,
        until: u64,
        page: &mut Page,
    ) -> Result<bool, Refusal> {
        let read = self.kv().range(Query::new(place.after(page.next))).await.map_err(Refusal::unread)?;
        page.revision = read.revision;
        for item in read.selection.items {
            let Some((end, closes)) = place.end(&item.key) else { continue };
            if closes {
                page.is_closed = *place == found.place;
                continue;
            }
            let mut chunk = found.chunk(&item)?;
            self.complete(place, &mut chunk).await?;
            page.parts.push(chunk.between(page.next, until));
            page.next = end.min(until);
            if end >= until {
                return Ok(true);
            }
            if page.is_full() {
                return Ok(false);
            }
        }
        Ok(read.selection.rest.is_none())
    }
}

impl Page {
    fn is_full(&self) -> bool {
        self.parts.iter().map(Bytes::len).sum::<usize>() >= PAGE_BYTES
    }

    /// The body of an answer.
    pub(crate) fn body(&self, is_json: bool) -> Bytes {
        joined(&self.parts, is_json)
    }
}

/// Messages in one piece: an array, if they are JSON.
pub(crate) fn joined(parts: &[Bytes], is_json: bool) -> Bytes {
    if !is_json && let [part] = parts {
        return part.clone();
    }
    let length: usize = parts.iter().map(|part| part.len() + 1).sum();
    let mut body = Vec::with_capacity(length + 2);
    if is_json {
        body.push(b'[');
    }
    for (number, part) in parts.iter().enumerate() {
        if is_json && number > 0 {
            body.push(b',');
        }
        body.extend_from_slice(part);
    }
    if is_json {
        body.push(b']');
    }
    body.into()
}
