//! Writes. Each is one transaction of the cluster, and is done once through all retries of the gateway.
//!
//! Two things of etcd are no steps of such a transaction: a put that needs the key's present state, and a read at an old
//! revision. For them the gateway first finds out which branch would be taken, and reads what that needs. Then it writes
//! on the condition that nothing of this has changed.

use prost::Message as _;
use sequor_client::{
    CallError, Contention, Keys, Query, Relation, Step, Transaction,
    protocol::{self, IdempotencyKey, ProducerId, Revision, StepResult, Transacted, Unmet},
};
use sequor_state::keys::key_ranges::KeyRanges;
use tonic::{Code, Status};

use super::{
    Asker,
    errors::{Result, Told as _, error, invalid, timed_out},
    lease,
    messages::{
        Compare, DeleteRangeRequest, DeleteRangeResponse, Header, KeyValue, PutRequest, PutResponse,
        RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
    },
    range::{self, named_keys},
};
use crate::server::refusal::causes;

/// Size of a transaction's response at which the gateway reads nothing more for it. Without a limit, one small request
/// could read a large value thousands of times. Bytes.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Fails if the response so far has more than [`RESPONSE_BYTES_MAX`] bytes. `written` is the revision of the
/// transaction, if it has changed something.
fn check_response(bytes: usize, written: Option<Revision>) -> Result<()> {
    if bytes <= RESPONSE_BYTES_MAX {
        return Ok(());
    }
    let text =
        format!("its response exceeds the limit of {RESPONSE_BYTES_MAX} bytes. Read less per transaction");
    Err(match written {
        Some(at) => committed_but(at, &text),
        None => {
            Status::resource_exhausted(format!("sequor: the transaction has written nothing, and {text}"))
        }
    })
}

/// The error for a committed transaction whose response is incomplete. Clients take most other codes for a request that
/// had no effect.
fn committed_but(at: Revision, problem: &str) -> Status {
    Status::unknown(format!("sequor: the transaction was committed at revision {at}, but {problem}"))
}

/// An operation of a transaction, and its step.
#[derive(Clone, Debug)]
pub(super) enum Op {
    Range(RangeRequest, Query),
    /// A read at an old revision, which is done.
    Read(RangeResponse),
    Put(PutRequest),
    Delete(Keys, bool),
}

impl Op {
    pub(super) fn range(request: RangeRequest) -> Result<Self> {
        request.query().map(|query| Self::Range(request, query))
    }

    pub(super) fn put(put: PutRequest) -> Result<Self> {
        match put.key.first() {
            None => Err(invalid("key is not provided")),
            Some(0) => Err(Status::invalid_argument("sequor: keys that begin with the byte 0 are reserved")),
            _ if put.ignore_value && !put.value.is_empty() => Err(invalid("value is provided")),
            _ if put.ignore_lease && put.lease != 0 => Err(invalid("lease is provided")),
            _ => Ok(Self::Put(put)),
        }
    }

    fn delete(delete: &DeleteRangeRequest) -> Result<Self> {
        Ok(Self::Delete(named_keys(&delete.key, &delete.range_end)?, delete.prev_kv))
    }

    fn of(op: RequestOp) -> Result<Self> {
        match op {
            RequestOp { request_range: Some(range), .. } => Self::range(range),
            RequestOp { request_put: Some(put), .. } => Self::put(put),
            RequestOp { request_delete_range: Some(delete), .. } => Self::delete(&delete),
            RequestOp { request_txn: Some(_), .. } => {
                tracing::warn!("a client of etcd is refused: sequor has no transactions within transactions");
                Err(error(Code::FailedPrecondition, "not capable"))
            }
            _ => Err(invalid("key not found")),
        }
    }

    /// What keys had before may not fit into the answer of the brokers. They tell it only of a single key, in a step that
    /// is alone. The rest is read afterwards.
    fn step(&self, is_alone: bool) -> Option<Step> {
        Some(match self {
            Self::Range(_, query) => Step::Get(Query { at: None, ..query.clone() }),
            Self::Read(_) => return None,
            Self::Put(put) => Step::Put {
                key: put.key.clone(),
                value: put.value.clone(),
                previous: put.prev_kv && is_alone,
                lease: (put.lease != 0).then(|| lease::session(put.lease)),
                keeps_lease: put.ignore_lease,
            },
            Self::Delete(keys, previous) => Step::Delete {
                keys: keys.clone(),
                previous: *previous && is_alone && matches!(keys, Keys::One(_)),
            },
        })
    }

