//! The setup of a new cluster: makes one directory with everything that its brokers and clients need.
//!
//! ```text
//! DIR/ca-peers.pem, .key       signs brokers; the key is needed again only to renew their certificates
//!     ca-clients.pem, .key     signs clients; the key is needed again only to add one, or to renew its certificate
//!     broker-1.toml            configuration of broker 1
//!     broker-1.pem, .key       its certificate
//!     broker-1/                its data directory: identity, and the genesis as the checkpoint at index 0
//!     …                        the same for every other broker
//!     client.pem, .key         a client's certificate
//!     context.toml             how a client reaches the cluster
//! ```
//!
//! A broker never creates its own data directory: an empty disk must not look like a broker that has not
//! voted yet. So this module writes the identity of each broker, once. `sequor certs init`, `sequor dev`,
//! `sequor quickstart` and the clusters of `testing` all use this module.
//!
//! | file | what it does |
//! |---|---|
//! | `addresses.rs` | chooses the addresses of the brokers |
//! | `site.rs` | the directory while a cluster is being made in it: whoever is killed leaves nothing that a broker takes for whole |
//! | `authority.rs` | signs certificates |
//! | `certificates.rs` | renews certificates, and adds clients |
//! | `data.rs` | makes a broker's data directory, or copies it to where the broker runs |
//! | `newcomer.rs` | makes the files of a broker that joins a cluster |
//! | `rotation.rs` | changes an authority, in three rounds |
//! | `restored.rs`, `remains.rs` | makes a cluster from what is left of another one: a backup, or one broker's directory |
//! | `texts.rs` | writes the configuration files of brokers and clients |

mod addresses;
pub(crate) mod authority;
mod certificates;
pub(crate) mod data;
mod error;
mod newcomer;
mod remains;
mod restored;
mod rotation;
mod site;
pub(crate) mod texts;

use std::{
    fs::OpenOptions,
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use sequor_transport::{address::Address, crypto};
use sequor_transport::context_file::Context;
use sequor_protocol::{ADMINISTRATOR, BrokerId, ClusterId, Lineage};
use sequor_state::cluster::genesis::{Genesis, GenesisError, Member, Settings};
use sequor_wal::Identity;

pub use self::addresses::{AddressError, addresses};
use self::authority::{Authority, Certified};
pub use self::authority::{Kind, Validity};
pub use self::data::begin as begin_data;
pub use self::error::SetupError;
pub use self::newcomer::Newcomer;
pub use self::remains::{BackupFile, Remains, RemainsError, Survivor, SurvivorError};
pub use self::restored::{RestoreError, Restored};
pub use self::rotation::Round;
use self::site::{Begins, Site};
pub use self::site::{check_finished, remains_of_another};
use self::texts::{CLIENT, CONTEXT};

/// A directory that holds a cluster. The module's header lists its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterDir {
    path: PathBuf,
    cluster: ClusterId,
    brokers: Vec<(BrokerId, Address)>,
}

impl ClusterDir {
    /// Makes a cluster in `path`, with one broker for each address. The broker ids count from 1. Creates the
    /// directory if necessary. Everything is synced to disk before this returns.
    ///
    /// # Errors
    ///
    /// [`SetupError::NotEmpty`], or an error while making or writing a file. Then nothing is left of the cluster.
    pub fn create<A: Clone + Into<Address>>(path: &Path, addresses: &[A]) -> Result<Self, SetupError> {
        Self::create_for(path, addresses, Validity::default())
    }

    /// As [`ClusterDir::create`], with certificates that are valid for so many days, or for ever.
    ///
    /// # Errors
    ///
    /// As [`ClusterDir::create`].
    pub fn create_for<A>(path: &Path, addresses: &[A], valid: Validity) -> Result<Self, SetupError>
    where
        A: Clone + Into<Address>,
    {
        Self::create_with(path, addresses, valid, Begins::Empty, |genesis, directories| {
            directories.iter().try_for_each(|(dir, identity)| data::create(dir, identity, genesis))
        })
    }

    /// The same, for a cluster that may begin with data. `fill` makes the data directories, of which it gets the paths
    /// and the identities.
    fn create_with<A, E>(
        path: &Path,
        addresses: &[A],
        valid: Validity,
        begins: Begins,
        fill: impl FnOnce(&Genesis, &[(PathBuf, Identity)]) -> Result<(), E>,
    ) -> Result<Self, E>
    where
        A: Clone + Into<Address>,
        E: From<SetupError>,
    {
        let site = Site::claim(path, begins)?;
        let make = || {
            let (cluster, lineage) = (ClusterId(random()?), Lineage(random()?));
            let brokers: Vec<_> =
                (1..).map(BrokerId).zip(addresses.iter().cloned().map(Into::into)).collect();
            let (genesis, directories) = write_files(path, cluster, lineage, &brokers, valid)?;
            fill(&genesis, &directories)?;
            write(&path.join(CONTEXT), &texts::context(cluster, &brokers, CLIENT), Readers::Everybody)?;
            Ok(Self { path: path.to_path_buf(), cluster, brokers })
        };
        match make() {
            Ok(made) => {
                site.finish()?;
                Ok(made)
            }
            Err(error) => {
                site.abandon();
                Err(error)
            }
        }
    }

