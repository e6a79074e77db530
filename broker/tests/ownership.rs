//! What a principal owns: its sessions behind a gateway, its stored records, and what a release frees and keeps.

use std::time::Duration;

use sequor_broker::core::IoDriverStats;
use sequor_client::{
    CallError, Client, FenceScope, KeyRange, LimitedResourceKind, Offset, Op, RangeQuery, Record, Rejection,
    StagedAction, Transaction, UnprocessedPolicy, UsedProducers,
    protocol::{
        AclRule, BrokerId, CertificateExpiry, CertificateKind, GetStatusRequest, Instance, KeepAliveRequest,
        OpenSessionRequest, ProducerId, ReleaseCursor, ReleaseRequest, Response, SessionPurpose,
        TransactionOwner, stored::kinds,
    },
};
use sequor_state::state_machine::StateMachine;

use crate::{
    harness::with_cluster,
    manual_cluster::{ManualCluster, append_request, open_request},
    principals::{assert_needs, audited_changes, connect_as, grant},
};

const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn users_of_one_gateway_own_their_leases() {
    with_cluster(1, |cluster, admin| async move {
        let shop = connect_as(&cluster, &admin, "shop", "write keys:shop/, limit leases:2").await;
        let other = connect_as(&cluster, &admin, "other", "write keys:other/").await;
        let open = |number, requested_id| OpenSessionRequest {
            instance: Instance([number; 16]),
            ttl_ms: 60_000,
            purpose: SessionPurpose::Lease,
            requested_id,
        };

        for (number, requested_id) in
            [(1, None), (2, Some(OpenSessionRequest::CLIENT_CHOSEN_IDS.start.plus(7)))]
        {
            let lease = shop.call(open(number, requested_id)).await.unwrap().id;
            assert_needs(other.call(KeepAliveRequest { sessions: vec![lease] }).await, "admin");
            assert_needs(
                other.kv().transact(Transaction::new().then(Op::put("other/a", "").with_lease(lease))).await,
                "admin",
            );
            assert_needs(other.leases().revoke(lease.into()).await, "admin");
            shop.call(KeepAliveRequest { sessions: vec![lease] }).await.unwrap();
        }

        let config = shop.config().clone().with_request_timeout(Duration::from_millis(300));
        let third = Client::connect(&config).await.unwrap().call(open(3, None)).await;
        assert!(format!("{third:?}").contains("limit leases:2"), "{third:?}");
        other.call(open(3, None)).await.unwrap();
    });
}

#[test]
fn quota_on_records_counts_what_its_principal_has_written_until_a_trim() {
    with_cluster(1, |cluster, admin| async move {
        let rules = "append topic:orders, limit records:10kB";
        let shop = connect_as(&cluster, &admin, "shop", rules).await;
        let other = connect_as(&cluster, &admin, "other", "append topic:orders").await;
        let append = async |client: &Client, bytes| {
            let producer = client.anonymous_producer(HOUR).open().await.unwrap();
            producer.append(Record::new(vec![b'x'; bytes]).with_topic("orders")).await
        };

        append(&other, 50_000).await.unwrap();
        append(&shop, 6000).await.unwrap();
        let rejected = format!("{:?}", append(&shop, 6000).await);
        assert!(
            rejected.contains("StorageQuotaExceeded") && rejected.contains("limit records:10kB"),
            "{rejected}"
        );

        let producer = shop.anonymous_producer(HOUR).open().await.unwrap();
        let mut transaction = producer.begin().await.unwrap();
        let staged = async {
            transaction.append(Record::new(vec![b'x'; 6000]).with_topic("orders")).await?;
            transaction.commit().await
        };
        assert!(format!("{:?}", staged.await).contains("StorageQuotaExceeded"));

        admin.topics().trim("orders", Offset(2), UnprocessedPolicy::Delete).await.unwrap();
        append(&shop, 6000).await.unwrap();
    });
}

#[test]
fn status_shows_the_usage_of_other_clients_only_with_read_state() {
    with_cluster(1, |cluster, admin| async move {
        let shop = connect_as(&cluster, &admin, "shop", "write keys:shop/").await;
        let monitor = connect_as(&cluster, &admin, "monitor", "read state").await;
        shop.leases().grant(HOUR).await.unwrap();
        monitor.leases().grant(HOUR).await.unwrap();

        for (client, expected) in [(shop, vec!["shop"]), (monitor, vec!["monitor", "shop"])] {
            let usage = client.cluster().status(BrokerId(1), HOUR).await.unwrap().health.usage;
            let mut named: Vec<_> = usage.into_iter().filter_map(|usage| usage.client).collect();
            named.sort();
            named.dedup();
            assert_eq!(named, expected);
        }
    });
}

