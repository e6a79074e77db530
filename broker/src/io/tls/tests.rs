//! Tests which certificates are accepted for which role, with complete in-memory handshakes.

use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa};
use rustls::{
    ClientConnection, ServerConnection,
    pki_types::{PrivatePkcs8KeyDer, ServerName},
};
use sequor_protocol::ClusterId;

use super::*;
use crate::setup::ca::{CertificateAuthority, IssuedCertificate};

const CLUSTER: ClusterId = ClusterId([7; 16]);

/// A cluster of three brokers, its two CAs, and the CA of a foreign cluster.
struct TlsFixture {
    peer_ca: CertificateAuthority,
    client_ca: CertificateAuthority,
    foreign_ca: CertificateAuthority,
    broker_certificates: Vec<IssuedCertificate>,
}

impl TlsFixture {
    fn new() -> Self {
        let peer_ca = CertificateAuthority::generate_peer_ca(CLUSTER).unwrap();
        let broker_certificates: Vec<_> = (1..=3).map(|id| issue_broker_certificate(&peer_ca, id)).collect();
        Self {
            client_ca: CertificateAuthority::generate_client_ca(CLUSTER).unwrap(),
            foreign_ca: CertificateAuthority::generate_peer_ca(ClusterId([8; 16])).unwrap(),
            peer_ca,
            broker_certificates,
        }
    }

    fn material(&self, id: u64) -> TlsMaterial {
        let issued = &self.broker_certificates[usize::try_from(id).unwrap() - 1];
        TlsMaterial {
            ca_peers: vec![self.peer_ca.certificate()],
            ca_clients: vec![self.client_ca.certificate()],
            chain: vec![issued.certificate.der().clone()],
            key: key(issued),
        }
    }

    fn tls(&self, id: u64) -> BrokerTlsConfig {
        self.build_tls_config(self.material(id), id).unwrap()
    }

    /// Builds the TLS configuration of broker `id` from these certificates and this key.
    fn build_tls_config(&self, material: TlsMaterial, id: u64) -> Result<BrokerTlsConfig, TlsError> {
        BrokerTlsConfig::new(material, CLUSTER, BrokerId(id), ClusterTimeProvider::default())
    }
}

fn issue_broker_certificate(authority: &CertificateAuthority, id: u64) -> IssuedCertificate {
    authority.issue_broker_cert(BrokerId(id), None).unwrap()
}

fn key(issued: &IssuedCertificate) -> PrivateKeyDer<'static> {
    PrivatePkcs8KeyDer::from(issued.key.serialize_der()).into()
}