    /// The key whose present state it needs.
    fn needs(&self) -> Option<Query> {
        let Self::Put(put) = self else { return None };
        (put.ignore_value || put.ignore_lease).then(|| Query::new(Keys::One(put.key.clone())).keys_only())
    }

    fn is_a_step(&self) -> bool {
        self.needs().is_none() && !matches!(self, Self::Range(_, Query { at: Some(_), .. }))
    }
}

/// The keys that the earlier operations of a transaction have written.
#[derive(Debug, Default)]
struct Written {
    put: KeyRanges,
    put_or_deleted: KeyRanges,
}

impl Written {
    fn add(&mut self, op: &Op) {
        match op {
            Op::Put(put) => {
                let key = Keys::One(put.key.clone());
                self.put.add_keys(&key);
                self.put_or_deleted.add_keys(&key);
            }
            Op::Delete(keys, _) => self.put_or_deleted.add_keys(keys),
            Op::Range(..) | Op::Read(_) => {}
        }
    }
}

fn condition(compare: Compare) -> Result<protocol::Compare> {
    let keys = named_keys(&compare.key, &compare.range_end)?;
    let relations = [Relation::Equal, Relation::Greater, Relation::Less, Relation::NotEqual];
    let unknown = || Status::invalid_argument("sequor: a compare has an unknown result or target");
    let relation =
        *usize::try_from(compare.result).ok().and_then(|at| relations.get(at)).ok_or_else(unknown)?;
    let (number, make): (i64, fn(Keys, Relation, u64) -> protocol::Compare) = match compare.target {
        0 => (compare.version, protocol::Compare::Version),
        1 => (compare.create_revision, |keys, is, at| protocol::Compare::Created(keys, is, Revision(at))),
        2 => (compare.mod_revision, |keys, is, at| protocol::Compare::Modified(keys, is, Revision(at))),
        3 => return Ok(protocol::Compare::Value(keys, relation, compare.value)),
        4 if compare.lease > 0 => {
            return Ok(protocol::Compare::Lease(keys, relation, lease::session(compare.lease)));
        }
        4 => (compare.lease, |keys, is, none| protocol::Compare::Lease(keys, is, ProducerId(none))),
        _ => return Err(unknown()),
    };
    Ok(match u64::try_from(number) {
        Ok(number) => make(keys, relation, number),
        // All that is there is greater: it holds always, or never.
        Err(_) => protocol::Compare::Version(
            keys,
            Relation::Less,
            if relation.holds(&0, &number) { u64::MAX } else { 0 },
        ),
    })
}

pub(super) async fn txn(asker: Asker, request: TxnRequest) -> Result<TxnResponse> {
    let ops = |ops: Vec<RequestOp>| ops.into_iter().map(Op::of).collect::<Result<Vec<_>>>();
    let when = request.compare.into_iter().map(condition).collect::<Result<_>>()?;
    transact(&asker, when, ops(request.success)?, ops(request.failure)?).await
}

pub(super) async fn put(asker: Asker, request: PutRequest) -> Result<PutResponse> {
    let (header, answer) = alone(&asker, Op::put(request)?).await?;
    Ok(PutResponse { header, ..answer.response_put.unwrap_or_default() })
}

pub(super) async fn delete(asker: Asker, request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
    let (header, answer) = alone(&asker, Op::delete(&request)?).await?;
    Ok(DeleteRangeResponse { header, ..answer.response_delete_range.unwrap_or_default() })
}

async fn alone(asker: &Asker, op: Op) -> Result<(Option<Header>, ResponseOp)> {
    let mut done = transact(asker, Vec::new(), vec![op], Vec::new()).await?;
    Ok((done.header, done.responses.pop().unwrap_or_default()))
}

