//! Locks with several slots: the number of holders, which waiters are woken, and the cost of waking them.

use std::{cell::Cell, rc::Rc, time::Duration};

use sequor_broker::testing::Cluster;
use sequor_client::{Client, Lock, protocol::BrokerId};
use tokio::{
    sync::Barrier,
    task::{JoinSet, LocalSet, yield_now},
};

use crate::harness::with_cluster;

/// Waits until a lock has `length` holders and waiters.
async fn wait_for_queue_length(client: &Client, name: &str, length: usize) {
    while client.locks().entries(name).await.unwrap().len() != length {
        yield_now().await;
    }
}

/// Queues `waiters` on a held semaphore, and lets them acquire it in turn. Returns the bytes that the broker sent
/// meanwhile.
async fn handover_bytes(client: &Client, name: &'static str, slots: usize, waiters: usize) -> u64 {
    let sent = async || {
        let report = client.cluster().status(BrokerId(1), Duration::from_secs(10)).await.unwrap();
        report.status.counters.bytes_sent
    };
    let mut held = Vec::new();
    for _ in 0..slots {
        held.push(client.lock(name).slots(slots).acquire().await.unwrap());
    }

    let mut waiting = JoinSet::new();
    for _ in 0..waiters {
        let builder = client.lock(name).slots(slots);
        waiting.spawn(async move {
            builder.acquire().await?.release().await.map_err(sequor_client::LockError::from)
        });
    }

    wait_for_queue_length(client, name, slots + waiters).await;
    let before = sent().await;
    for lock in held {
        lock.release().await.unwrap();
    }

    while let Some(done) = waiting.join_next().await {
        done.unwrap().unwrap();
    }
    sent().await - before
}

#[test]
fn free_slot_wakes_one_waiter_not_all() {
    with_cluster(1, |_cluster, client| async move {
        let one = handover_bytes(&client, "one", 1, 40).await;
        let three = handover_bytes(&client, "three", 3, 40).await;
        assert!(three < 8 * one, "the broker sent {one} bytes for one slot, and {three} for three");
    });
}

#[test]
fn remaining_waiters_acquire_when_others_leave_and_all_holders_release_at_once() {
    const SLOTS: usize = 3;
    /// Number of waiters. After every third one has left, the remaining number is a multiple of `SLOTS`.
    const WAITERS: usize = 22;

    with_cluster(1, |_cluster: Rc<Cluster>, client| async move {
        let holders = Rc::new(Cell::new(0));
        let all_slots = Rc::new(Barrier::new(SLOTS));
        let mut first = Vec::new();
        for _ in 0..SLOTS {
            first.push(client.lock("s").slots(SLOTS).acquire().await.unwrap());
        }

        let local = LocalSet::new();
        let mut waiting = Vec::new();
        for number in 0..WAITERS {
            let client = client.clone();
            let holders = Rc::clone(&holders);
            let all_slots = Rc::clone(&all_slots);
            let task = local.spawn_local(async move {
                let lock: Lock = client.lock("s").slots(SLOTS).acquire().await.unwrap();
                holders.set(holders.get() + 1);
                assert!(holders.get() <= SLOTS);
                // No holder continues before all slots are taken.
                all_slots.wait().await;
                holders.set(holders.get() - 1);
                lock.release().await.unwrap();
            });
            waiting.push((number, task));
        }

        local
            .run_until(async {
                wait_for_queue_length(&client, "s", SLOTS + WAITERS).await;
                // Every third waiter leaves from the middle of the queue, while all holders release at the same time.
                let (left, stay): (Vec<_>, Vec<_>) =
                    waiting.into_iter().partition(|(number, _)| number % 3 == 1);
                let released = first
                    .into_iter()
                    .map(|lock| tokio::spawn(async move { lock.release().await }))
                    .collect::<Vec<_>>();
                left.iter().for_each(|(_, task)| task.abort());
                for released in released {
                    released.await.unwrap().unwrap();
                }

                for (_, task) in stay {
                    task.await.unwrap();
                }
            })
            .await;
    });
}
