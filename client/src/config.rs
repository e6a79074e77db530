//! The configuration of a client: its cluster, its certificate and its limits.

use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

pub use sequor_transport::{
    congestion::CongestionControl,
    context_file::{ContextFile, ContextFileBroker, ContextFileError, TlsFiles},
};
use sequor_transport::{context_file::ClusterContext, quic::MTU};

use crate::{
    network::{dev_cluster_mismatch, tls::TlsSource},
    protocol::{
        ClusterId, Member,
        limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, IN_FLIGHT_BATCHES_MAX, SUBSCRIPTIONS_MAX},
    },
};

/// The configuration of a [`Client`](crate::Client). The client clamps each size and count to its valid range.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// The bootstrap brokers, at least one. The client discovers the others from them.
    pub brokers: Vec<Member>,
    /// The TLS certificates and the private key.
    pub tls: TlsSource,
    /// The default timeout of a call, including retries and leader changes: 1 ms to 10 min. Default: 30 s.
    pub request_timeout: Duration,
    /// How long [`Client::connect`](crate::Client::connect) retries if nothing listens at any address, to allow for
    /// restarting brokers. It is capped by the request timeout. Default: 5 s.
    pub unreachable_timeout: Duration,
    /// A fixed limit on the batches and transactions in flight for each producer, at most [`IN_FLIGHT_BATCHES_MAX`].
    /// Default: none. A producer then has 16 in flight, and up to 1,024 if they are small.
    pub in_flight_batches: Option<usize>,
    /// Maximum size of the batches in flight for each producer. Default 16 MiB.
    pub in_flight_bytes: usize,
    /// Maximum number of records that [`Producer::send`](crate::Producer::send) puts into one batch. Default and limit:
    /// [`BATCH_RECORDS_MAX`].
    pub batch_records: usize,
    /// Maximum size of a batch that [`Producer::send`](crate::Producer::send) builds. Default and limit:
    /// [`BATCH_BYTES_MAX`]. Batches are [smaller on a slow link](crate::Producer::batch_bytes).
    pub batch_bytes: usize,
    /// Maximum number of watches and tails that are open at once. Default and limit: [`SUBSCRIPTIONS_MAX`].
    pub subscriptions: usize,
    /// Maximum total size in bytes of what all watches and tails have received and the program has not consumed, from
    /// 1 MiB to 1 GiB. At the limit, **an unread tail delays the others' deliveries** of 1 KiB or more.
    /// Default: none, so each holds up to 4 MiB, or one larger batch.
    pub read_ahead_bytes: Option<usize>,
    /// The upper bound for path MTU discovery, as a UDP payload size in bytes.
    pub mtu: u16,
    /// The congestion control for the data that this client sends. Default: that of the context file, or Cubic.
    pub congestion_control: CongestionControl,
    /// Whether the client reaches the brokers only through relays over TCP. It falls back to TCP by itself if UDP is
    /// blocked, so set this only if UDP works badly. Default: the value in the context file, or false.
    pub tcp_only: bool,
    /// The principal on whose behalf the client acts, if not itself. That principal's ACL then applies, and the
    /// client's own certificate needs the `impersonate` rule for that name.
    pub impersonates: Option<String>,
    /// The directory of the cluster, if `sequor dev` runs it. The client rejects brokers that run from a copy of that
    /// directory: see [`BrokerConnectionError::OtherCopy`](crate::BrokerConnectionError::OtherCopy). [`Config::load`]
    /// sets it.
    pub dev_dir: Option<PathBuf>,
    /// A test transport that replaces QUIC. The client then ignores its certificates.
    #[cfg(feature = "test-transport")]
    #[doc(hidden)]
    pub test_transport: Option<std::sync::Arc<dyn crate::network::test_transport::TestTransport>>,
}

impl Config {
    /// The minimum and maximum of [`Config::request_timeout`].
    pub const REQUEST_TIMEOUT_RANGE: RangeInclusive<Duration> =
        Duration::from_millis(1)..=Duration::from_secs(600);

