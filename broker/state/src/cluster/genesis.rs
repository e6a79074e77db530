//! The genesis: the state of a cluster before its first entry.
//!
//! `certs init` writes the genesis into every data directory, as the checkpoint at index 0. All copies are equal,
//! byte for byte. The genesis holds every setting that can change the result of applying an entry. If such a setting
//! were in each broker's own configuration, a typo could make two brokers disagree.
//!
//! ```text
//! section        content (postcard)
//! 1  members     Vec<Member>: id, address, SHA-256 of the certificate
//! 2  settings    Settings: feature level, most producer names
//! ```
//!
//! Later checkpoints have more sections (`checkpoint.rs`). Each section starts with one byte, its version. A broker
//! refuses a section that it does not know. If it skipped the section, it would ignore a part of its own state, and
//! would apply the log differently from its peers.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use sequor_protocol::{BrokerId, ClusterId, array, limits::{ADDRESS_BYTES_MAX, MEMBERS_MAX}};
use sequor_wal::{Checkpoint, Position, Section};

use crate::effect::LEVEL;

/// Id of the section that lists the members.
pub const MEMBERS: u32 = 1;
/// Id of the section of the settings that all brokers share.
pub const SETTINGS: u32 = 2;

/// First byte of every section that this version writes.
const SECTION_VERSION: u8 = 1;

/// The first state of a cluster.
///
/// Invariants, checked by [`Genesis::new`] and so true of every value:
/// - there is at least one member, and at most [`MEMBERS_MAX`];
/// - members ascend by id; no id is 0 (raft's "nobody");
/// - no two members share an address or a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Genesis {
    members: Vec<Member>,
    settings: Settings,
}

/// A broker of the cluster. Those in the genesis vote from the first entry on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The broker's id. It is never 0, and never used again for another disk.
    pub id: BrokerId,
    /// The address for peers and clients: `host:port`.
    pub address: String,
    /// SHA-256 of its first certificate in DER form. No broker checks it any more, because a certificate can be
    /// renewed.
    #[serde(with = "array")]
    pub certificate: [u8; 32],
}

/// The default of [`Settings::producers_max`].
const PRODUCERS_MAX: u64 = 1_000_000;

/// Settings that must be equal on every broker of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Feature level at which the cluster starts.
    pub level: u16,
    /// Maximum number of names in the table of producers. The table never evicts a name: when it is full, it refuses
    /// new names. Count.
    pub producers_max: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self { level: LEVEL, producers_max: PRODUCERS_MAX }
    }
}

/// Why members, settings or bytes do not make a valid genesis.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum GenesisError {
    /// There are no members.
    #[error("a cluster needs at least one member")]
    NoMembers,
    /// There are more members than the protocol can list.
    #[error("{found} members are more than the limit of {MEMBERS_MAX}")]
    TooManyMembers {
        /// Number of members.
        found: usize,
    },
    /// Raft keeps the id 0 for "nobody".
    #[error("a member has the id 0, which is reserved")]
    ReservedId,
    /// An address that is empty or too long.
    #[error("the address of member {id} is {bytes} bytes long; it must have 1 to {ADDRESS_BYTES_MAX}")]
    BadAddress {
        /// The member that has the address.
        id: BrokerId,
        /// Length of the address. Bytes.
        bytes: usize,
    },
    /// Two members share a value that must be unique.
    #[error("members {first} and {second} have the same {what}")]
    Shared {
        /// The kind of value: `id`, `address` or `certificate`.
        what: &'static str,
        /// The first of the two members.
        first: BrokerId,
        /// The second of the two members.
        second: BrokerId,
    },
    /// A section is missing.
    #[error("section {id} is missing from the genesis")]
    Missing {
        /// The section's id.
        id: u32,
    },
    /// A section that this version does not know.
    #[error("section {id} of the genesis is not known to this version: run a newer broker")]
    Unknown {
        /// The section's id.
        id: u32,
    },
    /// A newer version wrote the section.
    #[error(
        "section {id} of the genesis has version {found}, this broker reads {SECTION_VERSION}: run a newer broker"
    )]
    Version {
        /// The section's id.
        id: u32,
        /// The version in the section. An empty section gives 0, too.
        found: u8,
    },
    /// The bytes of a section cannot be decoded.
    #[error("section {id} of the genesis is malformed")]
    Malformed {
        /// The section's id.
        id: u32,
    },
}

