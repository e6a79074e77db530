//! Simulation tests of clients that are frozen or disconnected for longer than the TTLs of their sessions and leases.

use std::{num::NonZeroU32, pin::pin, time::Duration};

use sequor_client::{
    ConsumerError, LockError,
    protocol::{FenceScope, Rejection},
};
use sequor_jobs::{HostIdentity, JobsExt};
use sequor_sim::simulate;
use tokio::time::{sleep, timeout};

use crate::outages::{Outage, for_each_outage};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn waiter_acquires_the_lock_after_any_outage() {
    for_each_outage(async |cluster, outage, duration| {
        let held = cluster.client().await.unwrap().lock("nightly").ttl(HOUR).acquire().await.unwrap();
        let process = cluster.process();
        let client = process.client().await.unwrap();
        let waiters = [SECOND, HOUR].map(|ttl| process.spawn(client.lock("nightly").ttl(ttl).acquire()));
        sleep(SECOND).await;
        outage.inject_for(duration, &cluster, &process).await;
        held.release().await.unwrap();

        let assert_acquires = async |waiter: tokio::task::JoinHandle<
            Result<sequor_client::Lock, LockError>,
        >| {
            let lock =
                waiter.await.unwrap().unwrap_or_else(|error| panic!("{outage:?}, {duration:?}: {error:?}"));
            assert!(lock.lease().remaining() > Duration::ZERO);
        };
        let [short, long] = waiters.map(assert_acquires);
        timeout(20 * SECOND, async { tokio::join!(short, long) }).await.unwrap();
    });
}

#[test]
fn acquire_that_starts_during_an_outage_keeps_waiting() {
    for_each_outage(async |cluster, outage, duration| {
        let process = cluster.process();
        let client = process.client().await.unwrap();
        let waiter = process.spawn(async move {
            sleep(SECOND).await;
            client.lock("nightly").acquire().await
        });
        outage.inject_for(duration, &cluster, &process).await;
        waiter.await.unwrap().unwrap_or_else(|error| panic!("{outage:?}, {duration:?}: {error:?}"));
    });
}

#[test]
fn reboot_lock_waiter_keeps_waiting_through_an_outage() {
    for_each_outage(async |cluster, outage, duration| {
        let machine = |name: &str| HostIdentity { name: name.into(), id: String::new() };
        let fleet = cluster.client().await.unwrap().reboot_lock("web");
        fleet.acquire(&machine("one"), 1, None).await.unwrap();
        let process = cluster.process();
        let own = process.client().await.unwrap().reboot_lock("web");
        let two = machine("two");
        let waiter = process.spawn(async move { own.acquire(&two, 1, None).await });
        sleep(SECOND).await;
        outage.inject_for(duration, &cluster, &process).await;
        assert!(fleet.release(&machine("one")).await.unwrap());
        waiter.await.unwrap().unwrap_or_else(|error| panic!("{outage:?}, {duration:?}: {error:?}"));
    });
}

#[test]
fn delayed_reboot_lock_release_keeps_the_slot_of_another_host_with_the_same_name() {
    simulate(1, 1, async |cluster| {
        let [old, new] = ["old", "new"].map(|id| HostIdentity { name: "web-1".into(), id: id.into() });
        let fleet = cluster.client().await.unwrap().reboot_lock("web");
        fleet.acquire(&old, 1, None).await.unwrap();
        // The release sends its read, and is not polled again until the slot has changed hands.
        let mut release = pin!(fleet.release(&old));
        timeout(Duration::ZERO, &mut release).await.unwrap_err();
        sleep(SECOND).await;
        assert!(fleet.force_release("web-1").await.unwrap());
        fleet.acquire(&new, 1, None).await.unwrap();
        assert!(!release.await.unwrap());
        assert_eq!(fleet.holders().await.unwrap()[0].host, new);
    });
}

#[test]
fn first_write_after_an_outage_is_applied_once() {
    for_each_outage(async |cluster, outage, duration| {
        let process = cluster.process();
        let kv = process.client().await.unwrap().kv();
        // The second write opens a session.
        assert_eq!((kv.add("n", 1).await.unwrap(), kv.add("n", 1).await.unwrap()), (1, 2));
        outage.inject_for(duration, &cluster, &process).await;
        assert_eq!(kv.add("n", 1).await.unwrap(), 3, "{outage:?}, {duration:?}");
    });
}

/// Log time stands still while no broker runs, but the client's clock keeps advancing.
#[test]
fn sessionless_write_succeeds_after_the_brokers_were_down_for_an_hour() {
    simulate(1, 1, async |cluster| {
        let process = cluster.process();
        let client = process.client().await.unwrap();
        let writer = process.spawn(async move {
            sleep(HOUR - 5 * SECOND).await;
            client.kv().add("n", 1).await
        });
        Outage::BrokersStopped.inject_for(HOUR, &cluster, &process).await;
        assert_eq!(writer.await.unwrap().unwrap(), 1);
    });
}

