//! The operations that a client can request. Each has a request type and a file.
//!
//! Each operation's file defines its request, its response and its stateless validation. The file with the same name in
//! `broker/state/src/ops` implements the operation. If there is no such file, the operation needs more than the state
//! machine, such as the log: search `broker/src` for `Request::` and its name.
//!
//! The table at the end of this module assigns each operation its opcode on the wire. It generates
//! [`Request`], [`Response`], their encoding, and the response types of `Client::call`.

mod annotate_producer;
mod append;
mod backup_chunk;
mod broker_stats;
mod change_member;
mod change_topic;
mod get_end_offset;
mod get_status;
mod health;
mod keep_alive;
mod key_version_retention;
mod list_fences;
mod list_groups;
mod list_leases;
mod list_members;
mod list_producers;
mod list_retention_rules;
mod list_topics;
mod list_transactions;
mod open_producer;
mod open_session;
mod preview_retention;
mod query_or_abort_sequence;
mod raise_feature_level;
mod range;
mod release_resources;
mod retire_producer;
mod revoke_session;
mod set_retention_rule;
mod stage;
mod subscribe;
mod trim;
mod txn;
mod watch;

use std::fmt::Debug;

pub use annotate_producer::{AnnotateRequest, NOTE_BYTES_MAX};
pub use append::{Acks, AppendRequest, AppendResponse, OffsetSpan};
pub use backup_chunk::{BackupChunkRequest, BackupChunkResponse, CheckpointChunk, LogChunk};
pub use broker_stats::{BrokerActivityStats, BrokerRates, LatencySummary};
use bytes::BytesMut;
pub use change_member::{ChangeMemberRequest, MemberChange};
pub use change_topic::{ChangeTopicRequest, TopicChange};
pub use get_end_offset::{GetEndRequest, LogBounds, OffsetSpec};
pub use get_status::{
    BrokerCounters, BrokerStatus, DivergedFollower, FeatureLevels, GetStatusRequest, GetStatusResponse,
    RaftRole, StateHash,
};
pub use health::{
    BrokerHealth, BrokerReadiness, CertificateExpiry, CertificateKind, ClockStatus, ConnectionRejectReason,
    ConnectionStats, DiskSpace, DuplicateProcess, LogPin, LogPinHolder, OperationPanicCount,
    RejectedClientStats, RejectedPeer, RetentionStatus, SegmentResourceKind, SpacePressure, SpaceStatus,
};
pub use keep_alive::{KeepAliveRequest, KeepAliveResponse};
pub use key_version_retention::{RetainRequest, RetainResponse};
pub use list_fences::{FenceStatus, ListFencesRequest, ListFencesResponse};
pub use list_groups::{GroupLag, ListGroupsRequest, ListGroupsResponse};
pub use list_leases::{LeaseInfo, ListLeasesRequest, ListLeasesResponse};
pub use list_members::{
    EncodedInitialConfig, ListMembersRequest, ListMembersResponse, MemberInfo, MemberRole, SnapshotProgress,
};
pub use list_producers::{ListProducersRequest, ProducerPage};
pub use list_retention_rules::ListRetentionRulesRequest;
pub use list_topics::{ListTopicsRequest, ListTopicsResponse};
pub use list_transactions::{ListTransactionsRequest, ListTransactionsResponse, TransactionInfo};
pub use open_producer::{BatchMetadata, OpenProducerRequest, ProducerInfo, TopicRecordCounts};
pub use open_session::{OpenSessionRequest, SessionPurpose};
pub use preview_retention::{
    DeletionEstimate, PreviewCursor, PreviewRetentionRequest, PreviewRetentionResponse, RetentionPreview,
    RetentionScope,
};
pub use query_or_abort_sequence::{ResolveRequest, SequenceOutcome};
pub use raise_feature_level::{FeatureLevelError, RaiseFeatureLevelRequest};
pub use range::{RangeRequest, RangeResult};
pub use release_resources::{ReleaseCursor, ReleaseRequest, ReleaseResponse};
pub use retire_producer::{RetireRequest, RetireResponse};
pub use revoke_session::RevokeRequest;
use serde::{Serialize, de::DeserializeOwned};
pub use set_retention_rule::SetRetentionRuleRequest;
pub use stage::{StageRequest, StageTarget};
pub use subscribe::{HashPartition, RecordFilter, SubscribeRequest, SubscriptionBatches};
pub use trim::{TrimRequest, TrimResponse};
pub use txn::{
    Compare, CompareOp, FailedCompare, IdempotencyKey, Op, OpResult, TransactionResult, TxnBranch, TxnRequest,
};
pub use watch::{KeyChange, WatchBatch, WatchQuery, WatchResponse};

