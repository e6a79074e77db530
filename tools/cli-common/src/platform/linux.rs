//! The implementation for Linux.

use std::{
    fs::File,
    io,
    ops::Range,
    os::{
        fd::{AsRawFd as _, OwnedFd},
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    path::{Path, PathBuf},
};

use tokio::{io::Interest, net::unix::pipe::Sender};

/// Returns the highest soft limit of open files that the system accepts.
pub(crate) fn highest_open_file_limit(hard_limit: u64) -> u64 {
    hard_limit
}

/// Reserves a port until the result is dropped, without binding it. Returns `AddrInUse` if it is already reserved.
pub(crate) fn reserve_port(port: u16) -> io::Result<OwnedFd> {
    Ok(UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("sequor-port-{port}"))?)?.into())
}

/// Returns whether `/proc/net` lists one of these ports. Probing with `bind` would be racy: a process spawned
/// concurrently by another thread inherits the socket, and briefly holds the port after it is closed here.
pub(crate) fn is_any_port_in_use(ports: Range<u16>) -> io::Result<bool> {
    let udp = procfs::net::udp().map_err(io::Error::other)?.into_iter().map(|socket| socket.local_address);
    let tcp = procfs::net::tcp().map_err(io::Error::other)?.into_iter().map(|socket| socket.local_address);
    Ok(udp.chain(tcp).any(|address| ports.contains(&address.port())))
}

/// Returns a short path to an open directory, however long its own path is.
pub(crate) fn short_path(_dir: &Path, open_dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}", open_dir.as_raw_fd()).into()
}

/// Waits until the reader of a pipe has closed it. Cancel safe.
pub(crate) async fn wait_for_closed_pipe(pipe: &Sender) -> io::Result<()> {
    pipe.ready(Interest::ERROR).await.map(drop)
}

/// Whether the parent process made this program ignore the signal, as `nohup` does. False without `/proc`.
pub(crate) fn is_signal_ignored(number: i32) -> bool {
    let status = procfs::process::Process::myself().and_then(|process| process.status());
    status.is_ok_and(|status| status.sigign & 1 << (number - 1) != 0)
}
