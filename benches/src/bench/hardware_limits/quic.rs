//! Measures QUIC over loopback with sequor's transport settings: two threads, each with its own runtime, connected by a
//! socket.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use hdrhistogram::Histogram;
use quinn::{
    ClientConfig, Endpoint, ServerConfig, TokioRuntime,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer},
    version::TLS13,
};
use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_transport::{
    crypto,
    quic::{self, MTU, QuicEndpointRole, QuicSettings},
};
use tokio::runtime::{self, Runtime};

use super::super::latency_recorder::{micros, new_latency_histogram};

/// Duration of each measurement.
const MEASURE_DURATION: Duration = Duration::from_millis(500);
/// Size of the ping message in bytes.
const PING_BYTES: usize = 256;
/// Size in bytes of one write in the throughput measurement.
const CHUNK_BYTES: usize = 256 << 10;
/// The server name in the benchmark's TLS certificate.
const NAME: &str = "limits.sequor";

/// Adds a description of the failed operation to an error.
fn with_context<T, E>(what: &'static str, result: Result<T, E>) -> Result<T, CliError>
where
    E: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    result.map_err(|error| {
        CliExitCode::Error.with_message(format!("QUIC over loopback: {what}")).caused_by(&*error.into())
    })
}

/// Returns the round-trip latencies of a small message, and the one-way throughput in bytes per second.
pub(super) fn measure_latency_and_throughput() -> Result<(Histogram<u64>, f64), CliError> {
    let certified =
        with_context("cannot generate a certificate", rcgen::generate_simple_self_signed([NAME.to_owned()]))?;
    let certificate = certified.cert.der().clone();
    let key = PrivatePkcs8KeyDer::from(certified.signing_key.serialize_der());
    let listening = quic::bind_socket(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    let socket = with_context("cannot open a socket", listening)?;
    let address = with_context("cannot open a socket", socket.local_addr())?;
    let server = server_config(certificate.clone(), key.into(), address)?;
    let serving = thread::spawn(move || {
        with_context("cannot start a runtime", runtime())?.block_on(run_echo_server(socket, server))
    });
    let client_result = with_context("cannot start a runtime", runtime())?
        .block_on(run_client(address, client_config(certificate, address)?));
    let server_result = serving.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    let latency = client_result?;
    Ok((latency, server_result?))
}

fn runtime() -> io::Result<Runtime> {
    runtime::Builder::new_current_thread().enable_all().build()
}

fn server_config(
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
    address: SocketAddr,
) -> Result<ServerConfig, CliError> {
    let provider = crypto::provider();
    let builder = rustls::ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
    let builder = with_context("cannot set up TLS", builder)?.with_no_client_auth();
    let tls = with_context("cannot set up TLS", builder.with_single_cert(vec![certificate], key))?;
    let crypto = with_context("cannot set up TLS", QuicServerConfig::try_from(tls))?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(quic::direct_transport_config(
        QuicEndpointRole::Broker,
        QuicSettings::default(),
        address,
    ));
    Ok(config)
}

fn client_config(
    certificate: CertificateDer<'static>,
    address: SocketAddr,
) -> Result<ClientConfig, CliError> {
    let mut roots = RootCertStore::empty();
    with_context("cannot set up TLS", roots.add(certificate))?;
    let provider = crypto::provider();
    let builder = rustls::ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
    let tls = with_context("cannot set up TLS", builder)?.with_root_certificates(roots).with_no_client_auth();
    let crypto = with_context("cannot set up TLS", QuicClientConfig::try_from(tls))?;
    let mut config = ClientConfig::new(Arc::new(crypto));
    config.transport_config(quic::direct_transport_config(
        QuicEndpointRole::Client,
        QuicSettings::default(),
        address,
    ));
    Ok(config)
}

/// Echoes pings on the first stream, and drains the second. Returns the second stream's throughput in bytes per second.
async fn run_echo_server(socket: std::net::UdpSocket, config: ServerConfig) -> Result<f64, CliError> {
    let endpoint = Endpoint::new(quic::endpoint_config(MTU), Some(config), socket, Arc::new(TokioRuntime));
    let endpoint = with_context("cannot create an endpoint", endpoint)?;
    let incoming = endpoint.accept().await.ok_or("the endpoint was closed");
    let connection = with_context("cannot connect", with_context("cannot connect", incoming)?.await)?;
    let (mut backward, mut forward) = with_context("cannot open a stream", connection.accept_bi().await)?;
    let mut message = [0; PING_BYTES];

    // The loop ends when the client finishes the stream.
    while forward.read_exact(&mut message).await.is_ok() {
        with_context("cannot echo a ping", backward.write_all(&message).await)?;
    }

    let (mut backward, mut forward) = with_context("cannot open a stream", connection.accept_bi().await)?;
    let mut started = None;
    let mut bytes = 0;
    while let Some(chunk) = with_context("cannot read bulk data", forward.read_chunk(usize::MAX, true).await)?
    {
        started.get_or_insert_with(Instant::now);
        bytes += chunk.bytes.len();
    }

    let took = started.map_or(Duration::MAX, |started| started.elapsed());
    with_context("cannot finish the stream", backward.finish())?;
    connection.closed().await;
    Ok(bytes as f64 / took.as_secs_f64())
}

async fn run_client(address: SocketAddr, config: ClientConfig) -> Result<Histogram<u64>, CliError> {
    let socket =
        with_context("cannot open a socket", quic::bind_socket(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))))?;
    let endpoint = Endpoint::new(quic::endpoint_config(MTU), None, socket, Arc::new(TokioRuntime));
    let endpoint = with_context("cannot create an endpoint", endpoint)?;
    let connecting = with_context("cannot connect", endpoint.connect_with(config, address, NAME))?;
    let connection = with_context("cannot connect", connecting.await)?;

    let (mut forward, mut backward) = with_context("cannot open a stream", connection.open_bi().await)?;
    let mut took = new_latency_histogram();
    let mut message = [7; PING_BYTES];
    let start = Instant::now();
    while start.elapsed() < MEASURE_DURATION {
        let started = Instant::now();
        with_context("cannot send a ping", forward.write_all(&message).await)?;
        with_context("a ping was not echoed", backward.read_exact(&mut message).await)?;
        took.saturating_record(micros(started.elapsed()));
    }
    with_context("cannot finish the stream", forward.finish())?;

    let (mut forward, mut backward) = with_context("cannot open a stream", connection.open_bi().await)?;
    let chunk = bytes::Bytes::from(vec![7; CHUNK_BYTES]);
    let start = Instant::now();
    while start.elapsed() < MEASURE_DURATION {
        with_context("cannot send bulk data", forward.write_chunk(chunk.clone()).await)?;
    }
    with_context("cannot finish the stream", forward.finish())?;
    with_context("the server did not confirm the bulk data", backward.read_to_end(0).await)?;
    connection.close(0_u32.into(), b"");
    endpoint.wait_idle().await;
    Ok(took)
}
