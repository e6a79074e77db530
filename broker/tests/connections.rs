//! Connection tests that need real sockets and certificates: connection errors, flow control and the MTU, and how a
//! connection closes.

use std::{net::UdpSocket, time::Duration};

use quinn::ConnectionError;
use sequor_broker::testing::Cluster;
use sequor_client::{
    BrokerConnectionError, Client, Config, ConnectError, TlsFiles,
    protocol::{BrokerId, Member, Offset, StreamKind, batch::BatchBuilder, frame::encode_client_hello},
};
use sequor_transport::quic::MTU;
use tokio::{task::yield_now, time::timeout};

use crate::{
    harness::{run_with_timeout, with_cluster},
    proxies::{address_of, udp_proxy},
    raw_client::{self, CloseReason, Stream, bytes_of, connect_with_hello, wait_for_close},
    record_helpers::{append, open_producer},
};

const SOLE_BROKER: BrokerId = BrokerId(1);
/// The close code (`sequor_broker::io::CloseCode`) with which a broker announces its shutdown.
const STOPPING: u64 = 1;

fn member(id: u64, address: &str) -> Member {
    Member { id: BrokerId(id), address: address.into() }
}

/// Returns an address where nothing listens.
fn unused_address() -> String {
    UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

/// Connects with a very long timeout, and returns the expected error.
async fn connect_error(config: Config) -> ConnectError {
    Client::connect(&config.with_request_timeout(Duration::from_secs(600))).await.unwrap_err()
}

#[test]
fn silent_broker_fails_at_the_timeout_and_closed_port_fails_quickly() {
    with_cluster(1, |cluster, _| async move {
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let brokers = vec![member(2, &address)];
        let deadline = Duration::from_millis(300);
        let error =
            Client::connect(&cluster.client_config().with_brokers(brokers).with_request_timeout(deadline))
                .await
                .unwrap_err();
        assert!(matches!(error, ConnectError::Unreachable { .. }), "{error}");
        assert!(error.to_string().contains(&format!("broker 2 at {address}")), "{error}");

        let brokers = vec![member(1, &unused_address())];
        let error = connect_error(
            cluster.client_config().with_brokers(brokers).with_unreachable_timeout(Duration::ZERO),
        )
        .await;
        assert!(matches!(error, ConnectError::NotListening { .. }), "{error}");
    });
}

#[test]
fn permanent_connect_errors_fail_fast_unless_one_broker_accepts_the_client() {
    run_with_timeout(async {
        let clusters = [Cluster::start(1).await.unwrap(), Cluster::start(1).await.unwrap()];
        let [own, other] = clusters.each_ref().map(Cluster::client_config);
        let tls = |ca: &Config, client: &Config| TlsFiles {
            ca: ca.tls.files().unwrap().ca.clone(),
            ..client.tls.files().unwrap().clone()
        };
        let error = connect_error(own.clone().with_tls(tls(&other, &own))).await;
        assert!(
            matches!(&error, ConnectError::Rejected(cause) if matches!(**cause, BrokerConnectionError::WrongCluster { .. }))
        );
        assert!(error.to_string().starts_with("the broker at 127.0.0.1:"), "{error}");
        assert!(error.to_string().contains(" belongs to another cluster: "), "{error}");

        let error = connect_error(own.clone().with_tls(tls(&own, &other))).await;
        assert!(
            matches!(&error, ConnectError::Rejected(cause) if matches!(**cause, BrokerConnectionError::ClientCertificate { .. }))
        );
        assert!(
            error.to_string().contains(&other.tls.files().unwrap().cert.display().to_string()),
            "{error}"
        );

        let address = &own.brokers[0].address;
        let error = connect_error(own.clone().with_brokers(vec![member(1, "127.0.0.1")])).await;
        assert!(error.to_string().contains("write HOST:PORT"), "{error}");

        let brokers =
            vec![member(1, address), member(2, &other.brokers[0].address), member(3, &unused_address())];
        Client::connect(&own.clone().with_brokers(brokers)).await.unwrap();
    });
}

#[test]
fn client_leaves_a_stale_nat_entry_by_a_new_source_port() {
    with_cluster(1, |cluster, _| async move {
        let broker = address_of(&cluster, SOLE_BROKER);
        let mut is_stale = true;
        let nat = udp_proxy(move || (!std::mem::take(&mut is_stale)).then_some(broker)).await;
        let brokers = vec![member(1, &nat.to_string())];
        let client = Client::connect(&cluster.client_config().with_brokers(brokers)).await.unwrap();
        assert_eq!(append(&open_producer(&client).await, "x").await, 0);
    });
}

#[test]
fn unread_tail_applies_backpressure_to_the_broker() {
    with_cluster(1, |cluster, client| async move {
        let producer = open_producer(&client).await;
        for _ in 0..120 {
            append(&producer, "x".repeat(300_000)).await;
        }
        let mut tail = client.tail(Offset(0)).await.unwrap();
        tail.recv().await.unwrap();

        // Queries on the same connection still get responses.
        for _ in 0..500 {
            client.end().await.unwrap();
        }

        let sent = cluster.status(SOLE_BROKER).unwrap().counters.bytes_sent;
        assert!((300_000..12_000_000).contains(&sent), "the broker sent {sent} bytes to an idle reader");
        for offset in 1..120 {
            assert_eq!(tail.recv().await.unwrap().offset, Offset(offset));
        }
    });
}

#[test]
fn mtu_discovery_on_loopback_needs_one_probe() {
    with_cluster(1, |cluster, _| async move {
        let (connection, _control, _) = connect_with_hello(&cluster, SOLE_BROKER).await;
        while connection.stats().path.current_mtu < MTU {
            yield_now().await;
        }
        assert_eq!(connection.stats().path.sent_plpmtud_probes, 1);
    });
}

#[test]
fn stream_with_priority_overtakes_bulk_data_that_is_being_sent() {
    const BULK_BYTES: usize = 12 << 20;
    with_cluster(1, |cluster, _| async move {
        let connection = raw_client::connect_as_client(&cluster, SOLE_BROKER).await;
        let mut control = Stream::open(&connection, StreamKind::Control as u8).await;
        control.send.set_priority(1).unwrap();

        // The broker reads no other stream before the hello, so the content does not matter.
        let mut bulk = Stream::open(&connection, StreamKind::Requests as u8).await;
        bulk.write(&vec![0; BULK_BYTES]).await;
        while connection.stats().udp_tx.bytes < 50_000 {
            yield_now().await;
        }
        control.write(&bytes_of(encode_client_hello(&raw_client::hello(&cluster)).unwrap())).await;
        control.next_frame().await.unwrap().into_server_hello().unwrap();
        let sent = connection.stats().udp_tx.bytes;
        assert!(sent < BULK_BYTES as u64, "the hello waited for {sent} bytes");
    });
}

#[test]
fn small_write_overtakes_an_import_of_the_same_client() {
    with_cluster(1, |_cluster, client| async move {
        let importer = client.producer("import").open().await.unwrap();
        let writer = open_producer(&client).await;
        let mut batch = BatchBuilder::new();
        batch.push_value(None, &vec![0; 900_000], 0).unwrap();
        for _ in 0..16 {
            drop(importer.send_batch(batch.clone()).await.unwrap());
        }
        let offset = append(&writer, "small").await;
        assert!(offset < 16, "the write waited for the whole import");
        importer.flush().await.unwrap();
    });
}

#[test]
fn killed_broker_resets_old_connections_and_stopping_broker_closes_them() {
    with_cluster(1, |cluster, _| async move {
        let (connection, _control, _) = connect_with_hello(&cluster, SOLE_BROKER).await;
        cluster.kill(SOLE_BROKER).await.unwrap();
        cluster.restart(SOLE_BROKER).await.unwrap();
        let close_reason = timeout(Duration::from_secs(3), connection.closed()).await;
        assert_eq!(close_reason.expect("well before the idle timeout"), ConnectionError::Reset);

        let (connection, _control, _) = connect_with_hello(&cluster, SOLE_BROKER).await;
        cluster.terminate(SOLE_BROKER).await.unwrap();
        let close_reason = wait_for_close(&connection).await;
        assert!(matches!(close_reason, CloseReason::Closed(STOPPING, _)), "{close_reason:?}");
    });
}
