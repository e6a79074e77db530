//! Tests the outcome that a caller receives for a request that was sent more than once.

use std::time::Duration;

use sequor_client::{
    core::{
        CALLS_IN_FLIGHT_MAX, CallId, ClientCore, ClientCoreEvent, Config, IoAction, MonotonicInstant,
        NotAppliedError, Transaction,
    },
    protocol::{
        BrokerId, FenceScope, IdempotencyKey, KeepAliveRequest, Member, Offset, Op, ProducerId, Rejection,
        Request, RequestId, Response, Sequence, Token, TrimRequest,
    },
};

use crate::fake_handshake::{CLUSTER, hello};

const BROKER: BrokerId = BrokerId(1);

/// A client core connected to one broker, which the test simulates.
struct Harness {
    core: ClientCore,
    now: MonotonicInstant,
}

impl Harness {
    fn connected() -> Self {
        let member = Member { id: BROKER, address: "broker:7400".into() };
        let core = ClientCore::new(Config::new(CLUSTER, vec![member]), 1, MonotonicInstant(0));
        let mut harness = Self { core, now: MonotonicInstant(0) };
        harness.connect();
        harness
    }

    fn connect(&mut self) {
        self.next_matching_action(|transmit| matches!(transmit, IoAction::Connect { .. }).then_some(()));
        self.core.handle_connected(self.now, BROKER, &hello(BROKER, Some(BROKER), Vec::new()));
    }

    fn start_trim_call(&mut self) -> CallId {
        let trim = TrimRequest { before: Offset(7), reclaim_now: false };
        self.core.call(self.now, trim, self.now.after(Duration::from_secs(30)))
    }

    /// Sends the request, breaks the connection, and returns the ID of the second attempt.
    fn disconnect_and_retry(&mut self) -> RequestId {
        self.next_request_id();
        self.core.handle_disconnected(self.now, BROKER);
        self.connect();
        self.next_request_id()
    }

    /// Returns the next attempt of a sessionless transaction, and its idempotency key.
    fn next_txn_attempt(&mut self) -> (RequestId, IdempotencyKey) {
        self.next_matching_action(|transmit| match transmit {
            IoAction::Request { id, request: Request::Txn(transact), .. } => {
                Some((id, transact.idempotency_key?))
            }
            _ => None,
        })
    }

    fn next_request_id(&mut self) -> RequestId {
        self.next_matching_action(|transmit| match transmit {
            IoAction::Request { id, request: Request::Trim(_), .. } => Some(id),
            _ => None,
        })
    }

    /// Returns the first transmit that `kind` matches, within one second of simulated time.
    fn next_matching_action<T>(&mut self, kind: impl Fn(IoAction) -> Option<T>) -> T {
        for _ in 0..200 {
            while let Some(transmit) = self.core.poll_transmit() {
                if let Some(found) = kind(transmit) {
                    return found;
                }
            }
            self.now = self.now.after(Duration::from_millis(5));
            self.core.handle_timeout(self.now);
        }
        panic!("no matching transmit within a second");
    }

    fn reject(&mut self, id: RequestId, rejection: Rejection) -> Option<ClientCoreEvent> {
        self.core.handle_response(self.now, BROKER, id, Response::Rejected(rejection));
        std::iter::from_fn(|| self.core.poll_event())
            .find(|event| !matches!(event, ClientCoreEvent::Connected { .. }))
    }
}

const FINAL_REJECTION: Rejection = Rejection::Retired;

#[test]
fn rejection_of_the_only_attempt_is_a_definite_failure() {
    let mut harness = Harness::connected();
    let call = harness.start_trim_call();
    let only = harness.next_request_id();
    assert_eq!(
        harness.reject(only, FINAL_REJECTION),
        Some(ClientCoreEvent::CallFailed { call, reason: NotAppliedError::Rejected(FINAL_REJECTION) })
    );
}

#[test]
fn rejection_of_a_retry_leaves_the_outcome_unknown() {
    let mut harness = Harness::connected();
    let call = harness.start_trim_call();
    let second = harness.disconnect_and_retry();
    assert_eq!(
        harness.reject(second, FINAL_REJECTION),
        Some(ClientCoreEvent::CallUnknown { call, last: Some(FINAL_REJECTION) })
    );
}

