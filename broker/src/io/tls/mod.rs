//! Mutual TLS 1.3: who is at the other end, and which role its certificate allows.
//!
//! A broker has one socket and one certificate, but two kinds of callers: clients and peers. The caller names
//! the role it wants through ALPN. Its certificate says which role it may have:
//!
//! ```text
//! ALPN              leaf chains to     and names                                            may
//! sequor-client/1   the clients' CA                                                         append, tail, ask
//! sequor-peer/1     the peers' CA      broker-<id>.sequor, and the cluster                  speak Raft as that broker
//! ```
//!
//! So the peers know a broker by its id, not by one certificate. The certificate can be renewed with another
//! key, by the same authority. The hello checks that a broker comes back with its own *disk* (`pins.rs`). A
//! broker that was removed from the cluster is turned away after the handshake (`listener.rs`). One that is not
//! known yet is let in: a new broker does not know the present members before it has read the log.
//!
//! TLS chooses its verifier before it knows the ALPN. So the handshake accepts a certificate from either
//! authority. Then [`Tls::role`] checks the certificate against the authority for the wanted role. The broker
//! reads nothing from the caller before this check succeeds. When this broker opens a link to a peer, it also
//! checks in two steps: the name `broker-<id>.sequor` in the handshake, and the name of the cluster after it.
//!
//! The broker never resumes a session and never accepts early data. An attacker can replay early data. A
//! resumed session would rely on an old check of the certificate.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    client::{Resumption, verify_server_name},
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::{ParsedCertificate, WebPkiClientVerifier, danger::ClientCertVerifier},
};
use sequor_transport::{crypto, flaw::Flaw};
use sequor_protocol::{ALPN_CLIENT, ALPN_PEER, BrokerId, ClusterId};
use thiserror::Error;
use webpki::EndEntityCert;

use agreed_time::AgreedTime;
use crate::config::TlsFiles;

/// SHA-256 of a certificate in DER form.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fingerprint(pub [u8; 32]);

/// The role of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// May append, read the log, and send requests.
    Client,
    /// May speak Raft as this broker.
    Peer(BrokerId),
}

/// The certificate of one broker, and the checks for the certificates of others.
///
/// Invariants: this broker would accept its own certificate, if a peer showed it. Both configurations allow
/// only TLS 1.3, resume no sessions, and accept no early data.
#[derive(Debug)]
pub struct Tls {
    server: Arc<ServerConfig>,
    outgoing: Arc<ClientConfig>,
    clients: Arc<dyn ClientCertVerifier>,
    peers: Arc<dyn ClientCertVerifier>,
    names: Names,
    time: AgreedTime,
}

/// The names in the certificates of a cluster's brokers: one name that all brokers share, and one for each
/// broker.
#[derive(Debug)]
struct Names {
    cluster: ServerName<'static>,
}

/// The certificates and the key, as read from their files.
#[derive(Debug)]
pub struct Material {
    /// The authorities that sign the certificates of brokers.
    pub ca_peers: Vec<CertificateDer<'static>>,
    /// The authorities that sign the certificates of clients.
    pub ca_clients: Vec<CertificateDer<'static>>,
    /// This broker's certificate, then its intermediates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The key of that certificate.
    pub key: PrivateKeyDer<'static>,
}

/// Why a broker cannot start TLS.
#[derive(Debug, Error)]
pub enum TlsError {
    /// A file does not exist or is not PEM.
    #[error("cannot read {what} from {}", .path.display())]
    Pem {
        /// What the file should hold.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// Why the file cannot be read.
        source: rustls::pki_types::pem::Error,
    },
    /// A file for certificates holds none.
    #[error("{} holds no certificate", .path.display())]
    Empty {
        /// The file.
        path: PathBuf,
    },
    /// rustls refuses the files: the key does not fit, or a certificate is invalid.
    #[error("the certificates cannot be used: {what}")]
    Refused {
        /// Which part rustls refuses.
        what: &'static str,
        /// The error of rustls.
        source: rustls::Error,
    },
    /// rustls cannot make a verifier from an authority.
    #[error("the authority in `{key}` cannot verify certificates")]
    Authority {
        /// The configuration key that names it.
        key: &'static str,
        /// The error of rustls.
        source: rustls::server::VerifierBuilderError,
    },
    /// The certificate does not belong to this broker.
    #[error(
        "`data` and `tls.cert` do not belong together: the data directory is that of broker {broker} of cluster {cluster}, and \
         the certificate is not"
    )]
    NotOurs {
        /// This broker.
        broker: BrokerId,
        /// Its cluster.
        cluster: ClusterId,
        /// Why the certificate does not fit.
        source: Box<WrongRole>,
    },
    /// The right authority signed the certificate, but the peers would refuse it all the same.
    #[error("the certificate in `tls.cert` cannot be used: {flaw}")]
    Unusable {
        /// What is wrong with it.
        flaw: Flaw,
        /// The error of the verifier.
        source: Box<WrongRole>,
    },
}

