//! No principal can take all of a shared limit, or keep the administrator from freeing it.
//!
//! Each limit that `docs/limits.md` marks as shared is a row of [`ROWS`], or has its own test in [`OTHER_TESTS`].

use std::{fs, path::Path, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::LocalBoxFuture, stream};
use sequor_broker::{config::PartialConfig, testing::Cluster};
use sequor_client::{
    CallError, Client, FenceScope, KeyRange, LimitedResourceKind, Op, RangeQuery, Record, StagedAction,
    TopicRetention, Transaction, UsedProducers,
    protocol::{
        BrokerId, IdempotencyKey, Instance, OpenSessionRequest, ResourceUsage, Sequence, SessionPurpose,
        TransactionOwner,
    },
};
use tokio::time::sleep;

use crate::{harness::run_with_timeout, principals::connect_as};

/// The lowered limit of each table.
const ITEMS_MAX: u64 = 64;
const CHECKPOINT_BYTES_MAX: u64 = 1 << 20;
const HOUR: Duration = Duration::from_secs(3600);

/// How the administrator frees a resource after revoking the principal that holds it.
#[derive(Clone, Copy, Debug)]
enum Remedy {
    Release(UsedProducers),
    Expiry,
    DeleteTopics,
    DeleteKeys,
}

/// A shared limit.
struct Row {
    /// The constant in `docs/limits.md`.
    constant: &'static str,
    of: LimitedResourceKind,
    /// Takes one more item with this number, or returns the error as text.
    take: for<'a> fn(&'a Client, u64) -> LocalBoxFuture<'a, Result<(), String>>,
    remedy: Remedy,
}

const RELEASE: Remedy = Remedy::Release(UsedProducers::Keep);

const ROWS: [Row; 10] = [
    Row {
        constant: "LEASES_MAX",
        of: LimitedResourceKind::Leases,
        take: |client, number| open_session(client, number, SessionPurpose::Lease).boxed_local(),
        remedy: RELEASE,
    },
    Row {
        constant: "LOCKS_MAX",
        of: LimitedResourceKind::Locks,
        take: |client, number| open_session(client, number, SessionPurpose::Lock).boxed_local(),
        remedy: RELEASE,
    },
    Row {
        constant: "WRITERS_MAX",
        of: LimitedResourceKind::Writers,
        take: |client, number| open_session(client, number, SessionPurpose::Writer).boxed_local(),
        remedy: RELEASE,
    },
    Row {
        constant: "PRODUCERS_MAX",
        of: LimitedResourceKind::Names,
        take: |client, number| write_as_new_producer(client, number).boxed_local(),
        remedy: Remedy::Release(UsedProducers::Delete),
    },
    Row {
        constant: "PRODUCERS_MAX",
        of: LimitedResourceKind::ProducerFences,
        take: |client, number| set_fence(client, FenceScope::Producer(format!("hog/{number}"))).boxed_local(),
        remedy: RELEASE,
    },
    Row {
        constant: "FENCES_MAX",
        of: LimitedResourceKind::Fences,
        take: |client, number| {
            set_fence(client, FenceScope::Prefix(format!("hog/{number}/").into())).boxed_local()
        },
        remedy: RELEASE,
    },
    Row {
        constant: "TOPICS_MAX",
        of: LimitedResourceKind::Topics,
        take: |client, number| create_topic(client, number).boxed_local(),
        remedy: Remedy::DeleteTopics,
    },
    Row {
        constant: "STAGED_TRANSACTIONS_MAX",
        of: LimitedResourceKind::Transactions,
        take: |client, number| open_transaction(client, number).boxed_local(),
        remedy: RELEASE,
    },
    Row {
        constant: "IDEMPOTENCY_KEYS_MAX",
        of: LimitedResourceKind::IdempotencyKeys,
        take: |client, number| use_idempotency_key(client, number).boxed_local(),
        remedy: Remedy::Expiry,
    },
    Row {
        constant: "CHECKPOINT_BYTES_MAX",
        of: LimitedResourceKind::CheckpointBytes,
        take: |client, number| put_long_key(client, number).boxed_local(),
        remedy: Remedy::DeleteKeys,
    },
];