#[test]
fn already_committed_is_definite_after_any_number_of_attempts() {
    let mut harness = Harness::connected();
    let call = harness.start_trim_call();
    let second = harness.disconnect_and_retry();
    let done = Rejection::AlreadyCommitted { next: Sequence(0) };
    assert_eq!(
        harness.reject(second, done.clone()),
        Some(ClientCoreEvent::CallFailed { call, reason: NotAppliedError::Rejected(done) })
    );
}

/// The first broker to restart after a power failure reports a stale log time.
#[test]
fn transaction_expired_by_stale_log_time_is_retried_with_a_new_deadline() {
    let log_time_ms = 100_000;
    let mut harness = Harness::connected();
    let transaction = Transaction::new().then(Op::put("key", "value"));
    let deadline = harness.now.after(Duration::from_secs(30));
    let call = harness.core.transact_idempotent(harness.now, transaction, deadline);
    let (id, before) = harness.next_txn_attempt();
    assert!(before.until_ms < log_time_ms);
    assert_eq!(harness.reject(id, Rejection::DeadlinePassed { log_time_ms }), None);
    let (_, after) = harness.next_txn_attempt();
    assert!(after.until_ms > log_time_ms + 29_000, "{after:?}");
    assert_ne!(before.id, after.id);

    harness.core.handle_disconnected(harness.now, BROKER);
    harness.connect();
    let (id, _) = harness.next_txn_attempt();
    let last = Rejection::DeadlinePassed { log_time_ms: 200_000 };
    let unknown = ClientCoreEvent::CallUnknown { call, last: Some(last.clone()) };
    assert_eq!(harness.reject(id, last), Some(unknown), "the earlier attempt may have been applied");
}

/// A retry must not use the token of a later lock acquisition, because another client may have held the lock and
/// written in between.
#[test]
fn retry_does_not_use_the_fencing_token_of_a_later_lock() {
    let mut harness = Harness::connected();
    let write = |harness: &mut Harness| {
        let transaction = Transaction::new().then(Op::put("key", "value"));
        let deadline = harness.now.after(Duration::from_secs(30));
        harness.core.transact_idempotent(harness.now, transaction, deadline);
    };

    let tokens = |harness: &mut Harness| {
        harness.next_matching_action(|transmit| match transmit {
            IoAction::Request { request: Request::Txn(_), context, .. } => Some(context.tokens),
            _ => None,
        })
    };

    harness.core.add_fencing_token(Token(5), vec![FenceScope::Prefix("k".into())]).unwrap();
    write(&mut harness);
    assert_eq!(tokens(&mut harness), [Token(5)]);

    harness.core.remove_fencing_token(Token(5));
    harness.core.add_fencing_token(Token(9), vec![FenceScope::Prefix("k".into())]).unwrap();
    harness.core.handle_disconnected(harness.now, BROKER);
    harness.connect();
    assert_eq!(tokens(&mut harness), [], "the retry carries no token");
    write(&mut harness);
    assert_eq!(tokens(&mut harness), [Token(9)]);
}

#[test]
fn calls_over_the_in_flight_limit_queue_in_order_without_delaying_keep_alives() {
    let mut harness = Harness::connected();
    let calls: Vec<_> = (0..CALLS_IN_FLIGHT_MAX + 2).map(|_| harness.start_trim_call()).collect();
    let first = harness.next_request_id();
    (1..CALLS_IN_FLIGHT_MAX).for_each(|_| _ = harness.next_request_id());
    assert_eq!(harness.core.poll_transmit(), None);

    harness.core.call(
        harness.now,
        KeepAliveRequest { sessions: vec![ProducerId(1)] },
        MonotonicInstant::NEVER,
    );
    let renewal = harness.core.poll_transmit();
    assert!(matches!(renewal, Some(IoAction::Request { request: Request::KeepAlive(_), .. })), "{renewal:?}");

    harness.core.handle_response(harness.now, BROKER, first, Response::Rejected(Rejection::UnknownProducer));
    harness.next_request_id();
    assert_eq!(harness.core.poll_transmit(), None, "one response frees capacity for one request");

    harness.core.handle_timeout(harness.now.after(Duration::from_secs(30)));
    let last = std::iter::from_fn(|| harness.core.poll_event()).last();
    let unsent = ClientCoreEvent::CallFailed {
        call: calls[calls.len() - 1],
        reason: NotAppliedError::TimedOut { last: None },
    };
    assert_eq!(last, Some(unsent), "a call that was never sent definitely failed");
}
