//! A worker's `/metrics` endpoint. Every worker reports the status of all schedules in the cluster.
//!
//! The metric names are a stable interface for dashboards and alerts. `docs/metrics.md` documents them, and a test
//! checks that the two match.

use std::{convert::Infallible, net::TcpListener};

use sequor_broker::io::{HttpResponse, MetricsBuilder, serve_http};
use sequor_client::{Client, KvError};
use sequor_jobs::{ScheduleClient, ScheduleStatus};

/// Serves `/metrics` until the future is dropped. Without a listener, it stays pending.
pub(super) async fn serve_metrics(listener: Option<TcpListener>, client: Client) -> Infallible {
    let response = move |path: String| {
        let client = client.clone();
        async move {
            match &*path {
                "/metrics" => match render_metrics(&client).await {
                    Ok(text) => HttpResponse::metrics(text),
                    Err(error) => HttpResponse::unavailable(format!("the cluster is unreachable: {error}")),
                },
                _ => HttpResponse::not_found("/metrics"),
            }
        }
    };
    serve_http(listener, response).await
}

async fn render_metrics(client: &Client) -> Result<String, KvError> {
    let statuses = ScheduleClient::new(client).statuses().await?;
    let mut families = MetricsBuilder::default();
    let mut gauge_per_schedule = |name, help, value: fn(&ScheduleStatus) -> Option<u64>| {
        let labelled = |it: &ScheduleStatus| Some(([("schedule", it.name.clone())], value(it)?));
        families.add_gauge(name, help, statuses.items.iter().filter_map(labelled));
    };
    gauge_per_schedule(
        "sequor_schedule_last_success_timestamp_seconds",
        "Fire time of the last run that is done.",
        |it| Some(u64::try_from(it.last_success_fire_time_ms?).ok()? / 1000),
    );
    gauge_per_schedule(
        "sequor_schedule_failures",
        "Number of failed runs since the last success, at most 100.",
        |it| Some(it.failure_count_since_success() as u64),
    );
    gauge_per_schedule(
        "sequor_schedule_skipped",
        "Number of skipped runs since the last success, at most 100.",
        |it| Some(it.skipped_since_success().count() as u64),
    );
    gauge_per_schedule("sequor_schedule_paused", "Whether the schedule is paused.", |it| {
        Some(it.schedule.pause.is_some().into())
    });
    Ok(families.into_text())
}