/// The shared limits that need another setup, each with the file and the name of its test.
const OTHER_TESTS: &[(&str, &str, &str)] = &[
    ("HEADROOM_DIVISOR", "tools/tests/full_disk.rs", "one_client_cannot_fill_the_volume"),
    ("HISTORY_BYTES", "broker/tests/shared_limits.rs", "full_key_history_stops_no_other_principal"),
    (
        "CLIENT_AUDIT_ENTRIES_MAX",
        "broker/tests/audit_retention.rs",
        "busy_clients_displace_only_the_records_of_the_busiest",
    ),
    ("CONNECTIONS_MAX", "tools/tests/gateway/shared_limits.rs", "one_user_cannot_take_all_connections"),
    ("OPEN_REQUESTS_MAX", "tools/gateway/src/server/open_requests.rs", "one_user_cannot_take_all_requests"),
    ("FEEDS_MAX", "tools/tests/gateway/shared_limits.rs", "one_user_cannot_take_all_filters_of_the_web_ui"),
    (
        "GROUPS_BYTES_MAX",
        "tools/tests/gateway/kafka/shared_limits.rs",
        "one_user_cannot_take_all_memory_for_groups",
    ),
    ("CONNECTIONS_DEFAULT", "broker/tests/shared_limits.rs", "one_principal_cannot_take_all_connections"),
    ("RELAY_FILE_LIMIT_DIVISOR", "broker/tests/relay.rs", "principal_with_rules_cannot_take_all_tunnels"),
];

fn to_text<T>(result: Result<T, impl std::fmt::Debug>) -> Result<(), String> {
    result.map(drop).map_err(|error| format!("{error:?}"))
}

async fn open_session(client: &Client, number: u64, purpose: SessionPurpose) -> Result<(), String> {
    let instance = Instance(u128::from(number).to_be_bytes());
    to_text(
        client.call(OpenSessionRequest { instance, ttl_ms: 3_600_000, purpose, requested_id: None }).await,
    )
}

async fn write_as_new_producer(client: &Client, number: u64) -> Result<(), String> {
    to_text(client.append_once(format!("hog/{number}"), [Record::new("x").with_topic("hog/records")]).await)
}

async fn set_fence(client: &Client, scope: FenceScope) -> Result<(), String> {
    let lease = client.leases().grant(HOUR).await.unwrap();
    let fence = Transaction::new().then(Op::put("hog/key", "")).then(Op::Fence { scope, lease });
    let result = to_text(client.kv().transact(fence).await);
    client.leases().revoke(lease).await.unwrap();
    result
}

async fn create_topic(client: &Client, number: u64) -> Result<(), String> {
    to_text(client.topics().create(&format!("hog/{number}"), TopicRetention::Inherited).await)
}

async fn open_transaction(client: &Client, number: u64) -> Result<(), String> {
    let owner = TransactionOwner::Key(format!("hog/{number}").into());
    let open = Op::Staged(owner, StagedAction::Open { timeout_ms: 3_600_000 });
    to_text(client.kv().transact(Transaction::new().then(open)).await)
}

/// Writes with an idempotency key. The first one expires when the cluster is three seconds old.
async fn use_idempotency_key(client: &Client, number: u64) -> Result<(), String> {
    let key = IdempotencyKey { id: u128::from(number).to_be_bytes(), until_ms: 3000 + 10 * number };
    to_text(client.call(Transaction::new().then(Op::put("hog/key", "")).into_idempotent_request(key)).await)
}

async fn put_long_key(client: &Client, number: u64) -> Result<(), String> {
    to_text(client.kv().put(format!("hog/{number:0<4000}{number}"), "").await)
}

/// Appends, consumes, locks and allocates as a principal with narrow rules.
async fn use_the_cluster(cluster: &Cluster, admin: &Client) {
    let rules =
        "append producer:shop, append topic:orders, read topic:orders, group shop, lock shop, ids shop";
    let shop = connect_as(cluster, admin, "shop", rules).await;

    shop.append_once("shop", [Record::new("tea").with_topic("orders")]).await.unwrap();
    let mut consumer = shop.consumer("shop").topic("orders").join().await.unwrap();
    let received = consumer.recv().await.unwrap();
    consumer.commit(&received).await.unwrap();
    shop.lock("shop").acquire().await.unwrap().release().await.unwrap();
    assert_eq!(shop.ids("shop").take(10).await.unwrap(), 1..11);
    shop.close().await.unwrap();
}

async fn usage(admin: &Client) -> Vec<ResourceUsage> {
    admin.cluster().status(BrokerId(1), HOUR).await.unwrap().health.usage
}

/// Returns how much of a resource the principal `hog` has. For the checkpoint, returns its size in quarters of the
/// limit.
async fn amount_held(admin: &Client, of: LimitedResourceKind) -> u64 {
    let mut of_resource = usage(admin).await.into_iter().filter(|usage| usage.of == of);
    match of {
        LimitedResourceKind::CheckpointBytes => of_resource.next().map_or(0, |it| 4 * it.count / it.limit),
        _ => of_resource.find(|usage| usage.client.as_deref() == Some("hog")).map_or(0, |usage| usage.count),
    }
}

