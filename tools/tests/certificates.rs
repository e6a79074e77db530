//! Certificate tests with real processes: which certificates are rejected, what the client and the broker report, and
//! renewal without downtime.

use std::{fs, path::Path, process::Stdio, sync::Arc};

use quinn::{ClientConfig, Endpoint, TokioRuntime, crypto::rustls::QuicClientConfig};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use sequor_client::{
    Client, Config, TlsPem,
    protocol::{ALPN_CLIENT, ALPN_PEER},
};
use sequor_transport::quic;

use crate::cluster::{
    CHECK, Cluster, WAIT_TIMEOUT,
    append_process::{AppendProcess, Input, assert_log_is},
    sequor, wait_for,
};

/// The request timeout of a command that the broker rejects.
const TIMEOUT: &str = "1s";

/// An external CA, such as a company's, that the cluster trusts for brokers and clients in addition to its own.
struct ExternalCa(CertifiedIssuer<'static, KeyPair>);

impl ExternalCa {
    fn trusted_by(cluster: &Cluster) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "the company");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];

        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        for ca_entry in ["ca-peers.pem", "ca-clients.pem"] {
            let path = cluster.path(&format!("made/{ca_entry}"));
            fs::write(&path, fs::read_to_string(&path).unwrap() + &issuer.pem()).unwrap();
        }
        Self(issuer)
    }

    /// Signs the certificate `made/NAME.pem`, after applying `change` to its parameters.
    fn sign(
        &self,
        cluster: &Cluster,
        name: &str,
        names: &[String],
        change: impl FnOnce(&mut CertificateParams),
    ) {
        let mut params = CertificateParams::new(names).unwrap();
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        fs::write(cluster.path(&format!("made/{name}.pem")), certificate.pem()).unwrap();
        fs::write(cluster.path(&format!("made/{name}.key")), key.serialize_pem()).unwrap();
    }
}

