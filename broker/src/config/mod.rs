//! The configuration of one broker process: where its data is, where it listens, which certificates it uses,
//! and how fast its timers run.
//!
//! There are four sources. For each key, the first source that sets it wins: **flag, environment, file,
//! default**.
//!
//! `docs/settings.md` lists the keys with their defaults and ranges. `tools/book/references.py` compares it with this
//! file.
//!
//! Settings that affect the replicated state (the members and the limits) are not part of this per-broker
//! configuration. They are in the initial cluster configuration and in the log, so a typo cannot make two brokers
//! disagree about them.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use sequor_transport::{address::Address, congestion::CongestionControl};
use serde::Deserialize;
use thiserror::Error;

/// Prefix of all environment variables that configure a broker.
const ENV_PREFIX: &str = "SEQUOR_";
/// Maximum size of a configuration file, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Default size of a segment, in bytes.
pub(crate) const SEGMENT_BYTES: u64 = 64 << 20;
/// By default, a volume holds at least this many segments, so that the preallocated ones take a small part of it.
const SEGMENTS_PER_VOLUME_MIN: u64 = 128;
/// Minimum size of a segment, in bytes: two blocks of the maximum size.
const SEGMENT_BYTES_MIN: u64 = 8 << 20;
/// Maximum size of a segment that the log can address, in bytes.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// The size of a segment must be a multiple of this number of bytes.
const SEGMENT_BYTES_STEP: u64 = 4096;
/// The smallest UDP payload that every QUIC path must support, in bytes.
const MTU_MIN: u16 = 1200;
/// Maximum `mtu`, in bytes. Above it, a GSO (segmentation offload) send of ten datagrams exceeds the maximum UDP
/// payload size, and is dropped silently.
const MTU_MAX: u16 = 6550;
/// Maximum `tick_ms`. With a longer tick, a leader could look dead between two heartbeats.
const TICK_MS_MAX: u64 = 1_000;
/// Maximum `election_ms`.
const ELECTION_MS_MAX: u64 = 60_000;
/// Minimum number of consecutive heartbeats that a follower must miss before it starts an election.
const HEARTBEATS_PER_ELECTION_MIN: u64 = 3;
/// Maximum `commit_delay_ms`.
const COMMIT_DELAY_MS_MAX: u64 = 10;
/// Maximum `connections_max`.
const CONNECTIONS_MAX: u32 = 100_000;
/// The default of `connections_max`.
const CONNECTIONS_DEFAULT: u32 = 1000;
/// Maximum `checkpoint_entries`.
const CHECKPOINT_ENTRIES_MAX: u64 = 1 << 40;
/// The default and maximum of `checkpoint_bytes_max`. The state can still grow while a checkpoint is being written.
pub const CHECKPOINT_BYTES_MAX: u64 = 512 << 20;
/// Minimum `checkpoint_bytes_max`.
const CHECKPOINT_BYTES_MIN: u64 = 64 << 10;

/// Maximum `scrub_minutes`: one year.
const SCRUB_MINUTES_MAX: u64 = 525_600;

/// Returns the size of a segment for a configuration that sets none: a whole number of MiB.
pub(crate) fn default_segment_bytes(volume_bytes: u64) -> u64 {
    ((volume_bytes / SEGMENTS_PER_VOLUME_MIN) >> 20 << 20).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES)
}

/// Returns the size in bytes of the file system that has or will have `dir`, or the maximum if it is unknown.
fn volume_bytes(dir: &Path) -> u64 {
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    rustix::fs::statvfs(existing).map_or(u64::MAX, |volume| volume.f_blocks.saturating_mul(volume.f_frsize))
}

