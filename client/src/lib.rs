//! The client library of sequor, a Kafka-style replicated log for exactly-once sequencing.
//!
//! This program writes 1,000 orders, and one invoice for each. Start several copies, and kill any of them or the
//! leading broker: the others continue, and the log has each order and each invoice once, in order.
//!
//! ```no_run
#![doc = include_str!("../examples/orders.rs")]
//! ```
//!
//! It needs `tokio` with the features `macros` and `rt-multi-thread`, and a cluster: `sequor dev` starts one that
//! [`Config::find`] finds from the same directory.
//!
//! | to | use |
//! |---|---|
//! | append records with an idempotent producer | [`Producer`] |
//! | let one of several processes write, and another continue after it | [`Client::elected_producer`] |
//! | append a list of records once, however often the program runs | [`Client::append_once`] |
//! | read a topic or the whole log from an offset | [`Tail`] |
//! | process each record once, with committed offsets | [`HandlerLoop`], or a [`Consumer`] that commits by itself |
//! | allocate ids or key ranges | [`IdSequence`] |
//! | read, compare-and-set and watch keys | [`Kv`] |
//! | hold a lock with a fencing token | [`Lock`] |
//! | administer the cluster | [`Topics`], [`Groups`], [`Producers`], [`Locks`], [`Acls`], [`ClusterAdmin`] |
//!
//! # Guarantees
//!
//! * Every acknowledged batch is on stable storage on a quorum of the brokers. The batch is in the log exactly once, at
//!   the offsets that the append returned.
//! * Every call ends within its timeout with one of three outcomes: done, definitely not done (with the reason), or
//!   *unknown*. The library never reports an unknown outcome as a failure.
//! * A leader change loses, duplicates and reorders nothing. The application sees only a delay.
//! * A [`Tail`] delivers every record once and in order. It verifies the checksum that the record's producer computed.
//!
//! An error's [`ErrorKind`] says what to do next. Every write error also has a [`WriteOutcome`]: done, not done, partly
//! done, or unknown.
//!
//! The library logs with `tracing`. If it has had no leader for a second, it logs one warning with the target
//! `sequor_client::outage`. [`Client::stats`] returns its counters. Without a `tracing` subscriber, these warnings go
//! to stderr: records are still queued at exit, a write of a dropped producer has failed, a consumer waits for an
//! unknown producer or skips trimmed records, or a task is restarted.
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | the crate root | the async API on tokio and quinn: [`Client`], [`Producer`], [`Tail`], [`Kv`], [`Lock`] |
//! | [`backup`] | backups of a running cluster |
//! | [`stored`] | reserved keys, versioned values and health reports, for extensions |
//! | `testing` | a cluster for the tests of an application, with the feature `testing` |
//!
//! The async API and [`backup`] need the feature `driver`.

// The documentation of `Client` lists its methods in the order of these modules.
#[cfg(feature = "driver")]
mod client;
#[cfg(feature = "driver")]
mod records;

#[cfg(feature = "driver")]
pub mod backup;
#[doc(hidden)]
pub mod core;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzz;
#[cfg(feature = "driver")]
mod groups;
#[cfg(feature = "driver")]
mod keys;
#[cfg(feature = "driver")]
mod locks;
#[cfg(feature = "driver")]
#[doc(hidden)]
pub mod network;
#[cfg(feature = "driver")]
pub mod stored;
#[cfg(feature = "testing")]
pub mod testing;

#[cfg(feature = "driver")]
mod acl_admin;
#[cfg(feature = "driver")]
mod cluster_admin;
#[cfg(feature = "driver")]
mod config;
#[cfg(feature = "driver")]
mod context_file;
#[cfg(feature = "driver")]
mod error;
#[cfg(feature = "driver")]
mod error_kind;
#[cfg(feature = "driver")]
mod health;
#[cfg(feature = "driver")]
mod id_sequence;
#[cfg(feature = "driver")]
mod platform;
#[cfg(feature = "driver")]
pub mod recovery;
#[cfg(feature = "driver")]
mod stats;
#[cfg(feature = "driver")]
mod terms;
#[cfg(feature = "driver")]
mod warning;
#[cfg(feature = "driver")]
mod write_outcome;

/// The interface with which sequor's own programs run a [`HandlerLoop`]. It is not part of the stable API.
#[cfg(feature = "driver")]
#[doc(hidden)]
pub mod processor {
    pub use crate::groups::handler_loop::{
        active_term::ActiveTerm,
        attempt::Attempt,
        processor::{AttemptError, FailureAction, FailureCause, FailureReport, OutageEvidence, Processor},
    };
}

#[doc(inline)]
pub use core::{SubscriptionFailure, Transaction};