    /// Finds the existing cluster in `path`. `None` if the directory does not exist or is empty, or if somebody was
    /// interrupted who made a cluster without data: [`ClusterDir::create`] begins again there.
    ///
    /// # Errors
    ///
    /// [`SetupError::NoCluster`] if the directory holds something else. [`SetupError::Unfinished`] if a cluster was to
    /// be restored there. [`SetupError::Read`] or [`SetupError::Context`] if the cluster cannot be used.
    pub fn find(path: &Path) -> Result<Option<Self>, SetupError> {
        match site::unfinished(path) {
            Some(Begins::Empty) => return Ok(None),
            Some(Begins::Restored) => return Err(SetupError::Unfinished { dir: path.to_path_buf() }),
            None => {}
        }
        let context = path.join(CONTEXT);
        if !context.exists() {
            return if site::is_empty(path)? {
                Ok(None)
            } else {
                Err(SetupError::NoCluster { dir: path.to_path_buf() })
            };
        }
        let config = Context::load(&context)
            .map_err(|source| SetupError::Context { dir: path.to_path_buf(), source })?;
        let address = |member: &sequor_protocol::Member| {
            (member.id, member.address.parse().expect("a context file has sound addresses"))
        };
        let mut brokers: Vec<_> = config.brokers.iter().map(address).collect();
        brokers.sort_unstable();
        Ok(Some(Self { path: path.to_path_buf(), cluster: config.cluster, brokers }))
    }

    /// Opens the existing cluster in `path`.
    ///
    /// # Errors
    ///
    /// As [`ClusterDir::find`], and [`SetupError::NotThere`].
    pub fn open(path: &Path) -> Result<Self, SetupError> {
        Self::find(path)?.ok_or_else(|| SetupError::NotThere { dir: path.to_path_buf() })
    }

    /// The directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The cluster's id.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The brokers in ascending order of their ids, each with its address.
    #[must_use]
    pub fn brokers(&self) -> &[(BrokerId, Address)] {
        &self.brokers
    }

    /// The path of a broker's configuration file.
    #[must_use]
    pub fn config(&self, id: BrokerId) -> PathBuf {
        config(&self.path, id)
    }

    /// The path of the context file.
    #[must_use]
    pub fn context(&self) -> PathBuf {
        self.path.join(CONTEXT)
    }
}

/// Writes the certificates and the configuration of all brokers and of the first client. Returns the genesis, and for
/// each broker the path of its data directory and its identity.
fn write_files(
    path: &Path,
    cluster: ClusterId,
    lineage: Lineage,
    brokers: &[(BrokerId, Address)],
    valid: Validity,
) -> Result<(Genesis, Vec<(PathBuf, Identity)>), SetupError> {
    let (peers, clients) = (Authority::peers(cluster)?, Authority::clients(cluster)?);
    let certified = brokers
        .iter()
        .map(|(id, _)| peers.certify_broker(*id, valid.brokers))
        .collect::<Result<Vec<_>, _>>()?;
    let genesis = genesis(brokers, &certified)?;
    for (name, authority) in [("ca-peers", &peers), ("ca-clients", &clients)] {
        write(&path.join(format!("{name}.pem")), &authority.certificate_pem(), Readers::Everybody)?;
        write(&path.join(format!("{name}.key")), &authority.key_pem(), Readers::Owner)?;
    }
    write_certified(path, CLIENT, &clients.certify_client(ADMINISTRATOR, valid.clients)?)?;
    let mut directories = Vec::new();
    for ((id, address), certified) in brokers.iter().zip(&certified) {
        write_certified(path, &format!("broker-{id}"), certified)?;
        write(&config(path, *id), &texts::broker(*id, address), Readers::Everybody)?;
        let identity = Identity { cluster: cluster.0, lineage: lineage.0, broker: id.0, incarnation: None };
        directories.push((data(path, *id), identity));
    }
    Ok((genesis, directories))
}

fn config(dir: &Path, id: BrokerId) -> PathBuf {
    dir.join(format!("broker-{id}.toml"))
}