/// Runs a command with this certificate, which must fail. Returns its stderr.
fn cli_rejection(cluster: &Cluster, cert_name: &str) -> String {
    let text = fs::read_to_string(cluster.path("made/context.toml")).unwrap();
    let context = cluster.path("made/refused.toml");
    fs::write(&context, text.replace("client.", &format!("{cert_name}."))).unwrap();
    let mut command = sequor();
    command.arg("--context").arg(context).args(["--request-timeout", TIMEOUT, "kv", "get", "key"]);
    let output = command.output().unwrap();
    assert!(!output.status.success(), "{cert_name}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Connects to broker 1 with a raw QUIC client, which must be rejected. Returns the error.
fn raw_quic_rejection(cluster: &Cluster, alpn: &[u8], cert_name: Option<&Path>) -> String {
    let config = Config::load(cluster.path("made/context.toml")).unwrap();
    let address = config.brokers.iter().find(|broker| broker.id.0 == 1).unwrap().address.parse().unwrap();
    let mut roots = RootCertStore::empty();
    for ca_entry in CertificateDer::pem_file_iter(&config.tls.files().unwrap().ca).unwrap() {
        roots.add(ca_entry.unwrap()).unwrap();
    }

    let tls = rustls::ClientConfig::builder_with_provider(sequor_transport::crypto::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots);
    let mut tls = match cert_name {
        None => tls.with_no_client_auth(),
        Some(path) => {
            let chain = vec![CertificateDer::from_pem_file(path.with_extension("pem")).unwrap()];
            let key = PrivateKeyDer::from_pem_file(path.with_extension("key")).unwrap();
            tls.with_client_auth_cert(chain, key).unwrap()
        }
    };
    tls.alpn_protocols = vec![alpn.to_vec()];

    let tls = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let socket = quic::bind_socket("127.0.0.1:0").unwrap();
        let config = quic::endpoint_config(quic::MTU);
        let endpoint = Endpoint::new(config, None, socket, Arc::new(TokioRuntime)).unwrap();
        let ended = async {
            match endpoint.connect_with(tls, address, "broker-1.sequor").unwrap().await {
                // The broker verifies the certificate after the client has finished its part of the handshake.
                Ok(connection) => connection.closed().await.to_string(),
                Err(error) => error.to_string(),
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, ended).await.expect("the connection is rejected")
    })
}

/// Returns the logs of all brokers.
fn broker_logs(cluster: &Cluster) -> String {
    (1..=3)
        .map(|id| fs::read_to_string(cluster.path(&format!("made/broker-{id}.log"))).unwrap_or_default())
        .collect()
}

#[test]
fn rejected_certificate_is_explained_to_the_caller_and_logged_by_the_broker() {
    let mut cluster = Cluster::create("127.0.0.1");
    let external_ca = ExternalCa::trusted_by(&cluster);
    (0..3).for_each(|broker| cluster.launch(broker));
    cluster.wait_until_converged();

    let other = sequor().args(["certs", "init"]).arg(cluster.path("other")).output().unwrap();
    assert!(other.status.success(), "{other:?}");
    for name in ["client", "broker-2"] {
        for extension in ["pem", "key"] {
            let from = cluster.path(&format!("other/{name}.{extension}"));
            fs::copy(from, cluster.path(&format!("made/other-{name}.{extension}"))).unwrap();
        }
    }
    let id = Config::load(cluster.path("made/context.toml")).unwrap().cluster;
    let names = |cluster: String| ["broker-2.sequor".to_owned(), format!("{cluster}.cluster.sequor")];
    external_ca.sign(&cluster, "expired", &[], |params| params.not_after = date_time_ymd(2020, 1, 1));
    external_ca.sign(&cluster, "early", &[], |params| params.not_before = date_time_ymd(3000, 1, 1));
    external_ca
        .sign(&cluster, "authority", &[], |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained));
    external_ca.sign(&cluster, "expired-2", &names(id.to_string()), |params| {
        params.not_after = date_time_ymd(2020, 1, 1);
    });
    external_ca.sign(&cluster, "neighbour-2", &names("0".repeat(32)), |_| {});
    cluster.run_ok(&["member", "remove", "3"]);

    // Each case: the ALPN protocol, the certificate, the caller's error, and the broker's log message.
    for (alpn, cert_name, client_error, log) in [
        (ALPN_CLIENT, None, "sent no certificates", "no certificate was presented"),
        (ALPN_CLIENT, Some("other-client"), "it is signed by an unknown CA", "it is signed by an unknown CA"),
        (ALPN_CLIENT, Some("expired"), "it has expired", "it has expired"),
        (ALPN_CLIENT, Some("early"), "it is not valid yet", "it is not valid yet"),
        (ALPN_CLIENT, Some("authority"), "CA:TRUE", "CA:TRUE"),
        (ALPN_CLIENT, Some("broker-2"), "it is not signed by the client CA", "not a client certificate"),
        (ALPN_PEER, None, "sent no certificates", "no certificate was presented"),
        (ALPN_PEER, Some("client"), "not a broker certificate", "not a broker certificate"),
        (ALPN_PEER, Some("other-broker-2"), "UnknownIssuer", "it is signed by an unknown CA"),
        (ALPN_PEER, Some("expired-2"), "expired", "it has expired"),
        (
            ALPN_PEER,
            Some("neighbour-2"),
            "names no broker of this cluster",
            "names no broker of this cluster",
        ),
        (ALPN_PEER, Some("broker-3"), "removed from the cluster", "that was removed from the cluster"),
    ] {
        let message = match cert_name {
            Some(cert_name) if alpn == ALPN_CLIENT => cli_rejection(&cluster, cert_name),
            _ => {
                let cert_name = cert_name.map(|cert_name| cluster.path(&format!("made/{cert_name}.pem")));
                raw_quic_rejection(&cluster, alpn, cert_name.as_deref())
            }
        };
        assert!(message.contains(client_error), "{cert_name:?}: {message}");

        // A repeated warning is only counted, not logged again.
        wait_for(&format!("{cert_name:?} to be logged: {log}"), || {
            broker_logs(&cluster).contains(log).then_some(())
        });
    }
    // Valid clients are still served.
    cluster.run_ok(&["kv", "put", "key", "value"]);
}

