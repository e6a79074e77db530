//! A wrapper around the broker's UDP socket that counts its traffic.
//!
//! Packets are the main cost of replicating many small entries, so a broker reports how many it sends. The counters are
//! updated once per system call, which costs a thousand times as much as the update. Only the broker's thread updates
//! them, and it reads them once per event-loop iteration.

use std::{
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
};

use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};

use crate::core::SocketStats;

/// A UDP socket with traffic counters.
#[derive(Debug)]
pub(in crate::io) struct CountedSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    sent: TrafficCounters,
    received: TrafficCounters,
    is_receiving: AtomicBool,
}

/// The traffic in one direction.
#[derive(Debug, Default)]
struct TrafficCounters {
    syscalls: AtomicU64,
    datagrams: AtomicU64,
    bytes: AtomicU64,
}

impl TrafficCounters {
    /// Counts the datagrams and bytes of one system call.
    fn record_syscall(&self, datagrams: usize, bytes: usize) {
        self.syscalls.fetch_add(1, Ordering::Relaxed);
        self.datagrams.fetch_add(datagrams as u64, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

impl CountedSocket {
    pub(in crate::io) fn new(inner: Arc<dyn AsyncUdpSocket>) -> Self {
        Self {
            inner,
            sent: TrafficCounters::default(),
            received: TrafficCounters::default(),
            is_receiving: true.into(),
        }
    }

    /// Leaves all further datagrams to the other users of the inner socket.
    pub(in crate::io) fn stop_receiving(&self) {
        self.is_receiving.store(false, Ordering::Relaxed);
    }

    /// Returns the total traffic so far.
    pub(in crate::io) fn traffic(&self) -> SocketStats {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        SocketStats {
            send_calls: read(&self.sent.syscalls),
            datagrams_sent: read(&self.sent.datagrams),
            bytes_sent: read(&self.sent.bytes),
            receive_calls: read(&self.received.syscalls),
            datagrams_received: read(&self.received.datagrams),
            bytes_received: read(&self.received.bytes),
        }
    }
}

/// Returns the number of datagrams in a buffer that the kernel splits into segments (GSO or GRO).
fn datagram_count(bytes: usize, segment: usize) -> usize {
    // An empty datagram counts, too.
    if segment == 0 { 1 } else { bytes.div_ceil(segment).max(1) }
}

impl AsyncUdpSocket for CountedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.inner.try_send(transmit)?;
        let bytes = transmit.contents.len();
        self.sent.record_syscall(datagram_count(bytes, transmit.segment_size.unwrap_or(bytes)), bytes);
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if !self.is_receiving.load(Ordering::Relaxed) {
            return Poll::Pending;
        }

        let received = self.inner.poll_recv(context, buffers, metas);
        if let Poll::Ready(Ok(count)) = received {
            let metas = &metas[..count];
            let arrived = metas.iter().map(|meta| datagram_count(meta.len, meta.stride)).sum();
            self.received.record_syscall(arrived, metas.iter().map(|meta| meta.len).sum());
        }
        received
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, net::UdpSocket};

    use quinn::{Runtime as _, TokioRuntime};

    use super::*;

    #[tokio::test]
    async fn counts_calls_datagrams_and_bytes() {
        let bind = || {
            let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
            socket.set_nonblocking(true).unwrap();
            Arc::new(CountedSocket::new(TokioRuntime.wrap_udp_socket(socket).unwrap()))
        };
        let one = bind();
        let two = bind();
        let destination = two.local_addr().unwrap();
        let contents = &[7; 10];
        let transmit = Transmit { destination, ecn: None, contents, segment_size: None, src_ip: None };
        let mut poller = Arc::clone(&one).create_io_poller();
        poll_fn(|context| poller.as_mut().poll_writable(context)).await.unwrap();
        one.try_send(&transmit).unwrap();

        let sent = one.traffic();
        assert_eq!(
            (sent.send_calls, sent.datagrams_sent, sent.bytes_sent, sent.receive_calls),
            (1, 1, 10, 0)
        );

        let mut memory = [0; 64];
        let mut metas = [RecvMeta::default()];
        let buffers = &mut [IoSliceMut::new(&mut memory)];
        poll_fn(|context| two.poll_recv(context, buffers, &mut metas)).await.unwrap();
        let received = two.traffic();
        assert_eq!(
            (received.receive_calls, received.datagrams_received, received.bytes_received),
            (1, 1, 10)
        );
        assert_eq!(received.send_calls, 0);
    }

    #[test]
    fn segmented_buffer_counts_as_one_datagram_per_segment() {
        assert_eq!(datagram_count(0, 0), 1);
        assert_eq!(datagram_count(1200, 1200), 1);
        assert_eq!(datagram_count(1201, 1200), 2);
        assert_eq!(datagram_count(5, 0), 1);
    }
}