/// The complete, validated configuration of one broker.
///
/// Invariants, checked by [`Config::from_partial`]:
/// - `heartbeat_ms` and `election_ms` are multiples of `tick_ms`, and none of them is zero;
/// - an election starts only after at least three missed heartbeats;
/// - `segment_bytes` is a multiple of 4096 between 8 MiB and 1 GiB;
/// - `mtu` is between 1200 and 6550.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Data directory.
    pub data: PathBuf,
    /// The address of this broker: UDP for clients and peers, and TCP for clients that cannot use UDP.
    pub listen: Address,
    /// Certificates and keys.
    pub tls: TlsFiles,
    /// Resolution of the broker's timers, in milliseconds.
    pub tick_ms: u64,
    /// Interval between the leader's heartbeats, in milliseconds.
    pub heartbeat_ms: u64,
    /// Minimum election timeout, in milliseconds.
    pub election_ms: u64,
    /// The longest time in milliseconds for which the leader gathers requests before it handles them, from 0 to 10. It
    /// waits only while at least 64 clients send thousands of writes per second, and never longer than a tick.
    pub commit_delay_ms: u64,
    /// Size of one log segment, in bytes. The default is 1/128 of the volume, at least 8 MiB and at most 64 MiB.
    pub segment_bytes: u64,
    /// Largest UDP payload that path MTU discovery may probe, in bytes.
    pub mtu: u16,
    /// The congestion control for the data that this broker sends.
    pub congestion_control: CongestionControl,
    /// Maximum number of connected clients.
    pub connections_max: u32,
    /// Number of log entries between two checkpoints.
    pub checkpoint_entries: u64,
    /// Once a checkpoint has this many bytes, the broker accepts only writes that make the state smaller.
    pub checkpoint_bytes_max: u64,
    /// Maximum size in bytes of the [window](crate::core::WindowLimits). The default is a quarter of the volume.
    pub window_bytes: Option<u64>,
    /// Maximum age in hours of the window. The default is 25.
    pub window_hours: Option<u64>,
    /// TCP address of the HTTP server for metrics and health checks. `None` disables the server.
    pub http: Option<SocketAddr>,
    /// Interval between two scrubs of the whole log, in minutes.
    pub scrub_minutes: u64,
}

/// The paths of a broker's TLS certificates and private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// Certificates of the CA that signs brokers.
    pub ca_peers: PathBuf,
    /// Certificates of the CA that signs clients.
    pub ca_clients: PathBuf,
    /// This broker's certificate, followed by its intermediates.
    pub cert: PathBuf,
    /// The private key of this broker's certificate.
    pub key: PathBuf,
}

/// The values from one source of configuration: the flags, the environment, or the file. Every key is optional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PartialConfig {
    /// See [`Config::data`].
    pub data: Option<PathBuf>,
    /// See [`Config::listen`].
    pub listen: Option<Address>,
    /// See [`Config::tick_ms`].
    pub tick_ms: Option<u64>,
    /// See [`Config::heartbeat_ms`].
    pub heartbeat_ms: Option<u64>,
    /// See [`Config::election_ms`].
    pub election_ms: Option<u64>,
    /// See [`Config::commit_delay_ms`].
    pub commit_delay_ms: Option<u64>,
    /// See [`Config::segment_bytes`].
    pub segment_bytes: Option<u64>,
    /// See [`Config::mtu`].
    pub mtu: Option<u16>,
    /// See [`Config::congestion_control`].
    pub congestion_control: Option<CongestionControl>,
    /// See [`Config::connections_max`].
    pub connections_max: Option<u32>,
    /// See [`Config::checkpoint_entries`].
    pub checkpoint_entries: Option<u64>,
    /// See [`Config::checkpoint_bytes_max`].
    pub checkpoint_bytes_max: Option<u64>,
    /// See [`Config::window_bytes`].
    pub window_bytes: Option<u64>,
    /// See [`Config::window_hours`].
    pub window_hours: Option<u64>,
    /// See [`Config::http`].
    pub http: Option<SocketAddr>,
    /// See [`Config::scrub_minutes`].
    pub scrub_minutes: Option<u64>,
    /// See [`Config::tls`].
    pub tls: PartialTlsConfig,
}

/// The keys of a [`PartialConfig`] below `[tls]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PartialTlsConfig {
    /// See [`TlsFiles::ca_peers`].
    pub ca_peers: Option<PathBuf>,
    /// See [`TlsFiles::ca_clients`].
    pub ca_clients: Option<PathBuf>,
    /// See [`TlsFiles::cert`].
    pub cert: Option<PathBuf>,
    /// See [`TlsFiles::key`].
    pub key: Option<PathBuf>,
}

