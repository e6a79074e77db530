//! Receives request bodies, within limits on their size, their time and the gateway's memory.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, header},
};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use thiserror::Error;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use super::{
    error_response::HttpError,
    response_memory::{Reservation, with_guard},
};

/// Maximum size of a request body in bytes. A body becomes one batch, which also needs room for keys and framing.
const BODY_BYTES_MAX: usize = 768 << 10;
/// Maximum total size in bytes of the request bodies in memory, and again of the unread responses.
const BODIES_BYTES_MAX: usize = 512 << 20;
const BODIES_KIB_MAX: usize = BODIES_BYTES_MAX >> 10;
/// One user's share of `BODIES_KIB_MAX`, in KiB. The per-user limit keeps a slow sender, which may not even have write
/// permission, from blocking other users.
pub(crate) const BODIES_KIB_PER_USER: usize = BODIES_KIB_MAX / 4;
/// Timeout for receiving a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes that are read and discarded from an oversized body, so that the client can receive the 413
/// response.
const DISCARD_BYTES_MAX: usize = 64 << 20;
/// Timeout for acquiring memory for a request body.
const BODY_MEMORY_TIMEOUT: Duration = Duration::from_secs(20);

/// The memory budgets that a user's request bodies, or its responses, count against. One permit is 1 KiB.
#[derive(Clone, Debug)]
pub(crate) struct BodyMemory {
    user_budget: Arc<Semaphore>,
    gateway_budget: Arc<Semaphore>,
    pub(super) user_kib_max: usize,
}

/// No memory is free for a request body.
#[derive(Debug, Error)]
#[error(
    "this gateway has too many messages in memory: its limit is {} MiB, and {} MiB per user. Send fewer \
     requests at once",
    BODIES_KIB_MAX >> 10,
    BODIES_KIB_PER_USER >> 10
)]
pub(crate) struct BodyMemoryExhausted;

/// Counts a body of unknown length against the budgets as it arrives. The first KiB is free. Cheap to clone.
///
/// The meter of a stream holds memory for the largest message, because the stream's buffers keep their capacity.
#[derive(Clone, Debug)]
pub(crate) struct BodyMeter(Arc<Mutex<MeteredBytes>>);

#[derive(Debug)]
struct MeteredBytes {
    budgets: BodyMemory,
    /// The bytes received of the current message.
    count: usize,
    held_kib: usize,
    permits: Vec<OwnedSemaphorePermit>,
    /// The memory for the responses that are not encoded yet.
    reservations: Vec<Reservation>,
}

impl MeteredBytes {
    fn hold_at_least(&mut self, bytes: usize) -> Result<(), BodyMemoryExhausted> {
        let kib = (bytes >> 10).saturating_sub(self.held_kib);
        if kib > 0 {
            self.permits.extend(self.budgets.try_acquire_kib(kib)?);
            self.held_kib += kib;
        }
        Ok(())
    }
}

impl BodyMeter {
    fn lock(&self) -> MutexGuard<'_, MeteredBytes> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts further bytes. It does not wait for memory, because incomplete bodies would wait for each other.
    pub(crate) fn add(&self, bytes: usize) -> Result<(), BodyMemoryExhausted> {
        let mut metered = self.lock();
        let count = metered.count + bytes;
        metered.count = count;
        metered.hold_at_least(count)
    }

    /// Holds memory for a request of this many bytes after decompression, or for a response that cannot wait.
    pub(crate) fn hold_at_least(&self, bytes: usize) -> Result<(), BodyMemoryExhausted> {
        self.lock().hold_at_least(bytes)
    }

    /// Starts counting the next message, which reuses the memory that the meter holds.
    pub(crate) fn end_message(&self) {
        self.lock().count = 0;
    }

    /// Keeps the memory for a response until the response is encoded.
    pub(crate) fn add_reservation(&self, reservation: Reservation) {
        self.lock().reservations.push(reservation);
    }

    /// Moves the reservations to the encoded responses of a stream.
    pub(crate) fn attach_reservations(&self, encoded: Bytes) -> Bytes {
        let reservations = std::mem::take(&mut self.lock().reservations);
        if reservations.is_empty() { encoded } else { with_guard(encoded, reservations) }
    }

    /// Holds memory for a call's only response until it is dropped. Without a reservation, it counts like a request.
    pub(crate) fn attach(self, encoded: Bytes) -> Result<Bytes, BodyMemoryExhausted> {
        if let Some(reservation) = self.lock().reservations.pop() {
            return Ok(reservation.attach(encoded));
        }
        self.hold_at_least(encoded.len())?;
        Ok(if encoded.len() < 1 << 10 { encoded } else { with_guard(encoded, self) })
    }
}

impl BodyMemory {
    /// Creates the gateway's budget. Its own user may use all of it.
    pub(crate) fn for_gateway() -> Self {
        Self {
            user_budget: Arc::new(Semaphore::new(BODIES_KIB_MAX)),
            gateway_budget: Arc::new(Semaphore::new(BODIES_KIB_MAX)),
            user_kib_max: BODIES_KIB_MAX,
        }
    }

