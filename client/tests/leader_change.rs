//! Tests how the client core reacts to leader change notifications. The test simulates the brokers.

use std::time::Duration;

use sequor_client::{
    core::{ClientCore, ClientCoreEvent, Config, IoAction, MonotonicInstant},
    protocol::{
        BrokerId, GetEndRequest, LeaderChanged, LogBounds, Member, Offset, Request, RequestId, Response,
        Revision,
    },
};

use crate::fake_handshake::{CLUSTER, TIMELINE, hello};

const A: BrokerId = BrokerId(1);
const B: BrokerId = BrokerId(2);
const C: BrokerId = BrokerId(3);
/// Longer than the delay before a client connects to all brokers, and shorter than its response timeout.
const WARM_UP: Duration = Duration::from_millis(200);

/// A client core and three simulated brokers.
struct Harness {
    core: ClientCore,
    now: MonotonicInstant,
}

/// The I/O actions of the client core that these tests check.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    Connect(BrokerId),
    Disconnect(BrokerId),
    /// Sends a request for the end offset to this broker.
    Request(BrokerId),
}

impl Harness {
    /// Returns a client core that is connected to all brokers, with A as the leader.
    fn connected() -> Self {
        let member = |id| Member { id: BrokerId(id), address: format!("broker-{id}:7400") };
        let core =
            ClientCore::new(Config::new(CLUSTER, (1..=3).map(member).collect()), 1, MonotonicInstant(0));
        let mut harness = Self { core, now: MonotonicInstant(1) };
        harness.request_end_offset();

        loop {
            let (actions, ids) = harness.drain_actions();
            if let [id] = ids[..] {
                harness.respond(A, id);
                break;
            }
            assert!(!actions.is_empty(), "the client must find A");
        }

        harness.now = harness.now.after(WARM_UP);
        harness.core.handle_timeout(harness.now);
        let connected = harness.drain_actions().0;
        assert!(connected.len() <= 2 && harness.drain_actions().0.is_empty(), "{connected:?}");
        harness
    }

    fn request_end_offset(&mut self) {
        self.core.call(self.now, GetEndRequest::current(), self.now.after(Duration::from_secs(60)));
    }

    fn respond(&mut self, broker: BrokerId, id: RequestId) {
        let end = LogBounds {
            first: Offset(0),
            end: Offset(5),
            revision: Revision(0),
            timeline: TIMELINE,
            topic_id: None,
            last_removal: Default::default(),
        };
        self.core.handle_response(self.now, broker, id, Response::GetEnd(end));

        let last = std::iter::from_fn(|| self.core.poll_event()).last();
        assert!(
            matches!(last, Some(ClientCoreEvent::CallSucceeded { response: Response::GetEnd(_), .. })),
            "{last:?}"
        );
    }

    fn announce_leader(&mut self, by: BrokerId, term: u64, leader: BrokerId) {
        self.core.handle_response(
            self.now,
            by,
            RequestId(0),
            Response::LeaderChanged(LeaderChanged { term, leader }),
        );
    }

    /// Drains the client core's transmits, and returns them with the IDs of its requests. Connections succeed
    /// immediately and name A as the leader.
    fn drain_actions(&mut self) -> (Vec<Action>, Vec<RequestId>) {
        let mut actions = Vec::new();
        let mut ids = Vec::new();
        while let Some(transmit) = self.core.poll_transmit() {
            actions.push(match transmit {
                IoAction::Connect { broker, .. } => {
                    self.core.handle_connected(self.now, broker, &hello(broker, Some(A), Vec::new()));
                    Action::Connect(broker)
                }
                IoAction::Disconnect { broker } => Action::Disconnect(broker),
                IoAction::Request { broker, id, request: Request::GetEnd(_), .. } => {
                    ids.push(id);
                    Action::Request(broker)
                }
                other => panic!("expected only requests for the end offset: {other:?}"),
            });
        }
        (actions, ids)
    }
}

#[test]
fn client_reconnects_to_a_crashed_leader_that_is_reelected() {
    let mut harness = Harness::connected();
    harness.request_end_offset();
    assert_eq!(harness.drain_actions().0, [Action::Request(A)]);

    // A crashes. B is elected, and C announces it.
    harness.announce_leader(C, 2, B);
    let (actions, ids) = harness.drain_actions();
    assert_eq!(actions, [Action::Request(B)]);
    harness.respond(B, ids[0]);

    // A has restarted. B crashes during a request, and C announces that A was elected.
    harness.request_end_offset();
    assert_eq!(harness.drain_actions().0, [Action::Request(B)]);

    harness.announce_leader(C, 3, A);
    let (actions, ids) = harness.drain_actions();
    assert_eq!(actions, [Action::Disconnect(A), Action::Connect(A), Action::Request(A)]);
    harness.respond(A, ids[0]);
}

#[test]
fn client_keeps_the_connection_to_a_leader_that_announced_its_successor() {
    let mut harness = Harness::connected();
    harness.announce_leader(A, 2, B);
    harness.request_end_offset();
    let (actions, ids) = harness.drain_actions();
    assert_eq!(actions, [Action::Request(B)]);

    harness.respond(B, ids[0]);
    harness.announce_leader(B, 3, A);
    harness.request_end_offset();
    let (actions, ids) = harness.drain_actions();
    assert_eq!(actions, [Action::Request(A)]);
    harness.respond(A, ids[0]);
}
