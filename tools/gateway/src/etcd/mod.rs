//! The etcd v3.7 API, implemented on the cluster's keys and leases. `docs/etcd-reference.md` lists the differences.
//!
//! | file | contents |
//! |---|---|
//! | `codec.rs`, `errors.rs` | messages and errors, in gRPC and JSON encoding |
//! | `range.rs`, `range_counts.rs`, `txn.rs` | reads and writes |
//! | `watch/`, `lease.rs` | watches and leases |
//! | `lock_and_election.rs` | locks and elections |
//! | `cluster.rs` | members, status, health and metrics |
//!
//! Revisions are the cluster's own revisions. The etcd members that a client sees are the gateways.

mod cluster;
mod codec;
mod errors;
mod lease;
mod lock_and_election;
mod range;
mod range_counts;
mod txn;
mod watch;

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::{
    extract::Request,
    http::{HeaderMap, Method, header},
    response::{IntoResponse as _, Response},
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use sequor_client::{Client, Kv, protocol::Revision};
use sequor_etcd_messages as messages;
use tokio::time::timeout;
use tonic::{Code, Status};

use self::{
    cluster::GatewayMember,
    codec::{EtcdMessage, EtcdMessageStream, WireEncoding},
    errors::{
        Result, StatusResultExt as _, etcd_status, invalid_argument, leader_lost, no_leader, unsupported,
    },
    messages::{AuthStatusResponse, AuthenticateRequest, AuthenticateResponse, Empty, Header},
    range_counts::RangeCounts,
    watch::SharedWatches,
};
use crate::server::{
    auth::{Authenticator, ConnectionAuth},
    request_body::{BodyMemory, BodyMeter},
    state::{GatewayState, PerUser},
    watch_limit::WatchLimit,
};

/// The etcd version that the gateway reports. Clients parse it as three numbers.
const VERSION: &str = "3.7.0";
/// How long the cluster may be without a leader before calls with etcd's `hasleader` metadata fail.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Maps the JSON path of each call, relative to `/v3/`, to its gRPC method name.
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

/// The state that all etcd calls of a gateway share.
#[derive(Debug)]
pub(crate) struct EtcdApi {
    /// Whether the gateway serves etcd's clients. Its health checks and metrics are always served.
    is_enabled: bool,
    member: Arc<GatewayMember>,
    users: PerUser<EtcdUserState>,
}

impl EtcdApi {
    /// Registers this gateway as the etcd member at `url`, if the API is enabled.
    pub(crate) async fn start(client: Client, timeline: u64, url: String, is_enabled: bool) -> Self {
        let member = GatewayMember::new(client, timeline, url);
        if is_enabled {
            member.register().await;
        }
        Self { is_enabled, member, users: PerUser::default() }
    }
}

/// The etcd API endpoint that a request is addressed to.
#[derive(Clone, Debug)]
pub(crate) struct EtcdCall(Endpoint);

#[derive(Clone, Debug)]
enum Endpoint {
    /// A service and method, such as `KV/Range`. The name is empty if the path is unknown.
    Method(WireEncoding, String),
    /// A plain HTTP endpoint, such as `/version`.
    Http,
}

impl EtcdCall {
    /// Returns `None` if the request is not for the etcd API.
    pub(crate) fn from_request(request: &Request) -> Option<Self> {
        let path = request.uri().path();
        let kind = request.headers().get(header::CONTENT_TYPE).map_or(&[][..], |kind| kind.as_bytes());
        // gRPC reports errors with status 200, which a writer to `/v1/log` would take for success.
        if kind.starts_with(b"application/grpc") && !path.starts_with("/v1/") {
            let name = path.rsplit('.').next().unwrap_or_default();
            return Some(Self(Endpoint::Method(WireEncoding::Grpc, name.to_owned())));
        }

        if let Some(path) = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/")) {
            let matches_path = |known: &str| known == path || known.ends_with('/') && path.starts_with(known);
            let name = PATHS.iter().find(|(known, _)| matches_path(known)).map_or("", |(_, name)| name);
            return Some(Self(Endpoint::Method(WireEncoding::Json, name.to_owned())));
        }
        (path == "/version" || cluster::is_monitoring_endpoint(path)).then_some(Self(Endpoint::Http))
    }

    pub(crate) async fn handle(
        self,
        gateway: &GatewayState,
        api: &EtcdApi,
        peer: &ConnectionAuth,
        mut request: Request,
    ) -> Response {
        let auth = &gateway.auth;
        // Skip the browser checks for gRPC: browsers cannot send it, and gRPC clients use arbitrary host names.
        let is_grpc = matches!(self.0, Endpoint::Method(WireEncoding::Grpc, _));
        if !is_grpc && let Err(rejection) = auth.check_origin(&mut request) {
            return rejection.into_response();
        }

        if !api.is_enabled && !cluster::is_monitoring_endpoint(request.uri().path()) {
            let encoding = if is_grpc { WireEncoding::Grpc } else { WireEncoding::Json };
            let text = "sequor: etcd's API is disabled at this gateway: start the gateway with --etcd";
            return encoding.error_response(Status::unimplemented(text));
        }

        let needs_leader =
            ["hasleader", "grpc-metadata-hasleader"].iter().any(|name| request.headers().contains_key(*name));
        let own = CallContext {
            kv: gateway.gateway_user.kv.clone(),
            watch_limit: gateway.gateway_user.watch_limit.clone(),
            response_budget: gateway.gateway_user.response_budget.clone(),
            meter: gateway.gateway_user.request_body_budget.meter(),
            user_state: api.users.get(&gateway.gateway_user),
            member: Arc::clone(&api.member),
            needs_leader,
        };

        let Endpoint::Method(encoding, name) = self.0 else {
            return Box::pin(cluster::serve_http_endpoint(own, request.uri(), gateway)).await;
        };

        let anonymous_meter = || gateway.anonymous_body_budget.meter();
        match &*name {
            "" => encoding.error_response(Status::not_found("Not Found")),
            _ if request.method() != Method::POST => {
                encoding.error_response(Status::unimplemented("Method Not Allowed"))
            }
            "Health/Check" => {
                Box::pin(
                    encoding.serve_unary(request, anonymous_meter(), |Empty {}| cluster::check_health(own)),
                )
                .await
            }
            "Auth/Authenticate" => {
                let auth = auth.clone();
                let peer = peer.clone();
                let log_in = |message| authenticate(own, auth, peer, message);
                Box::pin(encoding.serve_unary(request, anonymous_meter(), log_in)).await
            }
            name => match authenticate_caller(own, gateway, api, peer, request.headers()).await {
                Ok(ctx) => {
                    AuthenticatedCall { ctx, encoding, request }.dispatch(name, auth.is_required()).await
                }
                Err(status) => encoding.error_response(status),
            },
        }
    }
}

