//! Issues certificates for an existing cluster: replaces leaked or expiring ones, and adds clients.
//!
//! A broker is identified by its ID in a certificate from the peer CA, and a client by a certificate from the client
//! CA. So every party that trusts the CA accepts a new certificate, and nothing else has to change. The old certificate
//! stays valid too: only a CA rotation revokes it (`ca_rotation.rs`).

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt as _, chown},
    path::{Path, PathBuf},
};

use sequor_protocol::{ADMINISTRATOR, BrokerId};

use super::{
    CLIENT, ClusterDir, FileReadAccess, SetupError,
    ca::{CaKind, CertificateAuthority, CertificateValidity, IssuedCertificate},
    config_templates, write_certificate_and_key, write_new_file,
};
use crate::io::tls;

/// Prefix of the file names of a broker.
const BROKER_FILE_PREFIX: &str = "broker-";

/// The subject of a certificate.
#[derive(Clone, Copy, Debug)]
enum CertificateSubject<'a> {
    Broker(BrokerId),
    Client(&'a str),
}

impl ClusterDir {
    /// Issues a new key and certificate for each of `names`: `broker-1`, `client`, or the name of an added client. An
    /// empty list means all. Returns the renewed names.
    ///
    /// # Errors
    ///
    /// Returns [`SetupError::UnknownName`] if a name has no certificate here, [`SetupError::MissingCaKey`] if the CA
    /// key cannot be read, [`SetupError::CaKeyMismatch`] if it does not match the CA, and [`SetupError::Write`] if a
    /// file cannot be written. No broker's file is replaced until all broker certificates are issued; the same holds
    /// for clients.
    pub fn renew_certificates(
        &self,
        names: &[String],
        validity: CertificateValidity,
    ) -> Result<Vec<String>, SetupError> {
        let _lock = self.lock_certificates()?;
        let known = self.certificate_names()?;
        if let Some(name) = names.iter().find(|name| !known.contains(name)) {
            return Err(SetupError::UnknownName {
                name: name.clone(),
                dir: self.path().to_path_buf(),
                known,
            });
        }

        let names: Vec<_> =
            known.into_iter().filter(|name| names.is_empty() || names.contains(name)).collect();
        let (brokers, clients): (Vec<_>, Vec<_>) =
            names.iter().cloned().partition(|name| name.starts_with(BROKER_FILE_PREFIX));
        for (kind, names) in [(CaKind::Peers, brokers), (CaKind::Clients, clients)] {
            self.reissue_certificates(&names, validity, &self.ca_file_path(kind, "key"))?;
        }
        Ok(names)
    }

    /// Takes an exclusive lock for changing certificates. Without it, two concurrent processes could leave a private
    /// key from one next to a certificate from the other.
    pub(super) fn lock_certificates(&self) -> Result<File, SetupError> {
        let path = self.context_path();
        let locked = File::options().write(true).open(&path).and_then(|file| file.lock().map(|()| file));
        locked.map_err(|source| SetupError::Write { path, source })
    }

    /// Issues new keys and certificates, signed with the CA key at `key`.
    pub(super) fn reissue_certificates(
        &self,
        names: &[String],
        validity: CertificateValidity,
        key: &Path,
    ) -> Result<(), SetupError> {
        let issued = names
            .iter()
            .map(|name| self.issue_certificate(name, validity, key))
            .collect::<Result<Vec<_>, _>>()?;
        let files = names.iter().zip(&issued).flat_map(|(name, certified)| {
            let path = |kind| self.path().join(format!("{name}.{kind}"));
            [
                (path("key"), certified.key_pem(), FileReadAccess::Owner),
                (path("pem"), certified.certificate_pem(), FileReadAccess::Everybody),
            ]
        });
        replace_files(&files.collect::<Vec<_>>())
    }

