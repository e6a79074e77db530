//! A connection to PostgreSQL that can become a stream of changes, which `tokio-postgres` cannot.
//!
//! `postgres-protocol` has the messages and the ways to prove a password. Addresses and TLS are those of `sequor
//! migrate`. The protocol is in chapter "Frontend/Backend Protocol" of PostgreSQL's manual.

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
use sequor_cli_common::exit::{Exit, Verdict};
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

use sequor_postgres::libpq::Options;
use sequor_cli_common::program::print_progress;

/// Longest time to connect, unless the address has a `connect_timeout`.
const CONNECT_TIME: Duration = Duration::from_secs(10);
/// Longest wait for an answer that takes the server no work.
const ANSWER_TIME: Duration = Duration::from_secs(30);
/// What is read at once. Bytes.
const READ_BYTES: usize = 64 << 10;
/// The text of a value does not depend on the settings of server or role. Nothing is cut off, and no row is hidden.
const SETTINGS: [(&str, &str); 14] = [
    ("client_encoding", "UTF8"),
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

/// Why PostgreSQL did not do what it was asked.
#[derive(Debug, Error)]
pub(super) enum PostgresError {
    /// Another attempt may succeed.
    #[error(transparent)]
    Away(#[from] io::Error),
    /// Waiting cannot help.
    #[error("{0}")]
    Unusable(String),
    /// The server's own words, with their SQLSTATE.
    #[error("PostgreSQL says: {text} ({code})")]
    Refused { code: String, text: String },
}

impl PostgresError {
    pub(super) fn is(&self, sqlstate: &str) -> bool {
        matches!(self, Self::Refused { code, .. } if code == sqlstate)
    }

    fn of(mut fields: ErrorFields<'_>) -> Self {
        let (mut code, mut parts) = (String::new(), Vec::new());
        while let Ok(Some(field)) = fields.next() {
            let text = String::from_utf8_lossy(field.value_bytes()).trim_end_matches('.').to_owned();
            match field.type_() {
                b'C' => code = text,
                // Message, detail, hint.
                b'M' | b'D' | b'H' => parts.push(text),
                _ => {}
            }
        }
        Self::Refused { code, text: parts.join(". ") }
    }
}

impl Verdict for PostgresError {
    fn exit(&self) -> Exit {
        // The connection, a conflict, resources, a slot that is in use, a server that starts or stops.
        let passes =
            |code: &str| ["08", "40", "53", "55006", "57"].iter().any(|class| code.starts_with(class));
        match self {
            Self::Away(_) => Exit::Unreachable,
            // A pooler says that the protocol is broken.
            Self::Refused { code, .. } if passes(code) && code != "08P01" => Exit::Unreachable,
            Self::Unusable(_) | Self::Refused { .. } => Exit::Error,
        }
    }
}

type Result<T> = std::result::Result<T, PostgresError>;

fn unusable(why: impl fmt::Display) -> PostgresError {
    PostgresError::Unusable(why.to_string())
}

async fn within<T>(time: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer in {} s", time.as_secs()));
    timeout(time, work).await.map_err(late)?
}

/// Where a database is, and how to get in.
#[derive(Clone)]
pub(super) struct Database {
    pub(super) url: String,
    /// Without user and password.
    pub(super) shown: String,
    /// It is read for each connection: somebody may have changed it.
    pub(super) password_file: Option<PathBuf>,
    /// So many hosts of the address are tried last.
    pub(super) passed: usize,
}

impl Database {
    fn password(&self, options: &Options) -> Result<Vec<u8>> {
        if let Some(file) = &self.password_file {
            let text = fs::read_to_string(file);
            let text = text.map_err(|error| unusable(format!("cannot read {}: {error}", file.display())))?;
            return Ok(text.trim_end_matches(['\r', '\n']).into());
        }
        let given = options
            .config
            .get_password()
            .map(Vec::from)
            .or_else(|| env::var("PGPASSWORD").ok().map(Vec::from));
        given
            .ok_or_else(|| unusable("the server asks for a password: set PGPASSWORD, or say --password-file"))
    }

    /// How many hosts its address has.
    pub(super) fn hosts(&self) -> usize {
        Options::read(&self.url).map_or(0, |options| options.config.get_hosts().len())
    }

    /// Connects to the first host of the address that is no standby. `name` is what `pg_stat_activity` shows.
    pub(super) async fn connect(&self, name: &str, replicates: bool) -> Result<Connection> {
        let options = Options::read(&self.url).map_err(unusable)?;
        let (config, mut last) = (&options.config, unusable("the address names no host"));
        let hosts = config.get_hosts();
        for (at, host) in
            hosts.iter().enumerate().cycle().skip(self.passed % hosts.len().max(1)).take(hosts.len())
        {
            let attempt = async {
                let (socket, certificate) = socket(&options, at, host).await?;
                let mut connection =
                    Connection { socket, received: BytesMut::new(), version: 0, warning: String::new() };
                connection.introduce(&options, name, replicates).await?;
                connection.prove(self, &options, certificate.as_deref().and_then(binding)).await?;
                Ok(connection)
            };
            match within(config.get_connect_timeout().copied().unwrap_or(CONNECT_TIME), attempt).await {
                Err(error) if error.exit() == Exit::Unreachable => last = error,
                connected => return connected,
            }
        }
        Err(last)
    }
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// A socket to one of the hosts, and the server's certificate if it has TLS.
async fn socket(options: &Options, at: usize, host: &Host) -> Result<(Box<dyn Socket>, Option<Vec<u8>>)> {
    let config = &options.config;
    let port = config.get_ports().get(at).or(config.get_ports().first()).copied().unwrap_or(5432);
    let host = match host {
        Host::Tcp(host) => host,
        Host::Unix(folder) => {
            return Ok((Box::new(UnixStream::connect(folder.join(format!(".s.PGSQL.{port}"))).await?), None));
        }
    };
    let mut tcp = match config.get_hostaddrs().get(at) {
        Some(address) => TcpStream::connect((*address, port)).await?,
        None => TcpStream::connect((&**host, port)).await?,
    };
    tcp.set_nodelay(true)?;
    // A stream is silent for as long as the server works through a large transaction. Its machine answers all the same.
    let asking =
        TcpKeepalive::new().with_time(ANSWER_TIME / 3).with_interval(ANSWER_TIME / 6).with_retries(4);
    SockRef::from(&tcp).set_tcp_keepalive(&asking)?;
    #[cfg(target_os = "linux")]
    SockRef::from(&tcp).set_tcp_user_timeout(Some(ANSWER_TIME))?;
    if config.get_ssl_mode() == SslMode::Disable {
        return Ok((Box::new(tcp), None));
    }
    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    tcp.write_all(&request).await?;
    if tcp.read_u8().await? != b'S' {
        return match config.get_ssl_mode() {
            SslMode::Prefer => Ok((Box::new(tcp), None)),
            _ => Err(unusable("the server has no TLS, and the address asks for it")),
        };
    }
    let connector = TlsConnector::from(Arc::new(options.tls.config().map_err(unusable)?));
    let tls = connector.connect(ServerName::try_from(host.clone()).map_err(unusable)?, tcp).await;
    let tls = tls.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => unusable(error),
        _ => error.into(),
    })?;
    let certificate = tls.get_ref().1.peer_certificates().and_then(<[_]>::first).map(|it| it.to_vec());
    Ok((Box::new(tls), certificate))
}

/// What ties the proof of a password to this certificate: `tls-server-end-point` of RFC 5929.
fn binding(certificate: &[u8]) -> Option<Vec<u8>> {
    let signed = Certificate::from_der(certificate).ok()?.signature_algorithm.oid.to_string();
    // RSA, and ECDSA.
    let hash = match &*signed {
        "1.2.840.113549.1.1.5" | "1.2.840.113549.1.1.11" | "1.2.840.10045.4.3.2" => &digest::SHA256,
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => &digest::SHA384,
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => &digest::SHA512,
        _ => return None,
    };
    Some(digest::digest(hash, certificate).as_ref().to_vec())
}

/// See the file's header.
pub(super) struct Connection {
    socket: Box<dyn Socket>,
    /// It grows to the size of the largest row, which PostgreSQL keeps below 1 GiB.
    received: BytesMut,
    /// The server's major version.
    pub(super) version: u32,
    /// The last one of the stream, which is not repeated.
    warning: String,
}

/// A row of an answer. NULL is the empty text.
pub(super) type Row = Vec<String>;

impl Connection {
    async fn send(&mut self, write: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<()> {
        let mut message = BytesMut::new();
        write(&mut message).map_err(unusable)?;
        within(ANSWER_TIME, async {
            self.socket.write_all(&message).await?;
            Ok(self.socket.flush().await?)
        })
        .await
    }

    /// Waits for more bytes. Cancel safe.
    pub(super) async fn fill(&mut self) -> Result<()> {
        self.received.reserve(READ_BYTES);
        match self.socket.read_buf(&mut self.received).await? {
            0 => Err(io::Error::other("the server has closed the connection").into()),
            _ => Ok(()),
        }
    }

    /// The next message, if it has come whole.
    fn message(&mut self) -> Result<Option<Message>> {
        // The library does not know the message with which a stream begins, and it says nothing.
        if let Some(header) = Header::parse(&self.received)?.filter(|header| header.tag() == b'W') {
            let length = 1 + header.len() as usize;
            if self.received.len() < length {
                return Ok(None);
            }
            self.received.advance(length);
            return Ok(Some(Message::NoData));
        }
        match Message::parse(&mut self.received)
            .map_err(|error| unusable(format!("this is no PostgreSQL: {error}")))?
        {
            Some(Message::ErrorResponse(body)) => Err(PostgresError::of(body.fields())),
            message => Ok(message),
        }
    }

    async fn next(&mut self) -> Result<Message> {
        loop {
            match self.message()? {
                Some(message) => return Ok(message),
                None => self.fill().await?,
            }
        }
    }

    async fn introduce(&mut self, options: &Options, name: &str, replicates: bool) -> Result<()> {
        let config = &options.config;
        let said = [
            ("user", Some(&*user(options)?)),
            ("database", config.get_dbname()),
            ("options", config.get_options()),
            ("application_name", Some(name)),
            ("replication", replicates.then_some("database")),
        ]
        .map(|(name, value)| Some((name, value?.to_owned())));
        let said = said.iter().flatten().map(|(name, value)| (*name, &**value));
        self.send(|out| frontend::startup_message(said, out)).await
    }

    /// Proves who we are, and waits until the server takes SQL.
    async fn prove(
        &mut self,
        database: &Database,
        options: &Options,
        binding: Option<Vec<u8>>,
    ) -> Result<()> {
        let wanted = options.config.get_channel_binding();
        let (mut scram, mut is_bound) = (None, false);
        let unbound = || unusable("the address asks for channel binding, and the server does not offer it");
        loop {
            match self.next().await? {
                Message::AuthenticationSasl(body) => {
                    let is_offered = body.mechanisms().any(|it| Ok(it == sasl::SCRAM_SHA_256_PLUS))?;
                    let (mechanism, channel) =
                        match binding.clone().filter(|_| wanted != ChannelBinding::Disable) {
                            Some(hash) if is_offered => {
                                (sasl::SCRAM_SHA_256_PLUS, sasl::ChannelBinding::tls_server_end_point(hash))
                            }
                            _ if wanted == ChannelBinding::Require => return Err(unbound()),
                            Some(_) => (sasl::SCRAM_SHA_256, sasl::ChannelBinding::unrequested()),
                            None => (sasl::SCRAM_SHA_256, sasl::ChannelBinding::unsupported()),
                        };
                    let begun = scram.insert(sasl::ScramSha256::new(&database.password(options)?, channel));
                    self.send(|out| frontend::sasl_initial_response(mechanism, begun.message(), out)).await?;
                }
                Message::AuthenticationSaslContinue(body) if let Some(scram) = &mut scram => {
                    scram.update(body.data()).map_err(unusable)?;
                    self.send(|out| frontend::sasl_response(scram.message(), out)).await?;
                }
                Message::AuthenticationSaslFinal(body) if let Some(mut scram) = scram.take() => {
                    scram.finish(body.data()).map_err(unusable)?;
                    is_bound = true;
                }
                _ if wanted == ChannelBinding::Require && !is_bound => return Err(unbound()),
                Message::AuthenticationCleartextPassword => {
                    let password = database.password(options)?;
                    self.send(|out| frontend::password_message(&password, out)).await?;
                }
                Message::AuthenticationMd5Password(body) => {
                    let hash = md5_hash(user(options)?.as_bytes(), &database.password(options)?, body.salt());
                    self.send(|out| frontend::password_message(hash.as_bytes(), out)).await?;
                }
                Message::AuthenticationOk if scram.is_none() => return self.settle().await,
                Message::NoticeResponse(_) => {}
                _ => return Err(unusable("the server asks for another proof than a password")),
            }
        }
    }

    /// Hears what the server says of itself, and sets the connection up.
    async fn settle(&mut self) -> Result<()> {
        loop {
            match self.next().await? {
                Message::ParameterStatus(status) => match (status.name()?, status.value()?) {
                    ("server_version", version) => {
                        let major = version.split(|sign: char| !sign.is_ascii_digit()).next();
                        self.version = major.and_then(|major| major.parse().ok()).unwrap_or(0);
                    }
                    ("in_hot_standby", "on") => {
                        return Err(io::Error::other("this server is a standby, and not the primary").into());
                    }
                    _ => {}
                },
                Message::ReadyForQuery(_) => break,
                _ => {}
            }
        }
        if self.version < 14 {
            return Err(unusable(format!(
                "this is PostgreSQL {}, and a capture needs 14 or newer",
                self.version
            )));
        }
        let all = SETTINGS.map(|(name, value)| format!("SET {name} = '{value}';")).concat();
        self.ask(&all).await?;
        if self.version >= 17 {
            self.ask("SET transaction_timeout = 0").await?;
        }
        // With this, a query that waits for a lock ends with its client. Not each system has it.
        match self.ask("SET client_connection_check_interval = '5s'").await {
            Ok(_) | Err(PostgresError::Refused { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Runs SQL for as long as it takes, and returns the rows of all its statements.
    pub(super) async fn work(&mut self, sql: &str) -> Result<Vec<Row>> {
        self.send(|out| frontend::query(sql, out)).await?;
        let (mut rows, mut refused) = (Vec::new(), None);
        loop {
            match self.next().await {
                Ok(Message::DataRow(row)) => {
                    let text = |range| String::from_utf8_lossy(&row.buffer()[range]).into_owned();
                    rows.push(row.ranges().map(|range| Ok(range.map(text).unwrap_or_default())).collect()?);
                }
                // The second one is the beginning of a stream.
                Ok(Message::ReadyForQuery(_) | Message::NoData) => return refused.map_or(Ok(rows), Err),
                Ok(_) => {}
                Err(error @ PostgresError::Refused { .. }) => refused = Some(error),
                Err(error) => return Err(refused.unwrap_or(error)),
            }
        }
    }

    /// The same for SQL that takes no time.
    pub(super) async fn ask(&mut self, sql: &str) -> Result<Vec<Row>> {
        within(ANSWER_TIME, self.work(sql)).await
    }

    /// The first row of an answer, if it has one.
    pub(super) async fn find<const N: usize>(&mut self, sql: &str) -> Result<Option<[String; N]>> {
        self.ask(sql).await?.into_iter().next().map(columns).transpose()
    }

    /// The row of an answer that always has one.
    pub(super) async fn row<const N: usize>(&mut self, sql: &str) -> Result<[String; N]> {
        columns(self.ask(sql).await?.into_iter().next().unwrap_or_default())
    }

    /// The next piece of a stream, if it has come whole. [`Connection::fill`] waits for more.
    pub(super) fn piece(&mut self) -> Result<Option<Bytes>> {
        loop {
            match self.message()? {
                None => return Ok(None),
                Some(Message::CopyData(data)) => return Ok(Some(data.into_bytes())),
                Some(Message::CopyDone | Message::CommandComplete(_)) => {
                    return Err(io::Error::other("the server stops").into());
                }
                // As when it waits for a standby that is not there.
                Some(Message::NoticeResponse(notice)) => {
                    let warning = PostgresError::of(notice.fields()).to_string();
                    if warning != mem::replace(&mut self.warning, warning.clone()) {
                        print_progress(&warning);
                    }
                }
                Some(_) => {}
            }
        }
    }

    /// Sends a piece back along a stream.
    pub(super) async fn answer(&mut self, piece: &[u8]) -> Result<()> {
        self.send(|out| frontend::CopyData::new(piece).map(|data| data.write(out))).await
    }
}

/// A row that has to have so many columns.
pub(super) fn columns<const N: usize>(row: Row) -> Result<[String; N]> {
    row.try_into().map_err(|row| unusable(format!("the server's answer has not {N} columns: {row:?}")))
}

fn user(options: &Options) -> Result<String> {
    let named = options.config.get_user().map(str::to_owned);
    let named = named.or_else(|| env::var("PGUSER").or_else(|_| env::var("USER")).ok());
    named.ok_or_else(|| unusable("the address names no user: write postgres://USER@HOST/NAME"))
}
