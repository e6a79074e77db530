//! Range reads, compaction and hashing.
//!
//! The brokers return keys in key order, one page at a time. For any other sort order, or for a revision filter, the
//! gateway reads the whole key range at one revision, as etcd does.

use std::cmp::Ordering;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use sequor_client::{
    CasBackoff, KeyRange, Kv, KvError, RangeQuery,
    protocol::{self, RangeResult, ReadConsistency, Rejection, RetainRequest, Revision},
};
use tonic::Status;
use xxhash_rust::xxh3::Xxh3;

use super::{
    CallContext,
    codec::EtcdMessageStream,
    errors::{Result, StatusResultExt as _, invalid_argument, revision_compacted},
    lease,
    messages::{
        AtRevision, HashResponse, HeaderResponse, KeyValue, RangeRequest, RangeResponse, RangeStreamResponse,
    },
    range_counts::count_matching_keys,
};
use crate::server::response_memory::Reservation;

/// etcd's `sort_order` value `NONE`. The next two constants are its other values.
const UNSORTED: i32 = 0;
pub(super) const ASCEND: i32 = 1;
pub(super) const DESCEND: i32 = 2;
/// etcd's `sort_target` value `KEY`. The next four constants are its other values.
const KEY: i32 = 0;
const VERSION: i32 = 1;
pub(super) const CREATE: i32 = 2;
const MOD: i32 = 3;
const VALUE: i32 = 4;

/// Converts etcd's `key` and `range_end` to a key range. Keys that start with byte 0 are internal to sequor and always
/// excluded.
pub(super) fn to_key_range(key: &Bytes, end: &Bytes) -> KeyRange {
    let from = key.max(&Bytes::from_static(&[1])).clone();
    match &end[..] {
        [] if from == key => KeyRange::One(from),
        [0] => KeyRange::Between { from, until: None },
        _ => KeyRange::between(from.clone(), from.max(end.clone())),
    }
}

/// Like `to_key_range`, but rejects an empty `key`.
pub(super) fn to_required_key_range(key: &Bytes, end: &Bytes) -> Result<KeyRange> {
    if key.is_empty() { Err(invalid_argument("key is not provided")) } else { Ok(to_key_range(key, end)) }
}

/// Converts a revision from a request. `None` means the latest revision.
pub(super) fn to_optional_revision(named: i64) -> Option<Revision> {
    (named > 0).then(|| Revision(named.cast_unsigned()))
}

pub(super) fn to_etcd_key_value(item: protocol::KeyValue) -> KeyValue {
    KeyValue {
        key: item.key,
        // A tombstone has only a key and a mod revision.
        create_revision: if item.version == 0 { 0 } else { item.created.0.cast_signed() },
        mod_revision: item.modified.0.cast_signed(),
        version: item.version.cast_signed(),
        value: item.value.unwrap_or_default(),
        lease: item.lease.map_or(0, |id| lease::to_lease_id(id.into())),
    }
}

/// Divides the work of a range request between the brokers and the gateway.
pub(super) struct RangePlan<'a>(pub(super) &'a RangeRequest);

