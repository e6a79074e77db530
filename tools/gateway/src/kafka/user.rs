//! The principals on whose behalf the gateway serves Kafka clients.
//!
//! The brokers enforce a user's ACL for records and committed offsets, because those go through the user's own client.
//! The gateway enforces it for what it does with its own client: listing topics, and coordinating groups.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use kafka_protocol::ResponseError;
use sequor_client::{
    Client, Config, KeyRange, Kv, RangeQuery,
    protocol::{ACL_PREFIX, AclPermission, AclRule, TopicAccess},
};
use tokio::sync::{OnceCell, Semaphore};

use super::error::{KafkaError, Result};
use crate::{
    log::anonymous_sessions::SessionPool, server::error_response::error_chain, streams::BODIES_KIB_PER_USER,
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
    pub(super) sessions: SessionPool,
    /// The memory budget for requests. One permit is 1 KiB.
    pub(super) memory: Arc<Semaphore>,
    /// One permit for each large request that is being received.
    pub(super) large_requests: Semaphore,
}

impl User {
    fn new(name: Option<Arc<str>>, client: Client) -> Arc<Self> {
        let memory = Arc::new(Semaphore::new(BODIES_KIB_PER_USER));
        Arc::new(Self {
            name,
            kv: client.kv(),
            client,
            sessions: SessionPool::default(),
            memory,
            large_requests: Semaphore::new(LARGE_REQUESTS_MAX),
        })
    }
}

/// A user whose client connects on first use.
type LazyUser = OnceCell<Arc<User>>;

/// The users that have authenticated, and the gateway itself.
#[derive(Debug)]
pub(super) struct Users {
    pub(super) gateway: Arc<User>,
    by_name: Mutex<HashMap<Arc<str>, Arc<LazyUser>>>,
}

impl Users {
    pub(super) fn new(client: Client) -> Self {
        Self { gateway: User::new(None, client), by_name: Mutex::default() }
    }

    /// Returns the user with this name. The first call connects to the brokers.
    pub(super) async fn get(&self, name: Arc<str>) -> Result<Arc<User>> {
        let user = {
            let mut by_name = self.by_name.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(by_name.entry(Arc::clone(&name)).or_default())
        };
        let connect = async || {
            let config =
                Config { impersonates: Some(name.to_string()), ..self.gateway.client.config().clone() };
            let client = Client::connect(&config).await;
            Ok(User::new(Some(name), client.map_err(|error| KafkaError::unavailable(error_chain(&error)))?))
        };
        user.get_or_try_init(connect).await.cloned()
    }

    /// Reads the current permissions of a user.
    pub(super) async fn permissions(&self, user: &User) -> Result<Permissions> {
        let Some(name) = &user.name else {
            return Ok(Permissions { user: "".into(), granted: vec![AclPermission::Everything] });
        };
        let keys = KeyRange::prefix([ACL_PREFIX, name.as_bytes(), b"\0"].concat());
        let stored = self.gateway.kv.all(RangeQuery::new(keys).keys_only()).await?.page.items;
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
        rule.permissions().iter().all(|wanted| self.granted.iter().any(|granted| granted.covers(wanted)))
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
            Ok(())
        } else {
            self.require(&AclRule::Topic(TopicAccess::Read, topic.into()))
        }
    }

    /// Returns `TopicAuthorizationFailed` unless the user's rules imply this one.
    pub(super) fn require(&self, rule: &AclRule) -> Result<()> {
        if self.allows(rule) {
            return Ok(());
        }
        let user = &self.user;
        let text = format!("{user} lacks an ACL rule: run `sequor access grant {user} '{rule}'`");
        Err(KafkaError::logged(ResponseError::TopicAuthorizationFailed, text))
    }
}