pub(super) async fn transact(
    asker: &Asker,
    when: Vec<protocol::Compare>,
    then: Vec<Op>,
    otherwise: Vec<Op>,
) -> Result<TxnResponse> {
    let is_alone = when.is_empty() && then.len() == 1;
    let all = transaction(when.iter().cloned(), steps(&then, is_alone), steps(&otherwise, false));
    if !then.iter().chain(&otherwise).all(Op::is_a_step) {
        // The brokers will not see the branch that is not taken.
        let asked = all.once(IdempotencyKey { id: [0; 16], until_ms: 0 });
        protocol::Op::check(&asked).map_err(CallError::Refused).told()?;
        return Box::pin(prepared(asker, &when, &then, &otherwise)).await;
    }
    let done = asker.kv.transact(all).await.told()?;
    let succeeded = done.unmet.is_none();
    answer(asker, succeeded, if succeeded { then } else { otherwise }, done, is_alone).await
}

fn steps(ops: &[Op], is_alone: bool) -> impl Iterator<Item = Step> {
    ops.iter().filter_map(move |op| op.step(is_alone))
}

fn transaction(
    when: impl IntoIterator<Item = protocol::Compare>,
    then: impl Iterator<Item = Step>,
    otherwise: impl Iterator<Item = Step>,
) -> Transaction {
    let when = when.into_iter().fold(Transaction::new(), Transaction::when);
    otherwise.fold(then.fold(when, Transaction::then), Transaction::otherwise)
}

/// See the file's header.
async fn prepared(
    asker: &Asker,
    when: &[protocol::Compare],
    then: &[Op],
    otherwise: &[Op],
) -> Result<TxnResponse> {
    let reads = |ops: &[Op]| ops.iter().filter_map(Op::needs).map(Step::Get).collect::<Vec<_>>();
    let mut contention = Contention::new(asker.client());
    loop {
        let probe = transaction(when.to_vec(), reads(then).into_iter(), reads(otherwise).into_iter());
        let found = asker.kv.transact(probe).await.told()?;
        let unchanged = |item: &protocol::KeyValue| {
            protocol::Compare::Modified(Keys::One(item.key.clone()), Relation::Equal, item.modified)
        };
        let (mut ops, mut same) = match &found.unmet {
            None => (then.to_vec(), when.to_vec()),
            Some(Unmet { found: Some(item), .. }) => (otherwise.to_vec(), vec![unchanged(item)]),
            Some(Unmet { compare, found: None }) => {
                let keys = when[*compare as usize].keys().expect("each of etcd's compares has keys");
                (otherwise.to_vec(), vec![protocol::Compare::Version(keys.clone(), Relation::Equal, 0)])
            }
        };
        let (mut states, mut bytes) = (found.results.into_iter(), 0);
        for op in &mut ops {
            // etcd tells the error of the first operation that has one.
            if let Op::Put(PutRequest { lease: id, .. }) = op
                && *id != 0
            {
                lease::living(asker, *id).await?;
            }
            match op {
                Op::Range(request, Query { at: Some(_), .. }) => {
                    check_response(bytes, None)?;
                    let read = range::range(asker.clone(), request.clone()).await?;
                    bytes += read.encoded_len();
                    *op = Op::Read(read);
                }
                Op::Put(put) if put.ignore_value || put.ignore_lease => {
                    let Some(StepResult::Got(mut state)) = states.next() else { return Err(timed_out()) };
                    let item = state.items.pop().ok_or_else(|| invalid("key not found"))?;
                    same.push(unchanged(&item));
                    if put.ignore_value {
                        // If it is newer, the condition fails.
                        let now = asker.kv.get(item.key).await.told()?;
                        put.value = now.and_then(|now| now.value).unwrap_or_default();
                    }
                }
                _ => {}
            }
        }
        let write = transaction(same, steps(&ops, false), std::iter::empty());
        let done = asker.kv.transact(write).await.told()?;
        if done.unmet.is_none() {
            return answer(asker, found.unmet.is_none(), ops, done, false).await;
        }
        contention.pause().await.told()?;
    }
}

