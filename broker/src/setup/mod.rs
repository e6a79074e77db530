//! Cluster setup: creates one directory with everything that the brokers and clients of a new cluster need.
//!
//! ```text
//! DIR/ca-peers.pem, .key       signs brokers; the key is needed again only to renew their certificates
//!     ca-clients.pem, .key     signs clients; the key is needed again only to add one, or to renew its certificate
//!     broker-1.toml            configuration of broker 1
//!     broker-1.pem, .key       its certificate
//!     broker-1/                its data directory: identity, and the initial configuration (checkpoint 0)
//!     …                        the same for every other broker
//!     client.pem, .key         a client's certificate
//!     context.toml             how a client reaches the cluster
//! ```
//!
//! A broker never creates its own data directory, because a broker that has lost its disk would then be mistaken for a
//! new one that has never voted. So this module writes the identity of each broker, once. `sequor certs init`,
//! `sequor dev`, `sequor quickstart` and the clusters of `testing` all use this module.
//!
//! | file | contents |
//! |---|---|
//! | `addresses.rs` | assigns and validates the addresses of the brokers |
//! | `staging_dir.rs` | crash-safe creation: a broker never mistakes a partly written cluster for a complete one |
//! | `ca.rs` | the CAs, which sign certificates |
//! | `certificates.rs` | renews certificates, and adds clients |
//! | `data_dir.rs` | creates a broker's data directory, or copies it to where the broker runs |
//! | `new_member.rs` | creates the files of a broker that joins a cluster |
//! | `ca_rotation.rs` | rotates a CA, in three rounds |
//! | `restore.rs`, `restore_source.rs` | restores a cluster from a backup, or from one broker's data directory |
//! | `backup_chain.rs` | joins overlapping backups into the source of one restore |
//! | `restore_plan.rs` | restores each broker on its own machine |
//! | `config_templates.rs` | templates for the configuration files of brokers and clients |
//! | `error.rs` | the errors |

mod addresses;
mod backup_chain;
pub(crate) mod ca;
mod ca_rotation;
mod certificates;
pub(crate) mod config_templates;
pub(crate) mod data_dir;
mod error;
mod new_member;
mod restore;
mod restore_plan;
mod restore_source;
mod staging_dir;

use std::{
    fs::OpenOptions,
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use sequor_protocol::{ADMINISTRATOR, BrokerId, ClusterId, Timeline, TopicRetention};
use sequor_state::cluster::initial_state::{
    ClusterWideSettings, InitialClusterConfig, InitialConfigError, Member,
};
use sequor_transport::{address::Address, context_file::ClusterContext, crypto};
use sequor_wal::BrokerIdentity;

pub use self::{
    addresses::{AddressError, broker_addresses},
    backup_chain::BackupChainError,
    ca::{CaKind, CertificateValidity},
    ca_rotation::CaRotationPhase,
    data_dir::init_from_bootstrap_dir as bootstrap_data,
    error::SetupError,
    new_member::NewMemberDir,
    restore::RestoreError,
    restore_plan::RestorePlan,
    restore_source::{RestoreInput, RestoreSourceError, SurvivingDataDir, SurvivingDataDirError},
    staging_dir::{check_cluster_complete, has_unfinished_cluster},
};
use self::{
    ca::{CertificateAuthority, IssuedCertificate},
    config_templates::{CLIENT, CONTEXT},
    staging_dir::{InitialClusterData, StagingDir},
};
pub use crate::core::applied_state::restore::{RestoreFailure, RestoreOptions, RestorePoint, RestoreReport};

/// A directory with the files of a cluster: its two CAs, a configuration, certificate and data directory for each
/// broker, and a client's certificate and context file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterDir {
    path: PathBuf,
    cluster_id: ClusterId,
    brokers: Vec<(BrokerId, Address)>,
}

impl ClusterDir {
    /// Creates a cluster in `path`, with one broker for each address. Broker IDs start at 1. Creates the directory if
    /// necessary. Everything is fsynced before this returns.
    ///
    /// # Errors
    ///
    /// Returns [`SetupError::NotEmpty`] if the directory has other contents, [`SetupError::Busy`] if another process is
    /// creating a cluster in it, and another variant if a file cannot be created. The partial cluster is then deleted.
    pub fn create<A: Clone + Into<Address>>(path: &Path, addresses: &[A]) -> Result<Self, SetupError> {
        Self::create_with_options(path, addresses, CertificateValidity::default(), TopicRetention::FOREVER)
    }

