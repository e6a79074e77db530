//! The credentials of a broker: its certificate with its key, and the authorities that it trusts. They are one set. The
//! broker takes a new set while it serves.
//!
//! ```text
//! files ─► changed, and the same at two looks? ─► do they fit together? ─► the new set is in use
//!                    or SIGHUP                              └► a warning, and the old set stays in use
//! ```
//!
//! | connection | what a new set does to it |
//! |---|---|
//! | a new one | it is made with the new set |
//! | a link to a peer | it ends as soon as another one with the new set stands (`peer_link.rs`) |
//! | any, if the new authorities have not signed the certificate at its other end | it ends at once |
//! | all others | nothing |
//!
//! A certificate is judged as of the time when its connection was made. So a connection does not end because a
//! certificate expires, and a forgotten date does not stop a whole cluster at once.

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
use sequor_transport::close::Close;
use sequor_protocol::{BrokerId, Certificate, Certified, ClusterId};
use tokio::{
    sync::{Notify, watch},
    task::spawn_blocking,
    time::timeout,
};

use super::{agreed_time::AgreedTime, certificate, Fingerprint, Material, Tls, TlsError, chain_of, protocol_of};
use crate::io::{causes::with_causes, limits::CREDENTIALS_LOOKED_EVERY};
use crate::config::{Config, TlsFiles};

/// What the four files hold; `None` for a file that cannot be read.
type Contents = [Option<Vec<u8>>; 4];

/// Tells of each new set.
pub(in crate::io) type Changes = watch::Receiver<Rc<Credentials>>;

/// Where the credentials of a broker come from, and whose they must be.
#[derive(Clone, Debug)]
pub(in crate::io) struct Source {
    files: TlsFiles,
    cluster: ClusterId,
    own: BrokerId,
    time: AgreedTime,
}

/// One set. See the file's header.
#[derive(Debug)]
pub(in crate::io) struct Credentials {
    pub(in crate::io) tls: Tls,
    /// The configuration for links to peers.
    pub(in crate::io) links: ClientConfig,
    /// When the certificates end.
    certificates: Vec<Certificate>,
    /// The files hold others now, which cannot be used.
    is_spoilt: Cell<bool>,
    own: Fingerprint,
    /// How many authorities of brokers and of clients are trusted: two during a change of authority. Counts.
    authorities: (usize, usize),
    source: Source,
    contents: Contents,
}

impl Source {
    pub(in crate::io) fn new(config: &Config, cluster: ClusterId, own: BrokerId) -> Self {
        Self { files: config.tls.clone(), cluster, own, time: AgreedTime::default() }
    }

    fn contents(&self) -> Contents {
        let TlsFiles { ca_peers, ca_clients, cert, key } = &self.files;
        [ca_peers, ca_clients, cert, key].map(|path| fs::read(path).ok())
    }

    /// Reads the files.
    ///
    /// # Errors
    ///
    /// See [`TlsError`]: a file cannot be used, or the files do not fit together.
    pub(in crate::io) fn load(&self) -> Result<Credentials, TlsError> {
        // In this order: what changes between the two is noticed at the next look.
        let contents = self.contents();
        let material = Material::load(&self.files)?;
        let certificates = certificate::of(&material);
        let own = Fingerprint::of(&material.chain[0]);
        let authorities = (material.ca_peers.len(), material.ca_clients.len());
        let tls = Tls::new(material, self.cluster, self.own, self.time.clone())?;
        let links = ClientConfig::new(tls.outgoing());
        let (source, is_spoilt) = (self.clone(), Cell::new(false));
        Ok(Credentials { tls, links, certificates, is_spoilt, own, authorities, source, contents })
    }
}

impl Credentials {
    /// When the certificates end, and whether the files still hold some that can be used.
    pub(in crate::io) fn certificates(&self) -> Vec<Certificate> {
        let spoilt = self.is_spoilt.get().then_some(Certificate { of: Certified::Files, expires: 0 });
        self.certificates.iter().copied().chain(spoilt).collect()
    }
}

/// Whether somebody has changed one of the files so lately that he may not be done.
pub(in crate::io) fn are_changing(TlsFiles { ca_peers, ca_clients, cert, key }: &TlsFiles) -> bool {
    [ca_peers, ca_clients, cert, key].into_iter().any(|path| {
        // The time of a file's content can be older than its place here.
        let changed = fs::metadata(path).ok().and_then(|found| u64::try_from(found.ctime()).ok());
        let changed = changed.map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds));
        changed.and_then(|at| at.elapsed().ok()).is_some_and(|ago| ago < CREDENTIALS_LOOKED_EVERY)
    })
}

/// Takes new credentials when the files change, or when `told` says that they did. Runs as long as the network.
pub(in crate::io) async fn follow(in_use: watch::Sender<Rc<Credentials>>, told: Arc<Notify>) {
    let (source, mut last) = (in_use.borrow().source.clone(), in_use.borrow().contents.clone());
    // What was taken, or refused with a warning.
    let mut judged = last.clone();
    loop {
        let is_told = timeout(CREDENTIALS_LOOKED_EVERY, told.notified()).await.is_ok();
        let files = source.clone();
        let found = spawn_blocking(move || files.contents()).await.expect("to read a file does not panic");
        // Who copies several files is not done at once.
        let is_settled = is_told || found == last;
        last = found;
        if !is_settled || last == judged && !is_told {
            continue;
        }
        judged.clone_from(&last);
        let files = source.clone();
        match spawn_blocking(move || files.load()).await.expect("to read certificates does not panic") {
            Ok(same) if same.contents == in_use.borrow().contents => {
                in_use.borrow().is_spoilt.set(false);
                tracing::info!("the files hold the certificates that are in use");
            }
            Ok(new) => {
                let (brokers, clients) = new.authorities;
                tracing::info!(certificate = %new.own, authorities_of_brokers = brokers, authorities_of_clients = clients,
                    "new certificates are in use");
                in_use.send_replace(Rc::new(new));
            }
            Err(error) => {
                in_use.borrow().is_spoilt.set(true);
                tracing::warn!(
                    error = with_causes(&error),
                    "the new certificates cannot be used, and the old ones stay in use"
                );
            }
        }
    }
}

/// Ends a connection from elsewhere as soon as this broker does not trust the certificate at its other end any more.
/// `since` is when the connection was made.
pub(in crate::io) async fn guard(mut changes: Changes, connection: Connection, since: UnixTime) {
    loop {
        tokio::select! {
            _ = connection.closed() => return,
            Ok(()) = changes.changed() => {}
        }
        let now = Rc::clone(&changes.borrow_and_update());
        if let Err(wrong) = now.tls.role(protocol_of(&connection).as_deref(), &chain_of(&connection), since) {
            tracing::warn!(address = %connection.remote_address(), error = with_causes(&wrong),
                "a connection ends: its certificate is not trusted any more");
            return Close::WrongRole.close(&connection, &with_causes(&wrong));
        }
    }
}

/// Waits until other credentials than these are in use. Waits for ever if the broker ends first.
pub(in crate::io) async fn replaced(changes: &mut Changes, old: &Rc<Credentials>) {
    if changes.wait_for(|now| !Rc::ptr_eq(now, old)).await.is_err() {
        std::future::pending::<()>().await;
    }
}