#[test]
fn status_shows_the_certificates_of_other_clients_only_with_read_state() {
    let mut cluster = ManualCluster::with_leader();
    cluster.commit_ops([Op::put(AclRule::ReadState.storage_key("monitor"), "")]);
    let of_client = |name: &str| CertificateKind::Client(name.into());
    let kinds = [CertificateKind::Broker, of_client("shop"), of_client("other")];
    let all = kinds.map(|kind| CertificateExpiry { kind, expires: 1 });
    cluster
        .core(1)
        .set_host_stats(IoDriverStats { certificate_expiries: all.to_vec(), ..Default::default() });

    for (name, expected) in [("shop", &all[..2]), ("monitor", &all[..])] {
        let client = cluster.core(1).register_client(name, None).unwrap();
        let Response::GetStatus(status) = cluster.call_as(client, GetStatusRequest.into()) else {
            panic!("every client may request the status")
        };
        assert_eq!(status.health.certificates, expected, "{name}");
    }
}

#[test]
fn release_keeps_data_positions_and_what_other_clients_use() {
    with_cluster(1, |cluster, admin| async move {
        let rules = "append producer:*, append topic:orders, read topic:orders, write keys:, fence keys:, lock *, \
                     group billing, ids invoice";
        let old = connect_as(&cluster, &admin, "old", rules).await;
        let new =
            connect_as(&cluster, &admin, "new", &rules.replace("fence keys:", "fence keys:shared/")).await;
        let orders = || ["tea", "cake"].map(|text| Record::new(text).with_topic("orders"));
        let fenced_lock = |client: &Client, name: &'static str| {
            client.lock(name).ttl(HOUR).fence(FenceScope::Prefix(name.into())).acquire()
        };

        old.append_once("import", orders()).await.unwrap();
        old.producer("unused").open().await.unwrap();
        let mut consumer = old.consumer("billing").topic("orders").join().await.unwrap();
        let received = consumer.recv().await.unwrap();
        consumer.commit(&received).await.unwrap();
        old.ids("invoice").take(10).await.unwrap();
        old.kv().put("key", "kept").await.unwrap();
        old.kv().put_with_ttl("expiring", "kept", HOUR).await.unwrap();
        old.leases().grant(HOUR).await.unwrap();
        fenced_lock(&old, "delegated/").await.unwrap().release().await.unwrap();
        grant(&admin, "worker", "fence keys:delegated/").await;
        let pinned = old.lock("pinned").ttl(HOUR).acquire().await.unwrap();
        let entry = old
            .kv()
            .all(RangeQuery::new(kinds::LOCK_ENTRY.range_for_name("pinned")))
            .await
            .unwrap()
            .page
            .items
            .remove(0);
        let lease = Some(old.leases().grant(HOUR).await.unwrap());
        let attach = |key, value| Op::Put { key, value, previous: false, lease, keeps_lease: false };
        let pin = Transaction::new()
            .then(attach(entry.key, entry.value.unwrap()))
            .then(attach("pin".into(), "".into()));
        old.kv().transact(pin).await.unwrap();
        drop(pinned);
        for client in [&old, &new] {
            fenced_lock(client, "shared/").await.unwrap().release().await.unwrap();
        }
        let _held = (fenced_lock(&old, "shared/").await.unwrap(), fenced_lock(&old, "own/").await.unwrap());
        old.kv().put("owner", "").await.unwrap();
        for key in ["owner", "missing"] {
            let open =
                Op::Staged(TransactionOwner::Key(key.into()), StagedAction::Open { timeout_ms: 3_600_000 });
            old.kv().transact(Transaction::new().then(open)).await.unwrap();
        }

        assert!(
            admin.acls().held_resources("old").await.unwrap().contains(&(LimitedResourceKind::Topics, 1))
        );
        let refused = admin.acls().release("old", UsedProducers::Keep).await.unwrap_err();
        assert!(matches!(refused, CallError::Rejected(Rejection::PrincipalHasRules { .. })), "{refused}");
        admin.acls().revoke_all("old").await.unwrap();
        assert_needs(new.acls().release("old", UsedProducers::Keep).await, "admin");
        let mut kept = admin.acls().release("old", UsedProducers::Keep).await.unwrap();

        use LimitedResourceKind::{
            Fences, IdempotencyKeys, KeyBytes, Leases, Names, ProducerFences, RecordBytes, Topics,
            Transactions,
        };
        kept.retain(|(of, _)| !matches!(of, IdempotencyKeys | KeyBytes | RecordBytes));
        assert_eq!(
            kept,
            [(Leases, 1), (Names, 2), (Topics, 1), (Fences, 2), (ProducerFences, 1), (Transactions, 1)]
        );
        assert!(admin.transactions().list().await.unwrap()[0].failure.is_some());
        assert!(audited_changes(&admin, "admin").await.contains(&"resources released: old".to_owned()));

        assert_eq!(new.append_once("import", orders()).await.unwrap().already, 2);
        let mut consumer = new.consumer("billing").topic("orders").join().await.unwrap();
        assert_eq!(consumer.recv().await.unwrap().text(), Some("cake"));
        assert_eq!(new.ids("invoice").take(1).await.unwrap(), 11..12);
        for key in ["key", "expiring"] {
            assert!(new.kv().get(key).await.unwrap().is_some(), "{key}");
        }
        new.lock("pinned").acquire().await.unwrap();
        new.kv().put("own/a", "").await.unwrap();
        let fenced = new.kv().put("shared/a", "").await.unwrap_err();
        assert!(matches!(fenced.rejection(), Some(Rejection::FencingTokenRequired { is_held: false, .. })));

        admin.acls().release("old", UsedProducers::Delete).await.unwrap();
        assert!(admin.producers().get("import").await.unwrap().is_some(), "another client has opened it");
    });
}