use super::{
    LeaderChanged, Member, Rejection, RetentionRule, StreamKind, TopicInfo,
    encoding::{decode_exact, decode_prefix, encode_into},
};

/// A request that a client can send to a broker.
pub trait Rpc: RpcDescriptor {
    /// The stream on which the request is sent. Small, urgent requests use the control stream, so that large batches
    /// cannot delay them.
    const STREAM: StreamKind;

    /// Returns whether the request may change the state. If the response to a write is lost, its outcome is unknown.
    fn is_write(&self) -> bool;

    /// Validates the request, independently of the cluster state.
    ///
    /// # Errors
    ///
    /// Returns the rejection that a broker would send for an invalid request.
    fn check(&self) -> Result<(), Rejection>;
}

/// The opcode and response type of a request. The table of operations implements this trait.
pub trait RpcDescriptor: Clone + Debug + Serialize + DeserializeOwned + Into<Request> {
    /// The opcode. The response has the same opcode with the highest bit set.
    const OPCODE: u16;
    /// The type of a successful response.
    type Response;

    /// Extracts this operation's response, or returns `None` if `response` is another variant.
    fn from_response(response: Response) -> Option<Self::Response>;

    /// Wraps this operation's response in a [`Response`].
    fn into_response(response: Self::Response) -> Response;
}

/// The bit that marks a frame kind as sent by a broker.
pub const RESPONSE_BIT: u16 = 0x8000;
/// The frame kind of [`Response::Rejected`].
pub const REJECTED: u16 = RESPONSE_BIT;
/// The frame kind of [`Response::Delivery`].
pub const DELIVERY: u16 = RESPONSE_BIT | 2;
/// The frame kind of [`Response::Accepted`].
pub const ACCEPTED: u16 = RESPONSE_BIT | 3;
/// The frame kind of [`Response::LeaderChanged`].
pub const LEADER_CHANGED: u16 = RESPONSE_BIT | 4;
/// The frame kind of [`Response::MembersChanged`].
pub const MEMBERS_CHANGED: u16 = RESPONSE_BIT | 6;
/// The frame kind of [`Response::FollowerUnreachable`].
pub const FOLLOWER_UNREACHABLE: u16 = RESPONSE_BIT | 7;
/// The frame kind of [`Response::Changes`].
pub const CHANGES: u16 = RESPONSE_BIT | 5;