    /// Like [`ClusterDir::create`], but with the given certificate validity and default retention.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`ClusterDir::create`].
    pub fn create_with_options<A>(
        path: &Path,
        addresses: &[A],
        validity: CertificateValidity,
        default_retention: TopicRetention,
    ) -> Result<Self, SetupError>
    where
        A: Clone + Into<Address>,
    {
        let settings = ClusterWideSettings { default_retention, ..ClusterWideSettings::default() };
        Self::create_with_settings(path, addresses, validity, settings)
    }

    pub(crate) fn create_with_settings<A: Clone + Into<Address>>(
        path: &Path,
        addresses: &[A],
        validity: CertificateValidity,
        settings: ClusterWideSettings,
    ) -> Result<Self, SetupError> {
        Self::create_with_data(
            path,
            addresses,
            validity,
            InitialClusterData::Empty,
            |initial_config, directories| {
                let initial_config = &InitialClusterConfig::new(initial_config.members().to_vec(), settings)?;
                directories
                    .iter()
                    .try_for_each(|(dir, identity)| data_dir::create(dir, identity, initial_config))
            },
        )
        .map(|(cluster, ())| cluster)
    }

    /// Creates a cluster that may start with data. `fill` creates the data directories, given their paths and
    /// identities.
    fn create_with_data<A, T, E>(
        path: &Path,
        addresses: &[A],
        validity: CertificateValidity,
        origin: InitialClusterData,
        fill: impl FnOnce(&InitialClusterConfig, &[(PathBuf, BrokerIdentity)]) -> Result<T, E>,
    ) -> Result<(Self, T), E>
    where
        A: Clone + Into<Address>,
        E: From<SetupError>,
    {
        let staging = StagingDir::create_and_lock(path, origin)?;
        let build = || {
            let cluster_id = ClusterId(random_bytes()?);
            let timeline = Timeline(random_bytes()?);
            let brokers: Vec<_> =
                (1..).map(BrokerId).zip(addresses.iter().cloned().map(Into::into)).collect();
            let (initial_config, directories) =
                write_certs_and_configs(path, cluster_id, timeline, &brokers, validity)?;
            let filled = fill(&initial_config, &directories)?;
            write_new_file(
                &path.join(CONTEXT),
                &config_templates::context_toml(cluster_id, &brokers, CLIENT),
                FileReadAccess::Everybody,
            )?;
            Ok((Self { path: path.to_path_buf(), cluster_id, brokers }, filled))
        };

        match build() {
            Ok(cluster_dir) => {
                staging.mark_complete()?;
                Ok(cluster_dir)
            }
            Err(error) => {
                staging.delete_partial_cluster();
                Err(error)
            }
        }
    }

    /// Looks for an existing cluster in `path`. Returns `None` if the directory is missing or empty, or if the creation
    /// of an empty cluster was interrupted there; [`ClusterDir::create`] then starts over.
    ///
    /// # Errors
    ///
    /// Returns [`SetupError::NoCluster`] if the directory contains something else, [`SetupError::Unfinished`] if a
    /// restore into it was interrupted, [`SetupError::Read`] if it cannot be read, and [`SetupError::Context`] if its
    /// context file is invalid.
    pub fn open_if_exists(path: &Path) -> Result<Option<Self>, SetupError> {
        match staging_dir::read_staging_marker(path) {
            Some(InitialClusterData::Empty) => return Ok(None),
            Some(InitialClusterData::Restored) => {
                return Err(SetupError::Unfinished { dir: path.to_path_buf() });
            }
            None => {}
        }

        let context = path.join(CONTEXT);
        if !context.exists() {
            return if staging_dir::is_empty(path)? {
                Ok(None)
            } else {
                Err(SetupError::NoCluster { dir: path.to_path_buf() })
            };
        }

        let config = ClusterContext::load(&context)
            .map_err(|source| SetupError::Context { dir: path.to_path_buf(), source })?;
        let address = |member: &sequor_protocol::Member| {
            (member.id, member.address.parse().expect("a loaded context file has valid addresses"))
        };
        let mut brokers: Vec<_> = config.brokers.iter().map(address).collect();
        brokers.sort_unstable();
        Ok(Some(Self { path: path.to_path_buf(), cluster_id: config.cluster, brokers }))
    }

