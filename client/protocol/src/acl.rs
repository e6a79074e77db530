//! Access control lists (ACLs): the rules that say what a client may do. `docs/access.md` lists them.
//!
//! A name that ends with `*` matches all names with that prefix. A client is identified by the common name in its
//! certificate. Its rules are stored as keys: `\0access\0NAME\0RULE`.

use std::{fmt, str::FromStr};

use bytes::Bytes;
use thiserror::Error;

use super::KeyRange;

/// The principal that always has all permissions. `sequor certs init` creates its certificate.
pub const ADMINISTRATOR: &str = "admin";

/// The prefix of the keys that hold ACL rules.
pub const ACL_PREFIX: &[u8] = b"\0access\0";

/// The prefix of the keys that hold streams. The gateway's `key_layout.rs` describes their layout.
const STREAMS: &str = "streams/";
/// The kind of stream key that holds a stream's metadata. Each stream has one such key.
const METADATA_KIND: &str = "about";
/// The kinds of stream keys that occur many times per stream, under a common prefix.
const STREAM_KEY_KINDS: [&str; 5] = ["data", "parts", "producers", "numbers", "ends"];
/// The kind of stream key with which a fork records that it needs the data of its source stream.
const FORKS: &str = "forks";

/// One ACL rule: a permission or a quota of a client.
///
/// A client is identified by the common name in its certificate. Rules are parsed from text such as
/// `write keys:invoices/`, and `docs/access.md` lists them. A name that ends with `*` matches all names with that
/// prefix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AclRule {
    /// Allows everything.
    Admin,
    /// Allows listing producers, leases, locks, groups, jobs and ACL rules.
    ReadState,
    /// Allows compacting the old versions of all keys.
    Compact,
    /// Allows reading all records.
    ReadLog,
    /// Allows appending records as an anonymous producer.
    AppendLog,
    /// Allows writing as these producers.
    Append(NamePattern),
    /// Allows reading the keys with this prefix.
    Read(String),
    /// Allows reading and writing the keys with this prefix.
    Write(String),
    /// Allows using the locks, consumer groups, jobs or other coordination primitives with these names.
    Use(ReservedKeyspace, NamePattern),
    /// Allows reading these streams.
    ReadStream(NamePattern),
    /// Allows creating, reading, writing and deleting these streams.
    WriteStream(NamePattern),
    /// Allows reading, appending to or managing these topics.
    Topic(TopicAccess, NamePattern),
    /// Allows using these consumer groups. Unlike a `group` rule, it does not allow reading the log.
    TopicGroup(NamePattern),
    /// Allows acting on behalf of these clients.
    Impersonate(NamePattern),
    /// Sets a quota. It grants no permission.
    Limit(QuotaKind, u64),
}

/// What a client may do with a topic. No kind of access implies another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicAccess {
    /// Reading its records.
    Read,
    /// Appending records, which creates the topic with the log's retention if it does not exist.
    Append,
    /// Creating, altering, trimming and deleting it.
    Manage,
}

impl TopicAccess {
    const ALL: [Self; 3] = [Self::Read, Self::Append, Self::Manage];

    fn keyword(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Append => "append",
            Self::Manage => "manage",
        }
    }
}

/// A resource for which a client can have a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuotaKind {
    /// Connections to each broker.
    Connections,
    /// Requests per second to each broker.
    Requests,
    /// Request bytes per second to each broker.
    Bytes,
    /// Leases, locks and anonymous producers.
    Leases,
    /// Bytes of all keys that the client may write, with their values.
    Keys,
}

/// An exact name, or a prefix that ends with `*`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NamePattern(String);

/// A kind of coordination primitive that clients build on reserved keys, such as a lock or a consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReservedKeyspace {
    /// Locks and elections.
    Lock,
    /// Consumer groups.
    Group,
    /// Unique id generators.
    Ids,
    /// Jobs of several steps.
    Job,
    /// Schema migrations.
    Migrate,
    /// Change data capture (CDC) from databases.
    Capture,
    /// Reboot locks for a fleet of machines.
    RebootLock,
    /// Cron schedules.
    Cron,
}

