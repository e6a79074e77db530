//! The context file: the addresses and credentials with which a client connects to a cluster.
//!
//! `sequor certs init` writes the context file:
//!
//! ```toml
//! cluster = "5f0c…"                 # 32 hexadecimal digits
//! congestion_control = "cubic"      # optional: "cubic" or "bbr"
//! tcp_only = false                  # optional: never use UDP
//!
//! [[brokers]]
//! id = 1                            # optional: without it, the address may lead to any broker
//! address = "127.0.0.1:7400"        # host:port as seen from this client; may be a proxy or a tunnel
//!
//! [tls]                             # paths are relative to this file
//! ca = "ca-peers.pem"               # the CA that signs the brokers' certificates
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

use crate::{address::Address, congestion::CongestionControl};

/// Paths of certificates and key, in PEM format.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct TlsFiles {
    /// The certificate of the CA that signs the brokers' certificates.
    pub ca: PathBuf,
    /// The client's certificate.
    pub cert: PathBuf,
    /// The client's private key.
    pub key: PathBuf,
}

/// The content of a context file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ContextFile {
    /// The cluster's id, as 32 hexadecimal digits.
    pub cluster: String,
    /// The congestion control for the data that the client sends.
    #[serde(default)]
    pub congestion_control: CongestionControl,
    /// Whether the client uses only TCP.
    #[serde(default)]
    pub tcp_only: bool,
    /// All brokers of the cluster, or some of them.
    pub brokers: Vec<ContextFileBroker>,
    /// The paths of the client's TLS certificates and private key.
    pub tls: TlsFiles,
}

/// One broker in a context file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ContextFileBroker {
    /// The broker's id. It may be omitted, for example for a load balancer: any broker at the address relays to the
    /// others. The entry then stands for the lowest id that the file does not use.
    pub id: Option<u64>,
    /// The broker's address: `host:port`.
    pub address: Address,
}

/// An error while locating or loading a context file.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ContextFileError {
    /// No context file was found.
    #[error("{}", not_found_message(*.is_explicit, .tried))]
    NotFound {
        /// Whether the path was specified explicitly.
        is_explicit: bool,
        /// The paths that were searched.
        tried: Vec<PathBuf>,
    },
    /// The context file of a development cluster belongs to another user, so it is not trusted.
    #[error("{0} belongs to another user. If you trust that user, pass --context {0}", .path.display())]
    ForeignOwner {
        /// The path of the context file.
        path: PathBuf,
    },
    /// A parent directory has a development cluster, and the user also has a default cluster.
    #[error(
        "both {} and {} apply in this directory. Choose one with --context or SEQUOR_CONTEXT",
        .dev.display(),
        .default.display()
    )]
    Ambiguous {
        /// The context file of the development cluster.
        dev: PathBuf,
        /// The user's default context file.
        default: PathBuf,
    },
    /// The file cannot be read.
    #[error("cannot read the context file {}", .path.display())]
    Read {
        /// The path of the context file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is not valid TOML, or does not have the fields of a context file.
    #[error("{} is not a valid context file", .path.display())]
    Parse {
        /// The path of the context file.
        path: PathBuf,
        /// The parse error, with its line.
        source: Box<toml::de::Error>,
    },
    /// The cluster id is not 32 hexadecimal digits.
    #[error("invalid cluster id in the context file {}: cluster = {found:?} is not 32 hexadecimal digits", .path.display())]
    Cluster {
        /// The path of the context file.
        path: PathBuf,
        /// The invalid cluster id.
        found: String,
    },
    /// The file lists no brokers, too many brokers, or the same broker twice.
    #[error("invalid broker list in the context file {}: found {found} [[brokers]] with {distinct} distinct ids; \
         list 1 to {MEMBERS_MAX} brokers, each with a unique id",
            .path.display())]
    Brokers {
        /// The path of the context file.
        path: PathBuf,
        /// Number of listed brokers.
        found: usize,
        /// Number of distinct ids.
        distinct: usize,
    },
}