/// Why a connection may not have the role that it wants.
#[derive(Debug, Error)]
pub enum WrongRole {
    /// The two sides agreed on no protocol that a broker knows.
    #[error("neither a client's nor a peer's protocol was agreed on")]
    NoProtocol,
    /// The caller showed no certificate.
    #[error("no certificate was shown")]
    NoCertificate,
    /// The caller wants to be a client, but the clients' authority did not sign its certificate.
    #[error("not a client's certificate, signed by the authority in `tls.ca_clients`: {fingerprint}")]
    NotAClient {
        /// The certificate.
        fingerprint: Fingerprint,
        /// The error of the verifier.
        source: rustls::Error,
    },
    /// The caller wants to be a peer, but the peers' authority did not sign its certificate.
    #[error("not a broker's certificate, signed by the authority in `tls.ca_peers`: {fingerprint}")]
    NotAPeer {
        /// The certificate.
        fingerprint: Fingerprint,
        /// The error of the verifier.
        source: rustls::Error,
    },
    /// The certificate is that of a broker, but not of this cluster.
    #[error("a broker's certificate that names no broker of this cluster: {fingerprint}")]
    NotOfThisCluster {
        /// The certificate.
        fingerprint: Fingerprint,
    },
    /// The certificate belongs to another member.
    #[error("the certificate of broker {found} where broker {expected} was expected")]
    OtherBroker {
        /// The member that was called.
        expected: BrokerId,
        /// The member that answered.
        found: BrokerId,
    },
}

impl WrongRole {
    /// What is wrong with the certificate itself, whoever shows it.
    fn flaw(&self) -> Option<Flaw> {
        let Self::NotAPeer { source, .. } = self else { return None };
        Flaw::in_text(&source.to_string()).filter(|flaw| *flaw != Flaw::OtherAuthority)
    }
}

impl Material {
    /// Reads the four files.
    ///
    /// # Errors
    ///
    /// [`TlsError::Pem`] or [`TlsError::Empty`], with the file's name.
    pub fn load(files: &TlsFiles) -> Result<Self, TlsError> {
        Ok(Self {
            ca_peers: certificates("the peers' authority", &files.ca_peers)?,
            ca_clients: certificates("the clients' authority", &files.ca_clients)?,
            chain: certificates("this broker's certificate", &files.cert)?,
            key: PrivateKeyDer::from_pem_file(&files.key).map_err(|source| TlsError::Pem {
                what: "this broker's private key",
                path: files.key.clone(),
                source,
            })?,
        })
    }
}

impl Tls {
    /// Makes the TLS configurations for the broker `own`, for both directions. Checks that the certificate
    /// belongs to this broker.
    ///
    /// # Errors
    ///
    /// See [`TlsError`].
    pub fn new(
        material: Material,
        cluster: ClusterId,
        own: BrokerId,
        time: AgreedTime,
    ) -> Result<Self, TlsError> {
        let provider = crypto::provider();
        let names = Names { cluster: name(cluster_name(cluster)) };
        let peer_roots = roots(&material.ca_peers)?;
        let client_roots = roots(&material.ca_clients)?;
        let mut all_roots = peer_roots.clone();
        all_roots.extend(client_roots.roots.iter().cloned());
        let either = verifier("tls.ca_peers and tls.ca_clients", all_roots, &provider)?;
        let peers = verifier("tls.ca_peers", peer_roots.clone(), &provider)?;
        // Check this now. Otherwise every peer would refuse this broker, for as long as it runs.
        let judged = peer(&*peers, &names, &material.chain, time.now()).and_then(|found| expect(own, found));
        judged.map_err(|source| match source.flaw() {
            Some(flaw) => TlsError::Unusable { flaw, source: Box::new(source) },
            None => TlsError::NotOurs { broker: own, cluster, source: Box::new(source) },
        })?;
        Ok(Self {
            server: server_config(&material, either, &provider, &time)?,
            outgoing: outgoing_config(material, peer_roots, &provider, &time)?,
            clients: verifier("tls.ca_clients", client_roots, &provider)?,
            peers,
            names,
            time,
        })
    }