macro_rules! ops {
    ($($opcode:literal $op:ident($request:ident) => $response:ty,)+) => {
        /// A request from a client. There is one variant per operation.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Request {
            $(#[doc = concat!("See [`", stringify!($request), "`].")] $op($request),)+
        }

        /// A response or an unsolicited message from a broker.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Response {
            $(#[doc = concat!("The response to [`Request::", stringify!($op), "`].")] $op($response),)+
            /// A preliminary response to [`Request::Append`] with [`Acks::Leader`]: the leader has the batch on stable
            /// storage. The offsets are provisional, because a new leader may assign other offsets or may not have the
            /// batch.
            Accepted(AppendResponse),
            /// The next records of a subscription.
            Delivery(SubscriptionBatches),
            /// The next changes of a watch.
            Changes(WatchBatch),
            /// A new leader was elected. Sent unsolicited on the control stream, with request id 0.
            LeaderChanged(LeaderChanged),
            /// The current members of the cluster. Sent unsolicited on the control stream, with request id 0.
            MembersChanged(Vec<Member>),
            /// The leader has lost contact with a follower. Sent unsolicited on the control stream, with request id 0.
            FollowerUnreachable(crate::BrokerId),
            /// The error response to any request.
            Rejected(Rejection),
        }

        $(
            #[doc(hidden)]
            impl From<$request> for Request {
                fn from(op: $request) -> Self {
                    Self::$op(op)
                }
            }

            #[doc(hidden)]
            impl RpcDescriptor for $request {
                const OPCODE: u16 = $opcode;
                type Response = $response;

                fn from_response(response: Response) -> Option<$response> {
                    if let Response::$op(response) = response { Some(response) } else { None }
                }

                fn into_response(response: $response) -> Response {
                    Response::$op(response)
                }
            }
        )+

        /// The name and opcode of each operation.
        pub const OPERATIONS: &[(&str, u16)] = &[$((stringify!($op), $opcode),)+];

        impl Request {
            /// Returns the name of the operation.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$op(_) => stringify!($op),)+
                }
            }

            /// Returns the opcode of the operation.
            #[must_use]
            pub fn opcode(&self) -> u16 {
                match self {
                    $(Self::$op(_) => $opcode,)+
                }
            }

            /// Returns the stream on which the request is sent.
            #[must_use]
            pub fn stream(&self) -> StreamKind {
                match self {
                    $(Self::$op(_) => $request::STREAM,)+
                }
            }

            /// Returns whether the request may change the state.
            #[must_use]
            pub fn is_write(&self) -> bool {
                match self {
                    $(Self::$op(op) => op.is_write(),)+
                }
            }

            /// Validates the request, independently of the cluster state.
            ///
            /// # Errors
            ///
            /// Returns the rejection that a broker would send for an invalid request.
            pub fn check(&self) -> Result<(), Rejection> {
                match self {
                    $(Self::$op(op) => op.check(),)+
                }
            }

            pub(super) fn encode(&self, body: &mut BytesMut) {
                match self {
                    $(Self::$op(op) => encode_into(op, body),)+
                }
            }

            /// Decodes the body of a request. Returns `None` if the opcode is unknown.
            pub(super) fn decode(kind: u16, body: &[u8]) -> Option<Result<Self, Rejection>> {
                match kind {
                    $($opcode => Some(decode_exact(body).map(Self::$op)),)+
                    _ => None,
                }
            }
        }

        impl Response {
            pub(super) fn frame_kind(&self) -> u16 {
                match self {
                    $(Self::$op(_) => RESPONSE_BIT | $opcode,)+
                    Self::Accepted(_) => ACCEPTED,
                    Self::Delivery(_) => DELIVERY,
                    Self::Changes(_) => CHANGES,
                    Self::LeaderChanged(_) => LEADER_CHANGED,
                    Self::MembersChanged(_) => MEMBERS_CHANGED,
                    Self::FollowerUnreachable(_) => FOLLOWER_UNREACHABLE,
                    Self::Rejected(_) => REJECTED,
                }
            }

            pub(super) fn encode(&self, body: &mut BytesMut) {
                match self {
                    $(Self::$op(response) => encode_into(response, body),)+
                    Self::Accepted(appended) => encode_into(appended, body),
                    Self::Delivery(delivery) => encode_into(delivery, body),
                    Self::Changes(changes) => encode_into(changes, body),
                    Self::LeaderChanged(leader) => encode_into(leader, body),
                    Self::MembersChanged(members) => encode_into(members, body),
                    Self::FollowerUnreachable(follower) => encode_into(follower, body),
                    Self::Rejected(rejection) => rejection.encode(body),
                }
            }

            /// Decodes the body of a response. Returns `None` if the frame kind is unknown or the body is invalid.
            pub(super) fn decode(kind: u16, body: &[u8]) -> Option<Self> {
                match kind {
                    ACCEPTED => decode_prefix(body).map(Self::Accepted),
                    DELIVERY => decode_prefix(body).map(Self::Delivery),
                    CHANGES => decode_prefix(body).map(Self::Changes),
                    LEADER_CHANGED => decode_prefix(body).map(Self::LeaderChanged),
                    MEMBERS_CHANGED => decode_prefix(body).map(Self::MembersChanged),
                    FOLLOWER_UNREACHABLE => decode_prefix(body).map(Self::FollowerUnreachable),
                    REJECTED => Rejection::decode(body).map(Self::Rejected),
                    $(_ if kind == RESPONSE_BIT | $opcode => decode_prefix(body).map(Self::$op),)+
                    _ => None,
                }
            }
        }
    };
}

