//! The sessions in which a client writes keys.
//!
//! All handles of a client share a session, so that `client.kv().put(…)` in a loop costs the brokers no more than one
//! handle does. Id sequences and locks have a second one, because they continue on a full disk, where a large value
//! delays all later writes of its session.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use crate::{
    client::Client, core::Transaction, error::OpenProducerError, protocol::ProducerId,
    records::producer::Producer,
};

/// TTL of a session. Once it has expired, the brokers reject its delayed writes.
const SESSION_TTL: Duration = Duration::from_secs(30);
/// Maximum number of transactions in flight in a session. Further transactions wait.
const TXNS_IN_FLIGHT_MAX: usize = 1024;
/// Per [`SESSIONLESS_PERIOD`], the first write of this many handles uses an idempotency key instead of a session. A
/// program that rarely writes then needs no session.
const SESSIONLESS_WRITES_MAX: usize = 16;
/// The same limit for deletions. On a full disk, the brokers open no session, and other writes block an open one.
const SESSIONLESS_DELETIONS_MAX: usize = 1024;
const SESSIONLESS_PERIOD: Duration = Duration::from_secs(60);

/// Selects one of the sessions of a client.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SessionKind {
    /// For the handles of [`Client::kv`].
    Keys,
    /// For id sequences and locks.
    Coordination,
}

/// The sessions of a client.
#[derive(Debug, Default)]
pub(crate) struct WriteSessions {
    sessions: [Arc<WriteSession>; 2],
    /// The start of the current period, and the number of its writes without a session.
    sessionless_writes: Mutex<Option<(Instant, usize)>>,
}

impl WriteSessions {
    pub(super) fn get(&self, kind: SessionKind) -> &Arc<WriteSession> {
        &self.sessions[kind as usize]
    }

    /// Counts a transaction that uses an idempotency key, or returns `false` if it has to use a session.
    pub(super) fn try_write_without_session(&self, transaction: &Transaction) -> bool {
        let now = Instant::now();
        let mut period = self.sessionless_writes.lock().unwrap_or_else(PoisonError::into_inner);
        period.take_if(|(start, _)| now >= *start + SESSIONLESS_PERIOD);
        let (_, count) = period.get_or_insert((now, 0));

        let count_max =
            if transaction.is_delete_only() { SESSIONLESS_DELETIONS_MAX } else { SESSIONLESS_WRITES_MAX };
        let is_allowed = *count < count_max;
        *count += usize::from(is_allowed);
        is_allowed
    }
}

/// A session that is opened on demand, replaced after it has expired or failed, and closed when it is idle.
#[derive(Debug, Default)]
pub(super) struct WriteSession {
    current: Mutex<Option<OpenSession>>,
    /// Held while the session is renewed or opened. Only a spawned task holds it, so a caller that stops polling its
    /// future blocks no other handle.
    renewal_lock: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct OpenSession {
    producer: Producer,
    /// The latest deadline of its writes. Until then, a write in another session could overtake one of them.
    busy_until: Instant,
}

impl WriteSession {
    fn current(&self) -> MutexGuard<'_, Option<OpenSession>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the open session, if any, and keeps it open for a write with this deadline.
    fn use_until(&self, deadline: Instant) -> Option<Producer> {
        let mut current = self.current();
        let open = current.as_mut()?;
        open.busy_until = open.busy_until.max(deadline);
        Some(open.producer.clone())
    }

    /// Makes the next write open a new session, unless `failed` was already replaced.
    pub(super) fn discard(&self, failed: &Producer) {
        self.current().take_if(|current| current.producer.is_same(failed));
    }

    async fn renew_or_open(
        self: Arc<Self>,
        client: Client,
        deadline: Instant,
    ) -> Result<Producer, OpenProducerError> {
        let _turn = self.renewal_lock.lock().await;
        let left = || deadline.saturating_duration_since(Instant::now());
        if let Some(current) = self.use_until(deadline)
            && current.is_alive_with_timeout(left()).await.unwrap_or(false)
        {
            return Ok(current);
        }

        let builder = client.without_write_sessions().anonymous_producer(SESSION_TTL);
        let opened = builder.in_flight(TXNS_IN_FLIGHT_MAX).request_timeout(left()).open().await?;
        *self.current() = Some(OpenSession { producer: opened.clone(), busy_until: deadline });
        client.config().spawn(Self::close_when_idle(Arc::downgrade(&self), opened.initial_state().id));
        Ok(opened)
    }

    /// Closes the session with this id once it is idle. Returns earlier if the session was replaced or dropped.
    async fn close_when_idle(slot: Weak<Self>, id: ProducerId) {
        loop {
            sleep(SESSION_TTL).await;
            let Some(slot) = slot.upgrade() else { return };
            let mut current = slot.current();
            current.take_if(|open| open.busy_until + SESSION_TTL <= Instant::now());
            if current.as_ref().is_none_or(|open| open.producer.initial_state().id != id) {
                return;
            }
        }
    }
}

impl Client {
    /// Returns the session of this kind if it is still alive, or opens a new one.
    pub(super) async fn write_session(
        &self,
        kind: SessionKind,
        deadline: Instant,
    ) -> Result<Producer, OpenProducerError> {
        let slot = self.write_sessions().get(kind);
        if let Some(current) = slot.use_until(deadline).filter(Producer::is_recently_renewed) {
            return Ok(current);
        }

        let task = self.spawn(|client| Arc::clone(slot).renew_or_open(client, deadline));
        task.await.unwrap_or(Err(OpenProducerError::Closed))
    }
}
