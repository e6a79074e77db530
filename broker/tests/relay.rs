//! The relay: one reachable broker is enough, also over TCP, and the relay serves only clients, within its limits.

use std::{
    error::Error as _,
    fs, io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use sequor_broker::{
    config::PartialConfig,
    io::tls::server_name,
    setup::{CertificateValidity, ClusterDir},
    testing::Cluster,
};
use sequor_client::{
    BrokerConnectionError, CarrierKind, Client, Config, ConnectError, TlsFiles,
    protocol::{
        ALPN_CLIENT, BrokerId, Member,
        relay::{ALPN_RELAY, RelayRejection, RelayRequest, RelayResponse},
    },
};
use sequor_transport::relay::framing::{Carrier, FrameBatch};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional},
    net::{TcpListener, TcpStream},
    time::sleep,
};
use tokio_rustls::TlsConnector;

use crate::{
    harness::{run_with_timeout, with_cluster},
    proxies::{address_of, tcp_proxy, udp_proxy},
    raw_client::{ClientCert, tls_config},
    record_helpers::{append, enqueue, open_producer, read_values},
};

const ONE: BrokerId = BrokerId(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Starts three brokers, and returns the leader and the followers.
async fn start() -> (Cluster, BrokerId, Vec<BrokerId>) {
    let cluster = Cluster::start(3).await.unwrap();
    let leader = cluster.ready().await.unwrap();
    let followers = cluster.brokers().into_iter().filter(|id| *id != leader).collect();
    (cluster, leader, followers)
}

/// Returns the configuration of a client that has the same address for all brokers.
fn config_behind_proxy(cluster: &Cluster, address: SocketAddr) -> Config {
    let brokers =
        cluster.brokers().into_iter().map(|id| Member { id, address: address.to_string() }).collect();
    cluster.client_config().with_brokers(brokers).with_request_timeout(Duration::from_secs(120))
}

/// Asks broker 1 for a tunnel over TCP.
async fn request_tunnel(
    cluster: &Cluster,
    alpn: &[u8],
    certificate: ClientCert<'_>,
    broker: BrokerId,
) -> io::Result<(Carrier, RelayResponse)> {
    let stream = connect_tcp(address_of(cluster, ONE)).await;
    let connector = TlsConnector::from(Arc::new(tls_config(cluster, alpn, certificate)));
    let mut carrier =
        Carrier::from_stream(connector.connect(server_name(ONE).try_into().unwrap(), stream).await?);
    carrier.writer.write_message(&RelayRequest { broker }).await?;
    let response = carrier.reader.read_message().await?;
    Ok((carrier, response))
}

/// Connects as soon as the port is open. The relay binds it in the background.
async fn connect_tcp(address: SocketAddr) -> TcpStream {
    loop {
        match TcpStream::connect(address).await {
            Ok(stream) => return stream,
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Sends a QUIC packet of an unknown version through a tunnel, and waits for the member's version negotiation.
async fn ping(carrier: &mut Carrier) -> io::Result<()> {
    let mut packet = [0; 1200];
    let mut batch = FrameBatch::default();
    packet[..6].copy_from_slice(&[0xc0, 0x0a, 0x0a, 0x0a, 0x0a, 8]);
    batch.push(&packet);
    carrier.writer.write(batch).await?;
    assert_eq!(carrier.reader.read_datagram().await?[1..5], [0; 4]);
    Ok(())
}

#[test]
fn appends_over_tcp_are_neither_lost_nor_doubled_when_the_leader_and_the_relay_are_killed() {
    run_with_timeout(async {
        let (cluster, leader, followers) = start().await;
        let backends = followers.iter().map(|id| address_of(&cluster, *id)).collect();
        let client =
            Client::connect(&config_behind_proxy(&cluster, tcp_proxy(backends).await)).await.unwrap();
        let producer = open_producer(&client).await;
        let values: Vec<_> = (0..3000).map(|number| format!("{number:01000}")).collect();

        for (round, victim) in values.chunks(1500).zip([leader, followers[0]]) {
            let mut acks = Vec::new();
            for value in round {
                acks.push(enqueue(&producer, value).await);
            }
            acks.remove(0).await.unwrap();
            cluster.kill(victim).await.unwrap();
            for ack in acks {
                ack.await.unwrap();
            }
            cluster.restart(victim).await.unwrap();
        }
        assert!(read_values(&client).await == values, "the log differs from the input");
    });
}

#[test]
fn client_behind_a_udp_load_balancer_reaches_every_broker() {
    run_with_timeout(async {
        let (cluster, _, followers) = start().await;
        let backends: Vec<_> = followers.iter().map(|id| address_of(&cluster, *id)).collect();
        let mut backends = backends.into_iter().cycle();
        let config = config_behind_proxy(&cluster, udp_proxy(move || backends.next()).await);
        let client = Client::connect(&config).await.unwrap();
        assert_eq!(append(&open_producer(&client).await, "x").await, 0);
        for id in cluster.brokers() {
            assert_eq!(client.cluster().status(id, config.request_timeout).await.unwrap().status.id, id);
        }
    });
}

#[test]
fn address_of_another_broker_leads_to_the_cluster_even_if_the_expected_broker_does_not_exist() {
    with_cluster(1, |cluster, _| async move {
        let brokers = vec![Member { id: BrokerId(7), address: address_of(&cluster, ONE).to_string() }];
        let client = Client::connect(&cluster.client_config().with_brokers(brokers)).await.unwrap();
        assert_eq!(append(&open_producer(&client).await, "x").await, 0);
    });
}

#[test]
fn relayed_connection_is_replaced_once_the_direct_path_works() {
    run_with_timeout(async {
        let (cluster, leader, _) = start().await;
        let address = address_of(&cluster, leader);
        let is_open = Arc::new(AtomicBool::new(false));
        let proxy_is_open = Arc::clone(&is_open);
        let mut config = cluster.client_config();
        let firewall = udp_proxy(move || proxy_is_open.load(Ordering::Relaxed).then_some(address)).await;
        config.brokers.iter_mut().find(|broker| broker.id == leader).unwrap().address = firewall.to_string();

        let client = Client::connect(&config).await.unwrap();
        let producer = open_producer(&client).await;
        assert_eq!(append(&producer, "relayed").await, 0);
        let mut health = client.health();
        assert!(health.borrow().relays.contains_key(&leader));

        is_open.store(true, Ordering::Relaxed);
        health.wait_for(|health| !health.relays.contains_key(&leader)).await.unwrap();
        assert_eq!(append(&producer, "direct").await, 1);
    });
}

#[test]
fn client_that_is_limited_to_tcp_ignores_a_working_direct_path() {
    with_cluster(1, |cluster, _| async move {
        let client = Client::connect(&cluster.client_config().with_tcp_only(true)).await.unwrap();
        assert_eq!(append(&open_producer(&client).await, "x").await, 0);
        assert_eq!(client.health().borrow().relays[&ONE].carrier, CarrierKind::Tcp);
    });
}

#[test]
fn certificate_errors_are_named_over_tcp_too() {
    run_with_timeout(async {
        let clusters = [Cluster::start(1).await.unwrap(), Cluster::start(1).await.unwrap()];
        let address = address_of(&clusters[0], ONE);
        connect_tcp(address).await;
        let own = config_behind_proxy(&clusters[0], tcp_proxy(vec![address]).await);
        let other = clusters[1].client_config();
        let cause = async |ca: &Config, client: &Config| {
            let tls =
                TlsFiles { ca: ca.tls.files().unwrap().ca.clone(), ..client.tls.files().unwrap().clone() };
            match Client::connect(&own.clone().with_tls(tls)).await.unwrap_err() {
                ConnectError::Rejected(cause) => cause,
                error => panic!("{error:?}"),
            }
        };
        let error = cause(&other, &own).await;
        assert!(matches!(*error, BrokerConnectionError::WrongCluster { .. }), "{error}");

        let error = cause(&own, &other).await;
        assert!(
            matches!(*error, BrokerConnectionError::ClientCertificate { problem: Some(_), .. }),
            "{error}"
        );
    });
}

#[test]
fn misconfigured_tcp_proxies_are_named() {
    with_cluster(1, |cluster, _| async move {
        let broker = address_of(&cluster, ONE);
        for (to_client, to_broker, expected) in [
            ("HTTP/1.1 400 Bad Request\r\n\r\n", "", "the server does not use TLS"),
            ("", "PROXY TCP4 192.0.2.1 192.0.2.2 50000 7400\r\n", "turn off the PROXY protocol"),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let config = config_behind_proxy(&cluster, listener.local_addr().unwrap());
            tokio::spawn(async move {
                while let Ok((mut front, _)) = listener.accept().await {
                    let mut back = TcpStream::connect(broker).await.unwrap();
                    front.write_all(to_client.as_bytes()).await.unwrap();
                    back.write_all(to_broker.as_bytes()).await.unwrap();
                    let _closed = copy_bidirectional(&mut front, &mut back).await;
                }
            });

            let error = Client::connect(&config.with_unreachable_timeout(Duration::ZERO)).await.unwrap_err();
            let cause = error.source().unwrap().to_string();
            assert!(cause.contains(expected), "{cause}");
        }
    });
}

#[test]
fn relay_serves_only_clients_and_reaches_only_members() {
    with_cluster(1, |cluster, _| async move {
        let own = |name| Some((cluster.dir().path(), name));
        for (alpn, certificate) in
            [(ALPN_RELAY, None), (ALPN_RELAY, own("broker-1")), (ALPN_CLIENT, own("client"))]
        {
            request_tunnel(&cluster, alpn, certificate, ONE).await.unwrap_err();
        }
        let (_, response) = request_tunnel(&cluster, ALPN_RELAY, own("client"), BrokerId(2)).await.unwrap();
        assert_eq!(response.rejection, Some(RelayRejection::NotAMember));
        assert_eq!(response.members, cluster.client_config().brokers);
    });
}

#[test]
fn principal_without_rules_cannot_take_all_tunnels() {
    with_cluster(1, |cluster, _| async move {
        cluster.dir().add_client("guest", CertificateValidity::default()).unwrap();
        let request = async |name| {
            request_tunnel(&cluster, ALPN_RELAY, Some((cluster.dir().path(), name)), ONE).await.unwrap()
        };
        let mut carriers = Vec::new();
        for _ in 0..16 {
            let (carrier, response) = request("guest").await;
            assert_eq!(response.rejection, None);
            carriers.push(carrier);
        }

        assert_eq!(request("guest").await.1.rejection, Some(RelayRejection::Busy));
        assert_eq!(request("client").await.1.rejection, None);
        carriers.pop();
        while request("guest").await.1.rejection.is_some() {}
    });
}

#[test]
fn principal_with_rules_cannot_take_all_tunnels() {
    run_with_timeout(async {
        let config = PartialConfig { connections_max: Some(16), ..PartialConfig::default() };
        let cluster = Cluster::builder().broker_count(1).config_overrides(config).start().await.unwrap();
        let admin = Client::connect(&cluster.client_config()).await.unwrap();
        for name in ["hog", "shop"] {
            cluster.dir().add_client(name, CertificateValidity::default()).unwrap();
            crate::principals::grant(&admin, name, "read log").await;
        }
        let request = async |name| {
            request_tunnel(&cluster, ALPN_RELAY, Some((cluster.dir().path(), name)), ONE).await.unwrap()
        };

        let mut carriers = Vec::new();
        while let (carrier, RelayResponse { rejection: None, .. }) = request("hog").await {
            carriers.push(carrier);
        }
        assert_eq!(carriers.len(), 14);
        assert_eq!(request("shop").await.1.rejection, None);
    });
}

#[test]
fn idle_tcp_connections_are_closed_and_lock_no_client_out() {
    with_cluster(1, |cluster, _| async move {
        let mut idle = Vec::new();
        for _ in 0..300 {
            idle.push(connect_tcp(address_of(&cluster, ONE)).await);
        }
        let certificate = Some((cluster.dir().path(), "client"));
        let (mut carrier, _) = request_tunnel(&cluster, ALPN_RELAY, certificate, ONE).await.unwrap();
        ping(&mut carrier).await.unwrap();
        assert_eq!(idle[0].read(&mut [0]).await.unwrap(), 0, "the oldest connection is closed");
    });
}

#[test]
fn tunnel_is_closed_when_its_certificate_is_no_longer_trusted() {
    with_cluster(1, |cluster, _| async move {
        let certificate = Some((cluster.dir().path(), "client"));
        let (mut carrier, _) = request_tunnel(&cluster, ALPN_RELAY, certificate, ONE).await.unwrap();
        ping(&mut carrier).await.unwrap();
        let temp_dir = tempfile::tempdir().unwrap();
        let other = ClusterDir::create(&temp_dir.path().join("other"), &[address_of(&cluster, ONE)]).unwrap();
        fs::copy(other.path().join("ca-clients.pem"), cluster.dir().path().join("ca-clients.pem")).unwrap();
        while ping(&mut carrier).await.is_ok() {
            sleep(POLL_INTERVAL).await;
        }
        request_tunnel(&cluster, ALPN_RELAY, certificate, ONE).await.unwrap_err();
        request_tunnel(&cluster, ALPN_RELAY, Some((other.path(), "client")), ONE).await.unwrap();
    });
}

#[test]
fn broker_serves_udp_while_its_tcp_port_is_taken_and_binds_it_later() {
    with_cluster(1, |cluster, client| async move {
        cluster.kill(ONE).await.unwrap();
        let taken = TcpListener::bind(address_of(&cluster, ONE)).await.unwrap();
        cluster.restart(ONE).await.unwrap();
        assert_eq!(append(&open_producer(&client).await, "x").await, 0);
        drop(taken);
        request_tunnel(&cluster, ALPN_RELAY, Some((cluster.dir().path(), "client")), ONE).await.unwrap();
    });
}
