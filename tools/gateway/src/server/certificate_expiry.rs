//! Reports when a gateway's certificates expire: to `sequor check` through a key, and in the gateway's metrics.

use std::time::{Duration, Instant};

use sequor_client::{
    Client, KvError, Transaction,
    protocol::SessionPurpose,
    stored::health::{CertificateReport, ReportedCertificate},
};
use tokio::time::{sleep, timeout};

use super::{error_response::format_error_chain, registry::NAMESPACE, tls::ReloadingAcceptor};

/// Maximum number of clients in a gateway's report. They are those whose certificates expire first.
const REPORTED_CLIENTS_MAX: usize = 16;
/// Interval at which a gateway looks for changes. It writes its report only after one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the report of a gateway outlives it.
const REPORT_TTL: Duration = Duration::from_secs(10);

/// Keeps the report of the gateway at `url` up to date. Never returns.
pub(crate) async fn publish_reports(client: Client, tls: ReloadingAcceptor, url: String) {
    loop {
        if let Err(error) = publish_until_lease_ends(&client, &tls, &url).await {
            let error = format_error_chain(&error);
            tracing::warn!("`sequor check` cannot see this gateway's certificates: {error}");
            sleep(REPORT_TTL).await;
        }
    }
}

async fn publish_until_lease_ends(
    client: &Client,
    tls: &ReloadingAcceptor,
    url: &str,
) -> Result<(), KvError> {
    // Like a lock, the report stands for a live process, so a restore ends it.
    let lease = client.lease_for_purpose(SessionPurpose::Lock, REPORT_TTL).await?;
    let mut published = CertificateReport::default();
    loop {
        let report = build_report(tls, url);
        if report != published {
            let put = report.put_op(NAMESPACE, "certificates", lease.id());
            client.kv().transact(Transaction::new().then(put)).await?;
            published = report;
        }
        if timeout(POLL_INTERVAL, lease.lost()).await.is_ok() {
            return Ok(());
        }
    }
}

fn build_report(tls: &ReloadingAcceptor, url: &str) -> CertificateReport {
    let describe = |subject: &str, expires, advice: &str| ReportedCertificate {
        subject: format!("{subject} of the gateway {url}"),
        expires,
        advice: advice.to_owned(),
    };

    let files = tls.current_expiries();
    let server_advice = "replace the files of its --tls-cert and --tls-key. It needs no restart";
    let server = files.server.map(|expires| describe("the server certificate", expires, server_advice));
    let ca_advice = "add the next CA to the file of its --tls-client-ca. It needs no restart";
    let client_ca = files.client_ca.map(|expires| describe("the client CA", expires, ca_advice));

    let client_advice = "give the client a new one, and let it reconnect";
    let clients = tls.client_certificates.first_to_expire(REPORTED_CLIENTS_MAX, Instant::now()).into_iter();
    let clients = clients.map(|(expires, name)| {
        describe(&format!("the certificate of the client {name}"), expires, client_advice)
    });
    CertificateReport(server.into_iter().chain(client_ca).chain(clients).collect())
}

/// Renders the expiry times in Prometheus's text format. Anybody can read the metrics, so they name no client.
pub(crate) fn render_metrics(tls: &ReloadingAcceptor) -> String {
    const NAME: &str = "sequor_certificate_expiry_timestamp_seconds";

    let files = tls.current_expiries();
    let first_client =
        tls.client_certificates.first_to_expire(1, Instant::now()).pop().map(|(expires, _)| expires);
    let all = [
        ("gateway", files.server),
        ("gateway_ca_clients", files.client_ca),
        ("gateway_clients", first_client),
    ];
    let series = all
        .into_iter()
        .filter_map(|(label, expires)| Some(format!("{NAME}{{certificate=\"{label}\"}} {}\n", expires?)));
    let help =
        "When a certificate of this gateway or the first of its clients expires, in seconds since 1970.";
    format!("# HELP {NAME} {help}\n# TYPE {NAME} gauge\n{}", series.collect::<String>())
}
