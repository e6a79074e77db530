//! Reads the existing data of a stream from a position. The cost depends on the size of the stream, not of the log.

use bytes::Bytes;
use sequor_client::{RangeQuery, protocol::Revision};

use crate::{
    server::error_response::HttpError,
    streams::{StreamHandle, StreamStore, storage::key_layout::StreamKeys},
};

/// The amount of data after which a response ends, in bytes.
pub(crate) const PAGE_BYTES: usize = 1 << 20;

/// One page of a stream's data.
#[derive(Clone, Debug)]
pub(crate) struct StreamPage {
    /// The page's data, in parts. Within each part, JSON messages are joined by commas.
    pub(crate) parts: Vec<Bytes>,
    /// The position after the data.
    pub(crate) next_position: u64,
    /// Whether the page reaches the current end of the stream.
    pub(crate) is_up_to_date: bool,
    /// Whether the page reaches the end of a closed stream.
    pub(crate) is_closed: bool,
    /// The revision at which the page was read.
    pub(crate) revision: Revision,
}

impl StreamStore {
    /// Reads a page, starting at position `from`.
    ///
    /// # Errors
    /// Fails if the cluster does not respond.
    pub(crate) async fn read(&self, stream: &StreamHandle, from: u64) -> Result<StreamPage, HttpError> {
        if stream.keys.is_log() {
            return self.read_log(stream, from).await;
        }
        let mut page = StreamPage {
            parts: Vec::new(),
            next_position: from,
            is_up_to_date: false,
            is_closed: false,
            revision: Revision(0),
        };
        for inherited in &stream.metadata.inherited {
            while page.next_position < inherited.until {
                let start_position = page.next_position;
                self.extend_page(stream, &inherited.source_keys()?, inherited.until, &mut page).await?;
                if page.is_full() {
                    return Ok(page);
                }
                if page.next_position == start_position {
                    return Err(HttpError::new(
                        500,
                        "the data that this fork inherits from its source is missing",
                    ));
                }
            }
        }
        page.is_up_to_date = self.extend_page(stream, &stream.keys, u64::MAX, &mut page).await?;
        page.is_closed &= page.is_up_to_date;
        Ok(page)
    }

    /// Adds data from one stream's keys to `page`, up to position `until`. Returns whether no more data follows.
    async fn extend_page(
        &self,
        stream: &StreamHandle,
        stream_keys: &StreamKeys,
        until: u64,
        page: &mut StreamPage,
    ) -> Result<bool, HttpError> {
        let read = self
            .kv()
            .range(RangeQuery::new(stream_keys.chunks_after(page.next_position)))
            .await
            .map_err(HttpError::from_read_error)?;
        page.revision = read.revision;
        for item in read.page.items {
            let Some((end, closes)) = stream_keys.parse_data_key(&item.key) else { continue };
            if closes {
                page.is_closed = *stream_keys == stream.keys;
                continue;
            }
            let mut chunk = stream.chunk(&item)?;
            self.load_parts(stream_keys, &mut chunk).await?;
            page.parts.push(chunk.slice(page.next_position, until));
            page.next_position = end.min(until);
            if end >= until {
                return Ok(true);
            }
            if page.is_full() {
                return Ok(false);
            }
        }
        Ok(read.page.rest.is_none())
    }
}

impl StreamPage {
    fn is_full(&self) -> bool {
        self.parts.iter().map(Bytes::len).sum::<usize>() >= PAGE_BYTES
    }

    /// Returns the page as a response body.
    pub(crate) fn body(&self, is_json: bool) -> Bytes {
        join_messages(&self.parts, is_json)
    }
}

/// Concatenates messages into one body, as an array if they are JSON.
pub(crate) fn join_messages(parts: &[Bytes], is_json: bool) -> Bytes {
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
