//! An extension that neither the brokers nor the command know: its keys, ACL rule, quota, audit records and health.

use sequor_client::{
    Client, Config, KvError, Op, Transaction,
    protocol::Rejection,
    stored::{
        self, KeyKind, Namespace, StoredValue,
        health::{self, HealthReport},
    },
};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use crate::cluster::{CHECK, Cluster, sequor};

const BILLING: Namespace = Namespace::new("example.billing");
const LEDGER: KeyKind = BILLING.kind("definition");
const INVOICE: KeyKind = BILLING.kind("invoice");

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Ledger {
    currency: String,
}

impl StoredValue for Ledger {
    const FORMAT: u8 = 1;
}

/// Connects as the principal `billing`, with these rules.
pub(crate) fn connect(cluster: &Cluster, rules: &str) -> (Runtime, Client) {
    let created =
        sequor().args(["certs", "add-client"]).arg(cluster.path("made")).arg("billing").output().unwrap();
    assert!(created.status.success(), "{created:?}");
    cluster.run_ok(&["access", "grant", "billing", rules]);

    let runtime = Runtime::new().unwrap();
    let config = Config::load(cluster.path("made/billing.toml")).unwrap();
    let client = runtime.block_on(Client::connect(&config)).unwrap();
    (runtime, client)
}

fn stdout_of(cluster: &Cluster, args: &[&str]) -> String {
    String::from_utf8(cluster.run(args).stdout).unwrap()
}

#[test]
fn extension_has_its_own_keys_acl_rule_and_health_report() {
    let cluster = Cluster::start_single();
    let (runtime, client) = connect(&cluster, "manage example.billing eu");
    let write = |ops: Vec<Op>| {
        runtime.block_on(client.kv().transact(ops.into_iter().fold(Transaction::new(), Transaction::then)))
    };
    let check = || stdout_of(&cluster, CHECK);
    let report = HealthReport { message: "the ledger eu is full".into(), advice: "archive it".into() };

    // The rule covers the keys of its own object, and no others.
    let ledger = Ledger { currency: "EUR".into() };
    write(vec![Op::put(LEDGER.key("eu"), ledger.encode()), Op::put(INVOICE.key_with_suffix("eu", "7"), "")])
        .unwrap();
    let item = runtime.block_on(client.kv().get(LEDGER.key("eu"))).unwrap().unwrap();
    assert_eq!(Ledger::decode(&item), Ok(ledger));
    for foreign in [Op::put(LEDGER.key("us"), ""), health::report_op(BILLING, "us", Some(&report))] {
        let denied = write(vec![foreign]).unwrap_err().rejection().unwrap().to_string();
        assert!(denied.contains("sequor access grant billing 'example.billing us'"), "{denied}");
    }
    let audit = stdout_of(&cluster, &["access", "history", "-o", "json"]);
    assert!(audit.contains(r#""change":"definition created","target":"example.billing eu""#), "{audit}");

    // The rule also covers the object's internal lock and its health report.
    let lock =
        runtime.block_on(client.lock(BILLING.lock_name("eu")).allow_reserved_name().acquire()).unwrap();
    runtime.block_on(lock.release()).unwrap();

    write(vec![health::report_op(BILLING, "eu", Some(&report))]).unwrap();
    assert!(check().contains("CRITICAL the ledger eu is full: archive it"), "{}", check());

    write(vec![health::report_op(BILLING, "eu", None)]).unwrap();
    assert!(!check().contains("ledger"), "{}", check());
}

#[test]
fn key_quota_counts_all_kinds_of_an_extension() {
    let cluster = Cluster::start_single();
    let (runtime, client) = connect(&cluster, "manage example.billing *");
    let put = |kind: KeyKind, name| runtime.block_on(client.kv().put(kind.key(name), vec![0; 400]));
    let exceeds_quota =
        |error: KvError| matches!(error.rejection(), Some(Rejection::StorageQuotaExceeded { .. }));

    // Keys that are older than the quota count too.
    put(LEDGER, "eu").unwrap();
    cluster.run_ok(&["access", "grant", "billing", "manage example.billing eu, limit keys:1kB"]);
    cluster.run_ok(&["access", "revoke", "billing", "manage example.billing *"]);
    put(INVOICE, "eu").unwrap();
    assert!(put(BILLING.kind("refund"), "eu/7").is_err_and(exceeds_quota));

    runtime.block_on(client.kv().delete(LEDGER.range_for_name("eu"))).unwrap();
    put(BILLING.kind("refund"), "eu/7").unwrap();
}

#[test]
fn unknown_rule_is_reported_and_does_not_prevent_a_revocation() {
    let cluster = Cluster::start_single();
    let (runtime, client) = connect(&cluster, "admin, read log");
    runtime
        .block_on(client.kv().put(stored::kinds::ACL_RULE.key_with_suffix("billing", "read future"), ""))
        .unwrap();
    let (code, _, stderr) = cluster.run_with_input(&["access", "list"], b"");
    assert!(code == 0 && stderr.contains("read future"), "{stderr}");

    cluster.run_ok(&["access", "revoke", "billing", "admin"]);
    cluster.run_ok(&["access", "revoke", "billing", "--all"]);
    assert_eq!(cluster.run_ok(&["access", "list", "-o", "json"]), b"");
}
