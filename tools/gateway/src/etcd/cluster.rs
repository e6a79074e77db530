//! The cluster as an etcd client sees it: each gateway is a member.
//!
//! The gateway that has been registered longest is reported as the etcd leader, as long as the brokers have a leader.

use std::{
    fmt::Write as _,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::{
    http::{StatusCode, Uri, header},
    response::{IntoResponse as _, Response},
};
use prometheus_client::encoding::prometheus_text;
use sequor_cli_common::cluster_status::timeout_plus_round_trips;
use sequor_client::{
    CallError, Client,
    protocol::{
        GetEndRequest, GetStatusRequest, GetStatusResponse, ListMembersRequest, ReadConsistency, Rejection,
        Revision,
    },
};
use serde_json::json;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    CallContext, VERSION,
    codec::json_response,
    errors::{Result, StatusResultExt as _, no_leader, unsupported},
    messages::{
        self, AlarmMember, AlarmRequest, AlarmResponse, Empty, HealthCheckResponse, MemberListRequest,
        MemberListResponse, StatusResponse,
    },
};
use crate::server::{certificate_expiry, registry::Registry, state::GatewayState};

/// The TTL is how long a dead gateway stays in the member list.
const REGISTRY: Registry =
    Registry { role_description: "an etcd member", lock_name: "etcd", ttl: Duration::from_secs(60) };
/// Timeout for broker requests in calls that can also be served without the brokers.
const BROKER_TIMEOUT: Duration = Duration::from_secs(2);
/// etcd's alarm type for a full disk.
const NOSPACE: i32 = 1;

/// This gateway as an etcd member.
#[derive(Debug)]
pub(crate) struct GatewayMember {
    /// The gateway's own client.
    client: Client,
    url: String,
    pub(super) cluster_id: u64,
    pub(super) id: u64,
    /// The latest Raft term that this gateway has seen.
    pub(super) latest_raft_term: AtomicU64,
}

/// Derives a 63-bit ID from a name, because some clients parse IDs as signed integers.
fn id_from_name(name: &[u8]) -> u64 {
    xxh3_64(name) >> 1
}

impl GatewayMember {
    /// Creates the member for a gateway that clients reach at `url`.
    pub(crate) fn new(client: Client, timeline: u64, url: String) -> Arc<Self> {
        let cluster = id_from_name(&timeline.to_le_bytes());
        let id = id_from_name(url.as_bytes());
        Arc::new(Self { client, url, cluster_id: cluster, id, latest_raft_term: AtomicU64::new(1) })
    }

    /// Adds this gateway to the member list. Waits briefly for the registration to complete.
    pub(crate) async fn register(self: &Arc<Self>) {
        tokio::spawn(Arc::clone(self).track_raft_term());
        let joined = REGISTRY.register_gateway(self.client.clone(), self.url.clone());
        let _later = timeout(self.broker_timeout(), joined).await;
    }

    fn broker_timeout(&self) -> Duration {
        timeout_plus_round_trips(&self.client, BROKER_TIMEOUT)
    }

