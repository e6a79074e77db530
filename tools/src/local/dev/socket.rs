//! How the gateway reaches the buttons of `dev`: a socket in the cluster's directory, which only its user can open.
//!
//! A connection carries one [`Press`] as JSON, and one [`Pressed`] back. No broker hears of it.

use std::{
    convert::Infallible,
    fs::{self, File, Permissions},
    io,
    os::{fd::AsRawFd as _, unix::fs::PermissionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
    time::{sleep, timeout},
};

use super::buttons::{Buttons, Press, Pressed};

/// Its name in the directory.
const NAME: &str = "dev.sock";
/// Longest message. Bytes.
const MESSAGE_BYTES_MAX: u64 = 64 << 10;
/// Longest time of a connection.
const ANSWERED_WITHIN: Duration = Duration::from_secs(30);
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

/// The path of a socket has at most 107 bytes. This one is short, however deep the open directory lies.
fn short_path(dir: &File) -> String {
    format!("/proc/self/fd/{}/{NAME}", dir.as_raw_fd())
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

/// Presses a button of the `dev` that runs the cluster in `dir`.
///
/// # Errors
/// If no `dev` answers there within 30 s.
pub async fn press(dir: &Path, press: &Press) -> io::Result<Pressed> {
    let dir = File::open(dir)?;
    let asking = async {
        let mut stream = UnixStream::connect(short_path(&dir)).await?;
        send(&mut stream, press).await?;
        receive(&mut stream).await
    };
    timeout(ANSWERED_WITHIN, asking).await?
}

async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    stream.shutdown().await
}

async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}
