//! The settings of a Kafka topic that have no effect in sequor. `config.rs` has those that select the retention.
//!
//! A setting that only tunes Kafka is harmless, and accepts what Kafka accepts. One that would change which records are
//! accepted or what consumers receive accepts only sequor's behaviour. Source: `LogConfig` of Kafka 4.4.

use kafka_protocol::ResponseError;
use sequor_client::protocol::limits::BATCH_BYTES_MAX;

use self::Values::{Any, Between, OneOf, Ratio};
use crate::kafka::{
    error::{KafkaError, Result},
    wire::record_batch::TIMESTAMP_AHEAD_MS_MAX,
};

/// The accepted values of a setting.
#[derive(Clone, Copy, Debug)]
enum Values {
    /// The integers in an inclusive range.
    Between(i64, i64),
    /// The numbers from 0 to 1.
    Ratio,
    OneOf(&'static [&'static str]),
    Any,
}

const BOOLEAN: Values = OneOf(&["true", "false"]);
const NO_LIMIT: Values = at_least(i64::MAX);

const fn at_least(min: i64) -> Values {
    Between(min, i64::MAX)
}

const HARMLESS_SETTINGS: &[(&str, Values)] = &[
    ("compression.gzip.level", Between(-1, 9)),
    ("compression.lz4.level", Between(1, 17)),
    ("compression.type", OneOf(&["producer", "uncompressed", "gzip", "lz4", "snappy", "zstd"])),
    ("compression.zstd.level", Between(-131_072, 22)),
    ("delete.retention.ms", at_least(0)),
    ("errors.deadletterqueue.group.enable", BOOLEAN),
    ("file.delete.delay.ms", at_least(0)),
    ("flush.messages", at_least(1)),
    ("flush.ms", at_least(0)),
    ("follower.replication.throttled.replicas", Any),
    ("index.interval.bytes", at_least(0)),
    ("leader.replication.throttled.replicas", Any),
    ("local.retention.bytes", at_least(-2)),
    ("local.retention.ms", at_least(-2)),
    ("min.cleanable.dirty.ratio", Ratio),
    ("min.compaction.lag.ms", at_least(0)),
    ("min.insync.replicas", at_least(1)),
    ("preallocate", BOOLEAN),
    ("remote.copy.lag.bytes", at_least(-1)),
    ("remote.copy.lag.ms", at_least(-1)),
    ("remote.log.copy.disable", BOOLEAN),
    ("remote.log.delete.on.disable", BOOLEAN),
    ("segment.bytes", at_least(1)),
    ("segment.index.bytes", at_least(4)),
    ("segment.jitter.ms", at_least(0)),
    ("segment.ms", at_least(1)),
    ("unclean.leader.election.enable", BOOLEAN),
];

const FIXED_SETTINGS: &[(&str, Values)] = &[
    // This setting promises that old values are erased in time (KIP-354).
    ("max.compaction.lag.ms", NO_LIMIT),
    ("max.decompressed.message.bytes", at_least(BATCH_BYTES_MAX as i64)),
    ("max.message.bytes", Between(1_000_000, BATCH_BYTES_MAX as i64)),
    ("message.timestamp.after.max.ms", Between(TIMESTAMP_AHEAD_MS_MAX, TIMESTAMP_AHEAD_MS_MAX)),
    ("message.timestamp.before.max.ms", NO_LIMIT),
    ("message.timestamp.type", OneOf(&["CreateTime"])),
    ("remote.storage.enable", OneOf(&["false"])),
];

impl Values {
    fn contains(self, value: &str) -> bool {
        match self {
            Between(min, max) => value.parse().is_ok_and(|number: i64| (min..=max).contains(&number)),
            Ratio => value.parse().is_ok_and(|number: f64| (0.0..=1.0).contains(&number)),
            OneOf(values) => values.iter().any(|accepted| accepted.eq_ignore_ascii_case(value)),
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
            Any => "any text".into(),
        }
    }
}

/// Returns `InvalidConfig` unless sequor can ignore this setting.
pub(super) fn check_setting(name: &str, value: &str) -> Result<()> {
    let find = |table: &[(&str, Values)]| table.iter().find(|(known, _)| *known == name).map(|it| it.1);
    let text = match (find(HARMLESS_SETTINGS), find(FIXED_SETTINGS)) {
        (Some(values), _) | (_, Some(values)) if values.contains(value) => return Ok(()),
        (Some(values), _) => format!("{name} is `{value:.100}`: expected {}", values.describe()),
        (_, Some(values)) => {
            format!("{name} is `{value:.100}`, but sequor supports only {}", values.describe())
        }
        (None, None) => format!("a topic has no setting `{name:.100}`"),
    };
    Err(KafkaError::new_logged(ResponseError::InvalidConfig, text))
}
