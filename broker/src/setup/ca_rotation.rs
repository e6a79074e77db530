//! CA rotation while the cluster is serving. It is the only way to revoke certificates whose keys were stolen.
//!
//! | round | `ca-X.pem` trusts | `ca-X.key` signs as | all certificates are signed by |
//! |---|---|---|---|
//! | before | the old CA | the old CA | the old CA |
//! | [`CaRotationPhase::Trust`] | both | the old CA | the old CA |
//! | [`CaRotationPhase::Renew`] | both | the new CA | the new CA |
//! | [`CaRotationPhase::Finish`] | the new CA | the new CA | the new CA |
//!
//! After each round of a rotation, the files must reach all machines before the next round starts. This ensures that
//! all brokers and clients trust each other at every moment.
//!
//! The files record the progress: `ca-X.new.key` exists until the end of the second round, and `ca-X.new.pem` until the
//! end of the third. Repeating a round changes nothing. A round that a crash interrupted is redone from its start.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use rustls::pki_types::{CertificateDer, pem::PemObject};
use webpki::anchor_from_trusted_cert;

use super::{
    CertificateValidity, ClusterDir, FileReadAccess, SetupError,
    ca::{CaKind, CertificateAuthority},
    certificates::replace_file,
};
use crate::io::TlsError;

const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// One of the three rounds of a CA rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaRotationPhase {
    /// Creates a new CA, and adds it to the trusted CAs next to the old one.
    Trust,
    /// Reissues all certificates with the new CA.
    Renew,
    /// Removes the old CA from the trusted CAs.
    Finish,
}

/// A CA certificate, in DER form and as the PEM text from its file.
#[derive(Clone, Debug)]
struct CaCertificate {
    der: CertificateDer<'static>,
    pem: String,
}

impl ClusterDir {
    /// Returns the next round of this CA's rotation, or [`CaRotationPhase::Trust`] if no rotation is in progress.
    ///
    /// # Errors
    ///
    /// Returns [`SetupError::Read`] or [`SetupError::InvalidCaFile`] if a CA file cannot be read or parsed.
    pub fn next_rotation_phase(&self, kind: CaKind) -> Result<CaRotationPhase, SetupError> {
        let new = self.ca_file_path(kind, "new.pem");
        if !new.exists() {
            return Ok(CaRotationPhase::Trust);
        }

        let new = read_certificate(&new)?;
        let trusts_new =
            read_certificates(&self.ca_file_path(kind, "pem"))?.iter().any(|found| found.der == new.der);
        Ok(if !self.ca_file_path(kind, "new.key").exists() {
            CaRotationPhase::Finish
        } else if !trusts_new {
            CaRotationPhase::Trust
        } else {
            CaRotationPhase::Renew
        })
    }

    /// Runs a round, or completes an interrupted one. Returns the names of the reissued certificates.
    ///
    /// # Errors
    ///
    /// Returns [`SetupError::WrongRound`] if another round must come first, [`SetupError::NoRotation`] if there is no
    /// rotation to finish, and another variant if reading, signing or writing fails.
    pub fn rotate_ca(
        &self,
        kind: CaKind,
        round: CaRotationPhase,
        validity: CertificateValidity,
    ) -> Result<Vec<String>, SetupError> {
        let _lock = self.lock_certificates()?;
        let next = self.next_rotation_phase(kind)?;
        match (round, next) {
            (CaRotationPhase::Trust, CaRotationPhase::Trust) => {
                self.trust_both_cas(kind).map(|()| Vec::new())
            }
            (CaRotationPhase::Renew, CaRotationPhase::Renew) => self.renew_all_certificates(kind, validity),
            (CaRotationPhase::Finish, CaRotationPhase::Finish) => {
                self.trust_only_new_ca(kind).map(|()| Vec::new())
            }
            // The round is already complete.
            (CaRotationPhase::Trust, CaRotationPhase::Renew)
            | (CaRotationPhase::Renew, CaRotationPhase::Finish) => Ok(Vec::new()),
            (CaRotationPhase::Finish, CaRotationPhase::Trust) => {
                Err(SetupError::NoRotation { ca: kind.name() })
            }
            _ => Err(SetupError::WrongRound { ca: kind.name(), next: next.name() }),
        }
    }

