//! Two replicas of the shop, on a cluster in the test's own process.

use std::{error::Error, net::SocketAddr};

use futures_util::FutureExt as _;
use sequor_broker::testing::Cluster;
use sequor_client::Client;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    task::JoinHandle,
};

type TestResult<T = ()> = Result<T, Box<dyn Error>>;

struct Replica {
    address: SocketAddr,
    shutdown: oneshot::Sender<()>,
    task: JoinHandle<Result<(), shop::ShopError>>,
}

impl Replica {
    async fn start(cluster: &Cluster, name: &'static str) -> TestResult<Self> {
        let client = Client::connect(&cluster.client_config()).await?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let (shutdown, signal) = oneshot::channel();
        let task = tokio::spawn(async move { shop::serve(&client, name, listener, signal.map(drop)).await });
        Ok(Self { address, shutdown, task })
    }

    async fn order(&self, cart: &str, cents: u64) -> TestResult<u16> {
        self.put(&format!("/orders/{cart}"), json!({ "item": "tea", "cents": cents })).await
    }

    /// Returns the HTTP status.
    async fn put(&self, path: &str, body: Value) -> TestResult<u16> {
        let body = body.to_string();
        let headers = format!("content-type: application/json\r\ncontent-length: {}\r\n", body.len());
        let mut stream = TcpStream::connect(self.address).await?;
        stream.write_all(format!("PUT {path} HTTP/1.0\r\n{headers}\r\n{body}").as_bytes()).await?;

        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        Ok(response.split(' ').nth(1).ok_or("the response has no status")?.parse()?)
    }

    async fn stop(self) -> TestResult {
        drop(self.shutdown);
        Ok(self.task.await??)
    }
}

#[tokio::test]
async fn repeated_order_is_billed_once_across_a_leader_crash_and_a_shutdown() -> TestResult {
    let cluster = Cluster::start(3).await?;
    let first = Replica::start(&cluster, "first").await?;
    assert_eq!(first.order("cart-1", 350).await?, 201);

    let second = Replica::start(&cluster, "second").await?;
    cluster.kill(cluster.leader().await?).await?;
    assert_eq!(second.order("cart-1", 350).await?, 200);
    assert_eq!(second.order("cart-1", 999).await?, 409);
    first.stop().await?;
    assert_eq!(second.order("cart-2", 420).await?, 201);

    let client = Client::connect(&cluster.client_config()).await?;
    let mut invoices = client.tail_topic("shop/invoices", 0).await?;
    for (number, cents) in [(1, 350), (2, 420)] {
        let invoice: Value = invoices.recv().await?.json()?;
        assert_eq!([&invoice["number"], &invoice["cents"]], [number, cents]);
    }
    second.stop().await
}

#[tokio::test]
async fn concurrent_withdrawals_do_not_overdraw_an_account_and_the_projection_sums_all_accounts() -> TestResult
{
    let cluster = Cluster::start(1).await?;
    let first = Replica::start(&cluster, "first").await?;
    let second = Replica::start(&cluster, "second").await?;
    assert_eq!(first.put("/accounts/1/deposit", json!(100)).await?, 201);
    assert_eq!(second.put("/accounts/1/deposit", json!(100)).await?, 200);

    let statuses =
        tokio::try_join!(first.put("/accounts/1/a", json!(-70)), second.put("/accounts/1/b", json!(-70)))?;
    assert!(matches!(statuses, (201, 409) | (409, 201)), "{statuses:?}");
    first.stop().await?;
    assert_eq!(second.put("/accounts/2/deposit", json!(1000)).await?, 201);

    let client = Client::connect(&cluster.client_config()).await?;
    let mut totals = client.tail_topic("shop/credit", 0).await?;
    let mut total = 0;
    while total < 500 {
        total = totals.recv().await?.json::<i64>()?;
    }
    assert_eq!(total, 1030);
    second.stop().await
}