/// Authenticates a request by its token or certificate, and returns the caller's context.
/// `own` is the context with the gateway's own permissions.
async fn authenticate_caller(
    own: CallContext,
    gateway: &GatewayState,
    api: &EtcdApi,
    peer: &ConnectionAuth,
    headers: &HeaderMap,
) -> Result<CallContext> {
    let auth = &gateway.auth;
    if !auth.is_required() {
        return Ok(own);
    }

    let token = headers.get("token").or_else(|| headers.get(header::AUTHORIZATION));
    let caller = match token.and_then(|token| token.to_str().ok()) {
        Some(token) => auth
            .find_principal(peer, token.strip_prefix("Bearer ").unwrap_or(token))
            .ok_or_else(|| etcd_status(Code::Unauthenticated, "invalid auth token"))?,
        None => peer
            .certificate_user_for_request(headers)
            .ok_or_else(|| invalid_argument("user name is empty"))?,
    };
    peer.admit(&caller)?;
    let user = Box::pin(gateway.resolve_user(Some(caller))).await.map_err(|_| no_leader())?;
    Ok(CallContext {
        kv: user.kv.clone(),
        watch_limit: user.watch_limit.clone(),
        user_state: api.users.get(&user),
        response_budget: user.response_budget.clone(),
        meter: user.request_body_budget.meter(),
        ..own
    })
}

/// Implements `Auth/Authenticate`. A user is an entry in the gateway's bearer token file, and its password is its
/// bearer token. The returned auth token is that same token, so it is valid on every gateway.
async fn authenticate(
    own: CallContext,
    auth: Authenticator,
    peer: ConnectionAuth,
    message: AuthenticateRequest,
) -> Result<AuthenticateResponse> {
    if !auth.is_required() {
        return Err(etcd_status(Code::FailedPrecondition, "authentication is not enabled"));
    }
    let user = auth.find_principal(&peer, &message.password).filter(|owner| *owner.0 == message.name);
    peer.admit(&user.ok_or_else(|| invalid_argument("authentication failed, invalid user ID or password"))?)?;
    Ok(AuthenticateResponse { header: own.fetch_current_header().await?, token: message.password })
}

