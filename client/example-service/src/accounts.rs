//! Event-sourced customer accounts. Each account is a topic, and one consumer group reads them all.
//!
//! ```text
//!   PUT /accounts/ID/BOOKING ──► any replica ──► topic account/ID ──► one replica ──► topic shop/credit
//! ```
//!
//! The events are the only state of an account, so run `sequor retention set forever --topic 'account/*'` once.

use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    routing::put,
};
use sequor_client::{CasBackoff, Client, HandlerError, Record, TailRecord, Transaction};
use serde::{Deserialize, Serialize};

use crate::ShopError;

const TOTAL_CREDIT: &str = "shop/credit";

/// The event: a deposit, or a withdrawal if `cents` is negative.
#[derive(Debug, Serialize, Deserialize)]
struct Booking {
    id: String,
    cents: i32,
}

pub(crate) fn routes(client: &Client) -> Router {
    Router::new().route("/accounts/{account}/{booking}", put(book)).with_state(client.clone())
}

/// Appends a booking once, unless it would overdraw the account.
async fn book(
    State(client): State<Client>,
    Path((account, id)): Path<(u64, String)>,
    Json(cents): Json<i32>,
) -> Result<StatusCode, ShopError> {
    let topic = format!("account/{account}");
    let booking = Booking { id, cents };
    let event = Record::json(&booking)?.with_topic(topic.as_str());
    let mut backoff = CasBackoff::new(&client);
    loop {
        let account = client.load_topic(&topic).await?;
        let history: Vec<Booking> = account.records.iter().map(TailRecord::json).collect::<Result<_, _>>()?;
        // The ids make it safe to repeat a request whose outcome is unknown.
        if let Some(earlier) = history.iter().find(|earlier| earlier.id == booking.id) {
            return if earlier.cents == cents { Ok(StatusCode::OK) } else { Err(ShopError::BookingRejected) };
        }
        let balance: i64 = history.iter().map(|earlier| i64::from(earlier.cents)).sum();
        if balance + i64::from(cents) < 0 {
            return Err(ShopError::BookingRejected);
        }

        let append = Transaction::new().when(account.unchanged()).append(&event)?;
        if client.kv().transact(append).await?.failed_compare.is_none() {
            return Ok(StatusCode::CREATED);
        }
        // Another request has changed the account, so the decision is made again.
        backoff.sleep_after_conflict().await?;
    }
}

/// The projection: publishes the sum of all balances. It also gets the events of accounts that are opened later.
pub(crate) async fn project_total_credit(
    event: TailRecord,
    total: i64,
) -> Result<([Record; 1], i64), HandlerError> {
    let total = total + i64::from(event.json::<Booking>()?.cents);
    Ok(([Record::json(&total)?.with_topic(TOTAL_CREDIT)], total))
}
