//! A user's ACL rules as Kafka's authorized operations (KIP-430): a set with one bit for each `AclOperation`.

use sequor_client::protocol::{AclRule, TopicAccess};

use super::{
    produce::producer_state::user_prefix,
    user::{Permissions, User},
};

/// The value in a response whose request has not asked for the operations.
pub(super) const NOT_REQUESTED: i32 = i32::MIN;

const READ: i32 = 1 << 3;
const WRITE: i32 = 1 << 4;
const CREATE: i32 = 1 << 5;
const DELETE: i32 = 1 << 6;
const ALTER: i32 = 1 << 7;
const DESCRIBE: i32 = 1 << 8;
const CLUSTER_ACTION: i32 = 1 << 9;
const DESCRIBE_CONFIGS: i32 = 1 << 10;
const ALTER_CONFIGS: i32 = 1 << 11;
const IDEMPOTENT_WRITE: i32 = 1 << 12;

/// Returns the union of the operations whose conditions hold.
fn union<const N: usize>(operations: [(bool, i32); N]) -> i32 {
    operations.into_iter().filter(|(is_allowed, _)| *is_allowed).fold(0, |all, (_, bits)| all | bits)
}

pub(super) fn on_cluster(permissions: &Permissions, user: &User) -> i32 {
    let allows = |rule: &str| rule.parse().is_ok_and(|rule| permissions.allows(&rule));
    union([
        (true, DESCRIBE | DESCRIBE_CONFIGS),
        (allows("manage topic:*"), CREATE),
        (allows(&format!("append producer:{}*", user_prefix(user.name.as_deref()))), IDEMPOTENT_WRITE),
        (permissions.allows(&AclRule::Admin), ALTER | ALTER_CONFIGS | CLUSTER_ACTION),
    ])
}

pub(super) fn on_topic(permissions: &Permissions, topic: &str) -> i32 {
    union([
        (permissions.can_describe(topic), DESCRIBE | DESCRIBE_CONFIGS),
        (permissions.allows_topic(TopicAccess::Read, topic), READ),
        (permissions.allows_topic(TopicAccess::Append, topic), WRITE),
        (permissions.allows_topic(TopicAccess::Manage, topic), CREATE | DELETE | ALTER | ALTER_CONFIGS),
    ])
}

/// `group_rule` is the rule that the members of the group need.
pub(super) fn on_group(permissions: &Permissions, group_rule: &AclRule) -> i32 {
    union([
        (permissions.allows(&AclRule::ReadState), DESCRIBE),
        (permissions.allows(group_rule), DESCRIBE | READ | DELETE),
    ])
}
