//! The initial members and settings of a cluster (its *initial configuration*): the state before the first log entry.
//!
//! `certs init` writes this configuration into every data directory, as the checkpoint at index 0. All copies are
//! byte-identical. The configuration holds every setting that can change the result of applying an entry. If such a
//! setting were in each broker's own configuration, a typo could make two brokers diverge.
//!
//! ```text
//! section        content (postcard)
//! 1  members     Vec<Member>: id, address, SHA-256 of the certificate
//! 2  settings    ClusterWideSettings: feature level and limits
//! ```
//!
//! `sections.rs` adds the feature level. Later checkpoints have more sections (`checkpoint.rs`).

use bytes::Bytes;
use sequor_protocol::{
    BrokerId, ClusterId, TopicRetention, byte_array_serde,
    limits::{ADDRESS_BYTES_MAX, MEMBERS_MAX},
};
use sequor_wal::{Checkpoint, EntryId, FileSection};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{
    feature_level::supported_feature_level,
    sections::{Section, SectionError, SectionReader, encode_level_section},
};

const MEMBERS: Section = Section::new(1, &[]);
const SETTINGS: Section = Section::new(2, &[]);

/// The initial state of a cluster: its first members and its settings.
///
/// Invariants, checked by [`InitialClusterConfig::new`]:
/// - there is at least one member, and at most [`MEMBERS_MAX`];
/// - members are sorted by id, and no id is 0 (which Raft reserves for "none");
/// - no two members share an address or a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialClusterConfig {
    members: Vec<Member>,
    settings: ClusterWideSettings,
}

/// A broker of the cluster. The initial members are voters from the first entry on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The broker's id. It is never 0, and never reused for another data directory.
    pub id: BrokerId,
    /// The address for peers and clients: `host:port`.
    pub address: String,
    /// SHA-256 of the broker's first certificate in DER form. Brokers no longer check it, because certificates can be
    /// renewed.
    #[serde(with = "byte_array_serde")]
    pub certificate_fingerprint: [u8; 32],
}

/// The default of [`ClusterWideSettings::producers_max`].
const PRODUCERS_MAX: u64 = 1_000_000;
/// The default of [`ClusterWideSettings::topics_max`].
const TOPICS_MAX: u64 = 250_000;
/// The default of [`ClusterWideSettings::batch_chain_bytes_max`].
const CHAIN_BYTES_MAX: u32 = 256 << 10;

/// Settings that must be equal on every broker of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterWideSettings {
    /// Feature level at which the cluster starts.
    pub feature_level: u16,
    /// Maximum number of names in the producer table. The table never evicts a name: when it is full, it rejects new
    /// names.
    pub producers_max: u64,
    /// Maximum number of topics.
    pub topics_max: u64,
    /// An upper bound for the limit of each table that principals share. Only tests lower it.
    pub table_items_max: u64,
    /// Maximum size in bytes of a chain of batches in the index, unless it has one batch. A chain must fit into an
    /// entry, so only simulations with small segments need another value than the default.
    pub batch_chain_bytes_max: u32,
    /// The default retention with which the cluster starts.
    pub default_retention: TopicRetention,
}

impl Default for ClusterWideSettings {
    fn default() -> Self {
        Self {
            feature_level: supported_feature_level(),
            producers_max: PRODUCERS_MAX,
            topics_max: TOPICS_MAX,
            table_items_max: u64::MAX,
            batch_chain_bytes_max: CHAIN_BYTES_MAX,
            default_retention: TopicRetention::FOREVER,
        }
    }
}

/// An error from validating or decoding the initial state of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum InitialConfigError {
    /// The initial member list is empty.
    #[error("a cluster needs at least one member")]
    NoMembers,
    /// There are more members than the protocol can list.
    #[error("the cluster would have {found} members, but the limit is {MEMBERS_MAX}")]
    TooManyMembers {
        /// Number of members.
        found: usize,
    },
    /// A member has the id 0, which Raft reserves for "none".
    #[error("a member has the id 0, which is reserved")]
    ReservedId,
    /// An address is empty or too long.
    #[error("the address of member {id} is {bytes} bytes long; it must have 1 to {ADDRESS_BYTES_MAX}")]
    BadAddress {
        /// The member that has the address.
        id: BrokerId,
        /// Length of the address in bytes.
        bytes: usize,
    },
    /// Two members share a value that must be unique.
    #[error("members {first} and {second} have the same {what}")]
    Duplicate {
        /// The kind of value: `id`, `address` or `certificate`.
        what: &'static str,
        /// The first of the two members.
        first: BrokerId,
        /// The second of the two members.
        second: BrokerId,
    },
    /// A section cannot be read.
    #[error(transparent)]
    Section(#[from] SectionError),
}

