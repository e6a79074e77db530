//! What a caller is told of a request that was sent more than once.

use std::time::Duration;

use sequor_client::core::{
    CALLS_IN_FLIGHT_MAX, Call, Config, Event, Failure, Session, Time, Transaction, Transmit,
};
use sequor_client::protocol::{
    BrokerId, IdempotencyKey, KeepAlive, Member, Offset, ProducerId, Refusal, Request, RequestId, Response,
    Scope, Sequence, Step, Token, Trim,
};

use crate::greeting::{CLUSTER, hello};

const BROKER: BrokerId = BrokerId(1);

/// A session with one broker, which the test plays.
struct Played {
    session: Session,
    now: Time,
}

impl Played {
    fn connected() -> Self {
        let member = Member { id: BROKER, address: "broker:7400".into() };
        let session = Session::new(Config::new(CLUSTER, vec![member]), 1, Time(0));
        let mut played = Self { session, now: Time(0) };
        played.connect();
        played
    }

    fn connect(&mut self) {
        self.transmitted(|transmit| matches!(transmit, Transmit::Connect { .. }).then_some(()));
        self.session.handle_connected(self.now, BROKER, &hello(BROKER, Some(BROKER), Vec::new()));
    }

    fn trim(&mut self) -> Call {
        let trim = Trim { before: Offset(7), at_once: false };
        self.session.call(self.now, trim, self.now.after(Duration::from_secs(30)))
    }

    /// The request is sent, and its connection breaks. The second attempt.
    fn request_again(&mut self) -> RequestId {
        self.request();
        self.session.handle_disconnected(self.now, BROKER);
        self.connect();
        self.request()
    }

    /// The next attempt of a transaction without a producer, and its key.
    fn transaction(&mut self) -> (RequestId, IdempotencyKey) {
        self.transmitted(|transmit| match transmit {
            Transmit::Request { id, request: Request::Transact(transact), .. } => Some((id, transact.once?)),
            _ => None,
        })
    }

    fn request(&mut self) -> RequestId {
        self.transmitted(|transmit| match transmit {
            Transmit::Request { id, request: Request::Trim(_), .. } => Some(id),
            _ => None,
        })
    }

    /// The first thing of a kind that the session sends within a second.
    fn transmitted<T>(&mut self, kind: impl Fn(Transmit) -> Option<T>) -> T {
        for _ in 0..200 {
            while let Some(transmit) = self.session.poll_transmit() {
                if let Some(found) = kind(transmit) {
                    return found;
                }
            }
            self.now = self.now.after(Duration::from_millis(5));
            self.session.handle_timeout(self.now);
        }
        panic!("nothing of that kind within a second");
    }

    fn refuse(&mut self, id: RequestId, refusal: Refusal) -> Option<Event> {
        self.session.handle_response(self.now, BROKER, id, Response::Refused(refusal));
        std::iter::from_fn(|| self.session.poll_event())
            .find(|event| !matches!(event, Event::Connected { .. }))
    }
}

const FOR_GOOD: Refusal = Refusal::Retired;

#[test]
fn a_refusal_of_the_only_attempt_is_certain() {
    let mut played = Played::connected();
    let call = played.trim();
    let only = played.request();
    assert_eq!(
        played.refuse(only, FOR_GOOD),
        Some(Event::CallFailed { call, why: Failure::Refused(FOR_GOOD) })
    );
}

#[test]
fn a_refusal_of_the_second_attempt_says_nothing_of_the_first() {
    let mut played = Played::connected();
    let call = played.trim();
    let second = played.request_again();
    assert_eq!(played.refuse(second, FOR_GOOD), Some(Event::CallUnknown { call, last: Some(FOR_GOOD) }));
}

