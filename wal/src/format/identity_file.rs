//! The identity file of a broker. It is written when the data directory is created. The only later change is that the
//! broker adds its incarnation.
//!
//! `serve` rejects a directory without an identity. On its first start, the broker generates a random incarnation and
//! syncs it before it contacts any peer. The peers pin the incarnation, so they can distinguish a wiped or copied disk
//! from the broker that they knew.

use crate::{
    Disk, IoPriority,
    format::sections_file::{FileSection, MultiSectionFile, MultiSectionFileError},
};

pub(crate) const NAME: &str = "identity";
const CLUSTER: u32 = 1;
const TIMELINE: u32 = 2;
const BROKER: u32 = 3;
const INCARNATION: u32 = 4;

/// Identifies a broker, its cluster and its timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerIdentity {
    /// Id of the cluster.
    pub cluster_id: [u8; 16],
    /// Id of the cluster's timeline. A restore from a backup starts a new timeline.
    pub timeline_id: [u8; 16],
    /// Id of the broker in its cluster, starting at 1.
    pub broker_id: u64,
    /// Random id of this data directory, generated on the first `serve`; `None` until then.
    pub incarnation: Option<[u8; 16]>,
}

/// An error from reading or writing the identity file.
#[derive(Debug, thiserror::Error)]
pub enum IdentityFileError {
    /// The directory already has an identity.
    #[error("this data directory already belongs to broker {broker}: choose an empty directory")]
    Exists {
        /// Id of the broker that owns the directory.
        broker: u64,
    },
    /// The directory has no identity.
    #[error(
        "this data directory has no identity file: check that its disk is mounted. If the disk is lost, replace \
         the broker with `sequor member replace`. For a new cluster, `sequor certs init` creates the directories"
    )]
    NotInitialised,
    /// A section is missing or has the wrong length.
    #[error(
        "the file {NAME} has no valid section for the {field}: leave the directory unchanged and do not start a \
         broker on it"
    )]
    Incomplete {
        /// Name of the missing or invalid section.
        field: &'static str,
    },
    /// The identity file could not be read or written.
    #[error(transparent)]
    File(#[from] MultiSectionFileError),
}

impl BrokerIdentity {
    /// Writes and syncs the identity file in a directory that has none.
    ///
    /// # Errors
    /// Returns [`IdentityFileError::Exists`] if the directory has a valid identity. Fails as [`Self::load`] does if it
    /// has an invalid one, and with [`IdentityFileError::File`] if the write fails.
    pub fn create(disk: &dyn Disk, identity: &Self) -> Result<(), IdentityFileError> {
        match Self::load(disk) {
            Err(IdentityFileError::NotInitialised) => {
                Ok(identity.to_file().save(disk, NAME, &IoPriority::high())?)
            }
            Err(error) => Err(error),
            Ok(existing) => Err(IdentityFileError::Exists { broker: existing.broker_id }),
        }
    }

    /// Loads the identity of a directory.
    ///
    /// # Errors
    /// Returns [`IdentityFileError::NotInitialised`] if there is no identity file, [`IdentityFileError::Incomplete`] if
    /// a section is missing or has the wrong length, and [`IdentityFileError::File`] if the file is corrupt or
    /// unreadable.
    pub fn load(disk: &dyn Disk) -> Result<Self, IdentityFileError> {
        let file = MultiSectionFile::load(disk, NAME)?.ok_or(IdentityFileError::NotInitialised)?;
        let id = |section, field| {
            let content = file.section(section).and_then(|content| <[u8; 16]>::try_from(&content[..]).ok());
            content.ok_or(IdentityFileError::Incomplete { field })
        };
        let broker = file.section(BROKER).and_then(|content| <[u8; 8]>::try_from(&content[..]).ok());
        Ok(Self {
            cluster_id: id(CLUSTER, "cluster")?,
            timeline_id: id(TIMELINE, "timeline")?,
            broker_id: broker
                .map(u64::from_le_bytes)
                .ok_or(IdentityFileError::Incomplete { field: "broker" })?,
            incarnation: match file.section(INCARNATION) {
                Some(_) => Some(id(INCARNATION, "incarnation")?),
                None => None,
            },
        })
    }

    /// Sets the incarnation and syncs the identity file. This happens once per data directory.
    ///
    /// # Panics
    /// Panics if the identity already has an incarnation.
    ///
    /// # Errors
    /// Returns [`IdentityFileError::File`] if the write fails. `self` is then unchanged.
    pub fn set_incarnation(
        &mut self,
        disk: &dyn Disk,
        incarnation: [u8; 16],
    ) -> Result<(), IdentityFileError> {
        assert!(self.incarnation.is_none(), "broker {} already has an incarnation", self.broker_id);
        let with = Self { incarnation: Some(incarnation), ..self.clone() };
        with.to_file().save(disk, NAME, &IoPriority::high())?;
        *self = with;
        Ok(())
    }

    fn to_file(&self) -> MultiSectionFile {
        let section = |id, content: &[u8]| FileSection::new(id, content.to_vec());
        let mut sections = vec![
            section(CLUSTER, &self.cluster_id),
            section(TIMELINE, &self.timeline_id),
            section(BROKER, &self.broker_id.to_le_bytes()),
        ];
        sections.extend(self.incarnation.map(|incarnation| section(INCARNATION, &incarnation)));
        MultiSectionFile { sections }
    }
}