/// A single permission that an ACL rule grants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AclPermission {
    /// All permissions.
    Everything,
    /// Permission to list producers and leases.
    ReadState,
    /// Permission to compact the old versions of all keys.
    Compact,
    /// Permission to read all records.
    ReadLog,
    /// Permission to append records as an anonymous producer.
    AppendLog,
    /// Permission to write as these producers.
    Producers(NamePattern),
    /// Permission to read, append to or manage these topics.
    Topics(TopicAccess, NamePattern),
    /// Permission to read these keys, and optionally to write them.
    Keys {
        /// The key or key range that the permission covers.
        keys: KeyRange,
        /// Whether the client may also write the keys.
        write: bool,
    },
    /// Permission to act on behalf of these clients.
    Impersonate(NamePattern),
}

/// The error when a string is not a valid ACL rule.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "`{0}` is not a valid ACL rule. Rules are `admin`, `read state`, `read log`, `append log`, `append \
     producer:NAME`, `read topic:NAME`, `append topic:NAME`, `manage topic:NAME`, `read keys:PREFIX`, `write \
     keys:PREFIX`, `read stream:NAME`, `write stream:NAME`, `compact`, `cron`, and `lock`, `group`, `topic-group`, \
     `ids`, `job`, `migrate`, `capture`, `reboot-lock` or `impersonate` with a NAME. Quotas are `limit requests:N/s`, \
     `limit bytes:NMB/s`, `limit connections:N`, `limit leases:N` and `limit keys:NMB`"
)]
pub struct ParseAclRuleError(String);

impl ReservedKeyspace {
    const ALL: [Self; 8] = [
        Self::Lock,
        Self::Group,
        Self::Ids,
        Self::Job,
        Self::Migrate,
        Self::Capture,
        Self::RebootLock,
        Self::Cron,
    ];

    /// Returns the keyword for this kind of primitive in an ACL rule.
    #[must_use]
    pub fn keyword(self) -> &'static str {
        match self {
            Self::Lock => "lock",
            Self::Group => "group",
            Self::Ids => "ids",
            Self::Job => "job",
            Self::Migrate => "migrate",
            Self::Capture => "capture",
            Self::RebootLock => "reboot-lock",
            Self::Cron => "cron",
        }
    }

    /// Returns the kinds of reserved keys that this primitive uses. See `reserved_keys.rs`.
    pub fn kinds(self) -> &'static [&'static str] {
        match self {
            Self::Lock => &["lock"],
            Self::Group => &["position", "state", "counted", "set-aside", "set-aside-rest", "retry"],
            Self::Ids => &["ids"],
            Self::Job => &["run", "runs", "stop", "task", "task-open", "task-result", "task-expiry"],
            Self::Migrate => &["migration", "version"],
            Self::Capture => &["capture", "captured"],
            Self::RebootLock => &["down"],
            Self::Cron => &["cron"],
        }
    }

    /// Returns the name prefix of the locks that this primitive acquires internally.
    fn lock_prefix(self) -> Option<&'static str> {
        match self {
            Self::Lock | Self::Ids => None,
            Self::Group => Some("consumer/"),
            Self::Job => Some("run/"),
            Self::Migrate => Some("migration/"),
            Self::Capture => Some("capture/"),
            Self::RebootLock => Some("reboot/"),
            Self::Cron => Some("cron"),
        }
    }

    /// Returns the names of the locks that sequor's own features and the gateway acquire internally. A user who
    /// acquired one would block that feature. A name that ends with `/` is a prefix.
    pub fn reserved_locks() -> impl Iterator<Item = &'static str> {
        Self::ALL.into_iter().filter_map(Self::lock_prefix).chain([STREAMS])
    }

    /// Returns whether a lock name matches [`ReservedKeyspace::reserved_locks`].
    #[must_use]
    pub fn is_reserved_lock(name: &str) -> bool {
        Self::reserved_locks().any(|own| if own.ends_with('/') { name.starts_with(own) } else { name == own })
    }
}

impl QuotaKind {
    const ALL: [Self; 5] = [Self::Connections, Self::Requests, Self::Bytes, Self::Leases, Self::Keys];

    fn keyword(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Requests => "requests",
            Self::Bytes => "bytes",
            Self::Leases => "leases",
            Self::Keys => "keys",
        }
    }

    /// Returns the suffix after the amount: `/s` for a rate.
    fn rate_suffix(self) -> &'static str {
        match self {
            Self::Requests | Self::Bytes => "/s",
            Self::Connections | Self::Leases | Self::Keys => "",
        }
    }

    /// Returns the units of the amount, largest first.
    fn units(self) -> &'static [(&'static str, u64)] {
        match self {
            Self::Connections | Self::Requests | Self::Leases => &[("", 1)],
            Self::Bytes => &[("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1000), ("", 1)],
            // Always print a byte unit, or the size would look like a number of keys.
            Self::Keys => &[("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1000), ("B", 1)],
        }
    }

    /// Parses a quota from a keyword such as `requests` and an amount such as `1000/s`.
    fn parse(keyword: &str, max: &str) -> Option<(Self, u64)> {
        let quota = Self::ALL.into_iter().find(|quota| quota.keyword() == keyword)?;
        let max = max.strip_suffix(quota.rate_suffix())?;
        let read = |(unit, size): &(&str, u64)| {
            let number = max.strip_suffix(unit)?;
            let is_number = number.bytes().all(|byte| byte.is_ascii_digit());
            number.parse::<u64>().ok().filter(|_| is_number)?.checked_mul(*size)
        };
        Some((quota, quota.units().iter().find_map(read).filter(|max| *max > 0)?))
    }

    fn format(self, max: u64) -> String {
        let fits = |(_, size): &&(&str, u64)| max.is_multiple_of(*size);
        let (unit, size) = self.units().iter().find(fits).expect("the last unit is 1");
        format!("limit {}:{}{unit}{}", self.keyword(), max / size, self.rate_suffix())
    }
}

impl AclPermission {
    /// Returns whether this permission implies `other`.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Everything, _) | (Self::ReadLog, Self::Topics(TopicAccess::Read, _)) => true,
            (Self::Topics(access, names), Self::Topics(wanted, others)) => {
                access == wanted && names.contains_all(others)
            }
            (Self::Producers(names), Self::Producers(others))
            | (Self::Impersonate(names), Self::Impersonate(others)) => names.contains_all(others),
            (Self::Keys { keys, write }, Self::Keys { keys: others, write: wanted }) => {
                (*write || !wanted) && keys.contains_all(others)
            }
            _ => self == other,
        }
    }
}

impl From<&str> for NamePattern {
    fn from(name: &str) -> Self {
        Self(name.to_owned())
    }
}

impl NamePattern {
    fn contains_all(&self, others: &Self) -> bool {
        self.0.strip_suffix('*').map_or(self == others, |prefix| others.0.starts_with(prefix))
    }

    /// Returns the reserved keys of the given kind for the matching names. `after` is prepended to each name.
    fn keys(&self, kind: &str, after: &str) -> KeyRange {
        KeyRange::prefix(match self.0.strip_suffix('*') {
            Some(prefix) => format!("\0{kind}\0{after}{prefix}"),
            None => format!("\0{kind}\0{after}{}\0", self.0),
        })
    }

    /// Returns the permissions on the keys of the matching streams.
    fn streams(&self, write: bool) -> Vec<AclPermission> {
        let below =
            |kind: &str| match self.0.strip_suffix('*').map(|prefix| format!("{STREAMS}{kind}/{prefix}")) {
                None => vec![KeyRange::prefix(format!("{STREAMS}{kind}/{}//", self.0))],
                // A second slash ends a name. So `chats//` belongs to the stream `chats`, and does not match `chats/*`.
                Some(prefix) => match prefix.strip_suffix('/').filter(|_| self.0 != "*") {
                    Some(name) => vec![
                        KeyRange::between(format!("{name}/"), format!("{name}//")),
                        KeyRange::between(format!("{name}/0"), format!("{name}0")),
                    ],
                    None => vec![KeyRange::prefix(prefix)],
                },
            };
        let metadata = match self.0.strip_suffix('*') {
            Some(prefix) => KeyRange::prefix(format!("{STREAMS}{METADATA_KIND}/{prefix}")),
            None => KeyRange::one(format!("{STREAMS}{METADATA_KIND}/{}", self.0)),
        };
        let keys = STREAM_KEY_KINDS.iter().flat_map(|kind| below(kind)).chain([metadata]);
        let forks = below(FORKS).into_iter().map(|keys| AclPermission::Keys { keys, write: true });
        keys.map(|keys| AclPermission::Keys { keys, write }).chain(forks).collect()
    }
}

