//! Access control: every operation, with and without the ACL rule that it requires.

use bytes::Bytes;
use sequor_broker::core::ClientId;
use sequor_client::protocol::{
    AUDIT_ENTRIES_MAX, AclRule, AnnotateRequest, AuditEntry, BackupChunkRequest, BrokerId,
    ChangeMemberRequest, ChangeTopicRequest, Compare, CompareOp, Epoch, FenceScope, GetEndRequest,
    GetStatusRequest, IdempotencyKey, Instance, InvalidRequestPart, KeepAliveRequest, KeyRange, LeaseId,
    ListFencesRequest, ListGroupsRequest, ListLeasesRequest, ListMembersRequest, ListProducersRequest,
    ListRetentionRulesRequest, ListTopicsRequest, ListTransactionsRequest, MemberChange, OPERATIONS, Offset,
    Op, OpenSessionRequest, PreviewRetentionRequest, ProducerId, RaiseFeatureLevelRequest, RangeQuery,
    RangeRequest, Rejection, ReleaseRequest, Request, ResolveRequest, Response, RetainRequest,
    RetentionScope, RetireRequest, Revision, RevokeRequest, Sequence, SessionPurpose,
    SetRetentionRuleRequest, StageTarget, StagedAction, SubscribeRequest, TopicChange, TopicRetention,
    TransactionOwner, TrimRequest, TxnBranch, TxnRequest, WatchQuery,
    batch::Record,
    stored::{StoredValue as _, kinds},
};

use crate::{manual_cluster::*, staged_storage::stage_request};

/// The principal whose ACL rules change.
const CLIENT: &str = "billing";

/// Returns a transaction with an idempotency key. Each transaction needs a different `number`.
pub(crate) fn txn_request(number: u8, ops: Vec<Op>) -> Request {
    Request::Txn(TxnRequest {
        producer: ProducerId(0),
        epoch: Epoch(0),
        first: Sequence(0),
        count: 1,
        first_unacked: Sequence(0),
        idempotency_key: Some(IdempotencyKey { id: [number; 16], until_ms: 60_000 }),
        when: Vec::<Compare>::new(),
        then: TxnBranch { ops, batches: Vec::new() },
        otherwise: TxnBranch::default(),
    })
}

fn open_session_request(instance: u8) -> Request {
    let instance = Instance([instance; 16]);
    Request::OpenSession(OpenSessionRequest {
        instance,
        ttl_ms: 60_000,
        purpose: SessionPurpose::Writer,
        requested_id: None,
    })
}

/// Returns every operation, with an ACL rule that allows it. `producer` has the name `billing/eu`.
fn requests_with_rules(producer: ProducerId) -> Vec<(Request, &'static str)> {
    let epoch = Epoch(1);
    let sequence = Sequence(0);
    let keys = || KeyRange::prefix("invoices/");
    let change = ChangeMemberRequest { member: BrokerId(9), change: MemberChange::TransferLeadership };
    vec![
        (open_request("billing/eu"), "append producer:billing/eu"),
        (append_request(producer, 0, "x"), "append producer:billing/*, append log"),
        (ResolveRequest { producer, epoch, sequence, abort: false }.into(), "append producer:billing/*"),
        (AnnotateRequest { producer, note: "note".into() }.into(), "append producer:billing/*"),
        (
            RetireRequest { producer, epoch: Epoch(7), delete: false, if_next: None }.into(),
            "append producer:billing/*",
        ),
        (ListProducersRequest { from: String::new(), limit: 9 }.into(), "read state"),
        (open_session_request(1), "read log"),
        (KeepAliveRequest { sessions: vec![producer] }.into(), "append producer:billing/*"),
        (RevokeRequest { session: producer }.into(), "append producer:billing/*"),
        (
            ListLeasesRequest { from: ProducerId(0), limit: 9, keys_from: Bytes::new(), keys: 9 }.into(),
            "read state",
        ),
        (txn_request(1, vec![Op::put("invoices/1", "x")]), "write keys:invoices/"),
        (RangeRequest { query: RangeQuery::new(keys()), history: false }.into(), "read keys:invoices/"),
        (WatchQuery::new(keys()).into(), "read keys:"),
        (RetainRequest { oldest: None, history_ms: Some(1000), history_bytes: None }.into(), "admin"),
        (RetainRequest { oldest: None, history_ms: None, history_bytes: Some(1 << 20) }.into(), "admin"),
        (ListFencesRequest { from: None, limit: 9 }.into(), "read state"),
        (SubscribeRequest::all(Offset(0)).into(), "read log"),
        (GetEndRequest::current().into(), "read log"),
        (TrimRequest { before: Offset(0), reclaim_now: false }.into(), "admin"),
        (GetStatusRequest.into(), "read log"),
        (ListMembersRequest.into(), "read log"),
        (change.into(), "admin"),
        (BackupChunkRequest::Checkpoint { id: None, at: 0 }.into(), "backup"),
        (BackupChunkRequest::Hold { backup: 1, from: 0 }.into(), "backup"),
        (ListGroupsRequest { keys: KeyRange::one("\0group\0offset\0billing\0") }.into(), "group billing"),
        (
            ChangeTopicRequest {
                name: "orders".into(),
                change: TopicChange::Create(TopicRetention::Inherited),
            }
            .into(),
            "manage topic:orders",
        ),
        (ListTopicsRequest { from: String::new(), limit: 9 }.into(), "read state"),
        (RaiseFeatureLevelRequest { level: 1 }.into(), "admin"),
        (
            stage_request(StageTarget::Continue, producer, 1, &[Record::new("x")]),
            "append producer:billing/*, append log",
        ),
        (ListTransactionsRequest::first_page().into(), "read state"),
        (
            SetRetentionRuleRequest {
                prefix: "a".into(),
                retention: TopicRetention::FOREVER,
                may_shorten: false,
            }
            .into(),
            "admin",
        ),
        (ListRetentionRulesRequest.into(), "read state"),
        (preview_request(RetentionScope::Prefix("a".into())), "read state"),
        (preview_request(RetentionScope::Topic("orders".into())), "manage topic:orders"),
        (ReleaseRequest { principal: "gone".into(), deletes_producers: false, from: None }.into(), "admin"),
    ]
}

