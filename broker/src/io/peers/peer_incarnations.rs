//! Pins each peer to the incarnation of its data directory (trust on first use).
//!
//! A vote or an acknowledgement is only as good as the disk that stores it. A broker that returns with a new, empty
//! disk has lost both, while the cluster still relies on them. Admitting it could lose committed entries. So at the
//! first response from a peer's registered address, this broker persists the peer's incarnation, before it sends or
//! accepts anything else. From then on it accepts no other incarnation for that broker ID.
//!
//! The pinned incarnations are in the file `pins` in the data directory: a section file (see [`sequor_wal::sections`])
//! with one section per peer.
//!
//! ```text
//! section id     content
//! 1, 2, …        broker id u64 | incarnation 16 bytes       little endian, ascending by broker id
//! ```

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use sequor_protocol::{BrokerId, Incarnation};
use sequor_wal::{
    Disk, IoPriority,
    sections_file::{FileSection, MultiSectionFile, MultiSectionFileError},
};
use thiserror::Error;

/// The name of the file in a data directory that stores the pinned incarnation of each peer.
pub const PINS_FILE: &str = "pins";
const CONTENT_BYTES: usize = 24;

/// The pinned incarnations of the peers. Each pin is durable before it takes effect.
#[derive(Debug)]
pub(in crate::io) struct IncarnationPins {
    disk: Arc<dyn Disk>,
    incarnations: BTreeMap<BrokerId, Incarnation>,
}

/// An error from loading the pinned incarnations, or from checking a peer against its pin.
#[derive(Debug, Error)]
pub enum IncarnationPinError {
    /// The file cannot be read or written.
    #[error(transparent)]
    File(#[from] MultiSectionFileError),
    /// A section of the `pins` file has the wrong size.
    #[error(
        "the file {PINS_FILE} is malformed: section {section} has {bytes} bytes instead of {CONTENT_BYTES}; leave \
         the data directory unchanged and do not run a broker on it"
    )]
    Malformed {
        /// The ID of the section.
        section: u32,
        /// The size of the section in bytes.
        bytes: usize,
    },
    /// Two sections of the `pins` file name the same peer.
    #[error(
        "the file {PINS_FILE} is malformed: it lists broker {peer} twice; leave the data directory unchanged and do \
         not run a broker on it"
    )]
    Duplicate {
        /// The peer.
        peer: BrokerId,
    },
    /// The peer's data directory is not the one that it had at the first contact.
    #[error(
        "broker {peer} reconnected with a different data directory: its incarnation is {found}, but this broker \
         has pinned {known}. If it was started on the wrong directory, start it on the right one. If its disk was \
         lost, it must not vote under its old id again: replace it with `sequor member replace DIR {peer}`"
    )]
    OtherIncarnation {
        /// The peer.
        peer: BrokerId,
        /// The incarnation that this broker has pinned.
        known: Incarnation,
        /// The incarnation that the peer reports now.
        found: Incarnation,
    },
}

impl IncarnationPins {
    /// Loads the pinned incarnations. There are none if this broker has never connected to a peer.
    pub(in crate::io) fn load(disk: Arc<dyn Disk>) -> Result<Self, IncarnationPinError> {
        let known = read_pins(&*disk)?;
        Ok(Self { disk, incarnations: known })
    }

    /// Returns all peers that this broker has ever connected to.
    pub(in crate::io) fn known_peers(&self) -> impl Iterator<Item = BrokerId> {
        self.incarnations.keys().copied()
    }