/// Returns the rule for the group or capture that owns the lock or producer with this name, if any.
fn owner_rule(name: &str) -> Option<AclRule> {
    let owner = |keyspace: ReservedKeyspace| {
        Some(AclRule::Use(keyspace, name.strip_prefix(keyspace.lock_prefix()?)?.into()))
    };
    owner(ReservedKeyspace::Group).or_else(|| owner(ReservedKeyspace::Capture))
}

impl AclRule {
    /// Returns the permissions that this rule grants.
    #[must_use]
    pub fn permissions(&self) -> Vec<AclPermission> {
        let keys =
            |prefix: &str, write| AclPermission::Keys { keys: KeyRange::prefix(prefix.to_owned()), write };
        let (keyspace, names) = match self {
            Self::Admin => return vec![AclPermission::Everything],
            Self::ReadState => {
                // All reserved keys, and no user keys.
                let keys = KeyRange::between(&b"\0"[..], &b"\x01"[..]);
                return vec![AclPermission::ReadState, AclPermission::Keys { keys, write: false }];
            }
            Self::Compact => return vec![AclPermission::Compact],
            Self::ReadLog => return vec![AclPermission::ReadLog],
            Self::AppendLog => return vec![AclPermission::AppendLog],
            Self::Append(names) => return vec![AclPermission::Producers(names.clone())],
            Self::Read(prefix) => return vec![keys(prefix, false)],
            Self::Write(prefix) => return vec![keys(prefix, true)],
            Self::ReadStream(names) => return names.streams(false),
            Self::WriteStream(names) => return names.streams(true),
            Self::Impersonate(names) => {
                // A client that may impersonate others may also read their ACLs.
                let rules = AclPermission::Keys { keys: names.keys("access", ""), write: false };
                return vec![AclPermission::Impersonate(names.clone()), rules];
            }
            Self::Topic(access, names) => return vec![AclPermission::Topics(*access, names.clone())],
            Self::TopicGroup(names) => {
                let mut grants = Self::Use(ReservedKeyspace::Group, names.clone()).permissions();
                grants.retain(|grant| *grant != AclPermission::ReadLog);
                return grants;
            }
            Self::Limit(..) => return Vec::new(),
            Self::Use(keyspace, names) => (*keyspace, names),
        };
        // Each run of a job has its own lock under the job's name. Each partition of a group is a group under the
        // group's name.
        let below = (!names.0.ends_with('*')).then(|| NamePattern(format!("{}/*", names.0)));
        let (owns, locks) = match (keyspace, below) {
            (ReservedKeyspace::Job, Some(runs)) => (vec![names.clone()], vec![runs]),
            (ReservedKeyspace::Group, Some(partitions)) => {
                let all = vec![names.clone(), partitions];
                (all.clone(), all)
            }
            _ => (vec![names.clone()], vec![names.clone()]),
        };
        let own = owns.iter().flat_map(|names| keyspace.kinds().iter().map(|kind| names.keys(kind, "")));
        let locks = keyspace.lock_prefix().into_iter().flat_map(|after| {
            let kinds = ReservedKeyspace::Lock.kinds().iter();
            kinds.flat_map(|kind| locks.iter().map(|names| names.keys(kind, after)))
        });
        let mut grants: Vec<_> =
            own.chain(locks).map(|keys| AclPermission::Keys { keys, write: true }).collect();
        if keyspace == ReservedKeyspace::Group {
            // The group's fence lets only the active member write under the group's producer name.
            grants.push(AclPermission::ReadLog);
            grants.extend(
                owns.iter()
                    .map(|names| AclPermission::Producers(NamePattern(format!("consumer/{}", names.0)))),
            );
        }
        if keyspace == ReservedKeyspace::Capture {
            grants.push(AclPermission::Producers(NamePattern(format!("capture/{}", names.0))));
        }
        grants
    }