fn preview_request(scope: RetentionScope) -> Request {
    PreviewRetentionRequest { scope, retention: TopicRetention::FOREVER, from: None }.into()
}

/// Sends a request and returns its response, or `None` if the response needs a disk read, as a backup chunk does.
fn response_to(cluster: &mut ManualCluster, client: ClientId, request: Request) -> Option<Response> {
    let request_id = cluster.send_as(client, request);
    cluster.run_until_idle();
    let responses: Vec<_> = std::iter::from_fn(|| cluster.poll_response()).collect();
    responses.into_iter().find_map(|(id, response)| (id == request_id).then_some(response))
}

fn is_rejected(response: &Option<Response>) -> bool {
    matches!(response, Some(Response::Rejected(Rejection::PermissionDenied { .. })))
}

#[test]
fn every_operation_requires_an_acl_rule_except_for_the_administrator() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("billing/eu");

    // Test a direct connection, and one through a gateway.
    let clients = [None, Some(CLIENT)].map(|impersonates| {
        cluster
            .core(1)
            .register_client(if impersonates.is_some() { "admin" } else { CLIENT }, impersonates)
            .unwrap()
    });

    let mut names: Vec<_> = requests_with_rules(producer).iter().map(|(request, _)| request.name()).collect();
    names.dedup();
    let all: Vec<_> = OPERATIONS.iter().map(|(name, _)| *name).collect();
    assert_eq!(names, all, "this test must cover every operation");

    let change = |cluster: &mut ManualCluster, op: Op| {
        let request = cluster.idempotent_txn_request(sequor_client::Transaction::new().then(op));
        let changed = response_to(cluster, ClientId::default(), request);
        assert!(matches!(changed, Some(Response::Txn(_))), "{changed:?}");
    };

    // `unrestricted` requests are allowed for every client; `need_any_rule` requests require at least one ACL rule.
    let unrestricted = ["GetStatus", "ListMembers"];
    let need_any_rule = ["OpenSession", "GetEnd"];
    let cases = clients
        .into_iter()
        .flat_map(|client| requests_with_rules(producer).into_iter().map(move |one| (client, one)));

    for (client, (request, rule)) in cases {
        let name = request.name();
        let send_as = |cluster: &mut ManualCluster, client| response_to(cluster, client, request.clone());
        let is_unrestricted = unrestricted.contains(&name);
        assert_eq!(is_rejected(&send_as(&mut cluster, client)), !is_unrestricted, "{name} without a rule");

        let other: AclRule = "read keys:other/".parse().unwrap();
        change(&mut cluster, Op::put(other.storage_key(CLIENT), ""));
        let is_allowed = is_unrestricted || need_any_rule.contains(&name);
        assert_eq!(is_rejected(&send_as(&mut cluster, client)), !is_allowed, "{name} with another rule");

        for rule in rule.split(", ") {
            change(&mut cluster, Op::put(rule.parse::<AclRule>().unwrap().storage_key(CLIENT), ""));
        }
        let allowed = send_as(&mut cluster, client);
        assert!(!is_rejected(&allowed), "{name} with `{rule}`: {allowed:?}");
        let is_unknown = matches!(allowed, Some(Response::Rejected(Rejection::Unsupported { .. })));
        assert!(!is_unknown, "{name}: no part of the broker handles the request");

        change(&mut cluster, Op::delete(kinds::ACL_RULE.all_keys()));
        assert_eq!(
            is_rejected(&send_as(&mut cluster, client)),
            !is_unrestricted,
            "{name} when its rule is gone"
        );
        assert!(!is_rejected(&send_as(&mut cluster, ClientId::default())), "{name} by the administrator");
    }
}

