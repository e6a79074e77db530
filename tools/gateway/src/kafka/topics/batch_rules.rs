//! Follows the settings that apply to each batch, so that `Produce` and `Fetch` need no read for them.
//!
//! As on a Kafka broker, a change arrives asynchronously. The gateway that makes it waits for that before it responds.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use sequor_client::{
    KeyValue, Kv, KvError, Revision, TopicInfo, WatchEvent, WatchQuery, protocol::TopicId,
    stored::StoredValue as _,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::config::delete_config_if_unchanged;
use crate::kafka::{
    REQUEST_TIMEOUT,
    stored::{StoredTopicConfig, TOPIC_CONFIG},
    wire::record_batch::BatchRules,
};
use crate::server::error_response::format_error_chain;

/// Delay before a failed watch starts again.
const BACKOFF: Duration = Duration::from_secs(1);
/// Maximum time that a request waits for its own change. Another change may have replaced it.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
struct StoredRules {
    topic: TopicId,
    revision: Revision,
    rules: BatchRules,
}

impl StoredRules {
    /// Returns `None` for the default rules, for a deletion, and for an undecodable value, which `check` reports.
    fn decode(item: &KeyValue) -> Option<Self> {
        let StoredTopicConfig { topic, config } = StoredTopicConfig::decode(item).ok()?;
        let rules = config.batch_rules();
        (rules != BatchRules::default()).then_some(Self { topic, revision: item.modified, rules })
    }
}

/// The rules of the topics that do not have the default ones, by name.
#[derive(Debug, Default)]
pub(in crate::kafka) struct BatchRulesByTopic(watch::Sender<BTreeMap<String, StoredRules>>);

impl BatchRulesByTopic {
    pub(in crate::kafka) fn get(&self, topic: &str) -> BatchRules {
        self.0.borrow().get(topic).map(|stored| stored.rules).unwrap_or_default()
    }

    /// Returns a future that completes when [`BatchRulesByTopic::follow`] has loaded the rules, or has failed.
    pub(in crate::kafka) fn first_attempt(&self) -> impl Future<Output = ()> + use<> {
        let mut receiver = self.0.subscribe();
        async move { drop(timeout(REQUEST_TIMEOUT, receiver.changed()).await) }
    }

    /// Waits briefly until a topic has the rules that were just stored.
    pub(super) async fn wait_for(&self, topic: &str, rules: BatchRules) {
        let mut receiver = self.0.subscribe();
        let arrived = receiver.wait_for(|all| all.get(topic).map(|it| it.rules).unwrap_or_default() == rules);
        let _elapsed = timeout(PROPAGATION_TIMEOUT, arrived).await.is_err();
    }

    /// Deletes the settings of an earlier topic with this name, which a native client has deleted. A producer looks up
    /// a topic before its first batch.
    pub(super) async fn delete_if_outdated(&self, kv: &Kv, topic: &TopicInfo) -> Result<(), KvError> {
        let outdated = self.0.borrow().get(&topic.name).filter(|it| it.topic < topic.id).copied();
        if let Some(stored) = outdated {
            delete_config_if_unchanged(kv, TOPIC_CONFIG.key(&topic.name), stored.revision).await?;
            self.wait_for(&topic.name, BatchRules::default()).await;
        }
        Ok(())
    }

    /// Keeps the rules current. Never returns.
    pub(in crate::kafka) async fn follow(&self, kv: &Kv) {
        loop {
            let Err(error) = self.watch_settings(kv).await;
            tracing::warn!("cannot watch the settings of Kafka's topics: {}", format_error_chain(&error));
            self.0.send_modify(|_| ());
            sleep(BACKOFF).await;
        }
    }

    async fn watch_settings(&self, kv: &Kv) -> Result<Infallible, KvError> {
        let mut watcher = kv.watch(WatchQuery::new(TOPIC_CONFIG.all_keys()).with_snapshot()).await?;
        // A snapshot replaces the rules only when it is complete.
        let mut snapshot = None;
        loop {
            match (watcher.recv().await?, &mut snapshot) {
                (WatchEvent::Reset, _) => snapshot = Some(BTreeMap::new()),
                (WatchEvent::Changed(change), Some(partial)) => apply(partial, &change.current),
                (WatchEvent::Changed(change), None) => self.0.send_modify(|all| apply(all, &change.current)),
                (WatchEvent::Progress(_), _) => {
                    if let Some(complete) = snapshot.take() {
                        self.0.send_replace(complete);
                    }
                }
            }
        }
    }
}

fn apply(all: &mut BTreeMap<String, StoredRules>, item: &KeyValue) {
    let Some((topic, _)) = TOPIC_CONFIG.parse(&item.key) else { return };
    match StoredRules::decode(item) {
        Some(stored) => all.insert(topic.to_owned(), stored),
        None => all.remove(topic),
    };
}