    /// Returns the narrowest rule that grants this permission.
    #[must_use]
    pub fn for_permission(grant: &AclPermission) -> Self {
        let (first, write) = match grant {
            AclPermission::Everything => return Self::Admin,
            AclPermission::ReadState => return Self::ReadState,
            AclPermission::Compact => return Self::Compact,
            AclPermission::ReadLog => return Self::ReadLog,
            AclPermission::AppendLog => return Self::AppendLog,
            AclPermission::Producers(names) => {
                return owner_rule(&names.0).unwrap_or_else(|| Self::Append(names.clone()));
            }
            AclPermission::Topics(access, names) => return Self::Topic(*access, names.clone()),
            AclPermission::Impersonate(names) => return Self::Impersonate(names.clone()),
            AclPermission::Keys {
                keys: KeyRange::One(first) | KeyRange::Between { from: first, .. },
                write,
            } => (first, *write),
        };
        let Some(reserved) = first.strip_prefix(b"\0") else {
            let prefix = String::from_utf8_lossy(first).trim_start_matches('\u{1}').to_owned();
            if let Some(rule) = Self::for_stream(&prefix, grant) {
                return rule;
            }
            return if write { Self::Write(prefix) } else { Self::Read(prefix) };
        };
        let mut parts = reserved.split(|byte| *byte == 0).map(String::from_utf8_lossy);
        let (kind, name) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        let keyspace = ReservedKeyspace::ALL.into_iter().find(|keyspace| keyspace.kinds().contains(&&*kind));
        let is_prefix =
            matches!(grant, AclPermission::Keys { keys, .. } if *keys == KeyRange::prefix(first.clone()));
        let is_wildcard = name.is_empty() || is_prefix && parts.next().is_none();
        let name = if is_wildcard { format!("{name}*").into() } else { name };
        match keyspace {
            // The `cron` rule lets a client run commands on every machine, so do not suggest it for a read.
            Some(ReservedKeyspace::Cron) if !write => Self::ReadState,
            Some(ReservedKeyspace::Lock) if let Some(rule) = owner_rule(&name) => rule,
            Some(keyspace) => Self::Use(keyspace, NamePattern(name.into_owned())),
            None if write => Self::Admin,
            None => Self::ReadState,
        }
    }

