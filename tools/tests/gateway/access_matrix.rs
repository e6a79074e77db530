//! Runs the matrix of operations, entrances and ACL rules in `docs/access.md` against a broker and a gateway.
//!
//! Each operation must be allowed with only its documented rules, for each of their alternatives. It must be denied if
//! one of them is missing, although the principal has every other rule that the page mentions.

use std::{collections::BTreeSet, error::Error, io, time::Duration};

use axum::http::{Request, request::Builder};
use sequor_broker::{setup::CertificateValidity, testing::Cluster};
use sequor_client::{
    AclRule, Client, Config, ConsumerGroupState, FenceScope, IdSequenceOptions, KeyRange, Op, Record,
    RecordFilter, Revision, Transaction,
    stored::{StoredValue as _, kinds},
};
use sequor_jobs::JobsExt as _;
use serde_json::json;

use crate::gateway::{
    access_control::{rules, start_with_tokens},
    etcd::{Etcd, to_base64},
    gateway_harness::{Gateway, Http, post, producer_append},
    kafka::{matrix_operations, test_client::KAFKA_LISTEN},
};

const PAGE: &str = include_str!("../../../docs/access.md");
const TOKEN: &str = "0123456789abcdef0123";
const GATEWAY_RULES: &str = "impersonate shop, gateway *, read state, manage group kafka/*, transaction kafka/*, \
     append producer:kafka/*";
const TTL: Duration = Duration::from_secs(60);

/// One operation at one entrance.
struct Cell {
    operation: &'static str,
    entrance: &'static str,
    /// The operation needs one rule of each list.
    requirements: Vec<Vec<&'static str>>,
}

/// Returns the cells of each row of the table with this header, which is its first row.
fn table(header: &str) -> Vec<Vec<&'static str>> {
    let rows =
        PAGE.lines().skip_while(|line| !line.starts_with(header)).take_while(|line| line.starts_with('|'));
    let cells = |row: &'static str| row[1..row.len() - 1].split('|').map(str::trim).collect();
    rows.filter(|row| !row.starts_with("|-")).map(cells).collect()
}

