//! Mutual TLS 1.3: authenticates the remote end, and determines which role its certificate allows.
//!
//! A broker has one socket and one certificate, but accepts connections from both clients and peers. The remote end
//! requests a role through ALPN. Its certificate determines which role it may have:
//!
//! ```text
//! ALPN              leaf chains to     and names                              may
//! sequor-client/1   the client CA                                             append, tail, query
//! sequor-peer/2     the peer CA        broker-<id>.sequor, and the cluster    send Raft messages as that broker
//! sequor-relay/1    the client CA                                             open a tunnel (`relay/mod.rs`)
//! ```
//!
//! Peers identify a broker by its ID, not by a particular certificate. The same CA can renew the certificate with
//! another key. The peer handshake checks that a broker returns with its own *disk* (`peers/peer_incarnations.rs`). A
//! broker that was removed from the cluster is rejected after the handshake (`net/listener.rs`). An unknown broker is
//! accepted, because a new broker does not know the current members until it has read the log.
//!
//! TLS chooses its verifier before it knows the ALPN protocol, so the handshake accepts a certificate from either CA.
//! Then [`BrokerTlsConfig::connection_role`] verifies the certificate against the CA for the requested role. The broker
//! reads nothing from the connection until this check succeeds. An outgoing peer connection is also checked in two
//! steps: the name `broker-<id>.sequor` in the handshake, and the cluster name afterwards.
//!
//! The broker never resumes a TLS session and never accepts early data. An attacker can replay early data, and a
//! resumed session would rely on an old certificate check.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use cert_validation_time::ClusterTimeProvider;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, verify_server_name},
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::{ParsedCertificate, WebPkiClientVerifier, danger::ClientCertVerifier},
};
use sequor_protocol::{ALPN_CLIENT, ALPN_PEER, BrokerId, ClusterId, relay::ALPN_RELAY};
use sequor_transport::{cert_error::CertificateProblem, crypto};
use thiserror::Error;
use webpki::EndEntityCert;

use crate::config::TlsFiles;

/// SHA-256 of a certificate in DER form.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CertFingerprint(pub [u8; 32]);

/// The role of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionRole {
    /// A client, which may append, read the log, and send requests.
    Client,
    /// A peer, which may send Raft messages as the broker with this ID.
    Peer(BrokerId),
}

/// The TLS configuration of one broker: its own certificate, and the verifiers for remote certificates.
///
/// Invariants: this broker would accept its own certificate from a peer. Both the server and the client configuration
/// allow only TLS 1.3, resume no sessions, and accept no early data.
#[derive(Debug)]
pub struct BrokerTlsConfig {
    server_config: Arc<ServerConfig>,
    relay_config: Arc<ServerConfig>,
    outgoing_config: Arc<ClientConfig>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    peer_verifier: Arc<dyn ClientCertVerifier>,
    name_verifier: BrokerNameVerifier,
    time_provider: ClusterTimeProvider,
}

/// Checks the DNS names in broker certificates: one name that all brokers of a cluster share, and one per broker.
#[derive(Debug)]
struct BrokerNameVerifier {
    cluster: ServerName<'static>,
}

/// A broker's TLS certificates and private key, as read from their files.
#[derive(Debug)]
pub struct TlsMaterial {
    /// The CAs that sign the certificates of brokers.
    pub ca_peers: Vec<CertificateDer<'static>>,
    /// The CAs that sign the certificates of clients.
    pub ca_clients: Vec<CertificateDer<'static>>,
    /// This broker's certificate, then its intermediates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key of this broker's certificate.
    pub key: PrivateKeyDer<'static>,
}