#[test]
fn that_it_was_carried_out_is_certain_after_any_number_of_attempts() {
    let mut played = Played::connected();
    let call = played.trim();
    let second = played.request_again();
    let done = Refusal::AlreadyCommitted { next: Sequence(0) };
    assert_eq!(
        played.refuse(second, done.clone()),
        Some(Event::CallFailed { call, why: Failure::Refused(done) })
    );
}

/// A broker that starts first after a power cut knows an old log time.
#[test]
fn a_transaction_that_only_an_old_log_time_made_too_late_gets_a_new_end() {
    let log_time_ms = 100_000;
    let mut played = Played::connected();
    let transaction = Transaction::new().then(Step::put("key", "value"));
    let deadline = played.now.after(Duration::from_secs(30));
    let call = played.session.transact_once(played.now, transaction, deadline);
    let (id, before) = played.transaction();
    assert!(before.until_ms < log_time_ms);
    assert_eq!(played.refuse(id, Refusal::DeadlinePassed { log_time_ms }), None);
    let (_, after) = played.transaction();
    assert!(after.until_ms > log_time_ms + 29_000, "{after:?}");
    assert_ne!(before.id, after.id);

    played.session.handle_disconnected(played.now, BROKER);
    played.connect();
    let (id, _) = played.transaction();
    let last = Refusal::DeadlinePassed { log_time_ms: 200_000 };
    let unknown = Event::CallUnknown { call, last: Some(last.clone()) };
    assert_eq!(played.refuse(id, last), Some(unknown), "the copy of before may have been carried out");
}

/// Between the two locks, somebody else may have had the lock and written.
#[test]
fn a_write_from_an_earlier_lock_is_not_sent_with_the_token_of_the_next() {
    let mut played = Played::connected();
    let write = |played: &mut Played| {
        let transaction = Transaction::new().then(Step::put("key", "value"));
        let deadline = played.now.after(Duration::from_secs(30));
        played.session.transact_once(played.now, transaction, deadline);
    };
    let tokens = |played: &mut Played| {
        played.transmitted(|transmit| match transmit {
            Transmit::Request { request: Request::Transact(_), context, .. } => Some(context.tokens),
            _ => None,
        })
    };
    played.session.carry(Token(5), vec![Scope::Prefix("k".into())]).unwrap();
    write(&mut played);
    assert_eq!(tokens(&mut played), [Token(5)]);
    played.session.put_down(Token(5));
    played.session.carry(Token(9), vec![Scope::Prefix("k".into())]).unwrap();
    played.session.handle_disconnected(played.now, BROKER);
    played.connect();
    assert_eq!(tokens(&mut played), [], "it is sent again");
    write(&mut played);
    assert_eq!(tokens(&mut played), [Token(9)]);
}

#[test]
fn calls_above_the_in_flight_limit_wait_in_order_and_do_not_delay_a_lease_renewal() {
    let mut played = Played::connected();
    let calls: Vec<_> = (0..CALLS_IN_FLIGHT_MAX + 2).map(|_| played.trim()).collect();
    let first = played.request();
    (1..CALLS_IN_FLIGHT_MAX).for_each(|_| _ = played.request());
    assert_eq!(played.session.poll_transmit(), None);

    played.session.call(played.now, KeepAlive { sessions: vec![ProducerId(1)] }, Time::NEVER);
    let renewal = played.session.poll_transmit();
    assert!(matches!(renewal, Some(Transmit::Request { request: Request::KeepAlive(_), .. })), "{renewal:?}");

    played.session.handle_response(played.now, BROKER, first, Response::Refused(Refusal::UnknownProducer));
    played.request();
    assert_eq!(played.session.poll_transmit(), None, "one response makes room for one request");

    played.session.handle_timeout(played.now.after(Duration::from_secs(30)));
    let last = std::iter::from_fn(|| played.session.poll_event()).last();
    let unsent =
        Event::CallFailed { call: calls[calls.len() - 1], why: Failure::DeadlinePassed { last: None } };
    assert_eq!(last, Some(unsent), "a call that was never sent has certainly not happened");
}