    /// Creates a share of the gateway's budget for another user.
    pub(crate) fn for_user(&self) -> Self {
        Self {
            user_budget: Arc::new(Semaphore::new(BODIES_KIB_PER_USER)),
            gateway_budget: Arc::clone(&self.gateway_budget),
            user_kib_max: BODIES_KIB_PER_USER,
        }
    }

    pub(super) fn try_acquire_kib(
        &self,
        kib: usize,
    ) -> Result<[OwnedSemaphorePermit; 2], BodyMemoryExhausted> {
        let acquire = |budget: &Arc<Semaphore>| {
            Arc::clone(budget).try_acquire_many_owned(kib as u32).or(Err(BodyMemoryExhausted))
        };
        Ok([acquire(&self.user_budget)?, acquire(&self.gateway_budget)?])
    }

    /// Waits for the user's budget first, so that a user beyond its share does not queue ahead of the others.
    pub(super) async fn acquire_kib(&self, kib: usize) -> [OwnedSemaphorePermit; 2] {
        let own = Arc::clone(&self.user_budget).acquire_many_owned(kib as u32).await;
        let shared = Arc::clone(&self.gateway_budget).acquire_many_owned(kib as u32).await;
        [own, shared].map(|permit| permit.expect("the semaphore is never closed"))
    }

    pub(crate) fn meter(&self) -> BodyMeter {
        let metered = MeteredBytes {
            budgets: self.clone(),
            count: 0,
            held_kib: 0,
            permits: Vec::new(),
            reservations: Vec::new(),
        };
        BodyMeter(Arc::new(Mutex::new(metered)))
    }

    /// Reads a request body. The caller holds the returned memory permits until it has responded.
    ///
    /// # Errors
    /// 408 if the body is late, 413 if it is too large, 415 if it is compressed, and 503 if no memory becomes free.
    pub(crate) async fn read_body(
        &self,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<(Bytes, [OwnedSemaphorePermit; 2]), HttpError> {
        let permits = self.acquire(headers).await?;
        let body = read_to_end(body).await?;
        let coding = headers.get(header::CONTENT_ENCODING).map(HeaderValue::as_bytes);
        let Some(coding) = coding.filter(|coding| !coding.eq_ignore_ascii_case(b"identity")) else {
            return Ok((body, permits));
        };

        let text = format!(
            "request rejected: compressed bodies are not supported (Content-Encoding: {}). Send the body uncompressed",
            coding.escape_ascii()
        );
        Err(HttpError::new(415, text).with_header("accept-encoding", "identity"))
    }

    /// Acquires memory for a request body, from the user's budget and from the global one.
    async fn acquire(&self, headers: &HeaderMap) -> Result<[OwnedSemaphorePermit; 2], HttpError> {
        let length =
            headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let kib = length.unwrap_or(BODY_BYTES_MAX).min(BODY_BYTES_MAX) / 1024 + 1;
        let permits = timeout(BODY_MEMORY_TIMEOUT, self.acquire_kib(kib)).await;
        permits.map_err(|_| HttpError::unavailable(BodyMemoryExhausted.to_string()))
    }
}

/// Reads a body to its end.
///
/// # Errors
/// Returns 413 if the body is too large, and 408 if it does not arrive in time.
async fn read_to_end(mut body: Body) -> Result<Bytes, HttpError> {
    let mut parts = Vec::new();
    let mut bytes = 0;
    let collect = async {
        while let Some(frame) = body.frame().await {
            let frame = frame
                .map_err(|error| HttpError::malformed(format!("the request body is incomplete: {error}")))?;
            let Ok(data) = frame.into_data() else { continue };
            bytes += data.len();

            // Drain an oversized body. Most clients send the whole request before they read the response, and would
            // otherwise see a connection error instead of the 413.
            if bytes <= BODY_BYTES_MAX {
                parts.push(data);
            } else if bytes <= DISCARD_BYTES_MAX {
                parts.clear();
            } else {
                break;
            }
        }
        Ok::<_, HttpError>(())
    };

    let timed_out = |_| {
        let text = format!("the request body was not received within {} s", BODY_TIMEOUT.as_secs());
        HttpError::new(408, text).with_header("connection", "close")
    };
    timeout(BODY_TIMEOUT, collect).await.map_err(timed_out)??;
    if bytes > BODY_BYTES_MAX {
        let text = format!(
            "the request body exceeds the limit of {BODY_BYTES_MAX} bytes: split the messages across several requests"
        );
        return Err(HttpError::new(413, text));
    }
    Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    /// Uses tokio's paused clock, which advances automatically when all tasks are idle, so the test does not really
    /// wait.
    #[tokio::test(start_paused = true)]
    async fn stalled_body_times_out_with_408() {
        let some = stream::iter([Ok::<_, std::io::Error>(Bytes::from_static(b"some"))]);
        let endless = Body::from_stream(futures_util::StreamExt::chain(some, stream::pending()));
        assert_eq!(read_to_end(endless).await.unwrap_err().status(), 408);
    }
}
