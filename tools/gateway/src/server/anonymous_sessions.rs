//! The sessions that append for HTTP and Kafka clients that are not idempotent. A session has one request in flight, so
//! a rejected request leaves no gap in the sequence numbers of the others.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use sequor_client::{
    CallError, Client,
    protocol::{
        Acks, AppendRequest, AppendResponse, Instance, OpenSessionRequest, ProducerInfo, Rejection,
        SessionPurpose, Token, batch::BatchBuilder,
    },
};
use tokio::sync::Semaphore;

/// Maximum number of concurrent appends per user. Others wait.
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
    idle_sessions: Mutex<Vec<(ProducerInfo, Instant)>>,
}

impl Default for SessionPool {
    fn default() -> Self {
        Self { permits: Semaphore::new(SESSIONS_MAX), idle_sessions: Mutex::default() }
    }
}

impl SessionPool {
    /// Appends a batch.
    ///
    /// # Errors
    /// Fails if the brokers reject the batch, or if the outcome is unknown.
    pub(crate) async fn append(
        &self,
        client: &Client,
        batch: BatchBuilder,
        tokens: &[Token],
    ) -> Result<AppendResponse, CallError> {
        let _permit = self.permits.acquire().await;
        let idle = || self.idle_sessions.lock().unwrap_or_else(PoisonError::into_inner);
        let reused = idle().pop().filter(|(_, opened)| opened.elapsed() < SESSION_USE);
        let (mut session, opened) = match reused {
            Some(reused) => reused,
            None => open_session(client).await?,
        };
        let batch = batch.seal(session.id, session.epoch, session.next);
        let request = AppendRequest { acks: Acks::Quorum, first_unacked: session.next, batch };
        let result = client.call_with_tokens(request, tokens.to_vec()).await;
        session.next = session.next.plus(result.as_ref().map_or(0, |written| written.count.into()));

        // After any other error, the next sequence number is unknown, or the session has ended.
        if matches!(
            result,
            Ok(_)
                | Err(CallError::Rejected(
                    Rejection::PermissionDenied { .. }
                        | Rejection::FencingTokenRequired { .. }
                        | Rejection::TooMany { .. }
                        | Rejection::TooLarge { .. }
                ))
        ) {
            idle().push((session, opened));
        }
        result
    }
}

async fn open_session(client: &Client) -> Result<(ProducerInfo, Instant), CallError> {
    let instance = Instance(rand::random());
    let opened = Instant::now();
    let request = OpenSessionRequest {
        instance,
        ttl_ms: SESSION_TTL_MS,
        purpose: SessionPurpose::Writer,
        requested_id: None,
    };
    Ok((client.call(request).await?, opened))
}
