//! The cluster, as a client of etcd sees it: each gateway is a member.
//!
//! A gateway holds a slot of one lock, with its URL as the value. The one that has held it longest is called the leader,
//! as long as the brokers have one.

use std::{
    collections::BTreeSet,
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
use sequor_client::{
    Client,
    protocol::{GetEnd, GetStatus, Reads, Report, Revision},
};
use serde_json::json;
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Asker, VERSION,
    errors::{Result, Told as _, instead, no_leader},
    messages::{
        self, AlarmMember, AlarmRequest, AlarmResponse, Empty, HealthCheckResponse, MemberListRequest,
        MemberListResponse, StatusResponse,
    },
    wire::of_json,
};
use crate::server::refusal::causes;

/// The lock.
const GATEWAYS: &str = "streams/gateways";
/// Its slots. Count.
const GATEWAYS_MAX: usize = 1000;
/// How long a dead gateway stays in the list. Each renewal is a write, also in a cluster that has nothing to do.
const TTL: Duration = Duration::from_secs(60);
/// Longest wait for the brokers where a client gets an answer without them, too.
const PATIENCE: Duration = Duration::from_secs(2);
/// Pause after a gateway could not take its slot.
const PAUSE: Duration = Duration::from_secs(10);
/// The alarm of a full disk.
const NOSPACE: i32 = 1;

/// This gateway.
#[derive(Debug)]
pub(crate) struct Member {
    /// The gateway's own client.
    client: Client,
    url: String,
    pub(super) cluster: u64,
    pub(super) id: u64,
    /// The term of the brokers' leader, as far as this gateway knows it.
    pub(super) term: AtomicU64,
}

/// Some clients read ids as signed numbers.
fn id_of(name: &[u8]) -> u64 {
    xxh3_64(name) >> 1
}

impl Member {
    /// A gateway that clients reach at this URL. Waits a moment for the others to know it.
    pub(crate) async fn join(client: Client, history: u64, url: String) -> Arc<Self> {
        let (cluster, id) = (id_of(&history.to_le_bytes()), id_of(url.as_bytes()));
        let member = Arc::new(Self { client, url, cluster, id, term: AtomicU64::new(1) });
        let (joined, has_joined) = tokio::sync::oneshot::channel();
        tokio::spawn(Arc::clone(&member).stay(joined));
        tokio::spawn(Arc::clone(&member).follow_term());
        let _later = timeout(PATIENCE, has_joined).await;
        member
    }

