//! The gateway's TLS settings, which are read again when their files change, and client certificates as principals.

use std::{
    fmt, fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use rustls::{
    RootCertStore, ServerConfig, ServerConnection,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::WebPkiClientVerifier,
};
use sequor_transport::{
    certificate::{ca_expiry_unix_secs, chain_expiry_unix_secs, common_name},
    client_certificates::{CertificateInUse, ClientCertificates},
};
use tokio_rustls::TlsAcceptor;

use super::{auth::validate_principal_name, per_principal_clients::AuthenticatedUser};

/// The PEM files of a gateway.
#[derive(Debug)]
pub(crate) struct TlsPaths {
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
    /// The CAs whose client certificates identify principals.
    pub(crate) client_ca: Option<PathBuf>,
}

/// The inode, size and change time of each file, or `None` for a file that is missing.
type FileVersions = Vec<Option<(u64, u64, i64, i64)>>;

fn invalid_file_error(path: &Path, error: &dyn fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {error}", path.display()))
}

fn read_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|error| invalid_file_error(path, &error))
}

impl TlsPaths {
    fn read_file_versions(&self) -> FileVersions {
        let version =
            |path| fs::metadata(path).ok().map(|it| (it.ino(), it.len(), it.ctime(), it.ctime_nsec()));
        [&self.cert, &self.key].into_iter().chain(&self.client_ca).map(version).collect()
    }

    fn load(&self) -> io::Result<LoadedFiles> {
        #[expect(
            deprecated,
            reason = "rustls calls its provider on ring deprecated, because it has no post-quantum exchange"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut client_ca_expires = None;
        let verifier = match &self.client_ca {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(path) => {
                let mut roots = RootCertStore::empty();
                let authorities = read_certificates(path)?;
                client_ca_expires = ca_expiry_unix_secs(&authorities);
                for ca in authorities {
                    roots.add(ca).map_err(|error| invalid_file_error(path, &error))?;
                }
                // A client without a certificate can still use a bearer token.
                let builder =
                    WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
                builder.allow_unauthenticated().build().map_err(|error| invalid_file_error(path, &error))?
            }
        };

        let chain = read_certificates(&self.cert)?;
        let server_expires = chain_expiry_unix_secs(&chain);
        let key =
            PrivateKeyDer::from_pem_file(&self.key).map_err(|error| invalid_file_error(&self.key, &error))?;
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|config| config.with_client_cert_verifier(verifier).with_single_cert(chain, key))
            .map_err(|error| invalid_file_error(&self.cert, &error))?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let expiries = FileExpiries { server: server_expires, client_ca: client_ca_expires };
        Ok(LoadedFiles { acceptor: TlsAcceptor::from(Arc::new(config)), expiries })
    }
}

/// When the certificates in the gateway's files expire, in seconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileExpiries {
    pub(super) server: Option<u64>,
    pub(super) client_ca: Option<u64>,
}

#[derive(Clone)]
struct LoadedFiles {
    acceptor: TlsAcceptor,
    expiries: FileExpiries,
}

/// A TLS acceptor that follows its files, so that a renewed certificate needs no restart. Clones share their state.
#[derive(Clone)]
pub(crate) struct ReloadingAcceptor {
    paths: Arc<TlsPaths>,
    loaded: Arc<Mutex<(FileVersions, LoadedFiles)>>,
    pub(super) client_certificates: ClientCertificates,
}

impl fmt::Debug for ReloadingAcceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReloadingAcceptor").field("paths", &self.paths).finish_non_exhaustive()
    }
}

impl ReloadingAcceptor {
    /// # Errors
    /// Fails if a file cannot be read, if a certificate or the key is invalid, or if the two do not match.
    pub(crate) fn new(paths: TlsPaths) -> io::Result<Self> {
        let loaded = Arc::new(Mutex::new((paths.read_file_versions(), paths.load()?)));
        Ok(Self { paths: Arc::new(paths), loaded, client_certificates: ClientCertificates::default() })
    }

    /// Returns the content of the files. While they are invalid, as they are between the renewal of the certificate and
    /// that of its key, it is the last valid content.
    fn reload_if_changed(&self) -> LoadedFiles {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let (loaded_versions, files) = &mut *loaded;
        let versions = self.paths.read_file_versions();
        if versions != *loaded_versions {
            *loaded_versions = versions;
            match self.paths.load() {
                Ok(reloaded) => *files = reloaded,
                Err(error) => tracing::warn!("still using the previous certificate: {error}"),
            }
        }
        files.clone()
    }

    /// Returns the acceptor for a new connection.
    pub(super) fn current_acceptor(&self) -> TlsAcceptor {
        self.reload_if_changed().acceptor
    }

    pub(super) fn current_expiries(&self) -> FileExpiries {
        self.reload_if_changed().expiries
    }

    /// Tracks the expiry of a connection's client certificate, if it has one, until the result is dropped.
    pub(super) fn track_client_certificate(&self, connection: &ServerConnection) -> Option<CertificateInUse> {
        let chain = connection.peer_certificates()?;
        Some(self.client_certificates.register(common_name(chain.first()?)?, chain_expiry_unix_secs(chain)?))
    }
}

/// Returns the principal that the common name of a verified client certificate names.
pub(super) fn user_from_certificate(connection: &ServerConnection) -> Option<AuthenticatedUser> {
    let name = common_name(connection.peer_certificates()?.first()?)
        .ok_or("it needs exactly one common name".into());
    let checked =
        name.and_then(|name| validate_principal_name(&name).map(|()| AuthenticatedUser(name.into())));
    checked.inspect_err(|reason| tracing::warn!("ignoring a client certificate: {reason}")).ok()
}
