//! The TLS configuration of a client.
//!
//! Only TLS 1.3 with mutual authentication is supported. A broker is identified by the name `broker-<id>.sequor` in a
//! certificate from the cluster's CA, and a client by a certificate from the client CA. Session resumption and early
//! data are disabled, because early data can be replayed.

use std::{fmt, fs, path::PathBuf, sync::Arc};

use rustls::{
    ClientConfig, RootCertStore,
    client::{Resumption, VerifierBuilderError, WebPkiServerVerifier},
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
    version::TLS13,
};
use sequor_transport::crypto;
use thiserror::Error;

use crate::{
    config::TlsFiles,
    protocol::{BrokerId, ClusterId},
};

/// The certificates and the private key of a client, as PEM text in memory.
#[derive(Clone)]
pub struct TlsPem {
    /// The certificate of the CA that signs the brokers' certificates.
    pub ca: String,
    /// The client's certificate.
    pub cert: String,
    /// The client's private key. The `Debug` output omits it.
    pub key: String,
}

impl fmt::Debug for TlsPem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("TlsPem").finish_non_exhaustive()
    }
}

/// Where a client gets its certificates and its private key.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum TlsSource {
    /// Files, which the client reloads when they change.
    Files(TlsFiles),
    /// Text in memory. A renewed certificate needs a new client.
    Pem(TlsPem),
}

impl From<TlsFiles> for TlsSource {
    fn from(files: TlsFiles) -> Self {
        Self::Files(files)
    }
}

impl From<TlsPem> for TlsSource {
    fn from(pem: TlsPem) -> Self {
        Self::Pem(pem)
    }
}

impl TlsSource {
    /// Returns the paths, or `None` if the certificates are in memory.
    #[must_use]
    pub fn files(&self) -> Option<&TlsFiles> {
        if let Self::Files(files) = self { Some(files) } else { None }
    }

    /// Returns the names of the CA certificate, the certificate and the key in error messages.
    pub(crate) fn origins(&self) -> [PathBuf; 3] {
        match self {
            Self::Files(TlsFiles { ca, cert, key }) => [ca, cert, key].map(PathBuf::from),
            Self::Pem(_) => ["TlsPem::ca", "TlsPem::cert", "TlsPem::key"].map(PathBuf::from),
        }
    }

    /// Returns the PEM text of the CA certificate, the certificate and the key.
    pub(crate) fn read(&self) -> [PemText; 3] {
        match self {
            Self::Files(TlsFiles { ca, cert, key }) => {
                [ca, cert, key].map(|path| fs::read(path).map_err(pem::Error::Io))
            }
            Self::Pem(TlsPem { ca, cert, key }) => [ca, cert, key].map(|text| Ok(text.clone().into_bytes())),
        }
    }
}

type PemText = Result<Vec<u8>, pem::Error>;

/// An error while loading the TLS configuration of a client.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file is missing, or is not valid PEM.
    #[error("cannot read {what} from {}", .path.display())]
    Pem {
        /// What the file should contain.
        what: &'static str,
        /// The path of the PEM file, or the name of the field of [`TlsPem`].
        path: PathBuf,
        /// The error from the PEM parser.
        source: pem::Error,
    },
    /// A certificate file contains no certificate.
    #[error("{} contains no certificate", .path.display())]
    Empty {
        /// The path of the certificate file.
        path: PathBuf,
    },
    /// rustls rejected a file's content, such as a key that does not match or an invalid certificate.
    #[error("{what} cannot be used")]
    Invalid {
        /// The item that is invalid.
        what: &'static str,
        /// The error from rustls.
        source: rustls::Error,
    },
}

impl From<VerifierBuilderError> for TlsError {
    fn from(source: VerifierBuilderError) -> Self {
        let source = rustls::Error::General(source.to_string());
        Self::Invalid { what: "the CA certificate of the brokers (tls.ca)", source }
    }
}

/// Returns the server name against which a broker's certificate is verified.
pub(crate) fn server_name(broker: BrokerId) -> String {
    format!("broker-{broker}.sequor")
}

/// Returns the name that the certificates of all brokers of a cluster share. A relay is verified against it.
pub(crate) fn cluster_server_name(cluster: ClusterId) -> String {
    format!("{cluster}.cluster.sequor")
}

/// Builds the client's TLS configuration and its verifier of broker certificates.
///
/// # Errors
///
/// Returns a [`TlsError`] if a file cannot be read, or if its content is invalid.
pub(crate) fn client_config(tls: &TlsSource) -> Result<(ClientConfig, Arc<WebPkiServerVerifier>), TlsError> {
    let [ca, cert, key] = tls.read();
    let [ca_origin, cert_origin, key_origin] = tls.origins();

    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates("the CA certificate of the brokers", ca_origin, ca)? {
        let what = "the CA certificate of the brokers (tls.ca)";
        roots.add(certificate).map_err(|source| TlsError::Invalid { what, source })?;
    }

    let chain = parse_certificates("the client's certificate", cert_origin, cert)?;
    let key = key.and_then(|key| PrivateKeyDer::from_pem_slice(&key)).map_err(|source| TlsError::Pem {
        what: "the client's private key",
        path: key_origin,
        source,
    })?;
    let verifier =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), crypto::provider()).build()?;
    let what = "the client's certificate and key (tls.cert, tls.key)";
    let mut config = ClientConfig::builder_with_provider(crypto::provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|source| TlsError::Invalid { what: "TLS 1.3", source })?
        .with_webpki_verifier(Arc::clone(&verifier))
        .with_client_auth_cert(chain, key)
        .map_err(|source| TlsError::Invalid { what, source })?;
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok((config, verifier))
}

fn parse_certificates(
    what: &'static str,
    path: PathBuf,
    text: PemText,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    match text.and_then(|text| CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>()) {
        Ok(certificates) if certificates.is_empty() => Err(TlsError::Empty { path }),
        parsed => parsed.map_err(|source| TlsError::Pem { what, path, source }),
    }
}