#[test]
fn ca_rotation_invalidates_stolen_certificates_while_a_client_writes() {
    let cluster = Cluster::start();
    let input = Input::new((0..4_000).flat_map(|n| format!("line {n}\n").into_bytes()).collect());
    let mut appending = AppendProcess::start(&cluster, "p", 100, &input);
    appending.feed(1_000);
    appending.wait_for_offset(1_000);

    // An attacker has stolen the private keys of a client and of a broker, and tails the log.
    fs::create_dir(cluster.path("stolen")).unwrap();
    for name in ["client.pem", "client.key", "broker-1.pem", "broker-1.key", "context.toml", "ca-peers.pem"] {
        fs::copy(cluster.path(&format!("made/{name}")), cluster.path(&format!("stolen/{name}"))).unwrap();
    }
    let thief = |args: &[&str]| {
        let mut command = sequor();
        command.arg("--context").arg(cluster.path("stolen/context.toml")).args(args);
        command
    };
    let reads = cluster.path("stolen/read");
    let mut reading = thief(&["tail", "--from", "0", "-f", "-o", "raw"]);
    let file = fs::File::create(&reads).unwrap();
    let mut reading = reading.stdin(Stdio::null()).stdout(file).stderr(Stdio::null()).spawn().unwrap();
    wait_for("the thief to read", || (fs::metadata(&reads).unwrap().len() > 0).then_some(()));

    for (taken, round) in (1..).zip(["trust", "renew", "finish"]) {
        let mut rotate = sequor();
        rotate.args(["certs", "rotate-ca"]).arg(cluster.path("made")).arg(round);
        let output = rotate.output().unwrap();
        assert!(output.status.success(), "{round}: {output:?}");
        wait_for(&format!("all brokers to load the certificates of the round {round}"), || {
            let log = |id| fs::read_to_string(cluster.path(&format!("made/broker-{id}.log"))).unwrap();
            (1..=3).all(|id| log(id).matches("reloaded the certificates").count() >= taken).then_some(())
        });
        appending.feed(1_000 * (taken as u64 + 1));
        appending.wait_for_offset(1_000 * (taken as u64 + 1));
    }

    let ends = "closing a connection whose certificate is no longer trusted";
    wait_for("the thief's connection to end", || broker_logs(&cluster).contains(ends).then_some(()));
    reading.kill().unwrap();
    reading.wait().unwrap();
    fs::copy(cluster.path("made/ca-peers.pem"), cluster.path("stolen/ca-peers.pem")).unwrap();
    let rejected = thief(&["--request-timeout", TIMEOUT, "kv", "get", "key"]).output().unwrap();
    let message = String::from_utf8(rejected.stderr).unwrap();
    assert!(message.contains("it is signed by an unknown CA"), "{message}");
    let message = raw_quic_rejection(&cluster, ALPN_PEER, Some(&cluster.path("stolen/broker-1.pem")));
    assert!(message.contains("invalid peer certificate"), "{message}");

    assert_eq!(appending.finish(), 4_000);
    assert_log_is(&cluster, &input.bytes);
}

