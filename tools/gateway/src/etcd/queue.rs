//! etcd's locks and elections: a queue of the keys `NAME/LEASE`, in which the oldest one has its turn.
//!
//! Go's clients do the same by themselves, so they and those of other languages exclude each other. `sequor lock` has
//! keys of its own.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use sequor_client::{
    Compare, Keys, Relation, Step, Transaction, Watch, Watched, Watcher,
    protocol::{self, Revision},
};
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Code, Status};

use super::{
    Asker,
    errors::{Result, Told as _},
    lease,
    messages::{
        CampaignResponse, DeleteRangeRequest, Done, Header, KeyValue, LeaderKey, LeaderResponse,
        LeaseGrantRequest, LockResponse, ProclaimRequest, PutRequest, QueueRequest, RangeRequest,
        RangeResponse, UnlockRequest,
    },
    range::{self, ASCEND, CREATE, DESCEND},
    txn::{self, Op},
    wire::Messages,
};

/// The time to live for a client that names no lease. Nobody renews it. Seconds.
const TTL: i64 = 60;

/// These services of etcd say `Unknown` where its others name the kind of a refusal.
fn unknown(status: Status) -> Status {
    if matches!(status.code(), Code::NotFound | Code::InvalidArgument) {
        Status::unknown(status.message())
    } else {
        status
    }
}

/// A read of the keys of a queue, by age.
fn queue(name: &[u8], sort_order: i32) -> RangeRequest {
    let (key, range_end) = ([name, b"/"].concat().into(), [name, b"0"].concat().into());
    RangeRequest { key, range_end, sort_order, sort_target: CREATE, limit: 1, ..RangeRequest::default() }
}

fn is_own(key: &Bytes, created: i64) -> Compare {
    Compare::Created(range::keys(key, &Bytes::new()), Relation::Equal, Revision(created.cast_unsigned()))
}

/// A place in a queue. If its caller goes away before it has its turn, it is given up.
struct Place {
    asker: Asker,
    leader: LeaderKey,
    is_waiting: bool,
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.is_waiting {
            let (kv, LeaderKey { key, rev, .. }) = (self.asker.kv.clone(), &self.leader);
            let leave = Transaction::new().when(is_own(key, *rev)).then(Step::delete(Keys::One(key.clone())));
            // Else it goes with its lease.
            tokio::spawn(async move { kv.transact(leave).await });
        }
    }
}

/// Joins a queue, or finds the key that this lease has there. Only a candidate gives that another value.
async fn join(
    asker: Asker,
    QueueRequest { name, mut lease, value }: QueueRequest,
    is_candidate: bool,
) -> Result<Place> {
    if lease == 0 {
        lease = lease::grant(asker.clone(), LeaseGrantRequest { ttl: TTL, id: 0 }).await?.id;
    }
    let key: Bytes = [&name[..], format!("/{lease:x}").as_bytes()].concat().into();
    let put = Op::put(PutRequest { key: key.clone(), value: value.clone(), lease, ..PutRequest::default() })?;
    let own = Op::range(RangeRequest { key: key.clone(), ..RangeRequest::default() })?;
    let same = match is_candidate {
        true => Compare::Value(Keys::One(key.clone()), Relation::Equal, value),
        false => Compare::Version(Keys::One(key.clone()), Relation::Greater, 0),
    };
    let mut done = txn::transact(&asker, vec![same], vec![own.clone()], vec![put, own]).await?;
    let own = done.responses.pop().and_then(|read| read.response_range?.kvs.pop());
    let rev = own.expect("the transaction has found it, or put it").create_revision;
    Ok(Place { asker, leader: LeaderKey { name, key, rev, lease }, is_waiting: true })
}

/// Waits until a lease is the first one of a queue.
async fn wait(
    asker: Asker,
    request: QueueRequest,
    is_candidate: bool,
) -> Result<(Option<Header>, LeaderKey)> {
    // If the caller goes away meanwhile, the task drops the place.
    let joined = tokio::spawn(join(asker.clone(), request, is_candidate)).await;
    let mut place = joined.map_err(|error| Status::internal(error.to_string()))?.map_err(unknown)?;
    let LeaderKey { name, key, rev, .. } = &place.leader;
    let mut permit = None;
    loop {
        // This key itself, and the one before it.
        let last =
            RangeRequest { max_create_revision: *rev, limit: 2, keys_only: true, ..queue(name, DESCEND) };
        let RangeResponse { header, kvs, .. } = range::range(asker.clone(), last).await?;
        if kvs.iter().all(|own| (&own.key, own.create_revision) != (key, *rev)) {
            return Err(Status::unknown("mutex: session is expired"));
        }
        let Some(before) = kvs.into_iter().find(|other| other.create_revision < *rev) else {
            place.is_waiting = false;
            return Ok((header, place.leader.clone()));
        };
        // Only a waiter needs a watch. It keeps the permit, and so its place, when the queue moves.
        if permit.is_none() {
            permit = Some(asker.watches.acquire()?);
        }
        let next = Revision(header.unwrap_or_default().revision.cast_unsigned() + 1);
        let mut watcher = asker.kv.watch(Watch::new(Keys::One(before.key)).since(next)).await.told()?;
        loop {
            match watcher.next().await.told()? {
                Watched::Changed(changed) if changed.now.version > 0 => {}
                Watched::Until(_) => {}
                Watched::Changed(_) | Watched::Begin => break,
            }
        }
    }
}

