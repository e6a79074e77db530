//! A shop that runs as several replicas. Each order is recorded once and billed once, whichever process is killed.
//!
//! ```text
//!   PUT /orders/CART ──► any replica ──► topic shop/orders ──► one replica ──► topic shop/invoices
//! ```
//!
//! `accounts.rs` adds event-sourced customer accounts.

mod accounts;

use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::put,
};
use futures_util::{FutureExt as _, TryFutureExt as _};
use sequor_client::{
    AppendError, BatchPushError, Client, Compare, HandlerError, HandlerLoopError, IdAllocator,
    IdSequenceError, Kv, KvError, Op, OpenProducerError, Producer, Record, TailRecord, Transaction,
};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

const ORDERS: &str = "shop/orders";
const INVOICES: &str = "shop/invoices";

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Purchase {
    item: String,
    cents: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct Order {
    id: u64,
    purchase: Purchase,
}

#[derive(Debug, Serialize)]
struct Invoice {
    /// Invoice numbers have no gaps, unlike order ids.
    number: u64,
    order: u64,
    cents: u64,
}

/// The reason why a request or the whole replica has failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ShopError {
    #[error("this cart was already ordered with other content")]
    CartReused,
    #[error("the account has too little credit, or this booking has another amount")]
    BookingRejected,
    #[error("cannot load the account")]
    Load(#[from] sequor_client::LoadTopicError),
    #[error("too many requests change this account at once")]
    Contended(#[from] sequor_client::CallError),
    #[error("the order is too large")]
    TooLarge(#[from] BatchPushError),
    #[error("cannot allocate an order id")]
    Ids(#[from] IdSequenceError),
    #[error("cannot open the replica's producer")]
    Open(#[from] OpenProducerError),
    #[error("the order may not be recorded")]
    Append(#[from] AppendError),
    #[error("cannot read the earlier order, or the booking may not be recorded")]
    Kv(#[from] KvError),
    #[error("a consumer has failed")]
    Consumer(#[from] HandlerLoopError),
    #[error("a stored value is not the expected JSON")]
    Json(#[from] serde_json::Error),
    #[error("cannot serve HTTP")]
    Io(#[from] std::io::Error),
}

impl IntoResponse for ShopError {
    fn into_response(self) -> Response {
        let status = match self {
            Self::CartReused | Self::BookingRejected => StatusCode::CONFLICT,
            Self::TooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            // The caller repeats its request, which is safe even if the outcome is unknown.
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        (status, self.to_string()).into_response()
    }
}

#[derive(Clone)]
struct Shop {
    producer: Producer,
    order_ids: IdAllocator,
    kv: Kv,
}

/// Takes and bills orders until `shutdown` completes. Each running replica needs its own name.
///
/// # Errors
///
/// Fails if a consumer stops for another reason than an outage. The replica then takes no more orders.
pub async fn serve(
    client: &Client,
    replica: &str,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> Result<(), ShopError> {
    let shop = Shop {
        // Opening a name fences its previous writer, which here is this replica before its restart.
        producer: client.producer(format!("shop/{replica}")).open().await?,
        order_ids: client.ids("shop/order").allocator(100),
        kv: client.kv(),
    };
    let routes = Router::new().route("/orders/{cart}", put(place_order)).with_state(shop);
    let routes = routes.merge(accounts::routes(client));

    let shutdown = shutdown.shared();
    let billing = client.consumer("shop-billing").topic(ORDERS).value(replica).handler_loop();
    let billing = billing.max_attempts(5).until(shutdown.clone()).run_with_state(bill).err_into();
    let credit = client.consumer("shop-credit").topic("account/*").value(replica).handler_loop();
    let credit = credit.until(shutdown.clone()).run_with_state(accounts::project_total_credit).err_into();
    let http =
        async { Ok::<_, ShopError>(axum::serve(listener, routes).with_graceful_shutdown(shutdown).await?) };
    tokio::try_join!(http, billing, credit)?;
    Ok(())
}

/// Records one order for each cart. A repeated request gets the first one's order, from any replica.
async fn place_order(
    State(shop): State<Shop>,
    Path(cart): Path<String>,
    Json(purchase): Json<Purchase>,
) -> Result<(StatusCode, Json<Order>), ShopError> {
    let order = Order { id: shop.order_ids.next().await?, purchase };
    let key = format!("shop/carts/{cart}");
    let record_once = Transaction::new()
        .when(Compare::absent(&key))
        .then(Op::put(&key, serde_json::to_vec(&order)?))
        .append(&Record::json(&order)?.with_topic(ORDERS).with_key(&cart))?;
    if shop.producer.transact(record_once).await?.failed_compare.is_none() {
        return Ok((StatusCode::CREATED, Json(order)));
    }

    let stored = shop.kv.get(&key).await?.and_then(|item| item.value).unwrap_or_default();
    let first: Order = serde_json::from_slice(&stored)?;
    if first.purchase == order.purchase {
        Ok((StatusCode::OK, Json(first)))
    } else {
        Err(ShopError::CartReused)
    }
}

/// Returns the invoice of an order. One transaction writes it, the last invoice number and the consumer offset.
async fn bill(record: TailRecord, last_number: u64) -> Result<([Record; 1], u64), HandlerError> {
    let order: Order = record.json()?;
    let invoice = Invoice { number: last_number + 1, order: order.id, cents: order.purchase.cents };
    Ok(([Record::json(&invoice)?.with_topic(INVOICES)], invoice.number))
}
