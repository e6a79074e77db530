//! Finds topics by Kafka's ids (KIP-516), because the brokers look them up only by name.

use std::{collections::HashMap, sync::Arc};

use kafka_protocol::messages::TopicName;
use tokio::sync::{Mutex, watch};
use uuid::Uuid;

use super::topic_uuid;
use crate::kafka::{KafkaServer, error::Result};

type NamesById = Arc<HashMap<Uuid, TopicName>>;

/// A cache of the names of all topics. An id never gets another name, but its topic may have been deleted.
#[derive(Debug, Default)]
pub(in crate::kafka) struct TopicNames {
    names: watch::Sender<NamesById>,
    /// Lets one request at a time list the topics.
    refresh: Mutex<()>,
}

impl TopicNames {
    /// Returns a map that has each of `ids` whose topic exists.
    pub(in crate::kafka) async fn resolve(&self, server: &KafkaServer, ids: &[Uuid]) -> Result<NamesById> {
        let cached =
            || Some(self.names.borrow().clone()).filter(|names| ids.iter().all(|id| names.contains_key(id)));
        if let Some(names) = cached() {
            return Ok(names);
        }

        let _refresh = self.refresh.lock().await;
        if cached().is_none() {
            let topics = server.users.gateway_user.client.topics().list("").await?.into_iter();
            let names = topics.map(|it| (topic_uuid(server.timeline_hash, it.id), TopicName(it.name.into())));
            self.names.send_replace(Arc::new(names.collect()));
        }
        Ok(self.names.borrow().clone())
    }
}
