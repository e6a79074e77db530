//! The pins: which data directory belongs to each peer.
//!
//! A vote or an acknowledgement is the promise of a *disk*. A broker that comes back with a new, empty disk
//! has forgotten its promises, while the cluster still counts on them. If the cluster let this broker in, it
//! could lose confirmed entries. So at the first contact with a peer, this broker writes down the peer's
//! incarnation, before it sends or accepts anything else. From then on it accepts no other incarnation under
//! that broker id.
//!
//! File `pins` in the data directory: a file of sections (see [`sequor_wal::sections`]), with one section per peer.
//!
//! ```text
//! section id     content
//! 1, 2, …        broker id u64 | incarnation 16 bytes       little endian, ascending by broker id
//! ```

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use sequor_protocol::{BrokerId, Incarnation};
use sequor_wal::{
    Disk, Haste,
    sections::{File, FileError, Section},
};
use thiserror::Error;

/// Name of the file, in the data directory.
pub const PINS: &str = "pins";
const CONTENT_BYTES: usize = 24;

/// The incarnations of the peers. Each one is on disk before it counts.
#[derive(Debug)]
pub(in crate::io) struct Pins {
    disk: Arc<dyn Disk>,
    known: BTreeMap<BrokerId, Incarnation>,
}

/// Why the pins cannot be used, or why a peer is refused.
#[derive(Debug, Error)]
pub enum PinError {
    /// The file cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// A section is not the pin of one peer.
    #[error(
        "section {section} of the file {PINS} is not a pin of {CONTENT_BYTES} bytes, but has {bytes}: keep the directory \
         as it is and do not run a broker on it"
    )]
    Malformed {
        /// The number of the section.
        section: u32,
        /// The size of the section.
        bytes: usize,
    },
    /// Two sections name the same peer.
    #[error(
        "the file {PINS} names broker {peer} twice: keep the directory as it is and do not run a broker on it"
    )]
    Twice {
        /// The peer.
        peer: BrokerId,
    },
    /// The peer has another data directory than at the first contact.
    #[error(
        "broker {peer} came back with another data directory: its incarnation is {found}, this broker knows it by \
         {known}. If the wrong directory was started, start the right one; if its disk was lost, it must not vote under \
         its old id again: `sequor member replace {peer}` makes a new broker in its place"
    )]
    OtherIncarnation {
        /// The peer.
        peer: BrokerId,
        /// The incarnation that this broker has pinned.
        known: Incarnation,
        /// The incarnation that the peer shows now.
        found: Incarnation,
    },
}

impl Pins {
    /// Reads the pins; empty if this broker has never met a peer.
    pub(in crate::io) fn load(disk: Arc<dyn Disk>) -> Result<Self, PinError> {
        let known = read_pins(&*disk)?;
        Ok(Self { disk, known })
    }

    /// All peers that this broker has ever met.
    pub(in crate::io) fn peers(&self) -> impl Iterator<Item = BrokerId> {
        self.known.keys().copied()
    }

    /// The disk that holds the pins.
    pub(in crate::io) fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    /// The same disk, for whoever reads it on another thread.
    pub(in crate::io) fn shared_disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.disk)
    }

    /// Compares a peer's incarnation with its pin. At the first contact, pins it.
    ///
    /// The first contact blocks for a few milliseconds. That happens once in the life of both brokers.
    pub(in crate::io) fn check(&mut self, peer: BrokerId, found: Incarnation) -> Result<(), PinError> {
        match self.known.get(&peer) {
            Some(known) if *known == found => Ok(()),
            Some(known) => Err(PinError::OtherIncarnation { peer, known: *known, found }),
            None => self.add(peer, found),
        }
    }

    fn add(&mut self, peer: BrokerId, found: Incarnation) -> Result<(), PinError> {
        let mut known = self.known.clone();
        known.insert(peer, found);
        let sections = (1..).zip(&known).map(|(id, pin)| Section::new(id, content(pin))).collect();
        File { sections }.save(&*self.disk, PINS, &Haste::at_once())?;
        self.known = known;
        Ok(())
    }
}

/// The pins in a data directory; empty if its broker has never met a peer.
///
/// # Errors
///
/// [`PinError::File`], [`PinError::Malformed`] or [`PinError::Twice`].
pub fn read_pins(disk: &dyn Disk) -> Result<BTreeMap<BrokerId, Incarnation>, PinError> {
    let sections = File::load(disk, PINS)?.unwrap_or_default().sections;
    let mut known = BTreeMap::new();
    for section in &sections {
        let malformed = || PinError::Malformed { section: section.id, bytes: section.len() };
        let (peer, incarnation) = pin(&section.content()).ok_or_else(malformed)?;
        if known.insert(peer, incarnation).is_some() {
            return Err(PinError::Twice { peer });
        }
    }
    Ok(known)
}

fn content((peer, incarnation): (&BrokerId, &Incarnation)) -> Bytes {
    [&peer.0.to_le_bytes()[..], &incarnation.0].concat().into()
}

fn pin(content: &[u8]) -> Option<(BrokerId, Incarnation)> {
    let content: &[u8; CONTENT_BYTES] = content.try_into().ok()?;
    let (peer, incarnation) = content.split_first_chunk::<8>()?;
    Some((BrokerId(u64::from_le_bytes(*peer)), Incarnation(incarnation.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use sequor_wal::disk::memory::MemoryDisk;

    use super::*;

    const ONE: Incarnation = Incarnation([1; 16]);
    const TWO: Incarnation = Incarnation([2; 16]);

    #[test]
    fn a_peer_is_let_in_under_its_first_incarnation_only_even_after_a_crash() {
        let disk = MemoryDisk::new();
        let mut pins = Pins::load(Arc::new(disk.clone())).unwrap();
        pins.check(BrokerId(2), ONE).unwrap();
        pins.check(BrokerId(3), TWO).unwrap();
        pins.check(BrokerId(2), ONE).unwrap();
        disk.crash(7);

        let mut pins = Pins::load(Arc::new(disk)).unwrap();
        pins.check(BrokerId(2), ONE).unwrap();
        let refused = pins.check(BrokerId(2), TWO).unwrap_err();
        assert!(matches!(refused, PinError::OtherIncarnation { known: ONE, found: TWO, .. }), "{refused:?}");
        assert!(refused.to_string().contains("must not vote under its old id"), "{refused}");
        pins.check(BrokerId(3), TWO).unwrap();
    }

    #[test]
    fn a_section_that_is_no_pin_or_names_a_peer_again_is_refused() {
        let twice = [content((&BrokerId(2), &ONE)), content((&BrokerId(2), &TWO))];
        for contents in [&[Bytes::from_static(b"short")][..], &twice] {
            let disk = MemoryDisk::new();
            let sections = (1..).zip(contents).map(|(id, content)| Section::new(id, content.clone()));
            File { sections: sections.collect() }.save(&disk, PINS, &Haste::at_once()).unwrap();
            let refused = Pins::load(Arc::new(disk));
            assert!(matches!(refused, Err(PinError::Malformed { section: 1, .. } | PinError::Twice { .. })));
        }
    }
}
