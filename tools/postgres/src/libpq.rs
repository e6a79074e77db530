//! What an address of PostgreSQL says behind its `?`, in the words of libpq, which PostgreSQL's own programs use.
//!
//! A program and its migrations often share one address. So what is there for a pool or another library is left out.

use std::sync::Arc;

use percent_encoding::percent_decode_str;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject as _},
};
use sequor_transport::crypto;
use tokio_postgres::{Config, config::Host};

use super::url::{check_password, is_for_others, options, tell_left_out};

/// What the library reads itself.
const KNOWN: [&str; 18] = [
    "user",
    "password",
    "dbname",
    "options",
    "application_name",
    "sslnegotiation",
    "host",
    "hostaddr",
    "port",
    "connect_timeout",
    "tcp_user_timeout",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_retries",
    "target_session_attrs",
    "channel_binding",
    "load_balance_hosts",
];

/// Validates a `postgres://` URL, and prints which of its options are ignored. Returns the host, database and schema,
/// without credentials.
///
/// # Errors
/// Returns the reason if the URL is malformed, names no host, or has an unsupported TLS option.
pub fn check_url(url: &str) -> Result<String, String> {
    check_password(url)?;
    let options = Options::read(url)?;
    tell_left_out(&options.left_out);
    options.shown()
}

/// See the file's header.
#[derive(Debug)]
pub struct Options {
    /// The settings that `tokio-postgres` understands.
    pub config: Config,
    /// How the certificate of the server is verified.
    pub tls: Tls,
    /// Where tables are looked for, if the address says it in a word of its own.
    pub schema: Option<String>,
    /// What is for others.
    pub left_out: Vec<String>,
}

impl Options {
    /// Reads an address, or says why it is none.
    pub fn read(url: &str) -> Result<Self, String> {
        let (mut kept, mut tls, mut schema, mut left_out) = (Vec::new(), Tls::default(), None, Vec::new());
        let (base, all) = options(url);
        for (name, value) in all {
            let decoded = || percent_decode_str(value).decode_utf8_lossy().into_owned();
            match name {
                "sslmode" => {
                    let mode = match value {
                        "allow" => "prefer",
                        "verify-ca" | "verify-full" => "require",
                        mode => mode,
                    };
                    tls.mode = value.to_owned();
                    kept.push(format!("sslmode={mode}"));
                }
                "sslrootcert" => tls.authorities = Some(decoded()),
                // Each library has its own word.
                "schema" | "currentSchema" | "search_path" => schema = Some(decoded()),
                name if KNOWN.contains(&name) => kept.push(format!("{name}={value}")),
                name if is_for_others(name) => left_out.push(name.to_owned()),
                name => return Err(format!("it has the option {name}, which is not supported")),
            }
        }
        let url = format!("{base}?{}", kept.join("&"));
        let mut config: Config = url.parse().map_err(|error: tokio_postgres::Error| {
            std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string)
        })?;
        if let Some(schema) = &schema {
            // A blank would end the value.
            let escaped = schema.replace('\\', "\\\\").replace(' ', "\\ ");
            let before = config.get_options().map(|before| format!("{before} ")).unwrap_or_default();
            config.options(format!("{before}-c search_path={escaped}"));
        }
        Ok(Self { config, tls, schema, left_out })
    }

    /// Host, name and schema, for people.
    pub fn shown(&self) -> Result<String, String> {
        let config = &self.config;
        let host = match config.get_hosts().first().ok_or("it names no host")? {
            Host::Tcp(host) => host.clone(),
            Host::Unix(path) => path.display().to_string(),
        };
        let port = config.get_ports().first().filter(|port| **port != 5432);
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        let name = config.get_dbname().or(config.get_user()).unwrap_or_default();
        let schema = self.schema.as_ref().map(|schema| format!("/{schema}")).unwrap_or_default();
        Ok(format!("{host}{port}/{name}{schema}"))
    }
}