/// Grants an ACL rule to `CLIENT`.
fn grant_rule(cluster: &mut ManualCluster, number: u8, rule: &str) {
    let key = rule.parse::<AclRule>().unwrap().storage_key(CLIENT);
    cluster.call(txn_request(number, vec![Op::put(key, "")]));
}

#[test]
fn client_without_rules_cannot_write_entries_or_renew_leases() {
    let mut cluster = ManualCluster::with_leader();
    let client = cluster.core(1).register_client(CLIENT, None).unwrap();
    let rejected = cluster.call_as(client, txn_request(1, Vec::new()));
    let has_no_rules = Response::Rejected(Rejection::PermissionDenied {
        client: CLIENT.into(),
        missing_rule: String::new(),
    });
    assert_eq!(rejected, has_no_rules, "a transaction that touches nothing");
    assert_eq!(cluster.call_as(client, open_session_request(1)), has_no_rules);

    grant_rule(&mut cluster, 2, "lock deploy");
    let Response::OpenSession(own) = cluster.call_as(client, open_session_request(1)) else {
        panic!("the client has a rule")
    };
    let keep_alive = || Request::from(KeepAliveRequest { sessions: vec![own.id] });
    assert!(!is_rejected(&Some(cluster.call_as(client, keep_alive()))));

    cluster.call(txn_request(3, vec![Op::delete(kinds::ACL_RULE.all_keys())]));
    assert!(
        is_rejected(&Some(cluster.call_as(client, keep_alive()))),
        "a revoked client cannot keep its lock"
    );
    assert!(
        !is_rejected(&Some(cluster.call_as(client, RevokeRequest { session: own.id }.into()))),
        "the client may still revoke its own session"
    );
}

#[test]
fn forbidden_keys_cannot_be_read_or_changed_indirectly() {
    let mut cluster = ManualCluster::with_leader();
    let Response::OpenSession(foreign) = cluster.call(open_session_request(1)) else {
        panic!("the administrator may open a session")
    };
    cluster.call(txn_request(1, vec![Op::put("secret", "x"), Op::put("own/1", "x")]));
    grant_rule(&mut cluster, 2, "write keys:own/");

    let client = cluster.core(1).register_client(CLIENT, None).unwrap();
    let secret = || KeyRange::one("secret");
    let all = || KeyRange::between("own/4", "z");
    let own = || Op::put("own/2", "x");
    let compares = [
        Compare::Value(secret(), CompareOp::Less, "y".into()),
        Compare::Version(all(), CompareOp::Equal, 1),
        Compare::Lease(secret(), CompareOp::Equal, LeaseId(0)),
    ];
    let comparing = compares.into_iter().map(|compare| match txn_request(3, vec![own()]) {
        Request::Txn(txn) => TxnRequest { when: vec![compare], ..txn }.into(),
        other => other,
    });

    let rule = "admin".parse::<AclRule>().unwrap().storage_key(CLIENT);
    let ops = [
        Op::get(RangeQuery::new(all()).keys_only().with_count()),
        Op::delete(all()).with_previous(),
        Op::put("secret", "y").with_previous(),
        own().with_lease(foreign.id),
        Op::put(rule, ""),
        Op::delete(KeyRange::between(&b"\0"[..], &b"\x01"[..])),
        Op::Unfence(FenceScope::Prefix("secret".into())),
        Op::Staged(TransactionOwner::Key("secret".into()), StagedAction::Abort),
        Op::Staged(TransactionOwner::Producer(foreign.id), StagedAction::Commit),
        Op::Fence { scope: FenceScope::Prefix("own/".into()), lease: foreign.id.into() },
    ];

    let ops = ops.into_iter().map(|op| txn_request(4, vec![Op::put("own/3", "x"), op]));
    let reads = [
        RangeRequest { query: RangeQuery::new(secret()).at(Revision(1)), history: false }.into(),
        RangeRequest { query: RangeQuery::new(secret()), history: true }.into(),
        WatchQuery::new(all()).into(),
        SubscribeRequest::all(Offset(0)).into(),
    ];

    for request in comparing.chain(ops).chain(reads) {
        let response = response_to(&mut cluster, client, request.clone());
        let is_rejected = is_rejected(&response)
            || matches!(
                response,
                Some(Response::Rejected(Rejection::Malformed { what: InvalidRequestPart::Audit }))
            );
        assert!(is_rejected, "{request:?}: {response:?}");
    }
    assert!(!is_rejected(&response_to(&mut cluster, client, txn_request(5, vec![own()]))));
}