    async fn track_raft_term(self: Arc<Self>) {
        let mut health = self.client.health();
        loop {
            if let Ok(report) = self.client.call(GetStatusRequest).await {
                self.latest_raft_term.fetch_max(report.status.term, Ordering::Relaxed);
            }
            if health.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the URLs of all gateways, oldest first. Without a leader, returns only this gateway's URL.
    async fn gateway_urls(&self) -> Vec<String> {
        let registered = timeout(self.broker_timeout(), REGISTRY.gateway_addresses(&self.client)).await;
        let mut urls = registered.ok().and_then(std::result::Result::ok).unwrap_or_default();
        if !urls.contains(&self.url) {
            urls.push(self.url.clone());
        }
        urls
    }

    /// Returns the leader's status report, or that of any broker if the leader does not respond.
    async fn fetch_broker_status(&self) -> Result<Box<GetStatusResponse>> {
        match timeout(self.broker_timeout(), self.client.call(GetStatusRequest)).await {
            Ok(report) => report.or_status(),
            Err(_) => self.client.read(GetStatusRequest, ReadConsistency::Stale).await.or_status(),
        }
    }

    /// Returns the reason why this gateway cannot write, if any. A full disk still allows reads, so it is reported only
    /// if `counts_full_disk` is true.
    async fn unhealthy_reason(&self, counts_full_disk: bool) -> Option<&'static str> {
        // Every broker responds to a status request, so the report only explains a failure. Listing the members is a
        // linearizable read that needs no permission: only a leader with a quorum responds to it. Reading the end
        // offset needs any one ACL rule.
        let (members, end, report) = tokio::join!(
            timeout(self.broker_timeout(), self.client.call(ListMembersRequest)),
            timeout(self.broker_timeout(), self.client.end()),
            timeout(self.broker_timeout(), self.client.call(GetStatusRequest)),
        );
        let status = report.ok().and_then(std::result::Result::ok).map(|report| report.status);
        let has_no_rules = matches!(end, Ok(Err(CallError::Rejected(Rejection::PermissionDenied { .. }))));

        match (members, status) {
            (Ok(Ok(_)), _) if has_no_rules => Some("NO ACL RULES"),
            (Ok(Ok(_)), status) => {
                let is_full = status.is_some_and(|status| status.exhausted.is_some());
                (counts_full_disk && is_full).then_some("ALARM NOSPACE")
            }
            (_, Some(status)) if status.leader.is_none_or(|leader| leader == status.id) => {
                Some("RAFT NO LEADER")
            }
            _ => Some("LEADER UNREACHABLE"),
        }
    }
}

pub(super) async fn list_members(ctx: CallContext, _: MemberListRequest) -> Result<MemberListResponse> {
    let member = |url: String| {
        let name = url.split_once("://").map_or(&*url, |(_, host)| host).to_owned();
        messages::Member {
            id: id_from_name(url.as_bytes()),
            name,
            peer_urls: vec![url.clone()],
            client_urls: vec![url],
        }
    };
    let mut members: Vec<_> = ctx.member.gateway_urls().await.into_iter().map(member).collect();
    members.sort_by_key(|member| member.id);
    Ok(MemberListResponse { header: ctx.response_header(Revision(0)), members })
}

pub(super) async fn status(ctx: CallContext, Empty {}: Empty) -> Result<StatusResponse> {
    let (report, all) = tokio::join!(ctx.member.fetch_broker_status(), ctx.member.gateway_urls());
    let GetStatusResponse { status, health, .. } = *report?;
    let header = match status.leader {
        Some(_) => ctx.fetch_current_header().await?,
        None => ctx.response_header(
            ctx.client().read(GetEndRequest::current(), ReadConsistency::Stale).await.or_status()?.revision,
        ),
    };
    let leaderless = status.leader.is_none().then(|| no_leader().message().to_owned());
    let errors = leaderless.into_iter().chain(status.exhausted.map(|_| "alarm:NOSPACE".to_owned())).collect();

    // Keys and values are stored in the log, so there is no separate database size. Report the broker's used disk
    // space.
    let (db_size, quota) =
        health.disk_space.map_or((0, 0), |space| (space.size.saturating_sub(space.free), space.size));
    let db_size = db_size.cast_signed();
    Ok(StatusResponse {
        header,
        version: VERSION.to_owned(),
        db_size,
        leader: status.leader.map_or(0, |_| id_from_name(all[0].as_bytes())),
        raft_index: status.commit,
        raft_term: status.term,
        raft_applied_index: status.applied,
        errors,
        db_size_in_use: db_size,
        storage_version: VERSION.to_owned(),
        db_size_quota: quota.cast_signed(),
        downgrade_info: Some(Empty {}),
    })
}

/// Implements `Maintenance/Alarm`. A full disk is the only alarm, and it clears automatically.
pub(super) async fn alarms(ctx: CallContext, request: AlarmRequest) -> Result<AlarmResponse> {
    const GET: i32 = 0;
    const ACTIVATE: i32 = 1;
    if request.action == ACTIVATE {
        return Err(unsupported("the brokers raise alarms automatically"));
    }
    let is_full = request.action == GET && ctx.member.fetch_broker_status().await?.status.exhausted.is_some();
    let alarms =
        is_full.then_some(AlarmMember { member_id: ctx.member.id, alarm: NOSPACE }).into_iter().collect();
    Ok(AlarmResponse { header: ctx.fetch_current_header().await?, alarms })
}

pub(super) async fn check_health(ctx: CallContext) -> Result<HealthCheckResponse> {
    const SERVING: i32 = 1;
    const NOT_SERVING: i32 = 2;
    Ok(HealthCheckResponse {
        status: ctx.member.unhealthy_reason(false).await.map_or(SERVING, |_| NOT_SERVING),
    })
}

/// Returns whether the path is that of a health check or of the metrics. They need neither a token nor `--etcd`.
pub(super) fn is_monitoring_endpoint(path: &str) -> bool {
    matches!(path, "/health" | "/livez" | "/readyz" | "/metrics")
}

pub(super) async fn serve_http_endpoint(ctx: CallContext, uri: &Uri, gateway: &GatewayState) -> Response {
    let member = &ctx.member;
    let query = uri.query().unwrap_or_default();
    let code = |reason: Option<_>| reason.map_or(StatusCode::OK, |_| StatusCode::SERVICE_UNAVAILABLE);
    match uri.path() {
        "/version" => {
            let versions = json!({ "etcdserver": VERSION, "etcdcluster": VERSION, "storage": VERSION });
            json_response(versions.to_string().into())
        }
        "/health" => {
            let reason = member.unhealthy_reason(!query.contains("exclude=NOSPACE")).await;
            let health =
                json!({ "health": reason.is_none().to_string(), "reason": reason.unwrap_or_default() });
            (code(reason), health.to_string()).into_response()
        }
        "/readyz" => {
            let reason = member.unhealthy_reason(false).await;
            (code(reason), format!("{}\n", reason.unwrap_or("ok"))).into_response()
        }
        "/livez" => "ok\n".into_response(),
        _ => {
            let mut text = render_metrics(member);
            text.extend(gateway.tls.as_ref().map(certificate_expiry::render_metrics));
            prometheus_text::encode(&mut text, &gateway.metrics).expect("writing to a String cannot fail");
            ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
        }
    }
}

/// Renders the gateway's metrics. The brokers export all other metrics.
fn render_metrics(member: &GatewayMember) -> String {
    let stats = member.client.stats();
    let has_leader = member.client.health().borrow().leader.is_some();
    let all = [
        (
            "etcd_server_has_leader",
            "gauge",
            "Whether this gateway knows the current leader.",
            has_leader.into(),
        ),
        (
            "sequor_gateway_outages_total",
            "counter",
            "Number of times this gateway had no leader for one second.",
            stats.outages,
        ),
        (
            "sequor_gateway_requests_total",
            "counter",
            "Number of requests sent to the brokers under the gateway's own identity.",
            stats.requests,
        ),
        (
            "sequor_gateway_rejections_total",
            "counter",
            "Number of the gateway's own requests that the brokers rejected.",
            stats.rejections,
        ),
    ];

    all.iter().fold(String::new(), |mut text, (name, kind, help, value)| {
        writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}")
            .expect("writing to a String cannot fail");
        text
    })
}
