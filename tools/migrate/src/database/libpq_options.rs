//! Parses the query options of a PostgreSQL URL, with the names that libpq uses.
//!
//! An application and its migrations often share one URL, so options that are meant for a pool or another library are
//! ignored.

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

use super::url::{is_ignorable_option, report_ignored_options, split_options};

/// The options that `tokio-postgres` parses itself.
const DRIVER_OPTIONS: [&str; 18] = [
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
/// Returns an error message if the URL is malformed, names no host, or has an unsupported TLS option.
pub(super) fn check_url(url: &str) -> Result<String, String> {
    let options = PgConnectOptions::parse(url)?;
    report_ignored_options(&options.ignored_options);
    options.display_name()
}

/// The connection options parsed from a PostgreSQL URL.
#[derive(Debug)]
pub(super) struct PgConnectOptions {
    /// The settings that `tokio-postgres` understands.
    pub(super) config: Config,
    /// The same without the startup options, which a pooler may reject.
    pub(super) pooler_config: Config,
    /// How the certificate of the server is verified.
    pub(super) tls: PgTlsOptions,
    /// The schema search path, if the URL sets it with a dedicated option.
    pub(super) search_path: Option<String>,
    /// The names of the ignored options, which are meant for other clients.
    pub(super) ignored_options: Vec<String>,
}

impl PgConnectOptions {
    /// Parses a URL. The error describes why it is invalid.
    pub(super) fn parse(url: &str) -> Result<Self, String> {
        let mut kept = Vec::new();
        let mut tls = PgTlsOptions::default();
        let mut search_path = None;
        let mut ignored_options = Vec::new();
        let (base, all) = split_options(url);

        for (name, value) in all {
            let decoded = || percent_decode_str(value).decode_utf8_lossy().into_owned();
            match name {
                "sslmode" => {
                    let mode = match value {
                        "allow" => "prefer",
                        "verify-ca" | "verify-full" => "require",
                        mode => mode,
                    };
                    tls.ssl_mode = value.to_owned();
                    kept.push(format!("sslmode={mode}"));
                }
                "sslrootcert" => tls.ssl_root_cert = Some(decoded()),
                // Each client library has its own name for this option.
                "schema" | "currentSchema" | "search_path" => search_path = Some(decoded()),
                name if DRIVER_OPTIONS.contains(&name) => kept.push(format!("{name}={value}")),
                name if is_ignorable_option(name) => ignored_options.push(name.to_owned()),
                name => return Err(format!("it has the option {name}, which is not supported")),
            }
        }

        let parse = |options: &[String]| {
            format!("{base}?{}", options.join("&")).parse::<Config>().map_err(|error| {
                std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string)
            })
        };
        let mut config = parse(&kept)?;
        kept.retain(|option| !option.starts_with("options="));
        let pooler_config = parse(&kept)?;
        if let Some(search_path) = &search_path {
            // Escape spaces, which would end the value.
            let escaped = search_path.replace('\\', "\\\\").replace(' ', "\\ ");
            let before = config.get_options().map(|before| format!("{before} ")).unwrap_or_default();
            config.options(format!("{before}-c search_path={escaped}"));
        }
        Ok(Self { config, pooler_config, tls, search_path, ignored_options })
    }

    /// Returns the names and values of the settings in the startup options, which include the schema.
    pub(super) fn settings(&self) -> Vec<(String, String)> {
        // Whitespace separates the arguments, unless a backslash precedes it.
        let mut arguments = Vec::new();
        let mut argument = String::new();
        let mut characters = self.config.get_options().unwrap_or_default().chars().chain([' ']);
        while let Some(character) = characters.next() {
            match character {
                '\\' => argument.extend(characters.next()),
                _ if character.is_ascii_whitespace() => arguments.push(std::mem::take(&mut argument)),
                _ => argument.push(character),
            }
        }

        let parse = |argument: &String| {
            let (name, value) = argument.split_once('=')?;
            let name = name.strip_prefix("--").or(name.strip_prefix("-c")).unwrap_or(name);
            Some((name.to_lowercase().replace('-', "_"), value.to_owned()))
        };
        arguments.iter().filter_map(parse).collect()
    }

    /// Returns the host, the database name and the schema, for display.
    pub(super) fn display_name(&self) -> Result<String, String> {
        let config = &self.config;
        let host = match config.get_hosts().first().ok_or("it names no host")? {
            Host::Tcp(host) => host.clone(),
            Host::Unix(path) => path.display().to_string(),
        };
        let port = config.get_ports().first().filter(|port| **port != 5432);
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        let name = config.get_dbname().or(config.get_user()).unwrap_or_default();
        let schema = self.search_path.as_ref().map(|schema| format!("/{schema}")).unwrap_or_default();
        Ok(format!("{host}{port}/{name}{schema}"))
    }
}

