//! A raw QUIC client that can send any bytes to a broker with any certificate, and observes exactly what comes back.

use std::{path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use quinn::{
    ClientConfig, Connecting, Connection, ConnectionError, Endpoint, ReadError, RecvStream, SendStream,
    crypto::rustls::QuicClientConfig,
};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use sequor_broker::{io::tls::server_name, testing::Cluster};
use sequor_client::protocol::{
    ALPN_CLIENT, BrokerId, ClientHello, RequestId, RequestMetadata, Response, ServerHello, StreamKind,
    VERSION,
    frame::{Frame, FrameDecoder, RawFrame, encode_client_hello, encode_request},
};
use sequor_transport::quic::{self, QuicEndpointRole};
use tokio::time::timeout;

/// Timeout for any response.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The client certificate to present, if any: the directory of a cluster, and a file stem in it.
pub(crate) type ClientCert<'a> = Option<(&'a Path, &'a str)>;

/// How the broker ended a stream or a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The broker closed the connection with this code and reason.
    Closed(u64, String),
    /// TLS failed during or right after the handshake, with this alert.
    Alert(u8),
    /// The broker reset the stream with this code. The connection stays open.
    Reset(u64),
    /// The broker finished the stream. The connection stays open.
    Finished,
}

/// A bidirectional stream with a frame decoder.
pub(crate) struct Stream {
    pub(crate) send: SendStream,
    recv: RecvStream,
    decoder: FrameDecoder,
}

/// Opens a connection without sending anything. The handshake may still turn out to have failed.
pub(crate) async fn connect(
    cluster: &Cluster,
    broker: BrokerId,
    alpn: &[u8],
    client_cert: ClientCert<'_>,
) -> Result<Connection, CloseReason> {
    let socket = quic::bind_socket("127.0.0.1:0").unwrap();
    let runtime = Arc::new(quinn::TokioRuntime);
    let endpoint = Endpoint::new(quic::endpoint_config(quic::MTU), None, socket, runtime).unwrap();
    let connecting = dial(&endpoint, cluster, broker, client_config(cluster, alpn, client_cert));
    with_timeout(connecting).await.map_err(|error| close_reason_of(&error))
}

/// Starts a handshake.
pub(crate) fn dial(
    endpoint: &Endpoint,
    cluster: &Cluster,
    broker: BrokerId,
    mut config: ClientConfig,
) -> Connecting {
    let (_, address) = cluster.dir().brokers().iter().find(|(found, _)| *found == broker).unwrap();
    let address = address.as_socket_addr().unwrap();
    config.transport_config(quic::direct_transport_config(
        QuicEndpointRole::Client,
        quic::QuicSettings::default(),
        address,
    ));
    endpoint.connect_with(config, address, &server_name(broker)).unwrap()
}

/// Returns a QUIC configuration that requests this ALPN protocol and presents this certificate.
pub(crate) fn client_config(cluster: &Cluster, alpn: &[u8], client_cert: ClientCert<'_>) -> ClientConfig {
    ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls_config(cluster, alpn, client_cert)).unwrap()))
}

