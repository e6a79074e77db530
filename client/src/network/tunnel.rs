//! The client's end of a tunnel: a QUIC endpoint whose datagrams travel on a carrier instead of a UDP socket.
//!
//! ```text
//!   relayed connection ─► TunnelSocket ─► queue ─► task ─► carrier ─► relay
//!                      ◄─              ◄─ queue ◄─      ◄─
//! ```

use std::{
    convert::Infallible,
    io::{self, IoSliceMut},
    mem,
    net::{Ipv4Addr, SocketAddr},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

use quinn::{
    AsyncUdpSocket, ClientConfig, Connecting, Endpoint, TokioRuntime, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use sequor_transport::{
    quic,
    relay::{
        DATAGRAM_BYTES_MAX, TUNNEL_ADDRESS,
        framing::{Carrier, CarrierReader, CarrierWriter, FrameBatch},
    },
};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::{
    network::{connection_error::BrokerConnectionError, tls::server_name},
    protocol::BrokerId,
};

/// Maximum number of received datagrams that wait for QUIC. At the limit, the carrier is not read.
const INCOMING_DATAGRAMS_MAX: usize = 256;

/// The way to a broker that relays a connection of this client.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RelayRoute {
    /// The address of the relay: `host:port`.
    pub address: String,
    /// The protocol between the client and the relay.
    pub carrier: CarrierKind,
}

/// The protocol between a client and a relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CarrierKind {
    /// QUIC over UDP.
    Quic,
    /// TLS over TCP, for a path that does not pass UDP.
    Tcp,
}

/// An open tunnel. It closes after its relayed connection has closed, even if this handle is dropped earlier.
#[derive(Debug)]
pub(crate) struct Tunnel {
    pub(crate) endpoint: Endpoint,
    pub(crate) route: RelayRoute,
    failure: oneshot::Receiver<io::Error>,
}

impl Tunnel {
    /// Starts the connection to `broker` on a carrier whose relay has accepted the request.
    pub(crate) fn connect(
        carrier: Carrier,
        route: RelayRoute,
        broker: BrokerId,
        config: ClientConfig,
    ) -> Result<(Self, Connecting), BrokerConnectionError> {
        let (received, incoming) = mpsc::channel(INCOMING_DATAGRAMS_MAX);
        let socket = Arc::new(TunnelSocket {
            outgoing: Mutex::default(),
            outgoing_ready: Notify::new(),
            incoming: Mutex::new(incoming),
        });
        let endpoint = Endpoint::new_with_abstract_socket(
            quic::endpoint_config(DATAGRAM_BYTES_MAX),
            None,
            Arc::clone(&socket) as Arc<dyn AsyncUdpSocket>,
            Arc::new(TokioRuntime),
        );

        let endpoint = endpoint.map_err(BrokerConnectionError::Socket)?;
        let connecting = endpoint
            .connect_with(config, TUNNEL_ADDRESS, &server_name(broker))
            .map_err(|source| BrokerConnectionError::Connect { address: TUNNEL_ADDRESS, source })?;
        let (failed, failure) = oneshot::channel();
        let task_endpoint = endpoint.clone();
        tokio::spawn(async move {
            let Err(error) = tokio::select! {
                result = send_datagrams(&socket, carrier.writer) => result,
                result = receive_datagrams(carrier.reader, received) => result,
                () = task_endpoint.wait_idle() => return,
            };
            let _gone = failed.send(error);
        });
        Ok((Self { endpoint, route, failure }, connecting))
    }

    /// Completes when the carrier fails. QUIC would notice that only after its idle timeout.
    pub(crate) async fn wait_for_failure(&mut self) -> BrokerConnectionError {
        match (&mut self.failure).await {
            Ok(source) => BrokerConnectionError::Tunnel { address: self.route.address.clone(), source },
            // The relayed connection has ended first, and reports its own error.
            Err(_) => std::future::pending().await,
        }
    }
}

async fn send_datagrams(socket: &TunnelSocket, mut writer: CarrierWriter) -> io::Result<Infallible> {
    loop {
        socket.outgoing_ready.notified().await;
        let OutgoingQueue { batch, blocked_sender } = mem::take(&mut *socket.outgoing());
        blocked_sender.into_iter().for_each(Waker::wake);
        writer.write(batch).await?;
    }
}

async fn receive_datagrams(
    mut reader: CarrierReader,
    received: mpsc::Sender<Vec<u8>>,
) -> io::Result<Infallible> {
    loop {
        let datagram = reader.read_datagram().await?.to_vec();
        received.send(datagram).await.map_err(io::Error::other)?;
    }
}

/// The socket of an endpoint with one relayed connection.
#[derive(Debug)]
struct TunnelSocket {
    outgoing: Mutex<OutgoingQueue>,
    outgoing_ready: Notify,
    incoming: Mutex<mpsc::Receiver<Vec<u8>>>,
}

#[derive(Debug, Default)]
struct OutgoingQueue {
    batch: FrameBatch,
    /// The connection, if it waits because the batch is full.
    blocked_sender: Option<Waker>,
}

impl TunnelSocket {
    fn outgoing(&self) -> MutexGuard<'_, OutgoingQueue> {
        self.outgoing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AsyncUdpSocket for TunnelSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(QueuePoller(self))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let batch = &mut self.outgoing().batch;
        if batch.is_full() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        batch.push(transmit.contents);
        self.outgoing_ready.notify_one();
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut incoming = self.incoming.lock().unwrap_or_else(PoisonError::into_inner);
        // A closed tunnel is silent here, because quinn would log an error. `Tunnel::wait_for_failure` reports it.
        let Poll::Ready(Some(datagram)) = incoming.poll_recv(context) else { return Poll::Pending };
        let len = datagram.len();
        buffers[0][..len].copy_from_slice(&datagram);
        metas[0] = RecvMeta { addr: TUNNEL_ADDRESS, len, stride: len, ecn: None, dst_ip: None };
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv4Addr::UNSPECIFIED, 0).into())
    }
}

/// Waits until the outgoing queue has room.
#[derive(Debug)]
struct QueuePoller(Arc<TunnelSocket>);

impl UdpPoller for QueuePoller {
    fn poll_writable(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut outgoing = self.0.outgoing();
        if !outgoing.batch.is_full() {
            return Poll::Ready(Ok(()));
        }
        outgoing.blocked_sender = Some(context.waker().clone());
        Poll::Pending
    }
}
