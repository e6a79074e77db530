//! Tests who may connect in which role, with whole handshakes in memory.

use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa};
use rustls::{
    ClientConnection, ServerConnection,
    pki_types::{PrivatePkcs8KeyDer, ServerName},
};
use sequor_protocol::ClusterId;

use super::*;
use crate::setup::authority::{Authority, Certified};

const CLUSTER: ClusterId = ClusterId([7; 16]);

/// A cluster of three brokers, its two authorities, and the authority of a stranger.
struct World {
    peers: Authority,
    clients: Authority,
    strangers: Authority,
    brokers: Vec<Certified>,
}

impl World {
    fn new() -> Self {
        let peers = Authority::peers(CLUSTER).unwrap();
        let brokers: Vec<_> = (1..=3).map(|id| broker(&peers, id)).collect();
        Self {
            clients: Authority::clients(CLUSTER).unwrap(),
            strangers: Authority::peers(ClusterId([8; 16])).unwrap(),
            peers,
            brokers,
        }
    }

    fn material(&self, id: u64) -> Material {
        let certified = &self.brokers[usize::try_from(id).unwrap() - 1];
        Material {
            ca_peers: vec![self.peers.certificate()],
            ca_clients: vec![self.clients.certificate()],
            chain: vec![certified.certificate.der().clone()],
            key: key(certified),
        }
    }

    fn tls(&self, id: u64) -> Tls {
        self.start(self.material(id), id).unwrap()
    }

    /// Starts TLS for broker `id` with this material.
    fn start(&self, material: Material, id: u64) -> Result<Tls, TlsError> {
        Tls::new(material, CLUSTER, BrokerId(id), AgreedTime::default())
    }
}

fn broker(authority: &Authority, id: u64) -> Certified {
    authority.certify_broker(BrokerId(id), None).unwrap()
}

fn key(certified: &Certified) -> PrivateKeyDer<'static> {
    PrivatePkcs8KeyDer::from(certified.key.serialize_der()).into()
}

