//! The types, defaults and accepted values of a Kafka topic's settings. `config.rs` has those of the retention.
//!
//! A setting that only tunes Kafka is harmless, and accepts what Kafka accepts. One that changes which records are
//! accepted or what consumers receive either takes effect, or accepts only sequor's behaviour. Source: `LogConfig` of
//! Kafka 4.4.

use kafka_protocol::ResponseError;
use sequor_client::protocol::limits::BATCH_BYTES_MAX;

use self::{
    ConfigType::{Boolean, Double, Int, List, Long, Text},
    Values::{Any, Between, OneOf, Ratio, TrueOrFalse},
};
use crate::kafka::{
    error::{KafkaError, Result},
    wire::record_batch::TIMESTAMP_AHEAD_MS_MAX,
};

/// The type of a setting, with its number in `DescribeConfigs` (KIP-569).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConfigType {
    Unknown = 0,
    Boolean = 1,
    Text = 2,
    Int = 3,
    Long = 5,
    Double = 6,
    List = 7,
}

/// The name, the type, the default and the accepted values of a setting.
type Setting = (&'static str, ConfigType, &'static str, Values);

/// The accepted values of a setting.
#[derive(Clone, Copy, Debug)]
enum Values {
    /// The integers in an inclusive range.
    Between(i64, i64),
    /// The numbers from 0 to 1.
    Ratio,
    OneOf(&'static [&'static str]),
    TrueOrFalse,
    Any,
}

const LONG_MAX: &str = "9223372036854775807";
const NO_LIMIT: Values = at_least(i64::MAX);

const fn at_least(min: i64) -> Values {
    Between(min, i64::MAX)
}

const HARMLESS_SETTINGS: &[Setting] = &[
    ("compression.gzip.level", Int, "-1", Between(-1, 9)),
    ("compression.lz4.level", Int, "9", Between(1, 17)),
    (
        "compression.type",
        Text,
        "producer",
        OneOf(&["producer", "uncompressed", "gzip", "lz4", "snappy", "zstd"]),
    ),
    ("compression.zstd.level", Int, "3", Between(-131_072, 22)),
    ("delete.retention.ms", Long, "86400000", at_least(0)),
    ("errors.deadletterqueue.group.enable", Boolean, "false", TrueOrFalse),
    ("file.delete.delay.ms", Long, "60000", at_least(0)),
    ("flush.messages", Long, LONG_MAX, at_least(1)),
    ("flush.ms", Long, LONG_MAX, at_least(0)),
    ("follower.replication.throttled.replicas", List, "", Any),
    ("index.interval.bytes", Int, "4096", at_least(0)),
    ("leader.replication.throttled.replicas", List, "", Any),
    ("local.retention.bytes", Long, "-2", at_least(-2)),
    ("local.retention.ms", Long, "-2", at_least(-2)),
    ("min.cleanable.dirty.ratio", Double, "0.5", Ratio),
    ("min.compaction.lag.ms", Long, "0", at_least(0)),
    ("min.insync.replicas", Int, "1", at_least(1)),
    ("preallocate", Boolean, "false", TrueOrFalse),
    ("remote.copy.lag.bytes", Long, "-1", at_least(-1)),
    ("remote.copy.lag.ms", Long, "0", at_least(-1)),
    ("remote.log.copy.disable", Boolean, "false", TrueOrFalse),
    ("remote.log.delete.on.disable", Boolean, "false", TrueOrFalse),
    ("segment.bytes", Int, "1073741824", at_least(1)),
    ("segment.index.bytes", Int, "10485760", at_least(4)),
    ("segment.jitter.ms", Long, "0", at_least(0)),
    ("segment.ms", Long, "604800000", at_least(1)),
    ("unclean.leader.election.enable", Boolean, "false", TrueOrFalse),
];

/// The settings of [`BatchRules`](crate::kafka::wire::record_batch::BatchRules).
const APPLIED_SETTINGS: &[Setting] = &[
    ("max.message.bytes", Int, "1114112", Between(0, i32::MAX as i64)),
    ("message.timestamp.type", Text, "CreateTime", OneOf(&["CreateTime", "LogAppendTime"])),
];
const _: () = assert!(BATCH_BYTES_MAX == 1_114_112, "the defaults state this limit");

const FIXED_SETTINGS: &[Setting] = &[
    // This setting promises that old values are erased in time (KIP-354).
    ("max.compaction.lag.ms", Long, LONG_MAX, NO_LIMIT),
    ("max.decompressed.message.bytes", Int, "1114112", at_least(BATCH_BYTES_MAX as i64)),
    (
        "message.timestamp.after.max.ms",
        Long,
        "3600000",
        Between(TIMESTAMP_AHEAD_MS_MAX, TIMESTAMP_AHEAD_MS_MAX),
    ),
    ("message.timestamp.before.max.ms", Long, LONG_MAX, NO_LIMIT),
    ("remote.storage.enable", Boolean, "false", OneOf(&["false"])),
];

impl Values {
    fn contains(self, value: &str) -> bool {
        match self {
            Between(min, max) => value.parse().is_ok_and(|number: i64| (min..=max).contains(&number)),
            Ratio => value.parse().is_ok_and(|number: f64| (0.0..=1.0).contains(&number)),
            OneOf(values) => values.contains(&value),
            TrueOrFalse => ["true", "false"].iter().any(|accepted| accepted.eq_ignore_ascii_case(value)),
            Any => true,
        }
    }

    fn describe(self) -> String {
        match self {
            Between(min, max) if min == max => min.to_string(),
            Between(min, i64::MAX) => format!("a number of at least {min}"),
            Between(min, max) => format!("a number from {min} to {max}"),
            Ratio => "a number from 0 to 1".into(),
            OneOf(values) => values.join(" or "),
            TrueOrFalse => "true or false".into(),
            Any => "any text".into(),
        }
    }
}

fn all_settings() -> impl Iterator<Item = &'static Setting> {
    [HARMLESS_SETTINGS, APPLIED_SETTINGS, FIXED_SETTINGS].into_iter().flatten()
}

/// Returns the name and the default of each setting.
pub(super) fn defaults() -> impl Iterator<Item = (&'static str, &'static str)> {
    all_settings().map(|(name, _, default, _)| (*name, *default))
}

/// Returns the type of any setting of a topic.
pub(super) fn config_type(name: &str) -> ConfigType {
    match name {
        "cleanup.policy" => List,
        "retention.ms" | "retention.bytes" => Long,
        _ => all_settings().find(|(known, ..)| *known == name).map_or(ConfigType::Unknown, |it| it.1),
    }
}

/// Returns `InvalidConfig` unless sequor applies this value, or can ignore it.
pub(super) fn check_setting(name: &str, value: &str) -> Result<()> {
    let is_named = |(known, ..): &&Setting| *known == name;
    let text = match all_settings().find(is_named) {
        Some((.., values)) if values.contains(value) => return Ok(()),
        Some((.., values)) if FIXED_SETTINGS.iter().any(|it| is_named(&it)) => {
            format!("{name} is `{value:.100}`, but sequor supports only {}", values.describe())
        }
        Some((.., values)) => format!("{name} is `{value:.100}`: expected {}", values.describe()),
        None => format!("a topic has no setting `{name:.100}`"),
    };
    Err(KafkaError::new_logged(ResponseError::InvalidConfig, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Consoles and mirrors send back the settings that they have read.
    #[test]
    fn each_default_is_accepted() {
        for (name, default) in defaults() {
            check_setting(name, default).unwrap();
        }
    }
}
