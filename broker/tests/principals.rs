//! Helpers for tests with several principals that have narrow ACL rules.

use std::fmt::Debug;

use sequor_broker::testing::Cluster;
use sequor_client::Client;

/// Grants rules, which are separated by commas.
pub(crate) async fn grant(admin: &Client, principal: &str, rules: &str) {
    let rules: Vec<_> = rules.split(", ").map(|rule| rule.parse().unwrap()).collect();
    admin.acls().grant(principal, &rules).await.unwrap();
}

/// Grants rules to a principal, and connects as that principal.
pub(crate) async fn connect_as(cluster: &Cluster, admin: &Client, principal: &str, rules: &str) -> Client {
    grant(admin, principal, rules).await;
    Client::connect(&cluster.client_config().impersonating(principal)).await.unwrap()
}

/// Asserts that the brokers denied a call, and advised this rule.
#[track_caller]
pub(crate) fn assert_needs<T>(result: Result<T, impl Debug>, rule: &str) {
    let error = format!("{:?}", result.map(drop));
    assert!(error.contains(&format!("missing_rule: {rule:?}")), "expected a denial with `{rule}`: {error}");
}

/// Returns the audit log's entries of one principal, as `change: target`.
pub(crate) async fn audited_changes(admin: &Client, principal: &str) -> Vec<String> {
    let entries = admin.acls().audit_log(u32::MAX).await.unwrap().items.into_iter();
    entries.filter(|it| it.client == principal).map(|it| format!("{}: {}", it.change, it.target)).collect()
}
