//! A PostgreSQL connection that supports streaming replication, which `tokio-postgres` does not.
//!
//! `postgres-protocol` provides the messages and the authentication methods. Address parsing and TLS are shared with
//! `sequor migrate`. See the chapter "Frontend/Backend Protocol" of the PostgreSQL manual.

use std::{env, fmt, fs, io, mem, path::PathBuf, sync::Arc, time::Duration};

use bytes::{Buf as _, Bytes, BytesMut};
use fallible_iterator::FallibleIterator as _;
use postgres_protocol::{
    authentication::{md5_hash, sasl},
    message::{
        backend::{ErrorFields, Header, Message},
        frontend,
    },
};
use ring::digest;
use rustls::pki_types::ServerName;
use sequor_cli_common::{
    exit_codes::{CliExitCode, HasExitCode},
    process_lifecycle::print_progress,
};
use sequor_postgres::libpq_options::PgConnectOptions;
use socket2::{SockRef, TcpKeepalive};
use thiserror::Error;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpStream, UnixStream},
    time::timeout,
};
use tokio_postgres::config::{ChannelBinding, Host, SslMode};
use tokio_rustls::TlsConnector;
use x509_cert::{Certificate, der::Decode as _};

use crate::platform;

/// The connect timeout, unless the address has a `connect_timeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for requests that the server can handle immediately.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The size of one socket read, in bytes.
const READ_BYTES: usize = 64 << 10;
/// Session settings that make the text of values independent of the server's and the role's configuration. They also
/// disable timeouts and row-level security.
const SETTINGS: [(&str, &str); 14] = [
    ("jit", "off"),
    ("standard_conforming_strings", "on"),
    ("DateStyle", "ISO"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "UTC"),
    ("bytea_output", "hex"),
    ("extra_float_digits", "3"),
    ("statement_timeout", "0"),
    ("idle_session_timeout", "0"),
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_read_only", "off"),
    ("synchronous_commit", "local"),
    ("row_security", "off"),
    ("client_min_messages", "warning"),
];

/// An error from a PostgreSQL connection.
#[derive(Debug, Error)]
pub(super) enum PostgresError {
    /// An I/O error. A retry may succeed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// An error that a retry cannot fix.
    #[error("{0}")]
    Fatal(String),
    /// An error response from the server, with its SQLSTATE.
    #[error("PostgreSQL error: {text} ({code})")]
    Rejected { code: String, text: String },
}

impl PostgresError {
    pub(super) fn has_sqlstate(&self, sqlstate: &str) -> bool {
        matches!(self, Self::Rejected { code, .. } if code == sqlstate)
    }

    fn from_fields(mut fields: ErrorFields<'_>) -> Self {
        let mut code = String::new();
        let mut parts = Vec::new();
        while let Ok(Some(field)) = fields.next() {
            let text = String::from_utf8_lossy(field.value_bytes()).trim_end_matches('.').to_owned();
            match field.type_() {
                b'C' => code = text,
                // The error fields `M` (message), `D` (detail) and `H` (hint).
                b'M' | b'D' | b'H' => parts.push(text),
                _ => {}
            }
        }
        Self::Rejected { code, text: parts.join(". ") }
    }
}

impl HasExitCode for PostgresError {
    fn exit_code(&self) -> CliExitCode {
        // Transient SQLSTATE classes: connection errors, transaction conflicts, insufficient resources, a replication
        // slot in use, and server startup or shutdown.
        let is_transient =
            |code: &str| ["08", "40", "53", "55006", "57"].iter().any(|class| code.starts_with(class));
        match self {
            Self::Io(_) => CliExitCode::Unreachable,
            // 08P01 (protocol violation) comes from a pooler, and is not transient.
            Self::Rejected { code, .. } if is_transient(code) && code != "08P01" => CliExitCode::Unreachable,
            Self::Fatal(_) | Self::Rejected { .. } => CliExitCode::Error,
        }
    }
}

type Result<T> = std::result::Result<T, PostgresError>;

fn fatal_error(reason: impl fmt::Display) -> PostgresError {
    PostgresError::Fatal(reason.to_string())
}

async fn with_timeout<T>(time: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out =
        |_| io::Error::new(io::ErrorKind::TimedOut, format!("no response within {} s", time.as_secs()));
    timeout(time, work).await.map_err(timed_out)?
}

