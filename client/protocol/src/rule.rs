//! Rules: what a client may do. `docs/access.md` lists them.
//!
//! A name that ends with `*` stands for all names that begin like it. A client is known by the common name in its
//! certificate. Its rules are keys: `\0access\0NAME\0RULE`.

use std::{fmt, str::FromStr};

use bytes::Bytes;
use thiserror::Error;

use super::Keys;

/// The client that may always do everything. `sequor certs init` makes its certificate.
pub const ADMINISTRATOR: &str = "admin";

/// The beginning of the keys that hold rules.
pub const RULES: &[u8] = b"\0access\0";

/// The beginning of the keys that hold streams. The gateway's `keys.rs` draws them.
const STREAMS: &str = "streams/";
/// What has a key for each stream.
const ABOUT: &str = "about";
/// What has keys below each stream.
const OF_STREAMS: [&str; 5] = ["data", "parts", "producers", "numbers", "ends"];
/// Here a fork says that it needs the data of its source.
const FORKS: &str = "forks";
/// The stream with the numbers of those who append to the log over HTTP. Each producer has one below it.
const LOG: &str = "__ds/log";
/// Stands there for `/`.
const SLASH: &str = "\u{1f}";

/// See the file's header.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// Do everything.
    Admin,
    /// See what there is: producers, leases, locks, groups, jobs and rules.
    ReadState,
    /// Read all records.
    ReadLog,
    /// Append records without a producer's name.
    AppendLog,
    /// Write as these producers.
    Append(Names),
    /// Read the keys with this beginning.
    Read(String),
    /// Read and write the keys with this beginning.
    Write(String),
    /// Use what a recipe keeps under these names.
    Use(Recipe, Names),
    /// Read these streams.
    ReadStream(Names),
    /// Create, read, write and delete these streams.
    WriteStream(Names),
    /// Ask for these clients.
    Impersonate(Names),
    /// Use no more than this. It allows nothing.
    Limit(Quota, u64),
}

/// What a client can have so much of, and no more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quota {
    /// Connections to each broker.
    Connections,
    /// Requests to each broker in a second.
    Requests,
    /// Bytes of requests to each broker in a second.
    Bytes,
    /// Leases, locks and writers without a name.
    Leases,
    /// Bytes of all keys that the client may write, with their values.
    Keys,
}

/// One name, or all names with a common beginning. Written with a `*` at its end then.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Names(String);

/// What has reserved keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recipe {
    /// Locks and elections.
    Lock,
    /// Consumer groups.
    Group,
    /// Unique numbers.
    Ids,
    /// Jobs of several steps.
    Job,
    /// Schema migrations.
    Migrate,
    /// Captures of databases.
    Capture,
    /// The machines of a fleet that are down.
    RebootLock,
    /// Schedules.
    Cron,
}

/// One thing that a rule allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Grant {
    /// Everything.
    Everything,
    /// To list producers and leases.
    ReadState,
    /// To read all records.
    ReadLog,
    /// To append records without a name.
    AppendLog,
    /// To write as these producers.
    Producers(Names),
    /// To read these keys, and perhaps to write them.
    Keys {
        /// The keys.
        keys: Keys,
        /// Whether the client may also write them.
        write: bool,
    },
    /// To ask for these clients.
    Impersonate(Names),
}

/// A text is no rule.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "`{0}` is no rule. Rules are `admin`, `read state`, `read log`, `append log`, `append producer:NAME`, `read keys:PREFIX`, \
     `write keys:PREFIX`, `read stream:NAME`, `write stream:NAME`, `cron`, and `lock`, `group`, `ids`, `job`, `migrate`, \
     `capture`, `reboot-lock` or `impersonate` with a NAME. Limits are `limit requests:N/s`, `limit bytes:NMB/s`, \
     `limit connections:N`, `limit leases:N` and `limit keys:NMB`"
)]
pub struct NoRule(String);