/// All configuration keys, as they are written in the configuration file.
pub const KEYS: [&str; 20] = [
    "data",
    "listen",
    "tls.ca_peers",
    "tls.ca_clients",
    "tls.cert",
    "tls.key",
    "tick_ms",
    "heartbeat_ms",
    "election_ms",
    "commit_delay_ms",
    "segment_bytes",
    "mtu",
    "congestion_control",
    "connections_max",
    "checkpoint_entries",
    "checkpoint_bytes_max",
    "window_bytes",
    "window_hours",
    "http",
    "scrub_minutes",
];

/// Keys that an operator may expect to delete records. A broker rejects them, because it would keep those records.
const RETENTION_KEYS: [&str; 3] = ["keep_bytes", "keep_hours", "retention"];

/// An error from loading or validating a broker's configuration.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The configuration file cannot be read.
    #[error("cannot read the broker's configuration {}", .path.display())]
    Read {
        /// The path of the configuration file.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The configuration file exceeds the maximum size.
    #[error("{} has {found} bytes, but a broker's configuration may have at most {FILE_BYTES_MAX}: is it the right \
         file?", .path.display())]
    TooLarge {
        /// The path of the configuration file.
        path: PathBuf,
        /// The size of the file, in bytes.
        found: u64,
    },
    /// The configuration file is not valid TOML, or has an unknown key or an invalid value. The source error names the
    /// line.
    #[error("{} is not a valid broker configuration", .path.display())]
    File {
        /// The path of the configuration file.
        path: PathBuf,
        /// The parse error, with its line.
        source: Box<toml::de::Error>,
    },
    /// A variable in the environment has a value that is invalid for its key.
    #[error("{variable}={value} in the environment: the value {reason}")]
    Environment {
        /// The name of the variable.
        variable: String,
        /// The value of the variable.
        value: String,
        /// The reason why the value is invalid.
        reason: String,
    },
    /// The configuration file or the environment sets a retention, which is replicated state.
    #[error(
        "{setting} is not a setting of a broker, because the cluster stores the retention. Remove it, and start the \
         broker. `sequor retention list` then shows the retention, and `sequor retention set` changes it"
    )]
    LocalRetention {
        /// The key or the variable, and where it is set.
        setting: String,
    },
    /// A key without a default is not set anywhere.
    #[error("`{key}` is not set: give it in the configuration file, or as {}", env_var_name(.key))]
    Missing {
        /// The missing configuration key.
        key: &'static str,
    },
    /// A value is out of range, or two values are inconsistent.
    #[error("invalid configuration: {0}")]
    Invalid(String),
}

impl Config {
    /// Reads the file `path`, overrides it with `environment` and then with `flags`, and validates the result.
    ///
    /// `environment` is the result of [`std::env::vars_os`], or a test's own list. Unrelated variables are ignored.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] if the file cannot be read or parsed, a required key is missing, or a value is
    /// invalid. Each error names the offending file, variable or key.
    pub fn load(
        path: &Path,
        environment: impl IntoIterator<Item = (std::ffi::OsString, std::ffi::OsString)>,
        flags: PartialConfig,
    ) -> Result<Self, ConfigError> {
        Self::from_partial(
            flags
                .with_fallback(PartialConfig::from_environment(environment)?)
                .with_fallback(PartialConfig::from_file(path)?),
        )
    }