/// An error from loading or validating a broker's TLS files.
#[derive(Debug, Error)]
pub enum TlsError {
    /// A file does not exist or is not PEM.
    #[error("cannot read {what} from {}", .path.display())]
    Pem {
        /// The expected contents of the file.
        what: &'static str,
        /// The path of the PEM file.
        path: PathBuf,
        /// Why the file cannot be read.
        source: rustls::pki_types::pem::Error,
    },
    /// A certificate file contains no certificate.
    #[error("{} contains no certificate", .path.display())]
    Empty {
        /// The path of the certificate file.
        path: PathBuf,
    },
    /// rustls rejects the files: the key does not match, or a certificate is invalid.
    #[error("the certificates cannot be used: {what}")]
    Rejected {
        /// The part that rustls rejects.
        what: &'static str,
        /// The error of rustls.
        source: rustls::Error,
    },
    /// rustls cannot build a verifier from a CA.
    #[error("the CA in `{key}` cannot verify certificates")]
    InvalidCa {
        /// The configuration key that names the CA file.
        key: &'static str,
        /// The error of rustls.
        source: rustls::server::VerifierBuilderError,
    },
    /// The certificate does not belong to this broker.
    #[error(
        "`data` and `tls.cert` do not match: the data directory belongs to broker {broker} of cluster {cluster}, \
         but the certificate does not"
    )]
    IdentityMismatch {
        /// The ID of the broker that owns the data directory.
        broker: BrokerId,
        /// The ID of the data directory's cluster.
        cluster: ClusterId,
        /// The reason for the mismatch.
        source: Box<ConnectionRoleError>,
    },
    /// The right CA signed the certificate, but peers would still reject it.
    #[error("the certificate in `tls.cert` cannot be used: {flaw}")]
    Unusable {
        /// The problem with the certificate.
        flaw: CertificateProblem,
        /// The error of the verifier.
        source: Box<ConnectionRoleError>,
    },
}

/// The reason why a connection's certificate does not allow the role that it requests.
#[derive(Debug, Error)]
pub enum ConnectionRoleError {
    /// ALPN negotiated neither the client nor the peer protocol.
    #[error("the TLS handshake negotiated neither the client nor the peer protocol (ALPN)")]
    NoProtocol,
    /// The remote end presented no certificate.
    #[error("no certificate was presented by the remote end of the TLS connection")]
    NoCertificate,
    /// The remote end requests the client role, but the client CA did not sign its certificate.
    #[error(
        "the certificate is not a client certificate signed by the CA in `tls.ca_clients`: {fingerprint}"
    )]
    NotAClient {
        /// The fingerprint of the rejected certificate.
        fingerprint: CertFingerprint,
        /// The error of the verifier.
        source: rustls::Error,
    },
    /// The remote end requests the peer role, but the peer CA did not sign its certificate.
    #[error("the certificate is not a broker certificate signed by the CA in `tls.ca_peers`: {fingerprint}")]
    NotAPeer {
        /// The fingerprint of the rejected certificate.
        fingerprint: CertFingerprint,
        /// The error of the verifier.
        source: rustls::Error,
    },
    /// The certificate is that of a broker, but not of this cluster.
    #[error("the certificate names no broker of this cluster: {fingerprint}")]
    NotOfThisCluster {
        /// The fingerprint of the rejected certificate.
        fingerprint: CertFingerprint,
    },
    /// The certificate belongs to another member.
    #[error("expected the certificate of broker {expected}, but got that of broker {found}")]
    OtherBroker {
        /// The member that was dialed.
        expected: BrokerId,
        /// The member that responded.
        found: BrokerId,
    },
}

impl ConnectionRoleError {
    /// Returns the problem with the certificate itself, if there is one that does not depend on who presents it.
    fn certificate_problem(&self) -> Option<CertificateProblem> {
        let Self::NotAPeer { source, .. } = self else { return None };
        CertificateProblem::from_message(&source.to_string())
            .filter(|flaw| *flaw != CertificateProblem::UnknownCa)
    }
}

impl TlsMaterial {
    /// Reads the two CA files, the certificate and the key.
    ///
    /// # Errors
    ///
    /// Returns [`TlsError::Pem`] if a file is missing or is not valid PEM, and [`TlsError::Empty`] if a certificate
    /// file contains no certificate.
    pub fn load(files: &TlsFiles) -> Result<Self, TlsError> {
        Ok(Self {
            ca_peers: load_certificates("the peer CA", &files.ca_peers)?,
            ca_clients: load_certificates("the client CA", &files.ca_clients)?,
            chain: load_certificates("this broker's certificate", &files.cert)?,
            key: PrivateKeyDer::from_pem_file(&files.key).map_err(|source| TlsError::Pem {
                what: "this broker's private key",
                path: files.key.clone(),
                source,
            })?,
        })
    }
}

