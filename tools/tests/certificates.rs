//! Certificates of real processes: who is refused, and what both sides say of it; new ones for a cluster that serves.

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
use sequor_client::{Config, protocol::{ALPN_CLIENT, ALPN_PEER}};
use sequor_transport::transport;

use crate::cluster::{
    Cluster, DEADLINE,
    appending::{Appending, Input, assert_log_is},
    sequor, wait_for,
};

/// Longest wait of a command for a broker that refuses it.
const PATIENCE: &str = "1s";

/// An authority that the cluster trusts beside its own, for brokers and for clients: that of a company, say.
struct Company(CertifiedIssuer<'static, KeyPair>);

impl Company {
    fn trusted_by(cluster: &Cluster) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "the company");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        for authority in ["ca-peers.pem", "ca-clients.pem"] {
            let path = cluster.path(&format!("made/{authority}"));
            fs::write(&path, fs::read_to_string(&path).unwrap() + &issuer.pem()).unwrap();
        }
        Self(issuer)
    }

    /// Signs the certificate `made/NAME.pem`, with a change to it.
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

/// What the program says that runs with this certificate. It has to fail.
fn refused_client(cluster: &Cluster, shown: &str) -> String {
    let text = fs::read_to_string(cluster.path("made/context.toml")).unwrap();
    let context = cluster.path("made/refused.toml");
    fs::write(&context, text.replace("client.", &format!("{shown}."))).unwrap();
    let mut command = sequor();
    command.arg("--context").arg(context).args(["--deadline", PATIENCE, "kv", "get", "key"]);
    let output = command.output().unwrap();
    assert!(!output.status.success(), "{shown}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// What somebody hears who calls broker 1 by the bare protocol, and is refused.
fn refused_caller(cluster: &Cluster, alpn: &[u8], shown: Option<&Path>) -> String {
    let config = Config::load(cluster.path("made/context.toml")).unwrap();
    let address = config.brokers.iter().find(|broker| broker.id.0 == 1).unwrap().address.parse().unwrap();
    let mut roots = RootCertStore::empty();
    for authority in CertificateDer::pem_file_iter(&config.tls.ca).unwrap() {
        roots.add(authority.unwrap()).unwrap();
    }
    let tls = rustls::ClientConfig::builder_with_provider(sequor_transport::crypto::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots);
    let mut tls = match shown {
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
        let socket = transport::socket("127.0.0.1:0").unwrap();
        let config = transport::endpoint_config(transport::MTU);
        let endpoint = Endpoint::new(config, None, socket, Arc::new(TokioRuntime)).unwrap();
        let ended = async {
            match endpoint.connect_with(tls, address, "broker-1.sequor").unwrap().await {
                // The broker looks at the certificate after this side has done its part.
                Ok(connection) => connection.closed().await.to_string(),
                Err(error) => error.to_string(),
            }
        };
        tokio::time::timeout(DEADLINE, ended).await.expect("it is refused")
    })
}

/// All that the brokers have logged.
fn logged(cluster: &Cluster) -> String {
    (1..=3)
        .map(|id| fs::read_to_string(cluster.path(&format!("made/broker-{id}.log"))).unwrap_or_default())
        .collect()
}

#[test]
fn who_is_refused_hears_why_and_the_broker_logs_it() {
    let mut cluster = Cluster::make("127.0.0.1");
    let company = Company::trusted_by(&cluster);
    (0..3).for_each(|broker| cluster.launch(broker));
    cluster.whole();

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
    company.sign(&cluster, "expired", &[], |params| params.not_after = date_time_ymd(2020, 1, 1));
    company.sign(&cluster, "early", &[], |params| params.not_before = date_time_ymd(3000, 1, 1));
    company
        .sign(&cluster, "authority", &[], |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained));
    company.sign(&cluster, "expired-2", &names(id.to_string()), |params| {
        params.not_after = date_time_ymd(2020, 1, 1);
    });
    company.sign(&cluster, "neighbour-2", &names("0".repeat(32)), |_| {});
    cluster.ok(&["member", "remove", "3"]);

    // As whom, with which certificate; what the caller hears, and what the broker logs.
    for (alpn, shown, heard, log) in [
        (ALPN_CLIENT, None, "sent no certificates", "no certificate was shown"),
        (
            ALPN_CLIENT,
            Some("other-client"),
            "another authority has signed it",
            "another authority has signed it",
        ),
        (ALPN_CLIENT, Some("expired"), "it has expired", "it has expired"),
        (ALPN_CLIENT, Some("early"), "it is not valid yet", "it is not valid yet"),
        (ALPN_CLIENT, Some("authority"), "CA:TRUE", "CA:TRUE"),
        (
            ALPN_CLIENT,
            Some("broker-2"),
            "the authority of clients has not signed it",
            "not a client's certificate",
        ),
        (ALPN_PEER, None, "sent no certificates", "no certificate was shown"),
        (ALPN_PEER, Some("client"), "not a broker's certificate", "not a broker's certificate"),
        (ALPN_PEER, Some("other-broker-2"), "UnknownIssuer", "another authority has signed it"),
        (ALPN_PEER, Some("expired-2"), "expired", "it has expired"),
        (
            ALPN_PEER,
            Some("neighbour-2"),
            "names no broker of this cluster",
            "names no broker of this cluster",
        ),
        (ALPN_PEER, Some("broker-3"), "removed from the cluster", "that was removed from the cluster"),
    ] {
        let said = match shown {
            Some(shown) if alpn == ALPN_CLIENT => refused_client(&cluster, shown),
            _ => {
                let shown = shown.map(|shown| cluster.path(&format!("made/{shown}.pem")));
                refused_caller(&cluster, alpn, shown.as_deref())
            }
        };
        assert!(said.contains(heard), "{shown:?}: {said}");
        // The same warning for a second caller is only counted.
        wait_for(&format!("{shown:?} to be logged: {log}"), || logged(&cluster).contains(log).then_some(()));
    }
    // Those who are not refused are served all the while.
    cluster.ok(&["kv", "put", "key", "value"]);
}