    async fn stay(self: Arc<Self>, joined: tokio::sync::oneshot::Sender<()>) {
        let mut joined = Some(joined);
        loop {
            let slot = self
                .client
                .lock(GATEWAYS)
                .slots(GATEWAYS_MAX)
                .ttl(TTL)
                .value(self.url.clone())
                .acquire()
                .await;
            let is_first = joined.take().is_some();
            match slot {
                Ok(slot) => slot.lost().await,
                Err(error) if is_first => {
                    tracing::warn!(
                        "other gateways cannot tell clients of etcd of this one: {}",
                        causes(&error)
                    );
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    async fn follow_term(self: Arc<Self>) {
        let mut health = self.client.health();
        loop {
            if let Ok(report) = self.client.call(GetStatus).await {
                self.term.fetch_max(report.status.term, Ordering::Relaxed);
            }
            if health.changed().await.is_err() {
                return;
            }
        }
    }

    /// The URLs of all gateways, the oldest first. Without a leader, only that of this one.
    async fn all(&self) -> Vec<String> {
        let holders =
            timeout(PATIENCE, self.client.holders(GATEWAYS)).await.ok().and_then(std::result::Result::ok);
        let urls =
            holders.into_iter().flatten().map(|holder| String::from_utf8_lossy(&holder.value).into_owned());
        // One that was killed and started again has two slots for a while.
        let mut seen = BTreeSet::new();
        urls.chain([self.url.clone()]).filter(|url| seen.insert(url.clone())).collect()
    }

    /// What the leader says of itself, or else any broker.
    async fn report(&self) -> Result<Box<Report>> {
        match timeout(PATIENCE, self.client.call(GetStatus)).await {
            Ok(report) => report.told(),
            Err(_) => self.client.read(GetStatus, Reads::Stale).await.told(),
        }
    }

    /// Why this gateway cannot serve. A full disk still allows reads.
    async fn trouble(&self, counts_full_disk: bool) -> Option<&'static str> {
        match timeout(PATIENCE, self.client.call(GetStatus)).await {
            Ok(Ok(report)) if report.status.leader.is_some() => {
                (counts_full_disk && report.status.lacking.is_some()).then_some("ALARM NOSPACE")
            }
            _ => Some("RAFT NO LEADER"),
        }
    }
}

pub(super) async fn members(asker: Asker, _: MemberListRequest) -> Result<MemberListResponse> {
    let member = |url: String| {
        let name = url.split_once("://").map_or(&*url, |(_, host)| host).to_owned();
        messages::Member {
            id: id_of(url.as_bytes()),
            name,
            peer_urls: vec![url.clone()],
            client_urls: vec![url],
        }
    };
    let mut members: Vec<_> = asker.member.all().await.into_iter().map(member).collect();
    members.sort_by_key(|member| member.id);
    Ok(MemberListResponse { header: asker.header(Revision(0)), members })
}

pub(super) async fn status(asker: Asker, Empty {}: Empty) -> Result<StatusResponse> {
    let (report, all) = tokio::join!(asker.member.report(), asker.member.all());
    let Report { status, health, .. } = *report?;
    let header = match status.leader {
        Some(_) => asker.header_now().await?,
        None => asker.header(asker.client().read(GetEnd::now(), Reads::Stale).await.told()?.revision),
    };
    let leaderless = status.leader.is_none().then(|| no_leader().message().to_owned());
    let errors = leaderless.into_iter().chain(status.lacking.map(|_| "alarm:NOSPACE".to_owned())).collect();
    // Keys and values lie in the log. What a broker knows is the size of its disk, and what is free of it.
    let (db_size, quota) =
        health.room.map_or((0, 0), |room| (room.size.saturating_sub(room.free), room.size));
    let db_size = db_size.cast_signed();
    Ok(StatusResponse {
        header,
        version: VERSION.to_owned(),
        db_size,
        leader: status.leader.map_or(0, |_| id_of(all[0].as_bytes())),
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

/// A full disk is the only alarm. It ends by itself.
pub(super) async fn alarms(asker: Asker, request: AlarmRequest) -> Result<AlarmResponse> {
    const GET: i32 = 0;
    const ACTIVATE: i32 = 1;
    if request.action == ACTIVATE {
        return Err(instead("its brokers raise their alarms by themselves"));
    }
    let is_full = request.action == GET && asker.member.report().await?.status.lacking.is_some();
    let alarms =
        is_full.then_some(AlarmMember { member_id: asker.member.id, alarm: NOSPACE }).into_iter().collect();
    Ok(AlarmResponse { header: asker.header_now().await?, alarms })
}

pub(super) async fn check(asker: Asker) -> Result<HealthCheckResponse> {
    const SERVING: i32 = 1;
    const NOT_SERVING: i32 = 2;
    Ok(HealthCheckResponse { status: asker.member.trouble(false).await.map_or(SERVING, |_| NOT_SERVING) })
}

/// Whether it is one of the plain pages. They need no token.
pub(super) fn is_page(path: &str) -> bool {
    matches!(path, "/version" | "/health" | "/livez" | "/readyz" | "/metrics")
}

pub(super) async fn page(asker: Asker, uri: &Uri) -> Response {
    let (member, query) = (&asker.member, uri.query().unwrap_or_default());
    let code = |trouble: Option<_>| trouble.map_or(StatusCode::OK, |_| StatusCode::SERVICE_UNAVAILABLE);
    match uri.path() {
        "/version" => {
            let versions = json!({ "etcdserver": VERSION, "etcdcluster": VERSION, "storage": VERSION });
            of_json(versions.to_string().into())
        }
        "/health" => {
            let trouble = member.trouble(!query.contains("exclude=NOSPACE")).await;
            let health =
                json!({ "health": trouble.is_none().to_string(), "reason": trouble.unwrap_or_default() });
            (code(trouble), health.to_string()).into_response()
        }
        "/readyz" => {
            let trouble = member.trouble(false).await;
            (code(trouble), format!("{}\n", trouble.unwrap_or("ok"))).into_response()
        }
        "/livez" => "ok\n".into_response(),
        _ => ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], metrics(member))
            .into_response(),
    }
}

/// The brokers have all other metrics.
fn metrics(member: &Member) -> String {
    let (stats, has_leader) = (member.client.stats(), member.client.health().borrow().leader.is_some());
    let all = [
        (
            "etcd_server_has_leader",
            "gauge",
            "Whether this gateway knows a broker that leads.",
            has_leader.into(),
        ),
        (
            "sequor_gateway_outages_total",
            "counter",
            "Times that it has known none for a second.",
            stats.outages,
        ),
        (
            "sequor_gateway_requests_total",
            "counter",
            "Requests to the brokers in its own name.",
            stats.requests,
        ),
        ("sequor_gateway_refusals_total", "counter", "Refusals of these requests.", stats.refusals),
    ];
    all.iter().fold(String::new(), |mut text, (name, kind, help, value)| {
        writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}")
            .expect("a string takes it");
        text
    })
}