    /// Opens the existing cluster in `path`.
    ///
    /// # Errors
    ///
    /// Returns [`SetupError::NotFound`] if there is no cluster, and otherwise fails like
    /// [`ClusterDir::open_if_exists`].
    pub fn open(path: &Path) -> Result<Self, SetupError> {
        Self::open_if_exists(path)?.ok_or_else(|| SetupError::NotFound { dir: path.to_path_buf() })
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the cluster ID.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// Returns the brokers and their addresses, in ascending order of ID.
    #[must_use]
    pub fn brokers(&self) -> &[(BrokerId, Address)] {
        &self.brokers
    }

    /// Returns the path of a broker's configuration file.
    #[must_use]
    pub fn config_path(&self, id: BrokerId) -> PathBuf {
        config_path(&self.path, id)
    }

    /// Returns the path of the context file.
    #[must_use]
    pub fn context_path(&self) -> PathBuf {
        self.path.join(CONTEXT)
    }
}

/// Writes the certificates and the configuration of all brokers and of the first client. Returns the initial cluster
/// configuration, and for each broker the path of its data directory and its identity.
fn write_certs_and_configs(
    path: &Path,
    cluster: ClusterId,
    timeline: Timeline,
    brokers: &[(BrokerId, Address)],
    validity: CertificateValidity,
) -> Result<(InitialClusterConfig, Vec<(PathBuf, BrokerIdentity)>), SetupError> {
    let peers = CertificateAuthority::generate_peer_ca(cluster)?;
    let clients = CertificateAuthority::generate_client_ca(cluster)?;
    let issued = brokers
        .iter()
        .map(|(id, _)| peers.issue_broker_cert(*id, validity.broker_days))
        .collect::<Result<Vec<_>, _>>()?;
    let initial_config = build_initial_config(brokers, &issued)?;

    for (name, authority) in [("ca-peers", &peers), ("ca-clients", &clients)] {
        write_new_file(
            &path.join(format!("{name}.pem")),
            &authority.certificate_pem(),
            FileReadAccess::Everybody,
        )?;
        write_new_file(&path.join(format!("{name}.key")), &authority.key_pem(), FileReadAccess::Owner)?;
    }

    write_certificate_and_key(
        path,
        CLIENT,
        &clients.issue_client_cert(ADMINISTRATOR, validity.client_days)?,
    )?;
    let mut directories = Vec::new();
    for ((id, address), issued) in brokers.iter().zip(&issued) {
        write_certificate_and_key(path, &format!("broker-{id}"), issued)?;
        write_new_file(
            &config_path(path, *id),
            &config_templates::broker_toml(*id, address),
            FileReadAccess::Everybody,
        )?;
        let identity = BrokerIdentity {
            cluster_id: cluster.0,
            timeline_id: timeline.0,
            broker_id: id.0,
            incarnation: None,
        };
        directories.push((data_dir_path(path, *id), identity));
    }
    Ok((initial_config, directories))
}

fn config_path(dir: &Path, id: BrokerId) -> PathBuf {
    dir.join(format!("broker-{id}.toml"))
}

fn data_dir_path(dir: &Path, id: BrokerId) -> PathBuf {
    dir.join(format!("broker-{id}"))
}

fn build_initial_config(
    brokers: &[(BrokerId, Address)],
    issued: &[IssuedCertificate],
) -> Result<InitialClusterConfig, InitialConfigError> {
    let members = brokers.iter().zip(issued).map(|((id, address), issued)| Member {
        id: *id,
        address: address.to_string(),
        certificate_fingerprint: issued.fingerprint().0,
    });
    InitialClusterConfig::new(members.collect(), ClusterWideSettings::default())
}

fn write_certificate_and_key(dir: &Path, name: &str, issued: &IssuedCertificate) -> Result<(), SetupError> {
    write_new_file(&dir.join(format!("{name}.pem")), &issued.certificate_pem(), FileReadAccess::Everybody)?;
    write_new_file(&dir.join(format!("{name}.key")), &issued.key_pem(), FileReadAccess::Owner)
}

/// The read permissions of a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileReadAccess {
    Owner,
    Everybody,
}

