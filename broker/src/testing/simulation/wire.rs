//! The connections between clients and simulated brokers. They carry the frames of the client into the world,
//! and the answers back.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    task::{Context, Poll},
};

use quinn::{ConnectionClose, ConnectionError, TransportErrorCode};
use sequor_client::{LinkError, network::carrier::{Arrival, Arrivals, Carrier, Wire}};
use sequor_transport::flaw::Flaw;
use sequor_protocol::{BrokerId, RequestId, Response, ServerHello, frame::Frame};

use super::{condition::Condition, stage::Stage};
use crate::sim::embedded::{Embedded, Port};

/// The network as the clients of one process see it.
#[derive(Debug)]
pub(super) struct Wires {
    pub(super) stage: Arc<Stage>,
    pub(super) condition: Arc<Condition>,
}

impl Carrier for Wires {
    fn connect(&self, broker: BrokerId, arrivals: Arrivals) -> Arc<dyn Wire> {
        let ends = Arc::new(Ends {
            condition: Arc::clone(&self.condition),
            connection: OnceLock::new(),
            readers: Mutex::default(),
        });
        let port = Box::new(Inbox { arrivals, ends: Arc::clone(&ends) });
        let connection =
            *ends.connection.get_or_init(|| self.stage.with(|world| world.connect(broker.0, port)));
        self.condition.connects(connection);
        Arc::new(Line { stage: Arc::clone(&self.stage), connection, ends })
    }

    fn seed(&self) -> u64 {
        self.stage.with(Embedded::draw)
    }

    fn wall_clock_ms(&self) -> i64 {
        i64::try_from(self.stage.with(|world| world.wall_ms())).unwrap_or(i64::MAX)
    }

    fn poll_awake(&self, context: &mut Context<'_>) -> Poll<()> {
        self.condition.poll_awake(context)
    }
}

/// What both ends of a connection know.
#[derive(Debug)]
struct Ends {
    condition: Arc<Condition>,
    /// Its number in the world.
    connection: OnceLock<u64>,
    /// The readers of its subscriptions.
    readers: Mutex<BTreeMap<RequestId, Arrivals>>,
}

impl Ends {
    fn carries(&self) -> bool {
        self.connection.get().is_some_and(|connection| self.condition.carries(*connection))
    }

    fn readers(&self) -> MutexGuard<'_, BTreeMap<RequestId, Arrivals>> {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection as the client sees it.
#[derive(Debug)]
struct Line {
    stage: Arc<Stage>,
    connection: u64,
    ends: Arc<Ends>,
}

impl Wire for Line {
    fn send(&self, frame: Frame) {
        if self.ends.carries() {
            self.stage.with(|world| world.send(self.connection, frame));
        }
    }

    fn subscribe(&self, id: RequestId, frame: Frame, arrivals: Arrivals) {
        self.ends.readers().insert(id, arrivals);
        self.send(frame);
    }

    fn took(&self, id: RequestId) {
        self.stage.with(|world| world.took(self.connection, id));
    }

    fn unsubscribe(&self, id: RequestId) {
        if self.ends.readers().remove(&id).is_some() {
            self.stage.with_if_open(|world| world.unsubscribe(self.connection, id));
        }
    }

    fn close(&self) {
        self.ends.condition.closes(self.connection);
        self.stage.with_if_open(|world| world.close(self.connection));
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        self.close();
    }
}

/// A connection as the simulated world sees it.
#[derive(Debug)]
struct Inbox {
    arrivals: Arrivals,
    ends: Arc<Ends>,
}

impl Port for Inbox {
    fn greet(&mut self, hello: Box<ServerHello>) {
        if self.ends.carries() {
            let has_expired = self.ends.condition.state().has_expired_certificate;
            let arrival =
                if has_expired { Arrival::Refused(expired(hello.broker)) } else { Arrival::Hello(hello) };
            // This fails only if the client is gone, which is fine. The same holds below.
            let _gone = self.arrivals.send(arrival);
        }
    }

    fn take(&mut self, id: RequestId, response: Response) {
        if !self.ends.carries() {
            return;
        }
        let mut readers = self.ends.readers();
        let is_last = matches!(response, Response::Refused(_));
        let arrival = Arrival::Response(id, response);
        let _gone = match readers.get(&id) {
            Some(reader) => reader.send(arrival),
            None => self.arrivals.send(arrival),
        };
        if is_last {
            readers.remove(&id);
        }
    }
}

/// What a client makes of the alert with which TLS refuses an expired certificate.
fn expired(broker: BrokerId) -> Box<LinkError> {
    const CERTIFICATE_EXPIRED: u8 = 45;
    let error_code = TransportErrorCode::crypto(CERTIFICATE_EXPIRED);
    Box::new(LinkError::Certificate {
        address: format!("broker-{broker}:7400"),
        certificate: "(simulated)".into(),
        flaw: Some(Flaw::Expired),
        source: ConnectionError::ConnectionClosed(ConnectionClose {
            error_code,
            frame_type: None,
            reason: "expired".into(),
        }),
    })
}

impl Drop for Inbox {
    /// The connection is over, and so are all subscriptions on it.
    fn drop(&mut self) {
        self.ends.readers().clear();
    }
}