async fn exhaust_and_free(Row { of, take, remedy, .. }: &Row) {
    let config =
        PartialConfig { checkpoint_bytes_max: Some(CHECKPOINT_BYTES_MAX), ..PartialConfig::default() };
    let builder = Cluster::builder().broker_count(1).table_items_max(ITEMS_MAX).config_overrides(config);
    let cluster = builder.start().await.unwrap();
    let admin = Client::connect(&cluster.client_config()).await.unwrap();
    let rules = "append producer:hog/*, append topic:hog/*, write keys:hog/, fence keys:hog/";
    let hog = connect_as(&cluster, &admin, "hog", rules).await;

    let mut taken = 0;
    let error = loop {
        match take(&hog, taken).await {
            Ok(()) => taken += 1,
            Err(error) => break error,
        }
        assert!(taken < 1000, "{of} have no limit");
    };
    assert!(error.contains(&format!(r#"ShareExceeded {{ client: "hog", of: {of:?}"#)), "{error}");
    assert!(taken >= ITEMS_MAX * 3 / 4, "one principal gets only {taken} {of}");

    assert!(amount_held(&admin, *of).await > 0, "the status names the holder of {of}");
    use_the_cluster(&cluster, &admin).await;

    admin.acls().revoke_all("hog").await.unwrap();
    match remedy {
        Remedy::Release(producers) => drop(admin.acls().release("hog", *producers).await.unwrap()),
        Remedy::DeleteTopics => {
            for number in 0..taken {
                admin.topics().delete(&format!("hog/{number}")).await.unwrap();
            }
        }
        Remedy::DeleteKeys => {
            admin.kv().delete(KeyRange::prefix("hog/")).await.unwrap();
            admin.kv().compact(admin.kv().revision().await.unwrap().0).await.unwrap();
        }
        Remedy::Expiry => {}
    }
    // Only later entries expire idempotency keys, and only a later checkpoint is smaller.
    while matches!(remedy, Remedy::Expiry | Remedy::DeleteKeys) && amount_held(&admin, *of).await > 0 {
        admin.kv().put("x".repeat(2000), "").await.unwrap();
        admin.kv().compact(admin.kv().revision().await.unwrap().0).await.unwrap();
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(amount_held(&admin, *of).await, 0, "{of} after {remedy:?}");
}

#[test]
fn one_principal_cannot_exhaust_a_shared_limit() {
    run_with_timeout(async {
        for row in &ROWS {
            Box::pin(exhaust_and_free(row)).await;
        }
    });
}

#[test]
fn keys_count_for_their_writer_and_not_for_others_that_may_write_them() {
    run_with_timeout(async {
        let config =
            PartialConfig { checkpoint_bytes_max: Some(CHECKPOINT_BYTES_MAX), ..PartialConfig::default() };
        let cluster = Cluster::builder().broker_count(1).config_overrides(config).start().await.unwrap();
        let admin = Client::connect(&cluster.client_config()).await.unwrap();
        let hog = connect_as(&cluster, &admin, "hog", "write keys:hog/").await;
        let worker = connect_as(&cluster, &admin, "worker", "write keys:").await;
        let mut taken = 0;
        while put_long_key(&hog, taken).await.is_ok() {
            taken += 1;
        }

        put_long_key(&worker, taken).await.unwrap();
        let of_checkpoint =
            usage(&admin).await.into_iter().filter(|it| it.of == LimitedResourceKind::CheckpointBytes);
        assert_eq!(of_checkpoint.filter_map(|it| it.client).next().unwrap(), "hog");
        admin.acls().revoke_all("hog").await.unwrap();
        let kept = admin.acls().release("hog", UsedProducers::Keep).await.unwrap();
        assert!(kept.iter().any(|&(of, bytes)| of == LimitedResourceKind::KeyBytes && bytes > 4000 * taken));
    });
}

#[test]
fn one_principal_cannot_take_all_connections() {
    run_with_timeout(async {
        let config = PartialConfig { connections_max: Some(17), ..PartialConfig::default() };
        let cluster = Cluster::builder().broker_count(1).config_overrides(config).start().await.unwrap();
        let admin = Client::connect(&cluster.client_config()).await.unwrap();

        // The administrator leaves 16 connections.
        let mut connections = Vec::new();
        for _ in 0..14 {
            connections.push(connect_as(&cluster, &admin, "hog", "read log").await);
        }
        let config = cluster.client_config().impersonating("hog");
        let rejected = Client::connect(&config.with_request_timeout(Duration::from_millis(500))).await;
        assert!(to_text(rejected).unwrap_err().contains("limit connections:14"));

        Box::pin(use_the_cluster(&cluster, &admin)).await;
        admin.acls().revoke_all("hog").await.unwrap();
    });
}

#[test]
fn deduplication_windows_count_towards_the_share_of_the_checkpoint() {
    run_with_timeout(async {
        let config =
            PartialConfig { checkpoint_bytes_max: Some(CHECKPOINT_BYTES_MAX), ..PartialConfig::default() };
        let cluster = Cluster::builder().broker_count(1).config_overrides(config).start().await.unwrap();
        let admin = Client::connect(&cluster.client_config()).await.unwrap();
        let hog = connect_as(&cluster, &admin, "hog", "read log").await;

        // The transactions are empty, and acknowledge none of their predecessors.
        let fill_window = async |number: u128| {
            let open = OpenSessionRequest {
                instance: Instance(number.to_be_bytes()),
                ttl_ms: 3_600_000,
                purpose: SessionPurpose::Writer,
                requested_id: None,
            };
            let session = hog.call(open).await?;
            for sequence in 0..64 {
                hog.call(Transaction::new().into_request(session.id, session.epoch, Sequence(sequence)))
                    .await?;
            }
            Ok::<_, CallError>(())
        };
        let error = stream::iter(0..2000).map(Ok).try_for_each_concurrent(64, fill_window).await.unwrap_err();
        assert!(
            format!("{error:?}").contains(r#"ShareExceeded { client: "hog", of: CheckpointBytes"#),
            "{error:?}"
        );

        Box::pin(use_the_cluster(&cluster, &admin)).await;
    });
}

#[test]
fn full_key_history_stops_no_other_principal() {
    run_with_timeout(async {
        let cluster = Cluster::builder().broker_count(1).start().await.unwrap();
        let admin = Client::connect(&cluster.client_config()).await.unwrap();
        admin.kv().set_retention_bytes(4096).await.unwrap();
        let hog = connect_as(&cluster, &admin, "hog", "write keys:hog/").await;

        let (initial, _) = admin.kv().revision().await.unwrap();
        while admin.kv().range(RangeQuery::new(KeyRange::one("hog/key")).at(initial)).await.is_ok() {
            hog.kv().put("hog/key", "").await.unwrap();
        }

        Box::pin(use_the_cluster(&cluster, &admin)).await;
        admin.acls().revoke_all("hog").await.unwrap();
    });
}

#[test]
fn administrator_revokes_and_deletes_with_every_table_full() {
    run_with_timeout(async {
        let cluster = Cluster::builder().broker_count(1).table_items_max(ITEMS_MAX).start().await.unwrap();
        let connect = async || Client::connect(&cluster.client_config()).await.unwrap();
        let application = connect().await;
        connect_as(&cluster, &application, "shop", "read log").await;
        // Fences and transactions need a lease and a session, so those tables are filled last.
        for index in [3, 4, 5, 6, 7, 0, 1, 2, 8] {
            let Row { of, take, .. } = &ROWS[index];
            let first = 1000 * index as u64;
            for number in first.. {
                let Err(error) = take(&application, number).await else { continue };
                assert!(error.contains(&format!("TooMany {{ of: {of:?}")), "{error}");
                break;
            }
        }

        let admin = connect().await;
        assert_eq!(admin.acls().revoke_all("shop").await.unwrap(), 1);
        assert_eq!(admin.kv().delete(KeyRange::one("hog/key")).await.unwrap(), 1);
        assert!(admin.fences().remove(FenceScope::Prefix("hog/5000/".into())).await.unwrap());
        let transactions = admin.transactions().list().await.unwrap();
        assert!(admin.transactions().abort(&transactions[0]).await.unwrap());
        assert!(admin.producers().delete("hog/3000").await.unwrap());
        admin.topics().delete("hog/records").await.unwrap();
    });
}

#[test]
fn each_shared_limit_has_a_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let page = fs::read_to_string(root.join("docs/limits.md")).unwrap();
    let shared = page.lines().filter_map(|row| row.split_once("| yes | [`")?.1.split_once('`'));
    let mut shared: Vec<_> = shared.map(|(constant, _)| constant).collect();
    let mut tested: Vec<_> =
        ROWS.iter().map(|row| row.constant).chain(OTHER_TESTS.iter().map(|it| it.0)).collect();
    shared.sort_unstable();
    tested.sort_unstable();
    assert_eq!(shared, tested);

    for (_, file, test) in OTHER_TESTS {
        let source = fs::read_to_string(root.join(file)).unwrap();
        assert!(source.contains(&format!("fn {test}(")), "{file} has no test {test}");
    }
}
