//! Writes. Each etcd write is one sequor transaction, which is applied exactly once despite the gateway's retries.
//!
//! Two etcd operations have no equivalent op in a sequor transaction: a put that depends on the key's current state,
//! and a read at an old revision. For these, the gateway first probes which branch of the transaction would be taken,
//! and reads the keys that this branch needs. It then writes on the condition that neither the branch nor those keys
//! have changed.

use prost::Message as _;
use sequor_client::{
    CallError, CasBackoff, CompareOp, KeyRange, Op, RangeQuery, Transaction,
    protocol::{self, FailedCompare, IdempotencyKey, KeyRanges, LeaseId, OpResult, Revision},
};
use tonic::{Code, Status};

use super::{
    CallContext,
    errors::{Result, StatusResultExt as _, etcd_status, invalid_argument, timed_out},
    lease,
    messages::{
        Compare, DeleteRangeRequest, DeleteRangeResponse, Header, PutRequest, PutResponse, RangeRequest,
        RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
    },
    range::{self, RangePlan, to_etcd_key_value, to_required_key_range},
};
use crate::server::error_response::format_error_chain;

/// Response size in bytes at which the gateway stops reading results for a transaction. Without a limit, one small
/// request could read a large value thousands of times.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Fails if the response so far has more than [`RESPONSE_BYTES_MAX`] bytes, or more than the user's free memory.
/// `written` is the revision of the transaction, if it has changed something.
fn check_response_size(ctx: &CallContext, bytes: usize, written: Option<Revision>) -> Result<()> {
    let text = if bytes > RESPONSE_BYTES_MAX {
        format!("its response exceeds the limit of {RESPONSE_BYTES_MAX} bytes. Read less per transaction")
    } else if let Err(full) = ctx.meter.hold_at_least(bytes) {
        full.to_string()
    } else {
        return Ok(());
    };
    Err(match written {
        Some(at) => incomplete_response_error(at, &text),
        None => {
            Status::resource_exhausted(format!("sequor: the transaction has written nothing, and {text}"))
        }
    })
}

/// Returns the error for a committed transaction whose response is incomplete. The code is `Unknown`, because clients
/// take most other codes to mean that the request had no effect.
fn incomplete_response_error(at: Revision, problem: &str) -> Status {
    Status::unknown(format!("sequor: the transaction was committed at revision {at}, but {problem}"))
}

/// A validated operation of an etcd transaction.
#[derive(Clone, Debug)]
pub(super) enum EtcdOp {
    Range(RangeRequest, RangeQuery),
    /// A read at an old revision that has already been executed.
    Read(RangeResponse),
    Put(PutRequest),
    Delete(KeyRange, bool),
}

impl EtcdOp {
    pub(super) fn range(request: RangeRequest) -> Result<Self> {
        RangePlan(&request).to_broker_query().map(|query| Self::Range(request, query))
    }

    pub(super) fn put(put: PutRequest) -> Result<Self> {
        match put.key.first() {
            None => Err(invalid_argument("key is not provided")),
            Some(0) => Err(Status::invalid_argument("sequor: keys that begin with the byte 0 are reserved")),
            _ if put.ignore_value && !put.value.is_empty() => Err(invalid_argument("value is provided")),
            _ if put.ignore_lease && put.lease != 0 => Err(invalid_argument("lease is provided")),
            _ => Ok(Self::Put(put)),
        }
    }

    fn delete(delete: &DeleteRangeRequest) -> Result<Self> {
        Ok(Self::Delete(to_required_key_range(&delete.key, &delete.range_end)?, delete.prev_kv))
    }

    fn from_request(op: RequestOp) -> Result<Self> {
        match op {
            RequestOp { request_range: Some(range), .. } => Self::range(range),
            RequestOp { request_put: Some(put), .. } => Self::put(put),
            RequestOp { request_delete_range: Some(delete), .. } => Self::delete(&delete),
            RequestOp { request_txn: Some(_), .. } => {
                tracing::warn!("etcd request rejected: sequor does not support nested transactions");
                Err(etcd_status(Code::FailedPrecondition, "not capable"))
            }
            _ => Err(invalid_argument("key not found")),
        }
    }

    /// Converts the etcd operation to a sequor op. Previous values may not fit into the brokers' response, so the op
    /// requests them only for a single key in a single-op transaction. In all other cases, the gateway reads the
    /// previous values afterwards.
    fn to_native(&self, is_only_op: bool) -> Option<Op> {
        Some(match self {
            Self::Range(_, query) => Op::Get(RangeQuery { at: None, ..query.clone() }),
            Self::Read(_) => return None,
            Self::Put(put) => Op::Put {
                key: put.key.clone(),
                value: put.value.clone(),
                previous: put.prev_kv && is_only_op,
                lease: (put.lease != 0).then(|| lease::to_session_id(put.lease).into()),
                keeps_lease: put.ignore_lease,
            },
            Self::Delete(keys, previous) => Op::Delete {
                keys: keys.clone(),
                previous: *previous && is_only_op && matches!(keys, KeyRange::One(_)),
            },
        })
    }

