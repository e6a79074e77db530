//! The TLS configuration of a client.
//!
//! Only TLS 1.3 with mutual authentication is supported. A broker is identified by the name `broker-<id>.sequor` in a
//! certificate from the cluster's CA, and a client by a certificate from the client CA. Session resumption and early
//! data are disabled, because early data can be replayed.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    ClientConfig, RootCertStore,
    client::{Resumption, VerifierBuilderError, WebPkiServerVerifier},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    version::TLS13,
};
use sequor_transport::crypto;
use thiserror::Error;

use crate::{
    config::TlsFiles,
    protocol::{BrokerId, ClusterId},
};

/// An error while loading the TLS configuration of a client.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file is missing, or is not valid PEM.
    #[error("cannot read {what} from {}", .path.display())]
    Pem {
        /// What the file should contain.
        what: &'static str,
        /// The path of the PEM file.
        path: PathBuf,
        /// The error from the PEM parser.
        source: rustls::pki_types::pem::Error,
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

/// Builds the client's TLS configuration and its verifier of broker certificates from the CA, certificate and key
/// files.
///
/// # Errors
///
/// Returns a [`TlsError`] if a file cannot be read, or if its content is invalid.
pub(crate) fn client_config(files: &TlsFiles) -> Result<(ClientConfig, Arc<WebPkiServerVerifier>), TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in load_certificates("the CA certificate of the brokers", &files.ca)? {
        let what = "the CA certificate of the brokers (tls.ca)";
        roots.add(certificate).map_err(|source| TlsError::Invalid { what, source })?;
    }

    let chain = load_certificates("the client's certificate", &files.cert)?;
    let key = PrivateKeyDer::from_pem_file(&files.key).map_err(|source| TlsError::Pem {
        what: "the client's private key",
        path: files.key.clone(),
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

fn load_certificates(what: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let bad = |source| TlsError::Pem { what, path: path.to_path_buf(), source };
    let found = CertificateDer::pem_file_iter(path).map_err(bad)?;
    let certificates = found.collect::<Result<Vec<_>, _>>().map_err(bad)?;
    if certificates.is_empty() {
        return Err(TlsError::Empty { path: path.to_path_buf() });
    }
    Ok(certificates)
}
