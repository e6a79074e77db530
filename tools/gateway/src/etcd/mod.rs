//! etcd's API, version 3.7, on the keys and leases of the cluster. `docs/etcd.md` has the differences.
//!
//! | file | noun |
//! |---|---|
//! | `messages.rs`, `json.rs`, `wire.rs`, `errors.rs` | what is said, as gRPC and as JSON |
//! | `range.rs`, `txn.rs` | reads, and writes |
//! | `watch.rs`, `lease.rs` | watches and leases |
//! | `queue.rs` | locks and elections |
//! | `cluster.rs` | members, status, health and metrics |
//!
//! Revisions are those of the cluster. The members that a client sees are the gateways.

mod cluster;
mod errors;
mod json;
mod lease;
mod messages;
mod queue;
mod range;
mod txn;
mod watch;
mod wire;

use std::{
    future::pending,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use axum::{
    extract::Request,
    http::{HeaderMap, Method, header},
    response::{IntoResponse as _, Response},
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use sequor_client::{Client, Kv, protocol::Revision};
use tokio::time::timeout;
use tonic::{Code, Status};

pub(crate) use self::cluster::Member;
use self::{
    errors::{Result, Told as _, error, instead, invalid, leader_lost, no_leader},
    messages::{AuthStatusResponse, AuthenticateRequest, AuthenticateResponse, Empty, Header},
    wire::{Form, Message, Messages},
};
use crate::{server::{door::{Door, Guest}, watch_limit::WatchLimit}, streams::routes::Gateway};

/// The version of etcd whose API this is. Clients parse it as three numbers.
const VERSION: &str = "3.7.0";
/// After so long without a leader, calls end that have asked for that.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);

/// Each call: its paths in JSON, below `/v3/`, and its name in gRPC.
const PATHS: &[(&str, &str)] = &[
    ("kv/range", "KV/Range"),
    ("kv/put", "KV/Put"),
    ("kv/deleterange", "KV/DeleteRange"),
    ("kv/txn", "KV/Txn"),
    ("kv/compaction", "KV/Compact"),
    ("watch", "Watch/Watch"),
    ("lease/grant", "Lease/LeaseGrant"),
    ("lease/keepalive", "Lease/LeaseKeepAlive"),
    ("lease/revoke", "Lease/LeaseRevoke"),
    ("kv/lease/revoke", "Lease/LeaseRevoke"),
    ("lease/timetolive", "Lease/LeaseTimeToLive"),
    ("kv/lease/timetolive", "Lease/LeaseTimeToLive"),
    ("lease/leases", "Lease/LeaseLeases"),
    ("kv/lease/leases", "Lease/LeaseLeases"),
    ("lock/lock", "Lock/Lock"),
    ("lock/unlock", "Lock/Unlock"),
    ("election/campaign", "Election/Campaign"),
    ("election/proclaim", "Election/Proclaim"),
    ("election/leader", "Election/Leader"),
    ("election/observe", "Election/Observe"),
    ("election/resign", "Election/Resign"),
    ("cluster/member/list", "Cluster/MemberList"),
    ("cluster/member/", "Cluster/"),
    ("maintenance/status", "Maintenance/Status"),
    ("maintenance/alarm", "Maintenance/Alarm"),
    ("maintenance/defragment", "Maintenance/Defragment"),
    ("maintenance/hash", "Maintenance/Hash"),
    ("maintenance/hashkv", "Maintenance/HashKV"),
    ("maintenance/snapshot", "Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "Maintenance/MoveLeader"),
    ("maintenance/downgrade", "Maintenance/Downgrade"),
    ("auth/authenticate", "Auth/Authenticate"),
    ("auth/status", "Auth/AuthStatus"),
    ("auth/", "Auth/"),
];

/// What a request for this API asks for.
#[derive(Clone, Debug)]
pub(crate) struct Call(Asked);

#[derive(Clone, Debug)]
enum Asked {
    /// A service and its method, such as `KV/Range`. Empty if there is no such path.
    Method(Form, String),
    /// `/version` and the like.
    Page,
}

impl Call {
    /// None if the request is for something else.
    pub(crate) fn of(request: &Request) -> Option<Self> {
        let path = request.uri().path();
        let kind = request.headers().get(header::CONTENT_TYPE).map_or(&[][..], |kind| kind.as_bytes());
        // A stream can have any type.
        if kind.starts_with(b"application/grpc") && !path.starts_with("/v1/") {
            let name = path.rsplit('.').next().unwrap_or_default();
            return Some(Self(Asked::Method(Form::Grpc, name.to_owned())));
        }
        if let Some(path) = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/")) {
            let is_it = |known: &str| known == path || known.ends_with('/') && path.starts_with(known);
            let name = PATHS.iter().find(|(known, _)| is_it(known)).map_or("", |(_, name)| name);
            return Some(Self(Asked::Method(Form::Json, name.to_owned())));
        }
        cluster::is_page(path).then_some(Self(Asked::Page))
    }

    pub(crate) async fn answer(
        self,
        door: &Door,
        gateway: &Gateway,
        member: &Arc<Member>,
        guest: &Guest,
        mut request: Request,
    ) -> Response {
        // No browser speaks gRPC. Its clients name hosts in ways of their own.
        let is_grpc = matches!(self.0, Asked::Method(Form::Grpc, _));
        if !is_grpc && let Err(refusal) = door.is_open_to(&mut request) {
            return refusal.into_response();
        }
        let needs_leader =
            ["hasleader", "grpc-metadata-hasleader"].iter().any(|name| request.headers().contains_key(*name));
        let (kv, watches) = (gateway.streams.kv().clone(), gateway.streams.shared.watches.clone());
        let own = Asker { kv, watches, member: Arc::clone(member), needs_leader };
        let Asked::Method(form, name) = self.0 else {
            return Box::pin(cluster::page(own, request.uri())).await;
        };
        match &*name {
            "" => form.refuse(Status::not_found("Not Found")),
            _ if request.method() != Method::POST => form.refuse(Status::unimplemented("Method Not Allowed")),
            "Health/Check" => Box::pin(form.unary(request, |Empty {}| cluster::check(own))).await,
            "Auth/Authenticate" => {
                let (door, guest) = (door.clone(), guest.clone());
                Box::pin(form.unary(request, |asked| authenticate(own, door, guest, asked))).await
            }
            name => match asker(own, door, gateway, request.headers()).await {
                Ok(asker) => {
                    guest.welcome();
                    Exchange { asker, form, request }.method(name, door.has_tokens()).await
                }
                Err(status) => form.refuse(status),
            },
        }
    }
}

/// Who has sent a request, if it may come in. `own` has the rights of the gateway.
async fn asker(own: Asker, door: &Door, gateway: &Gateway, headers: &HeaderMap) -> Result<Asker> {
    if !door.has_tokens() {
        return Ok(own);
    }
    let token = headers.get("token").or_else(|| headers.get(header::AUTHORIZATION));
    let token = token.and_then(|token| token.to_str().ok()).ok_or_else(|| invalid("user name is empty"))?;
    let caller = door.owner(token.strip_prefix("Bearer ").unwrap_or(token));
    let caller = caller.ok_or_else(|| error(Code::Unauthenticated, "invalid auth token"))?;
    let streams = Box::pin(gateway.callers.streams(&caller)).await.map_err(|_| no_leader())?;
    Ok(Asker { kv: streams.kv().clone(), watches: streams.shared.watches.clone(), ..own })
}

/// A user is a name of the gateway's file, and its password is that name's token. So each gateway knows each token.
async fn authenticate(
    own: Asker,
    door: Door,
    guest: Guest,
    asked: AuthenticateRequest,
) -> Result<AuthenticateResponse> {
    if !door.has_tokens() {
        return Err(error(Code::FailedPrecondition, "authentication is not enabled"));
    }
    if door.owner(&asked.password).is_none_or(|owner| *owner.0 != asked.name) {
        return Err(invalid("authentication failed, invalid user ID or password"));
    }
    guest.welcome();
    Ok(AuthenticateResponse { header: own.header_now().await?, token: asked.password })
}

/// The cluster, as the sender of a request may use it.
#[derive(Clone, Debug)]
struct Asker {
    kv: Kv,
    watches: WatchLimit,
    member: Arc<Member>,
    /// Whether it wants to hear at once that there is no leader.
    needs_leader: bool,
}

impl Asker {
    fn client(&self) -> &Client {
        self.kv.client()
    }

    fn header(&self, revision: Revision) -> Option<Header> {
        let (member, revision) = (&self.member, revision.0.cast_signed());
        let raft_term = member.term.load(Ordering::Relaxed);
        Some(Header { cluster_id: member.cluster, member_id: member.id, revision, raft_term })
    }

    /// For an answer of the brokers that names no revision.
    async fn header_now(&self) -> Result<Option<Header>> {
        Ok(self.header(self.kv.revision().await.told()?.0))
    }

    /// Waits until there has been no leader for a while, if the asker wants to hear that.
    fn leaderless(&self) -> impl Future<Output = Status> + use<> {
        let health = self.needs_leader.then(|| self.client().health());
        async move {
            let Some(mut health) = health else { return pending().await };
            while health.wait_for(|health| health.leader.is_none()).await.is_ok() {
                let is_back = async { health.wait_for(|health| health.leader.is_some()).await.is_ok() };
                if timeout(LEADERLESS_MAX, is_back).await != Ok(true) {
                    break;
                }
            }
            no_leader()
        }
    }
}

/// A request that may come in.
struct Exchange {
    asker: Asker,
    form: Form,
    request: Request,
}

impl Exchange {
    async fn method(self, name: &str, has_tokens: bool) -> Response {
        let advice = match name {
            "KV/Range" => return self.unary(range::range).await,
            "KV/RangeStream" => return self.answers(range::stream).await,
            "KV/Put" => return self.write(txn::put).await,
            "KV/DeleteRange" => return self.write(txn::delete).await,
            "KV/Txn" => return self.write(txn::txn).await,
            "KV/Compact" => return self.write(range::compact).await,
            "Watch/Watch" => return self.stream(watch::serve).await,
            "Lease/LeaseGrant" => return self.write(lease::grant).await,
            "Lease/LeaseRevoke" => return self.write(lease::revoke).await,
            "Lease/LeaseKeepAlive" => return self.stream(lease::keep_alive).await,
            "Lease/LeaseTimeToLive" => return self.unary(lease::time_to_live).await,
            "Lease/LeaseLeases" => return self.unary(lease::list).await,
            "Lock/Lock" => return self.unary(queue::lock).await,
            "Lock/Unlock" => return self.write(queue::unlock).await,
            "Election/Campaign" => return self.unary(queue::campaign).await,
            "Election/Proclaim" => return self.write(queue::proclaim).await,
            "Election/Resign" => return self.write(queue::resign).await,
            "Election/Leader" => return self.unary(queue::leader).await,
            "Election/Observe" => return self.answers(queue::observe).await,
            "Cluster/MemberList" => return self.unary(cluster::members).await,
            "Maintenance/Status" => return self.unary(cluster::status).await,
            "Maintenance/Alarm" => return self.unary(cluster::alarms).await,
            "Maintenance/Hash" | "Maintenance/HashKV" => return self.unary(range::hash).await,
            // The brokers give memory and disk back by themselves.
            "Maintenance/Defragment" => return self.unary(async |_, Empty {}| Ok(Empty {})).await,
            "Auth/AuthStatus" => {
                let status = move |asker: Asker, Empty {}| async move {
                    Ok(AuthStatusResponse {
                        header: asker.header_now().await?,
                        enabled: has_tokens,
                        auth_revision: 1,
                    })
                };
                return self.unary(status).await;
            }
            "Maintenance/Snapshot" => "`sequor backup` saves its cluster",
            "Maintenance/MoveLeader" => "`sequor member transfer` lets another broker lead",
            "Maintenance/Downgrade" => "docs/install.md says how to go back to an older version",
            _ if name.starts_with("Cluster/") => {
                "`sequor member` changes the brokers, and gateways come and go"
            }
            _ if name.starts_with("Auth/") => {
                "`--bearer-tokens` names its users, and `sequor access` their rules"
            }
            _ => "it does not know this call",
        };
        self.form.refuse(instead(advice))
    }

    /// The box keeps the futures of all calls from being as large as the largest one.
    fn unary<Q: Message, A: Message, F: Future<Output = Result<A>> + Send + 'static>(
        self,
        handle: impl FnOnce(Asker, Q) -> F + Send + 'static,
    ) -> impl Future<Output = Response> {
        let Self { asker, form, request } = self;
        Box::pin(form.unary(request, |asked| async {
            let leaderless = asker.leaderless();
            tokio::select! {
                biased;
                answer = handle(asker, asked) => answer,
                status = leaderless => Err(status),
            }
        }))
    }

    /// As [`Exchange::unary`], for a write. "No leader" means that nothing was written, but a write that the client
    /// library has accepted cannot be withdrawn. So the write starts only once there is a leader.
    fn write<Q: Message, A: Message, F: Future<Output = Result<A>> + Send + 'static>(
        self,
        handle: impl FnOnce(Asker, Q) -> F + Send + 'static,
    ) -> impl Future<Output = Response> {
        let Self { asker, form, request } = self;
        Box::pin(form.unary(request, |asked| async {
            if asker.needs_leader && asker.client().health().borrow().leader.is_none() {
                tokio::select! {
                    header = asker.header_now() => header?,
                    status = asker.leaderless() => return Err(status),
                };
            }
            let leaderless = asker.leaderless();
            tokio::select! {
                biased;
                answer = handle(asker, asked) => answer,
                _ = leaderless => Err(leader_lost()),
            }
        }))
    }

    fn stream<Q: Message, A: Message>(
        self,
        handle: impl FnOnce(Asker, Messages<Q>) -> Messages<A> + Send + 'static,
    ) -> impl Future<Output = Response> {
        let Self { asker, form, request } = self;
        Box::pin(form.stream(request, |requests| {
            // None is the end.
            let leaderless =
                stream::once(asker.leaderless()).flat_map(|status| stream::iter([Some(Err(status)), None]));
            let answers = handle(asker, requests).map(Some).chain(stream::iter([None]));
            stream::select(answers, leaderless).scan((), |(), answer| std::future::ready(answer)).boxed()
        }))
    }

    /// A call with one request and many answers.
    fn answers<Q: Message, A: Message>(
        self,
        handle: fn(Asker, Q) -> Messages<A>,
    ) -> impl Future<Output = Response> {
        self.stream(move |asker, requests| {
            requests.take(1).map_ok(move |asked| handle(asker.clone(), asked)).try_flatten().boxed()
        })
    }
}