    /// Returns the query for the key whose current state this operation depends on, if any.
    fn prerequisite_read(&self) -> Option<RangeQuery> {
        let Self::Put(put) = self else { return None };
        (put.ignore_value || put.ignore_lease)
            .then(|| RangeQuery::new(KeyRange::One(put.key.clone())).keys_only())
    }

    fn has_native_equivalent(&self) -> bool {
        self.prerequisite_read().is_none() && !matches!(self, Self::Range(_, RangeQuery { at: Some(_), .. }))
    }
}

/// The keys that the earlier operations of a transaction have written.
#[derive(Debug, Default)]
struct WriteSet {
    put_keys: KeyRanges,
    put_or_deleted_keys: KeyRanges,
}

impl WriteSet {
    fn add(&mut self, op: &EtcdOp) {
        match op {
            EtcdOp::Put(put) => {
                let key = KeyRange::One(put.key.clone());
                self.put_keys.add_keys(&key);
                self.put_or_deleted_keys.add_keys(&key);
            }
            EtcdOp::Delete(keys, _) => self.put_or_deleted_keys.add_keys(keys),
            EtcdOp::Range(..) | EtcdOp::Read(_) => {}
        }
    }
}

fn convert_compare(compare: Compare) -> Result<protocol::Compare> {
    let keys = to_required_key_range(&compare.key, &compare.range_end)?;
    let compare_ops = [CompareOp::Equal, CompareOp::Greater, CompareOp::Less, CompareOp::NotEqual];
    let unknown = || Status::invalid_argument("sequor: a compare has an unknown result or target");
    let compare_op =
        *usize::try_from(compare.result).ok().and_then(|at| compare_ops.get(at)).ok_or_else(unknown)?;
    let (number, make): (i64, fn(KeyRange, CompareOp, u64) -> protocol::Compare) = match compare.target {
        0 => (compare.version, protocol::Compare::Version),
        1 => (compare.create_revision, |keys, is, at| protocol::Compare::Created(keys, is, Revision(at))),
        2 => (compare.mod_revision, |keys, is, at| protocol::Compare::Modified(keys, is, Revision(at))),
        3 => return Ok(protocol::Compare::Value(keys, compare_op, compare.value)),
        4 if compare.lease > 0 => {
            return Ok(protocol::Compare::Lease(
                keys,
                compare_op,
                lease::to_session_id(compare.lease).into(),
            ));
        }
        4 => (compare.lease, |keys, is, none| protocol::Compare::Lease(keys, is, LeaseId(none))),
        _ => return Err(unknown()),
    };

    Ok(match u64::try_from(number) {
        Ok(number) => make(keys, compare_op, number),
        // Every stored value is greater than a negative operand, so the compare is always true or always false.
        Err(_) => protocol::Compare::Version(
            keys,
            CompareOp::Less,
            if compare_op.evaluate(&0, &number) { u64::MAX } else { 0 },
        ),
    })
}

pub(super) async fn txn(ctx: CallContext, request: TxnRequest) -> Result<TxnResponse> {
    let ops = |ops: Vec<RequestOp>| ops.into_iter().map(EtcdOp::from_request).collect::<Result<Vec<_>>>();
    let when = request.compare.into_iter().map(convert_compare).collect::<Result<_>>()?;
    transact(&ctx, when, ops(request.success)?, ops(request.failure)?).await
}

pub(super) async fn put(ctx: CallContext, request: PutRequest) -> Result<PutResponse> {
    let (header, response) = transact_single_op(&ctx, EtcdOp::put(request)?).await?;
    Ok(PutResponse { header, ..response.response_put.unwrap_or_default() })
}

pub(super) async fn delete(ctx: CallContext, request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
    let (header, response) = transact_single_op(&ctx, EtcdOp::delete(&request)?).await?;
    Ok(DeleteRangeResponse { header, ..response.response_delete_range.unwrap_or_default() })
}

async fn transact_single_op(ctx: &CallContext, op: EtcdOp) -> Result<(Option<Header>, ResponseOp)> {
    let mut committed = transact(ctx, Vec::new(), vec![op], Vec::new()).await?;
    Ok((committed.header, committed.responses.pop().unwrap_or_default()))
}