    /// Loads a context file. The limits get their default values.
    ///
    /// # Errors
    ///
    /// Returns [`ContextFileError::Read`] if the file cannot be read, [`ContextFileError::Parse`] if it is malformed,
    /// and [`ContextFileError::Cluster`] or [`ContextFileError::Brokers`] if the cluster id or the broker list is
    /// invalid. Each error names the file.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ContextFileError> {
        let path = path.as_ref();
        let context = ClusterContext::load(path)?;
        Ok(Self {
            dev_dir: dev_cluster_mismatch::dev_dir_of_context(path),
            ..Self::from_context(path, context)
        })
    }

    /// Parses the text of a context file, for example from a secret store. Its paths are relative to the working
    /// directory. With [`TlsPem`](crate::TlsPem) in [`Config::with_tls`], the client reads no file.
    ///
    /// # Errors
    ///
    /// Fails like [`Config::load`] if the text is malformed.
    pub fn from_toml(text: &str) -> Result<Self, ContextFileError> {
        Self::parse(Path::new("(in memory)"), text)
    }

    /// Parses the text of a context file. `path` is the location of the file.
    pub(crate) fn parse(path: &Path, text: &str) -> Result<Self, ContextFileError> {
        ClusterContext::parse(path, text).map(|context| Self::from_context(path, context))
    }

    fn from_context(path: &Path, context: ClusterContext) -> Self {
        let ClusterContext { cluster, congestion_control, tcp_only, brokers, tls, unknown_keys } = context;
        if !unknown_keys.is_empty() {
            let keys = unknown_keys.join(", ");
            tracing::warn!(file = %path.display(), keys, "ignoring unknown keys in the context file; check their spelling");
        }
        Self { congestion_control, tcp_only, ..Self::new(cluster, brokers, tls) }
    }

    /// Creates a configuration with default limits.
    #[must_use]
    pub fn new(cluster: ClusterId, brokers: Vec<Member>, tls: impl Into<TlsSource>) -> Self {
        Self {
            cluster,
            brokers,
            tls: tls.into(),
            request_timeout: Duration::from_secs(30),
            unreachable_timeout: Duration::from_secs(5),
            in_flight_batches: None,
            in_flight_bytes: 16 << 20,
            batch_records: BATCH_RECORDS_MAX,
            batch_bytes: BATCH_BYTES_MAX,
            subscriptions: SUBSCRIPTIONS_MAX,
            read_ahead_bytes: None,
            mtu: MTU,
            congestion_control: CongestionControl::default(),
            tcp_only: false,
            impersonates: None,
            dev_dir: None,
            #[cfg(feature = "test-transport")]
            test_transport: None,
        }
    }

    /// Sets [`brokers`](Self::brokers).
    #[must_use]
    pub fn with_brokers(self, brokers: Vec<Member>) -> Self {
        Self { brokers, ..self }
    }

    /// Sets [`tls`](Self::tls).
    #[must_use]
    pub fn with_tls(self, tls: impl Into<TlsSource>) -> Self {
        Self { tls: tls.into(), ..self }
    }

    /// Sets [`request_timeout`](Self::request_timeout).
    #[must_use]
    pub fn with_request_timeout(self, request_timeout: Duration) -> Self {
        Self { request_timeout, ..self }
    }

    /// Sets [`unreachable_timeout`](Self::unreachable_timeout).
    #[must_use]
    pub fn with_unreachable_timeout(self, unreachable_timeout: Duration) -> Self {
        Self { unreachable_timeout, ..self }
    }

    /// Sets [`in_flight_bytes`](Self::in_flight_bytes).
    #[must_use]
    pub fn with_in_flight_bytes(self, in_flight_bytes: usize) -> Self {
        Self { in_flight_bytes, ..self }
    }

    /// Sets [`subscriptions`](Self::subscriptions).
    #[must_use]
    pub fn with_subscriptions(self, subscriptions: usize) -> Self {
        Self { subscriptions, ..self }
    }

    /// Sets [`tcp_only`](Self::tcp_only).
    #[must_use]
    pub fn with_tcp_only(self, tcp_only: bool) -> Self {
        Self { tcp_only, ..self }
    }

    /// Makes the client act [on behalf of](Self::impersonates) another principal.
    #[must_use]
    pub fn impersonating(self, principal: impl Into<String>) -> Self {
        Self { impersonates: Some(principal.into()), ..self }
    }

    /// Returns the address of the bootstrap brokers if they all have the same one, which may be a load balancer or a
    /// port-forward.
    #[must_use]
    pub fn sole_bootstrap_address(&self) -> Option<&str> {
        let (first, others) = self.brokers.split_first()?;
        others.iter().all(|other| other.address == first.address).then_some(&first.address)
    }

    /// Returns a new random number, such as the seed of a client. A simulated cluster makes it deterministic.
    #[doc(hidden)]
    #[must_use]
    pub fn random_seed(&self) -> u64 {
        #[cfg(feature = "test-transport")]
        if let Some(transport) = &self.test_transport {
            return transport.seed();
        }
        rand::random()
    }

    /// Spawns a task of the client. In a simulation, the task makes no progress while its process is paused.
    #[doc(hidden)]
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        #[cfg(feature = "test-transport")]
        if let Some(transport) = self.test_transport.clone() {
            return tokio::spawn(crate::network::test_transport::run_pausable(transport, Box::pin(task)));
        }
        tokio::spawn(task)
    }

    /// Returns whether a test transport provides virtual time.
    pub(crate) fn uses_virtual_time(&self) -> bool {
        #[cfg(feature = "test-transport")]
        return self.test_transport.is_some();
        #[cfg(not(feature = "test-transport"))]
        return false;
    }

    /// Returns the wall-clock time in milliseconds since the Unix epoch, or 0 if the clock is set before it.
    pub(crate) fn wall_clock_ms(&self) -> i64 {
        #[cfg(feature = "test-transport")]
        if let Some(transport) = &self.test_transport {
            return transport.wall_clock_ms();
        }
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
    }

    /// Clamps each limit to its valid range.
    pub(crate) fn with_clamped_limits(mut self) -> Self {
        self.in_flight_batches =
            self.in_flight_batches.map(|batches| batches.clamp(1, IN_FLIGHT_BATCHES_MAX));
        self.in_flight_bytes = self.in_flight_bytes.clamp(BATCH_BYTES_MAX, 1 << 30);
        self.subscriptions = self.subscriptions.min(SUBSCRIPTIONS_MAX);
        self.read_ahead_bytes = self.read_ahead_bytes.map(|bytes| bytes.clamp(1 << 20, 1 << 30));
        self
    }
}

