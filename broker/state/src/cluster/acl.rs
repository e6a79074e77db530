//! Principals, and the permissions that their ACL rules grant. `authorization.rs` checks requests against them.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::{
    ADMINISTRATOR, AclPermission, AclRule, KeyRange, KeyRanges, QuotaKind, any_kind, stored::Namespace,
};

use crate::cpu_cost;

/// The principal on whose behalf a request is made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Principal {
    /// The name of the principal whose ACL rules apply.
    pub(crate) name: String,
    /// The certificate name of the proxy that impersonates the principal, or `None` for a direct connection.
    impersonator: Option<String>,
}

impl Principal {
    /// Creates the principal for a client with the name `certificate`, which acts for itself or impersonates another
    /// principal.
    pub fn new(certificate: &str, impersonates: Option<&str>) -> Self {
        Self {
            name: impersonates.unwrap_or(certificate).to_owned(),
            impersonator: impersonates.map(|_| certificate.to_owned()),
        }
    }

    /// Returns the built-in administrator, which may do everything.
    #[must_use]
    pub fn administrator() -> Self {
        Self { name: ADMINISTRATOR.to_owned(), impersonator: None }
    }

    /// Returns the name of the principal whose ACL rules apply, and which owns what its requests create.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the proxy that impersonates this principal, if any.
    pub(crate) fn impersonator(&self) -> Option<&str> {
        self.impersonator.as_deref()
    }
}

/// The grants and quotas of each principal. The table is derived from the ACL keys, and is rebuilt whenever one of them
/// changes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct AclTable {
    grants_by_principal: BTreeMap<String, PrincipalGrants>,
    quotas: BTreeMap<String, Quotas>,
}

/// The permissions of one principal. Key grants are stored as ranges, because a transaction can touch thousands of keys
/// and must not scan the rules for each.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PrincipalGrants {
    readable_keys: KeyRanges,
    writable_keys: KeyRanges,
    /// The permissions for resources other than keys.
    non_key_permissions: Vec<AclPermission>,
}

/// The grants of a principal without any rule.
static NO_GRANTS: PrincipalGrants = PrincipalGrants {
    readable_keys: KeyRanges::EMPTY,
    writable_keys: KeyRanges::EMPTY,
    non_key_permissions: Vec::new(),
};

impl PrincipalGrants {
    fn add(&mut self, grant: AclPermission) {
        match &grant {
            AclPermission::Keys { keys, write } => {
                self.readable_keys.add_keys(keys);
                if *write {
                    self.writable_keys.add_keys(keys);
                }
                return;
            }
            AclPermission::Everything => self.writable_keys.add_keys(&KeyRange::all()),
            _ => {}
        }
        self.non_key_permissions.push(grant);
    }

    /// Returns whether these grants include `wanted`.
    pub(super) fn allows(&self, wanted: &AclPermission) -> bool {
        let covers_keys = match wanted {
            AclPermission::Keys { keys, write } => {
                let granted = if *write { &self.writable_keys } else { &self.readable_keys };
                granted.contains_all(any_kind::range_without_kind(keys).as_ref().unwrap_or(keys))
            }
            _ => false,
        };
        covers_keys || self.non_key_permissions.iter().any(|grant| grant.implies(wanted))
    }

    /// Returns whether the principal has no rule.
    pub(super) fn is_empty(&self) -> bool {
        self.readable_keys.is_empty() && self.non_key_permissions.is_empty()
    }
}

/// The quotas of one principal.
pub(crate) type Quotas = BTreeMap<QuotaKind, u64>;

impl AclTable {
    /// Builds the table from the keys of the rules. A rule that only a newer version understands grants nothing.
    pub(crate) fn from_rule_keys(keys: impl Iterator<Item = Bytes>) -> Self {
        let mut access = Self::default();
        for key in keys {
            match AclRule::from_key(&key) {
                // If a quota is set several times, the lowest value applies.
                Some((client, AclRule::Limit(quota, max))) => {
                    let limits = access.quotas.entry(client.to_owned()).or_default();
                    limits.entry(quota).and_modify(|current| *current = max.min(*current)).or_insert(max);
                }
                Some((client, rule)) => {
                    let grants = access.grants_by_principal.entry(client.to_owned()).or_default();
                    for grant in rule.permissions() {
                        cpu_cost::charge_units(4);
                        grants.add(grant);
                    }
                }
                None => {}
            }
        }

        // The libraries read the recovery state before they allocate ids or run tasks.
        let recovery = any_kind::range_without_kind(&Namespace::RECOVERY.all_keys())
            .expect("the keys are in one namespace");
        for grants in
            access.grants_by_principal.values_mut().filter(|grants| !grants.writable_keys.is_empty())
        {
            cpu_cost::charge_units(4);
            grants.add(AclPermission::Keys { keys: recovery.clone(), write: false });
        }
        access
    }

    /// Returns the grants of a principal.
    pub(super) fn grants_of(&self, client: &str) -> &PrincipalGrants {
        self.grants_by_principal.get(client).unwrap_or(&NO_GRANTS)
    }

    /// Returns the quotas of a principal, or `None` if it has none.
    pub fn quotas(&self, client: &str) -> Option<&Quotas> {
        self.quotas.get(client)
    }

    /// Returns each principal that has a quota of this kind, with its amount.
    pub(super) fn quotas_of_kind(&self, kind: QuotaKind) -> impl Iterator<Item = (&str, u64)> {
        self.quotas.iter().filter_map(move |(client, limits)| Some((&client[..], *limits.get(&kind)?)))
    }

    /// Returns whether a principal has no ACL rule, and may therefore do nothing.
    pub fn has_no_rules(&self, client: &str) -> bool {
        client != ADMINISTRATOR && self.grants_of(client).is_empty()
    }

    /// Returns whether any principal other than an administrator has a permission.
    pub(crate) fn is_granted_to_any(&self, wanted: &AclPermission) -> bool {
        self.grants_by_principal
            .iter()
            .any(|(name, grants)| grants.allows(wanted) && !self.is_administrator(name))
    }

    /// Returns whether `impersonator` may impersonate `client`.
    pub(super) fn may_impersonate(&self, impersonator: &str, client: &str) -> bool {
        let wanted = AclPermission::Impersonate(client.into());
        impersonator == ADMINISTRATOR || self.grants_of(impersonator).allows(&wanted)
    }

    /// Returns the principal whose quotas a request counts against. A proxy that may not impersonate a principal uses
    /// its own quotas instead.
    pub fn quota_owner<'a>(&self, principal: &'a Principal) -> &'a str {
        match &principal.impersonator {
            Some(impersonator) if !self.may_impersonate(impersonator, &principal.name) => impersonator,
            _ => &principal.name,
        }
    }

    /// Returns whether a principal may do everything.
    #[must_use]
    pub fn is_administrator(&self, client: &str) -> bool {
        client == ADMINISTRATOR || self.grants_of(client).allows(&AclPermission::Everything)
    }
}
