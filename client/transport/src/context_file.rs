//! The context file: the addresses and credentials with which a client connects to a cluster.
//!
//! `sequor certs init` writes the context file:
//!
//! ```toml
//! cluster = "5f0c…"                 # 32 hexadecimal digits
//!
//! [[brokers]]
//! id = 1
//! address = "127.0.0.1:7400"        # host:port, as it is reached from here: it may be that of a relay or a tunnel
//!
//! [tls]                             # paths are relative to this file
//! ca = "ca-peers.pem"               # who signs the brokers' certificates
//! cert = "client.pem"
//! key = "client.key"
//! ```

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use sequor_protocol::{BrokerId, ClusterId, Member, limits::MEMBERS_MAX};
use serde::Deserialize;
use thiserror::Error;

use crate::address::Address;

/// Paths of certificates and key, in PEM format.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsFiles {
    /// Certificate of the authority that signs the brokers' certificates.
    pub ca: PathBuf,
    /// The client's certificate.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// The content of a context file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContextFile {
    /// The cluster's id, as 32 hexadecimal digits.
    pub cluster: String,
    /// All brokers of the cluster, or some of them.
    pub brokers: Vec<ContextBroker>,
    /// Certificates and key.
    pub tls: TlsFiles,
}

/// One broker in a context file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContextBroker {
    /// The broker's id.
    pub id: u64,
    /// Its address: `host:port`.
    pub address: Address,
}

/// Why a context file cannot be used.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// There is none.
    #[error("{}", not_found(*.is_named, .tried))]
    NotFound {
        /// Whether somebody has named the file.
        is_named: bool,
        /// Where it was looked for.
        tried: Vec<PathBuf>,
    },
    /// The one in the working directory belongs to another user.
    #[error("{0} belongs to another user. If you trust that user: --context {0}", .path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
    },
    /// It cannot be read.
    #[error("cannot read the context file {}", .path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// It is not what a context file looks like.
    #[error("{} is not a context file", .path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// Line and reason.
        source: Box<toml::de::Error>,
    },
    /// The cluster id is not 32 hexadecimal digits.
    #[error("{}: cluster = {found:?} is not 32 hexadecimal digits", .path.display())]
    Cluster {
        /// The file.
        path: PathBuf,
        /// What it says.
        found: String,
    },
    /// It names no broker, or too many, or one of them twice.
    #[error("{}: {found} [[brokers]] with {different} different ids; there must be 1 to {MEMBERS_MAX}, each once",
            .path.display())]
    Brokers {
        /// The file.
        path: PathBuf,
        /// How many it names.
        found: usize,
        /// How many different ones.
        different: usize,
    },
}

fn not_found(is_named: bool, tried: &[PathBuf]) -> String {
    if let (true, [named]) = (is_named, tried) {
        return format!(
            "there is no context file {}: `--context` or SEQUOR_CONTEXT names it",
            named.display()
        );
    }
    let tried: String = tried.iter().map(|path| format!(", {} (not there)", path.display())).collect();
    format!(
        "no cluster was found. `sequor dev` runs one right here; --context FILE names another. Looked in \
         SEQUOR_CONTEXT (not set, or empty){tried}"
    )
}

/// A validated context file.
#[derive(Clone, Debug)]
pub struct Context {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// At least one broker. The ids are distinct.
    pub brokers: Vec<Member>,
    /// The paths of the certificates and the key, resolved against the directory of the context file.
    pub tls: TlsFiles,
}

impl Context {
    /// Reads and validates the context file at `path`.
    ///
    /// # Errors
    /// Returns [`ConfigError::Read`] if the file cannot be read, and the errors of [`Context::parse`].
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = fs::read_to_string(path)
            .map_err(|source| ConfigError::Read { path: path.to_path_buf(), source })?;
        Self::parse(path, &text)
    }

    /// Validates `text` as the content of the context file at `path`.
    ///
    /// # Errors
    /// Returns [`ConfigError::Parse`] if the TOML does not match [`ContextFile`], [`ConfigError::Cluster`] if the
    /// cluster id is malformed, and [`ConfigError::Brokers`] unless there are 1 to 64 brokers with distinct ids.
    pub fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        let own = || path.to_path_buf();
        let file: ContextFile = toml::from_str(text)
            .map_err(|source| ConfigError::Parse { path: own(), source: Box::new(source) })?;
        let cluster = cluster_id(&file.cluster)
            .ok_or_else(|| ConfigError::Cluster { path: own(), found: file.cluster.clone() })?;
        let found = file.brokers.len();
        let mut ids: Vec<u64> = file.brokers.iter().map(|broker| broker.id).collect();
        ids.sort_unstable();
        ids.dedup();
        if !(1..=MEMBERS_MAX).contains(&found) || ids.len() != found {
            return Err(ConfigError::Brokers { path: own(), found, different: ids.len() });
        }
        let member =
            |broker: ContextBroker| Member { id: BrokerId(broker.id), address: broker.address.to_string() };
        let folder = path.parent().unwrap_or(Path::new(""));
        let TlsFiles { ca, cert, key } = file.tls;
        let tls = TlsFiles { ca: folder.join(ca), cert: folder.join(cert), key: folder.join(key) };
        Ok(Self { cluster, brokers: file.brokers.into_iter().map(member).collect(), tls })
    }
}

fn cluster_id(hex: &str) -> Option<ClusterId> {
    let digits: Option<Vec<u8>> =
        hex.chars().map(|digit| digit.to_digit(16).map(|value| value as u8)).collect();
    let bytes: Vec<u8> =
        digits?.chunks(2).map(|pair| pair.iter().fold(0, |byte, digit| byte << 4 | digit)).collect();
    if hex.len() != 32 {
        return None;
    }
    bytes.try_into().ok().map(ClusterId)
}

