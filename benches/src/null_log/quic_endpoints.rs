//! QUIC endpoints with sequor's transport settings. All nodes share one certificate.

use std::{fs, io, net::SocketAddr, path::Path, sync::Arc};

use quinn::{ClientConfig, Endpoint, ServerConfig, TokioRuntime};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use sequor_cli_common::exit_codes::{CliError, wrap_action_error};
use sequor_transport::quic::{self, MTU, QuicEndpointRole, QuicSettings};

/// The server name in the TLS certificate.
const NAME: &str = "null-log";

/// A self-signed certificate and its key.
#[derive(Debug)]
pub(crate) struct SelfSignedCert {
    certificate: CertificateDer<'static>,
    key: PrivatePkcs8KeyDer<'static>,
}

impl SelfSignedCert {
    /// Generates a certificate and writes it to a directory.
    ///
    /// # Errors
    /// Fails if the certificate cannot be generated or written.
    pub(crate) fn generate_and_save(directory: &Path) -> Result<Self, CliError> {
        let generated = rcgen::generate_simple_self_signed([NAME.to_owned()])
            .map_err(wrap_action_error("generate a certificate"))?;
        fs::write(directory.join("cert.der"), generated.cert.der())
            .map_err(wrap_action_error("read or write the certificate"))?;
        fs::write(directory.join("key.der"), generated.signing_key.serialize_der())
            .map_err(wrap_action_error("read or write the certificate"))?;
        Self::load(directory).map_err(wrap_action_error("read or write the certificate"))
    }

    /// Loads the files that [`SelfSignedCert::generate_and_save`] wrote.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub(crate) fn load(directory: &Path) -> io::Result<Self> {
        let certificate = fs::read(directory.join("cert.der"))?.into();
        let key = fs::read(directory.join("key.der"))?.into();
        Ok(Self { certificate, key })
    }
}

/// Creates an endpoint, which accepts connections if it is given an identity.
///
/// # Errors
/// Fails if the socket cannot be bound or the certificate is invalid.
pub(crate) fn bind_endpoint(
    address: SocketAddr,
    identity: Option<&SelfSignedCert>,
) -> Result<Endpoint, CliError> {
    let bind = |error| wrap_action_error(format_args!("listen on {address}"))(error);
    let socket = quic::bind_socket(address).map_err(bind)?;
    let server = match identity {
        Some(SelfSignedCert { certificate, key }) => {
            let mut server =
                ServerConfig::with_single_cert(vec![certificate.clone()], key.clone_key().into())
                    .map_err(wrap_action_error("use the certificate"))?;
            server.transport_config(quic::direct_transport_config(
                QuicEndpointRole::Broker,
                QuicSettings::default(),
                address,
            ));
            Some(server)
        }
        None => None,
    };
    let config = quic::endpoint_config(MTU);
    Endpoint::new(config, server, socket, Arc::new(TokioRuntime)).map_err(bind)
}

/// Connects to a node that presents this identity.
///
/// # Errors
/// Fails if the certificate is invalid or the connection cannot be established.
pub(crate) async fn connect(
    endpoint: &Endpoint,
    to: SocketAddr,
    identity: &SelfSignedCert,
    profile: QuicEndpointRole,
) -> Result<quinn::Connection, CliError> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(identity.certificate.clone()).map_err(wrap_action_error("use the certificate"))?;
    let mut config = ClientConfig::with_root_certificates(Arc::new(roots))
        .map_err(wrap_action_error("trust the certificate"))?;
    config.transport_config(quic::direct_transport_config(profile, QuicSettings::default(), to));
    let connecting = endpoint.connect_with(config, to, NAME).map_err(wrap_action_error("connect"))?;
    connecting.await.map_err(wrap_action_error("connect"))
}