impl RangePlan<'_> {
    fn has_filter(&self) -> bool {
        [
            self.0.min_mod_revision,
            self.0.max_mod_revision,
            self.0.min_create_revision,
            self.0.max_create_revision,
        ] != [0; 4]
    }

    /// Returns whether the brokers can select and sort the keys, so that the gateway does not have to.
    fn can_push_down(&self) -> bool {
        self.0.count_only || self.0.sort_target == KEY && !self.has_filter()
    }

    fn limit(&self) -> Option<usize> {
        usize::try_from(self.0.limit).ok().filter(|limit| *limit > 0)
    }

    /// Returns the query to send to the brokers.
    pub(super) fn to_broker_query(&self) -> Result<RangeQuery> {
        if !(UNSORTED..=DESCEND).contains(&self.0.sort_order) || !(KEY..=VALUE).contains(&self.0.sort_target)
        {
            return Err(invalid_argument("invalid sort option"));
        }

        let limit = if self.0.count_only { Some(1) } else { self.limit().filter(|_| self.can_push_down()) };
        Ok(RangeQuery {
            keys: to_required_key_range(&self.0.key, &self.0.range_end)?,
            at: to_optional_revision(self.0.revision),
            limit: limit.and_then(|limit| u32::try_from(limit).ok()).unwrap_or(0),
            descending: self.can_push_down() && self.0.sort_order == DESCEND,
            values: !self.0.count_only && (!self.0.keys_only || self.0.sort_target == VALUE),
            count: limit.is_some(),
        })
    }

    /// Builds the response, without its header, from the query's results. `count` is the number of keys in the range.
    pub(super) fn build_response(&self, found: Vec<protocol::KeyValue>, count: u64) -> RangeResponse {
        let count = count.cast_signed();
        if self.0.count_only {
            return RangeResponse { count, ..RangeResponse::default() };
        }

        let mut kvs: Vec<_> =
            found.into_iter().map(to_etcd_key_value).filter(|kv| self.matches_filters(kv)).collect();
        let limit = self.limit().unwrap_or(usize::MAX);
        if self.0.sort_order == UNSORTED && !self.has_filter() {
            // Match etcd, which in this case applies the limit before it sorts the keys.
            kvs.truncate(limit.saturating_add(1));
        }

        kvs.sort_by(|one, other| {
            if self.0.sort_order == DESCEND {
                self.compare_in_sort_order(other, one)
            } else {
                self.compare_in_sort_order(one, other)
            }
        });
        let more =
            if self.can_push_down() { count.cast_unsigned() > limit as u64 } else { kvs.len() > limit };
        kvs.truncate(limit);

        for kv in kvs.iter_mut().filter(|_| self.0.keys_only) {
            kv.value = Bytes::new();
            kv.lease = if self.0.sort_target == VALUE { kv.lease } else { 0 };
        }
        RangeResponse { header: None, kvs, more, count }
    }

    fn matches_filters(&self, kv: &KeyValue) -> bool {
        let within = |min, value, max| min <= value && (max == 0 || value <= max);
        within(self.0.min_mod_revision, kv.mod_revision, self.0.max_mod_revision)
            && within(self.0.min_create_revision, kv.create_revision, self.0.max_create_revision)
    }

    fn compare_in_sort_order(&self, one: &KeyValue, other: &KeyValue) -> Ordering {
        match self.0.sort_target {
            VERSION => one.version.cmp(&other.version),
            CREATE => one.create_revision.cmp(&other.create_revision),
            MOD => one.mod_revision.cmp(&other.mod_revision),
            VALUE => one.value.cmp(&other.value),
            _ => one.key.cmp(&other.key),
        }
    }

    fn kv_with_read_consistency(&self, ctx: &CallContext) -> Kv {
        ctx.kv.with_reads(if self.0.serializable { ReadConsistency::Stale } else { ReadConsistency::Leader })
    }
}

/// Estimates the size of keys in a response, with base64 values and their metadata.
fn estimate_response_bytes(read: &RangeResult) -> usize {
    let bytes = |item: &protocol::KeyValue| item.key.len() + item.value.as_ref().map_or(0, Bytes::len);
    read.page.items.iter().map(|item| bytes(item) / 3 * 4 + 128).sum()
}

/// Like [`Kv::all`], but counts each page against `memory`. Starts again if it has to wait.
async fn read_all(
    kv: &Kv,
    query: &RangeQuery,
    memory: &mut Reservation,
) -> std::result::Result<RangeResult, KvError> {
    'restart: loop {
        let mut all = kv.range(query.clone()).await?;
        let mut next = query.next_page(&all);
        let mut bytes = estimate_response_bytes(&all);
        loop {
            let Some(admitted) = memory.admit(all, bytes).await else { continue 'restart };
            all = admitted;
            let Some(query) = next else { return Ok(all) };
            let page = kv.range(query.clone()).await?;
            next = query.next_page(&page);
            bytes += estimate_response_bytes(&page);
            all.page.items.extend(page.page.items);
            all.page.rest = page.page.rest;
        }
    }
}

/// Implements `KV/Range`.
pub(super) async fn serve_range(ctx: CallContext, request: RangeRequest) -> Result<RangeResponse> {
    let mut memory = Reservation::new(&ctx.response_budget);
    let response = read_range(&ctx, request, &mut memory).await?;
    ctx.meter.add_reservation(memory);
    Ok(response)
}

/// Reads a range as a step of another call. It keeps no reservation, because the next step may wait for one.
pub(super) async fn range(ctx: CallContext, request: RangeRequest) -> Result<RangeResponse> {
    read_range(&ctx, request, &mut Reservation::new(&ctx.response_budget)).await
}

/// Reads a range, and leaves `memory` reserved for it.
pub(super) async fn read_range(
    ctx: &CallContext,
    request: RangeRequest,
    memory: &mut Reservation,
) -> Result<RangeResponse> {
    let kv = RangePlan(&request).kv_with_read_consistency(ctx);
    let query = RangePlan(&request).to_broker_query()?;
    let known_count = ctx.user_state.range_count_cache.cached_count(&kv, &query).await;
    let query = RangeQuery { count: query.count && known_count.is_none(), ..query };
    let mut backoff = CasBackoff::new(ctx.client());
    let read = loop {
        match read_all(&kv, &query, memory).await {
            // The revision being read was compacted between two pages.
            Err(error)
                if query.at.is_none() && matches!(error.rejection(), Some(Rejection::Compacted { .. })) =>
            {
                backoff.sleep_after_conflict().await.or_status()?;
            }
            read => break read.or_status()?,
        }
    };

    let count = match known_count {
        Some(count) => count,
        None => count_matching_keys(&kv, &query, &read, read.page.items.len()).await?,
    };
    ctx.user_state.range_count_cache.cache_remaining_count(&query, &read, count);
    Ok(RangeResponse {
        header: ctx.response_header(read.revision),
        ..RangePlan(&request).build_response(read.page.items, count)
    })
}

