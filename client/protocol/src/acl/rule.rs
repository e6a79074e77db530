//! ACL rules: their text form, their keys, and the permissions that they grant.

use std::{fmt, str::FromStr};

use bytes::Bytes;
use thiserror::Error;

use super::{
    AclPermission, NamePattern, QuotaKind, TopicAccess,
    object_permissions::{
        SHARED_NAMESPACES, fence_permissions, is_one_of, manage_permissions, read_permission,
        use_permissions, write_permission,
    },
};
use crate::{
    FenceScope, KeyRange, parent_or_own_name,
    stored::{GROUP_PRODUCER_PREFIX, Namespace, is_valid_namespace_or_kind, kinds},
};

/// The first words of the rules that are not about a namespace.
const KEYWORDS: [&str; 9] =
    ["admin", "append", "backup", "compact", "impersonate", "limit", "manage", "read", "write"];
/// The namespaces that no rule can name.
const PROTECTED_NAMESPACES: [Namespace; 5] =
    [Namespace::ACL, Namespace::AUDIT, Namespace::FENCE, Namespace::HEALTH, Namespace::RECOVERY];

/// One ACL rule: a permission or a quota of a client.
///
/// A client is identified by the common name in its certificate. Rules are parsed from text such as
/// `write keys:invoices/`, and `docs/access.md` lists them. A name that ends with `*` matches all names with that
/// prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AclRule {
    /// Allows everything.
    Admin,
    /// Allows listing producers, leases, fences, topics and ACL rules, and reading all reserved keys.
    ReadState,
    /// Allows compacting the old versions of all keys.
    Compact,
    /// Allows taking backups, which reveal all records, keys and ACL rules.
    Backup,
    /// Allows reading all records.
    ReadLog,
    /// Allows appending records without a topic.
    AppendLog,
    /// Allows opening, fencing and retiring these producers. Their records need a rule for their topic as well.
    Append(NamePattern),
    /// Allows reading the keys with this prefix.
    Read(String),
    /// Allows reading and writing the keys with this prefix.
    Write(String),
    /// Allows using objects of a namespace, as `lock deploy` and `group billing` do. Except for locks and id sequences,
    /// the rule also covers the names below `NAME/`, and the objects' internal locks and health reports.
    Use {
        /// The name of a [`Namespace`].
        namespace: String,
        /// The names of the objects.
        names: NamePattern,
    },
    /// Allows using objects of a namespace, and also changing their definitions and deleting them.
    Manage {
        /// The name of a [`Namespace`].
        namespace: String,
        /// The names of the objects.
        names: NamePattern,
    },
    /// Allows reading, appending to or managing these topics.
    Topic(TopicAccess, NamePattern),
    /// Allows setting and removing the fence on a scope, and writing with any holder's fencing token. The name of a
    /// topic or producer can end with `*`, and a key prefix covers all longer prefixes.
    Fence(FenceScope),
    /// Allows acting on behalf of these clients.
    Impersonate(NamePattern),
    /// Sets a quota. It grants no permission.
    Limit(QuotaKind, u64),
}

