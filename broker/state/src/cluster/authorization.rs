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
//! Two requirements depend on the effects of a request, so the leader checks them after evaluating it: see
//! `managed_changes.rs` and `keys/fencing_tokens.rs`.
//!
//! The leader checks the ACL rules against the same state in which it evaluates the request, so a rule change takes
//! effect between two requests. Reads and deliveries are checked against the state that they return.
//!
//! A session belongs to the principal that opened it, whether directly or through any proxy.

use sequor_protocol::{
    AclPermission, AclRule, Compare, ConsumerGroupState, FenceScope, Instance, KeyRange, Op,
    OpenSessionRequest, ProducerId, RecordFilter, Rejection, Request, RetentionScope, TopicAccess,
    TopicChange, TopicPrefix, TopicRetention, TransactionOwner, UNNAMED_TOPIC,
    batch::Batch,
    stored::{StoredValue as _, kinds},
};
use xxhash_rust::xxh3::xxh3_64;

pub use super::acl::{AclTable, Principal};
use super::{acl::PrincipalGrants, ownership::PrincipalId};
use crate::{keys::transaction::Transaction, ops::Operation, state_machine::StateMachine};

/// A permission that a request requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequiredPermission {
    /// The principal must have at least one ACL rule, of any kind. The rejection suggests none.
    AnyRule,
    /// The principal must hold this grant.
    Grant(AclPermission),
    /// The principal must hold one of these grants. The rejection suggests the first.
    AnyOf(Vec<AclPermission>),
    /// Permission to look up this session: its owner's, or that to read the state.
    DescribeSession {
        /// The id of the session.
        session: ProducerId,
        /// Whether the response lists the attached keys, which its owner must then be allowed to read.
        with_keys: bool,
    },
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
        vec![Self::Producer(batch.producer()), Self::for_record_write(batch.topic())]
    }

    /// Returns the requirement to append records with this topic, or without one, whichever producer writes them.
    pub(crate) fn for_record_write(topic: Option<&str>) -> Self {
        topic.map_or(Self::Grant(AclPermission::AppendLog), |name| Self::for_topic(TopicAccess::Append, name))
    }

    /// Returns the requirement to see the offsets, size and settings of a topic: any rule for that topic.
    fn for_topic_lookup(name: &str) -> Self {
        let grants = if name == UNNAMED_TOPIC {
            vec![AclPermission::ReadLog, AclPermission::AppendLog]
        } else {
            let accesses = [TopicAccess::Read, TopicAccess::Append, TopicAccess::Manage];
            accesses.map(|access| AclPermission::Topics(access, name.into())).into()
        };
        Self::for_lookup(grants)
    }

    /// Returns the requirement to see a fence with its fencing token.
    pub(crate) fn for_fence_lookup(scope: &FenceScope) -> Self {
        Self::for_lookup(fence_grants(scope))
    }

    /// Returns the requirement to look up one object: one of the grants for that object, or that to list all objects.
    fn for_lookup(mut grants: Vec<AclPermission>) -> Self {
        grants.push(AclPermission::ReadState);
        Self::AnyOf(grants)
    }

    fn for_topic(access: TopicAccess, name: &str) -> Self {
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
}

