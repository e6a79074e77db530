//! The configuration of a client: its cluster, its certificate and its limits.

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

pub use sequor_transport::context_file::{ConfigError, ContextBroker, ContextFile, TlsFiles};
use sequor_transport::{context_file::Context, transport::MTU};

use crate::{
    network::dev_dir,
    protocol::{
        ClusterId, Member,
        limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, IN_FLIGHT_BATCHES_MAX, SUBSCRIPTIONS_MAX},
    },
};

/// The configuration of a [`Client`](crate::Client).
#[derive(Clone, Debug)]
pub struct Config {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// Brokers to connect to first, at least one. The client learns the others from them.
    pub brokers: Vec<Member>,
    /// Certificates and key.
    pub tls: TlsFiles,
    /// Default deadline of a call, changes of leader included. Default: 30 s.
    pub deadline: Duration,
    /// How long [`Client::connect`](crate::Client::connect) keeps trying if nothing listens at any address. Restarting
    /// brokers need a moment. Never longer than the deadline. Default: 5 s.
    pub absence: Duration,
    /// Maximum number of batches in flight for each producer. Default 16, at most [`IN_FLIGHT_BATCHES_MAX`].
    pub in_flight_batches: usize,
    /// Maximum size of the batches in flight for each producer. Default 16 MiB.
    pub in_flight_bytes: usize,
    /// Maximum number of records that [`Producer::send`](crate::Producer::send) puts into one batch. Default and limit:
    /// [`BATCH_RECORDS_MAX`].
    pub batch_records: usize,
    /// Maximum size of a batch that [`Producer::send`](crate::Producer::send) builds. Default and limit:
    /// [`BATCH_BYTES_MAX`].
    pub batch_bytes: usize,
    /// Maximum number of watches and tails that are open at once. Default and limit: [`SUBSCRIPTIONS_MAX`].
    pub subscriptions: usize,
    /// Largest UDP payload to try. Bytes.
    pub mtu: u16,
    /// For whom the client asks, if not for itself: its rules count then. The client's own certificate needs the rule
    /// `impersonate` for that name.
    pub impersonates: Option<String>,
    /// The directory of the cluster, if `sequor dev` runs it. The client rejects brokers that run from a copy of that
    /// directory: see [`LinkError::OtherCopy`](crate::LinkError::OtherCopy). [`Config::load`] sets it.
    pub dev_dir: Option<PathBuf>,
    /// Carries the frames to the brokers instead of QUIC. The client then ignores its certificates.
    #[cfg(feature = "carrier")]
    #[doc(hidden)]
    pub carrier: Option<std::sync::Arc<dyn crate::network::carrier::Carrier>>,
}

impl Config {
    /// Reads a context file. The limits get their default values.
    ///
    /// # Errors
    ///
    /// [`ConfigError`]. Each names the file.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let path = path.as_ref();
        let Context { cluster, brokers, tls } = Context::load(path)?;
        Ok(Self { dev_dir: dev_dir::of_context(path), ..Self::new(cluster, brokers, tls) })
    }

    /// Parses the text of a context file. `path` is the location of the file.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        let Context { cluster, brokers, tls } = Context::parse(path, text)?;
        Ok(Self::new(cluster, brokers, tls))
    }

    /// A configuration with default limits.
    #[must_use]
    pub fn new(cluster: ClusterId, brokers: Vec<Member>, tls: TlsFiles) -> Self {
        Self {
            cluster,
            brokers,
            tls,
            deadline: Duration::from_secs(30),
            absence: Duration::from_secs(5),
            in_flight_batches: 16,
            in_flight_bytes: 16 << 20,
            batch_records: BATCH_RECORDS_MAX,
            batch_bytes: BATCH_BYTES_MAX,
            subscriptions: SUBSCRIPTIONS_MAX,
            mtu: MTU,
            impersonates: None,
            dev_dir: None,
            #[cfg(feature = "carrier")]
            carrier: None,
        }
    }

    /// Seed for the random numbers of a new client.
    pub(crate) fn seed(&self) -> u64 {
        #[cfg(feature = "carrier")]
        if let Some(carrier) = &self.carrier {
            return carrier.seed();
        }
        rand::random()
    }

    /// Starts a task of the client. In virtual time, the task stands still while its process is frozen.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        #[cfg(feature = "carrier")]
        if let Some(carrier) = self.carrier.clone() {
            return tokio::spawn(crate::network::carrier::awake(carrier, Box::pin(task)));
        }
        tokio::spawn(task)
    }

    /// Whether a carrier provides virtual time.
    pub(crate) fn is_virtual(&self) -> bool {
        #[cfg(feature = "carrier")]
        return self.carrier.is_some();
        #[cfg(not(feature = "carrier"))]
        return false;
    }

    /// The wall clock. Milliseconds since 1970; 0 if the machine's clock is set before 1970.
    pub(crate) fn wall_clock(&self) -> i64 {
        #[cfg(feature = "carrier")]
        if let Some(carrier) = &self.carrier {
            return carrier.wall_clock_ms();
        }
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
    }

    /// The same configuration, with each limit moved into its valid range.
    pub(crate) fn within_limits(mut self) -> Self {
        self.in_flight_batches = self.in_flight_batches.clamp(1, IN_FLIGHT_BATCHES_MAX);
        self.in_flight_bytes = self.in_flight_bytes.clamp(BATCH_BYTES_MAX, 1 << 30);
        self.subscriptions = self.subscriptions.min(SUBSCRIPTIONS_MAX);
        self
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use super::*;

    const SOUND: &str = r#"
cluster = "000102030405060708090a0b0c0d0eff"
[[brokers]]
id = 1
address = "127.0.0.1:7400"
[tls]
ca = "ca-peers.pem"
cert = "/elsewhere/client.pem"
key = "client.key"
"#;

    fn parse(text: &str) -> Result<Config, ConfigError> {
        Config::parse(Path::new("demo/context.toml"), text)
    }

    #[test]
    fn paths_are_relative_to_the_file() {
        let config = parse(SOUND).unwrap();
        assert_eq!(config.cluster.0[15], 0xff);
        assert_eq!(config.tls.ca, Path::new("demo/ca-peers.pem"));
        assert_eq!(config.tls.cert, Path::new("/elsewhere/client.pem"));
    }

    #[test]
    fn an_unknown_key_is_an_error_with_file_and_line() {
        let error = parse(&SOUND.replace("ca =", "cafe =")).unwrap_err();
        assert!(error.to_string().contains("demo/context.toml"), "{error}");
        assert!(error.source().unwrap().to_string().contains("line 7"), "{:?}", error.source());
    }

    #[test]
    fn what_is_no_cluster_id_is_named() {
        for bad in ["", "0001", "zz0102030405060708090a0b0c0d0eff", "äääääääääääääääääääääääääääääää"]
        {
            let error = parse(&SOUND.replace("000102030405060708090a0b0c0d0eff", bad)).unwrap_err();
            assert!(matches!(error, ConfigError::Cluster { .. }), "{error}");
        }
    }

    #[test]
    fn a_broker_is_named_once() {
        let twice = SOUND.replace("[tls]", "[[brokers]]\nid = 1\naddress = \"b:1\"\n[tls]");
        assert!(matches!(parse(&twice), Err(ConfigError::Brokers { found: 2, different: 1, .. })));
    }
}
