//! A quinn UDP socket that avoids needless wakeups.
//!
//! tokio's socket always registers for writability too, and the kernel reports writability after each datagram sent.
//! That would wake an idle broker as often as its heartbeats do. So this socket registers only for readability, and
//! waits for writability only while the send buffer is full, which is rare.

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

/// A UDP socket that polls for writability only while its send buffer is full.
#[derive(Debug)]
pub(in crate::io) struct LowWakeupSocket {
    io: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// Whether the last send failed because the send buffer was full.
    is_send_buffer_full: AtomicBool,
}

impl LowWakeupSocket {
    /// Wraps a non-blocking socket.
    pub(in crate::io) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        let io = register(socket, Interest::READABLE)?;
        Ok(Self { io, state, is_send_buffer_full: AtomicBool::new(false) })
    }

    async fn wait_writable(self: Arc<Self>) -> io::Result<()> {
        let socket = register(self.io.get_ref().try_clone()?, Interest::WRITABLE)?;
        let _ready = socket.writable().await?;
        self.is_send_buffer_full.store(false, Ordering::Relaxed);
        Ok(())
    }
}

impl AsyncUdpSocket for LowWakeupSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller { socket: self, writable_future: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let sent = self.state.send(self.io.get_ref().into(), transmit);
        if sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.is_send_buffer_full.store(true, Ordering::Relaxed);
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
            let capacity = buffers.len().min(metas.len());
            let received = guard.try_io(|io| self.state.recv(io.get_ref().into(), buffers, metas));
            match received {
                Ok(Ok(count)) => {
                    // A partial batch means that the receive queue is drained. The kernel will report the next
                    // datagram.
                    if count < capacity {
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

/// Registers the socket with the runtime for one kind of readiness.
#[expect(
    deprecated,
    reason = "the replacement is unsafe because other code might close the descriptor, but a socket owns its descriptor"
)]
fn register(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

/// One connection's poller for writability.
struct WritablePoller {
    socket: Arc<LowWakeupSocket>,
    writable_future: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl UdpPoller for WritablePoller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.writable_future.is_none() && !self.socket.is_send_buffer_full.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }
        let socket = Arc::clone(&self.socket);
        let wait = self.writable_future.get_or_insert_with(|| Box::pin(socket.wait_writable()));
        let result = ready!(wait.as_mut().poll(context));
        self.writable_future = None;
        Poll::Ready(result)
    }
}

impl fmt::Debug for WritablePoller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WritablePoller")
            .field("waits", &self.writable_future.is_some())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, io::IoSliceMut};

    use super::*;

    fn socket() -> Arc<LowWakeupSocket> {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        Arc::new(LowWakeupSocket::new(socket).unwrap())
    }

    #[tokio::test]
    async fn datagram_is_received_after_the_queue_was_drained() {
        let one = socket();
        let two = socket();
        for byte in 0..3 {
            let contents = &[byte; 10];
            let destination = two.local_addr().unwrap();
            one.try_send(&Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None })
                .unwrap();
            let mut memory = [[0; 64]; 2];
            let mut metas = [RecvMeta::default(); 2];
            let mut buffers = memory.each_mut().map(|memory| IoSliceMut::new(memory));
            let count = poll_fn(|context| two.poll_recv(context, &mut buffers, &mut metas)).await.unwrap();
            assert_eq!((count, memory[0][9]), (1, byte));
        }
    }

    #[tokio::test]
    async fn full_socket_waits_until_it_is_writable() {
        let socket = socket();
        let mut poller = Arc::clone(&socket).create_io_poller();
        socket.is_send_buffer_full.store(true, Ordering::Relaxed);
        poll_fn(|context| poller.as_mut().poll_writable(context)).await.unwrap();
        assert!(!socket.is_send_buffer_full.load(Ordering::Relaxed), "the socket is writable");
    }
}
