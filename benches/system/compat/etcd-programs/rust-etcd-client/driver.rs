//! Exercises the Rust `etcd-client` crate: put, txn and get in each round, with a watch and a Lock service lock that
//! are held throughout.
use std::time::Duration;

use etcd_client::{Client, Compare, CompareOp, LockOptions, Txn, TxnOp, WatchStream};
use tokio::time::{sleep, timeout};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
const KEY: &str = "rust/key";
const RENEWAL_PAUSE: Duration = Duration::from_secs(2);
const LOCK: &str = "rust/lock";

fn check(holds: bool, otherwise: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}

async fn watch(etcd: &mut Client) -> Result<WatchStream> {
    let mut changes = etcd.watch(KEY, None).await?;
    check(changes.message().await?.is_some_and(|it| it.created()), "no watch")?;
    Ok(changes)
}

async fn round(etcd: &mut Client, changes: &mut WatchStream, lease: i64, name: &str) -> Result<&'static str> {
    // The library neither retries calls nor resumes watches.
    while etcd.get(KEY, None).await.is_err() {
        sleep(Duration::from_millis(200)).await;
    }

    let mut line = "ok";
    if let Ok(message) = timeout(Duration::from_millis(500), changes.message()).await {
        check(!matches!(message, Ok(Some(_))), "the watch delivered an unexpected message")?;
        *changes = watch(etcd).await?;
        line = "ok, after a new watch";
    }

    etcd.put(KEY, "draft", None).await?;
    let txn = Txn::new().when([Compare::value(KEY, CompareOp::Equal, "draft")]);
    check(etcd.txn(txn.and_then([TxnOp::put(KEY, name, None)])).await?.succeeded(), "the txn failed")?;
    check(etcd.get(KEY, None).await?.kvs()[0].value_str()? == name, "a wrong value")?;

    let mut seen = Vec::new();
    while seen.len() < 2 {
        let message = changes.message().await?.ok_or("the watch has ended")?;
        seen.extend(message.events().iter().filter_map(|it| it.kv()).map(|it| it.value().to_vec()));
    }

    check(seen == [b"draft", name.as_bytes()], "the watch delivered unexpected events")?;
    check(etcd.lease_time_to_live(lease, None).await?.ttl() > 0, "the lease is lost")?;
    check(
        timeout(Duration::from_secs(2), etcd.lock(LOCK, None)).await.is_err(),
        "a second lock request did not block",
    )?;
    Ok(line)
}

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = std::env::var("ETCD_ENDPOINTS")?;
    let mut etcd = Client::connect(endpoints.split(',').collect::<Vec<_>>(), None).await?;
    let mut changes = watch(&mut etcd).await?;
    let lease = etcd.lease_grant(30, None).await?.id();
    etcd.lock(LOCK, Some(LockOptions::new().with_lease(lease))).await?;

    let mut lease_client = etcd.clone();
    tokio::spawn(async move {
        loop {
            // Opening the stream renews the lease once.
            let _ = timeout(Duration::from_secs(5), lease_client.lease_keep_alive(lease)).await;
            sleep(RENEWAL_PAUSE).await;
        }
    });

    for name in std::io::stdin().lines() {
        match timeout(Duration::from_secs(60), round(&mut etcd, &mut changes, lease, &name?)).await {
            Ok(Ok(line)) => println!("{line}"),
            Ok(Err(error)) => println!("{error}"),
            Err(_) => println!("timed out"),
        }
    }
    Ok(())
}
