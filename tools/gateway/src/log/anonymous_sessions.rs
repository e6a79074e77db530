//! The sessions that append requests without a `Producer-Id`. A session has one request in flight, so a rejected
//! request leaves no gap in the sequence numbers of the others.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use sequor_client::{
    Client,
    protocol::{
        Acks, AppendRequest, AppendResponse, Instance, OpenSessionRequest, ProducerInfo, SessionPurpose,
        Token, batch::BatchBuilder,
    },
};
use tokio::sync::Semaphore;

use crate::server::error_response::HttpError;

/// Maximum number of concurrent appends without a `Producer-Id` per user. Others wait.
const SESSIONS_MAX: usize = 64;
/// The TTL of a session in milliseconds. The session is never renewed.
const SESSION_TTL_MS: u64 = 60_000;
/// How long a session accepts requests. The rest of its TTL is for the retries of the last one.
const SESSION_USE: Duration = Duration::from_millis(SESSION_TTL_MS / 2);

/// The sessions of one user.
#[derive(Debug)]
pub(crate) struct SessionPool {
    permits: Semaphore,
    /// The idle sessions, with the times at which they were opened.
    idle: Mutex<Vec<(ProducerInfo, Instant)>>,
}

impl Default for SessionPool {
    fn default() -> Self {
        Self { permits: Semaphore::new(SESSIONS_MAX), idle: Mutex::default() }
    }
}

impl SessionPool {
    /// Appends a batch.
    ///
    /// # Errors
    /// Fails if the brokers reject the batch, or if the outcome is unknown.
    pub(super) async fn append(
        &self,
        client: &Client,
        batch: BatchBuilder,
        tokens: &[Token],
    ) -> Result<AppendResponse, HttpError> {
        let _permit = self.permits.acquire().await;
        let idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let reused = idle().pop().filter(|(_, opened)| opened.elapsed() < SESSION_USE);
        let (mut session, opened) = match reused {
            Some(reused) => reused,
            None => open(client).await?,
        };
        let batch = batch.seal(session.id, session.epoch, session.next);
        let request = AppendRequest { acks: Acks::Quorum, first_unacked: session.next, batch };
        let result =
            client.call_with_tokens(request, tokens.to_vec()).await.map_err(HttpError::from_call_error);
        session.next = session.next.plus(result.as_ref().map_or(0, |written| written.count.into()));
        // After a 5xx, the next sequence number is unknown, or the session has ended.
        if !result.as_ref().is_err_and(|rejection| rejection.status() >= 500) {
            idle().push((session, opened));
        }
        result
    }
}

async fn open(client: &Client) -> Result<(ProducerInfo, Instant), HttpError> {
    let (instance, opened) = (Instance(rand::random()), Instant::now());
    let request = OpenSessionRequest {
        instance,
        ttl_ms: SESSION_TTL_MS,
        purpose: SessionPurpose::Writer,
        requested_id: None,
    };
    Ok((client.call(request).await.map_err(HttpError::from_call_error)?, opened))
}
