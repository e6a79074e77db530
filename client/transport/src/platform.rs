//! The socket options that differ between operating systems.

use std::{io, net::SocketAddr};

use socket2::Socket;

/// The smallest socket buffer in bytes that is worth requesting.
const BUFFER_BYTES_MIN: usize = 1 << 20;

/// Requests a socket buffer of `bytes` bytes, and halves the size until `set_size` succeeds. Linux reduces a size above
/// its limit, but macOS can reject it and keep the small default.
pub(crate) fn request_buffer(mut bytes: usize, mut set_size: impl FnMut(usize) -> io::Result<()>) {
    while set_size(bytes).is_err() && bytes > BUFFER_BYTES_MIN {
        bytes /= 2;
    }
}

/// Limits the unsent bytes in the kernel's buffer of a TCP socket.
#[cfg(all(target_os = "linux", not(sequor_portable)))]
pub(crate) fn limit_unsent_bytes(socket: &Socket, bytes: u32) -> io::Result<()> {
    socket.set_tcp_notsent_lowat(bytes)
}

#[cfg(any(not(target_os = "linux"), sequor_portable))]
pub(crate) fn limit_unsent_bytes(_socket: &Socket, _bytes: u32) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns the kernel's path MTU for `to` in bytes, or `None` if there is no route. Sends nothing.
#[cfg(all(target_os = "linux", not(sequor_portable)))]
#[must_use]
pub fn known_path_mtu(to: SocketAddr) -> Option<u32> {
    use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
    use socket2::{Domain, Type};

    let socket = Socket::new(Domain::for_address(to), Type::DGRAM, None).ok()?;
    socket.connect(&to.into()).ok()?;
    if to.is_ipv4() { ip_mtu(&socket) } else { ipv6_mtu(&socket) }.ok()
}

/// Returns `None`, because only Linux reports the path MTU.
#[cfg(any(not(target_os = "linux"), sequor_portable))]
#[must_use]
pub fn known_path_mtu(_to: SocketAddr) -> Option<u32> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_buffer_size_is_halved_down_to_the_minimum() {
        for (limit_mib, expected) in [(8, &[8][..]), (7, &[8, 4]), (0, &[8, 4, 2, 1])] {
            let mut requested_mib = Vec::new();
            request_buffer(8 << 20, |bytes| {
                requested_mib.push(bytes >> 20);
                if bytes >> 20 <= limit_mib { Ok(()) } else { Err(io::ErrorKind::OutOfMemory.into()) }
            });
            assert_eq!(requested_mib, expected);
        }
    }
}
