//! A topic for each table (`--topic-prefix`).
//!
//! A topic is only a label, so the records keep their producer, their order and their transaction with the position.
//! A table's topic is part of its stored schema, and changes with its name. A reader of one topic does not see the rest
//! of the log, so each topic gets its own record when its table is renamed, and when the database's history breaks.

use std::collections::BTreeSet;

use sequor_capture_state::{CdcSchema, CdcStatus};
use sequor_cli_common::exit_codes::{CliError, CliExitCode};
use sequor_client::{
    Client, Record,
    protocol::{check_parent_topic_name, limits::TOPIC_NAME_BYTES_MAX},
};
use serde_json::json;
use xxhash_rust::xxh3::xxh3_128;

use super::{catalog::Catalog, log_writer::CaptureWriter, table_schema::table_event_record};

/// Maximum length of a prefix in bytes. It leaves room for two identifiers of the maximum length.
const PREFIX_BYTES_MAX: usize = 127;

pub(super) fn parse_topic_prefix(text: &str) -> Result<String, String> {
    match check_parent_topic_name(text) {
        Ok(()) if text.len() <= PREFIX_BYTES_MAX => Ok(text.to_owned()),
        _ => Err(format!(
            "a prefix must have 1 to {PREFIX_BYTES_MAX} bytes, without spaces, control characters, `*` or `#`"
        )),
    }
}

/// Percent-encodes the characters that a topic name cannot have, the separator, and the escape character.
fn escape_for_topic(identifier: &str) -> String {
    let escape_char = |text: String| {
        if check_parent_topic_name(&text).is_ok() && text != "." && text != "%" {
            text
        } else {
            text.bytes().map(|byte| format!("%{byte:02X}")).collect()
        }
    };
    identifier.chars().map(String::from).map(escape_char).collect()
}

/// Returns the topic of a table. `name` is the table's qualified name, which starts with `namespace` and a dot.
///
/// Different tables get different topics. A name that is too long ends in `%%` and a hash, as no other name does.
pub(super) fn table_topic(prefix: &str, namespace: &str, name: &str) -> String {
    let topic = format!(
        "{prefix}.{}.{}",
        escape_for_topic(namespace),
        escape_for_topic(&name[namespace.len() + 1..])
    );
    if topic.len() <= TOPIC_NAME_BYTES_MAX {
        return topic;
    }
    let hash = format!("%%{:032x}", xxh3_128(topic.as_bytes()));
    topic[..topic.floor_char_boundary(TOPIC_NAME_BYTES_MAX - hash.len())].to_owned() + &hash
}

/// Returns the last record for a table's `old` topic, if its `new` schema has another one.
pub(super) fn topic_rename_record(old: &CdcSchema, new: &CdcSchema) -> Option<Record> {
    (old.topic.is_some() && old.topic != new.topic)
        .then(|| table_event_record("renamed", old, json!({ "to": new.name, "topic": new.topic })))
}

/// Buffers a copy of a record about the whole capture for the topic of each table.
pub(super) async fn broadcast_to_table_topics(
    writer: &mut CaptureWriter<'_>,
    record: &Record,
) -> Result<(), CliError> {
    let topics: BTreeSet<_> =
        writer.tables_by_oid().values().filter_map(|it| it.schema.topic.clone()).collect();
    for topic in topics {
        writer.push(&record.clone().with_topic(topic)).await?;
    }
    Ok(())
}

/// Fails if a new capture would share its topics with another one, because their readers could get a change twice.
/// `is_recreated` says whether a capture with the same name existed: a `new-history` record then follows its records.
pub(super) async fn ensure_topics_are_unused(
    client: &Client,
    prefix: &str,
    catalog: &Catalog,
    others: &[CdcStatus],
    is_recreated: bool,
) -> Result<(), CliError> {
    let in_use = |what: String| {
        Err(CliExitCode::Precondition.with_message(format!("{what}: pass a different --topic-prefix")))
    };
    if let Some(other) = others.iter().find(|it| it.capture.topic_prefix.as_deref() == Some(prefix)) {
        return in_use(format!("the capture {} already has the prefix {prefix}", other.capture.name));
    }

    for table in catalog.tables.iter().filter(|_| !is_recreated) {
        let topic = table_topic(prefix, &table.namespace, &table.name);
        if client.topics().get(&topic).await?.is_some_and(|topic| topic.record_count() > 0) {
            return in_use(format!("the topic {topic} already has records"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(prefix: &str, namespace: &str, table: &str) -> String {
        table_topic(prefix, namespace, &format!("{namespace}.{table}"))
    }

    #[test]
    fn only_forbidden_and_ambiguous_characters_are_escaped() {
        assert_eq!(topic("eu.shop", "public", "Größe_2/a-b"), "eu.shop.public.Größe_2/a-b");
        assert_eq!(topic("shop", "a.b", "c *%\n\u{a0}"), "shop.a%2Eb.c%20%2A%25%0A%C2%A0");
        let longest = "x".repeat(63);
        assert!(!topic(&"p".repeat(PREFIX_BYTES_MAX), &longest, &longest).contains('%'));
    }

    #[test]
    fn different_tables_get_different_valid_topics() {
        let mut names = ["a", "a.a", "a.", ".a", "a a", "a%20a", "*", "%%"].map(String::from).to_vec();
        names.extend([" ".repeat(62) + "a", " ".repeat(62) + "b", "ä".repeat(63), "ä".repeat(62) + "b"]);
        let topics: BTreeSet<_> =
            names.iter().flat_map(|namespace| names.iter().map(|it| topic("shop", namespace, it))).collect();
        assert_eq!(topics.len(), names.len() * names.len());
        assert!(topics.iter().all(|topic| check_parent_topic_name(topic).is_ok()));
    }
}