/// The TLS settings. As in libpq, the server's certificate is verified only if the URL requests it.
#[derive(Debug, Default)]
pub(super) struct PgTlsOptions {
    /// The value of the `sslmode` option.
    ssl_mode: String,
    /// The value of the `sslrootcert` option: a file, or `system`.
    ssl_root_cert: Option<String>,
}

type Error = Box<dyn std::error::Error + Send + Sync>;

impl PgTlsOptions {
    /// Builds the TLS configuration.
    ///
    /// # Errors
    /// Fails if the file that `sslrootcert` names cannot be read or holds no valid certificate.
    pub(super) fn build_client_config(&self) -> Result<ClientConfig, Error> {
        // Brokers use a single key exchange group. Enable all groups here: PostgreSQL before 18 uses P-256.
        let provider = Arc::new(CryptoProvider {
            cipher_suites: ring::DEFAULT_CIPHER_SUITES.to_vec(),
            kx_groups: ring::ALL_KX_GROUPS.to_vec(),
            ..CryptoProvider::clone(&crypto::provider())
        });
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?;
        let (file, is_system) = match self.ssl_root_cert.as_deref() {
            Some("system") => (None, true),
            file => (file, false),
        };
        let should_verify = match &*self.ssl_mode {
            "verify-full" | "verify-ca" => true,
            "require" => self.ssl_root_cert.is_some(),
            _ => is_system,
        };

        let mut server = SslModeVerifier { provider, ca_verifier: None, skips_hostname_check: true };
        if should_verify {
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
            server.ca_verifier = Some(verifier);
            server.skips_hostname_check = self.ssl_mode != "verify-full" && !is_system;
        }
        Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(server)).with_no_client_auth())
    }
}

/// Verifies the server's certificate as strictly as `sslmode` requires. Handshake signatures are always verified.
#[derive(Debug)]
struct SslModeVerifier {
    provider: Arc<CryptoProvider>,
    /// Verifies the certificate against the CAs. `None` accepts any certificate.
    ca_verifier: Option<Arc<WebPkiServerVerifier>>,
    /// Whether to accept a certificate for any host name.
    skips_hostname_check: bool,
}

impl ServerCertVerifier for SslModeVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(authorities) = &self.ca_verifier else { return Ok(ServerCertVerified::assertion()) };
        match authorities.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // The host name is checked last, so all other checks have passed.
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.skips_hostname_check => Ok(ServerCertVerified::assertion()),
            result => result,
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
    fn options_for_other_clients_are_ignored() {
        let read = |options: &str| PgConnectOptions::parse(&format!("postgres://me@db/shop?{options}"));
        let shared = read("pgbouncer=true&connection_limit=5&connect_timeout=3&sslmode=allow").unwrap();
        assert_eq!(shared.ignored_options, ["pgbouncer", "connection_limit"]);
        assert_eq!(shared.config.get_connect_timeout().map(std::time::Duration::as_secs), Some(3));
        assert!(
            read("sslmod=verify-full").unwrap_err().contains("the option sslmod, which is not supported")
        );

        let tenant = read("options=-c%20statement_timeout%3D0&schema=tenant%201").unwrap();
        assert_eq!(tenant.display_name().unwrap(), "db/shop/tenant 1");
        assert_eq!(tenant.config.get_options(), Some("-c statement_timeout=0 -c search_path=tenant\\ 1"));
        let settings = [("statement_timeout", "0"), ("search_path", "tenant 1")];
        assert_eq!(tenant.settings(), settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }

    #[test]
    fn certificate_is_verified_only_if_the_url_requests_it() {
        let of = |options: &str| {
            PgConnectOptions::parse(&format!("postgres://me@db/shop?{options}"))
                .unwrap()
                .tls
                .build_client_config()
        };
        let missing = |options: &str| of(options).unwrap_err().to_string();
        for mode in ["require", "verify-ca", "verify-full"] {
            let message = missing(&format!("sslmode={mode}&sslrootcert=%2Fno%2Froot.pem"));
            assert!(message.contains("cannot read the certificates in /no/root.pem"), "{message}");
        }
        assert!(of("sslmode=require").is_ok() && of("").is_ok());
    }
}
