//! Authorization: checks requests against the ACL rules of their principal.
//!
//! ```text
//!   certificate ──► principal ──► its ACL rules (stored as keys) ──► do they allow the whole request?
//! ```
//!
//! A proxy acts on behalf of other principals. Its certificate then needs the rule `impersonate` for their names, and
//! their rules apply. It can never impersonate an administrator.
//!
//! A request requires access to each key, producer and session that it touches. This module lists the requirements of
//! every operation in exhaustive matches, so a new operation does not compile without them. Anything that no rule
//! allows is rejected.
//!
//! The leader checks the ACL rules against the same state in which it evaluates the request, so a rule change takes
//! effect between two requests. Reads and deliveries are checked against the state that they return.
//!
//! A session belongs to the certificate that opened it. Its instance id starts with a digest of the certificate's name.

use sequor_protocol::{
    AclPermission, AclRule, Compare, ConsumerGroupState, FenceScope, Instance, KeyRange, Op,
    OpenSessionRequest, ProducerId, RecordFilter, Rejection, Request, RetentionScope, SessionPurpose,
    TopicAccess, TopicChange, TopicPrefix, TopicRetention, TransactionOwner, UNNAMED_TOPIC,
    batch::Batch,
    stored::{Namespace, StoredValue as _, kinds},
};
use xxhash_rust::xxh3::xxh3_64;

use super::acl::PrincipalGrants;
pub use super::acl::{AclTable, Principal};
use crate::{keys::transaction::Transaction, ops::Operation, state_machine::StateMachine};

/// A permission that a request requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequiredPermission {
    /// The principal must have at least one ACL rule, of any kind.
    AnyRule {
        /// The rule that the rejection suggests if the principal has none.
        suggested: AclRule,
    },
    /// The principal must hold this grant.
    Grant(AclPermission),
    /// Permission to create this topic with an inherited retention: that to manage it, or to append to it.
    CreateTopic(String),
    /// Permission to append records without a topic as this producer or session.
    Append(ProducerId),
    /// Permission to use the sequence numbers of this producer, or to use this session.
    Producer(ProducerId),
    /// Permission to end this session, which deletes its keys.
    EndSession(ProducerId),
}

impl RequiredPermission {
    /// Permission to read all records.
    const READ_LOG: Self = Self::Grant(AclPermission::ReadLog);
    const READ_STATE: Self = Self::Grant(AclPermission::ReadState);
    const EVERYTHING: Self = Self::Grant(AclPermission::Everything);

    /// Returns the requirement to read these keys.
    #[must_use]
    pub fn for_key_read(keys: &KeyRange) -> Self {
        Self::Grant(AclPermission::Keys { keys: keys.clone(), write: false })
    }

    /// Returns the requirement to read a topic, or the whole log.
    #[must_use]
    pub fn for_record_read(topic: Option<&str>) -> Self {
        topic.map_or(Self::READ_LOG, |name| Self::for_topic(TopicAccess::Read, name))
    }

    /// Returns the requirement to read the records that a filter selects. One rule must cover a whole topic prefix.
    #[must_use]
    pub fn for_subscription(filter: &RecordFilter) -> Self {
        let pattern = filter.topic_prefix.as_ref().map(TopicPrefix::acl_pattern);
        Self::for_record_read(filter.topic.as_deref().or(pattern.as_deref()))
    }

    /// Returns the requirements to append this batch.
    #[must_use]
    pub fn for_append(batch: &Batch) -> Vec<Self> {
        match batch.topic() {
            Some(name) => vec![Self::Producer(batch.producer()), Self::for_topic(TopicAccess::Append, name)],
            None => vec![Self::Append(batch.producer())],
        }
    }

    pub(crate) fn for_topic(access: TopicAccess, name: &str) -> Self {
        Self::Grant(AclPermission::Topics(access, name.into()))
    }

    fn for_key_write(keys: KeyRange) -> Self {
        Self::Grant(AclPermission::Keys { keys, write: true })
    }

    /// Returns the requirement to use the staged transaction of this owner.
    fn for_transaction(owner: &TransactionOwner) -> Self {
        match owner {
            TransactionOwner::Producer(id) => Self::Producer(*id),
            TransactionOwner::Key(key) => Self::for_key_write(KeyRange::One(key.clone())),
        }
    }

    fn for_producer_name(name: &str) -> Self {
        Self::Grant(AclPermission::Producers(name.into()))
    }

    fn any_rule(suggested: AclRule) -> Self {
        Self::AnyRule { suggested }
    }
}

impl Operation {
    /// Returns the permissions that the operation requires.
    #[must_use]
    pub fn required_permissions(&self) -> Vec<RequiredPermission> {
        let mut needs = self.resource_permissions();
        // Every write adds a log entry, so it requires at least one rule. The exception is a client that ends its own
        // session.
        if !matches!(self, Self::Revoke(_)) {
            needs.push(RequiredPermission::any_rule(AclRule::AppendLog));
        }
        needs
    }

