//! The Unix socket through which the gateway sends control actions to `dev`. It is in the cluster's directory, and only
//! its owner can connect.
//!
//! Each connection carries one `DemoUiCommand` as JSON, and one `DemoUiResponse` in response. The brokers are not
//! involved.

use std::{
    convert::Infallible,
    fs::{self, File, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use sequor_cli_common::web_ui_demo_actions::{
    CONNECTION_TIMEOUT, NAME, control_socket_path, receive_json, send_json,
};
use tokio::{
    net::{UnixListener, UnixStream},
    time::{sleep, timeout},
};

use super::demo_controls::DemoController;

/// Maximum number of concurrent connections. Further ones wait.
const CONNECTIONS_MAX: usize = 64;
/// Delay after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The listening socket of `dev`. Dropping it removes its file.
#[derive(Debug)]
pub(super) struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl ControlSocket {
    /// Binds the socket in `dir`, in which no other `dev` may be running.
    pub(super) fn listen(dir: &Path) -> io::Result<Self> {
        let path = dir.join(NAME);
        // Remove a stale socket left by a killed `dev`. If that fails, `bind` reports the error.
        let _none = fs::remove_file(&path);
        let open_dir = File::open(dir)?;
        let socket = Self { listener: UnixListener::bind(control_socket_path(dir, &open_dir))?, path };
        fs::set_permissions(&socket.path, Permissions::from_mode(0o600))?;
        Ok(socket)
    }

    /// Serves control actions concurrently, so that an action that waits for a leader does not block one that starts a
    /// broker.
    pub(super) async fn serve(&self, controls: &DemoController<'_>) -> Infallible {
        let mut open = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if open.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => open.push(timeout(CONNECTION_TIMEOUT, handle_connection(stream, controls))),
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                },
                // Ignore the result: if a connection fails, its client notices.
                Some(_) = open.next() => {}
            }
        }
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        let _gone = fs::remove_file(&self.path);
    }
}

async fn handle_connection(mut stream: UnixStream, controls: &DemoController<'_>) -> io::Result<()> {
    // Check the peer's user id, because another user may have connected before the socket's permissions were set.
    if stream.peer_cred()?.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let response = controls.execute(receive_json(&mut stream).await?).await;
    send_json(&mut stream, &response).await
}