#[test]
fn client_without_rules_has_a_connection_limit() {
    let mut cluster = ManualCluster::with_leader();
    for _ in 0..16 {
        cluster.core(1).register_client(CLIENT, None).unwrap();
    }
    assert!(matches!(cluster.core(1).register_client(CLIENT, None), Err(Rejection::QuotaExceeded { .. })));
    grant_rule(&mut cluster, 1, "read log");
    cluster.core(1).register_client(CLIENT, None).unwrap();
}

#[test]
fn rule_revocation_takes_effect_within_one_event_loop_iteration() {
    let mut cluster = ManualCluster::with_leader();
    let client = cluster.core(1).register_client(CLIENT, None).unwrap();
    let rule: AclRule = "write keys:a".parse().unwrap();
    cluster.call(txn_request(1, vec![Op::put(rule.storage_key(CLIENT), "")]));

    let write = |number| txn_request(number, vec![Op::put("a", "x")]);
    let request_ids = [
        cluster.send_as(client, write(2)),
        cluster.send(txn_request(3, vec![Op::delete(KeyRange::one(rule.storage_key(CLIENT)))])),
        cluster.send_as(client, write(4)),
    ];
    cluster.run_until_idle();

    let mut responses: Vec<_> = std::iter::from_fn(|| cluster.poll_response()).collect();
    responses.sort_by_key(|(id, _)| *id);
    let rejected: Vec<_> =
        responses.iter().map(|(id, response)| (*id, is_rejected(&Some(response.clone())))).collect();
    assert_eq!(rejected, [(request_ids[0], false), (request_ids[1], false), (request_ids[2], true)]);
}

#[test]
fn gateway_impersonates_only_the_principals_granted_to_it() {
    let mut cluster = ManualCluster::with_leader();
    let mut number = 0;
    let mut change = |cluster: &mut ManualCluster, rule: &str, client: &str, is_granted: bool| {
        number += 1;
        let rule: AclRule = rule.parse().unwrap();
        let key = rule.storage_key(client);
        let op = if is_granted { Op::put(key, "") } else { Op::delete(KeyRange::one(key)) };
        cluster.call(txn_request(number, vec![op]));
    };

    let read = |cluster: &mut ManualCluster, client: &str| {
        let client = cluster.core(1).register_client("gateway", Some(client)).unwrap();
        match cluster.call_as(
            client,
            RangeRequest { query: RangeQuery::new(KeyRange::one("a")), history: false }.into(),
        ) {
            Response::Rejected(rejection) => rejection.to_string(),
            _ => "done".to_owned(),
        }
    };

    for client in ["shop-eu", "billing", "ops"] {
        change(&mut cluster, "read keys:a", client, true);
    }
    assert!(read(&mut cluster, "shop-eu").contains("grant gateway 'impersonate shop-eu'"));

    change(&mut cluster, "impersonate shop-*", "gateway", true);
    assert_eq!(read(&mut cluster, "shop-eu"), "done");
    assert!(
        read(&mut cluster, "shop-us").contains("grant shop-us 'read keys:a'"),
        "the rules of the impersonated principal apply"
    );
    assert!(read(&mut cluster, "billing").contains("grant gateway 'impersonate billing'"));

    // Not even a gateway with the `admin` rule may impersonate an administrator.
    change(&mut cluster, "admin", "gateway", true);
    assert_eq!(
        (read(&mut cluster, "billing"), read(&mut cluster, "ops")),
        ("done".to_owned(), "done".to_owned())
    );

    change(&mut cluster, "admin", "ops", true);
    for client in ["ops", "admin", "gateway"] {
        assert!(read(&mut cluster, client).contains("is an administrator"), "{client}");
    }

    change(&mut cluster, "admin", "gateway", false);
    change(&mut cluster, "impersonate shop-*", "gateway", false);
    assert!(read(&mut cluster, "shop-eu").contains("grant gateway"), "the rule is gone");
}