    /// The time of day by which certificates are judged.
    #[must_use]
    pub fn time(&self) -> &AgreedTime {
        &self.time
    }

    /// The configuration for incoming connections.
    #[must_use]
    pub fn server(&self) -> Arc<QuicServerConfig> {
        let config = QuicServerConfig::try_from(Arc::clone(&self.server));
        Arc::new(config.expect("the provider has the suite that QUIC begins with"))
    }

    /// The configuration for the links that this broker opens to its peers.
    #[must_use]
    pub fn outgoing(&self) -> Arc<QuicClientConfig> {
        let config = QuicClientConfig::try_from(Arc::clone(&self.outgoing));
        Arc::new(config.expect("the provider has the suite that QUIC begins with"))
    }

    /// Checks a caller after the handshake. `alpn` is the agreed protocol, and `chain` holds the certificates
    /// that the caller showed at the time `at`.
    ///
    /// # Errors
    ///
    /// See [`WrongRole`]. The caller of this function must close the connection.
    pub fn role(
        &self,
        alpn: Option<&[u8]>,
        chain: &[CertificateDer<'_>],
        at: UnixTime,
    ) -> Result<Role, WrongRole> {
        let (leaf, intermediates) = chain.split_first().ok_or(WrongRole::NoCertificate)?;
        let fingerprint = Fingerprint::of(leaf);
        match alpn {
            Some(ALPN_CLIENT) => match self.clients.verify_client_cert(leaf, intermediates, at) {
                Ok(_) => Ok(Role::Client),
                Err(source) => Err(WrongRole::NotAClient { fingerprint, source }),
            },
            Some(ALPN_PEER) => peer(&*self.peers, &self.names, chain, at).map(Role::Peer),
            _ => Err(WrongRole::NoProtocol),
        }
    }

    /// Checks the broker that answered a link to `expected`. The handshake has already verified its authority
    /// and its name.
    ///
    /// # Errors
    ///
    /// See [`WrongRole`]. The caller of this function must close the connection.
    pub fn check_peer(&self, expected: BrokerId, chain: &[CertificateDer<'_>]) -> Result<(), WrongRole> {
        let leaf = chain.first().ok_or(WrongRole::NoCertificate)?;
        expect(expected, self.names.whose(leaf)?)
    }
}

impl Names {
    /// The broker that a certificate belongs to, if the peers' authority signed it.
    fn whose(&self, leaf: &CertificateDer<'_>) -> Result<BrokerId, WrongRole> {
        let stranger = || WrongRole::NotOfThisCluster { fingerprint: Fingerprint::of(leaf) };
        let certificate = ParsedCertificate::try_from(leaf).map_err(|_| stranger())?;
        let is_named = |name: &ServerName<'_>| verify_server_name(&certificate, name).is_ok();
        let names = EndEntityCert::try_from(leaf).map_err(|_| stranger())?;
        let found = names.valid_dns_names().find_map(broker_called);
        found.filter(|id| is_named(&self.cluster) && is_named(&name(server_name(*id)))).ok_or_else(stranger)
    }
}

/// The broker that these certificates belong to.
fn peer(
    authority: &dyn ClientCertVerifier,
    names: &Names,
    chain: &[CertificateDer<'_>],
    at: UnixTime,
) -> Result<BrokerId, WrongRole> {
    let (leaf, intermediates) = chain.split_first().ok_or(WrongRole::NoCertificate)?;
    match authority.verify_client_cert(leaf, intermediates, at) {
        Ok(_) => names.whose(leaf),
        Err(source) => Err(WrongRole::NotAPeer { fingerprint: Fingerprint::of(leaf), source }),
    }
}

fn expect(expected: BrokerId, found: BrokerId) -> Result<(), WrongRole> {
    if found == expected { Ok(()) } else { Err(WrongRole::OtherBroker { expected, found }) }
}

impl Fingerprint {
    /// The fingerprint of a certificate.
    #[must_use]
    pub fn of(certificate: &CertificateDer<'_>) -> Self {
        let suite = ring::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13().expect("a suite of TLS 1.3");
        let digest = suite.common.hash_provider.hash(certificate);
        Self(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("sha256:")?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The name under which others verify a broker's certificate.
#[must_use]
pub fn server_name(broker: BrokerId) -> String {
    format!("broker-{broker}.sequor")
}

/// The broker whose [`server_name`] this is.
fn broker_called(name: &str) -> Option<BrokerId> {
    let id = name.strip_prefix("broker-")?.strip_suffix(".sequor")?.parse().ok().map(BrokerId);
    id.filter(|id| *id != BrokerId(0))
}

/// The name that the certificates of all brokers of a cluster share.
#[must_use]
pub(crate) fn cluster_name(cluster: ClusterId) -> String {
    format!("{cluster}.cluster.sequor")
}

fn name(text: String) -> ServerName<'static> {
    ServerName::try_from(text).expect("digits, letters, dots and hyphens are a name")
}

/// The certificates that the other side showed, leaf first. Empty if it showed none.
#[must_use]
pub fn chain_of(connection: &quinn::Connection) -> Vec<CertificateDer<'static>> {
    let identity =
        connection.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    identity.map_or_else(Vec::new, |chain| *chain)
}

/// The protocol that a connection agreed on.
#[must_use]
pub fn protocol_of(connection: &quinn::Connection) -> Option<Vec<u8>> {
    let data = connection.handshake_data()?.downcast::<quinn::crypto::rustls::HandshakeData>().ok()?;
    data.protocol
}

fn server_config(
    material: &Material,
    verifier: Arc<dyn ClientCertVerifier>,
    provider: &Arc<CryptoProvider>,
    time: &AgreedTime,
) -> Result<Arc<ServerConfig>, TlsError> {
    let refused = |source| TlsError::Refused { what: "`tls.cert` and `tls.key`", source };
    let mut config = ServerConfig::builder_with_details(Arc::clone(provider), Arc::new(time.clone()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(refused)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(material.chain.clone(), material.key.clone_key())
        .map_err(refused)?;
    config.alpn_protocols = vec![ALPN_PEER.to_vec(), ALPN_CLIENT.to_vec()];
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(Arc::new(config))
}

fn outgoing_config(
    material: Material,
    roots: RootCertStore,
    provider: &Arc<CryptoProvider>,
    time: &AgreedTime,
) -> Result<Arc<ClientConfig>, TlsError> {
    let refused = |source| TlsError::Refused { what: "`tls.cert` and `tls.key`", source };
    let mut config = ClientConfig::builder_with_details(Arc::clone(provider), Arc::new(time.clone()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(refused)?
        .with_root_certificates(roots)
        .with_client_auth_cert(material.chain, material.key)
        .map_err(refused)?;
    config.alpn_protocols = vec![ALPN_PEER.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok(Arc::new(config))
}

/// Checks that the authority in this file has signed the certificate.
#[cfg(feature = "setup")]
pub(crate) fn check_signature(authority: &Path, certificate: &CertificateDer<'_>) -> Result<(), TlsError> {
    let roots = roots(&certificates("the authority", authority)?)?;
    let verifier = verifier("tls.ca_peers or tls.ca_clients", roots, &crypto::provider())?;
    let verified = verifier.verify_client_cert(certificate, &[], UnixTime::now());
    verified.map(drop).map_err(|source| TlsError::Refused { what: "the signature of the new one", source })
}

fn verifier(
    key: &'static str,
    roots: RootCertStore,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider))
        .build()
        .map_err(|source| TlsError::Authority { key, source })
}

fn roots(certificates: &[CertificateDer<'static>]) -> Result<RootCertStore, TlsError> {
    let mut store = RootCertStore::empty();
    for certificate in certificates {
        let refused = |source| TlsError::Refused { what: "a certificate of an authority", source };
        store.add(certificate.clone()).map_err(refused)?;
    }
    Ok(store)
}

fn certificates(what: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let wrong = |source| TlsError::Pem { what, path: path.to_path_buf(), source };
    let found =
        CertificateDer::pem_file_iter(path).map_err(wrong)?.collect::<Result<Vec<_>, _>>().map_err(wrong)?;
    if found.is_empty() { Err(TlsError::Empty { path: path.to_path_buf() }) } else { Ok(found) }
}

pub(super) mod credentials;
pub mod certificate;
pub mod agreed_time;
#[cfg(test)]
mod tests;
