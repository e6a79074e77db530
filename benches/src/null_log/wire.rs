//! QUIC as sequor sets it up, with one certificate for everybody.

use sequor_cli_common::exit::{Failure, cannot};
use std::{fs, io, net::SocketAddr, path::Path, sync::Arc};

use quinn::{ClientConfig, Endpoint, ServerConfig, TokioRuntime};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use sequor_transport::transport::{self, MTU, Profile};

/// The name in the certificate.
const NAME: &str = "null-log";

/// A certificate that signs itself, and its key.
#[derive(Debug)]
pub(crate) struct Identity {
    certificate: CertificateDer<'static>,
    key: PrivatePkcs8KeyDer<'static>,
}

impl Identity {
    /// Makes one and writes it into a directory.
    ///
    /// # Errors
    /// If it cannot be written.
    pub(crate) fn create(directory: &Path) -> Result<Self, Failure> {
        let made =
            rcgen::generate_simple_self_signed([NAME.to_owned()]).map_err(cannot("make a certificate"))?;
        fs::write(directory.join("cert.der"), made.cert.der())
            .map_err(cannot("read or write the certificate"))?;
        fs::write(directory.join("key.der"), made.signing_key.serialize_der())
            .map_err(cannot("read or write the certificate"))?;
        Self::load(directory).map_err(cannot("read or write the certificate"))
    }

    /// Reads the one that [`Identity::create`] wrote.
    ///
    /// # Errors
    /// Whatever the file system answers.
    pub(crate) fn load(directory: &Path) -> io::Result<Self> {
        let certificate = fs::read(directory.join("cert.der"))?.into();
        let key = fs::read(directory.join("key.der"))?.into();
        Ok(Self { certificate, key })
    }
}

/// An endpoint that takes connections, if it has an identity to show.
///
/// # Errors
/// If the system or TLS does not let us.
pub(crate) fn endpoint(address: SocketAddr, identity: Option<&Identity>) -> Result<Endpoint, Failure> {
    let bind = |error| cannot(format_args!("listen on {address}"))(error);
    let socket = transport::socket(address).map_err(bind)?;
    let server = match identity {
        Some(Identity { certificate, key }) => {
            let mut server =
                ServerConfig::with_single_cert(vec![certificate.clone()], key.clone_key().into())
                    .map_err(cannot("use the certificate"))?;
            server.transport_config(transport::config(Profile::Broker, MTU, address));
            Some(server)
        }
        None => None,
    };
    let config = transport::endpoint_config(MTU);
    Endpoint::new(config, server, socket, Arc::new(TokioRuntime)).map_err(bind)
}

/// Connects to whoever has this identity.
///
/// # Errors
/// If the system or TLS does not let us.
pub(crate) async fn connect(
    endpoint: &Endpoint,
    to: SocketAddr,
    identity: &Identity,
    profile: Profile,
) -> Result<quinn::Connection, Failure> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(identity.certificate.clone()).map_err(cannot("use the certificate"))?;
    let mut config =
        ClientConfig::with_root_certificates(Arc::new(roots)).map_err(cannot("trust the certificate"))?;
    config.transport_config(transport::config(profile, MTU, to));
    let connecting = endpoint.connect_with(config, to, NAME).map_err(cannot("connect"))?;
    connecting.await.map_err(cannot("connect"))
}
