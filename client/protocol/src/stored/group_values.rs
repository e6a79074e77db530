//! The values of a consumer group apart from its offset: the application's state, and dead letters.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::StoredValue;
use crate::Offset;

/// The bytes that an application commits together with a group's offset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplicationState(pub Bytes);

impl StoredValue for ApplicationState {
    const FORMAT: u8 = 1;
}

/// The value of a dead letter's main key.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredDeadLetter {
    /// Why the record was not processed.
    pub reason: String,
    /// When the record was dead-lettered, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The name of the record's producer.
    pub producer: String,
    /// The record's topic, topic offset and log offset.
    pub topic: Option<(String, Offset, Offset)>,
    /// The record encoded as a single-record batch, or the start of that batch.
    pub batch: Bytes,
    /// Whether the overflow key holds the rest of the batch.
    pub has_overflow: bool,
}

impl StoredValue for StoredDeadLetter {
    const FORMAT: u8 = 1;
}

/// The rest of a dead letter's batch.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeadLetterOverflow(pub Bytes);

impl StoredValue for DeadLetterOverflow {
    const FORMAT: u8 = 1;
}