#[test]
fn requests_of_a_disconnected_client_are_rejected() {
    let mut cluster = ManualCluster::with_leader();
    let rule: AclRule = "read keys:a".parse().unwrap();
    cluster.call(txn_request(1, vec![Op::put(rule.storage_key(CLIENT), "")]));
    let client = cluster.core(1).register_client(CLIENT, None).unwrap();
    let read = || Request::from(RangeRequest { query: RangeQuery::new(KeyRange::one("a")), history: false });
    assert!(!is_rejected(&Some(cluster.call_as(client, read()))));
    cluster.core(1).unregister_client(client);
    assert!(is_rejected(&Some(cluster.call_as(client, read()))));
}

#[test]
fn a_session_belongs_to_the_principal_that_opened_it() {
    let mut cluster = ManualCluster::with_leader();
    let [one, other] = ["billing", "shipping"].map(|name| {
        let rule: AclRule = "append log".parse().unwrap();
        cluster.call(txn_request(name.len() as u8, vec![Op::put(rule.storage_key(name), "")]));
        cluster.core(1).register_client(name, None).unwrap()
    });

    let mut open_session = |client| match cluster.call_as(client, open_session_request(5)) {
        Response::OpenSession(producer) => producer.id,
        rejected => panic!("{rejected:?}"),
    };
    let own = open_session(one);
    let foreign = open_session(other);
    assert_ne!(own, foreign, "the same instance id gives two clients two sessions");
    assert_eq!(open_session(one), own);

    for request in [
        append_request(own, 0, "x"),
        KeepAliveRequest { sessions: vec![own] }.into(),
        RevokeRequest { session: own }.into(),
    ] {
        assert!(is_rejected(&Some(cluster.call_as(other, request.clone()))), "{}", request.name());
        assert!(!is_rejected(&Some(cluster.call_as(one, request))));
    }
}

/// Returns the audit log as principal, action and object.
fn read_audit_log(cluster: &mut ManualCluster) -> Vec<[String; 3]> {
    let mut all = Vec::new();
    let mut next = Some(RangeQuery::new(kinds::AUDIT_ENTRY.namespace().all_keys()));
    while let Some(query) = next {
        let request = RangeRequest { query: query.clone(), history: false };
        let Response::Range(page) = cluster.call(request.into()) else {
            panic!("the administrator may read")
        };
        next = query.next_page(&page);
        all.extend(page.page.items);
    }

    all.sort_by_key(|item| item.created);
    let all = all.iter().map(|item| AuditEntry::decode(item).unwrap());
    let principal = |client, gateway: Option<String>| match gateway {
        Some(gateway) => format!("{client} through {gateway}"),
        None => client,
    };
    all.map(|AuditEntry { client, change, target: of, impersonator, .. }| {
        [principal(client, impersonator), change, of]
    })
    .collect()
}

