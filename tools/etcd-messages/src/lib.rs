//! The messages of the etcd v3.7 API: the tag, name and type of each field.
//!
//! Source: `rpc.proto`, `kv.proto`, `v3lock.proto` and `v3election.proto` of etcd 3.7.4. Fields that the gateway
//! neither reads nor writes are omitted. A `oneof` is declared as optional fields, which have the same wire encoding.

mod json;

use bytes::Bytes;
use serde_json::Value;

pub use self::json::{EnumNames, JsonCodec};
use self::json::{key_matches_field_name, write_field};

/// Defines a struct with a protobuf and a JSON encoding. Each recursion step expands one field into its tag, name, JSON
/// name, type, prost attributes and enum value names.
macro_rules! message {
    ($name:ident [$(($tag:tt $field:ident [$($json:literal)?] $type:ty, [$($prost:tt)*] [$($value:ident)*]))*]) => {
        #[allow(missing_docs, reason = "etcd documents its messages")]
        #[derive(Clone, PartialEq, prost::Message)]
        pub struct $name {$(
            #[prost($($prost)*, tag = $tag)]
            pub $field: $type,
        )*}

        impl JsonCodec for $name {
            #[allow(unused_mut, unused_variables, reason = "some messages have no field")]
            fn read(value: Value, _: EnumNames) -> Option<Self> {
                let Value::Object(fields) = value else { return None };
                let mut message = Self::default();
                for (name, value) in fields.into_iter().filter(|(_, value)| !value.is_null()) {
                    $(if key_matches_field_name(&name, [$($json,)? stringify!($field)][0]) {
                        message.$field = JsonCodec::read(value, &[$(stringify!($value)),*])?;
                        continue;
                    })*
                }
                Some(message)
            }

            fn write(&self, _: EnumNames, out: &mut Vec<u8>) {
                out.push(b'{');
                $(write_field([$($json,)? stringify!($field)][0], &self.$field, &[$(stringify!($value)),*], out);)*
                out.push(b'}');
            }
        }
    };
    ($name:ident [$($done:tt)*] $tag:tt $field:ident $($json:literal)?: $kind:tt $(, $($rest:tt)*)?) => {
        field!($kind ($name [$($done)*] $tag $field [$($json)?] $($($rest)*)?));
    };
}

macro_rules! field {
    (@ ($name:ident [$($done:tt)*] $tag:tt $field:ident $json:tt $($rest:tt)*) $type:ty, $prost:tt $values:tt) => {
        message!($name [$($done)* ($tag $field $json $type, $prost $values)] $($rest)*);
    };
    (bytes $then:tt) => { field!(@ $then Bytes, [bytes = "bytes"] []); };
    (string $then:tt) => { field!(@ $then String, [string] []); };
    (bool $then:tt) => { field!(@ $then bool, [bool] []); };
    (int64 $then:tt) => { field!(@ $then i64, [int64] []); };
    (uint64 $then:tt) => { field!(@ $then u64, [uint64] []); };
    (uint32 $then:tt) => { field!(@ $then u32, [uint32] []); };
    ([bytes] $then:tt) => { field!(@ $then Vec<Bytes>, [bytes = "bytes", repeated] []); };
    ([string] $then:tt) => { field!(@ $then Vec<String>, [string, repeated] []); };
    ([($($value:ident)*)] $then:tt) => { field!(@ $then Vec<i32>, [int32, repeated] [$($value)*]); };
    ([$message:ident] $then:tt) => { field!(@ $then Vec<$message>, [message, repeated] []); };
    (($($value:ident)*) $then:tt) => { field!(@ $then i32, [int32] [$($value)*]); };
    ($message:ident $then:tt) => { field!(@ $then Option<$message>, [message, optional] []); };
}

/// Defines messages. `[…]` is a repeated field and `(…)` an enum. A string after a field's name is its JSON name.
macro_rules! messages {
    ($($name:ident { $($fields:tt)* })*) => { $(message!($name [] $($fields)*);)* };
}

