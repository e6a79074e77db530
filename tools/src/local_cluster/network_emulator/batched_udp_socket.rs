//! A UDP socket that sends and receives datagrams in batches, using GSO and GRO.
//!
//! QUIC passes the kernel several datagrams of equal length at once (only the last may be shorter), and the kernel
//! keeps such a batch together where both ends support it. One system call per datagram would make the proxy the
//! bottleneck of every benchmark, so it receives and forwards whole batches.

use std::{
    io::{self, IoSliceMut},
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    os::fd::{AsFd, BorrowedFd},
};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use sequor_transport::quic;

/// The loopback address with port 0, which selects a free port.
pub(super) const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
/// Maximum number of bytes in one UDP send.
const SEND_BYTES_MAX: usize = 65_507;

/// A non-blocking UDP socket with GSO and GRO support.
#[derive(Debug)]
pub(super) struct BatchedUdpSocket {
    socket: UdpSocket,
    state: UdpSocketState,
}

/// Describes datagrams of equal length that were received as one GRO batch. The last may be shorter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DatagramBatch {
    /// Total size in bytes.
    pub(super) total_bytes: usize,
    /// Size of each datagram in bytes, at least 1.
    pub(super) datagram_bytes: usize,
    pub(super) from: SocketAddr,
}

/// Returns the number of datagrams in a batch of `bytes` bytes. An empty datagram counts as one.
pub(super) fn datagram_count(bytes: usize, stride: usize) -> u64 {
    bytes.div_ceil(stride).max(1) as u64
}

impl BatchedUdpSocket {
    /// Binds a socket with large buffers. Port 0 selects a free port.
    pub(super) fn bind(listen: SocketAddr) -> io::Result<Self> {
        let socket = quic::bind_socket(listen)?;
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Self { socket, state })
    }

    /// Returns the local address.
    pub(super) fn local_address(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Returns whether the kernel supports both GSO and GRO.
    #[cfg(test)]
    pub(super) fn supports_batching(&self) -> bool {
        self.state.max_gso_segments() > 1 && self.state.gro_segments() > 1
    }

    /// Receives the next batch into `buffer`.
    ///
    /// # Errors
    /// Returns `WouldBlock` if nothing is queued, or the error of an earlier send.
    pub(super) fn receive(&self, buffer: &mut [u8]) -> io::Result<DatagramBatch> {
        let mut metas = [RecvMeta::default()];
        self.state.recv((&self.socket).into(), &mut [IoSliceMut::new(buffer)], &mut metas)?;
        let [RecvMeta { addr: from, len: total_bytes, stride, .. }] = metas;
        Ok(DatagramBatch { total_bytes, datagram_bytes: stride.max(1), from })
    }

    /// Sends a batch, and returns the number of its datagrams that were sent.
    pub(super) fn send(&self, to: SocketAddr, bytes: &[u8], stride: usize) -> u64 {
        if bytes.is_empty() {
            return self.send_in_one_syscall(to, bytes, stride);
        }
        let at_once = self.state.max_gso_segments().min(SEND_BYTES_MAX / stride).max(1);
        bytes.chunks(at_once * stride).map(|chunk| self.send_with_fallback(to, chunk, stride)).sum()
    }

    fn send_with_fallback(&self, to: SocketAddr, bytes: &[u8], stride: usize) -> u64 {
        let sent = self.send_in_one_syscall(to, bytes, stride);
        // A device without GSO support fails the first batch. Fall back to single datagrams.
        if sent > 0 || bytes.len() <= stride || self.state.max_gso_segments() > 1 {
            return sent;
        }
        bytes.chunks(stride).map(|datagram| self.send_in_one_syscall(to, datagram, stride)).sum()
    }

    /// Sends a batch with one system call. Returns the number of datagrams sent: all, or 0 if the buffer is full or the
    /// destination is unreachable.
    fn send_in_one_syscall(&self, to: SocketAddr, contents: &[u8], stride: usize) -> u64 {
        let segment_size = (contents.len() > stride).then_some(stride);
        let transmit = Transmit { destination: to, ecn: None, contents, segment_size, src_ip: None };
        let sent = self.state.try_send((&self.socket).into(), &transmit);
        sent.map_or(0, |()| datagram_count(contents.len(), stride))
    }
}

impl AsFd for BatchedUdpSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
