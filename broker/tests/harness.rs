//! Helpers that run a test with its own in-process cluster and a client.

use std::{
    pin::{Pin, pin},
    rc::Rc,
    time::Duration,
};

use sequor_broker::testing::Cluster;
use sequor_client::Client;
use tokio::time::timeout;

/// Timeout for a whole test.
const TEST_TIMEOUT: Duration = Duration::from_secs(240);

/// Runs a test that starts its own cluster, and fails it after `TEST_TIMEOUT`. The brokers have their own threads.
pub(crate) fn run_with_timeout(test: impl Future<Output = ()>) {
    run_pinned(pin!(test));
}

/// The non-generic part of `run_with_timeout`, so that the runtime is not compiled once for each test.
fn run_pinned(test: Pin<&mut dyn Future<Output = ()>>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { timeout(TEST_TIMEOUT, test).await.expect("the test hangs") });
}

pub(crate) fn with_cluster<F: Future<Output = ()>>(
    brokers: u64,
    test: impl FnOnce(Rc<Cluster>, Client) -> F,
) {
    run_with_timeout(async {
        let cluster = Rc::new(Cluster::start(brokers).await.unwrap());
        test(Rc::clone(&cluster), connect(&cluster).await).await;
    });
}

/// Connects another client.
pub(crate) async fn connect(cluster: &Cluster) -> Client {
    Client::connect(&cluster.client_config()).await.unwrap()
}