pub(super) async fn transact(
    ctx: &CallContext,
    when: Vec<protocol::Compare>,
    then: Vec<EtcdOp>,
    otherwise: Vec<EtcdOp>,
) -> Result<TxnResponse> {
    let is_only_op = when.is_empty() && then.len() == 1;
    let all = build_transaction(
        when.iter().cloned(),
        to_native_ops(&then, is_only_op),
        to_native_ops(&otherwise, false),
    );
    if !then.iter().chain(&otherwise).all(EtcdOp::has_native_equivalent) {
        // Validate both branches here, because the brokers will not see the branch that is not taken.
        let request = all.into_idempotent_request(IdempotencyKey { id: [0; 16], until_ms: 0 });
        protocol::Rpc::check(&request).map_err(CallError::Rejected).or_status()?;
        return Box::pin(transact_optimistically(ctx, &when, &then, &otherwise)).await;
    }

    let committed = ctx.kv.transact(all).await.or_status()?;
    let succeeded = committed.failed_compare.is_none();
    build_response(ctx, succeeded, if succeeded { then } else { otherwise }, committed, is_only_op).await
}

fn to_native_ops(ops: &[EtcdOp], is_only_op: bool) -> impl Iterator<Item = Op> {
    ops.iter().filter_map(move |op| op.to_native(is_only_op))
}

fn build_transaction(
    when: impl IntoIterator<Item = protocol::Compare>,
    then: impl Iterator<Item = Op>,
    otherwise: impl Iterator<Item = Op>,
) -> Transaction {
    let when = when.into_iter().fold(Transaction::new(), Transaction::when);
    otherwise.fold(then.fold(when, Transaction::then), Transaction::otherwise)
}

/// Executes a transaction that has operations without a native equivalent: probes which branch is taken, performs its
/// reads, and then writes if nothing has changed. Retries on conflict.
async fn transact_optimistically(
    ctx: &CallContext,
    when: &[protocol::Compare],
    then: &[EtcdOp],
    otherwise: &[EtcdOp],
) -> Result<TxnResponse> {
    let reads =
        |ops: &[EtcdOp]| ops.iter().filter_map(EtcdOp::prerequisite_read).map(Op::Get).collect::<Vec<_>>();
    let mut backoff = CasBackoff::new(ctx.client());
    loop {
        let probe = build_transaction(when.to_vec(), reads(then).into_iter(), reads(otherwise).into_iter());
        let probed = ctx.kv.transact(probe).await.or_status()?;
        let unchanged = |item: &protocol::KeyValue| {
            protocol::Compare::Modified(KeyRange::One(item.key.clone()), CompareOp::Equal, item.modified)
        };
        let (mut ops, mut same) = match &probed.failed_compare {
            None => (then.to_vec(), when.to_vec()),
            Some(FailedCompare { found: Some(item), .. }) => (otherwise.to_vec(), vec![unchanged(item)]),
            Some(FailedCompare { compare, found: None }) => {
                let keys = when[*compare as usize].keys().expect("each of etcd's compares has keys");
                (otherwise.to_vec(), vec![protocol::Compare::Version(keys.clone(), CompareOp::Equal, 0)])
            }
        };

        let mut states = probed.results.into_iter();
        let mut bytes = 0;
        for op in &mut ops {
            // etcd returns the error of the first operation that fails.
            if let EtcdOp::Put(PutRequest { lease: id, .. }) = op
                && *id != 0
            {
                lease::find_existing_lease(ctx, *id).await?;
            }
            match op {
                EtcdOp::Range(request, RangeQuery { at: Some(_), .. }) => {
                    check_response_size(ctx, bytes, None)?;
                    let read = range::range(ctx.clone(), request.clone()).await?;
                    bytes += read.encoded_len();
                    *op = EtcdOp::Read(read);
                }
                EtcdOp::Put(put) if put.ignore_value || put.ignore_lease => {
                    let Some(OpResult::Get(mut state)) = states.next() else { return Err(timed_out()) };
                    let item = state.items.pop().ok_or_else(|| invalid_argument("key not found"))?;
                    same.push(unchanged(&item));
                    if put.ignore_value {
                        // If the key has changed since the probe, the compare of the final write fails.
                        let now = ctx.kv.get(item.key).await.or_status()?;
                        put.value = now.and_then(|now| now.value).unwrap_or_default();
                    }
                }
                _ => {}
            }
        }

        let write = build_transaction(same, to_native_ops(&ops, false), std::iter::empty());
        let committed = ctx.kv.transact(write).await.or_status()?;
        if committed.failed_compare.is_none() {
            return build_response(ctx, probed.failed_compare.is_none(), ops, committed, false).await;
        }
        backoff.sleep_after_conflict().await.or_status()?;
    }
}

