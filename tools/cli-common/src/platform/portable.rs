//! The implementation for macOS.

use std::{
    env,
    fs::File,
    io, mem,
    net::{Ipv4Addr, TcpListener, UdpSocket},
    ops::Range,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    ptr,
};

use tokio::{io::Interest, net::unix::pipe::Sender};

use crate::free_ports::PORTS;

/// The highest soft limit of open files that every version of macOS accepts. The hard limit is usually infinite.
const OPEN_MAX: u64 = 10_240;

pub(crate) fn highest_open_file_limit(hard_limit: u64) -> u64 {
    hard_limit.min(OPEN_MAX)
}

/// Binds the corresponding UDP port above [`PORTS`]. Unlike a lock file, it leaves nothing behind.
pub(crate) fn reserve_port(port: u16) -> io::Result<OwnedFd> {
    Ok(UdpSocket::bind((Ipv4Addr::LOCALHOST, port - PORTS.start + PORTS.end))?.into())
}

pub(crate) fn is_any_port_in_use(mut ports: Range<u16>) -> io::Result<bool> {
    let probed = ports.try_for_each(|port| {
        UdpSocket::bind((Ipv4Addr::LOCALHOST, port))?;
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map(drop)
    });
    match probed {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(true),
        probed => probed.map(|()| false),
    }
}

/// Returns a relative path if `dir` is below the working directory.
pub(crate) fn short_path(dir: &Path, _open_dir: &File) -> PathBuf {
    dir.strip_prefix(env::current_dir().unwrap_or_default()).unwrap_or(dir).to_owned()
}

/// Waits for write readiness with an end-of-file flag, because kqueue does not report a closed pipe as an error.
pub(crate) async fn wait_for_closed_pipe(pipe: &Sender) -> io::Result<()> {
    while !pipe.ready(Interest::WRITABLE).await?.is_write_closed() {
        let _readiness_cleared = pipe.try_io::<()>(|| Err(io::ErrorKind::WouldBlock.into()));
    }
    Ok(())
}

#[expect(unsafe_code, reason = "without /proc, only sigaction(2) reports the disposition of a signal")]
pub(crate) fn is_signal_ignored(number: i32) -> bool {
    // SAFETY: All zeros are a valid `sigaction`. With a null second argument, the call only writes to `action`.
    unsafe {
        let mut action: libc::sigaction = mem::zeroed();
        libc::sigaction(number, ptr::null(), &raw mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}