fn quoted(text: &'static str) -> Vec<&'static str> {
    text.split('`').skip(1).step_by(2).collect()
}

fn documented_cells() -> Vec<Cell> {
    let rows = table("| operation | rules | native |");
    let mut cells = Vec::new();
    for row in &rows[1..] {
        for (&entrance, &text) in rows[0].iter().zip(row).skip(2).filter(|(_, text)| !text.is_empty()) {
            let requirements = if text == "yes" { row[1] } else { text }.split(", ").map(quoted).collect();
            cells.push(Cell { operation: row[0], entrance, requirements });
        }
    }
    cells
}

/// Returns whether the page says that `rule` includes `other`.
fn includes(rule: &str, other: &str) -> bool {
    rule == other
        || rule == "admin"
        || rule.strip_prefix("manage ") == Some(other)
        || rule.strip_prefix("write keys:").is_some_and(|keys| other.strip_prefix("read keys:") == Some(keys))
        || rule == "read log" && other.starts_with("read topic:")
}

struct Fixture {
    admin: Client,
    shop: Config,
    gateway: Gateway,
    http: Http,
    /// Number of attempts so far. It makes names unique.
    attempt: u64,
}

impl Fixture {
    /// Returns whether the operation succeeds with exactly these rules.
    async fn is_allowed(&mut self, cell: &Cell, granted: &[&str]) -> bool {
        self.attempt += 1;
        self.reset(granted).await;
        if cell.operation == "delete a topic" {
            self.admin.kv().delete(kinds::GROUP_OFFSET.all_keys()).await.unwrap();
        }
        match cell.entrance {
            "native" => self.is_allowed_natively(cell.operation).await,
            "Kafka" => matrix_operations::is_allowed(&self.gateway, TOKEN, cell.operation).await,
            "etcd" => self.is_allowed_by_etcd(cell.operation).await,
            "HTTP" => self.is_allowed_by_http(self.http_request(cell.operation)).await,
            "web UI" => self.is_allowed_by_http(self.web_ui_request(cell.operation).await).await,
            entrance => panic!("the test has no entrance `{entrance}`"),
        }
    }

    /// Replaces the rules of `shop`, and restores the objects that an operation may have changed.
    async fn reset(&self, granted: &[&str]) {
        if self.admin.topics().get("orders").await.unwrap().is_none() {
            let producer = self.admin.anonymous_producer(TTL).open().await.unwrap();
            producer.append(Record::new("1").with_topic("orders")).await.unwrap();
        }

        let group = |name: &str, topic| {
            let filter = if name == "billing" {
                RecordFilter::topic(topic)
            } else {
                RecordFilter::stored_topic(topic)
            };
            let group =
                ConsumerGroupState { name: name.into(), filter, is_reset: true, ..Default::default() };
            Op::put(group.storage_key(), group.encode())
        };
        let rule = |text: &&str| Op::put(text.parse::<AclRule>().unwrap().storage_key("shop"), "");
        let ops = [
            group("billing", "orders"),
            group("kafka/billing/orders#0", "orders"),
            group("kafka/foreign/other#0", "other"),
            Op::put("invoices/7", "open"),
            Op::delete(KeyRange::prefix("deploy/")),
        ];
        self.admin.fences().remove(fenced_keys()).await.unwrap();
        self.admin.acls().revoke_all("shop").await.unwrap();
        let ops = ops.into_iter().chain(granted.iter().map(rule));
        self.admin.kv().transact(ops.fold(Transaction::new(), Transaction::then)).await.unwrap();
    }

    async fn is_allowed_natively(&self, operation: &str) -> bool {
        let client = Client::connect(&self.shop).await.unwrap();
        let result =
            Box::pin(self.run_natively(&client, operation)).await.map_err(|error| format!("{error:?}"));
        client.close_without_flush().await;
        result
            .inspect_err(|error| assert!(error.contains("PermissionDenied"), "{operation}: {error}"))
            .is_ok()
    }

    async fn run_natively(&self, client: &Client, operation: &str) -> Result<(), Box<dyn Error>> {
        let record = Record::new("1");
        let anonymous = client.anonymous_producer(TTL);
        match operation {
            "append without a topic" => _ = anonymous.open().await?.append(record).await?,
            "append to a topic" => _ = anonymous.open().await?.append(record.with_topic("orders")).await?,
            "append as a named producer" => {
                client.producer("billing/a").open().await?.append(record.with_topic("orders")).await?;
            }
            "read the whole log" => _ = client.tail(0).await?.recv().await?,
            "read a topic" => _ = client.tail_topic("orders", 0).await?.recv().await?,
            "describe a topic" => _ = client.topics().get("orders").await?,
            "list all topics" => _ = client.topics().list("").await?,
            "delete a topic" => _ = client.topics().delete("orders").await?,
            "commit an offset" => {
                let mut consumer = client.consumer("billing").topic("orders").join().await?;
                let record = consumer.recv().await?;
                consumer.commit([record]).await?;
                consumer.leave().await?;
            }
            "describe a group" => _ = client.groups().lags_of("billing").await?,
            "list all groups" => _ = client.groups().lags().await?,
            "delete a group" => _ = client.groups().delete("billing").await?,
            "read a key" => _ = client.kv().get("invoices/7").await?,
            "write a key" => _ = client.kv().put("invoices/7", "paid").await?,
            "compact old versions" => _ = client.kv().compact(self.current_revision().await).await?,
            "acquire a lock" => client.lock("deploy").acquire().await?.release().await?,
            "fence keys with a lock" => {
                client.lock("deploy").fence(fenced_keys()).acquire().await?.release().await?;
            }
            "allocate ids" => _ = client.ids("orders").take(1).await?,
            "describe a sequence" => _ = client.ids("orders").describe().await?,
            "skip ids" => {
                client.ids("orders").alter(IdSequenceOptions::default().start(self.higher_id())).await?;
            }
            "run a task once" => {
                client.once(format!("bills/{}", self.attempt)).run(|_| async { io::Result::Ok("") }).await?;
            }
            "change ACL rules" => client.acls().grant("other", &rules("read log")).await?,
            _ => panic!("the test has no native call for `{operation}`"),
        }
        Ok(())
    }

    async fn is_allowed_by_etcd(&self, operation: &str) -> bool {
        let key = to_base64("invoices/7");
        let (path, request) = match operation {
            "read a key" => ("kv/range", json!({ "key": key })),
            "write a key" => ("kv/put", json!({ "key": key, "value": key })),
            "compact old versions" => {
                ("kv/compaction", json!({ "revision": self.current_revision().await.0 }))
            }
            "acquire a lock" => ("lock/lock", json!({ "name": to_base64("deploy") })),
            _ => panic!("the test has no etcd request for `{operation}`"),
        };
        let etcd = Etcd { token: TOKEN, ..Etcd::for_gateway(&self.gateway) };
        let result = etcd.call(path, request).await;
        result.inspect_err(|error| assert_eq!(error, "etcdserver: permission denied", "{operation}")).is_ok()
    }

    fn http_request(&self, operation: &str) -> (Builder, &'static str) {
        let url = |path: &str| format!("{}/v1/{path}", self.gateway.url);
        match operation {
            "append without a topic" => (post(&url("log")), "1"),
            "append to a topic" => (post(&url("log/orders")), "1"),
            "append as a named producer" => {
                (producer_append(&url("log/orders"), &format!("billing/{}", self.attempt), 0, 0), "1")
            }
            "read the whole log" => (Request::get(url("log")), ""),
            "read a topic" => (Request::get(url("log/orders")), ""),
            "allocate ids" => (post(&url("ids/orders")), ""),
            "skip ids" => (post(&url(&format!("ids/orders?start={}", self.higher_id()))), ""),
            _ => panic!("the test has no HTTP request for `{operation}`"),
        }
    }

    async fn web_ui_request(&self, operation: &str) -> (Builder, &'static str) {
        let revision = self.admin.kv().get("invoices/7").await.unwrap().unwrap().modified;
        let path = match operation {
            "read the whole log" => "console?view=records",
            "read a topic" => "console?view=records&name=orders",
            "describe a topic" => "console?view=topic&name=orders",
            "list all topics" => "console?view=topics",
            "describe a group" => "console?view=group&name=billing",
            "list all groups" => "console?view=groups",
            "describe a sequence" => "console?view=sequence&name=orders",
            "read a key" => {
                &format!("value?key={}&revision={revision}", to_base64("invoices/7").trim_end_matches('='))
            }
            _ => panic!("the test has no request of the web UI for `{operation}`"),
        };
        (Request::get(format!("{}/page/{path}", self.gateway.url)), "")
    }

    async fn is_allowed_by_http(&self, (request, body): (Builder, &str)) -> bool {
        let response = self.http.send(request.header("authorization", format!("Bearer {TOKEN}")), body).await;
        let is_denied = matches!(response.status.as_u16(), 403 | 424);
        assert!(is_denied || response.status.is_success() && response.body != "null", "{response:?}");
        !is_denied
    }

    async fn current_revision(&self) -> Revision {
        self.admin.kv().revision().await.unwrap().0
    }

    fn higher_id(&self) -> u64 {
        self.attempt * 1000
    }
}

fn fenced_keys() -> FenceScope {
    FenceScope::Prefix("deploy/".into())
}

#[test]
async fn each_operation_needs_exactly_its_documented_rules_at_each_entrance() {
    let cluster = Cluster::start(1).await.unwrap();
    let context = |name| cluster.dir().add_client(name, CertificateValidity::default()).unwrap();
    let gateway_context = context("gateway");
    let args = [&KAFKA_LISTEN[..], &["--context", gateway_context.to_str().unwrap()]].concat();
    let admin = Client::connect(&cluster.client_config()).await.unwrap();
    admin.acls().grant("gateway", &rules(GATEWAY_RULES)).await.unwrap();
    admin.ids("orders").take(1).await.unwrap();
    let (gateway, http, _) = start_with_tokens(&cluster, &format!("shop {TOKEN}\n"), &args).await;
    let mut fixture =
        Fixture { admin, shop: Config::load(context("shop")).unwrap(), gateway, http, attempt: 0 };

    let cells = documented_cells();
    let described = table("| rule | the client may |").into_iter().flat_map(|row| quoted(row[0]));
    let all_rules: BTreeSet<_> =
        cells.iter().flat_map(|cell| cell.requirements.concat()).chain(described).collect();
    assert!(cells.len() >= 50 && all_rules.len() >= 30, "{} cells, {all_rules:?}", cells.len());

    let mut failures = Vec::new();
    for cell in &cells {
        let name = format!("{} ({})", cell.operation, cell.entrance);
        let first_choices: Vec<_> = cell.requirements.iter().map(|alternatives| alternatives[0]).collect();
        let mut sufficient = BTreeSet::new();
        for (index, alternatives) in cell.requirements.iter().enumerate() {
            for alternative in alternatives {
                let mut granted = first_choices.clone();
                granted[index] = alternative;
                sufficient.insert(granted);
            }

            let is_other = |rule: &&str| !alternatives.iter().any(|needed| includes(rule, needed));
            let others: Vec<_> = all_rules.iter().copied().filter(is_other).collect();
            if fixture.is_allowed(cell, &others).await {
                failures.push(format!("{name} is allowed without {alternatives:?}"));
            }
        }
        for granted in sufficient {
            if !fixture.is_allowed(cell, &granted).await {
                failures.push(format!("{name} is denied with {granted:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
