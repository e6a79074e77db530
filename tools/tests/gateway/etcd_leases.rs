//! A lease belongs to the user that has granted it, and etcd's API reaches no other kind of session.

use sequor_broker::{setup::CertificateValidity, testing::Cluster};
use sequor_client::{
    Client,
    protocol::{Instance, OpenSessionRequest, SessionPurpose},
};
use serde_json::{Value, json};

use crate::gateway::{
    access_control::{rules, start_with_tokens},
    etcd::{Etcd, to_base64},
    gateway_harness::Gateway,
    shared_limits::{OPS, SHOP, TOKENS},
};

const DENIED: &str = "etcdserver: permission denied";
/// What the gateway adds to the id of a session.
const ASSIGNED_BASE: u64 = 0x7f << 56;

/// Starts a gateway with its own certificate, whose users may write the same keys.
async fn start_gateway(cluster: &Cluster, name: &str) -> (Gateway, Client, [Etcd; 2]) {
    let context = cluster.dir().add_client(name, CertificateValidity::default()).unwrap();
    let admin = Client::connect(&cluster.client_config()).await.unwrap();
    admin.acls().grant(name, &rules("impersonate *, gateway *")).await.unwrap();
    for user in ["shop", "ops"] {
        admin.acls().grant(user, &rules("write keys:app/")).await.unwrap();
    }
    let (gateway, ..) = start_with_tokens(cluster, TOKENS, &["--context", context.to_str().unwrap()]).await;
    let users = [SHOP, OPS].map(|token| Etcd { token, ..Etcd::for_gateway(&gateway) });
    (gateway, admin, users)
}

async fn keep_alive(etcd: &Etcd, id: &Value) -> Value {
    etcd.stream("lease/keepalive", &json!({ "ID": id }).to_string()).await.next().await
}

#[test]
async fn only_its_owner_uses_a_lease_and_at_any_gateway() {
    let cluster = Cluster::start(1).await.unwrap();
    let (_first, _, [shop, ops]) = start_gateway(&cluster, "first").await;
    let (_second, _, [shop_elsewhere, _]) = start_gateway(&cluster, "second").await;
    for requested_id in [0, 77] {
        let id = &shop.call("lease/grant", json!({ "ID": requested_id, "TTL": 600 })).await.unwrap()["ID"];
        let put = json!({ "key": to_base64("app/leader"), "lease": id });
        let keys = json!({ "ID": id, "keys": true });
        shop.call("kv/put", put.clone()).await.unwrap();

        assert_eq!(keep_alive(&ops, id).await["error"]["message"], DENIED);
        for (path, request) in [
            ("kv/put", put),
            ("lock/lock", json!({ "name": to_base64("app/lock"), "lease": id })),
            ("lease/timetolive", keys.clone()),
            ("lease/revoke", json!({ "ID": id })),
        ] {
            assert_eq!(ops.call(path, request).await.unwrap_err(), DENIED, "{path} of {id}");
        }

        assert_eq!(keep_alive(&shop_elsewhere, id).await["TTL"], "600");
        assert_eq!(
            shop.call("lease/timetolive", keys).await.unwrap()["keys"],
            json!([to_base64("app/leader")])
        );
        shop_elsewhere.call("lease/revoke", json!({ "ID": id })).await.unwrap();
        assert_eq!(keep_alive(&shop, id).await["TTL"], Value::Null);
    }
}

#[test]
async fn the_lease_quota_of_a_user_applies_to_it_alone() {
    let cluster = Cluster::start(1).await.unwrap();
    let (_gateway, admin, [shop, ops]) = start_gateway(&cluster, "gateway").await;
    admin.acls().grant("shop", &rules("limit leases:2")).await.unwrap();
    let grant = async |etcd: &Etcd| etcd.call("lease/grant", json!({ "TTL": 600 })).await;
    grant(&shop).await.unwrap();
    grant(&shop).await.unwrap();

    // The gateway waits for a lease of the user to end, while it serves the other user.
    let others = async {
        for _ in 0..10 {
            grant(&ops).await.unwrap();
        }
    };
    tokio::select! {
        biased;
        Ok(third) = grant(&shop) => panic!("{third}"),
        () = others => {}
    }
}

#[test]
async fn no_client_renews_the_registration_of_a_gateway_or_another_session() {
    let cluster = Cluster::start(1).await.unwrap();
    let (_gateway, admin, [shop, _]) = start_gateway(&cluster, "gateway").await;
    // The clients of this gateway have the permissions of the administrator.
    let open = Gateway::start(&cluster);
    let instance = Instance([1; 16]);
    let writer =
        OpenSessionRequest { instance, ttl_ms: 600_000, purpose: SessionPurpose::Writer, requested_id: None };
    let last = admin.call(writer).await.unwrap().id;

    for session in 1..=last.0 {
        let id = &json!((ASSIGNED_BASE | session).to_string());
        assert_eq!(keep_alive(&shop, id).await["TTL"], Value::Null, "{session}");
        let response = keep_alive(&Etcd::for_gateway(&open), id).await;
        assert_eq!((&response["ID"], &response["TTL"]), (id, &Value::Null));
    }
}