/// Who the server has to be. As with PostgreSQL's own programs, that counts only if the address asks for it.
#[derive(Debug, Default)]
pub struct Tls {
    /// `sslmode`.
    mode: String,
    /// `sslrootcert`: a file, or `system`.
    authorities: Option<String>,
}

type Error = Box<dyn std::error::Error + Send + Sync>;

impl Tls {
    /// Builds the TLS configuration.
    ///
    /// # Errors
    /// Fails if the file that `sslrootcert` names cannot be read or holds no valid certificate.
    pub fn config(&self) -> Result<ClientConfig, Error> {
        // Brokers agree on one key exchange. A database has its own: that of PostgreSQL before 18 is P-256.
        let provider = Arc::new(CryptoProvider {
            cipher_suites: ring::DEFAULT_CIPHER_SUITES.to_vec(),
            kx_groups: ring::ALL_KX_GROUPS.to_vec(),
            ..CryptoProvider::clone(&crypto::provider())
        });
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?;
        let (file, is_system) = match self.authorities.as_deref() {
            Some("system") => (None, true),
            file => (file, false),
        };
        let asks = match &*self.mode {
            "verify-full" | "verify-ca" => true,
            "require" => self.authorities.is_some(),
            _ => is_system,
        };
        let mut server = Server { provider, authorities: None, has_any_name: true };
        if asks {
            let mut roots = RootCertStore::empty();
            match file {
                Some(file) => {
                    let cannot = |error| format!("cannot read the certificates in {file}: {error}");
                    for certificate in CertificateDer::pem_file_iter(file).map_err(cannot)? {
                        roots.add(certificate.map_err(cannot)?)?;
                    }
                }
                None => _ = roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
            }
            let provider = Arc::clone(&server.provider);
            let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build()?;
            server.authorities = Some(verifier);
            server.has_any_name = self.mode != "verify-full" && !is_system;
        }
        Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(server)).with_no_client_auth())
    }
}

/// Judges the certificate of a server whose owner has its key.
#[derive(Debug)]
struct Server {
    provider: Arc<CryptoProvider>,
    /// None accepts every certificate.
    authorities: Option<Arc<WebPkiServerVerifier>>,
    /// Its name does not count.
    has_any_name: bool,
}

impl ServerCertVerifier for Server {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(authorities) = &self.authorities else { return Ok(ServerCertVerified::assertion()) };
        match authorities.verify_server_cert(certificate, others, name, ocsp, now) {
            // The name is looked at last.
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.has_any_name => Ok(ServerCertVerified::assertion()),
            judged => judged,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_can_have_options_for_other_programs() {
        let read = |options: &str| Options::read(&format!("postgres://me@db/shop?{options}"));
        let shared = read("pgbouncer=true&connection_limit=5&connect_timeout=3&sslmode=allow").unwrap();
        assert_eq!(shared.left_out, ["pgbouncer", "connection_limit"]);
        assert_eq!(shared.config.get_connect_timeout().map(std::time::Duration::as_secs), Some(3));
        assert!(
            read("sslmod=verify-full").unwrap_err().contains("the option sslmod, which is not supported")
        );

        let tenant = read("options=-c%20statement_timeout%3D0&schema=tenant%201").unwrap();
        assert_eq!(tenant.shown().unwrap(), "db/shop/tenant 1");
        assert_eq!(tenant.config.get_options(), Some("-c statement_timeout=0 -c search_path=tenant\\ 1"));
    }

    #[test]
    fn a_server_is_judged_if_the_address_asks_for_it() {
        let of =
            |options: &str| Options::read(&format!("postgres://me@db/shop?{options}")).unwrap().tls.config();
        let missing = |options: &str| of(options).unwrap_err().to_string();
        for mode in ["require", "verify-ca", "verify-full"] {
            let told = missing(&format!("sslmode={mode}&sslrootcert=%2Fno%2Froot.pem"));
            assert!(told.contains("cannot read the certificates in /no/root.pem"), "{told}");
        }
        assert!(of("sslmode=require").is_ok() && of("").is_ok());
    }
}