// The wire protocol is for sequor's own programs. It is not part of the stable API.
#[doc(hidden)]
pub use sequor_protocol as protocol;
#[cfg(feature = "driver")]
pub use sequor_transport::address::Address;
#[cfg(feature = "driver")]
#[doc(hidden)]
pub use warning::format_error_chain;

#[doc(inline)]
pub use self::protocol::{
    Acks, AclRule, AuditEntry, BatchMetadata, BrokerId, ClusterId, Compare, CompareOp, CompressionCodec,
    ConsumerGroupState, DeletionEstimate, Epoch, FailedCompare, FeatureLevelError, FenceScope, FenceStatus,
    GroupLag, HashPartition, Instance, IntoBytes, IntoTopicName, InvalidRequestPart, KeyChange, KeyPage,
    KeyRange, KeyValue, LeaseId, LimitedResourceKind, LogBounds, Member, MembershipError, NamePattern,
    Offset, OffsetSpan, Op, OpResult, ParseAclRuleError, ProcessedRecordCounts, ProducerId, ProducerInfo,
    ProducerPage, ProtocolFeature, QuotaKind, RangeQuery, RangeResult, ReadConsistency, RecordFilter,
    Rejection, RemovalId, RetentionPreview, RetentionRule, RetentionScope, Revision, SegmentResourceKind,
    Sequence, SequenceOutcome, StagedAction, Timeline, Token, TopicAccess, TopicErasure, TopicError, TopicId,
    TopicInfo, TopicRecordCounts, TopicRetention, TransactionError, TransactionId, TransactionInfo,
    TransactionOwner, TransactionResult, WatchQuery,
    batch::{BatchPushError, Header, Record, RecordRef},
};
#[cfg(feature = "driver")]
pub use self::{
    acl_admin::{AclError, Acls, UsedProducers},
    client::Client,
    cluster_admin::ClusterAdmin,
    config::{Config, CongestionControl, ContextFile, ContextFileBroker, ContextFileError, TlsFiles},
    error::{AppendError, CallError, ConnectError, OpenProducerError, TailError, TooManySubscriptions},
    error_kind::ErrorKind,
    groups::{
        consumer::Consumer,
        consumer_builder::ConsumerBuilder,
        consumer_terms::ConsumerTerms,
        consumer_transaction::ConsumerTransaction,
        dead_letter::{DeadLetter, DeadLetters},
        error::ConsumerError,
        group::Groups,
        handler_loop::{
            HandlerLoop, HandlerLoopSummary,
            error::{HandlerError, HandlerLoopError},
        },
        partitions::PartitionedConsumer,
        trim::{TrimResult, UnprocessedPolicy, UnprocessedRecords},
    },
    health::ConnectionHealth,
    id_sequence::{
        IdAllocator, IdReservation, IdSequence, IdSequenceError, IdSequenceInfo, IdSequenceOptions,
        IdSequenceStatus,
    },
    keys::{
        backoff::CasBackoff,
        kv::{CasResult, Kv, KvError},
        watch::{WatchEvent, Watcher},
    },
    locks::{
        fence::Fences,
        holder_watcher::HolderWatcher,
        lease::{Lease, LeaseValidity, Leases},
        lock::{Lock, LockBuilder, LockError, LockQueueEntry},
        lock_admin::Locks,
        lock_watcher::{LockChange, LockChangeKind, LockChangeWatcher},
        shared_lease::SharedLeaseLock,
        stale_holder_reports::StaleLockHolder,
        token_validator::{ExclusiveAccessGuard, TokenValidator, TokenValidatorError},
    },
    network::tunnel::{CarrierKind, RelayRoute},
    network::{
        connection_error::BrokerConnectionError,
        tls::{TlsError, TlsPem, TlsSource},
    },
    records::{
        append_once::{AppendOnceError, AppendOnceResult},
        append_result::{AppendAck, LostRecordRange},
        elected_producer::{ElectedProducer, ElectedProducerBuilder, ElectionError},
        loaded_topic::{LoadTopicError, LoadedTopic},
        open_transaction::OpenTransaction,
        producer::{AckFuture, Producer},
        producer_admin::Producers,
        producer_builder::ProducerBuilder,
        producer_terms::ProducerTerms,
        resume_verifier::{BatchMismatch, ResumeVerifier},
        retention::ShorteningPolicy,
        tail::Tail,
        tail_batch::TailBatch,
        tail_record::{RecordTopic, TailRecord},
        topics::Topics,
        transaction_admin::Transactions,
    },
    stats::ClientStats,
    stored::Listing,
    terms::TermOutcome,
    write_outcome::WriteOutcome,
};