    fn resource_permissions(&self) -> Vec<RequiredPermission> {
        vec![match self {
            Self::Append(write) => return RequiredPermission::for_append(&write.batch),
            Self::Stage(stage) => {
                let mut needs = RequiredPermission::for_append(&stage.append.batch);
                needs.push(RequiredPermission::for_transaction(&stage.owner()));
                return needs;
            }
            Self::ChangeTopic(request)
                if request.change == TopicChange::Create(TopicRetention::Inherited) =>
            {
                RequiredPermission::CreateTopic(request.name.clone())
            }
            Self::ChangeTopic(request) if request.name == UNNAMED_TOPIC => RequiredPermission::EVERYTHING,
            Self::ChangeTopic(request) => RequiredPermission::for_topic(TopicAccess::Manage, &request.name),
            Self::Txn(transaction) => return transaction_permissions(transaction),
            Self::OpenProducer(open) => RequiredPermission::for_producer_name(&open.name),
            Self::Resolve(request) => RequiredPermission::Producer(request.producer),
            Self::Annotate(request) => RequiredPermission::Producer(request.producer),
            Self::Retire(request) => RequiredPermission::Producer(request.producer),
            Self::Revoke(request) => RequiredPermission::EndSession(request.session),
            Self::KeepAlive(request) => {
                return request.sessions.iter().copied().map(RequiredPermission::Producer).collect();
            }
            Self::OpenSession(request) => RequiredPermission::any_rule(match request.purpose {
                SessionPurpose::Writer => AclRule::AppendLog,
                SessionPurpose::Lock => AclRule::for_objects(Namespace::LOCK, "*"),
                SessionPurpose::Lease => AclRule::Write(String::new()),
            }),
            Self::Retain(request) if request.history_ms.is_none() && request.history_bytes.is_none() => {
                RequiredPermission::Grant(AclPermission::Compact)
            }
            Self::Retain(_)
            | Self::Trim(_)
            | Self::SetRetentionRule(_)
            | Self::ChangeMember(_)
            | Self::RaiseFeatureLevel(_) => RequiredPermission::EVERYTHING,
            // Clients cannot send these operations.
            Self::EndSession(_)
            | Self::ExtendSessions(_)
            | Self::Commit(_)
            | Self::RelocateValues(_)
            | Self::RelocateChanges(_)
            | Self::RelocateRecords(_)
            | Self::SplitExtent(_)
            | Self::TrimTopic(_)
            | Self::AdvanceWindow(_)
            | Self::ResolveRetention(_)
            | Self::StageBatch(_)
            | Self::Placement(_)
            | Self::ChangeStaged(_)
            | Self::RelocateStaged(_)
            | Self::LeaveJoint(_) => RequiredPermission::EVERYTHING,
        }]
    }
}

/// Returns the permissions that a read-only request requires.
#[must_use]
pub fn required_read_permissions(request: &Request) -> Vec<RequiredPermission> {
    vec![match request {
        // No permission is needed: the brokers send their status and members to every client that connects.
        Request::GetStatus(_) | Request::ListMembers(_) => return Vec::new(),

        Request::GetEnd(_) => RequiredPermission::any_rule(AclRule::ReadLog),
        Request::ListFences(_) | Request::Retain(_) => RequiredPermission::any_rule(AclRule::ReadState),
        // A client looks up a producer's next sequence number before it opens the producer.
        Request::ListProducers(request) if request.limit == 1 => {
            RequiredPermission::for_producer_name(&request.from)
        }
        Request::Subscribe(request) => RequiredPermission::for_subscription(&request.filter),
        // Like the end offset of the log, the offsets of a topic are no secret from a client that knows its name.
        Request::ListTopics(request) if request.limit == 1 && request.wanted_id().is_none() => {
            RequiredPermission::any_rule(AclRule::Topic(TopicAccess::Read, (&*request.from).into()))
        }
        Request::PreviewRetention(request) => match &request.scope {
            RetentionScope::Topic(name) if name != UNNAMED_TOPIC => {
                RequiredPermission::for_topic(TopicAccess::Manage, name)
            }
            _ => RequiredPermission::READ_STATE,
        },
        Request::Range(request) => RequiredPermission::for_key_read(&request.query.keys),
        Request::Watch(request) => RequiredPermission::for_key_read(&request.keys),
        Request::ListGroups(request) => RequiredPermission::for_key_read(&request.keys),
        Request::Resolve(request) => RequiredPermission::Producer(request.producer),
        // Any principal with an ACL rule may query the time to live of one lease. Listing its keys needs more
        // permissions.
        Request::ListLeases(request) if (request.limit, request.keys) == (1, 0) => {
            RequiredPermission::any_rule(AclRule::ReadState)
        }
        Request::ListTransactions(request) if request.limit == 1 => {
            RequiredPermission::for_transaction(&request.from)
        }
        Request::ListProducers(_)
        | Request::ListLeases(_)
        | Request::ListTopics(_)
        | Request::ListRetentionRules(_)
        | Request::ListTransactions(_) => RequiredPermission::READ_STATE,
        Request::BackupChunk(_) => RequiredPermission::Grant(AclPermission::Backup),
        // Write requests are authorized as operations, not here.
        Request::OpenProducer(_)
        | Request::Append(_)
        | Request::Stage(_)
        | Request::Annotate(_)
        | Request::Retire(_)
        | Request::OpenSession(_)
        | Request::KeepAlive(_)
        | Request::Revoke(_)
        | Request::Txn(_)
        | Request::Trim(_)
        | Request::SetRetentionRule(_)
        | Request::ChangeTopic(_)
        | Request::RaiseFeatureLevel(_)
        | Request::ChangeMember(_) => RequiredPermission::EVERYTHING,
    }]
}