fn data(dir: &Path, id: BrokerId) -> PathBuf {
    dir.join(format!("broker-{id}"))
}

fn genesis(brokers: &[(BrokerId, Address)], certified: &[Certified]) -> Result<Genesis, GenesisError> {
    let members = brokers.iter().zip(certified).map(|((id, address), certified)| Member {
        id: *id,
        address: address.to_string(),
        certificate: certified.fingerprint().0,
    });
    Genesis::new(members.collect(), Settings::default())
}

fn write_certified(dir: &Path, name: &str, certified: &Certified) -> Result<(), SetupError> {
    write(&dir.join(format!("{name}.pem")), &certified.certificate_pem(), Readers::Everybody)?;
    write(&dir.join(format!("{name}.key")), &certified.key_pem(), Readers::Owner)
}

/// Who may read a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Readers {
    Owner,
    Everybody,
}

/// Writes a new file. At no moment can more users read it than `readers` allows.
fn write(path: &Path, content: &str, readers: Readers) -> Result<(), SetupError> {
    let mode = if readers == Readers::Owner { 0o600 } else { 0o644 };
    let written =
        OpenOptions::new().write(true).create_new(true).mode(mode).open(path).and_then(|mut file| {
            file.write_all(content.as_bytes())?;
            file.sync_all()
        });
    written.map_err(|source| SetupError::Write { path: path.to_path_buf(), source })
}

fn random() -> Result<[u8; 16], SetupError> {
    let mut bytes = [0; 16];
    crypto::random().fill(&mut bytes).map_err(|_| SetupError::Random)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use super::*;
    use crate::config;

    fn parse(list: &str) -> Vec<Address> {
        list.split(',').map(|address| address.parse().unwrap()).collect()
    }

    #[test]
    fn what_was_made_is_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new");
        assert_eq!(ClusterDir::find(&path).unwrap(), None);
        let made = ClusterDir::create(&path, &parse("127.0.0.1:7400,[::1]:7401")).unwrap();
        assert_eq!(ClusterDir::find(&path).unwrap(), Some(made.clone()));
        for (id, address) in made.brokers() {
            let config = config::Config::load(&made.config(*id), [], config::Layer::default()).unwrap();
            assert_eq!((&config.listen, config.data), (address, data(&path, *id)));
        }
    }

    #[test]
    fn a_directory_with_something_else_is_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("precious"), "x").unwrap();
        let refused = ClusterDir::create(dir.path(), &parse("127.0.0.1:7400")).unwrap_err();
        assert!(matches!(refused, SetupError::NotEmpty { .. }), "{refused}");
        let refused = ClusterDir::find(dir.path()).unwrap_err();
        assert!(matches!(refused, SetupError::NoCluster { .. }), "{refused}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_new_disk_is_empty() {
        let disk = tempfile::tempdir().unwrap();
        fs::create_dir(disk.path().join("lost+found")).unwrap();
        assert_eq!(ClusterDir::find(disk.path()).unwrap(), None);
        ClusterDir::create(disk.path(), &parse("127.0.0.1:7400")).unwrap();
        assert!(ClusterDir::find(disk.path()).unwrap().is_some());
    }

    #[test]
    fn a_broker_with_a_name_takes_all_that_comes_to_its_port() {
        let dir = tempfile::tempdir().unwrap();
        let names = parse("db1.example:7400,localhost:7401");
        let made = ClusterDir::create(&dir.path().join("new"), &names).unwrap();
        let reached: Vec<_> = made.brokers().iter().map(|(_, address)| address.clone()).collect();
        assert_eq!(reached, names);
        assert_eq!(ClusterDir::find(made.path()).unwrap(), Some(made.clone()));
        for (id, listen) in [(1, "[::]:7400"), (2, "127.0.0.1:7401")] {
            let config = config::Config::load(&made.config(BrokerId(id)), [], config::Layer::default());
            assert_eq!(config.unwrap().listen.to_string(), listen);
        }
    }

    #[test]
    fn private_keys_are_for_their_owner_alone() {
        let dir = tempfile::tempdir().unwrap();
        let made =
            ClusterDir::create(&dir.path().join("new"), &parse("127.0.0.1:7400,127.0.0.1:7401")).unwrap();
        let mut keys = 0;
        for entry in fs::read_dir(made.path()).unwrap() {
            let path = entry.unwrap().path();
            let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
            let private = path.is_dir() || path.extension().is_some_and(|extension| extension == "key");
            assert_eq!(mode & 0o077 == 0, private, "{} has mode {mode:o}", path.display());
            keys += usize::from(private && path.is_file());
        }
        assert_eq!(keys, 5, "two authorities, two brokers, one client");
    }
}