/// A caller that verifies brokers, offers the protocols `alpn`, and shows the certificate `certified`, if
/// there is one.
fn caller(world: &World, alpn: &[&[u8]], certified: Option<&Certified>) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(crypto::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots(&[world.peers.certificate()]).unwrap());
    let mut config = match certified {
        Some(certified) => {
            builder.with_client_auth_cert(vec![certified.certificate.der().clone()], key(certified)).unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    Arc::new(config)
}

/// Runs a handshake to its end, or to the first error of either side.
fn shake_hands(
    caller: &Arc<ClientConfig>,
    callee: &Arc<ServerConfig>,
    name: BrokerId,
) -> Result<(ClientConnection, ServerConnection), rustls::Error> {
    let name = ServerName::try_from(server_name(name)).unwrap();
    let mut client = ClientConnection::new(Arc::clone(caller), name)?;
    let mut server = ServerConnection::new(Arc::clone(callee))?;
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

/// The result for a caller, as short text for a table.
fn outcome(world: &World, alpn: &[&[u8]], certified: Option<&Certified>) -> String {
    let tls = world.tls(1);
    let Ok((_, server)) = shake_hands(&caller(world, alpn, certified), &tls.server, BrokerId(1)) else {
        return "no handshake".into();
    };
    match tls.role(server.alpn_protocol(), server.peer_certificates().unwrap_or_default(), UnixTime::now()) {
        Ok(role) => format!("{role:?}"),
        Err(wrong) => format!("{wrong:?}").split([' ', '{']).next().unwrap().to_owned(),
    }
}

/// The certificate ended in 2020. The brokers agree that it is 2019, and this machine thinks that it is later.
#[test]
fn a_wrong_clock_of_this_machine_makes_no_certificate_expire() {
    let (world, seconds_of_2019) = (World::new(), 1_560_000_000);
    let client = world.clients.certify_client_until(2020).unwrap();
    let (tls, caller) = (world.tls(1), caller(&world, &[ALPN_CLIENT], Some(&client)));
    assert!(shake_hands(&caller, &tls.server, BrokerId(1)).is_err());
    tls.time().set_ahead((UnixTime::now().as_secs() as i64 - seconds_of_2019) * 1000);
    let (_, server) = shake_hands(&caller, &tls.server, BrokerId(1)).unwrap();
    let role = tls.role(server.alpn_protocol(), server.peer_certificates().unwrap(), tls.time().now());
    assert!(matches!(role, Ok(Role::Client)));
}

#[test]
fn who_is_let_in_as_what() {
    let world = World::new();
    let client = world.clients.certify_client("admin", None).unwrap();
    let expired = world.clients.certify_client_until(2020).unwrap();
    let stranger = broker(&world.strangers, 2);
    let renewed = broker(&world.peers, 2);
    let unknown = broker(&world.peers, 9);
    let neighbour = world.peers.certify_broker_of(ClusterId([9; 16]), BrokerId(2)).unwrap();
    let member = &world.brokers[1];
    let table: [(&[u8], Option<&Certified>, &str); 15] = [
        (ALPN_CLIENT, Some(&client), "Client"),
        (ALPN_CLIENT, Some(member), "NotAClient"),
        (ALPN_CLIENT, Some(&renewed), "NotAClient"),
        (ALPN_CLIENT, Some(&stranger), "no handshake"),
        (ALPN_CLIENT, Some(&expired), "no handshake"),
        (ALPN_CLIENT, None, "no handshake"),
        (ALPN_PEER, Some(member), "Peer(BrokerId(2))"),
        (ALPN_PEER, Some(&client), "NotAPeer"),
        (ALPN_PEER, Some(&renewed), "Peer(BrokerId(2))"),
        (ALPN_PEER, Some(&unknown), "Peer(BrokerId(9))"),
        (ALPN_PEER, Some(&neighbour), "NotOfThisCluster"),
        (ALPN_PEER, Some(&stranger), "no handshake"),
        (ALPN_PEER, None, "no handshake"),
        (b"sequor-peer/2", Some(member), "no handshake"),
        (b"h3", Some(&client), "no handshake"),
    ];
    for (alpn, certified, expected) in table {
        let who = certified.map(Certified::fingerprint);
        assert_eq!(
            outcome(&world, &[alpn], certified),
            expected,
            "{} by {who:?}",
            String::from_utf8_lossy(alpn)
        );
    }
    assert_eq!(outcome(&world, &[], Some(&client)), "NoProtocol");
}

#[test]
fn a_link_reaches_the_broker_it_was_opened_to_and_no_other() {
    let world = World::new();
    let (one, two) = (world.tls(1), world.tls(2));
    let (client, server) = shake_hands(&one.outgoing, &two.server, BrokerId(2)).unwrap();
    one.check_peer(BrokerId(2), client.peer_certificates().unwrap()).unwrap();
    let role =
        two.role(server.alpn_protocol(), server.peer_certificates().unwrap(), UnixTime::now()).unwrap();
    assert_eq!(role, Role::Peer(BrokerId(1)));

    let other = shake_hands(&one.outgoing, &world.tls(3).server, BrokerId(2));
    assert!(
        matches!(other, Err(rustls::Error::InvalidCertificate(_))),
        "broker 3 is not broker 2: {other:?}"
    );

    let chain = [world.brokers[2].certificate.der().clone()];
    let wrong = one.check_peer(BrokerId(2), &chain).unwrap_err();
    assert!(matches!(wrong, WrongRole::OtherBroker { found: BrokerId(3), .. }), "{wrong:?}");
    let renewed = [broker(&world.peers, 2).certificate.der().clone()];
    one.check_peer(BrokerId(2), &renewed).unwrap();
}

#[test]
fn nothing_is_resumed_and_no_early_data_is_taken() {
    let world = World::new();
    let (one, two) = (world.tls(1), world.tls(2));
    for _ in 0..2 {
        let (client, server) = shake_hands(&one.outgoing, &two.server, BrokerId(2)).unwrap();
        assert_eq!(client.handshake_kind(), Some(rustls::HandshakeKind::Full));
        assert_eq!(server.handshake_kind(), Some(rustls::HandshakeKind::Full));
        assert!(!client.is_early_data_accepted());
    }
}

#[test]
fn a_broker_starts_only_with_its_own_certificate() {
    let world = World::new();
    let renewed = broker(&world.peers, 1);
    let with = |certified: &Certified| Material {
        chain: vec![certified.certificate.der().clone()],
        key: key(certified),
        ..world.material(1)
    };
    world.start(with(&renewed), 1).unwrap();
    let stranger = broker(&world.strangers, 1);
    for (case, material, id) in [
        ("another broker's", world.material(1), 2),
        ("another cluster's", with(&stranger), 1),
        ("a client's", with(&world.clients.certify_client("admin", None).unwrap()), 1),
    ] {
        let refused = world.start(material, id).unwrap_err();
        assert!(matches!(refused, TlsError::NotOurs { broker, .. } if broker.0 == id), "{case}: {refused:?}");
    }
    let mut mixed = world.material(1);
    mixed.key = key(&world.brokers[1]);
    let mixed = world.start(mixed, 1).unwrap_err();
    assert!(matches!(mixed, TlsError::Refused { .. }), "{mixed:?}");
}

#[test]
fn a_certificate_that_nobody_would_take_is_refused_with_its_flaw() {
    let world = World::new();
    let with = |spoil: fn(&mut CertificateParams)| {
        let certified = world.peers.certify_spoilt_broker(BrokerId(1), spoil).unwrap();
        let chain = vec![certified.certificate.der().clone()];
        world.start(Material { chain, key: key(&certified), ..world.material(1) }, 1)
    };
    for (spoil, flaw) in [
        (
            (|params| params.not_after = rcgen::date_time_ymd(2020, 1, 1)) as fn(&mut CertificateParams),
            "has expired",
        ),
        (|params| params.not_before = rcgen::date_time_ymd(4000, 1, 1), "not valid yet"),
        (|params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained), "CA:TRUE"),
        (|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth], "clientAuth"),
    ] {
        let refused = with(spoil).unwrap_err();
        assert!(matches!(refused, TlsError::Unusable { .. }), "{flaw}: {refused:?}");
        assert!(refused.to_string().contains(flaw), "{refused}");
    }
    with(|params| params.extended_key_usages.clear()).unwrap();
}

#[test]
fn a_file_that_is_missing_or_empty_is_named() {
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
        let error = Material::load(&files(name)).unwrap_err();
        assert!(error.to_string().contains(name), "{error}");
    }
}

#[test]
fn a_fingerprint_is_the_sha256_of_the_certificate() {
    let of_nothing = Fingerprint::of(&CertificateDer::from(Vec::new()));
    let known = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    assert_eq!(of_nothing.to_string(), known);
}