#[test]
fn audit_log_records_each_change_once() {
    let mut cluster = ManualCluster::with_leader();
    let billing = cluster.core(1).register_client("billing", None).unwrap();
    let producer = cluster.open_producer("billing/eu");
    let rule = |rule: &str| rule.parse::<AclRule>().unwrap().storage_key("billing");
    let schedule = b"\0cron\0definition\0nightly\0";
    let grant = txn_request(1, vec![Op::put(rule("admin"), ""), Op::put("an ordinary key", "")]);
    // A duplicate gets a response, but writes nothing.
    cluster.call(grant.clone());
    cluster.call(grant);
    cluster.call(txn_request(2, vec![Op::put(rule("admin"), "")]));
    cluster.call_as(billing, append_request(producer, 0, "x"));
    for _ in 0..2 {
        cluster.call_as(billing, TrimRequest { before: Offset(1), reclaim_now: true }.into());
        cluster.call_as(
            billing,
            RetireRequest { producer, epoch: Epoch(1), delete: false, if_next: None }.into(),
        );
    }
    let change = MemberChange::Add { address: "new:7400".into(), certificate: [9; 32], replaces: None };
    cluster.call_as(billing, ChangeMemberRequest { member: BrokerId(4), change }.into());
    cluster.call_as(billing, txn_request(3, vec![Op::put(&schedule[..], "a command")]));
    cluster.call_as(billing, txn_request(4, vec![Op::delete(KeyRange::prefix("\0cron\0"))]));
    for owner in [billing, ClientId::default()] {
        let Response::OpenSession(opened) = cluster.call_as(owner, open_session_request(7)) else {
            panic!("the client may open a session")
        };
        cluster.call_as(billing, RevokeRequest { session: opened.id }.into());
    }
    cluster.call(txn_request(
        5,
        vec![Op::put("manage cron *".parse::<AclRule>().unwrap().storage_key("shop"), "")],
    ));
    let through_gateway = cluster.core(1).register_client("admin", Some("shop")).unwrap();
    cluster.call_as(through_gateway, txn_request(6, vec![Op::put(&schedule[..], "a command")]));
    cluster.call(txn_request(7, vec![Op::delete(kinds::ACL_RULE.all_keys())]));
    let rejected = cluster.call_as(billing, TrimRequest { before: Offset(1), reclaim_now: true }.into());
    assert!(is_rejected(&Some(rejected)));

    let found = read_audit_log(&mut cluster);
    let lease = found[6][2].clone();
    let expected = [
        ["admin", "rule granted", "billing: admin"],
        ["billing", "log trimmed", "before offset 1"],
        ["billing", "producer retired", "billing/eu"],
        ["billing", "broker added", "4 at new:7400"],
        ["billing", "definition created", "cron nightly"],
        ["billing", "definition deleted", "cron nightly"],
        ["billing", "lease revoked", &lease],
        ["admin", "rule granted", "shop: manage cron *"],
        ["shop through admin", "definition created", "cron nightly"],
        ["admin", "rule revoked", "billing: admin"],
        ["admin", "rule revoked", "shop: manage cron *"],
    ];
    assert_eq!(found, expected);
    cluster.run_until_converged();
    let hashes = [1, 2, 3].map(|id| cluster.core(id).state().hash());
    assert_eq!(hashes, [hashes[0]; 3], "all brokers have the same audit log");
}

#[test]
fn audit_log_is_bounded_and_read_only() {
    let mut cluster = ManualCluster::with_leader();
    for number in 0..=AUDIT_ENTRIES_MAX / 50 {
        let schedules = (0..50).map(|at| format!("\0cron\0definition\0{number}/{at}\0"));
        let id = IdempotencyKey { id: (number as u128 + 1).to_le_bytes(), until_ms: 60_000 };
        let Request::Txn(txn) = txn_request(0, schedules.map(|key| Op::put(key, "")).collect()) else {
            unreachable!("`transact` returns a transaction")
        };
        cluster.call(TxnRequest { idempotency_key: Some(id), ..txn }.into());
    }

    let found = read_audit_log(&mut cluster);
    assert_eq!((found.len(), &*found[0][2]), (AUDIT_ENTRIES_MAX, "cron 1/0"), "the oldest ones are gone");
    for op in [
        Op::put(kinds::AUDIT_ENTRY.key("x"), ""),
        Op::put(kinds::CLIENT_AUDIT_ENTRY.key("x"), ""),
        Op::delete(KeyRange::between(&b"\0"[..], &b"\x01"[..])),
    ] {
        let rejected = cluster.call_immediate(txn_request(1, vec![op]));
        assert_eq!(rejected, Response::Rejected(Rejection::Malformed { what: InvalidRequestPart::Audit }));
    }
}

#[test]
fn commit_needs_the_rule_for_each_staged_topic_again() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("billing/eu");
    let begin = StageTarget::Begin { timeout_ms: 60_000 };
    cluster.call(stage_request(begin, producer, 0, &[Record::new("x").with_topic("orders")]));
    grant_rule(&mut cluster, 1, "append producer:billing/*");

    let client = cluster.core(1).register_client(CLIENT, None).unwrap();
    let commit =
        || txn_request(2, vec![Op::Staged(TransactionOwner::Producer(producer), StagedAction::Commit)]);
    assert!(is_rejected(&response_to(&mut cluster, client, commit())));
    grant_rule(&mut cluster, 3, "append topic:orders");
    assert!(!is_rejected(&response_to(&mut cluster, client, commit())));
    assert_eq!(cluster.core(1).end_offset(), Offset(1));
}