/// The address and the credentials of the source database.
#[derive(Clone)]
pub(super) struct SourceDatabase {
    pub(super) url: String,
    /// The address without user and password.
    pub(super) display_name: String,
    /// A file with the password. It is read for each connection, because the password may have been rotated.
    pub(super) password_file: Option<PathBuf>,
    /// The first `host_rotation_count` hosts in the address are tried last.
    pub(super) host_rotation_count: usize,
}

impl SourceDatabase {
    fn password(&self, options: &PgConnectOptions) -> Result<Vec<u8>> {
        if let Some(file) = &self.password_file {
            let text = fs::read_to_string(file);
            let text =
                text.map_err(|error| fatal_error(format!("cannot read {}: {error}", file.display())))?;
            return Ok(text.trim_end_matches(['\r', '\n']).into());
        }

        let given = options
            .config
            .get_password()
            .map(Vec::from)
            .or_else(|| env::var("PGPASSWORD").ok().map(Vec::from));
        given.ok_or_else(|| {
            fatal_error("the server requires a password: set PGPASSWORD, or pass --password-file")
        })
    }

    /// Returns the number of hosts in the address.
    pub(super) fn host_count(&self) -> usize {
        PgConnectOptions::parse(&self.url).map_or(0, |options| options.config.get_hosts().len())
    }

    /// Connects to the first host in the address that is not a standby. `name` is the `application_name`.
    pub(super) async fn connect(&self, name: &str, replicates: bool) -> Result<Connection> {
        let options = PgConnectOptions::parse(&self.url).map_err(fatal_error)?;
        let config = &options.config;
        let mut last = fatal_error("the address names no host");
        let hosts = config.get_hosts();
        for (at, host) in hosts
            .iter()
            .enumerate()
            .cycle()
            .skip(self.host_rotation_count % hosts.len().max(1))
            .take(hosts.len())
        {
            let attempt = async {
                let (socket, certificate) = open_socket(&options, at, host).await?;
                let mut connection = Connection {
                    socket,
                    receive_buffer: BytesMut::new(),
                    server_major_version: 0,
                    encoding: String::new(),
                    last_warning: String::new(),
                };
                connection.send_startup(&options, name, replicates).await?;
                connection
                    .authenticate(self, &options, certificate.as_deref().and_then(scram_channel_binding))
                    .await?;
                Ok(connection)
            };
            match with_timeout(config.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT), attempt)
                .await
            {
                Err(error) if error.exit_code() == CliExitCode::Unreachable => last = error,
                connected => return connected,
            }
        }
        Err(last)
    }
}

trait PostgresStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> PostgresStream for S {}

/// Opens a socket to one host. Also returns the server's certificate if the connection uses TLS.
async fn open_socket(
    options: &PgConnectOptions,
    at: usize,
    host: &Host,
) -> Result<(Box<dyn PostgresStream>, Option<Vec<u8>>)> {
    let config = &options.config;
    let port = config.get_ports().get(at).or(config.get_ports().first()).copied().unwrap_or(5432);
    let host = match host {
        Host::Tcp(host) => host,
        Host::Unix(directory) => {
            return Ok((
                Box::new(UnixStream::connect(directory.join(format!(".s.PGSQL.{port}"))).await?),
                None,
            ));
        }
    };

    let mut tcp = match config.get_hostaddrs().get(at) {
        Some(address) => TcpStream::connect((*address, port)).await?,
        None => TcpStream::connect((&**host, port)).await?,
    };
    tcp.set_nodelay(true)?;

    // The stream is silent while the server decodes a large transaction, so detect a dead host with TCP keepalives.
    let keepalive = TcpKeepalive::new()
        .with_time(RESPONSE_TIMEOUT / 3)
        .with_interval(RESPONSE_TIMEOUT / 6)
        .with_retries(4);
    SockRef::from(&tcp).set_tcp_keepalive(&keepalive)?;
    platform::set_retransmission_timeout(&tcp, RESPONSE_TIMEOUT)?;
    if config.get_ssl_mode() == SslMode::Disable {
        return Ok((Box::new(tcp), None));
    }

    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    tcp.write_all(&request).await?;
    if tcp.read_u8().await? != b'S' {
        return match config.get_ssl_mode() {
            SslMode::Prefer => Ok((Box::new(tcp), None)),
            _ => Err(fatal_error("the address requires TLS, but the server does not support it")),
        };
    }

    let connector = TlsConnector::from(Arc::new(options.tls.build_client_config().map_err(fatal_error)?));
    let tls = connector.connect(ServerName::try_from(host.clone()).map_err(fatal_error)?, tcp).await;
    let tls = tls.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => fatal_error(error),
        _ => error.into(),
    })?;
    let certificate = tls.get_ref().1.peer_certificates().and_then(<[_]>::first).map(|it| it.to_vec());
    Ok((Box::new(tls), certificate))
}

