//! The credentials of a client: its certificate and key, and the CA that signs the brokers. The files may change while
//! the client runs.
//!
//! - Each new connection reads the files. If they are unusable, for example while they are being copied, it uses the
//!   previous credentials.
//! - An established connection is replaced: it is closed only after a handshake with the new files has succeeded.
//!   In-flight requests are resent. If the brokers reject the new certificate, the old connection stays.
//! - A connection to a broker that the new CA has not signed is closed immediately.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use quinn::{Connection, crypto::rustls::QuicClientConfig};
use rustls::{
    client::{WebPkiServerVerifier, danger::ServerCertVerifier as _},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use tokio::task::spawn_blocking;

use crate::{
    network::tls::{self, TlsError, TlsSource, server_name},
    protocol::{ALPN_CLIENT, BrokerId, relay::ALPN_RELAY},
};

/// How often a connection checks the files for changes. A change takes effect once two consecutive checks agree.
pub(crate) const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The contents of the CA, certificate and key files. `None` for a file that cannot be read.
type CredentialFileContents = [Option<Vec<u8>>; 3];

/// The source of the certificates, and the last valid credentials that were loaded from it.
#[derive(Debug)]
pub(crate) struct Credentials {
    source: TlsSource,
    state: Mutex<ReloadState>,
}

#[derive(Debug)]
struct ReloadState {
    current: Arc<LoadedCredentials>,
    /// The contents of the files at the last read, valid or not.
    last_contents: CredentialFileContents,
}

/// The TLS configurations and the broker verifier that were built from one version of the files.
#[derive(Debug)]
pub(crate) struct LoadedCredentials {
    /// The configuration for a connection to a broker, direct or relayed.
    pub(crate) broker_quic_config: quinn::ClientConfig,
    pub(crate) quic_carrier_config: quinn::ClientConfig,
    pub(crate) tcp_carrier_config: Arc<rustls::ClientConfig>,
    verifier: Arc<WebPkiServerVerifier>,
}

impl Credentials {
    /// Loads the credentials from the files.
    ///
    /// # Errors
    ///
    /// Returns a [`TlsError`] if a file cannot be read, or if its content is invalid.
    pub(crate) fn load(source: &TlsSource) -> Result<Self, TlsError> {
        let seen = read_credential_files(source);
        let state = Mutex::new(ReloadState {
            current: Arc::new(LoadedCredentials::load(source)?),
            last_contents: seen,
        });
        Ok(Self { source: source.clone(), state })
    }

    pub(crate) fn source(&self) -> &TlsSource {
        &self.source
    }

    /// Reloads the files and returns the current credentials, or the previous ones if the files are invalid. Returns
    /// the same `Arc` while the files are unchanged.
    pub(crate) async fn reload(self: &Arc<Self>) -> Arc<LoadedCredentials> {
        let this = Arc::clone(self);
        // The task fails if the runtime is shutting down.
        spawn_blocking(move || this.reload_blocking()).await.unwrap_or_else(|_| self.current())
    }

    fn current(&self) -> Arc<LoadedCredentials> {
        Arc::clone(&self.state.lock().unwrap_or_else(PoisonError::into_inner).current)
    }

    fn reload_blocking(&self) -> Arc<LoadedCredentials> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let found = read_credential_files(&self.source);
        if state.last_contents != found {
            state.last_contents = found;
            match LoadedCredentials::load(&self.source) {
                Ok(set) => state.current = Arc::new(set),
                Err(error) => tracing::warn!(
                    error = %crate::format_error_chain(&error),
                    "the new certificates are invalid; keeping the old ones"
                ),
            }
        }
        Arc::clone(&state.current)
    }
}

impl LoadedCredentials {
    fn load(source: &TlsSource) -> Result<Self, TlsError> {
        let (base, verifier) = tls::client_config(source)?;
        let [client, carrier] = [ALPN_CLIENT, ALPN_RELAY].map(|protocol| {
            let mut broker_quic_config = base.clone();
            broker_quic_config.alpn_protocols = vec![protocol.to_vec()];
            Arc::new(broker_quic_config)
        });
        let [broker_quic_config, quic_carrier_config] =
            [client, Arc::clone(&carrier)].map(|broker_quic_config| {
                let crypto = QuicClientConfig::try_from(broker_quic_config)
                    .expect("the provider has QUIC's initial cipher suite");
                quinn::ClientConfig::new(Arc::new(crypto))
            });
        Ok(Self { broker_quic_config, quic_carrier_config, tcp_carrier_config: carrier, verifier })
    }

    /// Returns whether the broker's certificate is signed by one of the loaded CAs. Validity is checked as of `since`,
    /// the time when the connection was established.
    pub(crate) fn trusts_broker(&self, broker: BrokerId, connection: &Connection, since: UnixTime) -> bool {
        let identity = connection.peer_identity();
        let chain = identity.and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
        let name = ServerName::try_from(server_name(broker)).expect("a broker's server name is valid");
        chain.as_ref().and_then(|chain| chain.split_first()).is_some_and(|(leaf, intermediates)| {
            self.verifier.verify_server_cert(leaf, intermediates, &name, &[], since).is_ok()
        })
    }
}

fn read_credential_files(source: &TlsSource) -> CredentialFileContents {
    source.read().map(Result::ok)
}
