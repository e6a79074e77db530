//! Makes certificates for an existing cluster. It replaces certificates that leaked or expire, and it makes
//! certificates for further clients.
//!
//! A broker is known by its id in a certificate that the peers' authority signed. A client is known by a
//! certificate that the clients' authority signed. So everybody who trusts the authority accepts the new
//! certificate, and nothing else has to change. The old certificate stays valid too: only a new authority
//! makes it invalid (`rotation.rs`).

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt as _, chown},
    path::{Path, PathBuf},
};

use sequor_protocol::{ADMINISTRATOR, BrokerId};

use super::{
    CLIENT, ClusterDir, Readers, SetupError,
    authority::{Authority, Certified, Kind, Validity},
    texts, write, write_certified,
};
use crate::io::tls;

/// Prefix of the file names of a broker.
const BROKER: &str = "broker-";

/// Whom a certificate names.
#[derive(Clone, Copy, Debug)]
enum Subject<'a> {
    Broker(BrokerId),
    Client(&'a str),
}

impl ClusterDir {
    /// Makes a new key and a new certificate for each of `names`: `broker-1`, `client`, or the name of an
    /// added client. An empty list means all. They are valid for so many days, or for ever. Returns the names.
    ///
    /// # Errors
    ///
    /// See [`SetupError`]. No broker's file is replaced before all certificates of brokers are made. The same holds for
    /// clients.
    pub fn renew(&self, names: &[String], valid: Validity) -> Result<Vec<String>, SetupError> {
        let _alone = self.lock()?;
        let known = self.certified()?;
        if let Some(name) = names.iter().find(|name| !known.contains(name)) {
            return Err(SetupError::Unknown { name: name.clone(), dir: self.path().to_path_buf(), known });
        }
        let names: Vec<_> =
            known.into_iter().filter(|name| names.is_empty() || names.contains(name)).collect();
        let (brokers, clients): (Vec<_>, Vec<_>) =
            names.iter().cloned().partition(|name| name.starts_with(BROKER));
        for (kind, names) in [(Kind::Peers, brokers), (Kind::Clients, clients)] {
            self.certify_all(&names, valid, &self.of(kind, "key"))?;
        }
        Ok(names)
    }

    /// Waits until no other process changes certificates here. Two at once could leave the key of one process with the
    /// certificate of the other.
    pub(super) fn lock(&self) -> Result<File, SetupError> {
        let path = self.context();
        let locked = File::options().write(true).open(&path).and_then(|file| file.lock().map(|()| file));
        locked.map_err(|source| SetupError::Write { path, source })
    }

    /// Makes new keys and certificates, signed with this key of an authority.
    pub(super) fn certify_all(
        &self,
        names: &[String],
        valid: Validity,
        key: &Path,
    ) -> Result<(), SetupError> {
        let made = names.iter().map(|name| self.certify(name, valid, key)).collect::<Result<Vec<_>, _>>()?;
        let files = names.iter().zip(&made).flat_map(|(name, certified)| {
            let path = |kind| self.path().join(format!("{name}.{kind}"));
            [
                (path("key"), certified.key_pem(), Readers::Owner),
                (path("pem"), certified.certificate_pem(), Readers::Everybody),
            ]
        });
        replace_all(&files.collect::<Vec<_>>())
    }

    /// Makes the key, the certificate and the context file for one more client. The certificate is valid for so
    /// many days, or for ever. Returns the path of the context file.
    ///
    /// # Errors
    ///
    /// See [`SetupError`]. Then nothing is left of the client. If the process is killed, the next call begins again.
    pub fn add_client(&self, name: &str, valid: Validity) -> Result<PathBuf, SetupError> {
        let _alone = self.lock()?;
        let [context, pem, key] =
            ["toml", "pem", "key"].map(|kind| self.path().join(format!("{name}.{kind}")));
        // The context file is written first under this name, and gets its own one last. While it is there, the key and
        // the certificate are those of a call that was killed.
        let begun = new_name(&context);
        let is_sound = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        let is_own = name == CLIENT || name.starts_with("ca-") || name.starts_with(BROKER);
        let is_taken = || context.exists() || !begun.exists() && (pem.exists() || key.exists());
        if name.is_empty() || !is_sound || is_own || is_taken() {
            return Err(SetupError::ClientName { name: name.to_owned(), dir: self.path().to_path_buf() });
        }
        let certified = self.certify(name, valid, &self.of(Kind::Clients, "key"))?;
        let take_back = || [&pem, &key, &begun].into_iter().try_for_each(|path| remove(path));
        take_back()?;
        let made = write(&begun, &texts::context(self.cluster(), self.brokers(), name), Readers::Everybody)
            .and_then(|()| sync_folder(&begun))
            .and_then(|()| write_certified(self.path(), name, &certified))
            .and_then(|()| rename(&begun, &context));
        if made.is_err() {
            // What cannot be removed now, the next call removes.
            let _left = take_back();
        }
        made.and_then(|()| sync_folder(&context)).map(|()| context)
    }

