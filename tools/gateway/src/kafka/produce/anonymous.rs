//! Appends the batches of producers that are not idempotent, several at a time and in the order of their arrival.
//!
//! A connection borrows a session while it has batches in flight, and numbers them. The brokers accept only the next
//! sequence number, so a batch cannot overtake another one. After a failure, the batches behind it are rejected:
//!
//! | the earlier batches | a batch behind a gap |
//! |---|---|
//! | were stored after all | is sent again with the same sequence number |
//! | include a rejected one | can never be stored in this session, and is appended with another one |
//! | include one with an unknown outcome | may still be stored, so its outcome is unknown too |

use std::sync::{Arc, Weak};

use kafka_protocol::ResponseError;
use sequor_client::{
    CallError,
    protocol::{AppendRequest, AppendResponse, Rejection, Sequence, batch::Batch},
};
use tokio::sync::{Mutex, watch};

use super::{PendingAppend, append_request};
use crate::kafka::{
    connection::Connection,
    error::{KafkaError, Result},
    user::User,
};
use crate::server::anonymous_sessions::{AnonymousSession, is_refusal_of_batch};

/// The worst that has happened to a batch of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Intact,
    Retried,
    Rejected,
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    session: AnonymousSession,
    /// The sequence number of the first batch that has no result yet.
    first_unfinished: Sequence,
    health: Health,
}

/// A session with batches in flight, each of which holds a reference to it.
#[derive(Debug)]
pub(super) struct BorrowedSession {
    user: Arc<User>,
    progress: watch::Sender<Progress>,
}

impl Drop for BorrowedSession {
    fn drop(&mut self) {
        let Progress { session, first_unfinished, health } = *self.progress.borrow();
        if health <= Health::Retried && first_unfinished == session.next_sequence {
            self.user.anonymous_sessions.put_back(session);
        }
    }
}

impl BorrowedSession {
    async fn take(user: &Arc<User>) -> Result<Self> {
        let session = user.anonymous_sessions.take(&user.client).await?;
        let progress = Progress { session, first_unfinished: session.next_sequence, health: Health::Intact };
        Ok(Self { user: Arc::clone(user), progress: watch::Sender::new(progress) })
    }

    fn accepts_batches(&self) -> bool {
        let progress = self.progress.borrow();
        progress.health == Health::Intact && progress.session.is_usable()
    }

    /// Sends a batch to the brokers. The returned future completes after those of the earlier batches.
    pub(super) async fn submit_batch(
        self: Arc<Self>,
        connection: &Connection,
        batch: Batch,
    ) -> PendingAppend<'_> {
        let (batch, request) = self.number_batch(batch);
        let attempt = connection.user.client.start_call(request).await;
        Box::pin(async move { self.finish_batch(batch, attempt.await).await })
    }

    /// Gives a batch the next sequence numbers.
    fn number_batch(&self, batch: Batch) -> (Batch, AppendRequest) {
        let Progress { session, first_unfinished, .. } = *self.progress.borrow();
        let batch = batch.with_producer(session.id, session.epoch, session.next_sequence);
        self.progress.send_modify(|progress| progress.session.next_sequence = batch.end_sequence());
        let request = append_request(&batch, first_unfinished);
        (batch, request)
    }

    /// Returns the result of a batch, after those of all earlier batches.
    async fn finish_batch(
        &self,
        batch: Batch,
        attempt: Result<AppendResponse, CallError>,
    ) -> Result<AppendResponse> {
        let first = batch.first_sequence();
        let end = batch.end_sequence();
        let _never_closed =
            self.progress.subscribe().wait_for(|it| it.first_unfinished == first).await.is_ok();

        let before = self.progress.borrow().health;
        let (health, result) = match (attempt, before) {
            (Ok(written), _) => (before, Ok(written)),
            (Err(_), Health::Unknown) => (
                before,
                Err(KafkaError::new(ResponseError::RequestTimedOut, "an earlier batch has timed out")),
            ),
            (Err(_), Health::Rejected) => (before, append_alone(&self.user, batch).await),
            (Err(CallError::Rejected(Rejection::SequenceGap { .. })), _) => {
                classify(self.user.client.call(append_request(&batch, first)).await)
            }
            (failed, _) => classify(failed),
        };
        self.progress.send_modify(|progress| {
            if before != Health::Rejected
                && health == Health::Rejected
                && progress.session.next_sequence == end
            {
                // No batch is behind the gap, so a client that is always rejected does not use up sessions.
                progress.session.next_sequence = first;
            } else {
                progress.first_unfinished = end;
                progress.health = health;
            }
        });
        result
    }
}

/// Returns the health of a session after the last attempt of a batch whose first attempt has failed.
fn classify(result: Result<AppendResponse, CallError>) -> (Health, Result<AppendResponse>) {
    let health = match &result {
        Ok(_) => Health::Retried,
        Err(CallError::Rejected(rejection)) if is_refusal_of_batch(rejection) => Health::Rejected,
        Err(_) => Health::Unknown,
    };
    (health, result.map_err(KafkaError::from))
}

async fn append_alone(user: &User, batch: Batch) -> Result<AppendResponse> {
    let build_request = |session: &AnonymousSession| {
        append_request(
            &batch.with_producer(session.id, session.epoch, session.next_sequence),
            session.next_sequence,
        )
    };
    Ok(user.anonymous_sessions.append_with(&user.client, build_request, &[]).await?)
}

/// The session of one connection, while it has batches in flight.
#[derive(Debug, Default)]
pub(in crate::kafka) struct AnonymousPipeline(Mutex<Weak<BorrowedSession>>);

/// Returns the session for the batches of a request. A session that cannot continue is drained first.
pub(super) async fn borrow_session(connection: &Connection) -> Result<Arc<BorrowedSession>> {
    let mut current = connection.anonymous_pipeline.0.lock().await;
    if let Some(session) = current.upgrade() {
        if session.accepts_batches() {
            return Ok(session);
        }
        drop(session);
        connection.wait_for_earlier_requests().await;
    }
    let session = Arc::new(BorrowedSession::take(&connection.user).await?);
    *current = Arc::downgrade(&session);
    Ok(session)
}
