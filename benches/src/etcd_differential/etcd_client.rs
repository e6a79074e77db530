//! An etcd client that uses etcd's JSON gateway. In protobuf's JSON mapping, bytes are base64, 64-bit integers are
//! strings, and fields that are 0 or empty are omitted.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use sequor_cli_common::exit_codes::{CliError, CliExitCode, cannot};
use sequor_client::{
    Compare, CompareOp, KeyRange, Op, RangeQuery,
    protocol::{KeyPage, KeyValue, OpResult, Revision},
};
use serde_json::{Value, json};

use super::op_generator::{KvRequest, NormalizedResponse};

/// A blocking client for etcd's key-value API.
pub(crate) struct BlockingEtcdClient {
    url: String,
}

impl BlockingEtcdClient {
    pub(crate) fn new(address: &str) -> Self {
        Self { url: format!("http://{address}/v3/kv") }
    }

    fn post(&self, method: &str, body: &Value) -> Result<Value, CliError> {
        let send = || minreq::post(format!("{}/{method}", self.url)).with_json(body)?.send()?.json();
        send().map_err(cannot("send a request to etcd"))
    }

    /// Executes an operation on etcd.
    pub(crate) fn execute(&self, operation: &KvRequest) -> Result<NormalizedResponse, CliError> {
        let reply = match operation {
            KvRequest::Read(query) => self.post("range", &range(query))?,
            KvRequest::Txn { when, then, otherwise } => {
                let ops = |ops: &[Op]| ops.iter().map(request).collect::<Vec<_>>();
                let compare: Vec<_> = when.iter().map(compare).collect();
                let body = json!({"compare": compare, "success": ops(then), "failure": ops(otherwise)});
                self.post("txn", &body)?
            }
            KvRequest::Compact(revision) => {
                self.post("compaction", &json!({"revision": revision.0.to_string()}))?
            }
        };
        if let Some(error) = reply["error"].as_str().or(reply["message"].as_str()) {
            return match error {
                error if error.contains("compacted") => Ok(NormalizedResponse::Compacted),
                error if error.contains("future revision") => Ok(NormalizedResponse::FutureRevision),
                error if error.contains("duplicate key") => Ok(NormalizedResponse::DuplicateKey),
                _ => Err(CliExitCode::Error.because(format!("etcd returned an error: {reply}"))),
            };
        }
        let revision = Revision(parse_u64(&reply["header"]["revision"]));
        Ok(match operation {
            KvRequest::Compact(_) => NormalizedResponse::CompactionDone,
            KvRequest::Read(query) => {
                let KeyPage { items, rest, .. } = key_page(&reply, query);
                NormalizedResponse::Read { items, has_more: rest.is_some(), revision }
            }
            KvRequest::Txn { then, otherwise, .. } => {
                let succeeded = reply["succeeded"].as_bool().unwrap_or(false);
                let ops = if succeeded { then } else { otherwise };
                let reply = reply["responses"].as_array().cloned().unwrap_or_default();
                let results = reply.iter().zip(ops).map(|(reply, op)| result(reply, op)).collect();
                NormalizedResponse::Txn { succeeded, results, revision }
            }
        })
    }
}

/// Returns etcd's `key` and `range_end` for `keys`. etcd has no empty key, and the end "\0" means unbounded.
fn key_range(keys: &KeyRange) -> (String, Option<String>) {
    let encode = |bytes: &[u8]| STANDARD.encode(if bytes.is_empty() { b"\0" } else { bytes });
    match keys {
        KeyRange::One(key) => (encode(key), None),
        KeyRange::Between { from, until } => {
            (encode(from), Some(encode(until.as_deref().unwrap_or_default())))
        }
    }
}

fn range(query: &RangeQuery) -> Value {
    let (key, end) = key_range(&query.keys);
    let mut range = json!({"key": key, "limit": query.limit.to_string(), "keys_only": !query.values});
    if let Some(end) = end {
        range["range_end"] = end.into();
    }
    if let Some(at) = query.at {
        range["revision"] = at.0.to_string().into();
    }
    if query.descending {
        range["sort_order"] = "DESCEND".into();
        range["sort_target"] = "KEY".into();
    }
    range
}

