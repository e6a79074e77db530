//! etcd's side, over its JSON gateway: protobuf as JSON, in which bytes are base64, 64-bit numbers are text, and what
//! is 0 or empty is left out.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use sequor_cli_common::exit::{Exit, Failure, cannot};
use sequor_client::{
    Compare, Keys, Query, Relation, Step,
    protocol::{KeyValue, Revision, Selection, StepResult},
};
use serde_json::{Value, json};

use super::draw::{Answer, Operation};

/// See the file's header.
pub(crate) struct Etcd {
    url: String,
}

impl Etcd {
    pub(crate) fn new(address: &str) -> Self {
        Self { url: format!("http://{address}/v3/kv") }
    }

    fn post(&self, what: &str, body: &Value) -> Result<Value, Failure> {
        let ask = || minreq::post(format!("{}/{what}", self.url)).with_json(body)?.send()?.json();
        ask().map_err(cannot("ask etcd"))
    }

    /// What etcd says.
    pub(crate) fn ask(&self, operation: &Operation) -> Result<Answer, Failure> {
        let said = match operation {
            Operation::Read(query) => self.post("range", &range(query))?,
            Operation::Transact { when, then, otherwise } => {
                let steps = |steps: &[Step]| steps.iter().map(request).collect::<Vec<_>>();
                let compare: Vec<_> = when.iter().map(compare).collect();
                let body = json!({"compare": compare, "success": steps(then), "failure": steps(otherwise)});
                self.post("txn", &body)?
            }
            Operation::Compact(revision) => {
                self.post("compaction", &json!({"revision": revision.0.to_string()}))?
            }
        };
        if let Some(error) = said["error"].as_str().or(said["message"].as_str()) {
            return match error {
                error if error.contains("compacted") => Ok(Answer::Compacted),
                error if error.contains("future revision") => Ok(Answer::Future),
                error if error.contains("duplicate key") => Ok(Answer::KeyTwice),
                _ => Err(Exit::Error.because(format!("etcd says: {said}"))),
            };
        }
        let revision = Revision(number(&said["header"]["revision"]));
        Ok(match operation {
            Operation::Compact(_) => Answer::Forgotten,
            Operation::Read(query) => {
                let Selection { items, rest, .. } = selection(&said, query);
                Answer::Read { items, more: rest.is_some(), revision }
            }
            Operation::Transact { then, otherwise, .. } => {
                let conditions_held = said["succeeded"].as_bool().unwrap_or(false);
                let steps = if conditions_held { then } else { otherwise };
                let said = said["responses"].as_array().cloned().unwrap_or_default();
                let results = said.iter().zip(steps).map(|(said, step)| result(said, step)).collect();
                Answer::Done { conditions_held, results, revision }
            }
        })
    }
}

/// The first key and the end of an interval, as etcd has them: no key is empty there, and "\0" as an end means none.
fn interval(keys: &Keys) -> (String, Option<String>) {
    let encode = |bytes: &[u8]| STANDARD.encode(if bytes.is_empty() { b"\0" } else { bytes });
    match keys {
        Keys::One(key) => (encode(key), None),
        Keys::Between { from, until } => (encode(from), Some(encode(until.as_deref().unwrap_or_default()))),
    }
}

fn range(query: &Query) -> Value {
    let (key, end) = interval(&query.keys);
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

fn request(step: &Step) -> Value {
    match step {
        Step::Put { key, value, previous, .. } => {
            let (key, value) = (STANDARD.encode(key), STANDARD.encode(value));
            json!({"request_put": {"key": key, "value": value, "prev_kv": previous}})
        }
        Step::Delete { keys, previous } => {
            let (key, end) = interval(keys);
            let mut delete = json!({"key": key, "prev_kv": previous});
            if let Some(end) = end {
                delete["range_end"] = end.into();
            }
            json!({"request_delete_range": delete})
        }
        Step::Get(query) => json!({"request_range": range(query)}),
        Step::Guard { .. } | Step::Unguard(_) | Step::Add { .. } => {
            unreachable!("etcd has neither guards nor counters")
        }
    }
}

fn compare(compare: &Compare) -> Value {
    let (target, field, relation, operand) = match compare {
        Compare::Value(_, relation, value) => ("VALUE", "value", relation, STANDARD.encode(value)),
        Compare::Version(_, relation, version) => ("VERSION", "version", relation, version.to_string()),
        Compare::Created(_, relation, revision) => {
            ("CREATE", "create_revision", relation, revision.to_string())
        }
        Compare::Modified(_, relation, revision) => ("MOD", "mod_revision", relation, revision.to_string()),
        Compare::Lease(_, relation, lease) => ("LEASE", "lease", relation, lease.to_string()),
        Compare::End(..) => unreachable!("etcd has no log to append to"),
    };
    let result = match relation {
        Relation::Equal => "EQUAL",
        Relation::NotEqual => "NOT_EQUAL",
        Relation::Less => "LESS",
        Relation::Greater => "GREATER",
    };
    let (key, end) = interval(compare.keys().expect("it speaks of keys"));
    let mut compare = json!({"target": target, "result": result, "key": key});
    compare[field] = operand.into();
    if let Some(end) = end {
        compare["range_end"] = end.into();
    }
    compare
}

fn result(said: &Value, step: &Step) -> StepResult {
    match step {
        Step::Put { .. } => StepResult::Put { previous: item(&said["response_put"]["prev_kv"], true) },
        Step::Delete { .. } => {
            let said = &said["response_delete_range"];
            let previous = said["prev_kvs"].as_array().cloned().unwrap_or_default();
            let previous = previous.iter().filter_map(|said| item(said, true)).collect();
            StepResult::Deleted { count: number(&said["deleted"]), previous }
        }
        Step::Get(query) => StepResult::Got(selection(&said["response_range"], query)),
        Step::Guard { .. } | Step::Unguard(_) | Step::Add { .. } => {
            unreachable!("etcd has neither guards nor counters")
        }
    }
}

fn selection(said: &Value, query: &Query) -> Selection {
    let items = said["kvs"].as_array().cloned().unwrap_or_default();
    let items = items.iter().filter_map(|said| item(said, query.values)).collect();
    // etcd does not say what is left.
    let rest = said["more"].as_bool().unwrap_or(false).then(Keys::all);
    Selection { items, rest, count: None }
}

fn item(said: &Value, has_value: bool) -> Option<KeyValue> {
    let bytes =
        |field: &str| STANDARD.decode(said[field].as_str().unwrap_or_default()).unwrap_or_default().into();
    said.is_object().then(|| KeyValue {
        key: bytes("key"),
        value: has_value.then(|| bytes("value")),
        created: Revision(number(&said["create_revision"])),
        modified: Revision(number(&said["mod_revision"])),
        version: number(&said["version"]),
        lease: None,
    })
}

fn number(said: &Value) -> u64 {
    said.as_u64().or_else(|| said.as_str()?.parse().ok()).unwrap_or(0)
}
