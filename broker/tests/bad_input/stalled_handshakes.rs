//! Clients that stall: a handshake that never completes, and a connection without a hello. A broker reserves a slot for
//! each for five seconds. These tests fail if a slot is not released.

use std::{
    io::{self, IoSliceMut},
    net::{SocketAddr, UdpSocket},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use quinn::{
    AsyncUdpSocket, Connecting, ConnectionError, Endpoint, EndpointConfig, Runtime as _, TokioRuntime,
    UdpPoller,
    udp::{RecvMeta, Transmit},
};
use sequor_broker::{setup::CertificateValidity, testing::Cluster};
use sequor_client::protocol::{
    ALPN_CLIENT, BrokerId, GetStatusRequest, StreamKind, frame::encode_client_hello,
};

use super::{BUSY, CONNECTIONS_MAX, TOO_SLOW, health_probe::Canary, start};
use crate::{
    harness::run_with_timeout,
    raw_client::{
        CloseReason, Stream, bytes_of, client_config, connect, connect_as_client, connect_with_hello, dial,
        hello, wait_for_close,
    },
};

const BROKER: BrokerId = BrokerId(1);
/// Number of extra connection slots for administrators when all others are in use.
const ADMIN_EXTRA_SLOTS: usize = 8;
/// The broker's timeout for a handshake, and for a hello.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Tolerance for a busy machine.
const SLACK: Duration = Duration::from_secs(5);
/// Number of handshakes that are started at once: as many as a socket's buffer holds. A broker has at most 256 in
/// progress.
const BURST: usize = 100;
/// Maximum number of handshakes to start while none is rejected.
const ATTEMPTS: usize = 3000;
/// Pause between two attempts of a rejected client.
const PAUSE: Duration = Duration::from_millis(20);

/// A socket that receives only QUIC Retry packets. Its handshakes pass address validation like those of a real client,
/// but never complete.
#[derive(Debug)]
struct RetryOnlySocket {
    inner: Arc<dyn AsyncUdpSocket>,
    is_muted: AtomicBool,
}

impl RetryOnlySocket {
    fn bind() -> Arc<Self> {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        let inner = TokioRuntime.wrap_udp_socket(socket).unwrap();
        Arc::new(Self { inner, is_muted: AtomicBool::new(false) })
    }
}

impl AsyncUdpSocket for RetryOnlySocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.is_muted.load(Ordering::Relaxed) { Ok(()) } else { self.inner.try_send(transmit) }
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = self.inner.poll_recv(context, buffers, metas);
        if let Poll::Ready(Ok(count)) = received {
            for (meta, buffer) in metas.iter_mut().zip(buffers).take(count) {
                // A long header of type 3 is a Retry.
                if buffer[0] >> 4 != 0xf {
                    meta.len = 0;
                }
            }
        }
        received
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }
}

fn endpoint(socket: Arc<dyn AsyncUdpSocket>) -> Endpoint {
    let config = EndpointConfig::default();
    let runtime = Arc::new(TokioRuntime);
    Endpoint::new_with_abstract_socket(config, None, socket, runtime).unwrap()
}

/// Starts a handshake with a valid client certificate.
fn handshake(endpoint: &Endpoint, cluster: &Cluster) -> Connecting {
    let client_cert = Some((cluster.dir().path(), "client"));
    dial(endpoint, cluster, BROKER, client_config(cluster, ALPN_CLIENT, client_cert))
}

#[test]
fn stalled_handshakes_time_out_and_release_their_slots() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let mut canary = Canary::new(&cluster).await;
        canary.assert_served_after("nothing yet").await;
        let retry_only = RetryOnlySocket::bind();
        let silent = endpoint(retry_only.clone());
        let new_client =
            endpoint(TokioRuntime.wrap_udp_socket(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap());
        let mut stalled = Vec::new();
        let rejected = loop {
            assert!(stalled.len() < ATTEMPTS, "no handshake is rejected");
            stalled.extend((0..BURST).map(|_| handshake(&silent, &cluster)));
            canary.assert_served_after("many stalled handshakes").await;
            if let Err(error) = handshake(&new_client, &cluster).await {
                break error;
            }
        };
        let ConnectionError::ConnectionClosed(close) = &rejected else { panic!("{rejected:?}") };
        assert_eq!(u64::from(close.error_code), 2, "rejected, because all slots are in use: {close}");

        // Stop the stalled handshakes from retransmitting, which would start them again.
        retry_only.is_muted.store(true, Ordering::Relaxed);
        let start = Instant::now();
        while let Err(rejected) = handshake(&new_client, &cluster).await {
            assert!(
                start.elapsed() < HANDSHAKE_TIMEOUT + SLACK,
                "stalled handshakes still block new clients: {rejected}"
            );
            canary.assert_served_after("no end").await;
            tokio::time::sleep(PAUSE).await;
        }
        Canary::assert_new_client_can_read(&cluster).await;
        drop(stalled);
        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}

#[test]
fn connections_without_a_hello_time_out_and_release_their_slots() {
    run_with_timeout(async {
        let cluster = start(1).await;
        let mut canary = Canary::new(&cluster).await;
        cluster.dir().add_client("silent", CertificateValidity::default()).unwrap();

        let silent_client = || async {
            let client_cert = Some((cluster.dir().path(), "silent"));
            connect(&cluster, BROKER, ALPN_CLIENT, client_cert).await.expect("a client of this cluster")
        };
        for round in 0..2 {
            // The broker may not have seen yet that the clients of the last round are gone.
            while canary.client.call(GetStatusRequest).await.unwrap().health.connections.clients > 1 {}

            let start = Instant::now();
            let mut silent = Vec::new();
            for number in 1..CONNECTIONS_MAX {
                let connection = silent_client().await;
                // Some clients send nothing, some the first byte, and some half of a hello.
                let hello = bytes_of(encode_client_hello(&hello(&cluster)).unwrap());
                let partial_hello = match number % 3 {
                    0 => None,
                    1 => Some(&hello[..0]),
                    _ => Some(&hello[..hello.len() / 2]),
                };
                let mut stream = None;
                if let Some(partial_hello) = partial_hello {
                    let mut opened = Stream::open(&connection, StreamKind::Control as u8).await;
                    opened.write(partial_hello).await;
                    stream = Some(opened);
                }
                silent.push((connection, stream));
            }

            let too_many = CloseReason::Closed(BUSY, "too many clients are connected".into());
            assert_eq!(wait_for_close(&silent_client().await).await, too_many);

            // Administrators can still connect to investigate.
            let mut administrators = Vec::new();
            for _ in 0..ADMIN_EXTRA_SLOTS {
                administrators.push(connect_with_hello(&cluster, BROKER).await);
            }
            assert_eq!(wait_for_close(&connect_as_client(&cluster, BROKER).await).await, too_many);
            drop(administrators);
            canary.assert_served_after("silence").await;

            for (connection, _stream) in silent {
                let reason = "the client did not complete the handshake within 5 seconds".to_owned();
                assert_eq!(
                    wait_for_close(&connection).await,
                    CloseReason::Closed(TOO_SLOW, reason),
                    "in round {round}"
                );
            }

            assert!(start.elapsed() < HANDSHAKE_TIMEOUT + SLACK, "{:?}", start.elapsed());
            Canary::assert_new_client_can_read(&cluster).await;
        }

        canary.assert_nothing_lost().await;
        cluster.stop().await.unwrap();
    });
}
