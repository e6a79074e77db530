//! The Kafka column of the access matrix: see `access_matrix.rs`.

use kafka_protocol::{
    ResponseError::*,
    messages::{DeleteGroupsRequest, GroupId, InitProducerIdRequest, ListGroupsRequest},
};

use super::{
    access_control::log_in,
    test_client::*,
    topics::{delete, partition_count},
    transactional_producer::{COMMIT, HOUR_MS, NO_MEMBER, Producer},
};
use crate::gateway::gateway_harness::Gateway;

/// Returns whether the user `shop` may run an operation. Panics if it fails for another reason.
pub(crate) async fn is_allowed(gateway: &Gateway, password: &str, operation: &str) -> bool {
    match run(log_in(gateway, "shop", password).await.unwrap(), operation).await {
        Ok(()) => true,
        Err(TopicAuthorizationFailed | GroupAuthorizationFailed | TransactionalIdAuthorizationFailed) => {
            false
        }
        Err(error) => panic!("{operation}: {error:?}"),
    }
}

async fn run(mut kafka: KafkaClient, operation: &str) -> Result<()> {
    match operation {
        "append to a topic" => kafka.produce("orders", ANONYMOUS, &["1"]).await.map(drop),
        "append as a named producer" => {
            let request = InitProducerIdRequest::default().with_transactional_id(None);
            let response = kafka.call(4, &request).await;
            let id = error_code_to_result(response.error_code, response.producer_id.0)?;
            kafka.produce("orders", (id, response.producer_epoch, 0), &["1"]).await.map(drop)
        }
        "append in a Kafka transaction" => {
            let mut producer = Producer::new(kafka, "shop-1");
            producer.init(HOUR_MS).await?;
            producer.send("orders", "1").await?;
            producer.end(COMMIT).await
        }
        "read a topic" => kafka.fetch("orders", 0).await.map(drop),
        "describe a topic" => partition_count(&mut kafka, "orders", false).await.map(drop),
        "delete a topic" => delete(&mut kafka, "orders").await,
        "commit an offset" => kafka.commit("billing", NO_MEMBER, 1).await,
        "describe a group" => kafka.committed_offset("billing").await.map(drop),
        "delete a group" => {
            let request =
                DeleteGroupsRequest::default().with_groups_names(vec![GroupId(to_str_bytes("billing"))]);
            error_code_to_result(kafka.call(2, &request).await.results[0].error_code, ())
        }
        // Kafka omits the groups that a user may not see.
        "list all groups" => {
            let groups = kafka.call(4, &ListGroupsRequest::default()).await.groups;
            groups
                .iter()
                .find(|it| it.group_id.as_str() == "foreign")
                .map(drop)
                .ok_or(GroupAuthorizationFailed)
        }
        _ => panic!("the test has no Kafka request for `{operation}`"),
    }
}