    /// Returns the narrowest rule for a permission on stream keys that start at `first`, or `None` if the keys belong
    /// to no stream.
    fn for_stream(first: &str, grant: &AclPermission) -> Option<Self> {
        let (kind, rest) = first.strip_prefix(STREAMS)?.split_once('/')?;
        let names = match (rest.split_once("//"), grant) {
            (Some((name, _)), _) if STREAM_KEY_KINDS.contains(&kind) || kind == FORKS => name.to_owned(),
            (None, AclPermission::Keys { keys: KeyRange::One(_), .. }) if kind == METADATA_KIND => {
                rest.to_owned()
            }
            (None, _) if kind == METADATA_KIND => format!("{rest}*"),
            _ => return None,
        };
        let reads = matches!(grant, AclPermission::Keys { write: false, .. }) || kind == FORKS;
        Some(if reads { Self::ReadStream(NamePattern(names)) } else { Self::WriteStream(NamePattern(names)) })
    }

    /// Returns the key ranges of the client's other quotas on the same resource, which this quota replaces. Empty if
    /// this rule is not a quota.
    #[must_use]
    pub fn replaced_keys(&self, client: &str) -> Vec<KeyRange> {
        let Self::Limit(quota, _) = self else { return Vec::new() };
        let key = self.key(client);
        let all = [ACL_PREFIX, client.as_bytes(), b"\0limit ", quota.keyword().as_bytes()].concat();
        let (before, after) = ([&all[..], b":"].concat(), [&all[..], b";"].concat());
        vec![KeyRange::between(before, key.clone()), KeyRange::between([&key[..], b"\0"].concat(), after)]
    }

    /// Returns the key that stores this rule for a client.
    #[must_use]
    pub fn key(&self, client: &str) -> Bytes {
        [ACL_PREFIX, client.as_bytes(), b"\0", self.to_string().as_bytes()].concat().into()
    }

    /// Parses an ACL key into the client name and the rule.
    #[must_use]
    pub fn from_key(key: &[u8]) -> Option<(&str, Self)> {
        let (client, rule) = str::from_utf8(key.strip_prefix(ACL_PREFIX)?).ok()?.split_once('\0')?;
        Some((client, rule.parse().ok()?))
    }
}

