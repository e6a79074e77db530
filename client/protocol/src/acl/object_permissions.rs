//! The permissions that the rules for objects grant: `NAMESPACE NAME`, `manage NAMESPACE NAME` and `fence SCOPE`.

use super::{AclPermission, NamePattern};
use crate::{
    FenceScope, KeyRange,
    stored::{GROUP_PRODUCER_PREFIX, Namespace},
};

/// The namespaces in which the objects of other namespaces have keys, under the name `@NAMESPACE/NAME`.
pub(super) const SHARED_NAMESPACES: [Namespace; 2] = [Namespace::LOCK, Namespace::HEALTH];
/// The namespaces whose objects have no descendants, internal locks or health reports.
const FLAT_NAMESPACES: [Namespace; 2] = [Namespace::LOCK, Namespace::IDS];

pub(super) fn read_permission(keys: KeyRange) -> AclPermission {
    AclPermission::Keys { keys, write: false }
}

pub(super) fn write_permission(keys: KeyRange) -> AclPermission {
    AclPermission::Keys { keys, write: true }
}

/// Returns the permissions on the keys, internal locks, health reports and producers of these objects.
pub(super) fn use_permissions(namespace: &str, names: &NamePattern) -> Vec<AclPermission> {
    // The internal locks, whose names start with `@`, belong to other namespaces. They can only be listed.
    if namespace == Namespace::LOCK.as_str() && names.0 == "*" {
        let bound = |rest| format!("\0{namespace}\0{rest}");
        return vec![
            read_permission(names.keys_in_namespace(namespace)),
            write_permission(KeyRange::between(bound("\0"), bound("\0@"))),
            write_permission(KeyRange::between(bound("\0A"), bound("\x01"))),
        ];
    }

    let mut permissions = Vec::new();
    for names in covered_names(namespace, names) {
        permissions.push(write_permission(names.keys_in_namespace(namespace)));
        if !is_one_of(namespace, &FLAT_NAMESPACES) {
            let qualified = NamePattern(format!("@{namespace}/{}", names.0));
            permissions.extend(
                SHARED_NAMESPACES
                    .map(|shared| write_permission(qualified.keys_in_namespace(shared.as_str()))),
            );
        }
        permissions.extend(group_producers(namespace, &names).map(AclPermission::Producers));
    }
    permissions
}

/// Returns the permissions to use these objects, to change their definitions, and to delete them.
pub(super) fn manage_permissions(namespace: &str, names: &NamePattern) -> Vec<AclPermission> {
    let mut permissions = use_permissions(namespace, names);
    for names in covered_names(namespace, names) {
        permissions.push(AclPermission::ManageObjects(names.keys_in_namespace(namespace)));
        // Deleting a group removes the fence of its active member.
        let producers = group_producers(namespace, &names);
        permissions.extend(producers.map(|names| AclPermission::Fence(FenceScope::Producer(names.0))));
    }
    permissions
}

/// Returns the permissions on the fences within a scope, and on the reports of the writes that they reject.
pub(super) fn fence_permissions(scope: &FenceScope) -> Vec<AclPermission> {
    let wildcard = if matches!(scope, FenceScope::Prefix(_)) { "*" } else { "" };
    let reports = NamePattern(scope.qualified_name() + wildcard).keys_in_namespace(Namespace::FENCE.as_str());
    vec![AclPermission::Fence(scope.clone()), write_permission(reports)]
}

/// Returns the patterns of all objects that a rule for `names` covers.
fn covered_names(namespace: &str, names: &NamePattern) -> Vec<NamePattern> {
    if is_one_of(namespace, &FLAT_NAMESPACES) {
        vec![names.clone()]
    } else {
        names.with_descendants().collect()
    }
}

/// Returns the producers with which these objects commit, if they are consumer groups.
fn group_producers(namespace: &str, names: &NamePattern) -> Option<NamePattern> {
    (namespace == Namespace::GROUP.as_str())
        .then(|| NamePattern(format!("{GROUP_PRODUCER_PREFIX}{}", names.0)))
}

pub(super) fn is_one_of(namespace: &str, candidates: &[Namespace]) -> bool {
    candidates.iter().any(|candidate| candidate.as_str() == namespace)
}
