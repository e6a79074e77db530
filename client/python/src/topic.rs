//! Conversions of topics, their retention and their errors from and to Python.

use std::error::Error;

use sequor_client::{
    CallError, ConsumerError, LoadTopicError, RetentionScope, ShorteningPolicy, TopicRetention,
    protocol::{Rejection, TopicError, TopicInfo},
};

use crate::error::{BindingError, ExceptionKind, rejection};

/// A topic's own limits: the age in milliseconds, and the size in bytes. `None` inherits them.
pub(crate) type RetentionTuple = Option<(Option<u64>, Option<u64>)>;

pub(crate) fn to_retention(limits: RetentionTuple) -> TopicRetention {
    limits.map_or(TopicRetention::Inherited, |(age_ms, bytes)| TopicRetention::Own { age_ms, bytes })
}

pub(crate) fn to_retention_tuple(retention: TopicRetention) -> RetentionTuple {
    (retention != TopicRetention::Inherited).then(|| (retention.age_limit_ms(), retention.size_limit_bytes()))
}

pub(crate) fn to_shortening_policy(shorten: bool) -> ShorteningPolicy {
    if shorten { ShorteningPolicy::Allow } else { ShorteningPolicy::Reject }
}

/// Converts the name of a topic, or a prefix followed by `*`.
pub(crate) fn to_retention_scope(pattern: &str) -> RetentionScope {
    match pattern.strip_suffix('*') {
        Some(prefix) => RetentionScope::Prefix(prefix.to_owned()),
        None => RetentionScope::Topic(pattern.to_owned()),
    }
}

/// The fields of a `pysequor.Topic`: name, first offset, end offset, own retention, bytes, time of the last write,
/// effective retention, the pattern of the rule that applies, and id.
type TopicTuple = (String, u64, u64, RetentionTuple, u64, Option<u64>, RetentionTuple, Option<String>, u64);

pub(crate) fn to_topic_tuple(topic: TopicInfo) -> TopicTuple {
    let own = to_retention_tuple(topic.retention);
    let effective = to_retention_tuple(topic.effective_retention);
    let rule = own.is_none().then(|| format!("{}*", topic.retention_rule.prefix));
    (
        topic.display_name(),
        topic.first.0,
        topic.end.0,
        own,
        topic.bytes,
        topic.last_write_ms,
        effective,
        rule,
        topic.id.0,
    )
}

/// Converts an error that the topic's name or state has caused.
fn from_rejection(error: &(dyn Error + 'static)) -> Option<BindingError> {
    let kind = match rejection(error)? {
        Rejection::Topic { reason: TopicError::InvalidName, .. } => ExceptionKind::Value,
        Rejection::Topic { .. } | Rejection::TopicInUse { .. } | Rejection::OffsetOutOfRange { .. } => {
            ExceptionKind::Conflict
        }
        _ => return None,
    };
    Some(BindingError::from_error(kind, error))
}

pub(crate) fn from_describe(error: CallError) -> BindingError {
    from_rejection(&error).unwrap_or_else(|| BindingError::from_read(error))
}

pub(crate) fn from_change(error: CallError) -> BindingError {
    from_rejection(&error).unwrap_or_else(|| BindingError::from_write(error.outcome(), &error))
}

pub(crate) fn from_trim(error: ConsumerError) -> BindingError {
    match error {
        ConsumerError::Unprocessed(_) => BindingError::from_error(ExceptionKind::Conflict, &error),
        ConsumerError::Call(error) => from_change(error),
        // Reading the groups has failed, which precedes the trim.
        _ => BindingError::from_error(ExceptionKind::NotWritten, &error),
    }
}

pub(crate) fn from_load(error: LoadTopicError) -> BindingError {
    match error {
        LoadTopicError::Call(error) => from_describe(error),
        LoadTopicError::Tail(error) => error.into(),
        // This is not a `Conflict`, after which a caller would load the topic again.
        _ => BindingError::from_error(ExceptionKind::Error, &error),
    }
}
