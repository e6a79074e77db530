//! What only real sockets and certificates show: why a client does not get in, how much a connection carries, and how
//! it ends.

use std::{net::UdpSocket, time::Duration};

use quinn::ConnectionError;
use sequor_broker::testing::Cluster;
use sequor_client::{Client, Config, ConnectError, LinkError, TlsFiles, protocol::{BrokerId, Member, Offset}};
use sequor_transport::transport::MTU;
use tokio::{task::yield_now, time::timeout};

use crate::{
    one_cluster::{in_time, run},
    records::{append, open},
    wire::{Ending, closed, greeted},
};

const ONLY: BrokerId = BrokerId(1);
/// The number of `sequor_broker::io::Close` with which a broker says that it stops.
const STOPPING: u64 = 1;

fn member(id: u64, address: &str) -> Member {
    Member { id: BrokerId(id), address: address.into() }
}

/// An address where nothing listens.
fn nowhere() -> String {
    UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

/// Fails to connect, although there is all the time in the world.
async fn refused(config: Config) -> ConnectError {
    Client::connect(&Config { deadline: Duration::from_secs(3600), ..config }).await.unwrap_err()
}

#[test]
fn silence_is_told_at_the_deadline_and_that_nothing_listens_after_a_moment() {
    run(1, |cluster, _| async move {
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let (brokers, deadline) = (vec![member(2, &address)], Duration::from_millis(300));
        let error =
            Client::connect(&Config { brokers, deadline, ..cluster.client_config() }).await.unwrap_err();
        assert!(matches!(error, ConnectError::Unreachable { .. }), "{error}");
        assert!(error.to_string().contains(&format!("broker 2 at {address}")), "{error}");

        let brokers = vec![member(1, &nowhere())];
        let error = refused(Config { brokers, absence: Duration::ZERO, ..cluster.client_config() }).await;
        assert!(matches!(error, ConnectError::NobodyThere { .. }), "{error}");
    });
}

#[test]
fn what_waiting_cannot_change_is_told_at_once_unless_one_broker_lets_the_client_in() {
    in_time(async {
        let clusters = [Cluster::start(1).await.unwrap(), Cluster::start(1).await.unwrap()];
        let [own, other] = clusters.each_ref().map(Cluster::client_config);
        let tls = |ca: &Config, client: &Config| TlsFiles { ca: ca.tls.ca.clone(), ..client.tls.clone() };
        let error = refused(Config { tls: tls(&other, &own), ..own.clone() }).await;
        assert!(
            matches!(&error, ConnectError::Refused(why) if matches!(**why, LinkError::OtherCluster { .. }))
        );
        assert!(error.to_string().starts_with("another cluster answers at 127.0.0.1:"), "{error}");

        let error = refused(Config { tls: tls(&own, &other), ..own.clone() }).await;
        assert!(
            matches!(&error, ConnectError::Refused(why) if matches!(**why, LinkError::Certificate { .. }))
        );
        assert!(error.to_string().contains(&other.tls.cert.display().to_string()), "{error}");

        let address = &own.brokers[0].address;
        let error = refused(Config { brokers: vec![member(2, address)], ..own.clone() }).await;
        assert!(error.to_string().starts_with("it is not broker 2"), "{error}");

        let error = refused(Config { brokers: vec![member(1, "127.0.0.1")], ..own.clone() }).await;
        assert!(error.to_string().contains("write HOST:PORT"), "{error}");

        let brokers = vec![member(1, address), member(2, &other.brokers[0].address), member(3, &nowhere())];
        Client::connect(&Config { brokers, ..own.clone() }).await.unwrap();
    });
}

#[test]
fn a_tail_that_is_not_read_stops_the_broker() {
    run(1, |cluster, client| async move {
        let producer = open(&client).await;
        for _ in 0..120 {
            append(&producer, "x".repeat(300_000)).await;
        }
        let mut tail = client.tail(Offset(0)).await.unwrap();
        tail.next().await.unwrap();
        // Questions on the same connection are answered all the while.
        for _ in 0..500 {
            client.end().await.unwrap();
        }
        let sent = cluster.status(ONLY).unwrap().counters.bytes_sent;
        assert!((300_000..12_000_000).contains(&sent), "{sent} bytes that nobody takes");
        for offset in 1..120 {
            assert_eq!(tail.next().await.unwrap().offset, Offset(offset));
        }
    });
}

#[test]
fn within_a_machine_one_packet_finds_the_largest_size() {
    run(1, |cluster, _| async move {
        let (connection, _control, _) = greeted(&cluster, ONLY).await;
        while connection.stats().path.current_mtu < MTU {
            yield_now().await;
        }
        assert_eq!(connection.stats().path.sent_plpmtud_probes, 1);
    });
}

#[test]
fn a_broker_that_was_killed_resets_its_old_connections_and_one_that_stops_says_so() {
    run(1, |cluster, _| async move {
        let (connection, _control, _) = greeted(&cluster, ONLY).await;
        cluster.kill(ONLY).await.unwrap();
        cluster.restart(ONLY).await.unwrap();
        let ending = timeout(Duration::from_secs(3), connection.closed()).await;
        assert_eq!(ending.expect("well before the idle timeout"), ConnectionError::Reset);

        let (connection, _control, _) = greeted(&cluster, ONLY).await;
        cluster.terminate(ONLY).await.unwrap();
        let ending = closed(&connection).await;
        assert!(matches!(ending, Ending::Closed(STOPPING, _)), "{ending:?}");
    });
}