/// Builds the etcd response for a transaction that has executed `ops`.
async fn build_response(
    ctx: &CallContext,
    succeeded: bool,
    ops: Vec<EtcdOp>,
    committed: protocol::TransactionResult,
    is_only_op: bool,
) -> Result<TxnResponse> {
    let is_write =
        |result: &OpResult| matches!(result, OpResult::Put { .. } | OpResult::Deleted { count: 1.., .. });
    let after = committed.revision;
    let before = Revision(committed.revision.0 - u64::from(committed.results.iter().any(is_write)));
    let mut results = committed.results.into_iter();
    let mut responses = Vec::new();
    let mut revision = before;
    let mut bytes = 0;
    let mut written = WriteSet::default();
    for (at, op) in ops.iter().enumerate() {
        if at > 0 {
            written.add(&ops[at - 1]);
        }
        check_response_size(ctx, bytes, (after > before).then_some(after))?;
        let result = if matches!(op, EtcdOp::Read(_)) { None } else { results.next() };
        revision = if result.as_ref().is_some_and(is_write) { after } else { revision };

        let header = Some(Header { revision: revision.0.cast_signed(), ..Header::default() });
        let seen = |query| Box::pin(read_mid_transaction(ctx, &written, query, (before, after)));
        let mut response = ResponseOp::default();
        match (op, result) {
            (EtcdOp::Read(read), _) => {
                response.response_range = Some(RangeResponse { header, ..read.clone() });
            }
            (EtcdOp::Range(request, query), Some(OpResult::Get(got))) => {
                let is_complete =
                    got.rest.is_none() || query.limit > 0 && got.items.len() == query.limit as usize;
                let (items, count) =
                    if is_complete { (got.items, got.count) } else { (seen(query.clone()).await?, None) };
                let count = count.unwrap_or(items.len() as u64);
                response.response_range =
                    Some(RangeResponse { header, ..RangePlan(request).build_response(items, count) });
            }
            // An earlier attempt committed the transaction, and the brokers did not repeat its reads.
            (EtcdOp::Range(request, query), Some(OpResult::Unavailable)) => {
                let items = seen(query.clone()).await?;
                let count = items.len() as u64;
                response.response_range =
                    Some(RangeResponse { header, ..RangePlan(request).build_response(items, count) });
            }
            (EtcdOp::Put(put), Some(OpResult::Put { mut previous })) => {
                if put.prev_kv && !is_only_op {
                    previous = seen(RangeQuery::new(KeyRange::One(put.key.clone()))).await?.pop();
                }
                response.response_put =
                    Some(PutResponse { header, prev_kv: previous.map(to_etcd_key_value) });
            }
            (EtcdOp::Delete(keys, wants_previous), Some(OpResult::Deleted { count, mut previous })) => {
                if *wants_previous && previous.len() as u64 != count {
                    previous = seen(RangeQuery::new(keys.clone())).await?;
                }
                let deleted = count.cast_signed();
                let prev_kvs = previous.into_iter().map(to_etcd_key_value).collect();
                response.response_delete_range = Some(DeleteRangeResponse { header, deleted, prev_kvs });
            }
            _ => {
                return Err(incomplete_response_error(
                    after,
                    "the brokers no longer have the results of its writes",
                ));
            }
        }

        bytes += response.encoded_len();
        responses.push(response);
    }
    Ok(TxnResponse { header: ctx.response_header(after), succeeded, responses })
}

/// Returns the result that a query had in the middle of its transaction, after the `earlier` writes. A transaction
/// writes each key at most once, so each key had either its value from before the transaction or its value from after
/// it.
async fn read_mid_transaction(
    ctx: &CallContext,
    earlier: &WriteSet,
    query: RangeQuery,
    (before, after): (Revision, Revision),
) -> Result<Vec<protocol::KeyValue>> {
    let mut seen = Vec::new();
    let has_put = earlier.put_keys.overlaps(&query.keys);
    for (at, wants_written) in [(before, false), (after, true)].into_iter().take(1 + usize::from(has_put)) {
        let all = ctx.kv.all(RangeQuery { at: Some(at), limit: 0, count: false, ..query.clone() }).await;
        // The transaction has committed, so the error must not suggest otherwise.
        let all = all.map_err(|error| {
            if after > before {
                incomplete_response_error(
                    after,
                    &format!("its results cannot be read: {}", format_error_chain(&error)),
                )
            } else {
                timed_out()
            }
        })?;
        let all = all.page.items.into_iter();
        seen.extend(all.filter(|item| earlier.put_or_deleted_keys.contains(&item.key) == wants_written));
    }

    seen.sort_by(
        |one, other| if query.descending { other.key.cmp(&one.key) } else { one.key.cmp(&other.key) },
    );
    Ok(seen)
}