    /// Returns the disk that stores the pinned incarnations.
    pub(in crate::io) fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    /// Returns a shared handle to the disk, for use on another thread.
    pub(in crate::io) fn shared_disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.disk)
    }

    /// Checks a peer's incarnation against its pin, or pins it at the first contact.
    ///
    /// Pinning blocks for a few milliseconds. That happens once for each pair of brokers.
    pub(in crate::io) fn check_or_pin(
        &mut self,
        peer: BrokerId,
        found: Incarnation,
    ) -> Result<(), IncarnationPinError> {
        if self.incarnations.contains_key(&peer) { self.check(peer, found) } else { self.add(peer, found) }
    }

    /// Checks a peer's incarnation against its pin, if it has one.
    pub(in crate::io) fn check(&self, peer: BrokerId, found: Incarnation) -> Result<(), IncarnationPinError> {
        match self.incarnations.get(&peer) {
            Some(&known) if known != found => {
                Err(IncarnationPinError::OtherIncarnation { peer, known, found })
            }
            _ => Ok(()),
        }
    }

    fn add(&mut self, peer: BrokerId, found: Incarnation) -> Result<(), IncarnationPinError> {
        let mut known = self.incarnations.clone();
        known.insert(peer, found);
        let sections = (1..).zip(&known).map(|(id, pin)| FileSection::new(id, encode_pin(pin))).collect();
        MultiSectionFile { sections }.save(&*self.disk, PINS_FILE, &IoPriority::high())?;
        self.incarnations = known;
        Ok(())
    }
}

/// Reads the pinned incarnation of each peer from a data directory. The map is empty if the broker has never connected
/// to a peer.
///
/// # Errors
///
/// Returns [`IncarnationPinError::File`] if the file cannot be read, [`IncarnationPinError::Malformed`] if a section
/// has the wrong size, and [`IncarnationPinError::Duplicate`] if two sections name the same peer.
pub fn read_pins(disk: &dyn Disk) -> Result<BTreeMap<BrokerId, Incarnation>, IncarnationPinError> {
    let sections = MultiSectionFile::load(disk, PINS_FILE)?.unwrap_or_default().sections;
    let mut known = BTreeMap::new();
    for section in &sections {
        let malformed = || IncarnationPinError::Malformed { section: section.id, bytes: section.len() };
        let (peer, incarnation) = decode_pin(&section.content()).ok_or_else(malformed)?;
        if known.insert(peer, incarnation).is_some() {
            return Err(IncarnationPinError::Duplicate { peer });
        }
    }
    Ok(known)
}

fn encode_pin((peer, incarnation): (&BrokerId, &Incarnation)) -> Bytes {
    [&peer.0.to_le_bytes()[..], &incarnation.0].concat().into()
}

fn decode_pin(content: &[u8]) -> Option<(BrokerId, Incarnation)> {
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
    fn peer_is_accepted_only_with_its_first_incarnation_even_after_a_crash() {
        let disk = MemoryDisk::new();
        let mut pins = IncarnationPins::load(Arc::new(disk.clone())).unwrap();
        pins.check_or_pin(BrokerId(2), ONE).unwrap();
        pins.check_or_pin(BrokerId(3), TWO).unwrap();
        pins.check_or_pin(BrokerId(2), ONE).unwrap();
        disk.simulate_power_failure(7);

        let mut pins = IncarnationPins::load(Arc::new(disk)).unwrap();
        pins.check_or_pin(BrokerId(2), ONE).unwrap();
        let rejected = pins.check_or_pin(BrokerId(2), TWO).unwrap_err();
        assert!(
            matches!(rejected, IncarnationPinError::OtherIncarnation { known: ONE, found: TWO, .. }),
            "{rejected:?}"
        );
        assert!(rejected.to_string().contains("must not vote under its old id"), "{rejected}");
        pins.check_or_pin(BrokerId(3), TWO).unwrap();
    }

    #[test]
    fn malformed_or_duplicate_pin_is_rejected() {
        let twice = [encode_pin((&BrokerId(2), &ONE)), encode_pin((&BrokerId(2), &TWO))];
        for contents in [&[Bytes::from_static(b"short")][..], &twice] {
            let disk = MemoryDisk::new();
            let sections = (1..).zip(contents).map(|(id, content)| FileSection::new(id, content.clone()));
            MultiSectionFile { sections: sections.collect() }
                .save(&disk, PINS_FILE, &IoPriority::high())
                .unwrap();
            let rejected = IncarnationPins::load(Arc::new(disk));
            assert!(matches!(
                rejected,
                Err(IncarnationPinError::Malformed { section: 1, .. } | IncarnationPinError::Duplicate { .. })
            ));
        }
    }
}
