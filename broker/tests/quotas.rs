//! Quotas for a principal: requests and bytes per second, connections, leases, and the size of its keys.

use std::time::{Duration, Instant};

use sequor_broker::core::ClientId;
use sequor_client::{
    Client,
    protocol::{
        AclRule, IdempotencyKey, Instance, KeyRange, LimitedResourceKind, Op, OpenSessionRequest, Rejection,
        Request, ResourceUsage, Response, SessionPurpose, TxnRequest,
    },
};
use tokio::task::JoinSet;

use crate::{harness, manual_cluster::*};

const CLIENT: &str = "billing";

/// Returns a cluster in which `CLIENT` has these ACL rules, and the client's id.
fn cluster_with_rules(rules: &[&str]) -> (ManualCluster, ClientId) {
    let mut cluster = ManualCluster::with_leader();
    let put = |rule: &&str| Op::put(rule.parse::<AclRule>().unwrap().storage_key(CLIENT), "");
    let once = IdempotencyKey { id: [1; 16], until_ms: 60_000 };
    let Request::Txn(txn) = crate::access_control::txn_request(1, rules.iter().map(put).collect()) else {
        unreachable!("`transact` returns a transaction")
    };
    cluster.call(TxnRequest { idempotency_key: Some(once), ..txn }.into());
    let client = cluster.core(1).register_client(CLIENT, None).unwrap();
    (cluster, client)
}

fn retry_after_ms(rejection: &Rejection) -> u64 {
    match rejection {
        Rejection::QuotaExceeded { client, retry_after_ms: after_ms, .. } if client == CLIENT => *after_ms,
        other => panic!("{other}"),
    }
}

#[test]
fn rate_limit_admits_the_quota_and_reports_when_to_retry() {
    let (mut cluster, client) = cluster_with_rules(&["limit requests:10/s", "limit bytes:1MB/s"]);
    let start = cluster.now;
    let mut charge =
        |after_ms: u64, bytes| cluster.core(1).charge_rate_limits(start + after_ms * 1000, client, bytes);
    // After an idle period, the client may burst one second's quota. A retry at the reported time is admitted.
    let rejected: Vec<_> =
        (0..20).filter_map(|_| charge(0, 100).err()).map(|rejected| retry_after_ms(&rejected)).collect();
    assert_eq!(rejected, [100, 200, 300, 400, 500, 600, 700, 800, 900]);

    for after_ms in rejected {
        charge(after_ms, 100).unwrap();
    }
    let admitted = (1000..11_000).step_by(10).filter(|ms| charge(*ms, 100).is_ok()).count();
    assert!((100..=101).contains(&admitted), "{admitted}");

    // A request that exceeds one second's quota is admitted, and delays later requests.
    charge(20_000, 5_000_000).unwrap();
    assert_eq!(retry_after_ms(&charge(20_000, 1).unwrap_err()), 4000);

    charge(24_000, 1).unwrap();
    let foreign = cluster.core(1).register_client("shipping", Some(CLIENT)).unwrap();
    for _ in 0..100 {
        cluster
            .core(1)
            .charge_rate_limits(start, foreign, 100)
            .expect("an unauthorized impersonation is not charged to billing");
        cluster
            .core(1)
            .charge_rate_limits(start, ClientId::default(), 100)
            .expect("the administrator has no limit");
    }
}

#[test]
fn quotas_limit_leases_and_connections() {
    let (mut cluster, client) =
        cluster_with_rules(&["read log", "limit leases:2", "limit connections:3", "limit connections:2"]);
    let open = |cluster: &mut ManualCluster, instance| {
        let instance = Instance([instance; 16]);
        cluster.call_as(
            client,
            OpenSessionRequest {
                instance,
                ttl_ms: 60_000,
                purpose: SessionPurpose::Lease,
                requested_id: None,
            }
            .into(),
        )
    };
    for instance in [1, 2, 1, 2] {
        assert!(matches!(open(&mut cluster, instance), Response::OpenSession(_)));
    }

    let Response::Rejected(rejection) = open(&mut cluster, 3) else {
        panic!("the client already has two leases")
    };
    assert_eq!(rejection.to_string(), "billing has exceeded its quota `limit leases:2`: retry in 1000 ms");

    for _ in 0..3 {
        cluster
            .core(1)
            .register_client("shipping", Some(CLIENT))
            .expect("an unauthorized impersonation uses none of billing's connections");
    }

    let second = cluster.core(1).register_client(CLIENT, None).unwrap();
    retry_after_ms(&cluster.core(1).register_client(CLIENT, None).unwrap_err());
    cluster.core(1).unregister_client(second);
    cluster.core(1).register_client(CLIENT, None).unwrap();
}