fn not_found_message(is_explicit: bool, tried: &[PathBuf]) -> String {
    if let (true, [named]) = (is_explicit, tried) {
        return format!(
            "the context file {} from `--context` or SEQUOR_CONTEXT does not exist",
            named.display()
        );
    }

    let tried: String = tried.iter().map(|path| format!(", {} (not found)", path.display())).collect();
    format!(
        "no cluster was found. Run `sequor dev` to start a local one, or pass --context FILE. Searched \
         SEQUOR_CONTEXT (unset or empty){tried}"
    )
}

/// A validated context file.
#[derive(Clone, Debug)]
pub struct ClusterContext {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The congestion control for the data that the client sends.
    pub congestion_control: CongestionControl,
    /// Whether the client uses only TCP.
    pub tcp_only: bool,
    /// At least one broker. The ids are distinct.
    pub brokers: Vec<Member>,
    /// The paths of the certificates and the key, resolved against the directory of the context file.
    pub tls: TlsFiles,
    /// The keys that were ignored, such as `tls.pin`. They are misspelt, or belong to a newer version.
    pub unknown_keys: Vec<String>,
}

impl ClusterContext {
    /// Reads and validates the context file at `path`.
    ///
    /// # Errors
    /// Returns [`ContextFileError::Read`] if the file cannot be read, and the errors of [`ClusterContext::parse`].
    pub fn load(path: &Path) -> Result<Self, ContextFileError> {
        let text = fs::read_to_string(path)
            .map_err(|source| ContextFileError::Read { path: path.to_path_buf(), source })?;
        Self::parse(path, &text)
    }

    /// Validates `text` as the content of the context file at `path`.
    ///
    /// # Errors
    /// Returns [`ContextFileError::Parse`] if the TOML does not match [`ContextFile`], [`ContextFileError::Cluster`] if
    /// the cluster id is malformed, and [`ContextFileError::Brokers`] unless there are 1 to 64 brokers with distinct
    /// ids.
    pub fn parse(path: &Path, text: &str) -> Result<Self, ContextFileError> {
        let owned_path = || path.to_path_buf();
        let mut unknown_keys = Vec::new();
        let file: ContextFile = toml::Deserializer::parse(text)
            .and_then(|toml| serde_ignored::deserialize(toml, |key| unknown_keys.push(key.to_string())))
            .map_err(|source| ContextFileError::Parse { path: owned_path(), source: Box::new(source) })?;
        let cluster = parse_cluster_id(&file.cluster)
            .ok_or_else(|| ContextFileError::Cluster { path: owned_path(), found: file.cluster.clone() })?;
        let found = file.brokers.len();
        let mut unused = (1..).filter(|id| file.brokers.iter().all(|broker| broker.id != Some(*id)));
        let member = |broker: &ContextFileBroker| Member {
            id: BrokerId(broker.id.or_else(|| unused.next()).expect("a file cannot use all ids")),
            address: broker.address.to_string(),
        };
        let brokers: Vec<_> = file.brokers.iter().map(member).collect();
        let mut ids: Vec<_> = brokers.iter().map(|broker| broker.id).collect();
        ids.sort_unstable();
        ids.dedup();
        if !(1..=MEMBERS_MAX).contains(&found) || ids.len() != found {
            return Err(ContextFileError::Brokers { path: owned_path(), found, distinct: ids.len() });
        }

        let directory = path.parent().unwrap_or(Path::new(""));
        let TlsFiles { ca, cert, key } = file.tls;
        let tls = TlsFiles { ca: directory.join(ca), cert: directory.join(cert), key: directory.join(key) };
        Ok(Self {
            cluster,
            congestion_control: file.congestion_control,
            tcp_only: file.tcp_only,
            brokers,
            tls,
            unknown_keys,
        })
    }
}

fn parse_cluster_id(hex: &str) -> Option<ClusterId> {
    let digits: Option<Vec<u8>> =
        hex.chars().map(|digit| digit.to_digit(16).map(|value| value as u8)).collect();
    let bytes: Vec<u8> =
        digits?.chunks(2).map(|pair| pair.iter().fold(0, |byte, digit| byte << 4 | digit)).collect();
    if hex.len() != 32 {
        return None;
    }
    bytes.try_into().ok().map(ClusterId)
}
