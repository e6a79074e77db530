//! The sessions that append for HTTP and Kafka clients that are not idempotent. A session serves one client at a time,
//! so a rejected request leaves no gap in the sequence numbers of the others.

use std::{
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use sequor_client::{
    CallError, Client,
    protocol::{
        AppendRequest, AppendResponse, Epoch, Instance, OpenSessionRequest, ProducerId, Rejection, Sequence,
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

/// A session that was taken from the pool.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AnonymousSession {
    pub(crate) id: ProducerId,
    pub(crate) epoch: Epoch,
    pub(crate) next_sequence: Sequence,
    opened_at: Instant,
}

impl AnonymousSession {
    /// Returns whether the session lives long enough for another request.
    pub(crate) fn is_usable(&self) -> bool {
        self.opened_at.elapsed() < SESSION_USE
    }
}

/// The sessions of one user.
#[derive(Debug)]
pub(crate) struct SessionPool {
    permits: Semaphore,
    idle_sessions: Mutex<Vec<AnonymousSession>>,
}

impl Default for SessionPool {
    fn default() -> Self {
        Self { permits: Semaphore::new(SESSIONS_MAX), idle_sessions: Mutex::default() }
    }
}

impl SessionPool {
    /// Takes an idle session, or opens one.
    ///
    /// # Errors
    /// Fails if the brokers reject a new session, or do not respond.
    pub(crate) async fn take(&self, client: &Client) -> Result<AnonymousSession, CallError> {
        let idle = self.idle_sessions.lock().unwrap_or_else(PoisonError::into_inner).pop();
        match idle.filter(AnonymousSession::is_usable) {
            Some(session) => Ok(session),
            None => open_session(client).await,
        }
    }

    /// Returns a session whose next sequence number is certain.
    pub(crate) fn put_back(&self, session: AnonymousSession) {
        self.idle_sessions.lock().unwrap_or_else(PoisonError::into_inner).push(session);
    }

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
        let build_request = |session: &AnonymousSession| {
            AppendRequest::new(
                batch.seal(session.id, session.epoch, session.next_sequence),
                session.next_sequence,
            )
        };
        self.append_with(client, build_request, tokens).await
    }

    /// Like [`SessionPool::append`], but the caller builds the request for the session's next sequence number.
    pub(crate) async fn append_with(
        &self,
        client: &Client,
        build_request: impl FnOnce(&AnonymousSession) -> AppendRequest,
        tokens: &[Token],
    ) -> Result<AppendResponse, CallError> {
        let _permit = self.permits.acquire().await;
        let mut session = self.take(client).await?;
        let result = client.call_with_tokens(build_request(&session), tokens.to_vec()).await;
        session.next_sequence =
            session.next_sequence.plus(result.as_ref().map_or(0, |written| written.count.into()));

        if result.is_ok() || matches!(&result, Err(CallError::Rejected(it)) if is_refusal_of_batch(it)) {
            self.put_back(session);
        }
        result
    }
}

/// Returns whether a rejection leaves the session at the batch's first sequence number. After any other error, the next
/// sequence number is unknown, or the session has ended.
pub(crate) fn is_refusal_of_batch(rejection: &Rejection) -> bool {
    matches!(
        rejection,
        Rejection::PermissionDenied { .. }
            | Rejection::FencingTokenRequired { .. }
            | Rejection::TooMany { .. }
            | Rejection::ShareExceeded { .. }
            | Rejection::TooLarge { .. }
            | Rejection::Topic { .. }
    )
}

async fn open_session(client: &Client) -> Result<AnonymousSession, CallError> {
    let instance = Instance(rand::random());
    let opened_at = Instant::now();
    let request = OpenSessionRequest {
        instance,
        ttl_ms: SESSION_TTL_MS,
        purpose: SessionPurpose::Writer,
        requested_id: None,
    };
    let opened = client.call(request).await?;
    Ok(AnonymousSession { id: opened.id, epoch: opened.epoch, next_sequence: opened.next, opened_at })
}
