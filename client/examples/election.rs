//! Leader election: only one process is active at a time. Start the program twice and kill the active process, and the
//! other one takes over. This leader writes keys; `orders.rs` has a leader that appends records.
//!
//! ```text
//! cargo run --example election -- 1
//! ```
//!
//! Run the example in two terminals. The argument is the lock's TTL in seconds: how long the standby waits for a dead
//! leader.

use std::{
    error::Error,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use sequor_client::{Client, Config, FenceScope, Op};
use tokio::time::sleep;

/// The key that holds the number and time of the last step.
const STATE: &str = "work/state";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let ttl = std::env::args().nth(1).ok_or("usage: election SECONDS")?;
    let client = Client::connect(&Config::find()?).await?;
    let kv = client.kv();
    println!("waiting to become the leader");
    let lock = client.lock("work").ttl(Duration::from_secs_f64(ttl.parse()?));
    let lock = lock.fence(FenceScope::Prefix("work/".into())).acquire().await?;

    // The fence guarantees that no other process has written this key since the lock was acquired.
    let state = kv.get(STATE).await?.and_then(|state| state.value).unwrap_or_default();
    let state = String::from_utf8_lossy(&state).into_owned();
    let (last, at_ms) = state.split_once(' ').unwrap_or(("0", "0"));
    let mut step: u64 = last.parse()?;
    if step > 0 {
        println!("took over after {} ms, after step {step}", now_ms() - at_ms.parse::<u128>()?);
    }
    loop {
        step += 1;
        let done = lock.transaction().then(Op::put(STATE, format!("{step} {}", now_ms())));
        if kv.transact(done).await?.failed_compare.is_some() {
            return Err("another process is the leader now".into());
        }
        println!("step {step}");
        sleep(Duration::from_millis(100)).await;
    }
}

fn now_ms() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()
}
