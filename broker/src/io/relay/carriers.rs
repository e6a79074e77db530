//! Accepts and authenticates carriers, on the relay's thread.
//!
//! A carrier has [`HANDSHAKE_TIMEOUT`] for its first byte, and again for TLS and its request. If too many TCP
//! handshakes are in progress, the oldest is closed. So idle connections neither exhaust the file descriptors nor lock
//! real clients out. QUIC carriers count towards the handshake limits of the broker's listener.
//!
//! If the TCP port is taken, the broker still runs, and retries. A quorum must not depend on a fallback for clients.

use std::{
    collections::VecDeque,
    io,
    net::{IpAddr, SocketAddr},
    rc::Rc,
    sync::{Arc, atomic::Ordering},
};

use quinn::{Incoming, crypto::rustls::QuicServerConfig};
use rustls::pki_types::CertificateDer;
use sequor_protocol::relay::ALPN_RELAY;
use sequor_transport::{
    quic::QuicEndpointRole,
    relay::{self, TunnelLayer, framing::Carrier},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
    task::{JoinHandle, spawn_local, yield_now},
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

use super::{QuicCarrier, RelayContext, tunnel::Tunnels};
use crate::io::{
    error_chain::format_error_chain,
    limits::{HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, TCP_ACCEPT_BACKOFF, TCP_BIND_BACKOFF},
    tls::certificate_chain_of,
};

/// The `tracing` target of this module's log lines.
pub(super) const LOG_TARGET: &str = module_path!();

/// A carrier whose TLS handshake has succeeded.
pub(super) struct AuthenticatedCarrier {
    pub(super) carrier: Carrier,
    /// The certificates that the client has presented.
    pub(super) cert_chain: Vec<CertificateDer<'static>>,
    /// The IP address of this broker at which the carrier has arrived, if it is known.
    pub(super) local_ip: Option<IpAddr>,
}

/// Accepts carriers of both kinds until the future is dropped.
pub(super) async fn accept(context: RelayContext, mut quic_carriers: mpsc::Receiver<QuicCarrier>) {
    let tunnels = Rc::new(Tunnels::new(context));
    spawn_local(accept_tcp(Rc::clone(&tunnels)));
    while let Some(QuicCarrier { incoming, handshake_guard }) = quic_carriers.recv().await {
        let tunnels = Rc::clone(&tunnels);
        spawn_local(async move {
            let _handshake = handshake_guard;
            open_tunnel(&tunnels, incoming.remote_address(), authenticate_quic(&tunnels.context, incoming))
                .await;
        });
    }
}

async fn accept_tcp(tunnels: Rc<Tunnels>) {
    let listener = listen(&tunnels.context).await;
    let handshakes_max = HANDSHAKES_MAX.min(tunnels.context.sockets_max);
    let mut handshakes = VecDeque::<JoinHandle<()>>::new();
    loop {
        let (stream, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept a TCP connection");
                sleep(TCP_ACCEPT_BACKOFF).await;
                continue;
            }
        };

        handshakes.retain(|handshake| !handshake.is_finished());
        if handshakes.len() >= handshakes_max
            && let Some(oldest) = handshakes.pop_front()
        {
            oldest.abort();
            tunnels.context.metrics.rejected_tunnel_count.fetch_add(1, Ordering::Relaxed);
        }

        let tunnels = Rc::clone(&tunnels);
        handshakes.push_back(spawn_local(async move {
            // The health checks of load balancers connect and close. They are not worth a log line.
            let is_probe = matches!(
                timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut [0])).await,
                Ok(Ok(0) | Err(_)) | Err(_)
            );
            if !is_probe {
                open_tunnel(&tunnels, address, authenticate_tcp(&tunnels.context, stream)).await;
            }
        }));

        // Let the aborted handshake release its descriptor, and let the tunnels run.
        yield_now().await;
    }
}

/// Binds the TCP port, and retries until that succeeds.
async fn listen(context: &RelayContext) -> TcpListener {
    let address = context.local_address;
    let mut has_failed = false;
    loop {
        let bound = relay::tcp_listener(address);
        context.metrics.is_listening_on_tcp.store(bound.is_ok(), Ordering::Relaxed);
        match bound {
            Ok(listener) => {
                if has_failed {
                    tracing::info!(%address, "listening on TCP now");
                }
                return listener;
            }
            Err(error) if !has_failed => tracing::warn!(%address, %error,
                "cannot listen on TCP: clients without UDP cannot reach this broker until the port is free"),
            Err(_) => {}
        }

        has_failed = true;
        sleep(TCP_BIND_BACKOFF).await;
    }
}

/// Runs the handshake of a carrier, and starts its tunnel.
async fn open_tunnel(
    tunnels: &Rc<Tunnels>,
    address: SocketAddr,
    authenticate: impl Future<Output = io::Result<AuthenticatedCarrier>>,
) {
    let open = async { tunnels.open(authenticate.await?, address).await };
    let opened =
        timeout(HANDSHAKE_TIMEOUT, Box::pin(open)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    if let Err(error) = opened {
        tunnels.context.metrics.rejected_tunnel_count.fetch_add(1, Ordering::Relaxed);
        tracing::info!(%address, error = format_error_chain(&error), "opened no tunnel for a client");
    }
}

async fn authenticate_tcp(context: &RelayContext, stream: TcpStream) -> io::Result<AuthenticatedCarrier> {
    relay::configure_low_latency_tcp(&stream)?;
    let local_ip = Some(stream.local_addr()?.ip());
    let acceptor = TlsAcceptor::from(context.tls.borrow().relay_config());
    let stream = acceptor.accept(stream).await?;
    let (_, session) = stream.get_ref();

    // Unlike QUIC, TLS over TCP accepts a client that offers no protocol at all.
    if session.alpn_protocol() != Some(ALPN_RELAY) {
        return Err(io::Error::other("the client did not request the relay protocol (ALPN)"));
    }
    let cert_chain = session.peer_certificates().unwrap_or_default().to_vec();
    Ok(AuthenticatedCarrier { carrier: Carrier::from_stream(stream), cert_chain, local_ip })
}

/// Accepts a QUIC carrier. quinn runs a connection on the runtime that accepts it, which is the relay's.
async fn authenticate_quic(context: &RelayContext, incoming: Incoming) -> io::Result<AuthenticatedCarrier> {
    let crypto = QuicServerConfig::try_from(context.tls.borrow().relay_config());
    let mut server = context.quic_server_config.clone();
    server.crypto = Arc::new(crypto.expect("the provider supports QUIC's initial cipher suite"));
    server
        .transport_config(TunnelLayer::Carrier.transport_config(QuicEndpointRole::Broker, context.settings));
    let connection = incoming.accept_with(Arc::new(server))?.await?;
    let (writer, reader) = connection.accept_bi().await?;
    let cert_chain = certificate_chain_of(&connection);
    let local_ip = connection.local_ip();
    Ok(AuthenticatedCarrier { carrier: Carrier::new(reader, writer), cert_chain, local_ip })
}
