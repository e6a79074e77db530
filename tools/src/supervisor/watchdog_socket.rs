//! The socket between a lease holder and a watchdog. Each message is one packet of JSON. Sending never blocks.
//!
//! The watchdog's end of the socket is its stdin. The first packet carries the descriptor for the command's stdin. When
//! either process exits, for any reason, the other one reads EOF.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
};

use rustix::{
    io::Errno,
    net::{
        AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, SocketType, recv, recvmsg, send, sendmsg, socketpair,
    },
};
use sequor_supervisor::{TimeSinceBoot, WatchdogExitMessage};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::io::{Interest, unix::AsyncFd};

use crate::platform::{self, register_read_interest};

/// Maximum size of a message in bytes.
const PACKET_BYTES_MAX: usize = 2048;

/// The first message from the lease holder to a watchdog.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct WatchdogInit {
    /// The TTL of the lease.
    pub(super) ttl: TimeSinceBoot,
    /// The time until which the lease is known to be valid.
    pub(super) until: TimeSinceBoot,
    pub(super) leaves_running: bool,
    pub(super) has_terminal: bool,
}

/// A message from a watchdog to the lease holder.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum WatchdogMessage {
    /// A line for the lease holder to log.
    Log(String),
    Report(WatchdogExitMessage),
}

/// One end of the socket between a lease holder and a watchdog.
#[derive(Debug)]
pub(super) struct WatchdogLink(AsyncFd<OwnedFd>);

impl WatchdogLink {
    /// Creates the socket and sends the first message. Returns the holder's end, and the descriptor for the watchdog's
    /// stdin.
    pub(super) fn open_supervisor_end(
        init: WatchdogInit,
        stdin: BorrowedFd<'_>,
    ) -> io::Result<(Self, OwnedFd)> {
        let (own, other) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, platform::SOCKET_CLOEXEC, None)?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let stdin = [stdin];
        let mut rights = SendAncillaryBuffer::new(&mut space);
        rights.push(SendAncillaryMessage::ScmRights(&stdin));
        sendmsg(&own, &[IoSlice::new(&serde_json::to_vec(&init)?)], &mut rights, SendFlags::DONTWAIT)?;
        Ok((Self(register_read_interest(own)?), other))
    }

    /// Opens the watchdog's end. Also returns the first message, and the descriptor for the command's stdin.
    pub(super) fn open_watchdog_end() -> io::Result<(Self, WatchdogInit, OwnedFd)> {
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut rights = RecvAncillaryBuffer::new(&mut space);
        let mut packet = [0; PACKET_BYTES_MAX];
        let flags = platform::RECV_CLOEXEC | RecvFlags::DONTWAIT;
        let count = recvmsg(&socket, &mut [IoSliceMut::new(&mut packet)], &mut rights, flags)?.bytes;
        let stdin = match rights.drain().next() {
            Some(RecvAncillaryMessage::ScmRights(mut all)) => all.next(),
            _ => None,
        };
        let init = serde_json::from_slice(&packet[..count])?;
        let stdin = stdin.ok_or(Errno::BADF)?;
        Ok((Self(register_read_interest(socket)?), init, stdin))
    }

    /// Sends a message. Returns false if the peer has exited, or has left several hundred messages unread.
    pub(super) fn send(&self, message: &impl Serialize) -> bool {
        let packet = serde_json::to_vec(message).expect("serializing to JSON cannot fail");
        send(&self.0, &packet, SendFlags::DONTWAIT | platform::SEND_NOSIGNAL).is_ok()
    }

    /// Receives a message without blocking. Returns `Ok(None)` if the peer has exited, and an error if no message is
    /// available.
    pub(super) fn try_recv<T: DeserializeOwned>(&self) -> io::Result<Option<T>> {
        let mut packet = [0; PACKET_BYTES_MAX];
        loop {
            match recv(&self.0, &mut packet, RecvFlags::DONTWAIT) {
                Ok((count, _)) => return Ok(serde_json::from_slice(&packet[..count]).ok()),
                // `ECONNRESET` means that the peer exited with a message unread. Retry, because the messages that it
                // sent are still delivered after this error.
                Err(Errno::CONNRESET | Errno::INTR) => {}
                Err(Errno::AGAIN) => return Err(Errno::AGAIN.into()),
                Err(_) => return Ok(None),
            }
        }
    }

    /// Waits for the next message. Returns `None` if the peer has exited. Cancel safe.
    pub(super) async fn recv<T: DeserializeOwned>(&self) -> Option<T> {
        self.0.async_io(Interest::READABLE, |_| self.try_recv()).await.ok().flatten()
    }
}
