//! A test that has a cluster to itself, in this process, and a client of it.

use std::{rc::Rc, time::Duration};

use sequor_broker::testing::Cluster;
use sequor_client::Client;
use tokio::time::timeout;

/// No test takes longer, whatever hangs.
const TEST_TIMEOUT: Duration = Duration::from_secs(240);

/// Runs a test that starts its cluster itself. The brokers have threads of their own.
pub(crate) fn in_time(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { timeout(TEST_TIMEOUT, test).await.expect("the test hangs") });
}

pub(crate) fn run<F: Future<Output = ()>>(brokers: u64, test: impl FnOnce(Rc<Cluster>, Client) -> F) {
    in_time(async {
        let cluster = Rc::new(Cluster::start(brokers).await.unwrap());
        test(Rc::clone(&cluster), connect(&cluster).await).await;
    });
}

/// One more client.
pub(crate) async fn connect(cluster: &Cluster) -> Client {
    Client::connect(&cluster.client_config()).await.unwrap()
}
