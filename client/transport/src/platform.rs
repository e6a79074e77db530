//! The socket options that differ between operating systems.

use std::io;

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
