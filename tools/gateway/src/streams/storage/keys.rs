//! Where a stream lies: ordinary keys of the cluster, below `streams/`.
//!
//! ```text
//!   streams/about/NAME                               what is fixed when a stream is created (about.rs)
//!   streams/data/NAME//ID/                           is there as long as the stream lives: it ends with the stream's lease
//!   streams/data/NAME//ID/POSITION                   a chunk of messages, and the position behind them (chunk.rs)
//!   streams/data/NAME//ID/POSITIONc                  the stream is closed
//!   streams/parts/NAME//ID/TAG/NUMBER                data of a chunk that does not fit into a transaction (parts.rs)
//!   streams/producers/NAME//ID/PRODUCER              a producer's last number (producer.rs)
//!   streams/numbers/NAME//ID/PRODUCER 0 EPOCH/BLOCK  digests of its older requests
//!   streams/forks/NAME//ID/FORK//ID                  a fork that needs the data of this stream
//!   streams/ends/NAME//ID/                           the stream expires some day, and has not yet: it ends with the lease, too
//! ```
//!
//! A chunk is named by its end. So one range read finds the chunk with a position in it, and the last key tells how
//! long the stream is, without its value. The id is drawn anew for each creation: what is left of a deleted stream
//! never mixes with a new one of the same name.

use bytes::Bytes;
use sequor_client::Keys;

use crate::streams::name::Name;

/// Marks the key that closes a stream.
const CLOSED: u8 = b'c';

/// The beginning of the keys of [`About`](crate::streams::storage::about::About).
pub(crate) const ABOUT: &str = "streams/about/";
/// The beginning of the keys that end with a stream's lease, and tell who cleans up.
pub(crate) const ENDS: &str = "streams/ends/";

/// The key of [`About`](crate::streams::storage::about::About).
pub(crate) fn about(name: &Name) -> Bytes {
    format!("{ABOUT}{name}").into()
}

/// The data of one stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Place {
    pub(crate) name: Name,
    pub(crate) id: u64,
}

impl Place {
    /// Whether this is the log itself.
    pub(crate) fn is_log(&self) -> bool {
        self.name.is_log()
    }

    fn below(&self, what: &str) -> String {
        format!("streams/{what}/{}//{:016}/", self.name, self.id)
    }

    /// The key that is there as long as the stream lives.
    pub(crate) fn alive(&self) -> Bytes {
        self.below("data").into()
    }

    /// The key that tells of its end.
    pub(crate) fn ends(&self) -> Bytes {
        self.below("ends").into()
    }

    /// The stream of such a key.
    pub(crate) fn of_end(key: &[u8]) -> Option<Self> {
        let (name, id) = str::from_utf8(key).ok()?.strip_prefix(ENDS)?.split_once("//")?;
        Some(Self { name: Name::new(name).ok()?, id: id.strip_suffix('/')?.parse().ok()? })
    }

    /// That key, and all data.
    pub(crate) fn data(&self) -> Keys {
        Keys::prefix(self.below("data"))
    }

    /// The chunk that ends at a position.
    pub(crate) fn chunk(&self, end: u64) -> Bytes {
        format!("{}{end:016}", self.below("data")).into()
    }

    /// What closes the stream at a position.
    pub(crate) fn closing(&self, end: u64) -> Bytes {
        [&self.chunk(end)[..], &[CLOSED]].concat().into()
    }

    /// All chunks that end behind a position, and what closes the stream.
    pub(crate) fn after(&self, position: u64) -> Keys {
        self.behind(&self.chunk(position))
    }

    /// What would come after the end of a closed stream.
    pub(crate) fn behind_closing(&self, end: u64) -> Keys {
        self.behind(&self.closing(end))
    }

    fn behind(&self, key: &[u8]) -> Keys {
        let from = [key, &[0]].concat();
        match self.data() {
            Keys::Between { until, .. } => Keys::Between { from: from.into(), until },
            Keys::One(_) => unreachable!("a prefix is an interval"),
        }
    }

    /// The chunks that end before a position.
    pub(crate) fn before(&self, end: u64) -> Keys {
        Keys::between(self.chunk(0), self.chunk(end))
    }

    /// What a key of [`Place::data`] says: an end, and whether it closes the stream. None for the first one.
    pub(crate) fn end(&self, key: &[u8]) -> Option<(u64, bool)> {
        let end = key.strip_prefix(self.below("data").as_bytes())?;
        let (digits, closes) = match end.strip_suffix(&[CLOSED]) {
            Some(digits) => (digits, true),
            None => (end, false),
        };
        Some((str::from_utf8(digits).ok()?.parse().ok()?, closes))
    }

    /// Data of a large chunk.
    pub(crate) fn part(&self, tag: u64, number: u32) -> Bytes {
        format!("{}{tag:016x}/{number:04}", self.below("parts")).into()
    }

    /// All data of a large chunk.
    pub(crate) fn parts_of(&self, tag: u64) -> Keys {
        Keys::prefix(format!("{}{tag:016x}/", self.below("parts")))
    }

    /// The data of all large chunks.
    pub(crate) fn parts(&self) -> Keys {
        Keys::prefix(self.below("parts"))
    }

    /// The state of a producer.
    pub(crate) fn producer(&self, producer: &str) -> Bytes {
        (self.below("producers") + producer).into()
    }

    /// The states of all producers.
    pub(crate) fn producers(&self) -> Keys {
        Keys::prefix(self.below("producers"))
    }

    /// Digests of older requests.
    pub(crate) fn numbers(&self, producer: &str, epoch: u64, block: u64) -> Bytes {
        format!("{}{producer}\0{epoch:016}/{block:016}", self.below("numbers")).into()
    }

    /// All of them.
    pub(crate) fn all_numbers(&self) -> Keys {
        Keys::prefix(self.below("numbers"))
    }

    /// That a fork needs the data.
    pub(crate) fn fork(&self, fork: &Self) -> Bytes {
        format!("{}{}//{:016}", self.below("forks"), fork.name, fork.id).into()
    }

    /// All forks.
    pub(crate) fn forks(&self) -> Keys {
        Keys::prefix(self.below("forks"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_tells_its_end_and_what_comes_after() {
        let place = Place { name: Name::new("chats/42").unwrap(), id: 7 };
        assert_eq!(place.end(&place.chunk(5)), Some((5, false)));
        assert_eq!(place.end(&place.closing(5)), Some((5, true)));
        assert_eq!(place.end(&place.alive()), None);
        assert_eq!(Place::of_end(&place.ends()), Some(place.clone()));
        let after = place.after(5);
        assert!(after.contains(&place.closing(5)) && after.contains(&place.chunk(6)));
        assert!(!after.contains(&place.chunk(5)) && !after.contains(&place.alive()));
        assert!(!place.behind_closing(5).contains(&place.closing(5)));
        let other = Place { name: Name::new("chats/42/a").unwrap(), id: 7 };
        assert!(!place.data().contains(&other.chunk(1)), "streams do not mix");
    }
}
