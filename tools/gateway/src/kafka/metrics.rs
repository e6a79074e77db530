//! The metrics of Kafka's protocol, which `docs/kafka.md` documents. Anybody can read them, so their labels name no
//! user, topic or group.
//!
//! Like the log, they belong to the process, which runs one gateway.

use std::{sync::LazyLock, time::Duration};

use kafka_protocol::{ResponseError, messages::ApiKey};
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

use super::wire::request::api_name;

/// The upper bounds of the buckets of a request's duration, in seconds.
const DURATION_BUCKETS: [f64; 10] = [0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0];

pub(super) static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics {
    connections: Gauge::default(),
    connection_errors: Counter::default(),
    request_durations: Family::new_with_constructor(|| Histogram::new(DURATION_BUCKETS)),
    errors: Family::default(),
    rebalances: Counter::default(),
    expired_members: Counter::default(),
    transactions: Family::default(),
});

/// The name and the value of a label.
type Label<V = &'static str> = (&'static str, V);

#[derive(Debug)]
pub(super) struct Metrics {
    connections: Gauge,
    pub(super) connection_errors: Counter,
    request_durations: Family<[Label; 1], Histogram>,
    errors: Family<[Label<String>; 2], Counter>,
    pub(super) rebalances: Counter,
    pub(super) expired_members: Counter,
    transactions: Family<[Label; 1], Counter>,
}

impl Metrics {
    /// Records a response with its distinct errors.
    pub(super) fn record_response(&self, api: ApiKey, duration: Duration, errors: &[ResponseError]) {
        let api = api_name(api);
        self.request_durations.get_or_create(&[("api", api)]).observe(duration.as_secs_f64());
        for error in errors {
            self.errors.get_or_create(&[("api", api.to_owned()), ("error", error_name(*error))]).inc();
        }
    }

    pub(super) fn record_transaction(&self, outcome: &'static str) {
        self.transactions.get_or_create(&[("outcome", outcome)]).inc();
    }
}

/// Returns the name that Kafka's documentation gives an error, such as `UNKNOWN_MEMBER_ID`.
pub(super) fn error_name(error: ResponseError) -> String {
    let mut name = String::new();
    for letter in format!("{error:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub(super) struct OpenConnection(());

impl OpenConnection {
    pub(super) fn count() -> Self {
        METRICS.connections.inc();
        Self(())
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        METRICS.connections.dec();
    }
}

/// Adds the metrics to a gateway's registry, which appends `_total` to the name of a counter.
pub(crate) fn register_metrics(registry: &mut Registry) {
    let metrics = &*METRICS;
    // Prometheus does not see the first increase of a series that starts at 1.
    for outcome in ["committed", "aborted", "fenced"] {
        metrics.transactions.get_or_create_owned(&[("outcome", outcome)]);
    }
    registry.register("sequor_kafka_connections", "Open connections", metrics.connections.clone());
    registry.register(
        "sequor_kafka_connection_errors",
        "Connections that the gateway closed because of an error",
        metrics.connection_errors.clone(),
    );
    registry.register(
        "sequor_kafka_request_duration_seconds",
        "Time from the arrival of a request until its response is ready",
        metrics.request_durations.clone(),
    );
    registry.register("sequor_kafka_errors", "Responses that contain an error", metrics.errors.clone());
    registry.register(
        "sequor_kafka_rebalances",
        "New generations of classic groups, and new member epochs in KIP-848 groups",
        metrics.rebalances.clone(),
    );
    registry.register(
        "sequor_kafka_expired_members",
        "Members that were removed from their groups after a timeout",
        metrics.expired_members.clone(),
    );
    registry.register(
        "sequor_kafka_transactions",
        "Transactions that have ended",
        metrics.transactions.clone(),
    );
}