/// The state that the etcd calls of one user share.
#[derive(Debug, Default)]
struct EtcdUserState {
    /// The latest revision that the gateway has reported to the user or read for the user's watches.
    known_revision: AtomicU64,
    shared_watches: SharedWatches,
    range_count_cache: RangeCounts,
}

/// The context of one call: access to the cluster with the caller's permissions.
#[derive(Clone, Debug)]
struct CallContext {
    kv: Kv,
    watch_limit: WatchLimit,
    response_budget: BodyMemory,
    /// Holds the memory of this call.
    meter: BodyMeter,
    user_state: Arc<EtcdUserState>,
    member: Arc<GatewayMember>,
    /// Whether the call should fail fast when the cluster has no leader (etcd's `hasleader` metadata).
    needs_leader: bool,
}

impl CallContext {
    fn client(&self) -> &Client {
        self.kv.client()
    }

    /// Returns the revision after which a new watch starts. It includes every response that the user has received from
    /// this gateway.
    fn known_revision(&self) -> Revision {
        Revision(self.user_state.known_revision.load(Ordering::Relaxed))
    }

    /// Records that the cluster has committed a revision.
    fn observe_revision(&self, revision: Revision) {
        self.user_state.known_revision.fetch_max(revision.0, Ordering::Relaxed);
    }

    /// Returns the header of a response. The revision must be committed, because new watches start after it.
    fn response_header(&self, revision: Revision) -> Option<Header> {
        self.observe_revision(revision);
        let member = &self.member;
        let revision = revision.0.cast_signed();
        let raft_term = member.latest_raft_term.load(Ordering::Relaxed);
        Some(Header { cluster_id: member.cluster_id, member_id: member.id, revision, raft_term })
    }

    /// Returns a header with the current revision, for broker responses that carry no revision.
    async fn fetch_current_header(&self) -> Result<Option<Header>> {
        Ok(self.response_header(self.kv.revision().await.or_status()?.0))
    }

    /// Completes once the cluster has had no leader for `LEADERLESS_TIMEOUT`. Never completes unless the call requires
    /// a leader.
    fn wait_until_leaderless(&self) -> impl Future<Output = Status> + use<> {
        let health = self.needs_leader.then(|| self.client().health());
        async move {
            let Some(mut health) = health else { return pending().await };
            while health.wait_for(|health| health.leader.is_none()).await.is_ok() {
                if timeout(LEADERLESS_TIMEOUT, health.wait_for(|health| health.leader.is_some()))
                    .await
                    .is_err()
                {
                    return no_leader();
                }
            }
            // The gateway is stopping. Its clients resume at another one when their connections close.
            pending().await
        }
    }
}

/// An authenticated request that is ready to be dispatched.
struct AuthenticatedCall {
    ctx: CallContext,
    encoding: WireEncoding,
    request: Request,
}

impl AuthenticatedCall {
    async fn dispatch(self, name: &str, is_auth_enabled: bool) -> Response {
        let hint = match name {
            "KV/Range" => return self.serve_unary(range::serve_range).await,
            "KV/RangeStream" => return self.serve_server_stream(range::range_stream).await,
            "KV/Put" => return self.serve_unary_write(txn::put).await,
            "KV/DeleteRange" => return self.serve_unary_write(txn::delete).await,
            "KV/Txn" => return self.serve_unary_write(txn::txn).await,
            "KV/Compact" => return self.serve_unary_write(range::compact).await,
            "Watch/Watch" => return self.serve_bidi_stream(watch::serve).await,
            "Lease/LeaseGrant" => return self.serve_unary_write(lease::grant).await,
            "Lease/LeaseRevoke" => return self.serve_unary_write(lease::revoke).await,
            "Lease/LeaseKeepAlive" => return self.serve_bidi_stream(lease::keep_alive).await,
            "Lease/LeaseTimeToLive" => return self.serve_unary(lease::time_to_live).await,
            "Lease/LeaseLeases" => return self.serve_unary(lease::list).await,
            "Lock/Lock" => return self.serve_unary(lock_and_election::lock).await,
            "Lock/Unlock" => return self.serve_unary_write(lock_and_election::unlock).await,
            "Election/Campaign" => return self.serve_unary(lock_and_election::campaign).await,
            "Election/Proclaim" => return self.serve_unary_write(lock_and_election::proclaim).await,
            "Election/Resign" => return self.serve_unary_write(lock_and_election::resign).await,
            "Election/Leader" => return self.serve_unary(lock_and_election::leader).await,
            "Election/Observe" => return self.serve_server_stream(lock_and_election::observe).await,
            "Cluster/MemberList" => return self.serve_unary(cluster::list_members).await,
            "Maintenance/Status" => return self.serve_unary(cluster::status).await,
            "Maintenance/Alarm" => return self.serve_unary(cluster::alarms).await,
            "Maintenance/Hash" | "Maintenance/HashKV" => return self.serve_unary(range::hash_kv).await,
            // Defragment is a no-op, because the brokers reclaim memory and disk space automatically.
            "Maintenance/Defragment" => return self.serve_unary(async |_, Empty {}| Ok(Empty {})).await,
            "Auth/AuthStatus" => {
                let status = move |ctx: CallContext, Empty {}| async move {
                    Ok(AuthStatusResponse {
                        header: ctx.fetch_current_header().await?,
                        enabled: is_auth_enabled,
                        auth_revision: 1,
                    })
                };
                return self.serve_unary(status).await;
            }
            "Maintenance/Snapshot" => "use `sequor backup` to back up the cluster",
            "Maintenance/MoveLeader" => "use `sequor member transfer` to transfer leadership",
            "Maintenance/Downgrade" => "see docs/install.md for how to downgrade",
            _ if name.starts_with("Cluster/") => {
                "use `sequor member` to add or remove brokers; gateways join and leave automatically"
            }
            _ if name.starts_with("Auth/") => {
                "use `--bearer-tokens` to define users, and `sequor access` to manage their ACLs"
            }
            _ => "unknown method",
        };
        self.encoding.error_response(unsupported(hint))
    }

