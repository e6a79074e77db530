//! Health reports: how an extension reports a problem to `sequor check`.
//!
//! The reports are keys, so they remain when the extension is not running.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{DecodeError, KeyKind, Namespace, StoredValue};
use crate::{Client, KvError, Op, RangeQuery};

/// The [`HealthReport`] of the object `@NAMESPACE/NAME`.
pub(super) const REPORT: KeyKind = Namespace::HEALTH.kind("report");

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
