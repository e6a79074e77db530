//! The builder for an in-process test cluster.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::fs::statvfs;
use sequor_client::Address;
use sequor_protocol::BrokerId;
use sequor_state::cluster::initial_state::ClusterWideSettings;
use sequor_transport::quic;
use tempfile::TempDir;

use super::{cluster::Cluster, error::ClusterError};
use crate::{
    config::{self, Config, PartialConfig},
    platform,
    setup::{CertificateValidity, ClusterDir, broker_addresses, config_templates::listen_address},
};

/// Default number of brokers: the smallest cluster that survives the loss of one.
const DEFAULT_BROKERS: u64 = 3;
/// Number of free UDP ports that are tried until one is also free for TCP.
const PORT_ATTEMPTS: usize = 100;
/// Default timeout for every operation of a cluster.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Segment size of a test cluster, in bytes. It is the minimum, because a broker allocates its segments before it uses
/// them.
const SEGMENT_BYTES: u64 = 8 << 20;
/// Heartbeat interval of a test cluster, in milliseconds. Like the election timeout, it is longer than the default,
/// because many brokers and other tests share one machine, and a spurious election would disturb the test.
const HEARTBEAT_MS: u64 = 50;
const ELECTION_MS: u64 = 500;

/// Configures and starts a [`Cluster`]. Create one with [`Cluster::builder`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `start`"]
pub struct ClusterBuilder {
    broker_count: Option<u64>,
    data_dir: Option<PathBuf>,
    first_listen_address: Option<Address>,
    first_http_address: Option<SocketAddr>,
    config_overrides: PartialConfig,
    config_defaults: PartialConfig,
    cluster_settings: ClusterWideSettings,
    timeout: Duration,
}

/// A cluster whose files exist, but which is not running yet.
#[derive(Debug)]
pub(super) struct PreparedCluster {
    /// Removes the files of a temporary cluster when it is dropped.
    pub(super) temp_dir: Option<TempDir>,
    pub(super) dir: ClusterDir,
    pub(super) configs: Vec<(BrokerId, Config)>,
    /// Bound sockets of a new cluster, in the order of its brokers. They keep the ports reserved.
    pub(super) sockets: Vec<UdpSocket>,
    pub(super) client_config: sequor_client::Config,
    pub(super) wait_timeout: Duration,
}