#[test]
fn release_keeps_a_producer_name_that_another_client_has_fenced() {
    with_cluster(1, |cluster, admin| async move {
        let old = connect_as(&cluster, &admin, "old", "append producer:import").await;
        let new = connect_as(&cluster, &admin, "new", "append producer:import, lock import").await;
        old.producer("import").open().await.unwrap();
        let lock = new.lock("import").fence(FenceScope::Producer("import".into())).acquire().await.unwrap();
        lock.release().await.unwrap();

        admin.acls().revoke_all("old").await.unwrap();
        admin.acls().release("old", UsedProducers::Delete).await.unwrap();
        assert_eq!(admin.fences().list().await.unwrap().len(), 1);
        assert!(admin.producers().get("import").await.unwrap().is_some());
    });
}

#[test]
fn followers_and_checkpoints_have_the_owners_of_interleaved_writes_and_of_a_long_release() {
    const SESSIONS: u128 = 1500;

    let mut cluster = ManualCluster::with_leader();
    let rule = |client, rule: &str| rule.parse::<AclRule>().unwrap().storage_key(client);
    cluster.commit_ops(
        ["a", "b"]
            .map(|name| [rule(name, "append producer:*"), rule(name, "append log")])
            .concat()
            .into_iter()
            .map(|key| Op::put(key, "")),
    );
    let clients = ["a", "b", "admin"].map(|name| cluster.core(1).register_client(name, None).unwrap());

    // The requests of all three principals share log entries.
    for (number, client) in (0..3 * SESSIONS).zip(clients.into_iter().cycle()) {
        let instance = Instance(number.to_be_bytes());
        let open = OpenSessionRequest {
            instance,
            ttl_ms: 60_000,
            purpose: SessionPurpose::Lease,
            requested_id: None,
        };
        cluster.send_as(client, open.into());
    }
    cluster.run_until_idle();
    while cluster.poll_response().is_some() {}
    let Response::OpenProducer(producer) = cluster.call_as(clients[0], open_request("p")) else {
        panic!("the client may open it")
    };
    cluster.call_as(clients[1], append_request(producer.id, 0, "x"));

    cluster.commit_ops(
        ["append producer:*", "append log"].map(|text| Op::delete(KeyRange::One(rule("a", text)))),
    );
    let mut from = Some(ReleaseCursor::FIRST);
    let mut page_count = 0;
    while from.is_some() {
        let request = ReleaseRequest { principal: "a".into(), deletes_producers: false, from };
        let Response::Release(page) = cluster.call(request.into()) else { panic!("the client has no rule") };
        from = page.next;
        page_count += 1;
    }
    assert_eq!(page_count, 5, "the sessions take two pages");

    cluster.run_until_converged();
    let state = cluster.core(3).state().clone();
    state.check_invariants();
    let restored = StateMachine::decode(state.encode().iter().map(|it| (it.id, it.content()))).unwrap();
    assert_eq!(restored.hash(), cluster.core(1).state().hash());
    assert_eq!(restored.sessions().iter_from(ProducerId(0)).count() as u128, 2 * SESSIONS);
    let leases =
        restored.resource_usage().into_iter().filter(|usage| usage.of == LimitedResourceKind::Leases);
    assert_eq!(
        Vec::from_iter(leases.map(|it| (it.client, it.count))),
        [(None, 3000), (Some("b".into()), 1500)]
    );
    assert!(restored.record_bytes_of("b") > 0 && restored.record_bytes_of("a") == 0);
}