#[test]
fn a_new_authority_ends_stolen_certificates_while_a_program_writes() {
    let cluster = Cluster::start();
    let input = Input::new((0..4_000).flat_map(|n| format!("line {n}\n").into_bytes()).collect());
    let mut appending = Appending::start(&cluster, "p", 100, &input);
    appending.feed(1_000);
    appending.reach(1_000);

    // The thief has the keys of a client and of a broker, and reads along.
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
        rotate.args(["certs", "rotate-authority"]).arg(cluster.path("made")).arg(round);
        let told = rotate.output().unwrap();
        assert!(told.status.success(), "{round}: {told:?}");
        wait_for(&format!("all brokers to take what the round {round} made"), || {
            let log = |id| fs::read_to_string(cluster.path(&format!("made/broker-{id}.log"))).unwrap();
            (1..=3).all(|id| log(id).matches("new certificates are in use").count() >= taken).then_some(())
        });
        appending.feed(1_000 * (taken as u64 + 1));
        appending.reach(1_000 * (taken as u64 + 1));
    }

    let ends = "a connection ends: its certificate is not trusted any more";
    wait_for("the thief's connection to end", || logged(&cluster).contains(ends).then_some(()));
    reading.kill().unwrap();
    reading.wait().unwrap();
    fs::copy(cluster.path("made/ca-peers.pem"), cluster.path("stolen/ca-peers.pem")).unwrap();
    let refused = thief(&["--deadline", PATIENCE, "kv", "get", "key"]).output().unwrap();
    let said = String::from_utf8(refused.stderr).unwrap();
    assert!(said.contains("another authority has signed it"), "{said}");
    let said = refused_caller(&cluster, ALPN_PEER, Some(&cluster.path("stolen/broker-1.pem")));
    assert!(said.contains("invalid peer certificate"), "{said}");

    assert_eq!(appending.finish(), 4_000);
    assert_log_is(&cluster, &input.bytes);
}

#[test]
fn a_client_that_runs_takes_its_new_certificate_and_misses_nothing() {
    let cluster = Cluster::start();
    cluster.whole();
    let (read, log) = (cluster.path("read"), cluster.path("log"));
    let create = |path| fs::File::create(path).unwrap();
    let mut tail = cluster.command(&["--log", "debug", "tail", "--from", "0", "-f", "-o", "raw"]);
    let mut tail = tail.stdin(Stdio::null()).stdout(create(&read)).stderr(create(&log)).spawn().unwrap();
    let append = |line: &str| {
        fs::write(cluster.path("line"), line).unwrap();
        cluster.ok(&["append", cluster.path("line").to_str().unwrap()]);
    };
    append("one\n");
    wait_for("the first line", || (fs::read_to_string(&read).unwrap() == "one\n").then_some(()));

    let renewed = sequor().args(["certs", "renew"]).arg(cluster.path("made")).arg("client").output().unwrap();
    assert!(renewed.status.success(), "{renewed:?}");
    wait_for("the client to connect anew", || {
        fs::read_to_string(&log).unwrap().contains("this client has new certificates").then_some(())
    });
    append("two\n");
    wait_for("the second line", || (fs::read_to_string(&read).unwrap() == "one\ntwo\n").then_some(()));
    tail.kill().unwrap();
    tail.wait().unwrap();
}

#[test]
fn a_key_without_its_certificate_is_not_taken_and_the_old_pair_stays_in_use() {
    let cluster = Cluster::start();
    cluster.whole();
    let key = cluster.path("made/broker-1.key");
    let own = fs::read(&key).unwrap();
    fs::copy(cluster.path("made/broker-2.key"), &key).unwrap();
    let log = || fs::read_to_string(cluster.path("made/broker-1.log")).unwrap();
    wait_for("a warning", || log().contains("the old ones stay in use").then_some(()));
    cluster.ok(&["kv", "put", "key", "value"]);
    let check = || String::from_utf8(cluster.run(&["check"]).stdout).unwrap();
    let told = "broker 1 cannot use the files of its certificates, and would not start again";
    wait_for("somebody to be told", || check().contains(told).then_some(()));
    fs::write(&key, own).unwrap();
    wait_for("it to be well again", || {
        log().contains("the files hold the certificates that are in use").then_some(())
    });
    cluster.whole();
}