#[test]
fn write_waiting_for_a_new_session_does_not_use_a_later_fencing_token() {
    simulate(1, 1, async |cluster| {
        let process = cluster.process();
        let client = process.client().await.unwrap();
        let other = cluster.client().await.unwrap();
        let scope = || FenceScope::Prefix("work/".into());
        let lock = client.lock("work").fence(scope()).acquire().await.unwrap();
        process.cut_off();
        sleep(40 * SECOND).await;

        let kv = lock.kv().clone();
        let late = process.spawn(async move { kv.put("work/state", "old").await });
        let newer = other.lock("work").fence(scope()).acquire().await.unwrap();
        newer.kv().put("work/state", "new").await.unwrap();
        client.add_fencing_token(newer.token()).await.unwrap();
        process.reconnect();
        let rejected = late.await.unwrap().unwrap_err();
        assert!(matches!(rejected.rejection(), Some(Rejection::FencingTokenRequired { .. })), "{rejected:?}");
    });
}

#[test]
fn dead_waiters_block_a_free_lock_for_seconds_not_for_their_ttl() {
    for slots in [1, 2] {
        simulate(1, 1, async |cluster| {
            let client = cluster.client().await.unwrap();
            let dead = cluster.process();
            let mut held = Vec::new();
            for _ in 0..slots {
                held.push(client.lock("nightly").slots(slots).acquire().await.unwrap());
            }

            let waiting = dead.client().await.unwrap().lock("nightly").slots(slots).ttl(HOUR);
            (0..5).for_each(|_| drop(dead.spawn(waiting.clone().acquire())));
            sleep(SECOND).await;
            assert_eq!(client.locks().entries("nightly").await.unwrap().len(), slots + 5);

            dead.freeze();
            drop(held);
            let next =
                client.lock("nightly").slots(slots).ttl(HOUR).wait(4 * SECOND).acquire().await.unwrap();

            // The new holder keeps the lock with its long lease.
            sleep(10 * SECOND).await;
            assert_eq!(client.locks().holders("nightly").await.unwrap()[0].lease, next.lease().id());
        });
    }
}

#[test]
fn client_does_not_wait_for_a_lock_that_it_released_during_an_outage() {
    for_each_outage(async |cluster, outage, duration| {
        let process = cluster.process();
        let client = process.client().await.unwrap();
        let locks = ["dropped", "released"].map(|name| client.lock(name).ttl(HOUR));
        let dropped = locks[0].clone().acquire().await.unwrap();
        let released = locks[1].clone().acquire().await.unwrap();
        let again = process.spawn(async move {
            sleep(SECOND).await;
            drop(dropped);
            let _timed_out = timeout(SECOND, released.release()).await;
            for lock in locks {
                lock.acquire().await.unwrap();
            }
        });
        outage.inject_for(duration, &cluster, &process).await;
        timeout(20 * SECOND, again).await.unwrap_or_else(|_| panic!("{outage:?}, {duration:?}")).unwrap();
    });
}

#[test]
fn returning_member_does_not_revert_a_change_to_its_group() {
    simulate(1, 1, async |cluster| {
        let client = cluster.client().await.unwrap();
        let version = |group: &str, producer: &str| client.consumer(group).producer(producer).change_filter();
        let old = version("filtered", "a");
        old.clone().join().await.unwrap().leave().await.unwrap();
        version("filtered", "b").join().await.unwrap().leave().await.unwrap();
        assert!(matches!(old.join().await, Err(ConsumerError::Reconfigured)));

        let old = version("shared", "a");
        let [two, four] = [2, 4].map(|count| NonZeroU32::new(count).unwrap());
        for (member, partitions) in [(old.clone(), two), (version("shared", "a"), four)] {
            drop(member.join_partitioned(partitions).await.unwrap());
            sleep(SECOND).await;
        }
        assert!(matches!(old.join_partitioned(two).await, Err(ConsumerError::Reconfigured)));
        assert_eq!(client.groups().partitions("shared").await.unwrap().len(), 4);
    });
}

#[test]
fn late_response_does_not_delay_the_next_lease_renewal() {
    simulate(1, 1, |cluster| async move {
        let process = cluster.process();
        let ms = Duration::from_millis;
        let lease = process.client().await.unwrap().lease(10 * SECOND).await.unwrap();
        let all_outages = async {
            // The first renewal is sent after 3.3 s, and its response arrives after 6.5 s.
            for duration in [ms(3500), ms(2000)] {
                sleep(3 * SECOND).await;
                Outage::BrokersFrozen.inject_for(duration, &cluster, &process).await;
            }
            sleep(10 * SECOND).await;
        };

        tokio::select! {
            biased;
            () = lease.validity().lost_within(ms(2500)) => {
                panic!("the lease is about to expire, so a command under it would get SIGTERM")
            }
            () = all_outages => {}
        }
    });
}
