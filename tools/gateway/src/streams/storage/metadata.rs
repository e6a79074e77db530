//! The metadata of a stream, which is set at creation and stored as JSON in its own key.

use sequor_client::protocol::ProducerId;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    server::error_response::HttpError,
    streams::{
        offset::{self, StreamOffset},
        storage::key_layout::StreamKeys,
        stream_name::StreamName,
    },
};

/// The content type of streams whose messages are JSON.
const JSON: &str = "application/json";

/// The metadata of a stream, which is set at creation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamMetadata {
    /// A random ID, new for each creation of a stream.
    pub(crate) id: u64,
    /// The stream's generation, which is the second part of its offsets: its own ID, or for a fork the generation of
    /// its source. A restore changes it.
    pub(crate) line: u64,
    /// The cluster timeline that the generation and the lease belong to.
    #[serde(default)]
    pub(crate) history: u64,
    /// The stream's generations on older timelines.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) former: Vec<PreviousGeneration>,
    /// The content type, exactly as the creator sent it.
    pub(crate) content_type: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) expiry: Option<StreamExpiry>,
    /// The data that a fork inherits from other streams, in order. The fork's own data starts after it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) inherited: Vec<InheritedRange>,
    /// The fork parameters of the creation request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fork: Option<ForkParams>,
    /// Whether the stream is soft-deleted: it was deleted, but forks still need its data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) deleted: bool,
}

/// A generation that a stream had before the cluster was restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreviousGeneration {
    line: u64,
    /// The position at which the stream ended in the backup.
    until: u64,
}

/// When a stream expires. The brokers enforce the expiry with a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamExpiry {
    pub(crate) lease: u64,
    pub(crate) rule: ExpiryRule,
}

/// The expiry that the creator of a stream requested.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ExpiryRule {
    /// The stream expires after this many seconds without a read or write.
    Idle(u64),
    /// The stream expires at this time.
    At(jiff::Timestamp),
}

/// The data that a fork inherits from another stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InheritedRange {
    name: String,
    id: u64,
    /// The position at which the inherited data ends.
    pub(crate) until: u64,
}

/// The parameters with which a fork was created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ForkParams {
    pub(crate) from: String,
    pub(crate) position: u64,
    pub(crate) beyond: u64,
}

impl InheritedRange {
    pub(crate) fn new(source: &StreamKeys, until: u64) -> Self {
        Self { name: source.name.to_string(), id: source.id, until }
    }

    /// Returns the keys of the stream that stores the inherited data.
    ///
    /// # Errors
    /// Fails if the stored stream name is invalid.
    pub(crate) fn source_keys(&self) -> Result<StreamKeys, HttpError> {
        Ok(StreamKeys { name: StreamName::new(&self.name)?, id: self.id })
    }
}

impl StreamMetadata {
    pub(crate) fn new(id: u64, timeline: u64, content_type: String) -> Self {
        Self {
            id,
            line: id,
            history: timeline,
            former: Vec::new(),
            content_type,
            expiry: None,
            inherited: Vec::new(),
            fork: None,
            deleted: false,
        }
    }

    /// Returns the metadata for the new timeline `timeline` after a restore. `until` is the position at which the
    /// stream ends in the backup.
    pub(crate) fn restored(&self, timeline: u64, until: u64) -> Self {
        let mut metadata = Self { history: timeline, ..self.clone() };
        metadata.former.push(PreviousGeneration { line: self.line, until });
        // Derive the new generation deterministically, so that a fork and its source get the same one.
        metadata.line = xxh3_64(format!("{} {timeline}", self.line).as_bytes()) % offset::OFFSET_PART_LIMIT;
        metadata
    }

    /// Returns the position of an offset, if the offset belongs to this stream. Position 0 is valid in every
    /// generation.
    ///
    /// # Errors
    /// 410 if the offset belongs to another stream, or to data that a restore has lost.
    pub(crate) fn position(
        &self,
        StreamOffset { position, generation: line }: StreamOffset,
    ) -> Result<u64, HttpError> {
        if position == 0 || line == self.line {
            return Ok(position);
        }
        match self.former.iter().find(|former| former.line == line) {
            Some(former) if position <= former.until => Ok(position),
            Some(former) => {
                let end = StreamOffset { position: former.until, generation: line };
                let text = format!(
                    "the cluster was restored from a backup that does not reach this offset: read from `offset=-1`, or \
                     from the end of the backup, `offset={end}`"
                );
                Err(HttpError::new(410, text))
            }
            None => Err(HttpError::new(
                410,
                "this offset belongs to an older stream of the same name, or to another cluster: read from `offset=-1`",
            )),
        }
    }

    /// Returns the position at which the stream's own data starts.
    pub(crate) fn start_position(&self) -> u64 {
        self.inherited.last().map_or(0, |last| last.until)
    }

    pub(crate) fn is_json(&self) -> bool {
        mime_essence(&self.content_type) == JSON
    }

    /// Returns whether server-sent events can carry the data as text.
    pub(crate) fn is_text(&self) -> bool {
        self.is_json() || mime_essence(&self.content_type).starts_with("text/")
    }

    /// Returns the lease that reads and writes renew, with the idle timeout in seconds.
    pub(crate) fn idle_lease(&self) -> Option<(ProducerId, u64)> {
        match &self.expiry {
            Some(StreamExpiry { lease, rule: ExpiryRule::Idle(seconds) }) => {
                Some((ProducerId(*lease), *seconds))
            }
            _ => None,
        }
    }
}

/// Returns a content type without its parameters, in lowercase.
pub(crate) fn mime_essence(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Returns whether messages of this content type are JSON.
pub(crate) fn is_json(content_type: &str) -> bool {
    mime_essence(content_type) == JSON
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_from_another_generation_or_beyond_the_backup_is_rejected() {
        let status = |metadata: &StreamMetadata, position, line| match metadata
            .position(StreamOffset { position, generation: line })
        {
            Ok(same) => {
                assert_eq!(same, position);
                200
            }
            Err(rejection) => rejection.status(),
        };
        let old = StreamMetadata::new(1, 7, JSON.to_owned());
        assert_eq!([status(&old, 5, 1), status(&old, 0, 0), status(&old, 5, 2)], [200, 200, 410]);
        // The backup has three messages. More were appended since, in both the old and the new cluster.
        let new = old.restored(8, 3);
        assert_eq!([status(&new, 3, 1), status(&new, 4, 1), status(&new, 4, new.line)], [200, 410, 200]);
        let newest = new.restored(9, 4);
        assert_eq!([status(&newest, 3, 1), status(&newest, 4, 1)], [200, 410]);
        assert_eq!([status(&newest, 4, new.line), status(&newest, 5, new.line)], [200, 410]);
    }
}