/// The answer to a transaction that has carried these operations out.
async fn answer(
    asker: &Asker,
    succeeded: bool,
    ops: Vec<Op>,
    done: Transacted,
    is_alone: bool,
) -> Result<TxnResponse> {
    let is_write = |result: &StepResult| {
        matches!(result, StepResult::Put { .. } | StepResult::Deleted { count: 1.., .. })
    };
    let (after, before) =
        (done.revision, Revision(done.revision.0 - u64::from(done.results.iter().any(is_write))));
    let (mut results, mut responses, mut revision) = (done.results.into_iter(), Vec::new(), before);
    let (mut bytes, mut written) = (0, Written::default());
    for (at, op) in ops.iter().enumerate() {
        if at > 0 {
            written.add(&ops[at - 1]);
        }
        check_response(bytes, (after > before).then_some(after))?;
        let result = if matches!(op, Op::Read(_)) { None } else { results.next() };
        revision = if result.as_ref().is_some_and(is_write) { after } else { revision };
        let header = Some(Header { revision: revision.0.cast_signed(), ..Header::default() });
        let seen = |query| Box::pin(seen_after(asker, &written, query, (before, after)));
        let mut response = ResponseOp::default();
        match (op, result) {
            (Op::Read(read), _) => response.response_range = Some(RangeResponse { header, ..read.clone() }),
            (Op::Range(request, query), Some(StepResult::Got(got))) => {
                let is_whole =
                    got.rest.is_none() || query.limit > 0 && got.items.len() == query.limit as usize;
                let (items, count) =
                    if is_whole { (got.items, got.count) } else { (seen(query.clone()).await?, None) };
                let count = count.unwrap_or(items.len() as u64);
                response.response_range = Some(RangeResponse { header, ..request.answer(items, count) });
            }
            // An earlier attempt has committed it, and the brokers have not repeated its reads.
            (Op::Range(request, query), Some(StepResult::Forgotten)) => {
                let items = seen(query.clone()).await?;
                let count = items.len() as u64;
                response.response_range = Some(RangeResponse { header, ..request.answer(items, count) });
            }
            (Op::Put(put), Some(StepResult::Put { mut previous })) => {
                if put.prev_kv && !is_alone {
                    previous = seen(Query::new(Keys::One(put.key.clone()))).await?.pop();
                }
                response.response_put = Some(PutResponse { header, prev_kv: previous.map(KeyValue::from) });
            }
            (Op::Delete(keys, wants_previous), Some(StepResult::Deleted { count, mut previous })) => {
                if *wants_previous && previous.len() as u64 != count {
                    previous = seen(Query::new(keys.clone())).await?;
                }
                let (deleted, prev_kvs) =
                    (count.cast_signed(), previous.into_iter().map(KeyValue::from).collect());
                response.response_delete_range = Some(DeleteRangeResponse { header, deleted, prev_kvs });
            }
            _ => return Err(committed_but(after, "the brokers no longer have the results of its writes")),
        }
        bytes += response.encoded_len();
        responses.push(response);
    }
    Ok(TxnResponse { header: asker.header(after), succeeded, responses })
}

/// All keys of a query, as an operation has seen them behind these others of its transaction. A transaction writes a key
/// once at most: so each key was as before the transaction, or as after it.
async fn seen_after(
    asker: &Asker,
    earlier: &Written,
    query: Query,
    (before, after): (Revision, Revision),
) -> Result<Vec<protocol::KeyValue>> {
    let mut seen = Vec::new();
    let has_put = earlier.put.overlaps(&query.keys);
    for (at, wants_written) in [(before, false), (after, true)].into_iter().take(1 + usize::from(has_put)) {
        let all = asker.kv.all(Query { at: Some(at), limit: 0, count: false, ..query.clone() }).await;
        // The transaction is done: no error may say that it is not.
        let all = all.map_err(|error| match after > before {
            true => committed_but(after, &format!("its results cannot be read: {}", causes(&error))),
            false => timed_out(),
        })?;
        let all = all.selection.items.into_iter();
        seen.extend(all.filter(|item| earlier.put_or_deleted.contains(&item.key) == wants_written));
    }
    seen.sort_by(
        |one, other| if query.descending { other.key.cmp(&one.key) } else { one.key.cmp(&other.key) },
    );
    Ok(seen)
}
