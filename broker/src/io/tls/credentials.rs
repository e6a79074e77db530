//! The TLS credentials of a broker: its certificate, its key, and the CAs that it trusts. The broker reloads them as
//! one set while it is serving.
//!
//! ```text
//! files ─► changed, and stable for two polls? ─► consistent? ─► the new set is used
//!                    or SIGHUP                        └► a warning, and the old set stays in use
//! ```
//!
//! | connection | effect of a reload |
//! |---|---|
//! | a new connection | uses the new set |
//! | a link to a peer | is closed once a replacement with the new set is up (`peers/outbound_connection.rs`) |
//! | any connection whose remote certificate the new CAs have not signed | is closed immediately |
//! | all others | none |
//!
//! A certificate is validated as of the time when its connection was established. So an expiring certificate closes no
//! connection, and a missed renewal does not stop a whole cluster at once.

use std::{
    cell::Cell,
    fs,
    os::unix::fs::MetadataExt as _,
    rc::Rc,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use quinn::{ClientConfig, Connection};
use rustls::pki_types::UnixTime;
use sequor_protocol::{BrokerId, CertificateExpiry, CertificateKind, ClusterId};
use sequor_transport::close_codes::CloseCode;
use tokio::{
    sync::{Notify, watch},
    task::spawn_blocking,
    time::timeout,
};

use super::{
    BrokerTlsConfig, CertFingerprint, TlsError, TlsMaterial, alpn_protocol_of,
    cert_validation_time::ClusterTimeProvider, certificate, certificate_chain_of,
};
use crate::{
    config::{Config, TlsFiles},
    io::{error_chain::format_error_chain, limits::CREDENTIALS_POLL_INTERVAL},
};

/// The contents of the four TLS files; `None` for a file that cannot be read.
type TlsFileContents = [Option<Vec<u8>>; 4];

/// Receives each new set of credentials.
pub(in crate::io) type CredentialsWatch = watch::Receiver<Rc<Credentials>>;

/// The files that a broker's credentials are loaded from, and the identity that they must match.
#[derive(Clone, Debug)]
pub(in crate::io) struct CredentialSource {
    files: TlsFiles,
    cluster: ClusterId,
    broker_id: BrokerId,
    time: ClusterTimeProvider,
}

/// One loaded set of credentials: the broker's certificate, its key, and the trusted CAs.
#[derive(Debug)]
pub(in crate::io) struct Credentials {
    pub(in crate::io) tls: Arc<BrokerTlsConfig>,
    /// The configuration for links to peers.
    pub(in crate::io) peer_client_config: ClientConfig,
    /// The expiry times of the certificates.
    certificate_expiries: Vec<CertificateExpiry>,
    /// Whether the last reload failed, because the TLS files were replaced with unusable ones.
    reload_failed: Cell<bool>,
    fingerprint: CertFingerprint,
    /// Number of trusted CAs for brokers and for clients. There are two during a CA rotation.
    peer_and_client_ca_counts: (usize, usize),
    source: CredentialSource,
    contents: TlsFileContents,
}

impl CredentialSource {
    pub(in crate::io) fn new(config: &Config, cluster: ClusterId, own: BrokerId) -> Self {
        Self { files: config.tls.clone(), cluster, broker_id: own, time: ClusterTimeProvider::default() }
    }

    fn read_files(&self) -> TlsFileContents {
        let TlsFiles { ca_peers, ca_clients, cert, key } = &self.files;
        [ca_peers, ca_clients, cert, key].map(|path| fs::read(path).ok())
    }

    /// Loads the credentials from the files.
    ///
    /// # Errors
    ///
    /// Returns a [`TlsError`] if a file is unusable, or if the files do not match each other.
    pub(in crate::io) fn load(&self) -> Result<Credentials, TlsError> {
        // Capture the file contents before loading them. If a file changes in between, the next poll sees the
        // difference and reloads.
        let contents = self.read_files();
        let material = TlsMaterial::load(&self.files)?;
        let certificate_expiries = certificate::certificate_expiries(&material);
        let own = CertFingerprint::from_certificate(&material.chain[0]);
        let peer_and_client_ca_counts = (material.ca_peers.len(), material.ca_clients.len());
        let tls = BrokerTlsConfig::new(material, self.cluster, self.broker_id, self.time.clone())?;
        let links = ClientConfig::new(tls.outgoing_config());
        let source = self.clone();
        let reload_failed = Cell::new(false);
        Ok(Credentials {
            tls: Arc::new(tls),
            peer_client_config: links,
            certificate_expiries,
            reload_failed,
            fingerprint: own,
            peer_and_client_ca_counts,
            source,
            contents,
        })
    }
}

impl Credentials {
    /// Returns the expiry times of the certificates. If the last reload failed, adds an `UnusableFiles` entry with
    /// expiry time 0.
    pub(in crate::io) fn certificate_expiries(&self) -> Vec<CertificateExpiry> {
        let failure = self
            .reload_failed
            .get()
            .then_some(CertificateExpiry { kind: CertificateKind::UnusableFiles, expires: 0 });
        self.certificate_expiries.iter().cloned().chain(failure).collect()
    }
}

/// Returns whether one of the files changed so recently that an update may still be in progress.
pub(in crate::io) fn have_files_just_changed(
    TlsFiles { ca_peers, ca_clients, cert, key }: &TlsFiles,
) -> bool {
    [ca_peers, ca_clients, cert, key].into_iter().any(|path| {
        // Use ctime: a copied or moved file can keep an older mtime.
        let changed = fs::metadata(path).ok().and_then(|found| u64::try_from(found.ctime()).ok());
        let changed = changed.map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds));
        changed.and_then(|at| at.elapsed().ok()).is_some_and(|ago| ago < CREDENTIALS_POLL_INTERVAL)
    })
}