/// Returns a TLS configuration that requests this ALPN protocol and presents this certificate.
pub(crate) fn tls_config(
    cluster: &Cluster,
    alpn: &[u8],
    client_cert: ClientCert<'_>,
) -> rustls::ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(cluster.dir().path().join("ca-peers.pem")).unwrap()).unwrap();
    let builder = rustls::ClientConfig::builder_with_provider(sequor_transport::crypto::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots);
    let mut tls = match client_cert {
        Some((dir, name)) => {
            let certificate = CertificateDer::from_pem_file(dir.join(format!("{name}.pem"))).unwrap();
            let key = PrivateKeyDer::from_pem_file(dir.join(format!("{name}.key"))).unwrap();
            builder.with_client_auth_cert(vec![certificate], key).unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    tls.alpn_protocols = vec![alpn.to_vec()];
    tls
}

/// Connects as a valid client of this cluster, without sending a hello.
pub(crate) async fn connect_as_client(cluster: &Cluster, broker: BrokerId) -> Connection {
    let client_cert = Some((cluster.dir().path(), "client"));
    connect(cluster, broker, ALPN_CLIENT, client_cert).await.expect("a client of this cluster")
}

/// Returns a valid client hello for this cluster.
pub(crate) fn hello(cluster: &Cluster) -> ClientHello {
    ClientHello {
        version_min: VERSION,
        version_max: VERSION,
        cluster: cluster.dir().cluster_id(),
        timeline: None,
        software: "raw".into(),
        impersonates: None,
    }
}

/// Connects and exchanges hellos. Returns the connection, its control stream and the broker's hello.
pub(crate) async fn connect_with_hello(
    cluster: &Cluster,
    broker: BrokerId,
) -> (Connection, Stream, ServerHello) {
    let connection = connect_as_client(cluster, broker).await;
    let mut control = Stream::open(&connection, StreamKind::Control as u8).await;
    control.write(&bytes_of(encode_client_hello(&hello(cluster)).unwrap())).await;
    let response = control.next_frame().await.unwrap().into_server_hello().unwrap();
    (connection, control, response)
}

/// Waits until the broker closes the connection, and returns the reason.
pub(crate) async fn wait_for_close(connection: &Connection) -> CloseReason {
    close_reason_of(&with_timeout(connection.closed()).await)
}

fn close_reason_of(error: &ConnectionError) -> CloseReason {
    match error {
        ConnectionError::ApplicationClosed(close) => CloseReason::Closed(
            close.error_code.into_inner(),
            String::from_utf8_lossy(&close.reason).into_owned(),
        ),
        ConnectionError::ConnectionClosed(close) => {
            let code = u64::from(close.error_code);
            assert_eq!(code >> 8, 1, "expected a TLS alert: {close:?}");
            CloseReason::Alert(code as u8)
        }
        other => panic!("the connection was not closed by the broker: {other:?}"),
    }
}

impl Stream {
    /// Opens a stream, and writes its kind as the first byte.
    pub(crate) async fn open(connection: &Connection, kind: u8) -> Self {
        let (mut send, recv) = connection.open_bi().await.unwrap();
        send.write_all(&[kind]).await.unwrap();
        Self { send, recv, decoder: FrameDecoder::new() }
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) {
        with_timeout(self.send.write_all(bytes)).await.unwrap();
    }

    /// Returns the next frame, or the reason why the stream or its connection ended.
    pub(crate) async fn next_frame(&mut self) -> Result<RawFrame, CloseReason> {
        loop {
            if let Some(frame) = self.decoder.next().unwrap() {
                return Ok(frame);
            }
            match with_timeout(self.recv.read_chunk(usize::MAX, true)).await {
                Ok(Some(chunk)) => self.decoder.push(chunk.bytes),
                Ok(None) => return Err(CloseReason::Finished),
                Err(ReadError::Reset(code)) => return Err(CloseReason::Reset(code.into_inner())),
                Err(ReadError::ConnectionLost(error)) => return Err(close_reason_of(&error)),
                Err(other) => panic!("{other:?}"),
            }
        }
    }

    /// Returns the next response.
    pub(crate) async fn next_response(&mut self) -> Response {
        self.next_frame()
            .await
            .expect("a response arrives")
            .into_response()
            .expect("the response can be decoded")
            .1
    }
}

/// Encodes a request with this id.
pub(crate) fn request(id: u64, request: &sequor_client::protocol::Request) -> Vec<u8> {
    let context = RequestMetadata { timeout_ms: 10_000, ..RequestMetadata::default() };
    bytes_of(encode_request(RequestId(id), &context, request).unwrap())
}

/// Returns the bytes of a frame.
pub(crate) fn bytes_of(frame: Frame) -> Vec<u8> {
    frame.into_chunks().flat_map(Bytes::into_iter).collect()
}

/// Changes the header of a frame, and recomputes its checksum.
pub(crate) fn with_changed_header(mut frame: Vec<u8>, change: impl FnOnce(&mut [u8])) -> Vec<u8> {
    change(&mut frame[..18]);
    let body = u32::from_le_bytes(frame[14..18].try_into().unwrap()) as usize;
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&frame[..18]);
    hasher.update(&frame[22..22 + body]);
    frame[18..22].copy_from_slice(&hasher.finalize().to_le_bytes());
    frame
}

async fn with_timeout<T>(wait: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, wait).await.expect("the broker responds in time")
}