    /// The names with a certificate in this directory: the brokers, the first client, and all other clients
    /// with a context file. We do not replace any other files in the directory.
    ///
    /// # Errors
    ///
    /// [`SetupError::Read`].
    pub fn certified(&self) -> Result<Vec<String>, SetupError> {
        let unreadable = |source| SetupError::Read { path: self.path().to_path_buf(), source };
        let mut clients = Vec::new();
        for entry in fs::read_dir(self.path()).map_err(unreadable)? {
            let name = entry.map_err(unreadable)?.file_name();
            let Some(name) = name.to_str().and_then(|name| name.strip_suffix(".pem")) else { continue };
            let is_added = || !name.starts_with(BROKER) && self.path().join(format!("{name}.toml")).exists();
            if name == CLIENT || is_added() {
                clients.push(name.to_owned());
            }
        }
        clients.sort_unstable_by_key(|name| (name != CLIENT, name.clone()));
        Ok(self.brokers().iter().map(|(id, _)| format!("{BROKER}{id}")).chain(clients).collect())
    }

    /// Makes a key and a certificate for a broker.
    pub(super) fn certify_broker(&self, id: BrokerId) -> Result<Certified, SetupError> {
        self.sign(Subject::Broker(id), Validity::default(), &self.of(Kind::Peers, "key"))
    }

    /// The names whose certificates this authority signs.
    pub(super) fn certified_by(&self, kind: Kind) -> Result<Vec<String>, SetupError> {
        let is_ours = |name: &String| name.starts_with(BROKER) == (kind == Kind::Peers);
        Ok(self.certified()?.into_iter().filter(is_ours).collect())
    }

    fn certify(&self, name: &str, valid: Validity, key: &Path) -> Result<Certified, SetupError> {
        let broker = self.brokers().iter().map(|(id, _)| *id).find(|id| name == format!("{BROKER}{id}"));
        let client = if name == CLIENT { ADMINISTRATOR } else { name };
        self.sign(broker.map_or(Subject::Client(client), Subject::Broker), valid, key)
    }

    /// Makes a key and a certificate.
    fn sign(&self, subject: Subject<'_>, valid: Validity, key: &Path) -> Result<Certified, SetupError> {
        let kind = if matches!(subject, Subject::Broker(_)) { Kind::Peers } else { Kind::Clients };
        let pem = fs::read_to_string(key)
            .map_err(|source| SetupError::NoAuthority { path: key.to_path_buf(), source })?;
        let authority = Authority::again(self.cluster(), kind, &pem)?;
        let certified = match subject {
            Subject::Broker(id) => authority.certify_broker(id, valid.brokers)?,
            Subject::Client(name) => authority.certify_client(name, valid.clients)?,
        };
        tls::check_signature(&self.of(kind, "pem"), certified.certificate.der())
            .map_err(|source| SetupError::OtherAuthority { path: key.to_path_buf(), source })?;
        Ok(certified)
    }
}

/// Replaces a file and keeps its owner. A reader finds either the old or the new content, never a mix.
pub(super) fn replace(path: &Path, content: &str, readers: Readers) -> Result<(), SetupError> {
    replace_all(&[(path.to_path_buf(), content.to_owned(), readers)])
}

/// The same for several files. All are written before the first one is replaced, so a full disk changes none.
fn replace_all(files: &[(PathBuf, String, Readers)]) -> Result<(), SetupError> {
    let written = files.iter().try_for_each(|(path, content, readers)| {
        let new = new_name(path);
        // A crash may have left this file behind. It is useless.
        remove(&new)?;
        write(&new, content, *readers)?;
        keep_owner(path, &new).map_err(not_written(path))
    });
    if written.is_err() {
        // What cannot be removed now, the next call removes.
        files.iter().for_each(|(path, ..)| drop(remove(&new_name(path))));
    }
    written?;
    files.iter().try_for_each(|(path, ..)| rename(&new_name(path), path))?;
    files.first().map_or(Ok(()), |(path, ..)| sync_folder(path))
}