/// Implements `KV/RangeStream`: returns a range in chunks. The last chunk carries the header, the count and `more`.
pub(super) fn range_stream(
    ctx: CallContext,
    request: RangeRequest,
) -> EtcdMessageStream<RangeStreamResponse> {
    let request = RangeRequest {
        sort_target: if request.sort_order == UNSORTED { KEY } else { request.sort_target },
        ..request
    };
    let first = match RangePlan(&request).to_broker_query() {
        Ok(_)
            if request.sort_order == DESCEND
                || request.sort_order == ASCEND && request.sort_target != KEY =>
        {
            Err(Status::unimplemented("RangeStream does not support custom sort orders"))
        }
        Ok(_) if RangePlan(&request).has_filter() => {
            Err(Status::unimplemented("RangeStream does not support revision filters"))
        }
        first => first,
    };

    /// The next query, the number of keys sent so far, and the revision and count from the first page.
    type State = (Result<RangeQuery>, usize, Option<(Revision, Option<u64>)>);

    let next = move |state: Option<State>| {
        let ctx = ctx.clone();
        let request = request.clone();
        async move {
            let Some((query, sent, first)) = state else { return Ok(None) };
            let kv = RangePlan(&request).kv_with_read_consistency(&ctx);
            let query = query?;
            let mut memory = Reservation::new(&ctx.response_budget);
            let mut page = loop {
                let page = kv.range(query.clone()).await.or_status()?;
                let bytes = estimate_response_bytes(&page);
                if let Some(page) = memory.admit(page, bytes).await {
                    break page;
                }
            };
            let (revision, counted) = first.unwrap_or((page.revision, page.page.count));
            let following = query.next_page(&page);
            let sent = sent + page.page.items.len();
            let chunk = if following.is_some() {
                RangeResponse {
                    kvs: RangePlan(&request).build_response(page.page.items, 0).kvs,
                    ..RangeResponse::default()
                }
            } else {
                page.page.count = counted;
                let count = count_matching_keys(&kv, &query, &page, sent).await?;
                RangeResponse {
                    header: ctx.response_header(revision),
                    ..RangePlan(&request).build_response(page.page.items, count)
                }
            };
            ctx.meter.add_reservation(memory);
            let state = following.map(|query| (Ok(query), sent, Some((revision, counted))));
            Ok(Some((RangeStreamResponse { range_response: Some(chunk) }, state)))
        }
    };
    stream::try_unfold(Some((first, 0, None)), next).boxed()
}

/// Returns the oldest revision that can still be read.
pub(super) async fn oldest_revision(ctx: &CallContext) -> Result<Revision> {
    Ok(ctx
        .client()
        .call(RetainRequest { oldest: None, history_ms: None, history_bytes: None })
        .await
        .or_status()?
        .oldest)
}

pub(super) async fn compact(ctx: CallContext, request: AtRevision) -> Result<HeaderResponse> {
    let requested = to_optional_revision(request.revision).unwrap_or_default();
    let oldest = oldest_revision(&ctx).await?;
    // Before the first compaction, the oldest revision is 1 (the empty state), so that value does not mean "compacted".
    if requested <= oldest && oldest > Revision(1) {
        return Err(revision_compacted());
    }
    ctx.kv.compact(requested).await.or_status()?;
    Ok(HeaderResponse { header: ctx.fetch_current_header().await? })
}

/// Returns a hash of all keys at a revision. All gateways of a cluster return the same hash, but it differs from the
/// one etcd would compute.
pub(super) async fn hash_kv(ctx: CallContext, request: AtRevision) -> Result<HashResponse> {
    let newest = ctx.kv.revision().await.or_status()?.0;
    let at = to_optional_revision(request.revision).unwrap_or(newest);
    let mut hash = Xxh3::new();
    let mut next = Some(RangeQuery::new(KeyRange::all()).at(at));
    while let Some(query) = next {
        let page = ctx.kv.range(query.clone()).await.or_status()?;
        next = query.next_page(&page);
        for item in page.page.items {
            hash.update(&prost::Message::encode_length_delimited_to_vec(&to_etcd_key_value(item)));
        }
    }

    let compact_revision = oldest_revision(&ctx).await?.0.cast_signed();
    let hash_revision = at.0.cast_signed();
    Ok(HashResponse {
        header: ctx.response_header(newest),
        hash: hash.digest() as u32,
        compact_revision,
        hash_revision,
    })
}
