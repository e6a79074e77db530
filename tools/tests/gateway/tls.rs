//! Client certificates as principals, and the renewal of the gateway's certificate.

use std::{fs, path::Path, sync::Arc};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::{ClientConfig, RootCertStore, pki_types::PrivateKeyDer};
use sequor_broker::testing::Cluster;
use sequor_client::Client;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{
    cluster::{CHECK, wait_for},
    gateway::{access_control::rules, gateway_harness::Gateway, kafka::test_client::*},
};

struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn issue(&self, name: &str) -> (rcgen::Certificate, KeyPair) {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        let key = KeyPair::generate().unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        (params.signed_by(&key, &self.0).unwrap(), key)
    }

    /// Connects to a gateway that has a certificate of this CA. `user` is a client's CA and name.
    async fn connect(
        &self,
        address: &str,
        user: Option<(&Self, &str)>,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        #[expect(deprecated, reason = "the provider on ring has no post-quantum exchange")]
        let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = match user.map(|(ca, name)| ca.issue(name)) {
            Some((cert, key)) => builder
                .with_client_auth_cert(vec![cert.into()], PrivateKeyDer::Pkcs8(key.serialize_der().into()))
                .unwrap(),
            None => builder.with_no_client_auth(),
        };
        let socket = TcpStream::connect(address.trim_start_matches("https://")).await?;
        TlsConnector::from(Arc::new(config)).connect("gateway".try_into().unwrap(), socket).await
    }
}

/// Starts a gateway whose certificate and client CA are files in `dir`.
fn start_gateway(cluster: &Cluster, dir: &Path, ca: &Ca) -> Gateway {
    let (cert, key) = ca.issue("gateway");
    let files = [("tls-cert", cert.pem()), ("tls-key", key.serialize_pem()), ("tls-client-ca", ca.0.pem())];
    let args = files.map(|(flag, pem)| {
        fs::write(dir.join(flag), pem).unwrap();
        format!("--{flag}={}", dir.join(flag).display())
    });
    Gateway::start_with_args(cluster, &[&KAFKA_LISTEN[..], &args.each_ref().map(String::as_str)].concat())
}

/// Sends an HTTP request without a body, and returns the status code. It is empty if the connection fails.
async fn request_status_code(
    mut socket: TlsStream<TcpStream>,
    method_and_path: &str,
    headers: &str,
) -> String {
    let request =
        format!("{method_and_path} HTTP/1.1\r\nhost: gateway\r\nconnection: close\r\n{headers}\r\n");
    let mut response = Vec::new();
    let _rejected = socket.write_all(request.as_bytes()).await.and(socket.read_to_end(&mut response).await);
    String::from_utf8_lossy(&response).split(' ').nth(1).unwrap_or_default().to_owned()
}

#[test]
async fn a_client_certificate_is_a_principal_in_every_protocol() {
    let cluster = Cluster::start(1).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::new();
    let gateway = start_gateway(&cluster, dir.path(), &ca);
    let foreign_ca = Ca::new();
    let admin = Client::connect(&cluster.client_config()).await.unwrap();
    admin.acls().grant("shop", &rules("read log, read state, append topic:orders")).await.unwrap();

    for (user, request, headers, expected) in [
        (Some((&ca, "shop")), "GET /v1/log", "", "200"),
        (Some((&ca, "shop")), "POST /v3/lease/leases", "", "200"),
        (Some((&ca, "shop")), "GET /v1/log", "sec-fetch-site: same-origin\r\n", "200"),
        (Some((&ca, "shop")), "GET /v1/log", "sec-fetch-site: cross-site\r\n", "401"),
        (Some((&ca, "shop")), "POST /v3/lease/leases", "origin: https://other.example\r\n", "400"),
        (Some((&ca, "other")), "GET /v1/log", "", "403"),
        (Some((&ca, "admin")), "GET /v1/log", "", "401"),
        (Some((&foreign_ca, "shop")), "GET /v1/log", "", ""),
        (None, "GET /v1/log", "", "401"),
    ] {
        let socket = ca.connect(&gateway.url, user).await.unwrap();
        assert_eq!(
            request_status_code(socket, request, headers).await,
            expected,
            "{:?} {request} {headers}",
            user.map(|it| it.1)
        );
    }

    let socket = ca.connect(gateway.kafka_address.as_ref().unwrap(), Some((&ca, "shop"))).await.unwrap();
    let mut kafka = KafkaClient(socket);
    assert_eq!(kafka.produce("orders", ANONYMOUS, &["a"]).await, Ok(0));
    assert!(kafka.produce("other", ANONYMOUS, &["a"]).await.is_err());
}

#[test]
async fn a_renewed_certificate_is_used_once_its_key_is_there_too() {
    let cluster = Cluster::start(1).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let old = Ca::new();
    let new = Ca::new();
    let gateway = start_gateway(&cluster, dir.path(), &old);
    let (cert, key) = new.issue("gateway");
    fs::write(dir.path().join("tls-cert"), cert.pem()).unwrap();
    assert!(old.connect(&gateway.url, None).await.is_ok());

    fs::write(dir.path().join("tls-key"), key.serialize_pem()).unwrap();
    assert!(new.connect(&gateway.url, None).await.is_ok());
    assert!(old.connect(&gateway.url, None).await.is_err());
}

#[test]
async fn check_and_the_metrics_report_the_certificates_of_a_gateway_and_its_clients() {
    let cluster = Cluster::start(1).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::new();
    let gateway = start_gateway(&cluster, dir.path(), &ca);
    let wait_for_report = async |days: &'static str, is_wanted: fn(&str) -> bool| {
        let mut check = crate::cluster::sequor();
        check.env("SEQUOR_CONTEXT", cluster.dir().context_path()).args(CHECK).args(["--expiry-days", days]);
        let poll = move || String::from_utf8(check.output().unwrap().stdout).ok().filter(|it| is_wanted(it));
        tokio::task::spawn_blocking(move || wait_for("the report", poll)).await.unwrap()
    };

    // The certificates of these tests expire in the year 4096.
    let mut socket = ca.connect(&gateway.url, Some((&ca, "shop"))).await.unwrap();
    let report = wait_for_report("1000000", |report| report.contains("the client shop of the gateway")).await;
    for subject in ["the server certificate", "the client CA"] {
        assert!(
            report.contains(&format!("WARNING {subject} of the gateway {} expires in", gateway.url)),
            "{report}"
        );
    }

    socket.write_all(b"GET /metrics HTTP/1.1\r\nhost: gateway\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut metrics = String::new();
    socket.read_to_string(&mut metrics).await.unwrap();
    for label in ["gateway", "gateway_ca_clients", "gateway_clients"] {
        let series =
            format!("sequor_certificate_expiry_timestamp_seconds{{certificate=\"{label}\"}} 67090118400");
        assert!(metrics.contains(&series), "{metrics}");
    }

    let install = |year| {
        let mut params = CertificateParams::default();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        fs::write(dir.path().join("tls-cert"), params.signed_by(&key, &ca.0).unwrap().pem()).unwrap();
        fs::write(dir.path().join("tls-key"), key.serialize_pem()).unwrap();
    };
    install(2020);
    wait_for_report("30", |report| report.starts_with("CRITICAL: the server certificate of the gateway"))
        .await;
    install(2200);
    wait_for_report("30", |report| !report.contains("certificate")).await;
}