    /// Creates the key, the certificate and the context file for a new client. Returns the path of the context file.
    ///
    /// # Errors
    ///
    /// Returns [`SetupError::InvalidClientName`] if the name is invalid or in use, [`SetupError::MissingCaKey`] if the
    /// client CA's key cannot be read, and [`SetupError::Write`] if a file cannot be written. The client's partial
    /// files are then deleted. If the process is killed, the next call starts over.
    pub fn add_client(&self, name: &str, validity: CertificateValidity) -> Result<PathBuf, SetupError> {
        let _lock = self.lock_certificates()?;
        let [context, pem, key] =
            ["toml", "pem", "key"].map(|kind| self.path().join(format!("{name}.{kind}")));
        // The context file is written first under this temporary name, and renamed last. If the temporary file exists,
        // the key and the certificate were left by a process that was killed midway.
        let pending = temp_path(&context);
        let is_valid = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        let is_reserved = name == CLIENT || name.starts_with("ca-") || name.starts_with(BROKER_FILE_PREFIX);
        let is_taken = || context.exists() || !pending.exists() && (pem.exists() || key.exists());
        if name.is_empty() || !is_valid || is_reserved || is_taken() {
            return Err(SetupError::InvalidClientName {
                name: name.to_owned(),
                dir: self.path().to_path_buf(),
            });
        }

        let certified = self.issue_certificate(name, validity, &self.ca_file_path(CaKind::Clients, "key"))?;
        let roll_back = || [&pem, &key, &pending].into_iter().try_for_each(|path| remove_file(path));
        roll_back()?;
        let result = write_new_file(
            &pending,
            &config_templates::context_toml(self.cluster_id(), self.brokers(), name),
            FileReadAccess::Everybody,
        )
        .and_then(|()| sync_parent_dir(&pending))
        .and_then(|()| write_certificate_and_key(self.path(), name, &certified))
        .and_then(|()| rename_file(&pending, &context));

        if result.is_err() {
            // Ignore cleanup errors: the next call deletes any leftover files.
            let _left = roll_back();
        }
        result.and_then(|()| sync_parent_dir(&context)).map(|()| context)
    }

    /// Returns the names that have a certificate in this directory: the brokers, the first client, and all other
    /// clients with a context file. Renewal touches no other files.
    ///
    /// # Errors
    ///
    /// Returns [`SetupError::Read`] if the directory cannot be listed.
    pub fn certificate_names(&self) -> Result<Vec<String>, SetupError> {
        let unreadable = |source| SetupError::Read { path: self.path().to_path_buf(), source };
        let mut clients = Vec::new();
        for entry in fs::read_dir(self.path()).map_err(unreadable)? {
            let name = entry.map_err(unreadable)?.file_name();
            let Some(name) = name.to_str().and_then(|name| name.strip_suffix(".pem")) else { continue };
            let is_added =
                || !name.starts_with(BROKER_FILE_PREFIX) && self.path().join(format!("{name}.toml")).exists();
            if name == CLIENT || is_added() {
                clients.push(name.to_owned());
            }
        }

        clients.sort_unstable_by_key(|name| (name != CLIENT, name.clone()));
        Ok(self.brokers().iter().map(|(id, _)| format!("{BROKER_FILE_PREFIX}{id}")).chain(clients).collect())
    }

    /// Issues a key and a certificate for a broker.
    pub(super) fn issue_broker_certificate(&self, id: BrokerId) -> Result<IssuedCertificate, SetupError> {
        self.sign_certificate(
            CertificateSubject::Broker(id),
            CertificateValidity::default(),
            &self.ca_file_path(CaKind::Peers, "key"),
        )
    }

    /// Returns the names whose certificates this CA signs.
    pub(super) fn names_signed_by(&self, kind: CaKind) -> Result<Vec<String>, SetupError> {
        let is_ours = |name: &String| name.starts_with(BROKER_FILE_PREFIX) == (kind == CaKind::Peers);
        Ok(self.certificate_names()?.into_iter().filter(is_ours).collect())
    }

    fn issue_certificate(
        &self,
        name: &str,
        validity: CertificateValidity,
        key: &Path,
    ) -> Result<IssuedCertificate, SetupError> {
        let broker =
            self.brokers().iter().map(|(id, _)| *id).find(|id| name == format!("{BROKER_FILE_PREFIX}{id}"));
        let client = if name == CLIENT { ADMINISTRATOR } else { name };
        self.sign_certificate(
            broker.map_or(CertificateSubject::Client(client), CertificateSubject::Broker),
            validity,
            key,
        )
    }

