//! Simulation tests of `Client::once`: callers that race, fail, or are frozen in the middle of their task.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use sequor_broker::testing::simulate;
use sequor_client::durable_jobs::RunOnceError;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn concurrent_callers_get_one_result_despite_a_leader_crash() {
    for seed in 0..5 {
        simulate(seed, 3, |cluster| async move {
            let (runs, mut calls) = (Arc::new(AtomicU32::new(0)), Vec::new());
            for caller in 0..4 {
                let (client, runs) = (cluster.client().await.unwrap(), Arc::clone(&runs));
                calls.push(tokio::spawn(client.once("close").run(async move |_| {
                    sleep(SECOND).await;
                    match runs.fetch_add(1, Ordering::Relaxed) {
                        0 => Err("not this time"),
                        _ => Ok(format!("by {caller}")),
                    }
                })));
            }
            sleep(Duration::from_millis(400 * seed + 1)).await;
            cluster.kill_leader().await.unwrap();
            let mut done = Vec::new();
            for call in calls {
                match call.await.unwrap() {
                    Err(RunOnceError::Failed("not this time")) => {}
                    other => done.push(other.unwrap()),
                }
            }
            assert_eq!((done.len(), runs.load(Ordering::Relaxed)), (3, 2));
            assert!(done.iter().all(|each| each.result == done[0].result));
            assert_eq!(done.iter().filter(|each| each.finished_earlier_ms.is_none()).count(), 1);
        });
    }
}

#[test]
fn work_of_a_frozen_caller_is_interrupted_and_does_not_resume() {
    simulate(1, 1, |cluster| async move {
        let (process, client) = (cluster.process(), cluster.client().await.unwrap());
        let slow = process.client().await.unwrap().once("close").worker("the frozen one").run(async |_| {
            sleep(5 * SECOND).await;
            Err::<&str, _>("it has gone on")
        });
        let slow = process.spawn(slow);
        sleep(SECOND).await;
        process.freeze();
        let work = async |_| Ok::<_, &str>("second");
        let rejected = client.once("close").run(work).await;
        assert!(
            matches!(&rejected, Err(RunOnceError::Interrupted(it)) if it.worker == "the frozen one"),
            "{rejected:?}"
        );
        assert_eq!(client.once("close").retry_interrupted().run(work).await.unwrap().result, "second");
        process.thaw();
        assert!(matches!(slow.await.unwrap(), Err(RunOnceError::Lock(_))));
        assert!(matches!(
            client.once("close").work("other").run(work).await,
            Err(RunOnceError::WorkMismatch(_))
        ));
    });
}
