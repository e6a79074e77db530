//! What a client decides, without doing it: no socket, no task, no clock, no randomness but from its seed.
//!
//! Events go in, work comes out, and somebody else does it: the driver of this library with tokio and quinn, or the
//! simulator with virtual time and a network that loses, delays and reorders. Both run this very code.
//!
//! ```text
//!   commands         open_producer, open_session, append, transact, subscribe, call
//!   handle_*         connected, disconnected, response, stream_closed, timeout    ─►  Session
//!   poll_transmit    Connect, Disconnect, Request, Subscribe, Unsubscribe         ◄─
//!   poll_event       Opened, Concluded, Answered, Records, …                       ◄─
//! ```
//!
//! | file | noun |
//! |---|---|
//! | `session.rs` | one client: composes the rest, gives every attempt its id |
//! | `dispatch.rs` | what may be sent now |
//! | `schedule.rs` | which calls, producers and subscriptions need attention, and when |
//! | `owners.rs` | the attempts in flight, and the limits on their number |
//! | `tokens.rs` | which fencing tokens a request needs |
//! | `answers.rs` | what each answer means |
//! | `event.rs` | what comes out |
//! | `routing.rs` | which broker to talk to, and when to try another |
//! | `calls.rs`, `asked.rs` | requests that are sent until they are answered |
//! | `attempts.rs` | the attempts of one request, and what is known of their outcomes |
//! | `opening.rs` | how a producer's name is taken |
//! | `producer.rs` | numbers, the window of batches in flight, what became of each |
//! | `keeping.rs` | keeping sessions alive |
//! | `in_flight.rs` | a batch on its way, and how it is cut |
//! | `sealing.rs` | giving numbers up, so that "failed" is certain |
//! | `consumer.rs` | a position in the log: neither gap nor repeat |
//! | `transaction.rs` | a transaction before it has numbers |
//! | `watching.rs` | where a watch of keys stands |
//! | `time.rs` | a moment |
//!
//! Every call ends by its deadline in one of three ways: done, definitely not (and why), or unknown.

mod answers;
mod asked;
mod attempts;
mod calls;
mod consumer;
mod dispatch;
mod event;
mod in_flight;
mod keeping;
mod opening;
mod owners;
mod producer;
mod routing;
mod schedule;
mod sealing;
mod session;
mod time;
mod tokens;
mod transaction;
mod watching;

pub use asked::Whom;
pub use event::{
    AppendRefused, Call, Event, Failure, Fate, Numbers, OpenFailure, Placed, ProducerKey, ProducerOptions,
    SubscriptionFailure, SubscriptionKey, Transmit,
};
pub use owners::{CALLS_IN_FLIGHT_MAX, WRITES_IN_FLIGHT_MAX};
pub use session::{Config, Session};
pub use time::Time;
pub use transaction::Transaction;