fn transaction_permissions(transaction: &Transaction) -> Vec<RequiredPermission> {
    let request = &transaction.request;
    let of_scope = |scope: &FenceScope| match scope {
        FenceScope::Prefix(prefix) => RequiredPermission::for_key_write(KeyRange::prefix(prefix.clone())),
        FenceScope::Producer(name) => RequiredPermission::for_producer_name(name),
        FenceScope::Topic(name) => RequiredPermission::for_topic(TopicAccess::Append, name),
        FenceScope::Log => RequiredPermission::EVERYTHING,
    };

    // A transaction with an idempotency key has no producer.
    let mut needs = Vec::new();
    if request.idempotency_key.is_none() {
        needs.push(RequiredPermission::Producer(request.producer));
    }
    needs.extend(request.when.iter().filter_map(Compare::keys).map(RequiredPermission::for_key_read));
    needs.extend(request.when.iter().filter_map(|compare| match compare {
        Compare::Staged(owner, ..) => Some(RequiredPermission::for_transaction(owner)),
        _ => None,
    }));

    for (branch, batches) in [true, false].map(|holds| transaction.selected_branch(holds)) {
        needs.extend(batches.iter().flat_map(RequiredPermission::for_append));
        for step in &branch.ops {
            if may_repeat_ids(step) {
                needs.push(RequiredPermission::EVERYTHING);
            }
            match step {
                Op::Get(query) => needs.push(RequiredPermission::for_key_read(&query.keys)),
                Op::Put { key, value, lease, .. } => {
                    needs.push(RequiredPermission::for_key_write(KeyRange::One(key.clone())));
                    needs.extend(lease.map(|lease| RequiredPermission::Producer(lease.into())));
                    // A stored group reveals how many records match its filter, and blocks trims and deletions.
                    if kinds::GROUP_OFFSET.contains(key)
                        && let Ok(group) = ConsumerGroupState::from_bytes(value)
                    {
                        needs.push(RequiredPermission::for_subscription(&group.filter));
                    }
                }
                Op::Add { key, .. } => {
                    let key = KeyRange::One(key.clone());
                    needs.extend([
                        RequiredPermission::for_key_read(&key),
                        RequiredPermission::for_key_write(key),
                    ]);
                }
                Op::Delete { keys, .. } => needs.push(RequiredPermission::for_key_write(keys.clone())),
                Op::Fence { scope, lease } => {
                    needs.extend([of_scope(scope), RequiredPermission::Producer((*lease).into())]);
                }
                Op::Unfence(scope) => needs.push(of_scope(scope)),
                Op::Staged(owner, _) => needs.push(RequiredPermission::for_transaction(owner)),
            }
        }
    }
    needs
}

/// Returns whether an op could make an id sequence repeat its ids.
fn may_repeat_ids(op: &Op) -> bool {
    match op {
        Op::Put { key, .. } | Op::Add { key, .. } if kinds::ID_RESUMED.contains(key) => true,
        Op::Put { key, .. } | Op::Add { key, by: ..0, .. } | Op::Delete { keys: KeyRange::One(key), .. } => {
            kinds::ID_COUNTER.contains(key)
        }
        Op::Delete { keys, .. } => keys.intersection(&kinds::ID_COUNTER.all_keys()).is_some(),
        _ => false,
    }
}

