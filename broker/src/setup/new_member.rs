//! Creates a directory with everything that a new broker needs to join a running cluster.
//!
//! ```text
//! DIR/member-4/broker-4.toml        its configuration
//!              broker-4.pem, .key   its certificate
//!              ca-peers.pem, ca-clients.pem
//!              broker-4/            its data directory: identity, and the initial configuration (checkpoint 0)
//! ```
//!
//! The new broker starts from the cluster's initial configuration, not from the current membership. It learns the
//! current members from the log.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use rustls::pki_types::{CertificateDer, pem::PemObject};
use sequor_protocol::{self as protocol, BrokerId};
use sequor_state::cluster::initial_state::InitialClusterConfig;
use sequor_transport::address::Address;
use sequor_wal::BrokerIdentity;

use super::{
    CLIENT, ClusterDir, FileReadAccess, SetupError, certificates, config_path, config_templates, data_dir,
    write_certificate_and_key, write_new_file,
};
use crate::io::tls::CertFingerprint;

/// The files of a new broker, in one directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewMemberDir {
    path: PathBuf,
    id: BrokerId,
    certificate_fingerprint: [u8; 32],
}

impl NewMemberDir {
    /// Returns the directory to copy to the broker's machine.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the broker's configuration file.
    #[must_use]
    pub fn config_path(&self) -> PathBuf {
        config_path(&self.path, self.id)
    }

    /// Returns the SHA-256 fingerprint of the broker's certificate in DER form.
    #[must_use]
    pub fn certificate_fingerprint(&self) -> [u8; 32] {
        self.certificate_fingerprint
    }
}

impl ClusterDir {
    /// Creates the files of a new broker. If an earlier attempt has already created them, returns them unchanged.
    ///
    /// # Errors
    ///
    /// Returns [`SetupError::MemberDirConflict`] if the directory exists with different contents,
    /// [`SetupError::MissingCaKey`] if the peer CA's key cannot be read, and another variant if a file cannot be read
    /// or written. An incomplete directory is deleted.
    pub fn create_broker_files(
        &self,
        id: BrokerId,
        address: &Address,
        encoded_config: &protocol::EncodedInitialConfig,
    ) -> Result<NewMemberDir, SetupError> {
        let path = self.path().join(format!("member-{id}"));
        let certificate = path.join(format!("broker-{id}.pem"));
        if path.exists() {
            let same = fs::read_to_string(config_path(&path, id))
                .is_ok_and(|text| text == config_templates::broker_toml(id, address));
            if !same {
                return Err(SetupError::MemberDirConflict { dir: path });
            }
        } else {
            let staging = path.with_extension("new");
            let write_error = |source| SetupError::Write { path: staging.clone(), source };
            match fs::remove_dir_all(&staging) {
                Err(source) if source.kind() != io::ErrorKind::NotFound => return Err(write_error(source)),
                // A crash may have left a partial directory, which is now deleted.
                _ => {}
            }

            // Ignore cleanup errors: the next call deletes any leftover files.
            self.write_member_dir(&staging, id, address, encoded_config)
                .inspect_err(|_| drop(fs::remove_dir_all(&staging)))?;
            fs::rename(&staging, &path)
                .and_then(|()| File::open(self.path())?.sync_all())
                .map_err(write_error)?;
        }

        let pem = CertificateDer::from_pem_file(&certificate);
        let der = pem.map_err(|_| SetupError::MemberDirConflict { dir: path.clone() })?;
        Ok(NewMemberDir { path, id, certificate_fingerprint: CertFingerprint::from_certificate(&der).0 })
    }

    fn write_member_dir(
        &self,
        dir: &Path,
        id: BrokerId,
        address: &Address,
        encoded_config: &protocol::EncodedInitialConfig,
    ) -> Result<(), SetupError> {
        let initial = InitialClusterConfig::decode(encoded_config.sections.iter().cloned())?;
        let issued = self.issue_broker_certificate(id)?;
        let write_error = |source| SetupError::Write { path: dir.to_path_buf(), source };
        DirBuilder::new().mode(0o700).create(dir).map_err(write_error)?;
        write_certificate_and_key(dir, &format!("broker-{id}"), &issued)?;

        for ca_file in ["ca-peers.pem", "ca-clients.pem"] {
            let from = self.path().join(ca_file);
            let pem = fs::read_to_string(&from).map_err(|source| SetupError::Read { path: from, source })?;
            write_new_file(&dir.join(ca_file), &pem, FileReadAccess::Everybody)?;
        }

        write_new_file(
            &config_path(dir, id),
            &config_templates::broker_toml(id, address),
            FileReadAccess::Everybody,
        )?;

        let identity = BrokerIdentity {
            cluster_id: self.cluster_id().0,
            timeline_id: encoded_config.timeline.0,
            broker_id: id.0,
            incarnation: None,
        };
        data_dir::create(&super::data_dir_path(dir, id), &identity, &initial)
    }

    /// Replaces the brokers in the context file, so that later commands find them. A file that was edited by hand is
    /// left unchanged.
    ///
    /// # Errors
    ///
    /// Returns [`SetupError::Write`] if the file cannot be replaced.
    pub fn update_context_brokers(&self, brokers: &[(BrokerId, Address)]) -> Result<(), SetupError> {
        let text = |brokers| config_templates::context_toml(self.cluster_id(), brokers, CLIENT);
        if fs::read_to_string(self.context_path()).is_ok_and(|found| found == text(self.brokers())) {
            certificates::replace_file(&self.context_path(), &text(brokers), FileReadAccess::Everybody)?;
        }
        Ok(())
    }
}
