//! Principals, and the permissions that their ACL rules grant. `authorization.rs` checks requests against them.

use std::collections::BTreeMap;

use bytes::Bytes;
use sequor_protocol::{ACL_PREFIX, ADMINISTRATOR, AclPermission, AclRule, KeyRange, QuotaKind};

use crate::{cpu_cost, keys::key_ranges::KeyRanges};

/// Key prefixes for lock diagnostics. Every principal that may write any key may also write these.
const DIAGNOSTIC_PREFIXES: [&[u8]; 2] = [b"\0late\0", b"\0unguarded\0"];

/// The principal on whose behalf a request is made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Principal {
    /// The name of the principal whose ACL rules apply.
    pub(crate) name: String,
    /// The certificate name of the gateway that impersonates the principal, or `None` for a direct connection.
    gateway: Option<String>,
}

impl Principal {
    /// Creates the principal for a client with the name `certificate`, which acts for itself or impersonates another
    /// principal.
    pub fn new(certificate: &str, impersonates: Option<&str>) -> Self {
        Self {
            name: impersonates.unwrap_or(certificate).to_owned(),
            gateway: impersonates.map(|_| certificate.to_owned()),
        }
    }

    /// Returns the built-in administrator, which may do everything.
    #[must_use]
    pub fn administrator() -> Self {
        Self { name: ADMINISTRATOR.to_owned(), gateway: None }
    }

    /// Returns the gateway that impersonates this principal, if any.
    pub(crate) fn gateway(&self) -> Option<&str> {
        self.gateway.as_deref()
    }

    /// Returns the name in the connection's certificate: the gateway's if there is one, and otherwise the principal's.
    pub fn certificate(&self) -> &str {
        self.gateway.as_ref().unwrap_or(&self.name)
    }
}

/// The grants and quotas of each principal. The table is derived from the ACL keys, and is rebuilt whenever one of them
/// changes.
#[derive(Debug, Default)]
pub struct AclTable {
    grants: BTreeMap<String, PrincipalGrants>,
    limits: BTreeMap<String, Quotas>,
}

/// The permissions of one principal. Key grants are stored as ranges, because a transaction can touch thousands of keys
/// and must not scan the rules for each.
#[derive(Debug, Default)]
pub(super) struct PrincipalGrants {
    readable: KeyRanges,
    writable: KeyRanges,
    /// The permissions for resources other than keys.
    others: Vec<AclPermission>,
}

/// The grants of a principal without any rule.
static NO_GRANTS: PrincipalGrants =
    PrincipalGrants { readable: KeyRanges::EMPTY, writable: KeyRanges::EMPTY, others: Vec::new() };

impl PrincipalGrants {
    fn add(&mut self, grant: AclPermission) {
        match &grant {
            AclPermission::Keys { keys, write } => {
                self.readable.add_keys(keys);
                if *write {
                    self.writable.add_keys(keys);
                }
                return;
            }
            AclPermission::Everything => self.writable.add_keys(&KeyRange::all()),
            _ => {}
        }
        self.others.push(grant);
    }

    /// Returns whether these grants include `wanted`.
    pub(super) fn allows(&self, wanted: &AclPermission) -> bool {
        let covers_keys = match wanted {
            AclPermission::Keys { keys, write: true } => self.writable.contains_all(keys),
            AclPermission::Keys { keys, write: false } => self.readable.contains_all(keys),
            _ => false,
        };
        covers_keys || self.others.iter().any(|grant| grant.covers(wanted))
    }

    /// Returns whether the principal has no rule.
    pub(super) fn is_empty(&self) -> bool {
        self.readable.is_empty() && self.others.is_empty()
    }
}

/// The quotas of one principal.
pub(crate) type Quotas = BTreeMap<QuotaKind, u64>;

impl AclTable {
    /// Builds the table from the keys that start at [`ACL_PREFIX`]. A rule that only a newer version understands grants
    /// nothing.
    pub(crate) fn read(keys: impl Iterator<Item = Bytes>) -> Self {
        let mut access = Self::default();
        for key in keys.take_while(|key| key.starts_with(ACL_PREFIX)) {
            match AclRule::from_key(&key) {
                // If a quota is set several times, the lowest value applies.
                Some((client, AclRule::Limit(quota, max))) => {
                    let limits = access.limits.entry(client.to_owned()).or_default();
                    limits.entry(quota).and_modify(|current| *current = max.min(*current)).or_insert(max);
                }
                Some((client, rule)) => {
                    let grants = access.grants.entry(client.to_owned()).or_default();
                    for grant in rule.permissions() {
                        cpu_cost::spend(4);
                        grants.add(grant);
                    }
                }
                None => {}
            }
        }
        for grants in access.grants.values_mut().filter(|grants| !grants.writable.is_empty()) {
            cpu_cost::spend(8);
            DIAGNOSTIC_PREFIXES.into_iter().for_each(|prefix| {
                grants.add(AclPermission::Keys { keys: KeyRange::prefix(prefix), write: true });
            });
        }
        access
    }

    /// Returns the grants of a principal.
    pub(super) fn grants_of(&self, client: &str) -> &PrincipalGrants {
        self.grants.get(client).unwrap_or(&NO_GRANTS)
    }

    /// Returns the quotas of a principal, or `None` if it has none.
    pub fn limits(&self, client: &str) -> Option<&Quotas> {
        self.limits.get(client)
    }

    /// Returns each principal that has a key size quota, with the keys that it may write and the quota in bytes.
    pub(crate) fn key_quotas(&self) -> impl Iterator<Item = (&str, &KeyRanges, u64)> + Clone {
        let limited =
            self.limits.iter().filter_map(|(client, limits)| Some((client, limits.get(&QuotaKind::Keys)?)));
        limited.map(|(client, limit)| (&client[..], &self.grants_of(client).writable, *limit))
    }

    /// Returns the keys that count towards a principal's key size quota, or `None` if it has no such quota.
    pub fn quota_keys_of(&self, client: &str) -> Option<&KeyRanges> {
        self.limits(client)?.contains_key(&QuotaKind::Keys).then(|| &self.grants_of(client).writable)
    }

    /// Returns whether a principal has no ACL rule, and may therefore do nothing.
    pub fn has_no_rules(&self, client: &str) -> bool {
        client != ADMINISTRATOR && self.grants_of(client).is_empty()
    }

    /// Returns whether `gateway` may impersonate `client`.
    pub(super) fn may_impersonate(&self, gateway: &str, client: &str) -> bool {
        let wanted = AclPermission::Impersonate(client.into());
        gateway == ADMINISTRATOR || self.grants_of(gateway).allows(&wanted)
    }

    /// Returns the principal whose quotas a request counts against. A gateway that may not impersonate a principal uses
    /// its own quotas instead.
    pub fn quota_owner<'a>(&self, principal: &'a Principal) -> &'a str {
        match &principal.gateway {
            Some(gateway) if !self.may_impersonate(gateway, &principal.name) => gateway,
            _ => &principal.name,
        }
    }

    /// Returns whether a principal may do everything.
    #[must_use]
    pub fn is_administrator(&self, client: &str) -> bool {
        client == ADMINISTRATOR || self.grants_of(client).allows(&AclPermission::Everything)
    }
}
