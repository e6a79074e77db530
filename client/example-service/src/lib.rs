//! A shop that runs as several replicas. Each order is recorded once and billed once, whichever process is killed.
//!
//! ```text
//!   PUT /orders/CART ──► any replica ──► topic shop/orders ──► one replica ──► topic shop/invoices
//! ```

use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::put,
};
use futures_util::FutureExt as _;
use sequor_client::{
    AppendError, BatchPushError, Client, Compare, Consumer, ConsumerError, IdAllocator, IdSequenceError, Kv,
    KvError, Op, OpenProducerError, Producer, Record, Transaction,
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
    #[error("the order is too large")]
    TooLarge(#[from] BatchPushError),
    #[error("cannot allocate an order id")]
    Ids(#[from] IdSequenceError),
    #[error("cannot open the replica's producer")]
    Open(#[from] OpenProducerError),
    #[error("the order may not be recorded")]
    Append(#[from] AppendError),
    #[error("cannot read the earlier order")]
    Kv(#[from] KvError),
    #[error("cannot bill orders")]
    Consumer(#[from] ConsumerError),
    #[error("a stored value is not the expected JSON")]
    Json(#[from] serde_json::Error),
    #[error("cannot serve HTTP")]
    Io(#[from] std::io::Error),
}

impl IntoResponse for ShopError {
    fn into_response(self) -> Response {
        let status = match self {
            Self::CartReused => StatusCode::CONFLICT,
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
/// Fails if billing stops for another reason than an outage. The replica then takes no more orders.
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

    let shutdown = shutdown.shared();
    let billing =
        client.consumer("shop-billing").topic(ORDERS).value(replica).run_until(shutdown.clone(), bill);
    let http = async { Ok(axum::serve(listener, routes).with_graceful_shutdown(shutdown).await?) };
    tokio::try_join!(http, billing)?;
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

/// Writes an invoice for each order. After a takeover or an outage, the function starts again at the last commit.
async fn bill(mut orders: Consumer) -> Result<(), ShopError> {
    let mut number = orders.state().map_or(Ok(1), |state| serde_json::from_slice(state))?;
    loop {
        let batch = orders.next_batch(500).await?;
        let mut invoices = Vec::new();
        for record in &batch {
            let order: Order = record.json()?;
            let invoice = Invoice { number, order: order.id, cents: order.purchase.cents };
            invoices.push(Record::json(&invoice)?.with_topic(INVOICES));
            number += 1;
        }

        // One transaction writes the invoices, the next invoice number and the consumer offset.
        orders.set_state(number.to_string());
        orders.commit_with(&batch, invoices).await?;
    }
}