/// Reloads the credentials when the files change, or when `reload` is notified. Runs until the broker stops.
pub(in crate::io) async fn reload_on_change(in_use: watch::Sender<Rc<Credentials>>, reload: Arc<Notify>) {
    let source = in_use.borrow().source.clone();
    let mut last = in_use.borrow().contents.clone();
    // The contents that were last loaded, or rejected with a warning.
    let mut processed = last.clone();
    loop {
        let is_forced = timeout(CREDENTIALS_POLL_INTERVAL, reload.notified()).await.is_ok();
        let files = source.clone();
        let found = spawn_blocking(move || files.read_files()).await.expect("reading a file does not panic");
        // Several files are not replaced atomically, so wait until they stop changing.
        let is_stable = is_forced || found == last;
        last = found;
        if !is_stable || last == processed && !is_forced {
            continue;
        }

        processed.clone_from(&last);
        let files = source.clone();
        match spawn_blocking(move || files.load()).await.expect("reading certificates does not panic") {
            Ok(same) if same.contents == in_use.borrow().contents => {
                in_use.borrow().reload_failed.set(false);
                tracing::info!("the certificate files match the certificates in use");
            }
            Ok(new) => {
                let (brokers, clients) = new.peer_and_client_ca_counts;
                tracing::info!(certificate = %new.fingerprint, peer_cas = brokers, client_cas = clients,
                    "reloaded the certificates");
                in_use.send_replace(Rc::new(new));
            }
            Err(error) => {
                in_use.borrow().reload_failed.set(true);
                tracing::warn!(
                    error = format_error_chain(&error),
                    "cannot use the new certificates; keeping the old ones"
                );
            }
        }
    }
}

/// Closes an incoming connection as soon as this broker no longer trusts its remote certificate. `since` is when the
/// connection was established.
pub(in crate::io) async fn close_when_cert_untrusted(
    mut changes: CredentialsWatch,
    connection: Connection,
    since: UnixTime,
) {
    loop {
        tokio::select! {
            _ = connection.closed() => return,
            Ok(()) = changes.changed() => {}
        }

        let current = Rc::clone(&changes.borrow_and_update());
        if let Err(error) = current.tls.connection_role(
            alpn_protocol_of(&connection).as_deref(),
            &certificate_chain_of(&connection),
            since,
        ) {
            tracing::warn!(address = %connection.remote_address(), error = format_error_chain(&error),
                "closing a connection whose certificate is no longer trusted");
            return CloseCode::WrongRole.close(&connection, &format_error_chain(&error));
        }
    }
}

/// Waits until the credentials in use differ from `old`. Never completes if the broker stops first.
pub(in crate::io) async fn wait_for_reload(changes: &mut CredentialsWatch, old: &Rc<Credentials>) {
    if changes.wait_for(|now| !Rc::ptr_eq(now, old)).await.is_err() {
        std::future::pending::<()>().await;
    }
}
