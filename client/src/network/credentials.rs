//! The credentials of a client: its certificate with its key, and the authority of the brokers that it trusts. The
//! files may change while the client runs.
//!
//! - Each new connection reads the files. If they cannot be used, because somebody is copying them, it takes what was
//!   in use before.
//! - A connection that stands is made again: first another one with the new files, and only then does the old one end.
//!   What was in flight is sent again. If the brokers do not take the new certificate, the old connection stays.
//! - A connection to a broker that the new authority has not signed ends at once.

use std::{
    fs,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use quinn::Connection;
use rustls::{
    client::{WebPkiServerVerifier, danger::ServerCertVerifier as _},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use tokio::task::spawn_blocking;

use crate::{
    config::TlsFiles,
    network::tls::{self, TlsError, server_name},
    protocol::BrokerId,
};

/// How often a connection looks whether the files have changed. A change counts if it is the same at the next look.
pub(crate) const LOOKED_EVERY: Duration = Duration::from_secs(5);

/// What the three files hold; `None` for a file that cannot be read.
type Contents = [Option<Vec<u8>>; 3];

/// The files, and what was last read from them that can be used.
#[derive(Debug)]
pub(crate) struct Credentials {
    files: TlsFiles,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    current: Arc<Set>,
    /// What the files held when they were last read, whether it can be used or not.
    seen: Contents,
}

/// What belongs together.
#[derive(Debug)]
pub(crate) struct Set {
    pub(crate) config: quinn::ClientConfig,
    brokers: Arc<WebPkiServerVerifier>,
}

impl Credentials {
    /// Reads the files.
    ///
    /// # Errors
    ///
    /// See [`TlsError`].
    pub(crate) fn load(files: &TlsFiles) -> Result<Self, TlsError> {
        let seen = contents(files);
        let state = Mutex::new(State { current: Arc::new(Set::load(files)?), seen });
        Ok(Self { files: files.clone(), state })
    }

    pub(crate) fn files(&self) -> &TlsFiles {
        &self.files
    }

    /// What the files hold now, or what was in use before if that cannot be used. The same set as long as they are the
    /// same.
    pub(crate) async fn read(self: &Arc<Self>) -> Arc<Set> {
        let this = Arc::clone(self);
        // A runtime that ends reads no file any more.
        spawn_blocking(move || this.read_now()).await.unwrap_or_else(|_| self.current())
    }

    fn current(&self) -> Arc<Set> {
        Arc::clone(&self.state.lock().unwrap_or_else(PoisonError::into_inner).current)
    }

    fn read_now(&self) -> Arc<Set> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let found = contents(&self.files);
        if state.seen != found {
            state.seen = found;
            match Set::load(&self.files) {
                Ok(set) => state.current = Arc::new(set),
                Err(error) => tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "the new certificates cannot be used, and the old ones stay in use"
                ),
            }
        }
        Arc::clone(&state.current)
    }
}

impl Set {
    fn load(files: &TlsFiles) -> Result<Self, TlsError> {
        let (config, brokers) = tls::client_config(files)?;
        Ok(Self { config, brokers })
    }

    /// Whether these authorities have signed the certificate of the broker at the other end, as of the time `since`
    /// when the connection was made.
    pub(crate) fn trusts(&self, broker: BrokerId, connection: &Connection, since: UnixTime) -> bool {
        let identity = connection.peer_identity();
        let chain = identity.and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
        let name = ServerName::try_from(server_name(broker)).expect("it is a name");
        chain.as_ref().and_then(|chain| chain.split_first()).is_some_and(|(leaf, intermediates)| {
            self.brokers.verify_server_cert(leaf, intermediates, &name, &[], since).is_ok()
        })
    }
}

fn contents(files: &TlsFiles) -> Contents {
    [&files.ca, &files.cert, &files.key].map(|path| fs::read(path).ok())
}
