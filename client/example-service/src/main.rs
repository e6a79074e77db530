//! Runs one replica of the shop until SIGTERM or Ctrl-C. Start `sequor dev` in the same directory first.
//!
//! ```text
//! cargo run -p shop -- replica-1 127.0.0.1:8001
//! curl -X PUT localhost:8001/orders/cart-7 --json '{"item":"tea","cents":350}'
//! sequor tail --topic shop/invoices
//! ```

use sequor_client::{Client, Config};
use tokio::{
    net::TcpListener,
    signal::{
        ctrl_c,
        unix::{SignalKind, signal},
    },
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [replica, address] = &arguments[..] else { return Err("usage: shop REPLICA ADDRESS".into()) };
    let client = Client::connect(&Config::find()?).await?;

    let mut terminate = signal(SignalKind::terminate())?;
    let shutdown = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = ctrl_c() => {}
        }
    };

    let listener = TcpListener::bind(address).await?;
    println!("listening on {}", listener.local_addr()?);
    let served = shop::serve(&client, replica, listener, shutdown).await;
    // Each acknowledged order is durable already, so only the client's sessions are left to end.
    client.close_without_flush().await;
    Ok(served?)
}
