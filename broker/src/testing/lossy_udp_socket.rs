//! The UDP socket of a broker in a test cluster. This is the only place where datagrams are dropped.
//!
//! A dropped outgoing datagram is reported to the broker as sent. A dropped incoming datagram is replaced by an empty
//! one, which QUIC ignores. QUIC therefore observes the same as on a lossy network.

use std::{
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use sequor_protocol::BrokerId;

use super::network_faults::TestClusterNetwork;

/// A socket that drops datagrams according to the rules of a [`TestClusterNetwork`].
#[derive(Debug)]
pub(super) struct LossySocket {
    pub(super) broker: BrokerId,
    pub(super) network: Arc<TestClusterNetwork>,
    pub(super) inner: Arc<dyn AsyncUdpSocket>,
}

impl AsyncUdpSocket for LossySocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.network.allows_outgoing(self.broker, transmit.destination) {
            self.inner.try_send(transmit)
        } else {
            Ok(())
        }
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = self.inner.poll_recv(context, buffers, metas);
        if let Poll::Ready(Ok(count)) = received {
            let arrived = metas.iter_mut().take(count);
            for lost in arrived.filter(|meta| !self.network.allows_incoming(self.broker, meta.addr)) {
                lost.len = 0;
            }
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

    const ONE: BrokerId = BrokerId(1);
    const TWO: BrokerId = BrokerId(2);

    /// Sends a datagram from `sender`, and returns the lengths of the datagrams that `socket` receives.
    async fn send_and_receive_lengths(socket: &LossySocket, sender: &UdpSocket) -> Vec<usize> {
        sender.send_to(b"datagram", socket.local_addr().unwrap()).unwrap();
        let mut memory = [0; 64];
        let mut metas = [RecvMeta::default()];
        let buffers = &mut [IoSliceMut::new(&mut memory)];
        let count = poll_fn(|context| socket.poll_recv(context, buffers, &mut metas)).await.unwrap();
        metas[..count].iter().map(|meta| meta.len).collect()
    }

    #[tokio::test]
    async fn partition_also_drops_incoming_datagrams() {
        let bind = || UdpSocket::bind("127.0.0.1:0").unwrap();
        let own = bind();
        let peer = bind();
        let client = bind();
        let addresses = [(ONE, own.local_addr().unwrap()), (TWO, peer.local_addr().unwrap())];
        let network = Arc::new(TestClusterNetwork::new(&addresses.map(|(id, address)| (id, address.into()))));
        own.set_nonblocking(true).unwrap();
        let inner = TokioRuntime.wrap_udp_socket(own).unwrap();
        let socket = LossySocket { broker: ONE, network: Arc::clone(&network), inner };

        assert_eq!(send_and_receive_lengths(&socket, &peer).await, [8]);
        network.set_partition(&[ONE]);
        assert_eq!(send_and_receive_lengths(&socket, &peer).await, [0]);
        assert_eq!(
            send_and_receive_lengths(&socket, &client).await,
            [8],
            "a partition does not affect clients"
        );
    }
}