    fn trust_both_cas(&self, kind: CaKind) -> Result<(), SetupError> {
        let new_pem = self.ca_file_path(kind, "new.pem");
        let new_key = self.ca_file_path(kind, "new.key");
        let new = match fs::read_to_string(&new_key) {
            Ok(pem) => CertificateAuthority::from_key_pem(self.cluster_id(), kind, &pem)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                CertificateAuthority::new(self.cluster_id(), kind)?
            }
            Err(source) => return Err(SetupError::Read { path: new_key, source }),
        };
        replace_file(&new_key, &new.key_pem(), FileReadAccess::Owner)?;
        replace_file(&new_pem, &new.certificate_pem(), FileReadAccess::Everybody)?;

        let both = self.ca_file_path(kind, "pem");
        let text = read_certificates(&both)?.into_iter().map(|old| old.pem).collect::<String>()
            + &new.certificate_pem();
        replace_file(&both, &text, FileReadAccess::Everybody)
    }

    fn renew_all_certificates(
        &self,
        kind: CaKind,
        validity: CertificateValidity,
    ) -> Result<Vec<String>, SetupError> {
        let new_key = self.ca_file_path(kind, "new.key");
        let key = self.ca_file_path(kind, "key");
        let names = self.names_signed_by(kind)?;
        self.reissue_certificates(&names, validity, &new_key)?;
        fs::rename(&new_key, &key).map_err(|source| SetupError::Write { path: key, source })?;
        Ok(names)
    }

    fn trust_only_new_ca(&self, kind: CaKind) -> Result<(), SetupError> {
        let new_pem = self.ca_file_path(kind, "new.pem");
        let both = self.ca_file_path(kind, "pem");
        let new = read_certificate(&new_pem)?;
        // Keep the new CA, and any CA with a different subject name: that one was added by hand, and is not part of
        // this rotation.
        let kept = read_certificates(&both)?
            .into_iter()
            .filter(|found| found.der == new.der || found.subject_name() != new.subject_name());
        replace_file(&both, &kept.map(|kept| kept.pem).collect::<String>(), FileReadAccess::Everybody)?;
        fs::remove_file(&new_pem).map_err(|source| SetupError::Write { path: new_pem, source })
    }

    /// Returns the path of this CA's file with the given extension.
    pub(super) fn ca_file_path(&self, kind: CaKind, extension: &str) -> PathBuf {
        self.path().join(format!("ca-{}.{extension}", kind.name()))
    }
}

impl CaRotationPhase {
    /// Returns the name of the round on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Trust => "trust",
            Self::Renew => "renew",
            Self::Finish => "finish",
        }
    }
}

impl CaCertificate {
    /// Returns the subject name, which is the same for the old and the new CA.
    fn subject_name(&self) -> Option<Vec<u8>> {
        anchor_from_trusted_cert(&self.der).ok().map(|anchor| anchor.subject.to_vec())
    }
}

/// Reads all CA certificates in a file.
fn read_certificates(path: &Path) -> Result<Vec<CaCertificate>, SetupError> {
    let text = fs::read_to_string(path);
    let text = text.map_err(|source| SetupError::Read { path: path.to_path_buf(), source })?;
    let blocks = text
        .split_inclusive(PEM_END)
        .filter_map(|block| Some(format!("{}\n", &block[block.find(PEM_BEGIN)?..])));
    let trusted = |pem: String| match CertificateDer::from_pem_slice(pem.as_bytes()) {
        Ok(der) => Ok(CaCertificate { der, pem }),
        Err(source) => {
            let what = "a CA certificate";
            Err(SetupError::InvalidCaFile(TlsError::Pem { what, path: path.to_path_buf(), source }))
        }
    };
    blocks.map(trusted).collect()
}