    /// Serves a unary call. The future is boxed so that the futures of all calls are not as large as the largest one.
    fn serve_unary<Q: EtcdMessage, A: EtcdMessage, F: Future<Output = Result<A>> + Send + 'static>(
        self,
        handle: impl FnOnce(CallContext, Q) -> F + Send + 'static,
    ) -> impl Future<Output = Response> {
        let Self { ctx, encoding, request } = self;
        let meter = ctx.meter.clone();
        Box::pin(encoding.serve_unary(request, meter, |message| async {
            let leaderless = ctx.wait_until_leaderless();
            tokio::select! {
                biased;
                response = handle(ctx, message) => response,
                status = leaderless => Err(status),
            }
        }))
    }

    /// Like [`AuthenticatedCall::serve_unary`], for a write. Starts the write only once the cluster has a leader: a "no
    /// leader" error tells the etcd client that nothing was written, but a write cannot be withdrawn once the client
    /// library has accepted it.
    fn serve_unary_write<Q: EtcdMessage, A: EtcdMessage, F: Future<Output = Result<A>> + Send + 'static>(
        self,
        handle: impl FnOnce(CallContext, Q) -> F + Send + 'static,
    ) -> impl Future<Output = Response> {
        let Self { ctx, encoding, request } = self;
        let meter = ctx.meter.clone();
        Box::pin(encoding.serve_unary(request, meter, |message| async {
            if ctx.needs_leader && ctx.client().health().borrow().leader.is_none() {
                tokio::select! {
                    header = ctx.fetch_current_header() => header?,
                    status = ctx.wait_until_leaderless() => return Err(status),
                };
            }

            let leaderless = ctx.wait_until_leaderless();
            tokio::select! {
                biased;
                response = handle(ctx, message) => response,
                _ = leaderless => Err(leader_lost()),
            }
        }))
    }

    fn serve_bidi_stream<Q: EtcdMessage, A: EtcdMessage>(
        self,
        handle: impl FnOnce(CallContext, EtcdMessageStream<Q>) -> EtcdMessageStream<A> + Send + 'static,
    ) -> impl Future<Output = Response> {
        let Self { ctx, encoding, request } = self;
        let meter = ctx.meter.clone();
        Box::pin(encoding.serve_stream(request, meter, |requests| {
            // `None` marks the end of the stream.
            let leaderless = stream::once(ctx.wait_until_leaderless())
                .flat_map(|status| stream::iter([Some(Err(status)), None]));
            let responses = handle(ctx, requests).map(Some).chain(stream::iter([None]));
            stream::select(responses, leaderless)
                .scan((), |(), response| std::future::ready(response))
                .boxed()
        }))
    }

    /// Serves a server-streaming call: one request, many responses.
    fn serve_server_stream<Q: EtcdMessage, A: EtcdMessage>(
        self,
        handle: fn(CallContext, Q) -> EtcdMessageStream<A>,
    ) -> impl Future<Output = Response> {
        self.serve_bidi_stream(move |ctx, requests| {
            requests.take(1).map_ok(move |message| handle(ctx.clone(), message)).try_flatten().boxed()
        })
    }
}
