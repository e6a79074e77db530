//! etcd's Lock and Election services. Both use a queue of keys `NAME/LEASE`, in which the oldest key is the holder.
//!
//! etcd's Go client implements the same algorithm on the client side, so its locks and the locks of these services are
//! mutually exclusive. `sequor lock` uses different keys.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use sequor_client::{
    Compare, CompareOp, KeyRange, Op, Transaction, WatchEvent, WatchQuery, Watcher,
    protocol::{KeyChange, Revision},
};
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status};

use super::{
    CallContext,
    codec::EtcdMessageStream,
    errors::{Result, StatusResultExt as _},
    lease,
    messages::{
        CampaignResponse, DeleteRangeRequest, Header, HeaderResponse, KeyValue, LeaderKey, LeaderResponse,
        LeaseGrantRequest, LockResponse, ProclaimRequest, PutRequest, QueueRequest, RangeRequest,
        RangeResponse, UnlockRequest,
    },
    range::{self, ASCEND, CREATE, DESCEND, to_etcd_key_value},
    txn::{self, EtcdOp},
};
use crate::server::response_memory::Reservation;

/// TTL in seconds of the lease that is granted if the request names none. This lease is never renewed.
const DEFAULT_LEASE_TTL_S: i64 = 60;

/// Maps a status to `Unknown`, which etcd's Lock and Election services return where its other services return a
/// specific code.
fn to_unknown_status(status: Status) -> Status {
    if matches!(status.code(), Code::NotFound | Code::InvalidArgument) {
        Status::unknown(status.message())
    } else {
        status
    }
}

/// Returns a request for the oldest or the newest key of a queue, depending on `sort_order`.
fn queue_head_or_tail_request(name: &[u8], sort_order: i32) -> RangeRequest {
    let key = [name, b"/"].concat().into();
    let range_end = [name, b"0"].concat().into();
    RangeRequest { key, range_end, sort_order, sort_target: CREATE, limit: 1, ..RangeRequest::default() }
}

fn create_revision_compare(key: &Bytes, created: i64) -> Compare {
    Compare::Created(
        range::to_key_range(key, &Bytes::new()),
        CompareOp::Equal,
        Revision(created.cast_unsigned()),
    )
}

/// A caller's key in a lock or election queue. If the call is cancelled while it is still waiting, the key is deleted.
struct LockWaiterKey {
    ctx: CallContext,
    leader_key: LeaderKey,
    is_waiting: bool,
}

impl Drop for LockWaiterKey {
    fn drop(&mut self) {
        if self.is_waiting {
            let kv = self.ctx.kv.clone();
            let LeaderKey { key, rev, .. } = &self.leader_key;
            let leave = Transaction::new()
                .when(create_revision_compare(key, *rev))
                .then(Op::delete(KeyRange::One(key.clone())));
            // If the delete fails, the key is removed when its lease expires.
            tokio::spawn(async move { kv.transact(leave).await });
        }
    }
}

/// Joins a lock or election queue, or finds the key that the lease already has in it. Only an election candidate
/// updates the value of an existing key.
async fn join_queue(
    ctx: CallContext,
    QueueRequest { name, mut lease, value }: QueueRequest,
    is_candidate: bool,
) -> Result<LockWaiterKey> {
    if lease == 0 {
        lease = lease::grant(ctx.clone(), LeaseGrantRequest { ttl: DEFAULT_LEASE_TTL_S, id: 0 }).await?.id;
    }

    let key: Bytes = [&name[..], format!("/{lease:x}").as_bytes()].concat().into();
    let put =
        EtcdOp::put(PutRequest { key: key.clone(), value: value.clone(), lease, ..PutRequest::default() })?;
    let own = EtcdOp::range(RangeRequest { key: key.clone(), ..RangeRequest::default() })?;
    let same = if is_candidate {
        Compare::Value(KeyRange::One(key.clone()), CompareOp::Equal, value)
    } else {
        Compare::Version(KeyRange::One(key.clone()), CompareOp::Greater, 0)
    };
    let mut response = txn::transact(&ctx, vec![same], vec![own.clone()], vec![put, own]).await?;
    let own = response.responses.pop().and_then(|read| read.response_range?.kvs.pop());
    let rev = own.expect("the transaction either read the key or created it").create_revision;
    Ok(LockWaiterKey { ctx, leader_key: LeaderKey { name, key, rev, lease }, is_waiting: true })
}

