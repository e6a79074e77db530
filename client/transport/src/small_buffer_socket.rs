//! A UDP socket for which quinn allocates no more receive buffer than the kernel can fill.
//!
//! quinn reserves 32 buffers of 64 packets for each endpoint, which is 13 MB with the default MTU. But generic receive
//! offload (GRO) merges packets into at most 64 KiB. Clients and brokers open a new endpoint for each retry, and the
//! allocator zeroes the memory that it reuses, so the unused part would cost both memory and CPU time.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use quinn::{
    AsyncUdpSocket, Endpoint, EndpointConfig, Runtime as _, TokioRuntime, UdpPoller,
    udp::{RecvMeta, Transmit},
};

/// The most bytes that the kernel returns as one datagram: the limit of UDP's length field.
const DATAGRAM_BYTES_MAX: u64 = 64 << 10;

/// Opens an endpoint for outgoing connections on `socket`.
///
/// # Errors
///
/// Returns an I/O error if the socket cannot be configured, or registered with the runtime.
pub fn open_endpoint(config: EndpointConfig, socket: UdpSocket) -> io::Result<Endpoint> {
    let socket = with_small_buffer(&config, TokioRuntime.wrap_udp_socket(socket)?);
    Endpoint::new_with_abstract_socket(config, None, socket, Arc::new(TokioRuntime))
}

/// Wraps the socket of an endpoint with this configuration.
pub fn with_small_buffer(config: &EndpointConfig, inner: Arc<dyn AsyncUdpSocket>) -> Arc<dyn AsyncUdpSocket> {
    let packets_per_buffer = DATAGRAM_BYTES_MAX.div_ceil(config.get_max_udp_payload_size()) as usize;
    Arc::new(SmallBufferSocket { inner, packets_per_buffer })
}

#[derive(Debug)]
struct SmallBufferSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    /// The size of one receive buffer, in packets of the maximum size.
    packets_per_buffer: usize,
}

impl AsyncUdpSocket for SmallBufferSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.inner.try_send(transmit)
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [io::IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(context, buffers, metas)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments().min(self.packets_per_buffer)
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