impl ClusterBuilder {
    pub(super) fn new() -> Self {
        let config_overrides = PartialConfig {
            segment_bytes: Some(SEGMENT_BYTES),
            heartbeat_ms: Some(HEARTBEAT_MS),
            election_ms: Some(ELECTION_MS),
            ..PartialConfig::default()
        };
        Self {
            broker_count: None,
            data_dir: None,
            first_listen_address: None,
            first_http_address: None,
            config_overrides,
            config_defaults: PartialConfig::default(),
            cluster_settings: ClusterWideSettings::default(),
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Sets the number of brokers. Default: 3, or the number in the existing directory. A cluster of 1 starts faster,
    /// but has no replication.
    pub fn broker_count(mut self, brokers: u64) -> Self {
        self.broker_count = Some(brokers);
        self
    }

    /// Stores the cluster's files in `dir`, and keeps them afterwards. An existing cluster in the directory is reused.
    /// If the directory is empty or missing, a new cluster is created. Default: a temporary directory, which is deleted
    /// when the cluster is dropped.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Sets the address of the first broker. The other brokers use the following ports. Default: free ports of
    /// 127.0.0.1, or the addresses in the existing directory.
    pub fn first_listen_address(mut self, first: impl Into<Address>) -> Self {
        self.first_listen_address = Some(first.into());
        self
    }

    /// Sets the TCP address of the first broker's HTTP monitoring endpoint. The other brokers use the following ports.
    /// With port 0, each broker picks a free port. Default: no HTTP endpoint.
    pub fn first_http_address(mut self, first: SocketAddr) -> Self {
        self.first_http_address = Some(first);
        self
    }

    /// Overrides the configuration files of the brokers, key by key. Default: segments of 8 MiB, a heartbeat every 50
    /// ms, and an election timeout of 500 ms. [`PartialConfig::default`] overrides nothing, so the brokers run as with
    /// `sequor serve`.
    pub fn config_overrides(mut self, settings: PartialConfig) -> Self {
        self.config_overrides = settings;
        self
    }

    /// Sets fallback values for the configuration keys that are in neither the settings nor the configuration files.
    pub fn config_defaults(mut self, defaults: PartialConfig) -> Self {
        self.config_defaults = defaults;
        self
    }

    /// Sets the maximum number of producer names of a new cluster. Default: 1,000,000.
    pub fn producers_max(mut self, names: u64) -> Self {
        self.cluster_settings.producers_max = names;
        self
    }

    /// Lowers the limit of each table that the principals of a new cluster share, such as its leases and its topics.
    pub fn table_items_max(mut self, items: u64) -> Self {
        self.cluster_settings.table_items_max = items;
        self
    }

    /// Sets the timeout for every operation of the cluster. Default: 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Creates or opens the cluster, starts all its brokers, and waits until they have recovered their logs. The
    /// brokers then elect a leader. [`Cluster::leader`] and clients both wait for the election.
    ///
    /// # Errors
    ///
    /// After an error, no broker is left running.
    ///
    /// - [`ClusterError::Broker`] if a broker fails to start, for example because its directory is in use.
    /// - [`ClusterError::Listen`] if an address cannot be bound.
    /// - [`ClusterError::InsufficientSpace`] if the disk has too little space for a new cluster.
    /// - [`ClusterError::SettingsMismatch`] if the directory holds a cluster with another size or address.
    /// - [`ClusterError::Timeout`] if the brokers do not start within the timeout.
    /// - Another [`ClusterError`] if the files cannot be created or read, or the configuration is invalid.
    pub async fn start(self) -> Result<Cluster, ClusterError> {
        Cluster::start_prepared(self.prepare()?).await
    }

    fn prepare(self) -> Result<PreparedCluster, ClusterError> {
        platform::raise_open_file_limit_for_tests();

        let (temporary, path) = match &self.data_dir {
            Some(path) => (None, path.clone()),
            None => {
                let temp_dir = tempfile::Builder::new().prefix("sequor-testing-").tempdir();
                let temp_dir = temp_dir.map_err(ClusterError::TempDir)?;
                let path = temp_dir.path().to_path_buf();
                (Some(temp_dir), path)
            }
        };

        let (dir, sockets) = match ClusterDir::open_if_exists(&path)? {
            Some(dir) => {
                self.check_matches_existing(&dir)?;
                (dir, Vec::new())
            }
            None => {
                self.check_disk_space(&path)?;
                let sockets = self.bind_sockets()?;
                let addresses = sockets.iter().map(|(address, _)| address.clone()).collect::<Vec<_>>();
                let sockets = sockets.into_iter().map(|(_, socket)| socket).collect();
                let validity = CertificateValidity::default();
                (
                    ClusterDir::create_with_settings(&path, &addresses, validity, self.cluster_settings)?,
                    sockets,
                )
            }
        };

        let config = |(id, _): &(BrokerId, Address)| {
            let http = self.first_http_address.map(|first| http_address(first, *id));
            let own = PartialConfig { http, ..PartialConfig::default() };
            let config = PartialConfig::from_file(&dir.config_path(*id)).and_then(|file| {
                Config::from_partial(
                    own.with_fallback(self.config_overrides.clone())
                        .with_fallback(file)
                        .with_fallback(self.config_defaults.clone()),
                )
            });
            config.map(|config| (*id, config)).map_err(|source| ClusterError::Config { id: *id, source })
        };

        let configs = dir.brokers().iter().map(config).collect::<Result<_, _>>()?;
        let client_config = sequor_client::Config::load(dir.context_path())?;
        Ok(PreparedCluster {
            temp_dir: temporary,
            dir,
            configs,
            sockets,
            client_config,
            wait_timeout: self.timeout,
        })
    }

    /// Checks that the existing cluster has the requested size and address.
    fn check_matches_existing(&self, dir: &ClusterDir) -> Result<(), ClusterError> {
        let mismatch = |found: String, requested: String| {
            Err(ClusterError::SettingsMismatch { dir: dir.path().to_path_buf(), found, requested })
        };
        let count = dir.brokers().len();
        if let Some(requested) =
            self.broker_count.filter(|requested| usize::try_from(*requested) != Ok(count))
        {
            let brokers = |count: u64| format!("{count} broker{}", if count == 1 { "" } else { "s" });
            return mismatch(brokers(count as u64), brokers(requested));
        }

        let first = dir.brokers().first().map(|(_, address)| address);
        if let (Some(requested), Some(first)) = (&self.first_listen_address, first)
            && requested != first
        {
            return mismatch(format!("its first broker on {first}"), requested.to_string());
        }
        Ok(())
    }

    /// Checks that the disk has space for a new cluster. Otherwise the cluster would start and elect a leader, but
    /// reject all writes.
    fn check_disk_space(&self, path: &Path) -> Result<(), ClusterError> {
        let segment_bytes = self.config_overrides.segment_bytes.or(self.config_defaults.segment_bytes);
        let segment_bytes = segment_bytes.unwrap_or(config::SEGMENT_BYTES);
        // The active segment, and the preallocated ones.
        let segments = 1 + sequor_wal::LogSettings::default().spare_segment_count as u64;
        let needed = self.broker_count.unwrap_or(DEFAULT_BROKERS) * segments * segment_bytes;

        // The directory may not exist yet, so look at its nearest existing parent.
        let found = path.ancestors().find_map(|path| {
            let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
            statvfs(path).ok()
        });
        match found.map(|disk| disk.f_bavail * disk.f_frsize) {
            Some(free) if free < needed => {
                Err(ClusterError::InsufficientSpace { dir: path.to_path_buf(), needed, free })
            }
            _ => Ok(()),
        }
    }

    /// Binds the sockets of a new cluster. All are bound at the same time, so that their ports differ.
    fn bind_sockets(&self) -> Result<Vec<(Address, UdpSocket)>, ClusterError> {
        let brokers = self.broker_count.unwrap_or(DEFAULT_BROKERS);
        let requested = match &self.first_listen_address {
            Some(first) => broker_addresses(std::slice::from_ref(first), brokers)?,
            None => (0..brokers).map(|_| SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).collect(),
        };

        let bind = |address: Address| {
            let socket = bind_udp(listen_address(&address));
            match socket.and_then(|socket| Ok((socket.local_addr()?.port(), socket))) {
                Ok((port, socket)) => Ok((address.with_port(port), socket)),
                Err(source) => Err(ClusterError::Listen { address, source }),
            }
        };
        requested.into_iter().map(bind).collect()
    }
}

/// Binds a broker's UDP socket. For port 0, picks a port that is also free for TCP.
fn bind_udp(listen: SocketAddr) -> io::Result<UdpSocket> {
    for _ in 0..PORT_ATTEMPTS {
        let socket = quic::bind_socket(listen)?;
        if listen.port() != 0 || TcpListener::bind(socket.local_addr()?).is_ok() {
            return Ok(socket);
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

/// Returns the HTTP address of broker `id`, given that of the first broker.
fn http_address(first: SocketAddr, id: BrokerId) -> SocketAddr {
    let after = u16::try_from(id.0 - 1).unwrap_or(u16::MAX);
    // Port 0 selects any free port. A port above 65535 saturates, so the brokers report that it is in use.
    let port = if first.port() == 0 { 0 } else { first.port().saturating_add(after) };
    let mut address = first;
    address.set_port(port);
    address
}