/// Clamps a timeout to [`Config::REQUEST_TIMEOUT_RANGE`].
pub(crate) fn clamp_request_timeout(timeout: Duration) -> Duration {
    timeout.clamp(*Config::REQUEST_TIMEOUT_RANGE.start(), *Config::REQUEST_TIMEOUT_RANGE.end())
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use super::*;

    const VALID: &str = r#"
cluster = "000102030405060708090a0b0c0d0eff"
[[brokers]]
id = 1
address = "127.0.0.1:7400"
[tls]
ca = "ca-peers.pem"
cert = "/elsewhere/client.pem"
key = "client.key"
"#;

    fn parse(text: &str) -> Result<Config, ContextFileError> {
        Config::parse(Path::new("demo/context.toml"), text)
    }

    #[test]
    fn paths_are_relative_to_the_file() {
        let config = parse(VALID).unwrap();
        assert_eq!(config.cluster.0[15], 0xff);
        assert_eq!(config.tls.files().unwrap().ca, Path::new("demo/ca-peers.pem"));
        assert_eq!(config.tls.files().unwrap().cert, Path::new("/elsewhere/client.pem"));
    }

    #[test]
    fn a_missing_key_is_an_error_with_file_and_line() {
        let error = parse(&VALID.replace("ca =", "cafe =")).unwrap_err();
        assert!(error.to_string().contains("demo/context.toml"), "{error}");
        assert!(error.source().unwrap().to_string().contains("line 6"), "{:?}", error.source());
    }

    #[test]
    fn invalid_cluster_id_is_rejected() {
        for bad in ["", "0001", "zz0102030405060708090a0b0c0d0eff", "äääääääääääääääääääääääääääääää"]
        {
            let error = parse(&VALID.replace("000102030405060708090a0b0c0d0eff", bad)).unwrap_err();
            assert!(matches!(error, ContextFileError::Cluster { .. }), "{error}");
        }
    }

    #[test]
    fn address_without_an_id_gets_the_lowest_unused_id() {
        let config =
            parse(&VALID.replace("[[brokers]]", "[[brokers]]\naddress = \"lb:1\"\n[[brokers]]")).unwrap();
        assert_eq!(config.brokers.iter().map(|broker| broker.id.0).collect::<Vec<_>>(), [2, 1]);
    }

    #[test]
    fn context_file_selects_the_congestion_control() {
        let parse_with = |name| parse(&format!("congestion_control = \"{name}\"{VALID}"));
        assert_eq!(parse(VALID).unwrap().congestion_control, CongestionControl::Cubic);
        assert_eq!(parse_with("bbr").unwrap().congestion_control, CongestionControl::Bbr);
        let cause = parse_with("reno").unwrap_err().source().unwrap().to_string();
        assert!(cause.contains("expected `cubic` or `bbr`"), "{cause}");
    }

    #[test]
    fn duplicate_broker_id_is_rejected() {
        let twice = VALID.replace("[tls]", "[[brokers]]\nid = 1\naddress = \"b:1\"\n[tls]");
        assert!(matches!(parse(&twice), Err(ContextFileError::Brokers { found: 2, distinct: 1, .. })));
    }
}
