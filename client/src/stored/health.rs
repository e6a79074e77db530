//! Health reports: how an extension reports a problem to `sequor check`.
//!
//! The reports are keys, so they remain when the extension is not running.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{DecodeError, KeyKind, Listing, Namespace, StoredValue};
use crate::{Client, KvError, LeaseId, Op, RangeQuery};

/// The [`HealthReport`] of the object `@NAMESPACE/NAME`.
pub(super) const REPORT: KeyKind = Namespace::HEALTH.kind("report");

/// The [`CertificateReport`] of one process of the object `@NAMESPACE/NAME`. The suffix is the lease of the key.
pub(super) const CERTIFICATES: KeyKind = Namespace::HEALTH.kind("certificates");

/// The certificates that a running process depends on. `sequor check` warns before they expire.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateReport(pub Vec<ReportedCertificate>);

impl StoredValue for CertificateReport {
    const FORMAT: u8 = 1;
}

/// One certificate of a [`CertificateReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedCertificate {
    /// Identifies the certificate in a sentence, as in "the server certificate of the gateway db1".
    pub subject: String,
    /// The last second in which the certificate is valid, in seconds since the Unix epoch.
    pub expires: u64,
    /// How the operator renews it.
    pub advice: String,
}

impl CertificateReport {
    /// Returns the op that publishes this report for the object `name`, until `lease` ends. The object's ACL rule
    /// allows the op.
    #[must_use]
    pub fn put_op(&self, namespace: Namespace, name: &str, lease: LeaseId) -> Op {
        let key = CERTIFICATES.key_with_suffix(&namespace.lock_name(name), format!("{:016x}", lease.0));
        Op::put(key, self.encode()).with_lease(lease)
    }

    /// Returns the reports of all running processes.
    ///
    /// # Errors
    ///
    /// Returns [`KvError::Read`] if a read is rejected or times out.
    pub async fn read_all(client: &Client) -> Result<Listing<Self>, KvError> {
        let items = client.kv().all(RangeQuery::new(CERTIFICATES.all_keys())).await?.page.items;
        Ok(items.iter().map(Self::decode).collect())
    }
}

/// A critical problem of an extension's object. A healthy object has no report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReport {
    /// What has happened, and to which object.
    pub message: String,
    /// What the operator should do.
    pub advice: String,
}

impl StoredValue for HealthReport {
    const FORMAT: u8 = 1;
}

impl From<DecodeError> for HealthReport {
    fn from(error: DecodeError) -> Self {
        Self {
            message: error.to_string(),
            advice: "the commands that need this key fail until then".to_owned(),
        }
    }
}

/// Returns the op that replaces the report of the object `name`, or deletes it if `report` is `None`. The object's ACL
/// rule allows the op.
#[must_use]
pub fn report_op(namespace: Namespace, name: &str, report: Option<&HealthReport>) -> Op {
    let object = namespace.lock_name(name);
    match report {
        Some(report) => Op::put(REPORT.key(&object), report.encode()),
        None => Op::delete(REPORT.range_for_name(&object)),
    }
}

/// Returns the reports of one namespace or of all, by the [lock name](Namespace::lock_name) of their object. A report
/// that cannot be decoded is replaced by a report of that error.
///
/// # Errors
///
/// Returns [`KvError::Read`] if a read is rejected or times out.
pub async fn read(
    client: &Client,
    namespace: Option<Namespace>,
) -> Result<BTreeMap<String, HealthReport>, KvError> {
    let prefix = namespace.map(|namespace| namespace.lock_name("")).unwrap_or_default();
    let items = client.kv().all(RangeQuery::new(REPORT.range_for_name_prefix(&prefix))).await?.page.items;

    let reports = items.iter().map(|item| {
        let object = REPORT.parse(&item.key).unwrap_or_default().0;
        (object.to_owned(), HealthReport::decode(item).unwrap_or_else(HealthReport::from))
    });
    Ok(reports.collect())
}
