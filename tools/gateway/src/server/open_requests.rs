//! The limit on the concurrent HTTP/2 requests of all connections.
//!
//! A request counts against the share of its connection's user until the transport has dropped its response. One
//! request per connection is free, so that a new connection can always authenticate.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use axum::body::Body;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};

use super::{
    response_memory::with_guard,
    shared_limit::{Owner, ShareExceeded, SharePermit, SharedLimit},
};

/// Maximum number of concurrent requests of all connections, beyond the first of each.
const OPEN_REQUESTS_MAX: usize = 50_000;

/// Returns the limit that the connections of a gateway share.
pub(crate) fn shared_request_limit() -> Arc<SharedLimit> {
    SharedLimit::new("concurrent requests", OPEN_REQUESTS_MAX)
}

/// Counts the requests of one connection.
#[derive(Debug)]
pub(super) struct OpenRequests {
    limit: Arc<SharedLimit>,
    /// The free request holds a clone.
    free_slot: Arc<()>,
}

/// The right of one request to stay open.
#[derive(Clone, Debug)]
pub(super) enum RequestPermit {
    Free { _slot: Arc<()> },
    Shared { _permit: Arc<SharePermit> },
}

impl OpenRequests {
    pub(super) fn new(limit: Arc<SharedLimit>) -> Self {
        Self { limit, free_slot: Arc::default() }
    }

    /// # Errors
    /// Fails if the connection's free request is open, and its user holds its whole share.
    pub(super) fn admit(&self, owner: impl FnOnce() -> Owner) -> Result<RequestPermit, ShareExceeded> {
        if Arc::strong_count(&self.free_slot) == 1 {
            return Ok(RequestPermit::Free { _slot: Arc::clone(&self.free_slot) });
        }
        Ok(RequestPermit::Shared { _permit: Arc::new(self.limit.acquire(owner(), 1)?) })
    }
}

impl RequestPermit {
    /// Returns the same body, which holds the permit as long as any of its bytes are in memory.
    pub(super) fn attach(self, body: Body) -> Body {
        Body::new(CountedBody { body, permit: self })
    }
}

struct CountedBody {
    body: Body,
    permit: RequestPermit,
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let next = Pin::new(&mut self.body).poll_frame(context);
        next.map_ok(|frame| frame.map_data(|data| with_guard(data, self.permit.clone())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    async fn one_user_cannot_take_all_requests() {
        let limit = shared_request_limit();
        let [first, second, other] = [(); 3].map(|()| OpenRequests::new(Arc::clone(&limit)));
        let admit = |connection: &OpenRequests, user: &str| connection.admit(|| Some(user.into())).ok();
        let mut held: Vec<_> = std::iter::from_fn(|| admit(&first, "shop")).collect();
        assert_eq!(held.len(), 1 + OPEN_REQUESTS_MAX / 8 * 7);
        let admitted = [(); 2].map(|()| admit(&second, "shop"));
        assert_eq!(admitted.each_ref().map(Option::is_some), [true, false]);
        assert!([(); 2].map(|()| admit(&other, "ops")).iter().all(Option::is_some));

        let unsent = held.pop().unwrap().attach("response".into()).frame().await;
        assert!(admit(&second, "shop").is_none());
        drop(unsent);
        assert!(admit(&second, "shop").is_some());
    }
}