    /// Fills the missing keys of a layer with the defaults, and validates the result.
    ///
    /// # Errors
    ///
    /// Returns [`ConfigError::Missing`] if a required key is not set, and [`ConfigError::Invalid`] if a value is out of
    /// range or inconsistent with another.
    pub fn from_partial(layer: PartialConfig) -> Result<Self, ConfigError> {
        let missing = |key| ConfigError::Missing { key };
        let data = layer.data.ok_or(missing("data"))?;
        let config = Self {
            listen: layer.listen.ok_or(missing("listen"))?,
            tls: TlsFiles {
                ca_peers: layer.tls.ca_peers.ok_or(missing("tls.ca_peers"))?,
                ca_clients: layer.tls.ca_clients.ok_or(missing("tls.ca_clients"))?,
                cert: layer.tls.cert.ok_or(missing("tls.cert"))?,
                key: layer.tls.key.ok_or(missing("tls.key"))?,
            },
            tick_ms: layer.tick_ms.unwrap_or(10),
            heartbeat_ms: layer.heartbeat_ms.unwrap_or(30),
            election_ms: layer.election_ms.unwrap_or(150),
            commit_delay_ms: layer.commit_delay_ms.unwrap_or(3),
            segment_bytes: layer.segment_bytes.unwrap_or_else(|| default_segment_bytes(volume_bytes(&data))),
            mtu: layer.mtu.unwrap_or(6500),
            congestion_control: layer.congestion_control.unwrap_or_default(),
            connections_max: layer.connections_max.unwrap_or(CONNECTIONS_DEFAULT),
            checkpoint_entries: layer.checkpoint_entries.unwrap_or(100_000),
            checkpoint_bytes_max: layer.checkpoint_bytes_max.unwrap_or(CHECKPOINT_BYTES_MAX),
            window_bytes: layer.window_bytes,
            window_hours: layer.window_hours,
            http: layer.http,
            scrub_minutes: layer.scrub_minutes.unwrap_or(1440),
            data,
        };
        config.validate()?;
        Ok(config)
    }

    /// Returns [`Config::tick_ms`] as a duration.
    #[must_use]
    pub fn tick_interval(&self) -> Duration {
        Duration::from_millis(self.tick_ms)
    }

    /// Returns [`Config::election_ms`] as a duration.
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.election_ms)
    }

    /// Returns the longest time for which the leader gathers requests.
    #[must_use]
    pub fn commit_delay(&self) -> Duration {
        Duration::from_millis(self.commit_delay_ms.min(self.tick_ms))
    }

    /// Returns [`Config::scrub_minutes`] as a duration.
    #[must_use]
    pub fn scrub_interval(&self) -> Duration {
        Duration::from_secs(self.scrub_minutes * 60)
    }

    fn validate(&self) -> Result<(), ConfigError> {
        check_range("tick_ms", self.tick_ms, 1, TICK_MS_MAX)?;
        check_range("election_ms", self.election_ms, 1, ELECTION_MS_MAX)?;
        check_range("heartbeat_ms", self.heartbeat_ms, self.tick_ms, ELECTION_MS_MAX)?;
        check_range("commit_delay_ms", self.commit_delay_ms, 0, COMMIT_DELAY_MS_MAX)?;
        check_range("segment_bytes", self.segment_bytes, SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX)?;
        check_range("mtu", u64::from(self.mtu), u64::from(MTU_MIN), u64::from(MTU_MAX))?;
        check_range("connections_max", u64::from(self.connections_max), 1, u64::from(CONNECTIONS_MAX))?;
        check_range("checkpoint_entries", self.checkpoint_entries, 1, CHECKPOINT_ENTRIES_MAX)?;
        check_range(
            "checkpoint_bytes_max",
            self.checkpoint_bytes_max,
            CHECKPOINT_BYTES_MIN,
            CHECKPOINT_BYTES_MAX,
        )?;

        check_range("scrub_minutes", self.scrub_minutes, 0, SCRUB_MINUTES_MAX)?;
        check_multiple("heartbeat_ms", self.heartbeat_ms, "tick_ms", self.tick_ms)?;
        check_multiple("election_ms", self.election_ms, "tick_ms", self.tick_ms)?;
        check_multiple("segment_bytes", self.segment_bytes, "the page size", SEGMENT_BYTES_STEP)?;
        if self.election_ms < HEARTBEATS_PER_ELECTION_MIN * self.heartbeat_ms {
            return Err(ConfigError::Invalid(format!(
                "election_ms is {}, but must be at least {HEARTBEATS_PER_ELECTION_MIN} times heartbeat_ms, which \
                 is {}: otherwise one lost packet triggers an election",
                self.election_ms, self.heartbeat_ms
            )));
        }

        if let Some(http) = self.http.filter(|http| http.port() != 0 && http.port() == self.listen.port()) {
            return Err(ConfigError::Invalid(format!(
                "http is {http}, but needs another port: the broker uses the port of `listen` for both UDP and TCP"
            )));
        }
        Ok(())
    }
}

