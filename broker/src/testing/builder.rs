//! The settings of an embedded cluster, before it starts.

use std::{
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::fs::statvfs;
use sequor_client::Address;
use sequor_transport::transport;
use sequor_protocol::BrokerId;
use tempfile::TempDir;

use super::{cluster::Cluster, error::ClusterError};
use crate::{
    config::{self, Config, Layer},
    setup::{ClusterDir, addresses, texts::listens_on},
};

/// Default number of brokers: the smallest cluster that survives the loss of one. Count.
const BROKERS: u64 = 3;
/// Default for the longest wait for any operation of a cluster.
const DEADLINE: Duration = Duration::from_secs(30);

/// Size of a segment in a test cluster. It is the smallest possible, because a broker fills its segments with
/// zeros before it uses them. Bytes.
const SEGMENT_BYTES: u64 = 8 << 20;
/// Timers of a test cluster. They are slower than the normal defaults, because many brokers and other tests
/// share one machine. An unplanned change of leader would surprise the test. Milliseconds.
const HEARTBEAT_MS: u64 = 50;
const ELECTION_MS: u64 = 500;

/// The settings of a cluster. See [`Cluster::builder`].
#[derive(Clone, Debug)]
#[must_use = "nothing happens before `start`"]
pub struct Builder {
    brokers: Option<u64>,
    data: Option<PathBuf>,
    listen: Option<Address>,
    http: Option<SocketAddr>,
    settings: Layer,
    defaults: Layer,
    deadline: Duration,
}

/// A cluster whose files exist, but which does not run yet.
#[derive(Debug)]
pub(super) struct Plan {
    /// Removes the files of a temporary cluster when it is dropped.
    pub(super) temporary: Option<TempDir>,
    pub(super) dir: ClusterDir,
    pub(super) configs: Vec<(BrokerId, Config)>,
    /// Bound sockets of a new cluster, in the order of its brokers. They keep the ports reserved.
    pub(super) sockets: Vec<UdpSocket>,
    pub(super) client: sequor_client::Config,
    pub(super) deadline: Duration,
}

impl Builder {
    pub(super) fn new() -> Self {
        let settings = Layer {
            segment_bytes: Some(SEGMENT_BYTES),
            heartbeat_ms: Some(HEARTBEAT_MS),
            election_ms: Some(ELECTION_MS),
            ..Layer::default()
        };
        Self {
            brokers: None,
            data: None,
            listen: None,
            http: None,
            settings,
            defaults: Layer::default(),
            deadline: DEADLINE,
        }
    }

    /// The number of brokers. Default: 3, or the number in the existing directory. A cluster of 1 starts
    /// faster, but has no replicas.
    pub fn brokers(mut self, brokers: u64) -> Self {
        self.brokers = Some(brokers);
        self
    }

    /// A directory for the cluster's files, which are kept. If the directory holds a cluster, that cluster is
    /// used again. If it is empty or missing, a new cluster is made. Default: a temporary directory, which is
    /// removed with the cluster.
    pub fn data(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data = Some(dir.into());
        self
    }

    /// The address of the first broker; the others use the ports that follow. Default: free ports of
    /// 127.0.0.1, or the addresses in the existing directory.
    pub fn listen(mut self, first: impl Into<Address>) -> Self {
        self.listen = Some(first.into());
        self
    }

    /// The TCP address at which the first broker answers monitors; the others use the ports that follow. With port
    /// 0, each takes a free one. Default: they answer none.
    pub fn http(mut self, first: SocketAddr) -> Self {
        self.http = Some(first);
        self
    }

    /// Settings that override the configuration files of the brokers, key by key. Default: segments of 8 MiB,
    /// a heartbeat every 50 ms, elections after 500 ms. [`Layer::default`] overrides nothing, so the brokers
    /// run as with `sequor serve`.
    pub fn settings(mut self, settings: Layer) -> Self {
        self.settings = settings;
        self
    }

    /// Values for the keys that neither the settings nor the configuration files set.
    pub fn defaults(mut self, defaults: Layer) -> Self {
        self.defaults = defaults;
        self
    }

    /// Longest wait for any operation of the cluster. Default: 30 s.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Makes or opens the cluster, and starts all its brokers. The brokers then elect a leader by themselves.
    /// [`Cluster::leader`] waits for it; a client waits for it too.
    ///
    /// # Errors
    ///
    /// [`ClusterError`]. If the directory of a broker is in use, this is [`ClusterError::Broker`]. After an
    /// error, no broker is left running.
    pub async fn start(self) -> Result<Cluster, ClusterError> {
        Cluster::run(self.plan()?).await
    }

    fn plan(self) -> Result<Plan, ClusterError> {
        let (temporary, path) = match &self.data {
            Some(path) => (None, path.clone()),
            None => {
                let made = tempfile::Builder::new().prefix("sequor-testing-").tempdir();
                let made = made.map_err(ClusterError::Temporary)?;
                let path = made.path().to_path_buf();
                (Some(made), path)
            }
        };
        let (dir, sockets) = match ClusterDir::find(&path)? {
            Some(dir) => {
                self.compare(&dir)?;
                (dir, Vec::new())
            }
            None => {
                self.look_for_room(&path)?;
                let sockets = self.bind()?;
                let addresses = sockets.iter().map(|(address, _)| address.clone()).collect::<Vec<_>>();
                let sockets = sockets.into_iter().map(|(_, socket)| socket).collect();
                (ClusterDir::create(&path, &addresses)?, sockets)
            }
        };
        let config = |(id, _): &(BrokerId, Address)| {
            let http = self.http.map(|first| http_of(first, *id));
            let own = Layer { http, ..Layer::default() };
            let config = Layer::from_file(&dir.config(*id)).and_then(|file| {
                Config::resolve(own.over(self.settings.clone()).over(file).over(self.defaults.clone()))
            });
            config.map(|config| (*id, config)).map_err(|source| ClusterError::Config { id: *id, source })
        };
        let configs = dir.brokers().iter().map(config).collect::<Result<_, _>>()?;
        let client = sequor_client::Config::load(dir.context())?;
        Ok(Plan { temporary, dir, configs, sockets, client, deadline: self.deadline })
    }

    /// Checks that the existing cluster has the settings that the caller asked for.
    fn compare(&self, dir: &ClusterDir) -> Result<(), ClusterError> {
        let other = |found: String, asked: String| {
            Err(ClusterError::Other { dir: dir.path().to_path_buf(), found, asked })
        };
        let count = dir.brokers().len();
        if let Some(asked) = self.brokers.filter(|asked| usize::try_from(*asked) != Ok(count)) {
            let brokers = |count: u64| format!("{count} broker{}", if count == 1 { "" } else { "s" });
            return other(brokers(count as u64), brokers(asked));
        }
        let first = dir.brokers().first().map(|(_, address)| address);
        if let (Some(asked), Some(first)) = (&self.listen, first)
            && asked != first
        {
            return other(format!("its first broker on {first}"), asked.to_string());
        }
        Ok(())
    }

    /// Checks that there is room for a new cluster. Without room, the cluster would start and elect a leader,
    /// but refuse all writes.
    fn look_for_room(&self, path: &Path) -> Result<(), ClusterError> {
        let segment_bytes = self.settings.segment_bytes.or(self.defaults.segment_bytes);
        let segment_bytes = segment_bytes.unwrap_or(config::SEGMENT_BYTES);
        // One segment in use, and the spares.
        let segments = 1 + sequor_wal::Settings::default().spares as u64;
        let needed = self.brokers.unwrap_or(BROKERS) * segments * segment_bytes;
        // The directory may not exist yet, so look at its nearest existing parent.
        let found = path.ancestors().find_map(|path| {
            let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
            statvfs(path).ok()
        });
        match found.map(|disk| disk.f_bavail * disk.f_frsize) {
            Some(free) if free < needed => {
                Err(ClusterError::NoRoom { dir: path.to_path_buf(), needed, free })
            }
            _ => Ok(()),
        }
    }

    /// Binds the sockets of a new cluster. All are bound at the same time, so that their ports differ.
    fn bind(&self) -> Result<Vec<(Address, UdpSocket)>, ClusterError> {
        let brokers = self.brokers.unwrap_or(BROKERS);
        let asked = match &self.listen {
            Some(first) => addresses(std::slice::from_ref(first), brokers)?,
            None => (0..brokers).map(|_| SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).collect(),
        };
        let bind = |address: Address| {
            let socket = transport::socket(listens_on(&address));
            match socket.and_then(|socket| Ok((socket.local_addr()?.port(), socket))) {
                Ok((port, socket)) => Ok((address.with_port(port), socket)),
                Err(source) => Err(ClusterError::Listen { address, source }),
            }
        };
        asked.into_iter().map(bind).collect()
    }
}

/// Where this broker answers monitors, if the first one does at `first`.
fn http_of(first: SocketAddr, id: BrokerId) -> SocketAddr {
    let after = u16::try_from(id.0 - 1).unwrap_or(u16::MAX);
    // Port 0 stands for any free one. Where the ports end, the brokers find theirs taken, and say so.
    let port = if first.port() == 0 { 0 } else { first.port().saturating_add(after) };
    let mut address = first;
    address.set_port(port);
    address
}