impl Genesis {
    /// Sorts the members by id.
    ///
    /// # Errors
    /// If one of the invariants does not hold.
    pub fn new(mut members: Vec<Member>, settings: Settings) -> Result<Self, GenesisError> {
        if members.is_empty() {
            return Err(GenesisError::NoMembers);
        }
        if members.len() > MEMBERS_MAX {
            return Err(GenesisError::TooManyMembers { found: members.len() });
        }
        members.sort_by_key(|member| member.id);
        for (at, member) in members.iter().enumerate() {
            if member.id == BrokerId(0) {
                return Err(GenesisError::ReservedId);
            }
            if !(1..=ADDRESS_BYTES_MAX).contains(&member.address.len()) {
                return Err(GenesisError::BadAddress { id: member.id, bytes: member.address.len() });
            }
            if let Some(shared) = members[..at].iter().find_map(|earlier| shared(earlier, member)) {
                return Err(shared);
            }
        }
        Ok(Self { members, settings })
    }

    /// The members, ascending by id.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The member with this id, if there is one.
    #[must_use]
    pub fn member(&self, id: BrokerId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The settings that all brokers share.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The sections of the checkpoint at index 0: id and content.
    #[must_use]
    pub fn encode(&self) -> Vec<(u32, Bytes)> {
        vec![(MEMBERS, section(&self.members)), (SETTINGS, section(&self.settings))]
    }

    /// The checkpoint at index 0.
    #[must_use]
    pub fn checkpoint(&self, cluster: ClusterId) -> Checkpoint {
        let sections = self.encode().into_iter().map(|(id, content)| Section::new(id, content)).collect();
        let Position { index, term, chain } = Position::start(&cluster.0);
        Checkpoint { index, term, chain, sections }
    }

    /// Reads what [`encode`](Self::encode) wrote.
    ///
    /// # Errors
    /// If a section is missing, unknown, newer than this version or malformed, or if an invariant does not hold.
    pub fn decode(sections: impl IntoIterator<Item = (u32, Bytes)>) -> Result<Self, GenesisError> {
        let (mut members, mut settings) = (None, None);
        for (id, content) in sections {
            match id {
                MEMBERS => members = Some(read(id, &content)?),
                SETTINGS => settings = Some(read(id, &content)?),
                _ => return Err(GenesisError::Unknown { id }),
            }
        }
        Self::new(
            members.ok_or(GenesisError::Missing { id: MEMBERS })?,
            settings.ok_or(GenesisError::Missing { id: SETTINGS })?,
        )
    }
}

/// Finds a value that two members share although it must be unique.
fn shared(a: &Member, b: &Member) -> Option<GenesisError> {
    let what = if a.id == b.id {
        "id"
    } else if a.address == b.address {
        "address"
    } else if a.certificate == b.certificate {
        "certificate"
    } else {
        return None;
    };
    Some(GenesisError::Shared { what, first: a.id, second: b.id })
}

/// The bytes of a section.
pub fn section(content: &impl Serialize) -> Bytes {
    let bytes = postcard::to_extend(content, vec![SECTION_VERSION]);
    Bytes::from(bytes.expect("postcard writes any of these types to memory"))
}

/// Reads a section that [`section`] has written.
pub fn read<T: for<'de> Deserialize<'de>>(id: u32, content: &[u8]) -> Result<T, GenesisError> {
    match read_first(id, content)? {
        (value, []) => Ok(value),
        _ => Err(GenesisError::Malformed { id }),
    }
}

/// The same for a section that goes on after that: also its other bytes.
pub(crate) fn read_first<T: for<'de> Deserialize<'de>>(
    id: u32,
    content: &[u8],
) -> Result<(T, &[u8]), GenesisError> {
    let Some((&version, body)) = content.split_first() else {
        return Err(GenesisError::Version { id, found: 0 });
    };
    if version != SECTION_VERSION {
        return Err(GenesisError::Version { id, found: version });
    }
    postcard::take_from_bytes(body).map_err(|_| GenesisError::Malformed { id })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> Member {
        let certificate = [u8::try_from(id).unwrap(); 32];
        Member { id: BrokerId(id), address: format!("127.0.0.1:{}", 7400 + id), certificate }
    }

    fn decode(sections: &[(u32, Bytes)]) -> Result<Genesis, GenesisError> {
        Genesis::decode(sections.iter().cloned())
    }

    #[test]
    fn comes_back_as_it_was_written_and_in_order() {
        let genesis = Genesis::new(vec![member(3), member(1), member(2)], Settings::default()).unwrap();
        assert_eq!(genesis.members().iter().map(|m| m.id.0).collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!(decode(&genesis.encode()), Ok(genesis.clone()));
        assert_eq!(genesis.member(BrokerId(2)), Some(&member(2)));
        assert_eq!(genesis.member(BrokerId(4)), None);
    }

    /// These bytes are on the disks of every cluster. A new section version may change them; a build must never do so
    /// by accident.
    #[test]
    fn golden_bytes() {
        let genesis = Genesis::new(vec![member(1)], Settings::default()).unwrap();
        let sections = genesis.encode();
        let mut members = vec![1, 1, 1, 14];
        members.extend_from_slice(b"127.0.0.1:7401");
        members.extend_from_slice(&[1; 32]);
        assert_eq!(sections[0], (MEMBERS, Bytes::from(members)));
        assert_eq!(
            sections[1],
            (SETTINGS, Bytes::copy_from_slice(&[1, LEVEL.to_le_bytes()[0], 0xc0, 0x84, 0x3d]))
        );
    }

    #[test]
    fn refuses_what_breaks_an_invariant() {
        let new = |members| Genesis::new(members, Settings::default()).unwrap_err();
        assert_eq!(new(vec![]), GenesisError::NoMembers);
        assert_eq!(new(vec![member(0)]), GenesisError::ReservedId);
        assert_eq!(new((1..=65).map(member).collect()), GenesisError::TooManyMembers { found: 65 });
        let same_certificate = Member { certificate: [1; 32], ..member(2) };
        let (first, second) = (BrokerId(1), BrokerId(2));
        assert_eq!(
            new(vec![member(1), same_certificate]),
            GenesisError::Shared { what: "certificate", first, second }
        );
        let nowhere = Member { address: String::new(), ..member(2) };
        assert_eq!(new(vec![nowhere]), GenesisError::BadAddress { id: second, bytes: 0 });
    }

    #[test]
    fn refuses_sections_it_cannot_read() {
        let sections = Genesis::new(vec![member(1)], Settings::default()).unwrap().encode();
        assert_eq!(decode(&sections[..1]), Err(GenesisError::Missing { id: SETTINGS }));

        let mut unknown = sections.clone();
        unknown.push((9, Bytes::new()));
        assert_eq!(decode(&unknown), Err(GenesisError::Unknown { id: 9 }));

        let mut newer = sections.clone();
        newer[1].1 = Bytes::from_static(&[2, 1, 1]);
        assert_eq!(decode(&newer), Err(GenesisError::Version { id: SETTINGS, found: 2 }));

        for cut in 1..sections[0].1.len() {
            let mut short = sections.clone();
            short[0].1.truncate(cut);
            assert_eq!(decode(&short), Err(GenesisError::Malformed { id: MEMBERS }), "cut at {cut}");
        }
        let mut long = sections;
        long[1].1 = [&long[1].1[..], &[0]].concat().into();
        assert_eq!(decode(&long), Err(GenesisError::Malformed { id: SETTINGS }));
    }
}