/// The error when a string is not a valid ACL rule.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "`{0}` is not a valid ACL rule. Rules are `admin`, `read state`, `read log`, `append log`, `append \
     producer:NAME`, `read topic:NAME`, `append topic:NAME`, `manage topic:NAME`, `read keys:PREFIX`, `write \
     keys:PREFIX`, `fence SCOPE`, `compact`, `backup`, `impersonate NAME`, and a namespace with a name, such as \
     `lock NAME`, `group NAME` or `manage ids NAME`. Quotas are `limit requests:N/s`, \
     `limit bytes:NMB/s`, `limit connections:N`, `limit leases:N`, `limit keys:NMB` and `limit records:NGB`. \
     Sizes are in kB, MB or GB"
)]
pub struct ParseAclRuleError(String);

impl AclRule {
    /// Returns the rule that allows using these objects of a namespace.
    #[must_use]
    pub fn for_objects(namespace: Namespace, names: &str) -> Self {
        Self::Use { namespace: namespace.as_str().to_owned(), names: names.into() }
    }

    /// Returns the rule that allows managing these objects of a namespace.
    #[must_use]
    pub fn for_managing(namespace: Namespace, names: &str) -> Self {
        Self::Manage { namespace: namespace.as_str().to_owned(), names: names.into() }
    }

    /// Returns the permissions that this rule grants.
    #[must_use]
    #[doc(hidden)]
    pub fn permissions(&self) -> Vec<AclPermission> {
        match self {
            Self::Admin => vec![AclPermission::Everything],
            Self::ReadState => vec![AclPermission::ReadState, read_permission(KeyRange::prefix("\0"))],
            Self::Compact => vec![AclPermission::Compact],
            Self::Backup => {
                let last_backup =
                    NamePattern::from(kinds::CLUSTER).keys_in_namespace(Namespace::BACKUP.as_str());
                vec![AclPermission::Backup, write_permission(last_backup)]
            }
            Self::ReadLog => vec![AclPermission::ReadLog],
            Self::AppendLog => vec![AclPermission::AppendLog],
            Self::Append(names) => vec![AclPermission::Producers(names.clone())],
            Self::Read(prefix) => vec![read_permission(KeyRange::prefix(prefix.clone()))],
            Self::Write(prefix) => vec![write_permission(KeyRange::prefix(prefix.clone()))],
            // A client that may impersonate others may also read their ACLs.
            Self::Impersonate(names) => {
                vec![
                    AclPermission::Impersonate(names.clone()),
                    read_permission(names.keys_in_namespace(Namespace::ACL.as_str())),
                ]
            }
            Self::Topic(access, names) => vec![AclPermission::Topics(*access, names.clone())],
            Self::Use { namespace, names } => use_permissions(namespace, names),
            Self::Manage { namespace, names } => manage_permissions(namespace, names),
            Self::Fence(scope) => fence_permissions(scope),
            Self::Limit(..) => Vec::new(),
        }
    }

    /// Returns the narrowest rule that grants this permission.
    #[must_use]
    #[doc(hidden)]
    pub fn for_permission(permission: &AclPermission) -> Self {
        match permission {
            AclPermission::Everything => Self::Admin,
            AclPermission::ReadState => Self::ReadState,
            AclPermission::Compact => Self::Compact,
            AclPermission::Backup => Self::Backup,
            AclPermission::ReadLog => Self::ReadLog,
            AclPermission::AppendLog => Self::AppendLog,
            AclPermission::Producers(names) => match names.0.strip_prefix(GROUP_PRODUCER_PREFIX) {
                Some(group) => Self::for_objects(Namespace::GROUP, group),
                None => Self::Append(names.clone()),
            },
            AclPermission::Topics(access, names) => Self::Topic(*access, parent_or_own_name(&names.0).into()),
            AclPermission::Impersonate(names) => Self::Impersonate(names.clone()),
            AclPermission::Keys { keys, write } => Self::for_keys(keys, *write),
            AclPermission::ManageObjects(keys) => match Self::for_keys(keys, true) {
                Self::Use { namespace, names } => Self::Manage { namespace, names },
                _ => Self::Admin,
            },
            AclPermission::Fence(scope) => Self::Fence(scope.clone()),
        }
    }

    fn for_keys(keys: &KeyRange, write: bool) -> Self {
        let (KeyRange::One(first) | KeyRange::Between { from: first, .. }) = keys;
        let first = String::from_utf8_lossy(first);
        let Some(reserved) = first.strip_prefix('\0') else {
            let prefix = first.trim_start_matches('\u{1}').to_owned();
            return if write { Self::Write(prefix) } else { Self::Read(prefix) };
        };

        let (namespace, names) = match reserved.split('\0').collect::<Vec<_>>()[..] {
            [namespace, _kind, name, _, ..] if !name.is_empty() => (namespace, name.to_owned()),
            [namespace, _kind, prefix, ..] => (namespace, format!("{prefix}*")),
            [namespace, _] => (namespace, "*".to_owned()),
            _ => ("", String::new()),
        };
        let owner = Namespace::parse_lock_name(&names).filter(|_| is_one_of(namespace, &SHARED_NAMESPACES));
        let (namespace, names) = owner.unwrap_or((namespace, &names));

        // A listing of all objects does not need the right to change them.
        if is_grantable_namespace(namespace) && (write || names != "*") {
            Self::Use { namespace: namespace.to_owned(), names: names.into() }
        } else if write {
            Self::Admin
        } else {
            Self::ReadState
        }
    }

    /// Returns the key ranges of the client's other quotas on the same resource, which this quota replaces. Empty if
    /// this rule is not a quota.
    #[must_use]
    pub fn replaced_quota_keys(&self, client: &str) -> Vec<KeyRange> {
        let Self::Limit(quota, _) = self else { return Vec::new() };
        let key = self.storage_key(client);
        let before = kinds::ACL_RULE.key_with_suffix(client, format!("limit {}:", quota.keyword()));
        let after = kinds::ACL_RULE.key_with_suffix(client, format!("limit {};", quota.keyword()));
        vec![KeyRange::between(before, key.clone()), KeyRange::between([&key[..], b"\0"].concat(), after)]
    }

    /// Returns the key that stores this rule for a client.
    #[must_use]
    pub fn storage_key(&self, client: &str) -> Bytes {
        kinds::ACL_RULE.key_with_suffix(client, self.to_string())
    }

    /// Parses an ACL key into the client name and the rule.
    #[must_use]
    pub fn from_key(key: &[u8]) -> Option<(&str, Self)> {
        let (client, rule) = kinds::ACL_RULE.parse(key)?;
        Some((client, str::from_utf8(rule).ok()?.parse().ok()?))
    }
}

/// Returns whether `NAMESPACE NAME` is a rule.
fn is_grantable_namespace(namespace: &str) -> bool {
    is_valid_namespace_or_kind(namespace)
        && !KEYWORDS.contains(&namespace)
        && !is_one_of(namespace, &PROTECTED_NAMESPACES)
}

impl fmt::Display for AclRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Admin => f.write_str("admin"),
            Self::ReadState => f.write_str("read state"),
            Self::Compact => f.write_str("compact"),
            Self::Backup => f.write_str("backup"),
            Self::ReadLog => f.write_str("read log"),
            Self::AppendLog => f.write_str("append log"),
            Self::Append(NamePattern(names)) => write!(f, "append producer:{names}"),
            Self::Read(prefix) => write!(f, "read keys:{prefix}"),
            Self::Write(prefix) => write!(f, "write keys:{prefix}"),
            Self::Use { namespace, names: NamePattern(names) } => write!(f, "{namespace} {names}"),
            Self::Impersonate(NamePattern(names)) => write!(f, "impersonate {names}"),
            Self::Topic(access, NamePattern(names)) => write!(f, "{} topic:{names}", access.keyword()),
            Self::Manage { namespace, names: NamePattern(names) } => write!(f, "manage {namespace} {names}"),
            Self::Fence(scope) => write!(f, "fence {}", scope.qualified_name()),
            Self::Limit(quota, max) => f.write_str(&quota.format(*max)),
        }
    }
}

impl FromStr for AclRule {
    type Err = ParseAclRuleError;

    fn from_str(text: &str) -> Result<Self, ParseAclRuleError> {
        let invalid = || ParseAclRuleError(text.to_owned());
        let names = |names: &str| {
            let is_valid = !names.is_empty() && !names.contains(char::is_control);
            is_valid.then(|| NamePattern(names.to_owned())).ok_or_else(invalid)
        };
        let (keyword, on) = text.split_once(' ').unwrap_or((text, ""));
        Ok(match (keyword, on.split_once(':').unwrap_or((on, ""))) {
            ("admin", ("", "")) => Self::Admin,
            ("backup", ("", "")) => Self::Backup,
            ("compact", ("", "")) => Self::Compact,
            ("read", ("state", "")) => Self::ReadState,
            ("read", ("log", "")) => Self::ReadLog,
            ("append", ("log", "")) => Self::AppendLog,
            ("append", ("producer", name)) => Self::Append(names(name)?),
            ("read", ("keys", prefix)) if !prefix.contains('\0') => Self::Read(prefix.to_owned()),
            ("write", ("keys", prefix)) if !prefix.contains('\0') => Self::Write(prefix.to_owned()),
            (_, ("topic", name))
                if let Some(access) = TopicAccess::ALL.into_iter().find(|it| it.keyword() == keyword) =>
            {
                Self::Topic(access, names(name)?)
            }
            ("manage", _) => match on.split_once(' ') {
                Some((namespace, name)) if is_grantable_namespace(namespace) => {
                    Self::Manage { namespace: namespace.to_owned(), names: names(name)? }
                }
                _ => return Err(invalid()),
            },
            ("fence", ("log", "")) => Self::Fence(FenceScope::Log),
            ("fence", ("keys", prefix)) if !prefix.contains('\0') => {
                Self::Fence(FenceScope::Prefix(prefix.to_owned().into()))
            }
            ("fence", ("producer", name)) => Self::Fence(FenceScope::Producer(names(name)?.0)),
            ("fence", ("topic", name)) => Self::Fence(FenceScope::Topic(names(name)?.0)),
            ("impersonate", _) => Self::Impersonate(names(on)?),
            ("limit", (keyword, max)) => QuotaKind::parse(keyword, max)
                .map(|(quota, max)| Self::Limit(quota, max))
                .ok_or_else(invalid)?,
            _ if is_grantable_namespace(keyword) => {
                Self::Use { namespace: keyword.to_owned(), names: names(on)? }
            }
            _ => return Err(invalid()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::any_kind;

    const BILLING: Namespace = Namespace::new("example.billing");

    const RULES: &[&str] = &[
        "manage group billing",
        "manage example.billing eu:1",
        "fence log",
        "fence keys:",
        "fence producer:import/*",
        "fence topic:orders",
        "backup",
        "admin",
        "read state",
        "compact",
        "read log",
        "append log",
        "append producer:billing/*",
        "read keys:",
        "write keys:invoices/",
        "lock deploy",
        "group billing",
        "ids *",
        "example.billing eu",
        "impersonate shop-*",
        "limit requests:1000/s",
        "limit bytes:10MB/s",
        "limit connections:20",
        "limit leases:100",
        "limit keys:1MB",
    ];

    #[test]
    fn rule_round_trips_through_text_and_key() {
        for &text in RULES {
            let rule: AclRule = text.parse().unwrap();
            assert_eq!(rule.to_string(), text);
            assert_eq!(AclRule::from_key(&rule.storage_key("billing")), Some(("billing", rule)));
        }
        for text in [
            "",
            "read",
            "read logs",
            "append producer:",
            "lock",
            "lock ",
            "admin all",
            "acl a",
            "audit *",
            "manage acl a",
            "manage group",
            "fence *",
            "Lock a",
        ]
        .into_iter()
        .chain([
            "limit",
            "limit requests:10",
            "limit requests:0/s",
            "limit leases:9kB",
            "limit keys:1000",
            "limit bytes:+1/s",
        ]) {
            assert!(text.parse::<AclRule>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn error_for_an_unknown_unit_names_the_valid_ones() {
        let error = "limit records:10KB".parse::<AclRule>().unwrap_err();
        assert!(error.to_string().contains("kB, MB or GB"), "{error}");
        assert_eq!("limit records:10kB".parse(), Ok(AclRule::Limit(QuotaKind::Records, 10_000)));
    }

    fn may_write(rule: &str, keys: KeyRange) -> bool {
        let wanted = write_permission(any_kind::range_without_kind(&keys).unwrap_or(keys));
        rule.parse::<AclRule>().unwrap().permissions().iter().any(|granted| granted.implies(&wanted))
    }

    #[test]
    fn exact_name_does_not_match_longer_names() {
        assert!(may_write("lock deploy", kinds::LOCK_ENTRY.range_for_name("deploy")));
        assert!(!may_write("lock deploy", kinds::LOCK_ENTRY.range_for_name("deploy2")));
        assert!(!may_write("lock deploy", kinds::LOCK_ENTRY.range_for_name("deploy/eu")));
        assert!(may_write("lock deploy*", kinds::LOCK_ENTRY.range_for_name("deploy2")));
        assert!(!may_write("lock deploy*", kinds::LOCK_ENTRY.range_for_name("dep")));
    }

    #[test]
    fn rule_for_all_locks_excludes_internal_locks() {
        for (name, is_covered) in [("1", true), ("?", true), ("@group/a", false), ("A", true), ("é", true)] {
            assert_eq!(may_write("lock *", kinds::LOCK_ENTRY.range_for_name(name)), is_covered, "{name}");
        }
    }

    #[test]
    fn namespace_rule_covers_the_keys_locks_and_health_of_its_objects() {
        let invoice = BILLING.kind("invoice");
        for (name, is_covered) in [("eu", true), ("eu/7", true), ("europe", false), ("us", false)] {
            let qualified = BILLING.lock_name(name);
            for keys in [
                invoice.range_for_name(name),
                kinds::LOCK_ENTRY.range_for_name(&qualified),
                Namespace::HEALTH.kind("report").range_for_name(&qualified),
            ] {
                assert_eq!(may_write("example.billing eu", keys.clone()), is_covered, "{keys:?}");
                assert!(!may_write("example.bill *", keys));
            }
        }

        let across_kinds = KeyRange::between(invoice.key("eu"), BILLING.kind("refund").key("eu"));
        for keys in [across_kinds, invoice.all_keys(), BILLING.all_keys()] {
            assert!(!may_write("example.billing eu", keys.clone()), "{keys:?}");
            assert!(may_write("example.billing *", keys));
        }
        assert!(!may_write("example.billing *", KeyRange::starting_at(invoice.key("eu"))));
    }

    #[test]
    fn only_an_administrator_may_write_rules() {
        for rule in RULES.iter().copied().chain(["write keys:", "impersonate *"]) {
            assert_eq!(may_write(rule, kinds::ACL_RULE.range_for_name("shop-eu")), rule == "admin", "{rule}");
        }
    }

    #[test]
    fn producer_pattern_matches_a_prefix_only_with_a_wildcard() {
        let covers = |names: &str, name: &str| {
            AclPermission::Producers(names.into()).implies(&AclPermission::Producers(name.into()))
        };
        assert!(covers("a", "a") && covers("a/*", "a/b") && covers("*", "a") && covers("a/*", "a/b*"));
        assert!(!covers("a", "ab") && !covers("a/*", "a") && !covers("a/b*", "a/*") && !covers("a", "a*"));
    }

    #[test]
    fn fence_rule_covers_only_scopes_within_its_own() {
        let covers = |granted: &str, wanted: &str| {
            let permission =
                |scope| format!("fence {scope}").parse::<AclRule>().unwrap().permissions().remove(0);
            permission(granted).implies(&permission(wanted))
        };
        assert!(covers("keys:a/", "keys:a/b") && covers("topic:a/*", "topic:a/b") && covers("log", "log"));
        assert!(!covers("keys:a/", "keys:a") && !covers("topic:a", "topic:ab") && !covers("keys:", "log"));
        assert!(!covers("topic:a", "producer:a"));
    }

    #[test]
    fn topic_rule_covers_exactly_its_partitions_and_only_whole_prefixes() {
        let covers = |rule: &str, wanted: &str| {
            let read = |names: &str| AclPermission::Topics(TopicAccess::Read, names.into());
            read(rule).implies(&read(wanted))
        };
        assert!(covers("a", "a#1") && covers("a#*", "a") && covers("a/*", "a/b#1") && covers("a/*", "a/b*"));
        assert!(!covers("a", "ab#1") && !covers("a", "a*") && !covers("a#1", "a") && !covers("a/b*", "a/*"));
    }

    #[test]
    fn narrowest_rule_is_suggested_for_a_missing_permission() {
        let invoice = BILLING.kind("invoice");
        for (permission, rule) in [
            (write_permission(KeyRange::one("invoices/7")), "write keys:invoices/7"),
            (read_permission(KeyRange::all()), "read keys:"),
            (read_permission(invoice.range_for_name("eu")), "example.billing eu"),
            (read_permission(invoice.range_for_name_prefix("eu/")), "example.billing eu/*"),
            (write_permission(invoice.all_keys()), "example.billing *"),
            (read_permission(BILLING.all_keys()), "read state"),
            (write_permission(kinds::LOCK_ENTRY.range_for_name("@group/billing")), "group billing"),
            (AclPermission::Producers("consumer/billing".into()), "group billing"),
            (write_permission(kinds::ACL_RULE.range_for_name("shop")), "admin"),
            (read_permission(kinds::AUDIT_ENTRY.all_keys()), "read state"),
            (AclPermission::ManageObjects(invoice.range_for_name("eu")), "manage example.billing eu"),
        ] {
            assert_eq!(AclRule::for_permission(&permission).to_string(), rule);
        }
    }
}