impl Recipe {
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

    /// Its word in a rule.
    #[must_use]
    pub fn word(self) -> &'static str {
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

    /// The kinds of its keys: see `recipe.rs`.
    pub fn kinds(self) -> &'static [&'static str] {
        match self {
            Self::Lock => &["lock"],
            Self::Group => &["position", "state", "counted", "set-aside", "set-aside-rest", "retry"],
            Self::Ids => &["ids"],
            Self::Job => &["run", "runs", "stop", "kept"],
            Self::Migrate => &["migration", "version"],
            Self::Capture => &["capture", "captured"],
            Self::RebootLock => &["down"],
            Self::Cron => &["cron"],
        }
    }

    /// The beginning of the names of the locks that it takes itself.
    fn locks(self) -> Option<&'static str> {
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

    /// The names of the locks that recipes and the gateway take themselves. Nobody else should take these: he would
    /// stop their work. A name that ends with `/` stands for all that begin like it.
    pub fn own_locks() -> impl Iterator<Item = &'static str> {
        Self::ALL.into_iter().filter_map(Self::locks).chain([STREAMS])
    }

    /// Whether a name is among [`Recipe::own_locks`].
    #[must_use]
    pub fn is_own_lock(name: &str) -> bool {
        Self::own_locks().any(|own| if own.ends_with('/') { name.starts_with(own) } else { name == own })
    }
}

impl Quota {
    const ALL: [Self; 5] = [Self::Connections, Self::Requests, Self::Bytes, Self::Leases, Self::Keys];