impl StateMachine {
    /// Checks that the principal may run an operation, and may still append the staged records that it commits.
    ///
    /// # Errors
    /// Fails like [`StateMachine::check_access`].
    pub fn check_operation_access(
        &self,
        principal: &Principal,
        operation: &Operation,
    ) -> Result<(), Rejection> {
        let mut needs = operation.required_permissions();
        needs.extend(self.commit_permissions(operation));
        self.check_access(principal, &needs)
    }

    /// Checks that the principal has all the required permissions.
    ///
    /// # Errors
    /// Returns [`Rejection::PermissionDenied`] with the first missing rule, and [`Rejection::CannotImpersonateAdmin`]
    /// if a proxy impersonates an administrator.
    pub fn check_access(&self, principal: &Principal, needs: &[RequiredPermission]) -> Result<(), Rejection> {
        let access = self.kv.acl();
        let denied = |client: &str, rule: &AclRule| {
            Err(Rejection::PermissionDenied { client: client.to_owned(), missing_rule: rule.to_string() })
        };
        let is_administrator = access.is_administrator(&principal.name);

        match principal.impersonator() {
            None if is_administrator => return Ok(()),
            None => {}
            // The request needs no permission.
            Some(_) if needs.is_empty() => {}
            Some(_) if is_administrator => {
                return Err(Rejection::CannotImpersonateAdmin { client: principal.name.clone() });
            }
            Some(impersonator) if !access.may_impersonate(impersonator, &principal.name) => {
                return denied(impersonator, &AclRule::Impersonate((&*principal.name).into()));
            }
            Some(_) => {}
        }

        let grants = access.grants_of(&principal.name);
        match needs.iter().find_map(|need| self.missing_rule(principal, grants, need)) {
            Some(missing) => denied(&principal.name, &missing),
            None => Ok(()),
        }
    }

    /// Returns the ACL rule that the principal is missing for this requirement, if any.
    fn missing_rule(
        &self,
        principal: &Principal,
        grants: &PrincipalGrants,
        need: &RequiredPermission,
    ) -> Option<AclRule> {
        let missing_grant =
            |wanted: &AclPermission| (!grants.allows(wanted)).then(|| AclRule::for_permission(wanted));
        match need {
            RequiredPermission::AnyRule { suggested } => grants.is_empty().then(|| suggested.clone()),
            RequiredPermission::Grant(wanted) => missing_grant(wanted),
            RequiredPermission::CreateTopic(name) => {
                let missing_access =
                    |access| missing_grant(&AclPermission::Topics(access, name.as_str().into()));
                missing_access(TopicAccess::Append).and(missing_access(TopicAccess::Manage))
            }
            RequiredPermission::EndSession(session) => {
                self.missing_rule(principal, grants, &RequiredPermission::Producer(*session)).or_else(|| {
                    // Sessions opened through a proxy, and leases with client-chosen ids, have no single owner.
                    // Ending one therefore requires write access to each of its keys.
                    let is_shared = principal.impersonator().is_some()
                        || OpenSessionRequest::CLIENT_CHOSEN_IDS.contains(session);
                    let mut keys = self.kv.lease_keys(*session, &[]).take_while(|_| is_shared);
                    keys.find_map(|key| {
                        missing_grant(&AclPermission::Keys { keys: KeyRange::One(key), write: true })
                    })
                })
            }
            // A lease with a client-chosen id may have been imported from another system, and has no owner.
            RequiredPermission::Producer(lease) if OpenSessionRequest::CLIENT_CHOSEN_IDS.contains(lease) => {
                None
            }
            RequiredPermission::Append(producer) | RequiredPermission::Producer(producer) => match self
                .producers
                .name(*producer)
            {
                Some(name) => missing_grant(&AclPermission::Producers(name.into())),
                // Only live sessions are protected: any client may learn that a session has ended.
                None if self.sessions.instance(*producer).is_some_and(|it| !is_owned_by(it, principal)) => {
                    Some(AclRule::Admin)
                }
                None if matches!(need, RequiredPermission::Append(_)) => {
                    missing_grant(&AclPermission::AppendLog)
                }
                None => None,
            },
        }
    }
}

/// Binds a request to open a session to the principal's certificate, so that the same instance id from different
/// certificates opens different sessions.
pub fn bind_session_to_principal(principal: &Principal, mut request: Request) -> Request {
    if let Request::OpenSession(OpenSessionRequest { instance: Instance(bytes), .. }) = &mut request {
        bytes[..8].copy_from_slice(&certificate_name_digest(principal));
    }
    request
}

pub(crate) fn is_owned_by(Instance(bytes): Instance, principal: &Principal) -> bool {
    bytes[..8] == certificate_name_digest(principal)
}

/// Returns the digest of the certificate's name, which prefixes the instance ids of the sessions that it opens.
pub fn certificate_name_digest(principal: &Principal) -> [u8; 8] {
    xxh3_64(principal.certificate_name().as_bytes()).to_le_bytes()
}