impl fmt::Display for AclRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Admin => f.write_str("admin"),
            Self::ReadState => f.write_str("read state"),
            Self::Compact => f.write_str("compact"),
            Self::ReadLog => f.write_str("read log"),
            Self::AppendLog => f.write_str("append log"),
            Self::Append(NamePattern(names)) => write!(f, "append producer:{names}"),
            Self::Read(prefix) => write!(f, "read keys:{prefix}"),
            Self::Write(prefix) => write!(f, "write keys:{prefix}"),
            Self::Use(ReservedKeyspace::Cron, _) => f.write_str("cron"),
            Self::Use(keyspace, NamePattern(names)) => write!(f, "{} {names}", keyspace.keyword()),
            Self::ReadStream(NamePattern(names)) => write!(f, "read stream:{names}"),
            Self::WriteStream(NamePattern(names)) => write!(f, "write stream:{names}"),
            Self::Impersonate(NamePattern(names)) => write!(f, "impersonate {names}"),
            Self::Topic(access, NamePattern(names)) => write!(f, "{} topic:{names}", access.keyword()),
            Self::TopicGroup(NamePattern(names)) => write!(f, "topic-group {names}"),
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
            ("compact", ("", "")) => Self::Compact,
            ("cron", ("", "")) => Self::Use(ReservedKeyspace::Cron, NamePattern(String::new())),
            ("read", ("state", "")) => Self::ReadState,
            ("read", ("log", "")) => Self::ReadLog,
            ("append", ("log", "")) => Self::AppendLog,
            ("append", ("producer", name)) => Self::Append(names(name)?),
            ("read", ("keys", prefix)) if !prefix.contains('\0') => Self::Read(prefix.to_owned()),
            ("write", ("keys", prefix)) if !prefix.contains('\0') => Self::Write(prefix.to_owned()),
            ("read", ("stream", name)) => Self::ReadStream(names(name)?),
            ("write", ("stream", name)) => Self::WriteStream(names(name)?),
            (_, ("topic", name))
                if let Some(access) = TopicAccess::ALL.into_iter().find(|it| it.keyword() == keyword) =>
            {
                Self::Topic(access, names(name)?)
            }
            ("topic-group", _) => Self::TopicGroup(names(on)?),
            ("impersonate", _) => Self::Impersonate(names(on)?),
            ("limit", (keyword, max)) => QuotaKind::parse(keyword, max)
                .map(|(quota, max)| Self::Limit(quota, max))
                .ok_or_else(invalid)?,
            _ => {
                let keyspace =
                    ReservedKeyspace::ALL.into_iter().find(|keyspace| keyspace.keyword() == keyword);
                let keyspace =
                    keyspace.filter(|keyspace| *keyspace != ReservedKeyspace::Cron).ok_or_else(invalid)?;
                Self::Use(keyspace, names(on)?)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: [&str; 23] = [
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
        "job nightly",
        "migrate shop",
        "reboot-lock fleet",
        "cron",
        "read stream:orders",
        "write stream:chats/*",
        "impersonate shop-*",
        "limit requests:1000/s",
        "limit bytes:10MB/s",
        "limit connections:20",
        "limit leases:100",
        "limit keys:1MB",
    ];

    #[test]
    fn rule_round_trips_through_text_and_key() {
        for text in RULES {
            let rule: AclRule = text.parse().unwrap();
            assert_eq!(rule.to_string(), text);
            assert_eq!(AclRule::from_key(&rule.key("billing")), Some(("billing", rule)));
        }
        for text in
            ["", "read", "read logs", "append producer:", "lock", "lock ", "admin all", "cron x", "Lock a"]
                .into_iter()
                .chain([
                    "limit",
                    "limit requests:10",
                    "limit requests:0/s",
                    "limit leases:9kB",
                    "limit keys:1000",
                    "limit bytes:+1/s",
                ])
        {
            assert!(text.parse::<AclRule>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn exact_name_does_not_match_longer_names() {
        let may_write = |rule: &str, key: &[u8]| {
            let grants = rule.parse::<AclRule>().unwrap().permissions();
            grants
                .iter()
                .any(|grant| matches!(grant, AclPermission::Keys { keys, write: true } if keys.contains(key)))
        };
        assert!(
            may_write("lock deploy", b"\0lock\0deploy\0x")
                && !may_write("lock deploy", b"\0lock\0deploy2\0x")
        );
        assert!(
            may_write("lock deploy*", b"\0lock\0deploy2\0x") && !may_write("lock deploy*", b"\0lock\0dep\0x")
        );
        assert!(may_write("job nightly", b"\0lock\0run/nightly/1\0x"));
        assert!(!may_write("job nightly", b"\0lock\0run/nightly2/1\0x"));
        assert!(may_write("job *", b"\0lock\0run/nightly2/1\0x"));
        assert!(may_write("group a", b"\0lock\0consumer/a\0x") && may_write("cron", b"\0cron\0\0due\0"));
        assert!(may_write("write keys:", b"a") && !may_write("write keys:", b"\0access\0a\0admin"));
        assert!(!may_write("impersonate *", b"\0access\0a\0admin"));
    }

    #[test]
    fn producer_pattern_matches_a_prefix_only_with_a_wildcard() {
        let covers = |names: &str, name: &str| {
            AclPermission::Producers(names.into()).covers(&AclPermission::Producers(name.into()))
        };
        assert!(covers("a", "a") && covers("a/*", "a/b") && covers("*", "a") && covers("a/*", "a/b*"));
        assert!(!covers("a", "ab") && !covers("a/*", "a") && !covers("a/b*", "a/*") && !covers("a", "a*"));
    }

    #[test]
    fn narrowest_rule_is_suggested_for_a_missing_permission() {
        let required_rule =
            |keys, write| AclRule::for_permission(&AclPermission::Keys { keys, write }).to_string();
        assert_eq!(required_rule(KeyRange::prefix("\0runs\0once/a/"), false), "job once/a/*");
        let one = |key: &'static [u8]| KeyRange::one(key);
        assert_eq!(required_rule(one(b"invoices/7"), true), "write keys:invoices/7");
        assert_eq!(required_rule(one(b"\0set-aside\0billing\0"), false), "group billing");
        assert_eq!(required_rule(one(b"\0lock\0consumer/billing\0x"), true), "group billing");
        assert_eq!(
            AclRule::for_permission(&AclPermission::Producers("consumer/billing".into())).to_string(),
            "group billing"
        );
        assert_eq!(required_rule(KeyRange::prefix(&b"\0cron\0"[..]), false), "read state");
        assert_eq!(required_rule(one(b"\0access\0x\0admin"), true), "admin");
        assert_eq!(required_rule(KeyRange::prefix(&b"\0audit\0"[..]), false), "read state");
        assert_eq!(required_rule(KeyRange::all(), false), "read keys:");
        assert_eq!(required_rule(one(b"streams/about/chats/7"), false), "read stream:chats/7");
        assert_eq!(required_rule(KeyRange::prefix("streams/about/chats/"), false), "read stream:chats/*");
        assert_eq!(
            required_rule(KeyRange::prefix("streams/data/chats/7//0001/"), true),
            "write stream:chats/7"
        );
        assert_eq!(required_rule(one(b"streams/forks/a//0001/b//0002"), true), "read stream:a");
        assert_eq!(required_rule(one(b"streams/secrets"), true), "write keys:streams/secrets");
    }

    #[test]
    fn stream_rule_covers_all_keys_of_its_stream_and_no_others() {
        let may = |rule: &str, key: &str, write| {
            let wanted = AclPermission::Keys { keys: KeyRange::one(key.to_owned()), write };
            rule.parse::<AclRule>().unwrap().permissions().iter().any(|grant| grant.covers(&wanted))
        };
        let keys = |name: &str| {
            let below = ["data", "parts", "producers", "numbers"];
            let below = below.map(|kind| format!("streams/{kind}/{name}//0000000000000001/x"));
            below.into_iter().chain([format!("streams/about/{name}")]).collect::<Vec<_>>()
        };
        for key in keys("chats") {
            assert!(may("read stream:chats", &key, false) && !may("read stream:chats", &key, true), "{key}");
            assert!(may("write stream:chats", &key, true) && may("write stream:ch*", &key, true), "{key}");
            assert!(!may("write stream:chats/*", &key, false), "{key}");
        }
        for key in [keys("chats/7"), keys("chats/-7"), keys("chats/a/b")].concat() {
            assert!(may("write stream:chats/*", &key, true), "{key}");
        }
        for key in [keys("chats/7"), keys("chats2"), keys("a")].concat() {
            assert!(!may("write stream:chats", &key, false), "{key}");
        }
        assert!(may("read stream:a", "streams/forks/a//0001/b//0002", true), "a fork needs its source");
        assert!(
            !may("write stream:*", "streams/secrets", false) && !may("append log", "streams/about/a", false)
        );
    }
}