impl PartialConfig {
    /// Reads a configuration file. Relative paths in it are resolved against the file's directory.
    ///
    /// # Errors
    ///
    /// Returns [`ConfigError::Read`] if the file cannot be read, [`ConfigError::TooLarge`] if it exceeds 1 MiB, and
    /// [`ConfigError::File`] if it is not valid TOML or has an unknown key or an invalid value. A key that sets a
    /// retention causes [`ConfigError::LocalRetention`].
    pub fn from_file(path: &Path) -> Result<Self, ConfigError> {
        let read = |source| ConfigError::Read { path: path.to_path_buf(), source };
        let found = fs::metadata(path).map_err(read)?.len();
        if found > FILE_BYTES_MAX {
            return Err(ConfigError::TooLarge { path: path.to_path_buf(), found });
        }
        Self::parse(path, &fs::read_to_string(path).map_err(read)?)
    }

    /// Parses the text of the file at `path`.
    pub(crate) fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        let invalid = |error| ConfigError::File { path: path.to_path_buf(), source: Box::new(error) };
        let table: toml::Table = toml::from_str(text).map_err(invalid)?;
        if let Some(key) = RETENTION_KEYS.iter().find(|key| table.contains_key(**key)) {
            return Err(ConfigError::LocalRetention { setting: format!("`{key}` in {}", path.display()) });
        }

