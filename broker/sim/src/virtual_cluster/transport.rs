//! The simulated transport between clients and brokers. It passes request frames to the simulated cluster, and
//! responses back.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    task::{Context, Poll},
};

use quinn::{ConnectionClose, ConnectionError, TransportErrorCode};
use sequor_client::{
    BrokerConnectionError,
    network::test_transport::{InboundMessage, InboundMessageSender, TestConnection, TestTransport},
};
use sequor_protocol::{BrokerId, RequestId, Response, ServerHello, frame::Frame};
use sequor_transport::cert_error::CertificateProblem;

use super::{process_faults::ProcessFaults, simulator_handle::SimulationBridge};
use crate::embedded_cluster::{EmbeddedCluster, ResponseSink};

/// The transport that the clients of one simulated process use.
#[derive(Debug)]
pub(super) struct SimTransport {
    pub(super) bridge: Arc<SimulationBridge>,
    pub(super) faults: Arc<ProcessFaults>,
}

impl TestTransport for SimTransport {
    fn connect(&self, broker: BrokerId, inbound: InboundMessageSender) -> Arc<dyn TestConnection> {
        let shared = Arc::new(SharedConnection {
            faults: Arc::clone(&self.faults),
            connection_id: OnceLock::new(),
            subscriptions: Mutex::default(),
        });
        let sink = Box::new(SimulatorEnd { inbound, shared: Arc::clone(&shared) });
        let connection_id = *shared
            .connection_id
            .get_or_init(|| self.bridge.with_cluster(|world| world.connect(broker.0, sink)));
        self.faults.add_connection(connection_id);
        Arc::new(ClientEnd { bridge: Arc::clone(&self.bridge), connection_id, shared })
    }

    fn seed(&self) -> u64 {
        self.bridge.with_cluster(EmbeddedCluster::random_u64)
    }

    fn wall_clock_ms(&self) -> i64 {
        i64::try_from(self.bridge.with_cluster(|world| world.wall_ms())).unwrap_or(i64::MAX)
    }

    fn poll_awake(&self, context: &mut Context<'_>) -> Poll<()> {
        self.faults.poll_unfrozen(context)
    }
}

/// The state that both ends of a connection share.
#[derive(Debug)]
struct SharedConnection {
    faults: Arc<ProcessFaults>,
    /// The id of the connection in the simulated cluster.
    connection_id: OnceLock<u64>,
    /// The channel on which each subscription of this connection receives its responses.
    subscriptions: Mutex<BTreeMap<RequestId, InboundMessageSender>>,
}

impl SharedConnection {
    fn is_live(&self) -> bool {
        self.connection_id.get().is_some_and(|connection| self.faults.is_connection_live(*connection))
    }

    fn subscriptions(&self) -> MutexGuard<'_, BTreeMap<RequestId, InboundMessageSender>> {
        self.subscriptions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The client's end of a connection.
#[derive(Debug)]
struct ClientEnd {
    bridge: Arc<SimulationBridge>,
    connection_id: u64,
    shared: Arc<SharedConnection>,
}

impl TestConnection for ClientEnd {
    fn send(&self, frame: Frame) {
        if self.shared.is_live() {
            self.bridge.with_cluster(|world| world.send_request(self.connection_id, frame));
        }
    }

    fn subscribe(&self, id: RequestId, frame: Frame, inbound: InboundMessageSender) {
        self.shared.subscriptions().insert(id, inbound);
        self.send(frame);
    }

    fn consumed(&self, id: RequestId) {
        self.bridge.with_cluster(|world| world.acknowledge_delivery(self.connection_id, id));
    }

    fn unsubscribe(&self, id: RequestId) {
        if self.shared.subscriptions().remove(&id).is_some() {
            self.bridge.with_cluster_unless_finished(|world| world.unsubscribe(self.connection_id, id));
        }
    }

    fn close(&self) {
        self.shared.faults.remove_connection(self.connection_id);
        self.bridge.with_cluster_unless_finished(|world| world.close_connection(self.connection_id));
    }
}

impl Drop for ClientEnd {
    fn drop(&mut self) {
        self.close();
    }
}

/// The simulated world's end of a connection.
#[derive(Debug)]
struct SimulatorEnd {
    inbound: InboundMessageSender,
    shared: Arc<SharedConnection>,
}

impl ResponseSink for SimulatorEnd {
    fn on_hello(&mut self, hello: Box<ServerHello>) {
        if self.shared.is_live() {
            let has_expired = self.shared.faults.state().has_expired_certificate;
            let message = if has_expired {
                InboundMessage::Rejected(expired_certificate_error(hello.broker))
            } else {
                InboundMessage::Hello(hello)
            };
            // Ignore a send error, here and in `on_response`: it only means that the client was dropped.
            let _gone = self.inbound.send(message);
        }
    }

    fn on_response(&mut self, id: RequestId, response: Response) {
        if !self.shared.is_live() {
            return;
        }

        let mut readers = self.shared.subscriptions();
        let is_last = matches!(response, Response::Rejected(_));
        let message = InboundMessage::Response(id, response);
        let _gone = match readers.get(&id) {
            Some(reader) => reader.send(message),
            None => self.inbound.send(message),
        };
        if is_last {
            readers.remove(&id);
        }
    }
}

/// Returns the error that a client reports when TLS rejects its expired certificate.
fn expired_certificate_error(broker: BrokerId) -> Box<BrokerConnectionError> {
    const CERTIFICATE_EXPIRED: u8 = 45;

    let error_code = TransportErrorCode::crypto(CERTIFICATE_EXPIRED);
    Box::new(BrokerConnectionError::ClientCertificate {
        address: format!("broker-{broker}:7400"),
        certificate: "(simulated)".into(),
        problem: Some(CertificateProblem::Expired),
        source: ConnectionError::ConnectionClosed(ConnectionClose {
            error_code,
            frame_type: None,
            reason: "expired".into(),
        }),
    })
}

impl Drop for SimulatorEnd {
    /// Ends all subscriptions of the closed connection.
    fn drop(&mut self) {
        self.shared.subscriptions().clear();
    }
}