#[test]
fn quota_limits_the_size_of_the_keys_that_a_client_wrote_last() {
    let (mut cluster, client) =
        cluster_with_rules(&["write keys:invoices/", "lock deploy", "limit keys:1kB"]);
    let mut number = 1;
    let mut write = |cluster: &mut ManualCluster, client, ops| {
        number += 1;
        cluster.call_as(client, crate::access_control::txn_request(number, ops))
    };
    let put = |key: &'static str, bytes| Op::put(key, vec![b'x'; bytes]);
    let is_done = |response| matches!(response, Response::Txn(_));

    // Another client's key counts only once this one replaces it.
    assert!(is_done(write(&mut cluster, ClientId::default(), vec![put("invoices/1", 9000)])));
    assert!(is_done(write(&mut cluster, client, vec![put("invoices/2", 590)])));
    assert!(is_done(write(&mut cluster, client, vec![put("invoices/1", 390)])));

    let Response::Rejected(rejection) = write(&mut cluster, client, vec![put("invoices/3", 0)]) else {
        panic!("even the key alone exceeds the quota")
    };
    assert_eq!(
        rejection.to_string(),
        "nothing was written: billing would store 1010 bytes, which exceeds its quota `limit keys:1kB`. Delete data, \
         or ask an administrator to raise the quota with `sequor access grant`"
    );

    let usage = ResourceUsage {
        of: LimitedResourceKind::KeyBytes,
        client: Some(CLIENT.into()),
        count: 1000,
        limit: 1000,
    };
    assert!(cluster.core(1).health().usage.contains(&usage));

    // A write that keeps the total size fits, and the space that one op frees is available to another.
    assert!(is_done(write(&mut cluster, client, vec![put("invoices/2", 590)])));
    let all = KeyRange::between("invoices/1", "invoices/2");
    assert!(is_done(write(&mut cluster, client, vec![put("invoices/3", 390), Op::delete(all)])));

    // A client that is above a lowered quota can still shrink its keys.
    let lower = Op::put("limit keys:500B".parse::<AclRule>().unwrap().storage_key(CLIENT), "");
    assert!(is_done(write(&mut cluster, ClientId::default(), vec![lower])));
    assert!(is_done(write(&mut cluster, client, vec![put("invoices/2", 500)])));
    assert!(!is_done(write(&mut cluster, client, vec![put("invoices/2", 501)])));
    assert!(is_done(write(&mut cluster, client, vec![Op::delete(KeyRange::prefix("invoices/"))])));
    assert!(is_done(write(&mut cluster, client, vec![put("invoices/4", 490)])));
}

#[test]
fn write_after_a_bulk_deletion_gets_the_freed_quota() {
    harness::with_cluster(1, |cluster, admin| async move {
        let client =
            crate::principals::connect_as(&cluster, &admin, CLIENT, "write keys:, limit keys:30kB").await;
        let puts = (0..5000).map(|number| Op::put(format!("k/{number:04}"), ""));
        client
            .kv()
            .transact(puts.fold(sequor_client::Transaction::new(), sequor_client::Transaction::then))
            .await
            .unwrap();

        client.kv().delete(KeyRange::prefix("k/")).await.unwrap();
        client.kv().put("k", vec![0; 29_000]).await.unwrap();
    });
}

#[test]
fn client_library_retries_automatically_when_over_quota() {
    harness::with_cluster(1, |cluster, admin| async move {
        let rules = ["write keys:", "append log", "limit requests:40/s", "limit connections:1"];
        let rules = rules.map(|rule| rule.parse().unwrap());
        admin.acls().grant(CLIENT, &rules).await.unwrap();
        let config = cluster.client_config().impersonating(CLIENT);
        let client = Client::connect(&config).await.unwrap();
        let start = Instant::now();
        let puts: JoinSet<_> = (0..100)
            .map(|number| {
                let kv = client.kv();
                async move { kv.put(format!("{number}"), "x").await.unwrap() }
            })
            .collect();
        puts.join_all().await;
        // 41 requests are admitted as a burst, and the others at the rate limit.
        assert!(start.elapsed() >= Duration::from_millis(59 * 25), "{:?}", start.elapsed());

        // The second connection has to wait until the first one is gone.
        let second = Client::connect(&config.clone().with_request_timeout(Duration::from_millis(500))).await;
        let rejected = format!("{:?}", second.unwrap_err());
        assert!(rejected.contains("limit connections:1"), "{rejected}");
        let second = tokio::spawn(async move { Client::connect(&config).await });
        client.close_without_flush().await;
        second.await.unwrap().unwrap();
    });
}
