//! The UDP socket of a broker, as quinn wants it.
//!
//! The socket of tokio always waits for room to write, too, and the system reports that after each datagram that has
//! left. An idle broker would wake for that as often as for its heartbeats. So this socket waits only for datagrams. It
//! waits for room to write only while there is none, which is rare.

use std::{
    fmt, io,
    net::{SocketAddr, UdpSocket},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit, UdpSocketState},
};
use tokio::io::{Interest, unix::AsyncFd};

/// See the file's header.
#[derive(Debug)]
pub(in crate::io) struct QuietSocket {
    io: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// The system had no room for the last datagram.
    is_full: AtomicBool,
}

impl QuietSocket {
    /// Takes a socket that does not block.
    pub(in crate::io) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        let io = watched(socket, Interest::READABLE)?;
        Ok(Self { io, state, is_full: AtomicBool::new(false) })
    }

    async fn wait_for_room(self: Arc<Self>) -> io::Result<()> {
        let socket = watched(self.io.get_ref().try_clone()?, Interest::WRITABLE)?;
        let _room = socket.writable().await?;
        self.is_full.store(false, Ordering::Relaxed);
        Ok(())
    }
}

impl AsyncUdpSocket for QuietSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Room { socket: self, wait: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let sent = self.state.send(self.io.get_ref().into(), transmit);
        if sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.is_full.store(true, Ordering::Relaxed);
        }
        sent
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [io::IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut guard = ready!(self.io.poll_read_ready(context))?;
            let most = buffers.len().min(metas.len());
            let received = guard.try_io(|io| self.state.recv(io.get_ref().into(), buffers, metas));
            match received {
                Ok(Ok(count)) => {
                    // There were no more. The system reports the next one.
                    if count < most {
                        guard.clear_ready();
                    }
                    return Poll::Ready(Ok(count));
                }
                Ok(Err(error)) => return Poll::Ready(Err(error)),
                Err(_nothing_there) => {}
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// The socket, with one kind of its events.
#[expect(
    deprecated,
    reason = "the new form is unsafe, for descriptors that somebody else may close: a socket owns its own"
)]
fn watched(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

/// One connection's wait for room.
struct Room {
    socket: Arc<QuietSocket>,
    wait: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for Room {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.wait.is_none() && !self.socket.is_full.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }
        let socket = Arc::clone(&self.socket);
        let wait = self.wait.get_or_insert_with(|| Box::pin(socket.wait_for_room()));
        let room = ready!(wait.as_mut().poll(context));
        self.wait = None;
        Poll::Ready(room)
    }
}

impl fmt::Debug for Room {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Room").field("waits", &self.wait.is_some()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, io::IoSliceMut};

    use super::*;

    fn socket() -> Arc<QuietSocket> {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        Arc::new(QuietSocket::new(socket).unwrap())
    }

    #[tokio::test]
    async fn each_datagram_is_read_though_the_last_read_found_no_more() {
        let (one, two) = (socket(), socket());
        for byte in 0..3 {
            let contents = &[byte; 10];
            let destination = two.local_addr().unwrap();
            one.try_send(&Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None })
                .unwrap();
            let (mut memory, mut metas) = ([[0; 64]; 2], [RecvMeta::default(); 2]);
            let mut buffers = memory.each_mut().map(|memory| IoSliceMut::new(memory));
            let count = poll_fn(|context| two.poll_recv(context, &mut buffers, &mut metas)).await.unwrap();
            assert_eq!((count, memory[0][9]), (1, byte));
        }
    }

    #[tokio::test]
    async fn who_found_no_room_waits_for_it() {
        let socket = socket();
        let mut room = Arc::clone(&socket).create_io_poller();
        socket.is_full.store(true, Ordering::Relaxed);
        poll_fn(|context| room.as_mut().poll_writable(context)).await.unwrap();
        assert!(!socket.is_full.load(Ordering::Relaxed), "there is room");
    }
}