impl BrokerTlsConfig {
    /// Builds the server and client TLS configurations for the broker `own`, and checks that the certificate belongs to
    /// it.
    ///
    /// # Errors
    ///
    /// Returns [`TlsError::IdentityMismatch`] if the certificate is not this broker's, [`TlsError::Unusable`] if peers
    /// would reject it, [`TlsError::Rejected`] if the key does not match or a certificate is invalid, and
    /// [`TlsError::InvalidCa`] if a CA cannot be used for verification.
    pub fn new(
        material: TlsMaterial,
        cluster: ClusterId,
        own: BrokerId,
        time_provider: ClusterTimeProvider,
    ) -> Result<Self, TlsError> {
        let provider = crypto::provider();
        let name_verifier = BrokerNameVerifier { cluster: to_server_name(cluster_dns_name(cluster)) };
        let peer_roots = build_root_store(&material.ca_peers)?;
        let client_roots = build_root_store(&material.ca_clients)?;
        let mut all_roots = peer_roots.clone();
        all_roots.extend(client_roots.roots.iter().cloned());
        let either = build_verifier("tls.ca_peers and tls.ca_clients", all_roots, &provider)?;
        let peer_verifier = build_verifier("tls.ca_peers", peer_roots.clone(), &provider)?;

        // Fail early: otherwise every peer would reject this broker for as long as it runs.
        let verified = verify_peer(&*peer_verifier, &name_verifier, &material.chain, time_provider.now())
            .and_then(|found| check_broker_id(own, found));
        verified.map_err(|source| match source.certificate_problem() {
            Some(flaw) => TlsError::Unusable { flaw, source: Box::new(source) },
            None => TlsError::IdentityMismatch { broker: own, cluster, source: Box::new(source) },
        })?;

        let client_verifier = build_verifier("tls.ca_clients", client_roots, &provider)?;
        Ok(Self {
            server_config: server_config(
                &material,
                either,
                &[ALPN_PEER, ALPN_CLIENT],
                &provider,
                &time_provider,
            )?,
            relay_config: server_config(
                &material,
                Arc::clone(&client_verifier),
                &[ALPN_RELAY],
                &provider,
                &time_provider,
            )?,
            outgoing_config: outgoing_config(material, peer_roots, &provider, &time_provider)?,
            client_verifier,
            peer_verifier,
            name_verifier,
            time_provider,
        })
    }

    /// Returns the clock against which certificates are validated.
    #[must_use]
    pub fn time_provider(&self) -> &ClusterTimeProvider {
        &self.time_provider
    }

    /// Returns the configuration for incoming connections.
    #[must_use]
    pub fn server_config(&self) -> Arc<QuicServerConfig> {
        let config = QuicServerConfig::try_from(Arc::clone(&self.server_config));
        Arc::new(config.expect("the provider supports QUIC's initial cipher suite"))
    }