fn request(op: &Op) -> Value {
    match op {
        Op::Put { key, value, previous, .. } => {
            let (key, value) = (STANDARD.encode(key), STANDARD.encode(value));
            json!({"request_put": {"key": key, "value": value, "prev_kv": previous}})
        }
        Op::Delete { keys, previous } => {
            let (key, end) = key_range(keys);
            let mut delete = json!({"key": key, "prev_kv": previous});
            if let Some(end) = end {
                delete["range_end"] = end.into();
            }
            json!({"request_delete_range": delete})
        }
        Op::Get(query) => json!({"request_range": range(query)}),
        Op::Fence { .. } | Op::Unfence(_) | Op::Add { .. } => {
            unreachable!("etcd has neither fences nor counters")
        }
    }
}

fn compare(compare: &Compare) -> Value {
    let (target, field, compare_op, operand) = match compare {
        Compare::Value(_, compare_op, value) => ("VALUE", "value", compare_op, STANDARD.encode(value)),
        Compare::Version(_, compare_op, version) => ("VERSION", "version", compare_op, version.to_string()),
        Compare::Created(_, compare_op, revision) => {
            ("CREATE", "create_revision", compare_op, revision.to_string())
        }
        Compare::Modified(_, compare_op, revision) => {
            ("MOD", "mod_revision", compare_op, revision.to_string())
        }
        Compare::Lease(_, compare_op, lease) => ("LEASE", "lease", compare_op, lease.to_string()),
        Compare::End(..) | Compare::TopicEnd(..) => unreachable!("etcd has no log to append to"),
    };
    let result = match compare_op {
        CompareOp::Equal => "EQUAL",
        CompareOp::NotEqual => "NOT_EQUAL",
        CompareOp::Less => "LESS",
        CompareOp::Greater => "GREATER",
    };
    let (key, end) = key_range(compare.keys().expect("the compare has keys"));
    let mut compare = json!({"target": target, "result": result, "key": key});
    compare[field] = operand.into();
    if let Some(end) = end {
        compare["range_end"] = end.into();
    }
    compare
}

fn result(reply: &Value, op: &Op) -> OpResult {
    match op {
        Op::Put { .. } => OpResult::Put { previous: key_value(&reply["response_put"]["prev_kv"], true) },
        Op::Delete { .. } => {
            let reply = &reply["response_delete_range"];
            let previous = reply["prev_kvs"].as_array().cloned().unwrap_or_default();
            let previous = previous.iter().filter_map(|reply| key_value(reply, true)).collect();
            OpResult::Deleted { count: parse_u64(&reply["deleted"]), previous }
        }
        Op::Get(query) => OpResult::Get(key_page(&reply["response_range"], query)),
        Op::Fence { .. } | Op::Unfence(_) | Op::Add { .. } => {
            unreachable!("etcd has neither fences nor counters")
        }
    }
}

fn key_page(reply: &Value, query: &RangeQuery) -> KeyPage {
    let items = reply["kvs"].as_array().cloned().unwrap_or_default();
    let items = items.iter().filter_map(|reply| key_value(reply, query.values)).collect();
    // etcd does not report which keys remain.
    let rest = reply["more"].as_bool().unwrap_or(false).then(KeyRange::all);
    KeyPage { items, rest, count: None }
}

fn key_value(reply: &Value, has_value: bool) -> Option<KeyValue> {
    let bytes =
        |field: &str| STANDARD.decode(reply[field].as_str().unwrap_or_default()).unwrap_or_default().into();
    reply.is_object().then(|| KeyValue {
        key: bytes("key"),
        value: has_value.then(|| bytes("value")),
        created: Revision(parse_u64(&reply["create_revision"])),
        modified: Revision(parse_u64(&reply["mod_revision"])),
        version: parse_u64(&reply["version"]),
        lease: None,
    })
}

fn parse_u64(reply: &Value) -> u64 {
    reply.as_u64().or_else(|| reply.as_str()?.parse().ok()).unwrap_or(0)
}
