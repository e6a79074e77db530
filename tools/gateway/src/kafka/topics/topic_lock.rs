//! Serializes the changes of a topic among all gateways. Its retention and its other settings take two writes.

use kafka_protocol::ResponseError;
use xxhash_rust::xxh3::xxh3_64;

use crate::kafka::{
    KafkaServer, REQUEST_TIMEOUT,
    error::{KafkaError, Result},
};
use crate::server::{error_response::format_error_chain, registry::NAMESPACE};

/// Runs `change` while this gateway holds the topic's lock.
///
/// # Errors
/// Returns `RequestTimedOut` if the lock cannot be acquired, and the errors of `change`.
pub(super) async fn with_topic_lock<T>(
    server: &KafkaServer,
    topic: &str,
    change: impl Future<Output = Result<T>>,
) -> Result<T> {
    let name = NAMESPACE.lock_name(&format!("kafka-topic-{:x}", xxh3_64(topic.as_bytes())));
    let lock = server.users.gateway_user.client.lock(name).allow_reserved_name().wait(REQUEST_TIMEOUT);
    let lock = lock.acquire().await.map_err(|error| {
        let text = format!("cannot lock the topic {topic}: {}", format_error_chain(&error));
        KafkaError::new_logged(ResponseError::RequestTimedOut, text)
    })?;
    let changed = change.await;
    let _expires_otherwise = lock.release().await;
    changed
}