/// Joins a queue and waits until the caller's key is the oldest.
async fn join_and_wait_for_turn(
    ctx: CallContext,
    request: QueueRequest,
    is_candidate: bool,
) -> Result<(Option<Header>, LeaderKey)> {
    // Join in a separate task, which runs to completion even if the call is cancelled. Dropping its result then deletes
    // the caller's key from the queue.
    let joined = tokio::spawn(join_queue(ctx.clone(), request, is_candidate)).await;
    let mut entry =
        joined.map_err(|error| Status::internal(error.to_string()))?.map_err(to_unknown_status)?;
    let LeaderKey { name, key, rev, .. } = &entry.leader_key;

    let mut permit = None;
    loop {
        // Read the caller's key and its predecessor.
        let last = RangeRequest {
            max_create_revision: *rev,
            limit: 2,
            keys_only: true,
            ..queue_head_or_tail_request(name, DESCEND)
        };
        let RangeResponse { header, kvs, .. } = range::range(ctx.clone(), last).await?;
        if kvs.iter().all(|own| (&own.key, own.create_revision) != (key, *rev)) {
            return Err(Status::unknown("mutex: session is expired"));
        }

        let Some(before) = kvs.into_iter().find(|other| other.create_revision < *rev) else {
            entry.is_waiting = false;
            return Ok((header, entry.leader_key.clone()));
        };

        // Only a waiter needs a watch permit. It keeps the permit as the queue advances, so that it never loses its
        // position by hitting the watch limit.
        if permit.is_none() {
            permit = Some(ctx.watch_limit.acquire()?);
        }

        let next = Revision(header.unwrap_or_default().revision.cast_unsigned() + 1);
        let mut watcher =
            ctx.kv.watch(WatchQuery::new(KeyRange::One(before.key)).since(next)).await.or_status()?;
        loop {
            match watcher.recv().await.or_status()? {
                WatchEvent::Changed(changed) if changed.current.version > 0 => {}
                WatchEvent::Progress(_) => {}
                WatchEvent::Changed(_) | WatchEvent::Reset => break,
            }
        }
    }
}

pub(super) async fn lock(ctx: CallContext, request: QueueRequest) -> Result<LockResponse> {
    let (header, LeaderKey { key, .. }) = join_and_wait_for_turn(ctx, request, false).await?;
    Ok(LockResponse { header, key })
}