/// Computes the SCRAM channel binding data for a certificate: `tls-server-end-point` of RFC 5929.
fn scram_channel_binding(certificate: &[u8]) -> Option<Vec<u8>> {
    let algorithm = Certificate::from_der(certificate).ok()?.signature_algorithm().oid.to_string();
    // Select the hash function from the certificate's RSA or ECDSA signature algorithm.
    let hash = match &*algorithm {
        "1.2.840.113549.1.1.5" | "1.2.840.113549.1.1.11" | "1.2.840.10045.4.3.2" => &digest::SHA256,
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => &digest::SHA384,
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => &digest::SHA512,
        _ => return None,
    };
    Some(digest::digest(hash, certificate).as_ref().to_vec())
}

/// A PostgreSQL connection that runs simple queries and can switch to streaming replication.
pub(super) struct Connection {
    socket: Box<dyn PostgresStream>,
    /// The receive buffer. It grows to the size of the largest row, which PostgreSQL keeps below 1 GiB.
    receive_buffer: BytesMut,
    /// The server's major version.
    pub(super) server_major_version: u32,
    /// The database's encoding.
    encoding: String,
    /// The last warning from the stream, to suppress repeats.
    last_warning: String,
}

/// A row of a query result. NULL is represented as the empty string.
pub(super) type Row = Vec<String>;