/// What a file is called while it is written.
fn new_name(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

fn not_written(path: &Path) -> impl FnOnce(io::Error) -> SetupError {
    |source| SetupError::Write { path: path.to_path_buf(), source }
}

fn remove(path: &Path) -> Result<(), SetupError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(not_written(path)),
    }
}

fn rename(from: &Path, to: &Path) -> Result<(), SetupError> {
    fs::rename(from, to).map_err(not_written(to))
}

/// Syncs the folder of a file.
fn sync_folder(path: &Path) -> Result<(), SetupError> {
    let folder = path.parent().unwrap_or(Path::new("."));
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(not_written(path))
}

/// Gives the new file the owner and the permissions of the old one. So root can renew files that a broker
/// must read.
fn keep_owner(old: &Path, new: &Path) -> io::Result<()> {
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
    fn who_renews_at_the_same_time_leaves_pairs_of_key_and_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let address = "127.0.0.1:7400".parse::<std::net::SocketAddr>().unwrap();
        let made = ClusterDir::create(&dir.path().join("new"), &[address]).unwrap();
        let renew = || (0..8).for_each(|_| _ = made.renew(&[], Validity::default()).unwrap());
        thread::scope(|scope| (0..4).for_each(|_| _ = scope.spawn(renew)));
        for name in ["broker-1", "client"] {
            let read = |kind| fs::read_to_string(made.path().join(format!("{name}.{kind}"))).unwrap();
            let key = rcgen::KeyPair::from_pem(&read("key")).unwrap();
            let certificate = CertificateDer::from_pem_slice(read("pem").as_bytes()).unwrap();
            let is_its =
                certificate.windows(key.public_key_raw().len()).any(|part| part == key.public_key_raw());
            assert!(is_its, "{name}");
        }
    }

    #[test]
    fn a_client_that_was_left_half_made_is_made_again_and_files_of_others_stay() {
        let dir = tempfile::tempdir().unwrap();
        let address = "127.0.0.1:7400".parse::<std::net::SocketAddr>().unwrap();
        let made = ClusterDir::create(&dir.path().join("new"), &[address]).unwrap();
        let path = |name: &str| made.path().join(name);
        let steps = ["toml.new", "pem", "key"];
        for done in 1..=steps.len() {
            let name = format!("killed-{done}");
            steps[..done].iter().for_each(|kind| fs::write(path(&format!("{name}.{kind}")), "").unwrap());
            let context = made.add_client(&name, Validity::default()).unwrap();
            let files = super::super::Context::load(&context).unwrap().tls;
            assert!(CertificateDer::from_pem_file(files.cert).is_ok());
            assert!(rcgen::KeyPair::from_pem(&fs::read_to_string(files.key).unwrap()).is_ok());
            assert!(!path(&format!("{name}.toml.new")).exists());
        }
        fs::write(path("web.key"), "precious").unwrap();
        assert!(matches!(made.add_client("web", Validity::default()), Err(SetupError::ClientName { .. })));
        assert!(fs::read(path("web.key")).unwrap() == b"precious" && !path("web.pem").exists());

        // The last file cannot be written.
        fs::create_dir(path("broker-1.pem.new")).unwrap();
        let before = fs::read(path("broker-1.key")).unwrap();
        assert!(made.renew(&[], Validity::default()).is_err());
        assert!(fs::read(path("broker-1.key")).unwrap() == before && !path("broker-1.key.new").exists());
    }

    #[test]
    fn only_what_was_made_here_is_renewed_and_it_keeps_its_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let made = ClusterDir::create(
            &dir.path().join("new"),
            &["127.0.0.1:7400".parse::<std::net::SocketAddr>().unwrap()],
        );
        let made = made.unwrap();
        made.add_client("backup", Validity::default()).unwrap();
        let path = |name: &str| made.path().join(name);
        for precious in ["new-authority", "client-old"] {
            fs::copy(path("client.pem"), path(&format!("{precious}.pem"))).unwrap();
            fs::write(path(&format!("{precious}.key")), "precious").unwrap();
        }
        let key = path("broker-1.key");
        let before = fs::read(&key).unwrap();
        fs::set_permissions(&key, fs::Permissions::from_mode(0o640)).unwrap();
        assert_eq!(made.renew(&[], Validity::default()).unwrap(), ["broker-1", "client", "backup"]);
        assert_ne!(fs::read(&key).unwrap(), before);
        assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o640);
        for precious in ["new-authority", "client-old"] {
            assert_eq!(fs::read(path(&format!("{precious}.key"))).unwrap(), b"precious");
            assert!(matches!(
                made.renew(&[precious.to_owned()], Validity::default()),
                Err(SetupError::Unknown { .. })
            ));
        }
    }
}