    fn word(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Requests => "requests",
            Self::Bytes => "bytes",
            Self::Leases => "leases",
            Self::Keys => "keys",
        }
    }

    /// What stands behind its number.
    fn each(self) -> &'static str {
        match self {
            Self::Requests | Self::Bytes => "/s",
            Self::Connections | Self::Leases | Self::Keys => "",
        }
    }

    /// Units of its number, the largest first.
    fn units(self) -> &'static [(&'static str, u64)] {
        match self {
            Self::Connections | Self::Requests | Self::Leases => &[("", 1)],
            Self::Bytes => &[("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1000), ("", 1)],
            // Without a unit, it would look like a number of keys.
            Self::Keys => &[("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1000), ("B", 1)],
        }
    }

    /// Reads `requests` and `1000/s`.
    fn read(word: &str, most: &str) -> Option<(Self, u64)> {
        let quota = Self::ALL.into_iter().find(|quota| quota.word() == word)?;
        let most = most.strip_suffix(quota.each())?;
        let read = |(unit, size): &(&str, u64)| {
            let number = most.strip_suffix(unit)?;
            let is_number = number.bytes().all(|byte| byte.is_ascii_digit());
            number.parse::<u64>().ok().filter(|_| is_number)?.checked_mul(*size)
        };
        Some((quota, quota.units().iter().find_map(read).filter(|most| *most > 0)?))
    }

    fn write(self, most: u64) -> String {
        let fits = |(_, size): &&(&str, u64)| most.is_multiple_of(*size);
        let (unit, size) = self.units().iter().find(fits).expect("the last unit is 1");
        format!("limit {}:{}{unit}{}", self.word(), most / size, self.each())
    }
}

impl Grant {
    /// Whether whoever may do this may also do the other.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Everything, _) => true,
            (Self::Producers(names), Self::Producers(others))
            | (Self::Impersonate(names), Self::Impersonate(others)) => names.contain_all(others),
            (Self::Keys { keys, write }, Self::Keys { keys: others, write: wanted }) => {
                (*write || !wanted) && keys.contain_all(others)
            }
            _ => self == other,
        }
    }
}

impl From<&str> for Names {
    fn from(name: &str) -> Self {
        Self(name.to_owned())
    }
}

impl Names {
    fn contain_all(&self, others: &Self) -> bool {
        self.0.strip_suffix('*').map_or(self == others, |beginning| others.0.starts_with(beginning))
    }

    /// The keys that a recipe keeps for them under this kind. `after` stands before each name.
    fn keys(&self, kind: &str, after: &str) -> Keys {
        Keys::prefix(match self.0.strip_suffix('*') {
            Some(beginning) => format!("\0{kind}\0{after}{beginning}"),
            None => format!("\0{kind}\0{after}{}\0", self.0),
        })
    }

    /// The keys of the streams with these names.
    fn streams(&self, write: bool) -> Vec<Grant> {
        let below = |kind: &str| match self
            .0
            .strip_suffix('*')
            .map(|beginning| format!("{STREAMS}{kind}/{beginning}"))
        {
            None => vec![Keys::prefix(format!("{STREAMS}{kind}/{}//", self.0))],
            // A second slash ends a name. So `chats//` is the stream `chats`, and not one of `chats/*`.
            Some(beginning) => match beginning.strip_suffix('/').filter(|_| self.0 != "*") {
                Some(name) => vec![
                    Keys::between(format!("{name}/"), format!("{name}//")),
                    Keys::between(format!("{name}/0"), format!("{name}0")),
                ],
                None => vec![Keys::prefix(beginning)],
            },
        };
        let about = match self.0.strip_suffix('*') {
            Some(beginning) => Keys::prefix(format!("{STREAMS}{ABOUT}/{beginning}")),
            None => Keys::one(format!("{STREAMS}{ABOUT}/{}", self.0)),
        };
        let keys = OF_STREAMS.iter().flat_map(|kind| below(kind)).chain([about]);
        let forks = below(FORKS).into_iter().map(|keys| Grant::Keys { keys, write: true });
        keys.map(|keys| Grant::Keys { keys, write }).chain(forks).collect()
    }
}

/// The keys in which gateways keep the numbers of a producer that appends to the log over HTTP.
pub fn http_numbers(producer: &str) -> impl Iterator<Item = Keys> {
    let stream = format!("{LOG}/{}", producer.replace('/', SLASH));
    let below = OF_STREAMS.map(|kind| Keys::prefix(format!("{STREAMS}{kind}/{stream}//")));
    below.into_iter().chain([Keys::one(format!("{STREAMS}{ABOUT}/{stream}"))])
}

/// The rule for the group or the capture whose lock or producer has this name, if one does.
fn of_owner(name: &str) -> Option<Rule> {
    let owner = |recipe: Recipe| Some(Rule::Use(recipe, name.strip_prefix(recipe.locks()?)?.into()));
    owner(Recipe::Group).or_else(|| owner(Recipe::Capture))
}

impl Rule {
    /// What it allows, piece by piece.
    #[must_use]
    pub fn grants(&self) -> Vec<Grant> {
        let keys = |prefix: &str, write| Grant::Keys { keys: Keys::prefix(prefix.to_owned()), write };
        let (recipe, names) = match self {
            Self::Admin => return vec![Grant::Everything],
            Self::ReadState => {
                // All keys of recipes, and those of no user.
                let keys = Keys::between(&b"\0"[..], &b"\x01"[..]);
                return vec![Grant::ReadState, Grant::Keys { keys, write: false }];
            }
            Self::ReadLog => return vec![Grant::ReadLog],
            Self::AppendLog => return [vec![Grant::AppendLog], Names::from(LOG).streams(true)].concat(),
            Self::Append(names) => {
                let numbers = Names(format!("{LOG}/{}", names.0.replace('/', SLASH)));
                return [vec![Grant::Producers(names.clone())], numbers.streams(true)].concat();
            }
            Self::Read(prefix) => return vec![keys(prefix, false)],
            Self::Write(prefix) => return vec![keys(prefix, true)],
            Self::ReadStream(names) => return names.streams(false),
            Self::WriteStream(names) => return names.streams(true),
            Self::Impersonate(names) => {
                // Who asks for others can see what they may do.
                let rules = Grant::Keys { keys: names.keys("access", ""), write: false };
                return vec![Grant::Impersonate(names.clone()), rules];
            }
            Self::Limit(..) => return Vec::new(),
            Self::Use(recipe, names) => (*recipe, names),
        };
        // A run of a job has a lock of its own, below that of the job. A partition of a group is a group below it.
        let below = (!names.0.ends_with('*')).then(|| Names(format!("{}/*", names.0)));
        let (owns, locks) = match (recipe, below) {
            (Recipe::Job, Some(runs)) => (vec![names.clone()], vec![runs]),
            (Recipe::Group, Some(partitions)) => {
                let all = vec![names.clone(), partitions];
                (all.clone(), all)
            }
            _ => (vec![names.clone()], vec![names.clone()]),
        };
        let own = owns.iter().flat_map(|names| recipe.kinds().iter().map(|kind| names.keys(kind, "")));
        let locks = recipe.locks().into_iter().flat_map(|after| {
            let kinds = Recipe::Lock.kinds().iter();
            kinds.flat_map(|kind| locks.iter().map(|names| names.keys(kind, after)))
        });
        let mut grants: Vec<_> = own.chain(locks).map(|keys| Grant::Keys { keys, write: true }).collect();
        if recipe == Recipe::Group {
            // Its guard lets only the working member write under the group's own name.
            grants.push(Grant::ReadLog);
            grants.extend(owns.iter().map(|names| Grant::Producers(Names(format!("consumer/{}", names.0)))));
        }
        if recipe == Recipe::Capture {
            grants.push(Grant::Producers(Names(format!("capture/{}", names.0))));
        }
        grants
    }

    /// The least rule that allows this.
    #[must_use]
    pub fn for_grant(grant: &Grant) -> Self {
        let (first, write) = match grant {
            Grant::Everything => return Self::Admin,
            Grant::ReadState => return Self::ReadState,
            Grant::ReadLog => return Self::ReadLog,
            Grant::AppendLog => return Self::AppendLog,
            Grant::Producers(names) => {
                return of_owner(&names.0).unwrap_or_else(|| Self::Append(names.clone()));
            }
            Grant::Impersonate(names) => return Self::Impersonate(names.clone()),
            Grant::Keys { keys: Keys::One(first) | Keys::Between { from: first, .. }, write } => {
                (first, *write)
            }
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
        let recipe = Recipe::ALL.into_iter().find(|recipe| recipe.kinds().contains(&&*kind));
        let is_prefix = matches!(grant, Grant::Keys { keys, .. } if *keys == Keys::prefix(first.clone()));
        let is_beginning = name.is_empty() || is_prefix && parts.next().is_none();
        let name = if is_beginning { format!("{name}*").into() } else { name };
        match recipe {
            // Who may use schedules can start commands on every machine.
            Some(Recipe::Cron) if !write => Self::ReadState,
            Some(Recipe::Lock) if let Some(rule) = of_owner(&name) => rule,
            Some(recipe) => Self::Use(recipe, Names(name.into_owned())),
            None if write => Self::Admin,
            None => Self::ReadState,
        }
    }

    /// The least rule for what touches keys of streams, the first of which is this one. None: it belongs to no stream.
    fn for_stream(first: &str, grant: &Grant) -> Option<Self> {
        let (kind, rest) = first.strip_prefix(STREAMS)?.split_once('/')?;
        let names = match (rest.split_once("//"), grant) {
            (Some((name, _)), _) if OF_STREAMS.contains(&kind) || kind == FORKS => name.to_owned(),
            (None, Grant::Keys { keys: Keys::One(_), .. }) if kind == ABOUT => rest.to_owned(),
            (None, _) if kind == ABOUT => format!("{rest}*"),
            _ => return None,
        };
        let reads = matches!(grant, Grant::Keys { write: false, .. }) || kind == FORKS;
        let producer = names.strip_prefix(LOG).and_then(|rest| rest.strip_prefix('/'));
        if let Some(producer) = producer {
            return Some(Self::Append(Names(producer.replace(SLASH, "/"))));
        }
        Some(match names {
            log if log == LOG => Self::AppendLog,
            names if reads => Self::ReadStream(Names(names)),
            names => Self::WriteStream(Names(names)),
        })
    }

    /// The keys of a client's other limits for the same, which a new limit replaces.
    #[must_use]
    pub fn replaces(&self, client: &str) -> Vec<Keys> {
        let Self::Limit(quota, _) = self else { return Vec::new() };
        let key = self.key(client);
        let all = [RULES, client.as_bytes(), b"\0limit ", quota.word().as_bytes()].concat();
        let (before, after) = ([&all[..], b":"].concat(), [&all[..], b";"].concat());
        vec![Keys::between(before, key.clone()), Keys::between([&key[..], b"\0"].concat(), after)]
    }

    /// The key that says that a client has this rule.
    #[must_use]
    pub fn key(&self, client: &str) -> Bytes {
        [RULES, client.as_bytes(), b"\0", self.to_string().as_bytes()].concat().into()
    }

    /// Reads such a key: the client, and its rule.
    #[must_use]
    pub fn of_key(key: &[u8]) -> Option<(&str, Self)> {
        let (client, rule) = str::from_utf8(key.strip_prefix(RULES)?).ok()?.split_once('\0')?;
        Some((client, rule.parse().ok()?))
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Admin => f.write_str("admin"),
            Self::ReadState => f.write_str("read state"),
            Self::ReadLog => f.write_str("read log"),
            Self::AppendLog => f.write_str("append log"),
            Self::Append(Names(names)) => write!(f, "append producer:{names}"),
            Self::Read(prefix) => write!(f, "read keys:{prefix}"),
            Self::Write(prefix) => write!(f, "write keys:{prefix}"),
            Self::Use(Recipe::Cron, _) => f.write_str("cron"),
            Self::Use(recipe, Names(names)) => write!(f, "{} {names}", recipe.word()),
            Self::ReadStream(Names(names)) => write!(f, "read stream:{names}"),
            Self::WriteStream(Names(names)) => write!(f, "write stream:{names}"),
            Self::Impersonate(Names(names)) => write!(f, "impersonate {names}"),
            Self::Limit(quota, most) => f.write_str(&quota.write(*most)),
        }
    }
}

impl FromStr for Rule {
    type Err = NoRule;

    fn from_str(text: &str) -> Result<Self, NoRule> {
        let no_rule = || NoRule(text.to_owned());
        let names = |names: &str| {
            let is_sound = !names.is_empty() && !names.contains(char::is_control);
            is_sound.then(|| Names(names.to_owned())).ok_or_else(no_rule)
        };
        let (word, on) = text.split_once(' ').unwrap_or((text, ""));
        Ok(match (word, on.split_once(':').unwrap_or((on, ""))) {
            ("admin", ("", "")) => Self::Admin,
            ("cron", ("", "")) => Self::Use(Recipe::Cron, Names(String::new())),
            ("read", ("state", "")) => Self::ReadState,
            ("read", ("log", "")) => Self::ReadLog,
            ("append", ("log", "")) => Self::AppendLog,
            ("append", ("producer", name)) => Self::Append(names(name)?),
            ("read", ("keys", prefix)) if !prefix.contains('\0') => Self::Read(prefix.to_owned()),
            ("write", ("keys", prefix)) if !prefix.contains('\0') => Self::Write(prefix.to_owned()),
            ("read", ("stream", name)) => Self::ReadStream(names(name)?),
            ("write", ("stream", name)) => Self::WriteStream(names(name)?),
            ("impersonate", _) => Self::Impersonate(names(on)?),
            ("limit", (word, most)) => {
                Quota::read(word, most).map(|(quota, most)| Self::Limit(quota, most)).ok_or_else(no_rule)?
            }
            _ => {
                let recipe = Recipe::ALL.into_iter().find(|recipe| recipe.word() == word);
                let recipe = recipe.filter(|recipe| *recipe != Recipe::Cron).ok_or_else(no_rule)?;
                Self::Use(recipe, names(on)?)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: [&str; 22] = [
        "admin",
        "read state",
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
    fn a_rule_is_read_as_it_is_written() {
        for text in RULES {
            let rule: Rule = text.parse().unwrap();
            assert_eq!(rule.to_string(), text);
            assert_eq!(Rule::of_key(&rule.key("billing")), Some(("billing", rule)));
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
            assert!(text.parse::<Rule>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_name_gives_no_right_to_names_that_only_begin_like_it() {
        let may_write = |rule: &str, key: &[u8]| {
            let grants = rule.parse::<Rule>().unwrap().grants();
            grants
                .iter()
                .any(|grant| matches!(grant, Grant::Keys { keys, write: true } if keys.contains(key)))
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
    fn a_producer_with_a_longer_name_is_another_one() {
        let covers =
            |names: &str, name: &str| Grant::Producers(names.into()).covers(&Grant::Producers(name.into()));
        assert!(covers("a", "a") && covers("a/*", "a/b") && covers("*", "a") && covers("a/*", "a/b*"));
        assert!(!covers("a", "ab") && !covers("a/*", "a") && !covers("a/b*", "a/*") && !covers("a", "a*"));
    }

    #[test]
    fn who_lacks_a_rule_is_told_which() {
        let lacks = |keys, write| Rule::for_grant(&Grant::Keys { keys, write }).to_string();
        assert_eq!(lacks(Keys::prefix("\0runs\0once/a/"), false), "job once/a/*");
        let one = |key: &'static [u8]| Keys::one(key);
        assert_eq!(lacks(one(b"invoices/7"), true), "write keys:invoices/7");
        assert_eq!(lacks(one(b"\0set-aside\0billing\0"), false), "group billing");
        assert_eq!(lacks(one(b"\0lock\0consumer/billing\0x"), true), "group billing");
        assert_eq!(
            Rule::for_grant(&Grant::Producers("consumer/billing".into())).to_string(),
            "group billing"
        );
        assert_eq!(lacks(Keys::prefix(&b"\0cron\0"[..]), false), "read state");
        assert_eq!(lacks(one(b"\0access\0x\0admin"), true), "admin");
        assert_eq!(lacks(Keys::prefix(&b"\0audit\0"[..]), false), "read state");
        assert_eq!(lacks(Keys::all(), false), "read keys:");
        assert_eq!(lacks(one(b"streams/about/chats/7"), false), "read stream:chats/7");
        assert_eq!(lacks(Keys::prefix("streams/about/chats/"), false), "read stream:chats/*");
        assert_eq!(lacks(Keys::prefix("streams/data/chats/7//0001/"), true), "write stream:chats/7");
        assert_eq!(lacks(one(b"streams/forks/a//0001/b//0002"), true), "read stream:a");
        assert_eq!(lacks(one(b"streams/about/__ds/log"), true), "append log");
        assert_eq!(lacks(one(b"streams/about/__ds/log/shop\x1feu"), true), "append producer:shop/eu");
        assert_eq!(lacks(one(b"streams/secrets"), true), "write keys:streams/secrets");
    }

    #[test]
    fn a_rule_for_a_stream_allows_what_it_takes_and_no_other_stream() {
        let may = |rule: &str, key: &str, write| {
            let wanted = Grant::Keys { keys: Keys::one(key.to_owned()), write };
            rule.parse::<Rule>().unwrap().grants().iter().any(|grant| grant.covers(&wanted))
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