#[test]
fn running_client_reloads_its_certificate_and_misses_nothing() {
    let cluster = Cluster::start();
    cluster.wait_until_converged();
    let read = cluster.path("read");
    let log = cluster.path("log");
    let create = |path| fs::File::create(path).unwrap();
    let mut tail = cluster.command(&["--log", "debug", "tail", "--from", "0", "-f", "-o", "raw"]);
    let mut tail = tail.stdin(Stdio::null()).stdout(create(&read)).stderr(create(&log)).spawn().unwrap();
    let append = |line: &str| {
        fs::write(cluster.path("line"), line).unwrap();
        cluster.run_ok(&["append", cluster.path("line").to_str().unwrap()]);
    };
    append("one\n");
    wait_for("the first line", || (fs::read_to_string(&read).unwrap() == "one\n").then_some(()));

    let renewed = sequor().args(["certs", "renew"]).arg(cluster.path("made")).arg("client").output().unwrap();
    assert!(renewed.status.success(), "{renewed:?}");
    wait_for("the client to reconnect", || {
        fs::read_to_string(&log)
            .unwrap()
            .contains("reconnecting with the client's new certificates")
            .then_some(())
    });
    append("two\n");
    wait_for("the second line", || (fs::read_to_string(&read).unwrap() == "one\ntwo\n").then_some(()));
    tail.kill().unwrap();
    tail.wait().unwrap();
}

#[test]
fn mismatched_key_is_not_loaded_and_the_old_pair_stays_in_use() {
    let cluster = Cluster::start();
    cluster.wait_until_converged();
    let key = cluster.path("made/broker-1.key");
    let own = fs::read(&key).unwrap();
    fs::copy(cluster.path("made/broker-2.key"), &key).unwrap();
    let log = || fs::read_to_string(cluster.path("made/broker-1.log")).unwrap();
    wait_for("a warning", || log().contains("keeping the old ones").then_some(()));
    cluster.run_ok(&["kv", "put", "key", "value"]);

    let check = || String::from_utf8(cluster.run(CHECK).stdout).unwrap();
    let expected = "broker 1 cannot load its certificate files, and would fail to restart";
    wait_for("`check` to report the problem", || check().contains(expected).then_some(()));
    fs::write(&key, own).unwrap();
    wait_for("the broker to accept the files again", || {
        log().contains("the certificate files match the certificates in use").then_some(())
    });
    cluster.wait_until_converged();
}

#[test]
async fn client_connects_with_a_context_and_certificates_from_memory() {
    let cluster = Cluster::start();
    let context = cluster.path("made/context.toml");
    let files = Config::load(&context).unwrap().tls.files().unwrap().clone();
    let [context, ca, cert, key] =
        [context, files.ca, files.cert, files.key].map(|path| fs::read_to_string(path).unwrap());
    let pem = TlsPem { ca, cert, key };
    let config = Config::from_toml(&context).unwrap().with_tls(pem.clone());
    assert!(!format!("{config:?}").contains("PRIVATE KEY"));
    Client::connect(&config).await.unwrap().kv().put("a", "b").await.unwrap();

    let error = Client::connect(&config.with_tls(TlsPem { key: String::new(), ..pem })).await.unwrap_err();
    assert!(format!("{error:?}").contains("TlsPem::key"), "{error:?}");
}

#[test]
fn check_warns_of_the_certificate_of_a_recent_client_until_it_reconnects_with_a_renewed_one() {
    let cluster = Cluster::start_single();
    let dir = cluster.path("made");
    let added =
        sequor().args(["certs", "add-client", "--days", "3"]).arg(&dir).arg("billing").output().unwrap();
    assert!(added.status.success(), "{added:?}");
    let connect = || sequor().arg("--context").arg(dir.join("billing.toml")).arg("status").output().unwrap();
    let report = || String::from_utf8(cluster.run(CHECK).stdout).unwrap();

    connect();
    let is_warned =
        |report: &String| report.contains("WARNING the certificate of the client billing expires in");
    let warning = wait_for("the warning", || Some(report()).filter(is_warned));

    let renewed =
        crate::cluster::run_advised_command(&cluster, &warning.replace("DIR", "made"), "made billing");
    assert!(renewed.status.success(), "{renewed:?}");
    connect();
    wait_for("the end of the warning", || (!is_warned(&report())).then_some(()));
}
