//! How the gateway reaches the buttons of `dev`: a socket in the cluster's directory, which only its user can open.
//!
//! A connection carries one [`Press`] as JSON, and one [`Pressed`] back. No broker hears of it.

use std::{
    convert::Infallible,
    fs::{self, File, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use sequor_cli_common::dev_control::{ANSWERED_WITHIN, NAME, receive, send, short_path};
use tokio::{
    net::{UnixListener, UnixStream},
    time::{sleep, timeout},
};

use super::buttons::Buttons;

/// Connections at one time. Others wait. Count.
const CONNECTIONS_MAX: usize = 64;
/// Pause after the system has refused a connection.
const PAUSE: Duration = Duration::from_millis(100);

/// The end at which `dev` listens. Its file is removed when it is dropped.
#[derive(Debug)]
pub(super) struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

impl Socket {
    /// Listens in a directory in which no other `dev` runs.
    pub(super) fn listen(dir: &Path) -> io::Result<Self> {
        let path = dir.join(NAME);
        // A `dev` that was killed leaves one. If it cannot be removed, the next step says so.
        let _none = fs::remove_file(&path);
        let dir = File::open(dir)?;
        let socket = Self { listener: UnixListener::bind(short_path(&dir))?, path };
        fs::set_permissions(&socket.path, Permissions::from_mode(0o600))?;
        Ok(socket)
    }

    /// Answers presses. One that waits for a leader does not hold up the one that starts a broker.
    pub(super) async fn serve(&self, buttons: &Buttons<'_>) -> Infallible {
        let mut open = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if open.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => open.push(timeout(ANSWERED_WITHIN, answer(stream, buttons))),
                    Err(_) => sleep(PAUSE).await,
                },
                // The other end sees it if a connection fails.
                Some(_) = open.next() => {}
            }
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let _gone = fs::remove_file(&self.path);
    }
}

async fn answer(mut stream: UnixStream, buttons: &Buttons<'_>) -> io::Result<()> {
    // Another user may have connected before the file had its permissions.
    if stream.peer_cred()?.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let pressed = buttons.press(receive(&mut stream).await?).await;
    send(&mut stream, &pressed).await
}