pub(super) async fn lock(asker: Asker, request: QueueRequest) -> Result<LockResponse> {
    let (header, LeaderKey { key, .. }) = wait(asker, request, false).await?;
    Ok(LockResponse { header, key })
}

pub(super) async fn unlock(asker: Asker, UnlockRequest { key }: UnlockRequest) -> Result<Done> {
    let deleted = txn::delete(asker, DeleteRangeRequest { key, ..DeleteRangeRequest::default() })
        .await
        .map_err(unknown)?;
    Ok(Done { header: deleted.header })
}

pub(super) async fn campaign(asker: Asker, request: QueueRequest) -> Result<CampaignResponse> {
    let (header, leader) = wait(asker, request, true).await?;
    Ok(CampaignResponse { header, leader: Some(leader) })
}

fn named(leader: Option<LeaderKey>) -> Result<LeaderKey> {
    leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))
}

pub(super) async fn proclaim(
    asker: Asker,
    ProclaimRequest { leader, value }: ProclaimRequest,
) -> Result<Done> {
    let LeaderKey { key, rev, lease, .. } = named(leader)?;
    let (own, put) = (
        is_own(&key, rev),
        Op::put(PutRequest { key, value, lease, ..PutRequest::default() }).map_err(unknown)?,
    );
    let done = txn::transact(&asker, vec![own], vec![put], Vec::new()).await.map_err(unknown)?;
    if done.succeeded {
        Ok(Done { header: done.header })
    } else {
        Err(Status::unknown("election: not leader"))
    }
}

pub(super) async fn resign(asker: Asker, ProclaimRequest { leader, .. }: ProclaimRequest) -> Result<Done> {
    let LeaderKey { key, rev, .. } = named(leader)?;
    let delete = Op::Delete(range::named_keys(&key, &Bytes::new()).map_err(unknown)?, false);
    Ok(Done {
        header: txn::transact(&asker, vec![is_own(&key, rev)], vec![delete], Vec::new()).await?.header,
    })
}

pub(super) async fn leader(asker: Asker, request: QueueRequest) -> Result<LeaderResponse> {
    let RangeResponse { header, mut kvs, .. } = range::range(asker, queue(&request.name, ASCEND)).await?;
    let kv = kvs.pop().ok_or_else(|| Status::unknown("election: no leader"))?;
    Ok(LeaderResponse { header, kv: Some(kv) })
}

/// Each leader, and each of its values.
pub(super) fn observe(asker: Asker, request: QueueRequest) -> Messages<LeaderResponse> {
    let observed = async move {
        let _permit = asker.watches.acquire()?;
        let RangeRequest { key, range_end, .. } = queue(&request.name, ASCEND);
        let watcher =
            asker.kv.watch(Watch::new(range::keys(&key, &range_end)).with_snapshot()).await.told()?;
        let observer =
            Observer { asker, watcher, _permit, queue: BTreeMap::new(), changing: None, told: Revision(0) };
        let next = async |mut observer: Observer| Ok(Some((observer.next().await?, observer)));
        Ok::<_, Status>(stream::try_unfold(observer, next))
    };
    stream::once(observed).try_flatten().boxed()
}

struct Observer {
    asker: Asker,
    watcher: Watcher,
    _permit: OwnedSemaphorePermit,
    queue: BTreeMap<Bytes, protocol::KeyValue>,
    /// The revision of the last change. None during a snapshot.
    changing: Option<Revision>,
    /// The revision of the value that was told last.
    told: Revision,
}

impl Observer {
    async fn next(&mut self) -> Result<LeaderResponse> {
        loop {
            let watched = self.watcher.next().await.told()?;
            // Only between two revisions is the queue as it has ever been.
            let whole = match &watched {
                Watched::Until(until) => Some(*until),
                Watched::Changed(changed) => self.changing.filter(|last| *last < changed.now.modified),
                Watched::Begin => None,
            };
            let first = self.queue.values().min_by_key(|item| item.created);
            let news = whole.zip(first.filter(|first| first.modified != self.told).cloned());
            match watched {
                Watched::Begin => (self.queue, self.changing) = Default::default(),
                Watched::Until(until) => self.changing = Some(until),
                Watched::Changed(changed) => {
                    self.changing = self.changing.map(|_| changed.now.modified);
                    match changed.now.version {
                        0 => self.queue.remove(&changed.now.key),
                        _ => self.queue.insert(changed.now.key.clone(), changed.now),
                    };
                }
            }
            if let Some((revision, leader)) = news {
                self.told = leader.modified;
                return Ok(LeaderResponse {
                    header: self.asker.header(revision),
                    kv: Some(KeyValue::from(leader)),
                });
            }
        }
    }
}