/// Writes and fsyncs a new file. The file never has wider permissions than `readers` allows.
fn write_new_file(path: &Path, content: &str, readers: FileReadAccess) -> Result<(), SetupError> {
    let mode = if readers == FileReadAccess::Owner { 0o600 } else { 0o644 };
    let written =
        OpenOptions::new().write(true).create_new(true).mode(mode).open(path).and_then(|mut file| {
            file.write_all(content.as_bytes())?;
            file.sync_all()
        });
    written.map_err(|source| SetupError::Write { path: path.to_path_buf(), source })
}

fn random_bytes() -> Result<[u8; 16], SetupError> {
    let mut bytes = [0; 16];
    crypto::random().fill(&mut bytes).map_err(|_| SetupError::Random)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use super::*;
    use crate::config;

    fn parse_addresses(list: &str) -> Vec<Address> {
        list.split(',').map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn created_cluster_is_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new");
        assert_eq!(ClusterDir::open_if_exists(&path).unwrap(), None);
        let cluster_dir = ClusterDir::create(&path, &parse_addresses("127.0.0.1:7400,[::1]:7401")).unwrap();
        assert_eq!(ClusterDir::open_if_exists(&path).unwrap(), Some(cluster_dir.clone()));

        for (id, address) in cluster_dir.brokers() {
            let config =
                config::Config::load(&cluster_dir.config_path(*id), [], config::PartialConfig::default())
                    .unwrap();
            assert_eq!((&config.listen, config.data), (address, data_dir_path(&path, *id)));
        }
    }

    #[test]
    fn non_empty_directory_is_rejected_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("precious"), "x").unwrap();
        let rejected = ClusterDir::create(dir.path(), &parse_addresses("127.0.0.1:7400")).unwrap_err();
        assert!(matches!(rejected, SetupError::NotEmpty { .. }), "{rejected}");
        let rejected = ClusterDir::open_if_exists(dir.path()).unwrap_err();
        assert!(matches!(rejected, SetupError::NoCluster { .. }), "{rejected}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn directory_with_only_lost_and_found_counts_as_empty() {
        let disk = tempfile::tempdir().unwrap();
        fs::create_dir(disk.path().join("lost+found")).unwrap();
        assert_eq!(ClusterDir::open_if_exists(disk.path()).unwrap(), None);
        ClusterDir::create(disk.path(), &parse_addresses("127.0.0.1:7400")).unwrap();
        assert!(ClusterDir::open_if_exists(disk.path()).unwrap().is_some());
    }

    #[test]
    fn broker_with_a_host_name_listens_on_all_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let names = parse_addresses("db1.example:7400,localhost:7401");
        let cluster_dir = ClusterDir::create(&dir.path().join("new"), &names).unwrap();
        let reached: Vec<_> = cluster_dir.brokers().iter().map(|(_, address)| address.clone()).collect();
        assert_eq!(reached, names);
        assert_eq!(ClusterDir::open_if_exists(cluster_dir.path()).unwrap(), Some(cluster_dir.clone()));

        for (id, listen) in [(1, "[::]:7400"), (2, "127.0.0.1:7401")] {
            let config = config::Config::load(
                &cluster_dir.config_path(BrokerId(id)),
                [],
                config::PartialConfig::default(),
            );
            assert_eq!(config.unwrap().listen.to_string(), listen);
        }
    }

    #[test]
    fn private_keys_are_readable_only_by_their_owner() {
        let dir = tempfile::tempdir().unwrap();
        let cluster_dir =
            ClusterDir::create(&dir.path().join("new"), &parse_addresses("127.0.0.1:7400,127.0.0.1:7401"))
                .unwrap();
        let mut keys = 0;
        for entry in fs::read_dir(cluster_dir.path()).unwrap() {
            let path = entry.unwrap().path();
            let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
            let private = path.is_dir() || path.extension().is_some_and(|extension| extension == "key");
            assert_eq!(mode & 0o077 == 0, private, "{} has mode {mode:o}", path.display());
            keys += usize::from(private && path.is_file());
        }
        assert_eq!(keys, 5, "two CAs, two brokers, one client");
    }
}