        // Only an error from the text has a line number.
        let mut layer: Self = toml::from_str(text).map_err(invalid)?;
        layer.resolve_relative_paths(path.parent().unwrap_or(Path::new("")));
        Ok(layer)
    }

    /// Reads the keys that the environment sets. An empty value counts as not set.
    ///
    /// # Errors
    ///
    /// Returns [`ConfigError::Environment`] if a value is not UTF-8 or is invalid for its key, and
    /// [`ConfigError::LocalRetention`] if a variable sets a retention.
    pub fn from_environment(
        environment: impl IntoIterator<Item = (std::ffi::OsString, std::ffi::OsString)>,
    ) -> Result<Self, ConfigError> {
        let mut layer = Self::default();
        for (name, value) in environment {
            if !value.is_empty() && RETENTION_KEYS.iter().any(|key| name == env_var_name(key).as_str()) {
                return Err(ConfigError::LocalRetention {
                    setting: format!("{} in the environment", name.display()),
                });
            }
            let Some(key) =
                name.to_str().and_then(|name| KEYS.into_iter().find(|key| env_var_name(key) == name))
            else {
                continue;
            };

            let invalid = |reason: &str| ConfigError::Environment {
                variable: env_var_name(key),
                value: value.to_string_lossy().into_owned(),
                reason: reason.to_owned(),
            };

            // Trim whitespace: a variable that was set from a file may end with a newline, which would change a path
            // such as `data`.
            match value.to_str().map(str::trim_ascii) {
                Some("") => {}
                Some(text) => layer.set(key, text).map_err(|reason| invalid(&reason))?,
                None => return Err(invalid("is not UTF-8")),
            }
        }
        Ok(layer)
    }

    /// Merges two configuration layers. Keys that are set in `self` take precedence over those in `below`.
    #[must_use]
    pub fn with_fallback(self, below: Self) -> Self {
        Self {
            data: self.data.or(below.data),
            listen: self.listen.or(below.listen),
            tick_ms: self.tick_ms.or(below.tick_ms),
            heartbeat_ms: self.heartbeat_ms.or(below.heartbeat_ms),
            election_ms: self.election_ms.or(below.election_ms),
            commit_delay_ms: self.commit_delay_ms.or(below.commit_delay_ms),
            segment_bytes: self.segment_bytes.or(below.segment_bytes),
            mtu: self.mtu.or(below.mtu),
            congestion_control: self.congestion_control.or(below.congestion_control),
            connections_max: self.connections_max.or(below.connections_max),
            checkpoint_entries: self.checkpoint_entries.or(below.checkpoint_entries),
            checkpoint_bytes_max: self.checkpoint_bytes_max.or(below.checkpoint_bytes_max),
            window_bytes: self.window_bytes.or(below.window_bytes),
            window_hours: self.window_hours.or(below.window_hours),
            http: self.http.or(below.http),
            scrub_minutes: self.scrub_minutes.or(below.scrub_minutes),
            tls: PartialTlsConfig {
                ca_peers: self.tls.ca_peers.or(below.tls.ca_peers),
                ca_clients: self.tls.ca_clients.or(below.tls.ca_clients),
                cert: self.tls.cert.or(below.tls.cert),
                key: self.tls.key.or(below.tls.key),
            },
        }
    }

    /// Sets one of [`KEYS`] from text, as it comes from an environment variable or a flag.
    ///
    /// # Errors
    ///
    /// Returns a message if the key is unknown or the value is invalid for it.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        match key {
            "data" => self.data = Some(value.into()),
            "listen" => self.listen = Some(parse_value(value, "an address such as 127.0.0.1:7400")?),
            "tls.ca_peers" => self.tls.ca_peers = Some(value.into()),
            "tls.ca_clients" => self.tls.ca_clients = Some(value.into()),
            "tls.cert" => self.tls.cert = Some(value.into()),
            "tls.key" => self.tls.key = Some(value.into()),
            "tick_ms" => self.tick_ms = Some(parse_value(value, "a number of milliseconds")?),
            "heartbeat_ms" => self.heartbeat_ms = Some(parse_value(value, "a number of milliseconds")?),
            "election_ms" => self.election_ms = Some(parse_value(value, "a number of milliseconds")?),
            "commit_delay_ms" => self.commit_delay_ms = Some(parse_value(value, "a number of milliseconds")?),
            "segment_bytes" => self.segment_bytes = Some(parse_value(value, "a number of bytes")?),
            "mtu" => self.mtu = Some(parse_value(value, "a number of bytes below 65536")?),
            "congestion_control" => self.congestion_control = Some(parse_value(value, "`cubic` or `bbr`")?),
            "connections_max" => self.connections_max = Some(parse_value(value, "a count")?),
            "checkpoint_entries" => self.checkpoint_entries = Some(parse_value(value, "a count")?),
            "checkpoint_bytes_max" => {
                self.checkpoint_bytes_max = Some(parse_value(value, "a number of bytes")?);
            }
            "window_bytes" => self.window_bytes = Some(parse_value(value, "a number of bytes")?),
            "window_hours" => self.window_hours = Some(parse_value(value, "a number of hours")?),
            "http" => self.http = Some(parse_value(value, "an address such as 127.0.0.1:7480")?),
            "scrub_minutes" => self.scrub_minutes = Some(parse_value(value, "a number of minutes")?),
            _ => return Err(format!("there is no key `{key}`; the keys are {}", KEYS.join(", "))),
        }
        Ok(())
    }

    fn resolve_relative_paths(&mut self, directory: &Path) {
        let tls = &mut self.tls;
        let paths = [&mut self.data, &mut tls.ca_peers, &mut tls.ca_clients, &mut tls.cert, &mut tls.key];
        for path in paths.into_iter().flatten() {
            // `join` keeps an absolute path as it is.
            *path = directory.join(&*path);
        }
    }
}

/// Returns the name of the environment variable for a key.
#[must_use]
pub fn env_var_name(key: &str) -> String {
    format!("{ENV_PREFIX}{}", key.replace('.', "_").to_ascii_uppercase())
}

fn parse_value<T: FromStr>(value: &str, wanted: &str) -> Result<T, String> {
    value.parse().map_err(|_| format!("is not {wanted}"))
}

fn check_range(key: &str, found: u64, min: u64, max: u64) -> Result<(), ConfigError> {
    if (min..=max).contains(&found) {
        return Ok(());
    }
    Err(ConfigError::Invalid(format!("{key} is {found}, but must be between {min} and {max}")))
}

fn check_multiple(key: &str, found: u64, of: &str, step: u64) -> Result<(), ConfigError> {
    if found.is_multiple_of(step) {
        return Ok(());
    }
    Err(ConfigError::Invalid(format!("{key} is {found}, but must be a multiple of {of}, which is {step}")))
}

#[cfg(test)]
mod tests;
