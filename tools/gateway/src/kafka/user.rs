//! The principals on whose behalf the gateway serves Kafka clients.
//!
//! The brokers enforce a user's ACL for records and committed offsets, because those go through the user's own client.
//! The gateway enforces it for what it does with its own client: listing topics, and coordinating groups.

use std::sync::Arc;

use kafka_protocol::ResponseError;
use sequor_client::{
    Client, Kv, RangeQuery,
    protocol::{AclPermission, AclRule, TopicAccess, stored::kinds},
};
use tokio::sync::Semaphore;

use super::error::{KafkaError, Result};
use crate::server::{
    anonymous_sessions::SessionPool,
    error_response::format_error_chain,
    per_principal_clients::PerPrincipal,
    request_body::{BODIES_KIB_PER_USER, BodyMemory},
    watch_limit::WatchLimit,
};

/// Maximum number of large requests that are received concurrently for one user.
const LARGE_REQUESTS_MAX: usize = 4;

/// A principal, with the resources that all its connections share.
#[derive(Debug)]
pub(super) struct User {
    /// `None` for the gateway itself, and for the clients of a gateway without authentication.
    pub(super) name: Option<Arc<str>>,
    pub(super) client: Client,
    pub(super) kv: Kv,
    /// The sessions for producers that are not idempotent.
    pub(super) anonymous_sessions: SessionPool,
    /// The memory budget for requests. One permit is 1 KiB.
    pub(super) request_memory_budget: Arc<Semaphore>,
    /// The memory budget for the requests that are being received, except the large ones. One permit is 1 KiB.
    pub(super) receive_budget: Semaphore,
    /// One permit for each large request that is being received.
    pub(super) large_request_permits: Semaphore,
    /// The memory budget for unread responses.
    pub(super) response_budget: BodyMemory,
    /// Counts the tails that wait for new records.
    pub(super) watch_limit: WatchLimit,
}

impl User {
    fn new(
        name: Option<Arc<str>>,
        client: Client,
        watches_max: u16,
        response_budget: BodyMemory,
    ) -> Arc<Self> {
        let request_memory_budget = Arc::new(Semaphore::new(BODIES_KIB_PER_USER));
        Arc::new(Self {
            name,
            kv: client.kv(),
            client,
            anonymous_sessions: SessionPool::default(),
            request_memory_budget,
            receive_budget: Semaphore::new(BODIES_KIB_PER_USER),
            large_request_permits: Semaphore::new(LARGE_REQUESTS_MAX),
            response_budget,
            watch_limit: WatchLimit::new(watches_max),
        })
    }
}

/// The users that have authenticated, and the gateway itself.
#[derive(Debug)]
pub(super) struct Users {
    pub(super) gateway_user: Arc<User>,
    by_name: PerPrincipal<Arc<User>>,
}

impl Users {
    pub(super) fn new(client: Client, watches_max: u16, response_budget: BodyMemory) -> Self {
        Self {
            by_name: PerPrincipal::new(client.config().clone()),
            gateway_user: User::new(None, client, watches_max, response_budget),
        }
    }

    /// Returns the user with this name. The first call connects to the brokers.
    pub(super) async fn get(&self, name: Arc<str>) -> Result<Arc<User>> {
        let user = self
            .by_name
            .get_or_connect(&name, |client| {
                let own = &self.gateway_user;
                User::new(
                    Some(Arc::clone(&name)),
                    client,
                    own.watch_limit.max,
                    own.response_budget.for_user(),
                )
            })
            .await;
        user.map_err(|error| KafkaError::unavailable(format_error_chain(&error)))
    }

    /// Reads the current permissions of a user.
    pub(super) async fn fetch_permissions(&self, user: &User) -> Result<Permissions> {
        let Some(name) = &user.name else {
            return Ok(Permissions { user: "".into(), granted: vec![AclPermission::Everything] });
        };

        let keys = kinds::ACL_RULE.range_for_name(name);
        let stored = self.gateway_user.kv.all(RangeQuery::new(keys).keys_only()).await?.page.items;
        let rules = stored.iter().filter_map(|item| Some(AclRule::from_key(&item.key)?.1));
        let mut granted: Vec<_> = rules.flat_map(|rule| rule.permissions()).collect();
        // A gateway never acts on behalf of an administrator.
        if granted.contains(&AclPermission::Everything) {
            granted.clear();
        }
        Ok(Permissions { user: Arc::clone(name), granted })
    }
}

/// What a user's ACL rules allow.
#[derive(Debug)]
pub(super) struct Permissions {
    user: Arc<str>,
    granted: Vec<AclPermission>,
}

impl Permissions {
    pub(super) fn allows(&self, rule: &AclRule) -> bool {
        rule.permissions().iter().all(|wanted| self.granted.iter().any(|granted| granted.implies(wanted)))
    }

    pub(super) fn allows_topic(&self, access: TopicAccess, topic: &str) -> bool {
        self.allows(&AclRule::Topic(access, topic.into()))
    }

    /// Returns whether the user may know that a topic exists: whether any rule applies to it.
    pub(super) fn can_describe(&self, topic: &str) -> bool {
        let kinds = [TopicAccess::Read, TopicAccess::Append, TopicAccess::Manage];
        self.allows(&AclRule::ReadState) || kinds.into_iter().any(|access| self.allows_topic(access, topic))
    }

    /// Returns `TopicAuthorizationFailed` unless the user may describe the topic.
    pub(super) fn require_describe(&self, topic: &str) -> Result<()> {
        if self.can_describe(topic) {
            return Ok(());
        }
        let user = &self.user;
        let text = format!(
            "{user} has no ACL rule for the topic {topic}: run `sequor access grant {user} 'read topic:{topic}'` \
             for a consumer, or grant `append topic:{topic}` to a producer"
        );
        Err(KafkaError::new_logged(ResponseError::TopicAuthorizationFailed, text))
    }

    /// Returns `TopicAuthorizationFailed` unless the user's rules imply this one.
    pub(super) fn require(&self, rule: &AclRule) -> Result<()> {
        if self.allows(rule) {
            return Ok(());
        }
        let user = &self.user;
        let text = format!("{user} lacks an ACL rule: run `sequor access grant {user} '{rule}'`");
        Err(KafkaError::new_logged(ResponseError::TopicAuthorizationFailed, text))
    }
}
