//! The wire protocol between clients and brokers: the messages and their encoding.
//!
//! | module | contents |
//! |---|---|
//! | `ops/` | the requests and responses, one file per operation |
//! | `message.rs`, `error.rs` | the handshake and the context of every request; the reasons for a rejection |
//! | `invalid_request.rs`, `membership_error.rs` | the details of some rejections |
//! | `frame.rs`, `frame_body.rs`, `encoding.rs`, `byte_array_serde.rs` | framing; message and value encoding |
//! | `record.rs`, `batch.rs`, `compression.rs`, `stored_batch.rs` | records, batches, compression, stored batches |
//! | `topic.rs` | topics: their names, retention and errors |
//! | `staging.rs` | staged transactions: their owners, actions and errors |
//! | `kv.rs`, `key_ranges.rs`, `fence_scope.rs` | keys, values and range queries; range sets; the scope of a fence |
//! | `into_bytes.rs` | the types that are accepted as keys and values |
//! | `record_filter_index.rs` | matching a batch against many filters |
//! | `stored/` | the layout of reserved keys, versioned values, and the values that the brokers read |
//! | `acl/` | ACL rules and quotas |
//! | `backup.rs` | the backup file format |
//! | `relay.rs` | the request for a tunnel to a member, and its response |
//! | `ids.rs` | integer and id types: offset, sequence number, epoch, fencing token, … |
//! | `limits.rs`, `limited_resources.rs` | all limits, with their units; the resources that have cluster-wide limits |
//!
//! This crate does not depend on the client library, so a broker can use it alone.

mod acl;
pub mod backup;
pub mod batch;
pub mod byte_array_serde;
mod compression;
pub mod encoding;
mod error;
mod fence_scope;
pub mod frame;
mod frame_body;
mod host_name;
mod ids;
mod into_bytes;
mod invalid_request;
mod key_ranges;
mod kv;
mod limited_resources;
pub mod limits;
mod membership_error;
mod message;
pub mod ops;
pub mod partition;
mod record;
mod record_filter_index;
pub mod relay;
mod staging;
pub mod stored;
pub mod stored_batch;
mod timestamps;
mod topic;

pub use acl::{
    ADMINISTRATOR, AclPermission, AclRule, NamePattern, ParseAclRuleError, QuotaKind, TopicAccess, any_kind,
};
pub use compression::CompressionCodec;
pub use error::*;
pub use fence_scope::FenceScope;
pub use host_name::parse_host_name_and_port;
pub use ids::*;
pub use into_bytes::{IntoBytes, IntoTopicName};
pub use invalid_request::{InvalidRequestPart, ProtocolFeature};
pub use key_ranges::KeyRanges;
pub use kv::{KeyPage, KeyRange, KeyValue, RangeQuery};
pub use limited_resources::{LimitedResourceKind, ResourceUsage};
pub use membership_error::MembershipError;
pub use message::*;
pub use ops::*;
pub use record_filter_index::{FilterSet, MatchedRecordOffsets, entries_prefixing};
pub use staging::{StagedAction, TransactionError, TransactionOwner, check_transaction_timeout};
pub use stored::{
    AUDIT_ENTRIES_MAX, AuditEntry, ConsumerGroupState, GROUP_HEADER, InitialBacklogCount,
    ProcessedRecordCounts,
};
pub use stored_batch::{BatchLocation, BatchPosition, StoredBatch, TopicPosition};
pub use topic::{
    RetentionRule, SUBTOPIC_SEPARATOR, TopicErasure, TopicError, TopicInfo, TopicPrefix, TopicRetention,
    UNNAMED_TOPIC, check_parent_topic_name, check_topic_name, parent_or_own_name,
};