    /// Issues a key and a certificate, signed with the CA key at `key`.
    fn sign_certificate(
        &self,
        subject: CertificateSubject<'_>,
        validity: CertificateValidity,
        key: &Path,
    ) -> Result<IssuedCertificate, SetupError> {
        let kind =
            if matches!(subject, CertificateSubject::Broker(_)) { CaKind::Peers } else { CaKind::Clients };
        let pem = fs::read_to_string(key)
            .map_err(|source| SetupError::MissingCaKey { path: key.to_path_buf(), source })?;
        let ca = CertificateAuthority::from_key_pem(self.cluster_id(), kind, &pem)?;
        let certified = match subject {
            CertificateSubject::Broker(id) => ca.issue_broker_cert(id, validity.broker_days)?,
            CertificateSubject::Client(name) => ca.issue_client_cert(name, validity.client_days)?,
        };
        tls::check_signed_by_ca(&self.ca_file_path(kind, "pem"), certified.certificate.der())
            .map_err(|source| SetupError::CaKeyMismatch { path: key.to_path_buf(), source })?;
        Ok(certified)
    }
}

/// Replaces a file atomically, and keeps its owner.
pub(super) fn replace_file(path: &Path, content: &str, readers: FileReadAccess) -> Result<(), SetupError> {
    replace_files(&[(path.to_path_buf(), content.to_owned(), readers)])
}

/// Replaces several files. All are written before the first one is renamed, so a full disk changes none.
fn replace_files(files: &[(PathBuf, String, FileReadAccess)]) -> Result<(), SetupError> {
    let written = files.iter().try_for_each(|(path, content, readers)| {
        let new = temp_path(path);
        // Remove the temporary file that an earlier crash may have left behind.
        remove_file(&new)?;
        write_new_file(&new, content, *readers)?;
        copy_owner_and_mode(path, &new).map_err(map_write_error(path))
    });
    if written.is_err() {
        // Ignore cleanup errors: the next call deletes any leftover files.
        files.iter().for_each(|(path, ..)| drop(remove_file(&temp_path(path))));
    }
    written?;
    files.iter().try_for_each(|(path, ..)| rename_file(&temp_path(path), path))?;
    files.first().map_or(Ok(()), |(path, ..)| sync_parent_dir(path))
}

/// Returns the temporary name under which a file is written.
fn temp_path(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

fn map_write_error(path: &Path) -> impl FnOnce(io::Error) -> SetupError {
    |source| SetupError::Write { path: path.to_path_buf(), source }
}

fn remove_file(path: &Path) -> Result<(), SetupError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(map_write_error(path)),
    }
}

fn rename_file(from: &Path, to: &Path) -> Result<(), SetupError> {
    fs::rename(from, to).map_err(map_write_error(to))
}

/// Fsyncs the parent directory of a file.
fn sync_parent_dir(path: &Path) -> Result<(), SetupError> {
    let directory = path.parent().unwrap_or(Path::new("."));
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(map_write_error(path))
}

