//! What is fixed when a stream is created, as JSON in a key of its own.

use sequor_client::protocol::ProducerId;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{streams::{storage::keys::Place, name::Name, offset::{self, Offset}}, server::refusal::Refusal};

/// The type of streams whose messages are JSON.
const JSON: &str = "application/json";

/// What is fixed when a stream is created.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct About {
    /// Drawn for each creation.
    pub(crate) id: u64,
    /// The second part of its offsets: its own id, or the line of its source. After a restore it is another one.
    pub(crate) line: u64,
    /// The history of the cluster to which the line and the lease belong.
    #[serde(default)]
    pub(crate) history: u64,
    /// Its lines in older histories.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) former: Vec<Former>,
    /// As it was given.
    pub(crate) content_type: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) expiry: Option<Expiry>,
    /// The data that a fork has from others, in order. Its own begins behind them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) inherited: Vec<Inherited>,
    /// Which fork was asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fork: Option<Fork>,
    /// It was deleted, and forks need its data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) deleted: bool,
}

/// A line that a stream had before the cluster was restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Former {
    line: u64,
    /// Where the stream ended in the backup.
    until: u64,
}

/// When a stream ends by itself. The brokers see to it, with a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Expiry {
    pub(crate) lease: u64,
    pub(crate) rule: ExpiryRule,
}

/// Which end a creator wants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ExpiryRule {
    /// When nobody has read or written it for so many seconds.
    Idle(u64),
    /// At this moment.
    At(jiff::Timestamp),
}

/// Data of another stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Inherited {
    name: String,
    id: u64,
    /// Where it ends.
    pub(crate) until: u64,
}

/// What the creator of a fork has asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fork {
    pub(crate) from: String,
    pub(crate) position: u64,
    pub(crate) beyond: u64,
}

impl Inherited {
    pub(crate) fn new(place: &Place, until: u64) -> Self {
        Self { name: place.name.to_string(), id: place.id, until }
    }

    /// Where it lies.
    ///
    /// # Errors
    /// If the name is none.
    pub(crate) fn place(&self) -> Result<Place, Refusal> {
        Ok(Place { name: Name::new(&self.name)?, id: self.id })
    }
}

impl About {
    pub(crate) fn new(id: u64, history: u64, content_type: String) -> Self {
        Self {
            id,
            line: id,
            history,
            former: Vec::new(),
            content_type,
            expiry: None,
            inherited: Vec::new(),
            fork: None,
            deleted: false,
        }
    }

    /// The same stream in a history that begins with a backup, where the stream ends here.
    pub(crate) fn restored(&self, history: u64, until: u64) -> Self {
        let mut about = Self { history, ..self.clone() };
        about.former.push(Former { line: self.line, until });
        // A fork and its source get the same one.
        about.line = xxh3_64(format!("{} {history}", self.line).as_bytes()) % offset::END;
        about
    }

    /// The position of an offset, if it is one of this stream. The beginning is the same in all of them.
    ///
    /// # Errors
    /// 410 if the offset stands for something that is not here.
    pub(crate) fn position(&self, Offset { position, line }: Offset) -> Result<u64, Refusal> {
        if position == 0 || line == self.line {
            return Ok(position);
        }
        match self.former.iter().find(|former| former.line == line) {
            Some(former) if position <= former.until => Ok(position),
            Some(former) => {
                let end = Offset { position: former.until, line };
                let text = format!(
                    "the cluster was restored from a backup that does not reach this offset: read from `offset=-1`, or \
                     from the end of the backup, `offset={end}`"
                );
                Err(Refusal::new(410, text))
            }
            None => Err(Refusal::new(
                410,
                "this offset belongs to an older stream of the same name, or to another cluster: read from `offset=-1`",
            )),
        }
    }

    /// Where the stream's own data begins.
    pub(crate) fn begin(&self) -> u64 {
        self.inherited.last().map_or(0, |last| last.until)
    }

    pub(crate) fn is_json(&self) -> bool {
        essence(&self.content_type) == JSON
    }

    /// Whether events can carry the data as text.
    pub(crate) fn is_text(&self) -> bool {
        self.is_json() || essence(&self.content_type).starts_with("text/")
    }

    /// The lease that reading and writing renews, and how long it lives.
    pub(crate) fn renewed(&self) -> Option<(ProducerId, u64)> {
        match &self.expiry {
            Some(Expiry { lease, rule: ExpiryRule::Idle(seconds) }) => Some((ProducerId(*lease), *seconds)),
            _ => None,
        }
    }
}

/// A content type without its parameters, in lower case.
pub(crate) fn essence(content_type: &str) -> String {
    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Whether messages of this type are JSON.
pub(crate) fn is_json(content_type: &str) -> bool {
    essence(content_type) == JSON
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_is_refused_if_what_it_stands_for_is_not_here() {
        let status = |about: &About, position, line| match about.position(Offset { position, line }) {
            Ok(same) => {
                assert_eq!(same, position);
                200
            }
            Err(refusal) => refusal.status(),
        };
        let old = About::new(1, 7, JSON.to_owned());
        assert_eq!([status(&old, 5, 1), status(&old, 0, 0), status(&old, 5, 2)], [200, 200, 410]);
        // The backup has three messages. Others have come since, in the old cluster and in the new one.
        let new = old.restored(8, 3);
        assert_eq!([status(&new, 3, 1), status(&new, 4, 1), status(&new, 4, new.line)], [200, 410, 200]);
        let newest = new.restored(9, 4);
        assert_eq!([status(&newest, 3, 1), status(&newest, 4, 1)], [200, 410]);
        assert_eq!([status(&newest, 4, new.line), status(&newest, 5, new.line)], [200, 410]);
    }
}
