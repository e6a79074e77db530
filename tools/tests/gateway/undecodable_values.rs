//! The lists of the Kafka port and of the web UI, with values that cannot be decoded.

use axum::http::Request;
use kafka_protocol::messages::{DeleteGroupsRequest, GroupId, ListGroupsRequest, ListTransactionsRequest};
use sequor_client::stored::{Namespace, kinds};
use serde_json::Value;

use crate::gateway::{gateway_harness::Http, kafka::test_client::*};

#[test]
async fn lists_show_the_other_objects_and_an_undecodable_group_can_be_deleted() {
    let (_cluster, gateway, client) = start().await;
    let kafka = &mut KafkaClient::connect(&gateway).await;
    kafka.produce("orders", ANONYMOUS, &["a"]).await.unwrap();
    kafka.commit("good", ("", -1), 1).await.unwrap();
    client.ids("good").take(1).await.unwrap();
    let migration_keys = sequor_migrate_state::STORED_TYPES.iter().map(|stored| stored.kind.key("bad"));
    let others = [
        kinds::GROUP_OFFSET.key("kafka/bad-offset/orders#0"),
        kinds::GROUP_COORDINATOR.key("kafka/bad-members"),
        kinds::ID_COUNTER.key("bad"),
        Namespace::new("transaction").kind("state").key("kafka/bad"),
    ];
    for key in migration_keys.chain(others) {
        client.kv().put(key, "\x09").await.unwrap();
    }

    for (view, row_count) in [("groups", 1), ("sequences", 1), ("migration-sets", 0)] {
        let response =
            Http::new().send(Request::get(format!("{}/page/console?view={view}", gateway.url)), "").await;
        let page: Value = serde_json::from_str(&response.body).expect(&response.body);
        assert_eq!(page["rows"].as_array().unwrap().len(), row_count, "{page}");
        assert!(page["undecodable"][0].as_str().unwrap().contains("bad"), "{page}");
    }

    let list = async |kafka: &mut KafkaClient| {
        let groups = kafka.call(4, &ListGroupsRequest::default()).await.groups;
        groups.iter().map(|it| format!("{} {}", it.group_id.0, it.group_state)).collect::<Vec<_>>()
    };
    assert_eq!(list(kafka).await, ["bad-members Unknown", "bad-offset Empty", "good Empty"]);
    assert_eq!(kafka.call(0, &ListTransactionsRequest::default()).await.error_code, 0);

    let names = ["bad-members", "bad-offset"].map(|name| GroupId(to_str_bytes(name)));
    let deleted = kafka.call(2, &DeleteGroupsRequest::default().with_groups_names(names.into())).await;
    assert_eq!(Vec::from_iter(deleted.results.iter().map(|result| result.error_code)), [0, 0]);
    assert_eq!(list(kafka).await, ["good Empty"]);
}
