//! The identity of a broker. The program that makes the data directory writes it once. The broker that serves
//! from the directory only adds its incarnation.
//!
//! `serve` refuses a directory without an identity. The broker draws its incarnation at random at the first
//! `serve`, and syncs it before it sends the first word to a peer. The peers pin the incarnation. So they can
//! tell a wiped or copied disk from the broker they knew.

use crate::format::sections::{File, FileError, Section};
use crate::{Disk, Haste};

pub(crate) const NAME: &str = "identity";
const CLUSTER: u32 = 1;
const LINEAGE: u32 = 2;
const BROKER: u32 = 3;
const INCARNATION: u32 = 4;

/// Identity of a broker, and of the history that it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Id of the cluster.
    pub cluster: [u8; 16],
    /// Id of the cluster's history; a restore starts a new one.
    pub lineage: [u8; 16],
    /// Number of the broker in its cluster, counted from 1.
    pub broker: u64,
    /// Random number, drawn at the first `serve`; `None` until then.
    pub incarnation: Option<[u8; 16]>,
}

/// Why an identity could not be written or read.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The directory already has an identity.
    #[error("this data directory already belongs to broker {broker}: choose an empty directory")]
    Exists {
        /// The broker it belongs to.
        broker: u64,
    },
    /// The directory has no identity.
    #[error(
        "this data directory has no identity: mount its disk. If the disk is lost, put a new broker in its place: `sequor member \
         replace`. For a new cluster, `sequor certs init` makes the directories"
    )]
    NotInitialised,
    /// A section is missing or has the wrong length.
    #[error(
        "the file {NAME} has no valid section for the {field}: keep the directory as it is and do not run a broker on it"
    )]
    Incomplete {
        /// The name of that section.
        field: &'static str,
    },
    /// The file could not be read or written.
    #[error(transparent)]
    File(#[from] FileError),
}

impl Identity {
    /// Writes the identity into a directory that has none. The file is synced before this returns.
    ///
    /// # Errors
    /// `Exists` if the directory has an identity file, whatever it holds; else an error of the file.
    pub fn create(disk: &dyn Disk, identity: &Self) -> Result<(), IdentityError> {
        match Self::load(disk) {
            Err(IdentityError::NotInitialised) => {
                Ok(identity.to_file().save(disk, NAME, &Haste::at_once())?)
            }
            Err(error) => Err(error),
            Ok(existing) => Err(IdentityError::Exists { broker: existing.broker }),
        }
    }

    /// Reads the identity of a directory.
    ///
    /// # Errors
    /// `NotInitialised` if there is no identity; else whatever is wrong with it.
    pub fn load(disk: &dyn Disk) -> Result<Self, IdentityError> {
        let file = File::load(disk, NAME)?.ok_or(IdentityError::NotInitialised)?;
        let id = |section, field| {
            let content = file.section(section).and_then(|content| <[u8; 16]>::try_from(&content[..]).ok());
            content.ok_or(IdentityError::Incomplete { field })
        };
        let broker = file.section(BROKER).and_then(|content| <[u8; 8]>::try_from(&content[..]).ok());
        Ok(Self {
            cluster: id(CLUSTER, "cluster")?,
            lineage: id(LINEAGE, "lineage")?,
            broker: broker.map(u64::from_le_bytes).ok_or(IdentityError::Incomplete { field: "broker" })?,
            incarnation: match file.section(INCARNATION) {
                Some(_) => Some(id(INCARNATION, "incarnation")?),
                None => None,
            },
        })
    }

    /// Sets the incarnation, once in the life of a directory. The file is synced before this returns.
    ///
    /// # Panics
    /// If there is already an incarnation: a broker keeps it for life.
    ///
    /// # Errors
    /// An error of the file. The identity is then unchanged.
    pub fn set_incarnation(&mut self, disk: &dyn Disk, incarnation: [u8; 16]) -> Result<(), IdentityError> {
        assert!(self.incarnation.is_none(), "broker {} already has an incarnation", self.broker);
        let with = Self { incarnation: Some(incarnation), ..self.clone() };
        with.to_file().save(disk, NAME, &Haste::at_once())?;
        *self = with;
        Ok(())
    }

    fn to_file(&self) -> File {
        let section = |id, content: &[u8]| Section::new(id, content.to_vec());
        let mut sections = vec![
            section(CLUSTER, &self.cluster),
            section(LINEAGE, &self.lineage),
            section(BROKER, &self.broker.to_le_bytes()),
        ];
        sections.extend(self.incarnation.map(|incarnation| section(INCARNATION, &incarnation)));
        File { sections }
    }
}