impl InitialClusterConfig {
    /// Validates the members and creates the initial cluster state, with the members sorted by id.
    ///
    /// # Errors
    /// Returns [`InitialConfigError`] if there are no members or more than [`MEMBERS_MAX`], if an id is 0, if an
    /// address is empty or too long, or if two members share an id, address or certificate.
    pub fn new(mut members: Vec<Member>, settings: ClusterWideSettings) -> Result<Self, InitialConfigError> {
        if members.is_empty() {
            return Err(InitialConfigError::NoMembers);
        }
        if members.len() > MEMBERS_MAX {
            return Err(InitialConfigError::TooManyMembers { found: members.len() });
        }

        members.sort_by_key(|member| member.id);
        for (at, member) in members.iter().enumerate() {
            if member.id == BrokerId(0) {
                return Err(InitialConfigError::ReservedId);
            }
            if !(1..=ADDRESS_BYTES_MAX).contains(&member.address.len()) {
                return Err(InitialConfigError::BadAddress { id: member.id, bytes: member.address.len() });
            }
            if let Some(shared) =
                members[..at].iter().find_map(|earlier| find_member_conflict(earlier, member))
            {
                return Err(shared);
            }
        }
        Ok(Self { members, settings })
    }

    /// Returns the members, in ascending order of id.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the member with this id, if there is one.
    #[must_use]
    pub fn member(&self, id: BrokerId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the settings that all brokers share.
    #[must_use]
    pub fn settings(&self) -> &ClusterWideSettings {
        &self.settings
    }

    /// Encodes the initial cluster state as the ids and contents of checkpoint sections.
    #[must_use]
    pub fn encode(&self) -> Vec<(u32, Bytes)> {
        let sections = self.to_sections(self.settings.feature_level);
        sections.iter().map(|section| (section.id, section.content())).collect()
    }

    /// Returns the first sections of a checkpoint at this feature level.
    pub(crate) fn to_sections(&self, level: u16) -> Vec<FileSection> {
        vec![
            MEMBERS.encode(level, &self.members),
            SETTINGS.encode(level, &self.settings),
            encode_level_section(level),
        ]
    }

    /// Returns the initial cluster state as the checkpoint at index 0.
    #[must_use]
    pub fn to_checkpoint(&self, cluster: ClusterId) -> Checkpoint {
        let sections = self.to_sections(self.settings.feature_level);
        let EntryId { index, term, chained_crc } = EntryId::before_first_entry(&cluster.0);
        Checkpoint { index, term, chained_crc, sections }
    }

    /// Decodes the sections that [`encode`](Self::encode) wrote.
    ///
    /// # Errors
    /// Returns [`InitialConfigError`] if a section is missing, unknown, malformed or of a newer version, or if
    /// [`InitialClusterConfig::new`] rejects the members.
    pub fn decode(sections: impl IntoIterator<Item = (u32, Bytes)>) -> Result<Self, InitialConfigError> {
        let mut reader = SectionReader::new(sections)?;
        let Self { members, settings } = Self::from_sections(&mut reader)?;
        reader.finish()?;
        Self::new(members, settings)
    }

    /// Reads the configuration without validating it again, because an older version may have accepted it.
    pub(crate) fn from_sections(reader: &mut SectionReader) -> Result<Self, SectionError> {
        let config = Self { members: reader.take(MEMBERS)?, settings: reader.take(SETTINGS)? };
        // The level never decreases, and the reader has checked that this build supports the current one.
        if config.settings.feature_level > reader.level() {
            return Err(SectionError::Malformed(SETTINGS.id));
        }
        Ok(config)
    }
}

/// Finds a value that two members share although it must be unique.
fn find_member_conflict(a: &Member, b: &Member) -> Option<InitialConfigError> {
    let what = if a.id == b.id {
        "id"
    } else if a.address == b.address {
        "address"
    } else if a.certificate_fingerprint == b.certificate_fingerprint {
        "certificate"
    } else {
        return None;
    };
    Some(InitialConfigError::Duplicate { what, first: a.id, second: b.id })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> Member {
        let certificate_fingerprint = [u8::try_from(id).unwrap(); 32];
        Member { id: BrokerId(id), address: format!("127.0.0.1:{}", 7400 + id), certificate_fingerprint }
    }

    fn decode(sections: &[(u32, Bytes)]) -> Result<InitialClusterConfig, InitialConfigError> {
        InitialClusterConfig::decode(sections.iter().cloned())
    }

    #[test]
    fn genesis_round_trips_with_sorted_members() {
        let genesis =
            InitialClusterConfig::new(vec![member(3), member(1), member(2)], ClusterWideSettings::default())
                .unwrap();
        assert_eq!(genesis.members().iter().map(|m| m.id.0).collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!(decode(&genesis.encode()), Ok(genesis.clone()));
        assert_eq!(genesis.member(BrokerId(2)), Some(&member(2)));
        assert_eq!(genesis.member(BrokerId(4)), None);
    }

    #[test]
    fn new_rejects_invalid_members() {
        let new = |members| InitialClusterConfig::new(members, ClusterWideSettings::default()).unwrap_err();
        assert_eq!(new(vec![]), InitialConfigError::NoMembers);
        assert_eq!(new(vec![member(0)]), InitialConfigError::ReservedId);
        assert_eq!(new((1..=65).map(member).collect()), InitialConfigError::TooManyMembers { found: 65 });

        let same_certificate = Member { certificate_fingerprint: [1; 32], ..member(2) };
        let first = BrokerId(1);
        let second = BrokerId(2);
        assert_eq!(
            new(vec![member(1), same_certificate]),
            InitialConfigError::Duplicate { what: "certificate", first, second }
        );
        let nowhere = Member { address: String::new(), ..member(2) };
        assert_eq!(new(vec![nowhere]), InitialConfigError::BadAddress { id: second, bytes: 0 });
    }
}