messages! {
    Empty {}
    Header { 1 cluster_id: uint64, 2 member_id: uint64, 3 revision: int64, 4 raft_term: uint64 }
    // The response of all calls that return only a header.
    HeaderResponse { 1 header: Header }

    KeyValue {
        1 key: bytes, 2 create_revision: int64, 3 mod_revision: int64, 4 version: int64, 5 value: bytes, 6 lease: int64
    }
    RangeRequest {
        1 key: bytes, 2 range_end: bytes, 3 limit: int64, 4 revision: int64,
        5 sort_order: (NONE ASCEND DESCEND), 6 sort_target: (KEY VERSION CREATE MOD VALUE),
        7 serializable: bool, 8 keys_only: bool, 9 count_only: bool,
        10 min_mod_revision: int64, 11 max_mod_revision: int64,
        12 min_create_revision: int64, 13 max_create_revision: int64
    }
    RangeResponse { 1 header: Header, 2 kvs: [KeyValue], 3 more: bool, 4 count: int64 }
    RangeStreamResponse { 1 range_response: RangeResponse }
    PutRequest {
        1 key: bytes, 2 value: bytes, 3 lease: int64, 4 prev_kv: bool, 5 ignore_value: bool, 6 ignore_lease: bool
    }
    PutResponse { 1 header: Header, 2 prev_kv: KeyValue }
    DeleteRangeRequest { 1 key: bytes, 2 range_end: bytes, 3 prev_kv: bool }
    DeleteRangeResponse { 1 header: Header, 2 deleted: int64, 3 prev_kvs: [KeyValue] }
    RequestOp {
        1 request_range: RangeRequest, 2 request_put: PutRequest, 3 request_delete_range: DeleteRangeRequest,
        4 request_txn: Empty
    }
    ResponseOp {
        1 response_range: RangeResponse, 2 response_put: PutResponse, 3 response_delete_range: DeleteRangeResponse
    }
    Compare {
        1 result: (EQUAL GREATER LESS NOT_EQUAL), 2 target: (VERSION CREATE MOD VALUE LEASE), 3 key: bytes,
        4 version: int64, 5 create_revision: int64, 6 mod_revision: int64, 7 value: bytes, 8 lease: int64,
        64 range_end: bytes
    }
    TxnRequest { 1 compare: [Compare], 2 success: [RequestOp], 3 failure: [RequestOp] }
    TxnResponse { 1 header: Header, 2 succeeded: bool, 3 responses: [ResponseOp] }
    AtRevision { 1 revision: int64 }

    WatchRequest {
        1 create_request: WatchCreateRequest, 2 cancel_request: WatchCancelRequest, 3 progress_request: Empty
    }
    WatchCreateRequest {
        1 key: bytes, 2 range_end: bytes, 3 start_revision: int64, 4 progress_notify: bool,
        5 filters: [(NOPUT NODELETE)], 6 prev_kv: bool, 7 watch_id: int64, 8 fragment: bool
    }
    WatchCancelRequest { 1 watch_id: int64 }
    WatchResponse {
        1 header: Header, 2 watch_id: int64, 3 created: bool, 4 canceled: bool, 5 compact_revision: int64,
        6 cancel_reason: string, 7 fragment: bool, 11 events: [Event]
    }
    Event { 1 kind "type": (PUT DELETE), 2 kv: KeyValue, 3 prev_kv: KeyValue }

    LeaseGrantRequest { 1 ttl "TTL": int64, 2 id "ID": int64 }
    LeaseRequest { 1 id "ID": int64, 2 keys: bool }
    LeaseResponse {
        1 header: Header, 2 id "ID": int64, 3 ttl "TTL": int64, 4 granted_ttl "grantedTTL": int64, 5 keys: [bytes]
    }
    LeaseLeasesResponse { 1 header: Header, 2 leases: [LeaseRequest] }

    // Used by both `Lock` and `Campaign`.
    QueueRequest { 1 name: bytes, 2 lease: int64, 3 value: bytes }
    LockResponse { 1 header: Header, 2 key: bytes }
    UnlockRequest { 1 key: bytes }
    LeaderKey { 1 name: bytes, 2 key: bytes, 3 rev: int64, 4 lease: int64 }
    CampaignResponse { 1 header: Header, 2 leader: LeaderKey }
    // Also used by `Resign`.
    ProclaimRequest { 1 leader: LeaderKey, 2 value: bytes }
    LeaderResponse { 1 header: Header, 2 kv: KeyValue }

    Member { 1 id "ID": uint64, 2 name: string, 3 peer_urls "peerURLs": [string], 4 client_urls "clientURLs": [string] }
    MemberListRequest { 1 linearizable: bool }
    MemberListResponse { 1 header: Header, 2 members: [Member] }
    StatusResponse {
        1 header: Header, 2 version: string, 3 db_size "dbSize": int64, 4 leader: uint64,
        5 raft_index "raftIndex": uint64, 6 raft_term "raftTerm": uint64,
        7 raft_applied_index "raftAppliedIndex": uint64, 8 errors: [string], 9 db_size_in_use "dbSizeInUse": int64,
        11 storage_version "storageVersion": string, 12 db_size_quota "dbSizeQuota": int64,
        13 downgrade_info "downgradeInfo": Empty
    }
    AlarmRequest { 1 action: (GET ACTIVATE DEACTIVATE) }
    AlarmMember { 1 member_id "memberID": uint64, 2 alarm: (NONE NOSPACE CORRUPT) }
    AlarmResponse { 1 header: Header, 2 alarms: [AlarmMember] }
    HashResponse { 1 header: Header, 2 hash: uint32, 3 compact_revision: int64, 4 hash_revision: int64 }

    AuthenticateRequest { 1 name: string, 2 password: string }
    AuthenticateResponse { 1 header: Header, 2 token: string }
    AuthStatusResponse { 1 header: Header, 2 enabled: bool, 3 auth_revision "authRevision": uint64 }

    // From gRPC's own `grpc.health.v1`.
    HealthCheckResponse { 1 status: (UNKNOWN SERVING NOT_SERVING) }
}
