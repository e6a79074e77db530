//! Changes the addresses of all members in the data directory of a stopped broker.
//!
//! The log and the checkpoints stay unchanged, because they must be equal on all brokers. The new addresses are pending
//! (`address_book.rs`): the brokers use them to elect a leader, which registers them with an ordinary entry.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use sequor_protocol::BrokerId;
use sequor_transport::address::Address;
use sequor_wal::{
    BrokerIdentity,
    disk::mmap::{MmapDisk, OpenDirError},
};
use thiserror::Error;

use super::address_book::AddressBook;
use crate::io::{DataDirError, check_data_format, storage::checkpoints};

/// The reason why [`readdress`] has changed no address.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ReaddressError {
    /// The data directory cannot be opened, or its broker is running.
    #[error(transparent)]
    Directory(#[from] OpenDirError),
    /// The identity cannot be read, the data needs another version, or the addresses cannot be written.
    #[error("cannot change the addresses in {}", .dir.display())]
    Data {
        /// The path of the data directory.
        dir: PathBuf,
        /// The problem with the directory.
        source: Box<DataDirError>,
    },
    /// The list repeats a broker or an address.
    #[error("{0}={1} repeats a broker or an address: give each broker one address of its own")]
    Repeated(BrokerId, Address),
    /// The list omits the directory's own broker, or a member of its newest checkpoint.
    #[error(
        "the list has no address for broker {0}: add {0}=HOST:PORT. If that broker no longer exists, give any \
         unused address"
    )]
    Missing(BrokerId),
}

/// Sets the addresses that the broker of the data directory `dir` uses from its next start on. Returns its id.
///
/// The caller must have made sure that no broker runs at the old addresses any more. Otherwise two clusters with the
/// same identity accept writes.
///
/// # Errors
///
/// Returns [`ReaddressError::Repeated`] or [`ReaddressError::Missing`] unless each member has one address of its own,
/// [`ReaddressError::Directory`] if the directory is missing or in use, and [`ReaddressError::Data`] if its files
/// cannot be read or written.
pub fn readdress(dir: &Path, addresses: &[(BrokerId, Address)]) -> Result<BrokerId, ReaddressError> {
    let mut pending = BTreeMap::new();
    for (id, address) in addresses {
        let text = address.to_string();
        if pending.values().any(|other| *other == text) || pending.insert(*id, text).is_some() {
            return Err(ReaddressError::Repeated(*id, address.clone()));
        }
    }

    let unusable = |source| ReaddressError::Data { dir: dir.to_path_buf(), source: Box::new(source) };
    check_data_format(dir).map_err(unusable)?;
    let disk = MmapDisk::open(dir)?;
    let own = BrokerId(BrokerIdentity::load(&disk).map_err(|error| unusable(error.into()))?.broker_id);
    let mut members = vec![own];
    match checkpoints::load_newest(&disk) {
        Ok(newest) => {
            members.extend(newest.startup_state.state().members().iter().map(|entry| entry.member.id));
        }
        Err(error) if error.needs_other_version() => return Err(unusable(error)),
        // The broker needs the new addresses to fetch a checkpoint from its peers.
        Err(_) => {}
    }
    if let Some(missing) = members.into_iter().find(|id| !pending.contains_key(id)) {
        return Err(ReaddressError::Missing(missing));
    }

    let mut book = AddressBook::load(&disk);
    book.set_pending(pending);
    book.save(&disk).map_err(|error| unusable(error.into()))?;
    Ok(own)
}
