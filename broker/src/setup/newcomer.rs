//! A new broker for a cluster that runs: makes one directory with everything that it needs.
//!
//! ```text
//! DIR/member-4/broker-4.toml        its configuration
//!              broker-4.pem, .key   its certificate
//!              ca-peers.pem, ca-clients.pem
//!              broker-4/            its data directory: identity, and the genesis as the checkpoint at index 0
//! ```
//!
//! The new broker begins with the genesis of the cluster, and not with the present members. It learns from the log who
//! belongs to the cluster now.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use rustls::pki_types::{CertificateDer, pem::PemObject};
use sequor_transport::address::Address;
use sequor_protocol::{self as protocol, BrokerId};
use sequor_state::cluster::genesis::Genesis;
use sequor_wal::Identity;

use super::{
    CLIENT, ClusterDir, Readers, SetupError, certificates, config, data, texts, write, write_certified,
};
use crate::io::tls::Fingerprint;

/// The files of a new broker, in one directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Newcomer {
    path: PathBuf,
    id: BrokerId,
    certificate: [u8; 32],
}

impl Newcomer {
    /// The directory to copy to the broker's machine.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path of its configuration file.
    #[must_use]
    pub fn config(&self) -> PathBuf {
        config(&self.path, self.id)
    }

    /// SHA-256 of its certificate in DER form.
    #[must_use]
    pub fn certificate(&self) -> [u8; 32] {
        self.certificate
    }
}

impl ClusterDir {
    /// Makes the files of a new broker. If an earlier attempt has made them, returns them as they are.
    ///
    /// # Errors
    ///
    /// See [`SetupError`]. Nothing is left of a directory that could not be finished.
    pub fn add_broker(
        &self,
        id: BrokerId,
        address: &Address,
        genesis: &protocol::Genesis,
    ) -> Result<Newcomer, SetupError> {
        let path = self.path().join(format!("member-{id}"));
        let certificate = path.join(format!("broker-{id}.pem"));
        if path.exists() {
            let same =
                fs::read_to_string(config(&path, id)).is_ok_and(|text| text == texts::broker(id, address));
            if !same {
                return Err(SetupError::OtherNewcomer { dir: path });
            }
        } else {
            let made = path.with_extension("new");
            let wrong = |source| SetupError::Write { path: made.clone(), source };
            match fs::remove_dir_all(&made) {
                Err(source) if source.kind() != io::ErrorKind::NotFound => return Err(wrong(source)),
                // A crash may have left a part of one.
                _ => {}
            }
            // What cannot be removed now, the next call removes.
            self.make(&made, id, address, genesis).inspect_err(|_| drop(fs::remove_dir_all(&made)))?;
            fs::rename(&made, &path).and_then(|()| File::open(self.path())?.sync_all()).map_err(wrong)?;
        }
        let pem = CertificateDer::from_pem_file(&certificate);
        let der = pem.map_err(|_| SetupError::OtherNewcomer { dir: path.clone() })?;
        Ok(Newcomer { path, id, certificate: Fingerprint::of(&der).0 })
    }

    fn make(
        &self,
        dir: &Path,
        id: BrokerId,
        address: &Address,
        genesis: &protocol::Genesis,
    ) -> Result<(), SetupError> {
        let first = Genesis::decode(genesis.sections.iter().cloned())?;
        let certified = self.certify_broker(id)?;
        let wrong = |source| SetupError::Write { path: dir.to_path_buf(), source };
        DirBuilder::new().mode(0o700).create(dir).map_err(wrong)?;
        write_certified(dir, &format!("broker-{id}"), &certified)?;
        for authority in ["ca-peers.pem", "ca-clients.pem"] {
            let from = self.path().join(authority);
            let pem = fs::read_to_string(&from).map_err(|source| SetupError::Read { path: from, source })?;
            write(&dir.join(authority), &pem, Readers::Everybody)?;
        }
        write(&config(dir, id), &texts::broker(id, address), Readers::Everybody)?;
        let identity = Identity {
            cluster: self.cluster().0,
            lineage: genesis.lineage.0,
            broker: id.0,
            incarnation: None,
        };
        data::create(&super::data(dir, id), &identity, &first)
    }

    /// Lists these brokers in the context file, so that the next command finds them. A file that somebody has changed
    /// stays as it is.
    ///
    /// # Errors
    ///
    /// [`SetupError::Write`].
    pub fn list(&self, brokers: &[(BrokerId, Address)]) -> Result<(), SetupError> {
        let text = |brokers| texts::context(self.cluster(), brokers, CLIENT);
        if fs::read_to_string(self.context()).is_ok_and(|found| found == text(self.brokers())) {
            certificates::replace(&self.context(), &text(brokers), Readers::Everybody)?;
        }
        Ok(())
    }
}
