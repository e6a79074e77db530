//! Handles the parts of one request concurrently, so that they share round trips and syncs.

use futures_util::{StreamExt as _, stream};

/// Maximum number of parts of a request that are in flight to the brokers.
const PARTS_IN_FLIGHT_MAX: usize = 64;

/// Returns the results of `handle` for all parts, in order.
pub(super) async fn map_concurrently<P, F: Future>(
    parts: Vec<P>,
    handle: impl FnMut(P) -> F,
) -> Vec<F::Output> {
    stream::iter(parts).map(handle).buffered(PARTS_IN_FLIGHT_MAX).collect().await
}