    /// Returns the configuration for the carriers of tunnels. It accepts only the certificates of clients.
    pub(super) fn relay_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.relay_config)
    }

    /// Returns the configuration for outgoing peer connections.
    #[must_use]
    pub fn outgoing_config(&self) -> Arc<QuicClientConfig> {
        let config = QuicClientConfig::try_from(Arc::clone(&self.outgoing_config));
        Arc::new(config.expect("the provider supports QUIC's initial cipher suite"))
    }

    /// Determines the role of an incoming connection after the handshake. `alpn` is the negotiated protocol, and
    /// `chain` holds the presented certificates, which are validated as of the time `at`.
    ///
    /// # Errors
    ///
    /// Returns a [`ConnectionRoleError`] if no certificate was presented, the protocol is unknown, or the certificate
    /// is not valid for the requested role. The caller must then close the connection.
    pub fn connection_role(
        &self,
        alpn: Option<&[u8]>,
        chain: &[CertificateDer<'_>],
        at: UnixTime,
    ) -> Result<ConnectionRole, ConnectionRoleError> {
        let (leaf, intermediates) = chain.split_first().ok_or(ConnectionRoleError::NoCertificate)?;
        let fingerprint = CertFingerprint::from_certificate(leaf);
        match alpn {
            Some(ALPN_CLIENT) => match self.client_verifier.verify_client_cert(leaf, intermediates, at) {
                Ok(_) => Ok(ConnectionRole::Client),
                Err(source) => Err(ConnectionRoleError::NotAClient { fingerprint, source }),
            },
            Some(ALPN_PEER) => {
                verify_peer(&*self.peer_verifier, &self.name_verifier, chain, at).map(ConnectionRole::Peer)
            }
            _ => Err(ConnectionRoleError::NoProtocol),
        }
    }

    /// Checks that an outgoing connection reached the broker `expected` of this cluster. The handshake has already
    /// verified the CA and the broker's name.
    ///
    /// # Errors
    ///
    /// Returns a [`ConnectionRoleError`] if the certificate is missing, or belongs to another broker or cluster. The
    /// caller must then close the connection.
    pub fn verify_peer_identity(
        &self,
        expected: BrokerId,
        chain: &[CertificateDer<'_>],
    ) -> Result<(), ConnectionRoleError> {
        let leaf = chain.first().ok_or(ConnectionRoleError::NoCertificate)?;
        check_broker_id(expected, self.name_verifier.broker_id(leaf)?)
    }
}

impl BrokerNameVerifier {
    /// Returns the broker that a certificate names. The caller must have verified that the peer CA signed it.
    fn broker_id(&self, leaf: &CertificateDer<'_>) -> Result<BrokerId, ConnectionRoleError> {
        let foreign =
            || ConnectionRoleError::NotOfThisCluster { fingerprint: CertFingerprint::from_certificate(leaf) };
        let certificate = ParsedCertificate::try_from(leaf).map_err(|_| foreign())?;
        let is_named = |name: &ServerName<'_>| verify_server_name(&certificate, name).is_ok();
        let names = EndEntityCert::try_from(leaf).map_err(|_| foreign())?;
        let found = names.valid_dns_names().find_map(parse_server_name);
        found
            .filter(|id| is_named(&self.cluster) && is_named(&to_server_name(server_name(*id))))
            .ok_or_else(foreign)
    }
}

/// Verifies a chain against the peer CA, and returns the broker that it belongs to.
fn verify_peer(
    ca: &dyn ClientCertVerifier,
    names: &BrokerNameVerifier,
    chain: &[CertificateDer<'_>],
    at: UnixTime,
) -> Result<BrokerId, ConnectionRoleError> {
    let (leaf, intermediates) = chain.split_first().ok_or(ConnectionRoleError::NoCertificate)?;
    match ca.verify_client_cert(leaf, intermediates, at) {
        Ok(_) => names.broker_id(leaf),
        Err(source) => Err(ConnectionRoleError::NotAPeer {
            fingerprint: CertFingerprint::from_certificate(leaf),
            source,
        }),
    }
}

fn check_broker_id(expected: BrokerId, found: BrokerId) -> Result<(), ConnectionRoleError> {
    if found == expected { Ok(()) } else { Err(ConnectionRoleError::OtherBroker { expected, found }) }
}

impl CertFingerprint {
    /// Computes the fingerprint of a certificate.
    #[must_use]
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Self {
        let suite = ring::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13().expect("a suite of TLS 1.3");
        let digest = suite.common.hash_provider.hash(certificate);
        Self(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

impl fmt::Display for CertFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("sha256:")?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for CertFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Returns the DNS name against which a broker's certificate is verified.
#[must_use]
pub fn server_name(broker: BrokerId) -> String {
    format!("broker-{broker}.sequor")
}

/// Parses a broker ID from a [`server_name`].
fn parse_server_name(name: &str) -> Option<BrokerId> {
    let id = name.strip_prefix("broker-")?.strip_suffix(".sequor")?.parse().ok().map(BrokerId);
    id.filter(|id| *id != BrokerId(0))
}

/// Returns the DNS name that the certificates of all brokers of a cluster share.
#[must_use]
pub(crate) fn cluster_dns_name(cluster: ClusterId) -> String {
    format!("{cluster}.cluster.sequor")
}

fn to_server_name(text: String) -> ServerName<'static> {
    ServerName::try_from(text).expect("digits, letters, dots and hyphens form a valid DNS name")
}

/// Returns the certificates that the remote end presented, leaf first. Empty if it presented none.
#[must_use]
pub fn certificate_chain_of(connection: &quinn::Connection) -> Vec<CertificateDer<'static>> {
    let identity =
        connection.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    identity.map_or_else(Vec::new, |chain| *chain)
}

/// Returns the ALPN protocol that a connection negotiated.
#[must_use]
pub fn alpn_protocol_of(connection: &quinn::Connection) -> Option<Vec<u8>> {
    let data = connection.handshake_data()?.downcast::<quinn::crypto::rustls::HandshakeData>().ok()?;
    data.protocol
}

fn server_config(
    material: &TlsMaterial,
    verifier: Arc<dyn ClientCertVerifier>,
    protocols: &[&[u8]],
    provider: &Arc<CryptoProvider>,
    time: &ClusterTimeProvider,
) -> Result<Arc<ServerConfig>, TlsError> {
    let rejected = |source| TlsError::Rejected { what: "`tls.cert` and `tls.key`", source };
    let mut config = ServerConfig::builder_with_details(Arc::clone(provider), Arc::new(time.clone()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(rejected)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(material.chain.clone(), material.key.clone_key())
        .map_err(rejected)?;
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(Arc::new(config))
}

fn outgoing_config(
    material: TlsMaterial,
    roots: RootCertStore,
    provider: &Arc<CryptoProvider>,
    time: &ClusterTimeProvider,
) -> Result<Arc<ClientConfig>, TlsError> {
    let rejected = |source| TlsError::Rejected { what: "`tls.cert` and `tls.key`", source };
    let mut config = ClientConfig::builder_with_details(Arc::clone(provider), Arc::new(time.clone()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(rejected)?
        .with_root_certificates(roots)
        .with_client_auth_cert(material.chain, material.key)
        .map_err(rejected)?;
    config.alpn_protocols = vec![ALPN_PEER.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok(Arc::new(config))
}

/// Checks that the CA in this file signed the certificate.
#[cfg(feature = "setup")]
pub(crate) fn check_signed_by_ca(ca: &Path, certificate: &CertificateDer<'_>) -> Result<(), TlsError> {
    let roots = build_root_store(&load_certificates("the CA", ca)?)?;
    let verifier = build_verifier("tls.ca_peers or tls.ca_clients", roots, &crypto::provider())?;
    let verified = verifier.verify_client_cert(certificate, &[], UnixTime::now());
    verified
        .map(drop)
        .map_err(|source| TlsError::Rejected { what: "the signature of the new certificate", source })
}

fn build_verifier(
    key: &'static str,
    roots: RootCertStore,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider))
        .build()
        .map_err(|source| TlsError::InvalidCa { key, source })
}

fn build_root_store(certificates: &[CertificateDer<'static>]) -> Result<RootCertStore, TlsError> {
    let mut store = RootCertStore::empty();
    for certificate in certificates {
        let rejected = |source| TlsError::Rejected { what: "a CA certificate", source };
        store.add(certificate.clone()).map_err(rejected)?;
    }
    Ok(store)
}

fn load_certificates(what: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let pem_error = |source| TlsError::Pem { what, path: path.to_path_buf(), source };
    let found = CertificateDer::pem_file_iter(path)
        .map_err(pem_error)?
        .collect::<Result<Vec<_>, _>>()
        .map_err(pem_error)?;
    if found.is_empty() { Err(TlsError::Empty { path: path.to_path_buf() }) } else { Ok(found) }
}

pub mod cert_validation_time;
pub mod certificate;
pub(super) mod credentials;
#[cfg(test)]
mod tests;