impl Connection {
    async fn send(&mut self, write: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<()> {
        let mut message = BytesMut::new();
        write(&mut message).map_err(fatal_error)?;
        with_timeout(RESPONSE_TIMEOUT, async {
            self.socket.write_all(&message).await?;
            Ok(self.socket.flush().await?)
        })
        .await
    }

    /// Waits for more bytes. Cancel safe.
    pub(super) async fn fill_receive_buffer(&mut self) -> Result<()> {
        self.receive_buffer.reserve(READ_BYTES);
        match self.socket.read_buf(&mut self.receive_buffer).await? {
            0 => Err(io::Error::other("the server has closed the connection").into()),
            _ => Ok(()),
        }
    }

    /// Parses the next message, if it has been received completely.
    fn try_parse_message(&mut self) -> Result<Option<Message>> {
        // `postgres-protocol` cannot parse CopyBothResponse, the message that starts a replication stream. Its content
        // is not needed.
        if let Some(header) = Header::parse(&self.receive_buffer)?.filter(|header| header.tag() == b'W') {
            let length = 1 + header.len() as usize;
            if self.receive_buffer.len() < length {
                return Ok(None);
            }
            self.receive_buffer.advance(length);
            return Ok(Some(Message::NoData));
        }
        match Message::parse(&mut self.receive_buffer).map_err(|error| {
            fatal_error(format!("the server does not speak the PostgreSQL protocol: {error}"))
        })? {
            Some(Message::ErrorResponse(body)) => Err(PostgresError::from_fields(body.fields())),
            message => Ok(message),
        }
    }

    async fn next_message(&mut self) -> Result<Message> {
        loop {
            match self.try_parse_message()? {
                Some(message) => return Ok(message),
                None => self.fill_receive_buffer().await?,
            }
        }
    }

    async fn send_startup(&mut self, options: &PgConnectOptions, name: &str, replicates: bool) -> Result<()> {
        let config = &options.config;
        let params = [
            ("user", Some(&*login_user_name(options)?)),
            ("database", config.get_dbname()),
            ("options", config.get_options()),
            ("application_name", Some(name)),
            ("replication", replicates.then_some("database")),
        ]
        .map(|(name, value)| Some((name, value?.to_owned())));
        let params = params.iter().flatten().map(|(name, value)| (*name, &**value));
        self.send(|out| frontend::startup_message(params, out)).await
    }

    /// Authenticates, and waits until the server is ready for queries.
    async fn authenticate(
        &mut self,
        database: &SourceDatabase,
        options: &PgConnectOptions,
        binding: Option<Vec<u8>>,
    ) -> Result<()> {
        let mode = options.config.get_channel_binding();
        let mut scram = None;
        let mut is_bound = false;
        let unbound =
            || fatal_error("the address requires channel binding, but the server does not offer it");

        loop {
            match self.next_message().await? {
                Message::AuthenticationSasl(body) => {
                    let is_offered = body.mechanisms().any(|it| Ok(it == sasl::SCRAM_SHA_256_PLUS))?;
                    let (mechanism, channel) =
                        match binding.clone().filter(|_| mode != ChannelBinding::Disable) {
                            Some(hash) if is_offered => {
                                (sasl::SCRAM_SHA_256_PLUS, sasl::ChannelBinding::tls_server_end_point(hash))
                            }
                            _ if mode == ChannelBinding::Require => return Err(unbound()),
                            Some(_) => (sasl::SCRAM_SHA_256, sasl::ChannelBinding::unrequested()),
                            None => (sasl::SCRAM_SHA_256, sasl::ChannelBinding::unsupported()),
                        };
                    let client = scram.insert(sasl::ScramSha256::new(&database.password(options)?, channel));
                    self.send(|out| frontend::sasl_initial_response(mechanism, client.message(), out))
                        .await?;
                }
                Message::AuthenticationSaslContinue(body) if let Some(scram) = &mut scram => {
                    scram.update(body.data()).map_err(fatal_error)?;
                    self.send(|out| frontend::sasl_response(scram.message(), out)).await?;
                }
                Message::AuthenticationSaslFinal(body) if let Some(mut scram) = scram.take() => {
                    scram.finish(body.data()).map_err(fatal_error)?;
                    is_bound = true;
                }
                _ if mode == ChannelBinding::Require && !is_bound => return Err(unbound()),
                Message::AuthenticationCleartextPassword => {
                    let password = database.password(options)?;
                    self.send(|out| frontend::password_message(&password, out)).await?;
                }
                Message::AuthenticationMd5Password(body) => {
                    let hash = md5_hash(
                        login_user_name(options)?.as_bytes(),
                        &database.password(options)?,
                        body.salt(),
                    );
                    self.send(|out| frontend::password_message(hash.as_bytes(), out)).await?;
                }
                Message::AuthenticationOk if scram.is_none() => return self.init_session().await,
                Message::NoticeResponse(_) => {}
                _ => {
                    return Err(fatal_error(
                        "the server requires an authentication method other than a password",
                    ));
                }
            }
        }
    }

    /// Reads the server's parameters, and applies the session settings.
    async fn init_session(&mut self) -> Result<()> {
        loop {
            match self.next_message().await? {
                Message::ParameterStatus(status) => match (status.name()?, status.value()?) {
                    ("server_version", version) => {
                        let major = version.split(|ch: char| !ch.is_ascii_digit()).next();
                        self.server_major_version = major.and_then(|major| major.parse().ok()).unwrap_or(0);
                    }
                    ("server_encoding", encoding) => encoding.clone_into(&mut self.encoding),
                    ("in_hot_standby", "on") => {
                        return Err(io::Error::other("this server is a standby, and not the primary").into());
                    }
                    _ => {}
                },
                Message::ReadyForQuery(_) => break,
                _ => {}
            }
        }

        if self.server_major_version < 14 {
            return Err(fatal_error(format!(
                "the server is PostgreSQL {}, but a capture needs 14 or newer",
                self.server_major_version
            )));
        }

        let all = SETTINGS.map(|(name, value)| format!("SET {name} = '{value}';")).concat();
        // For SQL_ASCII, the server would only validate the text, and end the stream at an invalid byte.
        let encoding = if self.needs_utf8_conversion() { "UTF8" } else { &self.encoding };
        self.query(&format!("{all} SET client_encoding = '{encoding}'")).await?;
        if self.server_major_version >= 17 {
            self.query("SET transaction_timeout = 0").await?;
        }

        // Makes a query that waits for a lock end when its client disconnects. Not every platform supports this
        // setting.
        match self.query("SET client_connection_check_interval = '5s'").await {
            Ok(_) | Err(PostgresError::Rejected { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns whether text has to be converted from the database's encoding to UTF-8.
    pub(super) fn needs_utf8_conversion(&self) -> bool {
        !matches!(&*self.encoding, "UTF8" | "SQL_ASCII")
    }

    /// Makes the server send text in the database's encoding.
    pub(super) async fn disable_text_conversion(&mut self) -> Result<()> {
        self.query(&format!("SET client_encoding = '{}'", self.encoding)).await.map(drop)
    }

    /// Runs SQL without a timeout, and returns the rows of all its statements.
    pub(super) async fn query_without_timeout(&mut self, sql: &str) -> Result<Vec<Row>> {
        self.send(|out| frontend::query(sql, out)).await?;
        let mut rows = Vec::new();
        let mut rejected = None;
        loop {
            match self.next_message().await {
                Ok(Message::DataRow(row)) => {
                    let text = |range| String::from_utf8_lossy(&row.buffer()[range]).into_owned();
                    rows.push(row.ranges().map(|range| Ok(range.map(text).unwrap_or_default())).collect()?);
                }
                // `try_parse_message` returns `NoData` for the start of a replication stream.
                Ok(Message::ReadyForQuery(_) | Message::NoData) => return rejected.map_or(Ok(rows), Err),
                Ok(_) => {}
                Err(error @ PostgresError::Rejected { .. }) => rejected = Some(error),
                Err(error) => return Err(rejected.unwrap_or(error)),
            }
        }
    }

    /// Runs SQL that should complete quickly, with a timeout.
    pub(super) async fn query(&mut self, sql: &str) -> Result<Vec<Row>> {
        with_timeout(RESPONSE_TIMEOUT, self.query_without_timeout(sql)).await
    }

    /// Runs a query and returns its first row, if any.
    pub(super) async fn query_opt<const N: usize>(&mut self, sql: &str) -> Result<Option<[String; N]>> {
        self.query(sql).await?.into_iter().next().map(into_column_array).transpose()
    }

    /// Runs a query that always returns a row, and returns that row.
    pub(super) async fn query_one<const N: usize>(&mut self, sql: &str) -> Result<[String; N]> {
        into_column_array(self.query(sql).await?.into_iter().next().unwrap_or_default())
    }

    /// Returns the next replication message, if it has been received completely. [`Connection::fill_receive_buffer`]
    /// waits for more data.
    pub(super) fn try_recv_copy_data(&mut self) -> Result<Option<Bytes>> {
        loop {
            match self.try_parse_message()? {
                None => return Ok(None),
                Some(Message::CopyData(data)) => return Ok(Some(data.into_bytes())),
                Some(Message::CopyDone | Message::CommandComplete(_)) => {
                    return Err(io::Error::other("the server is shutting down").into());
                }
                // For example, the server warns when it waits for a missing standby.
                Some(Message::NoticeResponse(notice)) => {
                    let warning = PostgresError::from_fields(notice.fields()).to_string();
                    if warning != mem::replace(&mut self.last_warning, warning.clone()) {
                        print_progress(&warning);
                    }
                }
                Some(_) => {}
            }
        }
    }

    /// Sends a message to the server on the replication stream.
    pub(super) async fn send_copy_data(&mut self, data: &[u8]) -> Result<()> {
        self.send(|out| frontend::CopyData::new(data).map(|data| data.write(out))).await
    }
}

/// Converts a row to an array of exactly `N` columns.
pub(super) fn into_column_array<const N: usize>(row: Row) -> Result<[String; N]> {
    row.try_into()
        .map_err(|row| fatal_error(format!("expected {N} columns in the server's response: {row:?}")))
}

fn login_user_name(options: &PgConnectOptions) -> Result<String> {
    let named = options.config.get_user().map(str::to_owned);
    let named = named.or_else(|| env::var("PGUSER").or_else(|_| env::var("USER")).ok());
    named.ok_or_else(|| fatal_error("the address has no user: use postgres://USER@HOST/NAME"))
}