impl Operation {
    /// Returns the permissions that the operation requires.
    #[must_use]
    pub fn required_permissions(&self) -> Vec<RequiredPermission> {
        let mut needs = self.resource_permissions();
        // Every write adds a log entry, so it requires at least one rule. The exception is a client that ends its own
        // session.
        if !matches!(self, Self::Revoke(_)) {
            needs.push(RequiredPermission::AnyRule);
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
                let grant = |access| AclPermission::Topics(access, request.name.as_str().into());
                RequiredPermission::AnyOf(vec![grant(TopicAccess::Manage), grant(TopicAccess::Append)])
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
            Self::OpenSession(_) => RequiredPermission::AnyRule,
            Self::Retain(request) if request.history_ms.is_none() && request.history_bytes.is_none() => {
                RequiredPermission::Grant(AclPermission::Compact)
            }
            Self::Retain(_)
            | Self::Trim(_)
            | Self::SetRetentionRule(_)
            | Self::ChangeMember(_)
            | Self::ReleasePage(_)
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
            | Self::SetPrincipal(_)
            | Self::Release(_)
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

        Request::GetEnd(request) => match &request.topic {
            Some(name) => RequiredPermission::for_topic_lookup(name),
            None => RequiredPermission::AnyRule,
        },
        Request::Retain(_) => RequiredPermission::AnyRule,
        Request::ListFences(request) if let Some(scope) = request.wanted_scope() => {
            RequiredPermission::for_fence_lookup(scope)
        }
        Request::ListProducers(request) if let Some(name) = request.wanted_name() => {
            RequiredPermission::for_lookup(vec![AclPermission::Producers(name.into())])
        }
        Request::Subscribe(request) => RequiredPermission::for_subscription(&request.filter),
        Request::ListTopics(request) if request.limit == 1 && request.wanted_id().is_none() => {
            RequiredPermission::for_topic_lookup(&request.from)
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
        Request::ListLeases(request) if let Some(session) = request.wanted_session() => {
            RequiredPermission::DescribeSession { session, with_keys: request.keys > 0 }
        }
        Request::ListTransactions(request) if request.limit == 1 => {
            RequiredPermission::for_transaction(&request.from)
        }
        Request::ListProducers(_)
        | Request::ListFences(_)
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
        | Request::Release(_)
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
    let of_scope = |scope| RequiredPermission::AnyOf(fence_grants(scope));

    // A transaction with an idempotency key has no producer.
    let mut needs = Vec::new();
    if request.idempotency_key.is_none() {
        needs.push(RequiredPermission::Producer(request.producer));
    }
    needs.extend(request.when.iter().filter_map(Compare::keys).map(RequiredPermission::for_key_read));
    needs.extend(request.when.iter().filter_map(|compare| match compare {
        Compare::Staged(owner, ..) => Some(RequiredPermission::for_transaction(owner)),
        Compare::TopicEnd(topic, ..) | Compare::TopicUnchanged { topic, .. } => {
            Some(RequiredPermission::for_topic_lookup(topic))
        }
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

/// Returns the grants that each allow setting a fence, and removing it unless another principal holds it.
fn fence_grants(scope: &FenceScope) -> Vec<AclPermission> {
    let fence = AclPermission::Fence(scope.clone());
    match scope {
        // Opening a producer already excludes its other writers.
        FenceScope::Producer(name) => vec![AclPermission::Producers(name.as_str().into()), fence],
        _ => vec![fence],
    }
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
            None if grants.is_empty() && needs.contains(&RequiredPermission::AnyRule) => {
                Err(Rejection::PermissionDenied {
                    client: principal.name.clone(),
                    missing_rule: String::new(),
                })
            }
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
            // No particular rule is missing. `check_access` checks this requirement.
            RequiredPermission::AnyRule => None,
            RequiredPermission::Grant(wanted) => missing_grant(wanted),
            RequiredPermission::AnyOf(wanted) if wanted.iter().any(|wanted| grants.allows(wanted)) => None,
            RequiredPermission::AnyOf(wanted) => {
                Some(wanted.first().map_or(AclRule::Admin, AclRule::for_permission))
            }
            RequiredPermission::DescribeSession { session, with_keys } => {
                let read_state = missing_grant(&AclPermission::ReadState)?;
                let owner = RequiredPermission::Producer(*session);
                if grants.is_empty() || self.missing_rule(principal, grants, &owner).is_some() {
                    return Some(read_state);
                }
                let mut keys = self.kv.lease_keys(*session, &[]).take_while(|_| *with_keys);
                keys.find_map(|key| {
                    missing_grant(&AclPermission::Keys { keys: KeyRange::One(key), write: false })
                })
            }
            RequiredPermission::EndSession(session) => {
                self.missing_rule(principal, grants, &RequiredPermission::Producer(*session)).or_else(|| {
                    // Ending a lease without an owner requires write access to each of its keys.
                    let is_shared = self.is_lease_without_owner(*session);
                    let mut keys = self.kv.lease_keys(*session, &[]).take_while(|_| is_shared);
                    keys.find_map(|key| {
                        missing_grant(&AclPermission::Keys { keys: KeyRange::One(key), write: true })
                    })
                })
            }
            RequiredPermission::Producer(lease) if self.is_lease_without_owner(*lease) => None,
            RequiredPermission::Producer(producer) => match self.producers.name(*producer) {
                Some(name) => missing_grant(&AclPermission::Producers(name.into())),
                // Only live sessions are protected: any client may learn that a session has ended.
                None => self.is_foreign_session(*producer, principal).then_some(AclRule::Admin),
            },
        }
    }

    /// Returns whether a session is alive, and another principal has opened it.
    pub(crate) fn is_foreign_session(&self, session: ProducerId, principal: &Principal) -> bool {
        self.sessions.owner(session).is_some_and(|owner| owner != self.principals.id_of(&principal.name))
    }

    /// Returns whether a lease may have been imported from another system, where any client could use it. The import
    /// keeps its id, and runs as the administrator.
    fn is_lease_without_owner(&self, lease: ProducerId) -> bool {
        OpenSessionRequest::CLIENT_CHOSEN_IDS.contains(&lease)
            && self.sessions.owner(lease) == Some(PrincipalId::ADMINISTRATOR)
    }
}

/// Binds a request to open a session to its principal, so that the same instance id from different principals opens
/// different sessions.
pub fn bind_session_to_principal(principal: &Principal, mut request: Request) -> Request {
    if let Request::OpenSession(OpenSessionRequest { instance: Instance(bytes), .. }) = &mut request {
        bytes[..8].copy_from_slice(&xxh3_64(principal.name.as_bytes()).to_le_bytes());
    }
    request
}