/// Returns a client configuration that verifies brokers, offers the protocols `alpn`, and presents the certificate
/// `issued`, if any.
fn client_config(
    fixture: &TlsFixture,
    alpn: &[&[u8]],
    issued: Option<&IssuedCertificate>,
) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(crypto::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(build_root_store(&[fixture.peer_ca.certificate()]).unwrap());
    let mut config = match issued {
        Some(issued) => {
            builder.with_client_auth_cert(vec![issued.certificate.der().clone()], key(issued)).unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    Arc::new(config)
}

/// Runs a handshake to its end, or to the first error of either side.
fn handshake(
    caller: &Arc<ClientConfig>,
    server_config: &Arc<ServerConfig>,
    name: BrokerId,
) -> Result<(ClientConnection, ServerConnection), rustls::Error> {
    let name = ServerName::try_from(server_name(name)).unwrap();
    let mut client = ClientConnection::new(Arc::clone(caller), name)?;
    let mut server = ServerConnection::new(Arc::clone(server_config))?;
    while client.wants_write() || server.wants_write() {
        let mut wire = Vec::new();
        client.write_tls(&mut wire).unwrap();
        server.read_tls(&mut wire.as_slice()).unwrap();
        server.process_new_packets()?;
        let mut wire = Vec::new();
        server.write_tls(&mut wire).unwrap();
        client.read_tls(&mut wire.as_slice()).unwrap();
        client.process_new_packets()?;
    }
    Ok((client, server))
}

/// Returns the result of a connection attempt as a short text for comparison.
fn handshake_outcome(fixture: &TlsFixture, alpn: &[&[u8]], issued: Option<&IssuedCertificate>) -> String {
    let tls = fixture.tls(1);
    let Ok((_, server)) = handshake(&client_config(fixture, alpn, issued), &tls.server_config, BrokerId(1))
    else {
        return "no handshake".into();
    };

    match tls.connection_role(
        server.alpn_protocol(),
        server.peer_certificates().unwrap_or_default(),
        UnixTime::now(),
    ) {
        Ok(role) => format!("{role:?}"),
        Err(error) => format!("{error:?}").split([' ', '{']).next().unwrap().to_owned(),
    }
}

/// The certificate expired in 2020. The brokers agree that it is 2019, while the local clock is later.
#[test]
fn certificates_are_validated_against_the_agreed_time() {
    let fixture = TlsFixture::new();
    let seconds_of_2019 = 1_560_000_000;
    let client = fixture.client_ca.issue_client_cert_until(2020).unwrap();
    let tls = fixture.tls(1);
    let caller = client_config(&fixture, &[ALPN_CLIENT], Some(&client));
    assert!(handshake(&caller, &tls.server_config, BrokerId(1)).is_err());

    tls.time_provider().set_clock_skew((UnixTime::now().as_secs() as i64 - seconds_of_2019) * 1000);
    let (_, server) = handshake(&caller, &tls.server_config, BrokerId(1)).unwrap();
    let role = tls.connection_role(
        server.alpn_protocol(),
        server.peer_certificates().unwrap(),
        tls.time_provider().now(),
    );
    assert!(matches!(role, Ok(ConnectionRole::Client)));
}

#[test]
fn role_depends_on_alpn_and_certificate() {
    let fixture = TlsFixture::new();
    let client = fixture.client_ca.issue_client_cert("admin", None).unwrap();
    let expired = fixture.client_ca.issue_client_cert_until(2020).unwrap();
    let foreign = issue_broker_certificate(&fixture.foreign_ca, 2);
    let renewed = issue_broker_certificate(&fixture.peer_ca, 2);
    let unknown = issue_broker_certificate(&fixture.peer_ca, 9);
    let other_cluster = fixture.peer_ca.issue_foreign_broker_cert(ClusterId([9; 16]), BrokerId(2)).unwrap();
    let member = &fixture.broker_certificates[1];
    let table: [(&[u8], Option<&IssuedCertificate>, &str); 15] = [
        (ALPN_CLIENT, Some(&client), "Client"),
        (ALPN_CLIENT, Some(member), "NotAClient"),
        (ALPN_CLIENT, Some(&renewed), "NotAClient"),
        (ALPN_CLIENT, Some(&foreign), "no handshake"),
        (ALPN_CLIENT, Some(&expired), "no handshake"),
        (ALPN_CLIENT, None, "no handshake"),
        (ALPN_PEER, Some(member), "Peer(BrokerId(2))"),
        (ALPN_PEER, Some(&client), "NotAPeer"),
        (ALPN_PEER, Some(&renewed), "Peer(BrokerId(2))"),
        (ALPN_PEER, Some(&unknown), "Peer(BrokerId(9))"),
        (ALPN_PEER, Some(&other_cluster), "NotOfThisCluster"),
        (ALPN_PEER, Some(&foreign), "no handshake"),
        (ALPN_PEER, None, "no handshake"),
        (b"sequor-peer/9", Some(member), "no handshake"),
        (b"h3", Some(&client), "no handshake"),
    ];

    for (alpn, issued, expected) in table {
        let fingerprint = issued.map(IssuedCertificate::fingerprint);
        assert_eq!(
            handshake_outcome(&fixture, &[alpn], issued),
            expected,
            "{} by {fingerprint:?}",
            String::from_utf8_lossy(alpn)
        );
    }
    assert_eq!(handshake_outcome(&fixture, &[], Some(&client)), "NoProtocol");
}

#[test]
fn outgoing_link_accepts_only_the_expected_broker() {
    let fixture = TlsFixture::new();
    let one = fixture.tls(1);
    let two = fixture.tls(2);
    let (client, server) = handshake(&one.outgoing_config, &two.server_config, BrokerId(2)).unwrap();
    one.verify_peer_identity(BrokerId(2), client.peer_certificates().unwrap()).unwrap();
    let role = two
        .connection_role(server.alpn_protocol(), server.peer_certificates().unwrap(), UnixTime::now())
        .unwrap();
    assert_eq!(role, ConnectionRole::Peer(BrokerId(1)));

    let other = handshake(&one.outgoing_config, &fixture.tls(3).server_config, BrokerId(2));
    assert!(
        matches!(other, Err(rustls::Error::InvalidCertificate(_))),
        "broker 3 is not broker 2: {other:?}"
    );

    let chain = [fixture.broker_certificates[2].certificate.der().clone()];
    let error = one.verify_peer_identity(BrokerId(2), &chain).unwrap_err();
    assert!(matches!(error, ConnectionRoleError::OtherBroker { found: BrokerId(3), .. }), "{error:?}");
    let renewed = [issue_broker_certificate(&fixture.peer_ca, 2).certificate.der().clone()];
    one.verify_peer_identity(BrokerId(2), &renewed).unwrap();
}

#[test]
fn session_resumption_and_early_data_are_disabled() {
    let fixture = TlsFixture::new();
    let one = fixture.tls(1);
    let two = fixture.tls(2);
    for _ in 0..2 {
        let (client, server) = handshake(&one.outgoing_config, &two.server_config, BrokerId(2)).unwrap();
        assert_eq!(client.handshake_kind(), Some(rustls::HandshakeKind::Full));
        assert_eq!(server.handshake_kind(), Some(rustls::HandshakeKind::Full));
        assert!(!client.is_early_data_accepted());
    }
}

#[test]
fn a_broker_starts_only_with_its_own_certificate() {
    let fixture = TlsFixture::new();
    let renewed = issue_broker_certificate(&fixture.peer_ca, 1);
    let with = |issued: &IssuedCertificate| TlsMaterial {
        chain: vec![issued.certificate.der().clone()],
        key: key(issued),
        ..fixture.material(1)
    };
    fixture.build_tls_config(with(&renewed), 1).unwrap();

    let foreign = issue_broker_certificate(&fixture.foreign_ca, 1);
    for (case, material, id) in [
        ("another broker's", fixture.material(1), 2),
        ("another cluster's", with(&foreign), 1),
        ("a client's", with(&fixture.client_ca.issue_client_cert("admin", None).unwrap()), 1),
    ] {
        let rejected = fixture.build_tls_config(material, id).unwrap_err();
        assert!(
            matches!(rejected, TlsError::IdentityMismatch { broker, .. } if broker.0 == id),
            "{case}: {rejected:?}"
        );
    }

    let mut mixed = fixture.material(1);
    mixed.key = key(&fixture.broker_certificates[1]);
    let mixed = fixture.build_tls_config(mixed, 1).unwrap_err();
    assert!(matches!(mixed, TlsError::Rejected { .. }), "{mixed:?}");
}

#[test]
fn unusable_own_certificate_is_rejected_with_its_reason() {
    let fixture = TlsFixture::new();
    let with = |tamper: fn(&mut CertificateParams)| {
        let issued = fixture.peer_ca.issue_invalid_broker_cert(BrokerId(1), tamper).unwrap();
        let chain = vec![issued.certificate.der().clone()];
        fixture.build_tls_config(TlsMaterial { chain, key: key(&issued), ..fixture.material(1) }, 1)
    };

    for (tamper, flaw) in [
        (
            (|params| params.not_after = rcgen::date_time_ymd(2020, 1, 1)) as fn(&mut CertificateParams),
            "has expired",
        ),
        (|params| params.not_before = rcgen::date_time_ymd(4000, 1, 1), "not valid yet"),
        (|params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained), "CA:TRUE"),
        (|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth], "clientAuth"),
    ] {
        let rejected = with(tamper).unwrap_err();
        assert!(matches!(rejected, TlsError::Unusable { .. }), "{flaw}: {rejected:?}");
        assert!(rejected.to_string().contains(flaw), "{rejected}");
    }
    with(|params| params.extended_key_usages.clear()).unwrap();
}

#[test]
fn error_names_the_missing_or_empty_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    std::fs::write(path("empty.pem"), "").unwrap();
    let files = |ca_peers: &str| TlsFiles {
        ca_peers: path(ca_peers),
        ca_clients: path("none.pem"),
        cert: path("none.pem"),
        key: path("none.pem"),
    };
    for name in ["none.pem", "empty.pem"] {
        let error = TlsMaterial::load(&files(name)).unwrap_err();
        assert!(error.to_string().contains(name), "{error}");
    }
}

#[test]
fn a_fingerprint_is_the_sha256_of_the_certificate() {
    let of_empty = CertFingerprint::from_certificate(&CertificateDer::from(Vec::new()));
    let known = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    assert_eq!(of_empty.to_string(), known);
}