// Opcodes must never be reused.
ops! {
    0x0010 OpenProducer(OpenProducerRequest) => ProducerInfo,
    0x0011 Append(AppendRequest) => AppendResponse,
    0x0012 Resolve(ResolveRequest) => SequenceOutcome,
    0x0013 Annotate(AnnotateRequest) => (),
    0x0014 Retire(RetireRequest) => RetireResponse,
    0x0015 ListProducers(ListProducersRequest) => ProducerPage,
    0x0016 OpenSession(OpenSessionRequest) => ProducerInfo,
    0x0017 KeepAlive(KeepAliveRequest) => KeepAliveResponse,
    0x0018 Revoke(RevokeRequest) => (),
    0x0019 ListLeases(ListLeasesRequest) => ListLeasesResponse,
    0x001a Txn(TxnRequest) => TransactionResult,
    0x001b Range(RangeRequest) => RangeResult,
    0x001c Watch(WatchQuery) => WatchResponse,
    0x001d Retain(RetainRequest) => RetainResponse,
    0x001e ListFences(ListFencesRequest) => ListFencesResponse,
    0x001f Subscribe(SubscribeRequest) => LogBounds,
    0x0020 GetEnd(GetEndRequest) => LogBounds,
    0x0021 Trim(TrimRequest) => TrimResponse,
    0x0022 GetStatus(GetStatusRequest) => Box<GetStatusResponse>,
    0x0023 ListMembers(ListMembersRequest) => ListMembersResponse,
    0x0024 ChangeMember(ChangeMemberRequest) => (),
    0x0025 BackupChunk(BackupChunkRequest) => BackupChunkResponse,
    0x0026 ListGroups(ListGroupsRequest) => ListGroupsResponse,
    0x0027 ChangeTopic(ChangeTopicRequest) => Option<TopicInfo>,
    0x0028 ListTopics(ListTopicsRequest) => ListTopicsResponse,
    0x0029 RaiseFeatureLevel(RaiseFeatureLevelRequest) => u16,
    0x002a Stage(StageRequest) => AppendResponse,
    0x002b ListTransactions(ListTransactionsRequest) => ListTransactionsResponse,
    0x002c SetRetentionRule(SetRetentionRuleRequest) => (),
    0x002d ListRetentionRules(ListRetentionRulesRequest) => Vec<RetentionRule>,
    0x002e PreviewRetention(PreviewRetentionRequest) => PreviewRetentionResponse,
    0x002f Release(ReleaseRequest) => ReleaseResponse,
}

impl Response {
    /// Returns whether this is the kind of successful response that belongs to `request`.
    #[must_use]
    pub fn is_response_to(&self, request: &Request) -> bool {
        self.frame_kind() == RESPONSE_BIT | request.opcode()
    }

    /// Returns the approximate size in memory of the batches or key changes of a delivery, in bytes. Returns 0 for any
    /// other response.
    #[must_use]
    pub fn delivered_bytes(&self) -> usize {
        match self {
            Self::Delivery(delivery) => delivery.chunks.iter().map(bytes::Bytes::len).sum(),
            Self::Changes(changes) => {
                let versions =
                    changes.items.iter().flat_map(|change| change.previous.iter().chain([&change.current]));
                let bytes = versions.map(|it| it.key.len() + it.value.as_ref().map_or(0, bytes::Bytes::len));
                size_of_val(&changes.items[..]) + bytes.sum::<usize>()
            }
            _ => 0,
        }
    }

    /// Returns whether this is the last response to its request.
    #[must_use]
    pub fn is_final(&self) -> bool {
        !matches!(self, Self::Accepted(_) | Self::Delivery(_) | Self::Changes(_))
    }
}
