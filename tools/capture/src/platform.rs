//! The socket option that differs between operating systems.

use std::{io, time::Duration};

use tokio::net::TcpStream;

/// Makes a connection fail if sent data stays unacknowledged for this long.
#[cfg(all(target_os = "linux", not(sequor_portable)))]
pub(crate) fn set_retransmission_timeout(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(timeout))
}

/// Keeps the system's default, because only Linux has `TCP_USER_TIMEOUT`.
#[cfg(any(not(target_os = "linux"), sequor_portable))]
pub(crate) fn set_retransmission_timeout(_stream: &TcpStream, _timeout: Duration) -> io::Result<()> {
    Ok(())
}