pub(super) async fn unlock(ctx: CallContext, UnlockRequest { key }: UnlockRequest) -> Result<HeaderResponse> {
    let deleted = txn::delete(ctx, DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
        .await
        .map_err(to_unknown_status)?;
    Ok(HeaderResponse { header: deleted.header })
}

pub(super) async fn campaign(ctx: CallContext, request: QueueRequest) -> Result<CampaignResponse> {
    let (header, leader) = join_and_wait_for_turn(ctx, request, true).await?;
    Ok(CampaignResponse { header, leader: Some(leader) })
}

fn required_leader_key(leader: Option<LeaderKey>) -> Result<LeaderKey> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

pub(super) async fn proclaim(
    ctx: CallContext,
    ProclaimRequest { leader, value }: ProclaimRequest,
) -> Result<HeaderResponse> {
    let LeaderKey { key, rev, lease, .. } = required_leader_key(leader)?;
    let own = create_revision_compare(&key, rev);
    let put =
        EtcdOp::put(PutRequest { key, value, lease, ..PutRequest::default() }).map_err(to_unknown_status)?;
    let response = txn::transact(&ctx, vec![own], vec![put], Vec::new()).await.map_err(to_unknown_status)?;
    if response.succeeded {
        Ok(HeaderResponse { header: response.header })
    } else {
        Err(Status::unknown("election: not leader"))
    }
}

pub(super) async fn resign(
    ctx: CallContext,
    ProclaimRequest { leader, .. }: ProclaimRequest,
) -> Result<HeaderResponse> {
    let LeaderKey { key, rev, .. } = required_leader_key(leader)?;
    let delete =
        EtcdOp::Delete(range::to_required_key_range(&key, &Bytes::new()).map_err(to_unknown_status)?, false);
    Ok(HeaderResponse {
        header: txn::transact(&ctx, vec![create_revision_compare(&key, rev)], vec![delete], Vec::new())
            .await?
            .header,
    })
}

pub(super) async fn leader(ctx: CallContext, request: QueueRequest) -> Result<LeaderResponse> {
    let RangeResponse { header, mut kvs, .. } =
        range::range(ctx, queue_head_or_tail_request(&request.name, ASCEND)).await?;
    let kv = kvs.pop().ok_or_else(|| Status::unknown("election: no leader"))?;
    Ok(LeaderResponse { header, kv: Some(kv) })
}

/// Implements `Election/Observe`: streams each new leader, and each new value of the leader.
pub(super) fn observe(ctx: CallContext, request: QueueRequest) -> EtcdMessageStream<LeaderResponse> {
    let observed = async move {
        let _watch_permit = ctx.watch_limit.acquire()?;
        let observer = ElectionObserver {
            ctx,
            head_request: queue_head_or_tail_request(&request.name, ASCEND),
            watcher: None,
            _watch_permit,
            has_leader: false,
            last_sent_revision: 0,
        };
        let next = async |mut observer: ElectionObserver| Ok(Some((observer.next().await?, observer)));
        Ok::<_, Status>(stream::try_unfold(observer, next))
    };
    stream::once(observed).try_flatten().boxed()
}

/// Follows an election as etcd does. It keeps no candidates in memory, because a user can have many observers.
struct ElectionObserver {
    ctx: CallContext,
    head_request: RangeRequest,
    /// Watches the leader's key, or the whole queue while it is empty.
    watcher: Option<Watcher>,
    _watch_permit: OwnedSemaphorePermit,
    has_leader: bool,
    /// The revision of the value that was last sent to the client.
    last_sent_revision: i64,
}

impl ElectionObserver {
    async fn next(&mut self) -> Result<LeaderResponse> {
        let mut memory = Reservation::new(&self.ctx.response_budget);
        loop {
            let event = match &mut self.watcher {
                Some(watcher) => watcher.recv().await.or_status()?,
                None => WatchEvent::Reset,
            };
            let (revision, leader) = match event {
                WatchEvent::Progress(_) => continue,
                WatchEvent::Changed(KeyChange { current, .. }) if self.has_leader && current.version > 0 => {
                    (current.modified, Some(to_etcd_key_value(current)))
                }
                WatchEvent::Changed(changed) => {
                    self.find_leader(Some(changed.current.modified), &mut memory).await?
                }
                WatchEvent::Reset => self.find_leader(None, &mut memory).await?,
            };

            if let Some(leader) = leader.filter(|leader| leader.mod_revision != self.last_sent_revision) {
                self.last_sent_revision = leader.mod_revision;
                memory.grow(leader.encoded_len()).await;
                memory.shrink(leader.encoded_len());
                self.ctx.meter.add_reservation(memory);
                return Ok(LeaderResponse { header: self.ctx.response_header(revision), kv: Some(leader) });
            }
            memory.shrink(0);
        }
    }

    /// Reads the leader at a revision, or else at the latest one, and watches for the next change.
    async fn find_leader(
        &mut self,
        mut at: Option<Revision>,
        memory: &mut Reservation,
    ) -> Result<(Revision, Option<KeyValue>)> {
        self.watcher = None;
        let RangeResponse { header, mut kvs, .. } = loop {
            let revision = at.map_or(0, |at| at.0.cast_signed());
            match range::read_range(&self.ctx, RangeRequest { revision, ..self.head_request.clone() }, memory)
                .await
            {
                // The revision has been compacted.
                Err(status) if status.code() == Code::OutOfRange && at.is_some() => at = None,
                read => break read?,
            }
        };
        let revision = at.unwrap_or_else(|| Revision(header.unwrap_or_default().revision.cast_unsigned()));
        let leader = kvs.pop();
        let keys = match &leader {
            Some(leader) => KeyRange::One(Bytes::copy_from_slice(&leader.key)),
            None => range::to_key_range(&self.head_request.key, &self.head_request.range_end),
        };
        self.watcher =
            Some(self.ctx.kv.watch(WatchQuery::new(keys).since(revision.plus(1))).await.or_status()?);
        self.has_leader = leader.is_some();
        Ok((revision, leader))
    }
}