/// Gives the new file the owner and the permissions of the old one, so that a broker can still read files that root has
/// renewed.
fn copy_owner_and_mode(old: &Path, new: &Path) -> io::Result<()> {
    let (before, now) = match fs::metadata(old) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        before => (before?, fs::metadata(new)?),
    };
    if (before.uid(), before.gid()) != (now.uid(), now.gid()) {
        chown(new, Some(before.uid()), Some(before.gid()))?;
    }
    fs::set_permissions(new, before.permissions())
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::PermissionsExt as _, thread};

    use rustls::pki_types::{CertificateDer, pem::PemObject as _};

    use super::*;

    #[test]
    fn concurrent_renewals_leave_matching_keys_and_certificates() {
        let dir = tempfile::tempdir().unwrap();
        let address = "127.0.0.1:7400".parse::<std::net::SocketAddr>().unwrap();
        let cluster_dir = ClusterDir::create(&dir.path().join("new"), &[address]).unwrap();
        let renew = || {
            (0..8).for_each(|_| {
                _ = cluster_dir.renew_certificates(&[], CertificateValidity::default()).unwrap();
            });
        };
        thread::scope(|scope| (0..4).for_each(|_| _ = scope.spawn(renew)));

        for name in ["broker-1", "client"] {
            let read = |kind| fs::read_to_string(cluster_dir.path().join(format!("{name}.{kind}"))).unwrap();
            let key = rcgen::KeyPair::from_pem(&read("key")).unwrap();
            let certificate = CertificateDer::from_pem_slice(read("pem").as_bytes()).unwrap();
            let matches_key =
                certificate.windows(key.public_key_raw().len()).any(|part| part == key.public_key_raw());
            assert!(matches_key, "{name}");
        }
    }

    #[test]
    fn interrupted_client_creation_is_redone_and_unrelated_files_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let address = "127.0.0.1:7400".parse::<std::net::SocketAddr>().unwrap();
        let cluster_dir = ClusterDir::create(&dir.path().join("new"), &[address]).unwrap();
        let path = |name: &str| cluster_dir.path().join(name);
        let steps = ["toml.new", "pem", "key"];
        for done in 1..=steps.len() {
            let name = format!("killed-{done}");
            steps[..done].iter().for_each(|kind| fs::write(path(&format!("{name}.{kind}")), "").unwrap());
            let context = cluster_dir.add_client(&name, CertificateValidity::default()).unwrap();
            let files = super::super::ClusterContext::load(&context).unwrap().tls;
            assert!(CertificateDer::from_pem_file(files.cert).is_ok());
            assert!(rcgen::KeyPair::from_pem(&fs::read_to_string(files.key).unwrap()).is_ok());
            assert!(!path(&format!("{name}.toml.new")).exists());
        }
        fs::write(path("web.key"), "precious").unwrap();
        assert!(matches!(
            cluster_dir.add_client("web", CertificateValidity::default()),
            Err(SetupError::InvalidClientName { .. })
        ));
        assert!(fs::read(path("web.key")).unwrap() == b"precious" && !path("web.pem").exists());

        // Make the write of the last file fail.
        fs::create_dir(path("broker-1.pem.new")).unwrap();
        let before = fs::read(path("broker-1.key")).unwrap();
        assert!(cluster_dir.renew_certificates(&[], CertificateValidity::default()).is_err());
        assert!(fs::read(path("broker-1.key")).unwrap() == before && !path("broker-1.key.new").exists());
    }

    #[test]
    fn renewal_skips_unrelated_files_and_keeps_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let cluster_dir = ClusterDir::create(
            &dir.path().join("new"),
            &["127.0.0.1:7400".parse::<std::net::SocketAddr>().unwrap()],
        );
        let cluster_dir = cluster_dir.unwrap();
        cluster_dir.add_client("backup", CertificateValidity::default()).unwrap();

        let path = |name: &str| cluster_dir.path().join(name);
        for unrelated in ["new-authority", "client-old"] {
            fs::copy(path("client.pem"), path(&format!("{unrelated}.pem"))).unwrap();
            fs::write(path(&format!("{unrelated}.key")), "precious").unwrap();
        }

        let key = path("broker-1.key");
        let before = fs::read(&key).unwrap();
        fs::set_permissions(&key, fs::Permissions::from_mode(0o640)).unwrap();
        assert_eq!(
            cluster_dir.renew_certificates(&[], CertificateValidity::default()).unwrap(),
            ["broker-1", "client", "backup"]
        );
        assert_ne!(fs::read(&key).unwrap(), before);
        assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o640);

        for unrelated in ["new-authority", "client-old"] {
            assert_eq!(fs::read(path(&format!("{unrelated}.key"))).unwrap(), b"precious");
            assert!(matches!(
                cluster_dir.renew_certificates(&[unrelated.to_owned()], CertificateValidity::default()),
                Err(SetupError::UnknownName { .. })
            ));
        }
    }
}