/// Reads the single CA certificate in a file.
fn read_certificate(path: &Path) -> Result<CaCertificate, SetupError> {
    let empty = || SetupError::InvalidCaFile(TlsError::Empty { path: path.to_path_buf() });
    read_certificates(path)?.pop().ok_or_else(empty)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::io::tls;

    const KIND: CaKind = CaKind::Peers;

    fn create_cluster_dir(dir: &tempfile::TempDir) -> ClusterDir {
        let address: SocketAddr = "127.0.0.1:7400".parse().unwrap();
        ClusterDir::create(&dir.path().join("new"), &[address]).unwrap()
    }

    /// Returns the number of trusted CAs, and whether one of them signed the broker's current certificate.
    fn ca_trust_state(cluster_dir: &ClusterDir) -> (usize, bool) {
        let leaf = read_certificate(&cluster_dir.path().join("broker-1.pem")).unwrap().der;
        let is_trusted = tls::check_signed_by_ca(&cluster_dir.ca_file_path(KIND, "pem"), &leaf).is_ok();
        (read_certificates(&cluster_dir.ca_file_path(KIND, "pem")).unwrap().len(), is_trusted)
    }

    #[test]
    fn certificates_stay_trusted_during_rotation_and_old_ones_are_revoked() {
        let dir = tempfile::tempdir().unwrap();
        let cluster_dir = create_cluster_dir(&dir);
        let old = read_certificate(&cluster_dir.path().join("broker-1.pem")).unwrap().der;
        for (round, ca_count) in
            [(CaRotationPhase::Trust, 2), (CaRotationPhase::Renew, 2), (CaRotationPhase::Finish, 1)]
        {
            assert_eq!(cluster_dir.next_rotation_phase(KIND).unwrap(), round);
            let renewed = cluster_dir.rotate_ca(KIND, round, CertificateValidity::default()).unwrap();
            assert_eq!(renewed.is_empty(), round != CaRotationPhase::Renew, "{renewed:?}");
            assert_eq!(ca_trust_state(&cluster_dir), (ca_count, true), "after {round:?}");

            // Repeating the round changes nothing.
            let files =
                || ["ca-peers.pem", "ca-peers.key", "broker-1.pem"].map(|name| cluster_dir.path().join(name));
            let before = files().map(|path| fs::read(path).unwrap());
            if round != CaRotationPhase::Finish {
                assert_eq!(
                    cluster_dir.rotate_ca(KIND, round, CertificateValidity::default()).unwrap(),
                    [""; 0]
                );
            }
            assert_eq!(files().map(|path| fs::read(path).unwrap()), before);
        }

        assert!(tls::check_signed_by_ca(&cluster_dir.ca_file_path(KIND, "pem"), &old).is_err());
        cluster_dir.renew_certificates(&[], CertificateValidity::default()).unwrap();
        assert_eq!(ca_trust_state(&cluster_dir), (1, true));
        cluster_dir.rotate_ca(KIND, CaRotationPhase::Trust, CertificateValidity::default()).unwrap();
        assert_eq!(ca_trust_state(&cluster_dir), (2, true), "the CA can be rotated again");
    }

    #[test]
    fn rounds_cannot_be_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let cluster_dir = create_cluster_dir(&dir);
        let out_of_turn = |round| {
            matches!(
                cluster_dir.rotate_ca(KIND, round, CertificateValidity::default()),
                Err(SetupError::WrongRound { .. })
            )
        };
        assert!(out_of_turn(CaRotationPhase::Renew));

        let nothing =
            cluster_dir.rotate_ca(KIND, CaRotationPhase::Finish, CertificateValidity::default()).unwrap_err();
        assert!(
            matches!(nothing, SetupError::NoRotation { .. }),
            "finishing without a rotation must not suggest that the old CA is revoked"
        );

        cluster_dir.rotate_ca(KIND, CaRotationPhase::Trust, CertificateValidity::default()).unwrap();
        assert!(out_of_turn(CaRotationPhase::Finish));
        cluster_dir.rotate_ca(KIND, CaRotationPhase::Renew, CertificateValidity::default()).unwrap();
        assert!(out_of_turn(CaRotationPhase::Trust));
    }

    #[test]
    fn manually_added_ca_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let cluster_dir = create_cluster_dir(&dir);
        let path = cluster_dir.ca_file_path(KIND, "pem");
        let company = CertificateAuthority::new(sequor_protocol::ClusterId([9; 16]), KIND).unwrap();
        fs::write(&path, fs::read_to_string(&path).unwrap() + &company.certificate_pem()).unwrap();
        for round in [CaRotationPhase::Trust, CaRotationPhase::Renew, CaRotationPhase::Finish] {
            cluster_dir.rotate_ca(KIND, round, CertificateValidity::default()).unwrap();
        }
        assert_eq!(ca_trust_state(&cluster_dir), (2, true));
        let company = company.certificate();
        assert!(read_certificates(&path).unwrap().iter().any(|found| found.der == company));
    }
}
