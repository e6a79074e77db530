//! Health reports: how an extension appears in `sequor check` and in the leader's metrics.
//!
//! The reports are keys, so they remain when the extension is not running. An extension adds the ops of
//! [`HealthKeys`] to its own transactions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{DecodeError, KeyKind, Namespace, StoredValue, kinds};
use crate::{
    Client, KeyValue, KvError, Op, RangeQuery,
    protocol::stored::{Gauge, Heartbeat},
};

/// The [`HealthReport`] of the object `@NAMESPACE/NAME`.
pub(super) const REPORT: KeyKind = Namespace::HEALTH.kind("report");

/// What an extension reports about one of its objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    /// The current problem, if any.
    pub problem: Option<Problem>,
    /// Set if the object must be running. A missing process or heartbeat is then a warning.
    pub liveness: Option<Liveness>,
}

impl StoredValue for HealthReport {
    const FORMAT: u8 = 1;
}

/// A problem that needs an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Whether the problem is critical. Otherwise it is a warning.
    pub is_critical: bool,
    /// What has happened, and to which object.
    pub message: String,
    /// What the operator should do.
    pub advice: String,
}

impl Problem {
    /// Creates a problem for which `sequor check` exits with 1.
    pub fn warning(message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { is_critical: false, message: message.into(), advice: advice.into() }
    }

    /// Creates a problem for which `sequor check` exits with 2.
    pub fn critical(message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { is_critical: true, ..Self::warning(message, advice) }
    }
}

impl From<DecodeError> for Problem {
    fn from(error: DecodeError) -> Self {
        Self::critical(error.to_string(), "the commands that need this key fail until then")
    }
}

/// The requirement that a process holds an object's [internal lock](Namespace::lock_name), and writes heartbeats.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Liveness {
    /// The age in seconds at which the last heartbeat is reported as too old.
    pub timeout_s: u64,
    /// A sentence that says what happens while the object makes no progress.
    pub impact: String,
    /// How to start the process.
    pub start_advice: String,
}

/// Builds the ops that write the health of one object. The object's ACL rule allows them.
#[derive(Clone, Debug)]
pub struct HealthKeys {
    qualified_name: String,
}

impl HealthKeys {
    /// Selects the object `name` of an extension.
    #[must_use]
    pub fn new(namespace: Namespace, name: &str) -> Self {
        Self { qualified_name: namespace.lock_name(name) }
    }

    /// Returns the op that replaces the object's report.
    #[must_use]
    pub fn put_report_op(&self, report: &HealthReport) -> Op {
        Op::put(REPORT.key(&self.qualified_name), report.encode())
    }

    /// Returns the op that records progress at a [cluster time](Client::time_ms), in milliseconds since the Unix epoch.
    #[must_use]
    pub fn put_heartbeat_op(&self, at_ms: i64) -> Op {
        Op::put(kinds::HEARTBEAT.key(&self.qualified_name), Heartbeat { at_ms }.encode())
    }

    /// Returns the op that sets a gauge, such as `lag_seconds`. The leader exports up to 10,000 gauges.
    #[must_use]
    pub fn put_gauge_op(&self, gauge: &str, value: u64) -> Op {
        Op::put(kinds::GAUGE.key_with_suffix(&self.qualified_name, gauge), Gauge(value).encode())
    }

    /// Returns the ops that delete the object's report, heartbeat and gauges.
    #[must_use]
    pub fn delete_all_ops(&self) -> [Op; 3] {
        [REPORT, kinds::HEARTBEAT, kinds::GAUGE]
            .map(|kind| Op::delete(kind.range_for_name(&self.qualified_name)))
    }
}

/// The stored health of one object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ObjectHealth {
    /// The namespace of the extension.
    pub namespace: String,
    /// The name of the object.
    pub name: String,
    /// The last report.
    pub report: HealthReport,
    /// The cluster time of the last heartbeat in milliseconds since the Unix epoch, or 0 if there was none.
    pub last_heartbeat_unix_ms: i64,
    /// The seconds since `last_heartbeat_unix_ms`.
    pub heartbeat_age_s: u64,
    /// The gauges by name.
    pub gauges: BTreeMap<String, u64>,
    /// The description of the process that holds the object's internal lock, if any.
    pub lock_holder: Option<String>,
}

/// Returns the health of the objects that have a report, in one namespace or in all, sorted by namespace and name.
/// A report, heartbeat or gauge that cannot be decoded becomes a critical problem of its object.
///
/// # Errors
///
/// Returns [`KvError::Read`] if a read is rejected or times out, and [`KvError::Decode`] if a lock cannot be decoded.
pub async fn read(client: &Client, namespace: Option<Namespace>) -> Result<Vec<ObjectHealth>, KvError> {
    let prefix = namespace.map(|namespace| namespace.lock_name("")).unwrap_or_default();
    let kv = client.kv();
    let read_kind = |kind: KeyKind| kv.all(RangeQuery::new(kind.range_for_name_prefix(&prefix)));

    let reports = read_kind(REPORT).await?.page.items;
    if reports.is_empty() {
        return Ok(Vec::new());
    }
    let (heartbeats, gauges) = tokio::try_join!(read_kind(kinds::HEARTBEAT), read_kind(kinds::GAUGE))?;
    let now_ms = client.time_ms().await?;

    let mut objects = Vec::new();
    let mut holders_by_namespace = BTreeMap::new();
    for item in &reports {
        let qualified_name = REPORT.parse(&item.key).unwrap_or_default().0;
        let (namespace, name) = Namespace::parse_lock_name(qualified_name).unwrap_or(("", qualified_name));
        if !holders_by_namespace.contains_key(namespace) {
            let holders = client.locks().holders_with_prefix(&format!("@{namespace}/")).await?;
            holders_by_namespace.insert(namespace, BTreeMap::from_iter(holders));
        }
        let holder = holders_by_namespace[namespace].get(qualified_name);

        let decode = || {
            let heartbeats = decode_values_under_prefix::<Heartbeat>(
                &heartbeats.page.items,
                &kinds::HEARTBEAT.key(qualified_name),
            )?;
            let gauges = decode_values_under_prefix(&gauges.page.items, &kinds::GAUGE.key(qualified_name))?;
            Ok((HealthReport::decode(item)?, heartbeats.into_values().next().unwrap_or_default(), gauges))
        };
        let (report, heartbeat, gauges) = decode().unwrap_or_else(|error: DecodeError| {
            (
                HealthReport { problem: Some(error.into()), liveness: None },
                Heartbeat::default(),
                BTreeMap::new(),
            )
        });
        objects.push(ObjectHealth {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            report,
            last_heartbeat_unix_ms: heartbeat.at_ms,
            heartbeat_age_s: heartbeat.age_s(now_ms),
            gauges: gauges.into_iter().map(|(name, Gauge(value))| (name, value)).collect(),
            lock_holder: holder.map(|holder| String::from_utf8_lossy(&holder.value).into_owned()),
        });
    }
    Ok(objects)
}

/// Decodes those of the sorted `items` whose keys start with `prefix`, and indexes them by the rest of their keys.
fn decode_values_under_prefix<T: StoredValue>(
    items: &[KeyValue],
    prefix: &[u8],
) -> Result<BTreeMap<String, T>, DecodeError> {
    let first = items.partition_point(|item| item.key < prefix);
    let matching = items[first..].iter().map_while(|item| Some((item.key.strip_prefix(prefix)?, item)));
    matching
        .map(|(suffix, item)| Ok((String::from_utf8_lossy(suffix).into_owned(), T::decode(item)?)))
        .collect()
}
