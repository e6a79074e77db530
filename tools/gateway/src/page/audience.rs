//! Pages that want the same: one task reads it for all of them, for as long as one of them listens.

use std::{
    collections::HashMap,
    hash::Hash,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use tokio::{sync::watch, time::sleep};

use crate::server::refusal::Refusal;

/// Different things that pages want at one time. Count.
const AUDIENCES_MAX: usize = 256;
/// How long the task outlives its last listener. A page that changes a filter connects anew, and misses nothing.
const LINGER: Duration = Duration::from_secs(2);

/// The newest line for each thing that pages want. It is empty before the first one.
#[derive(Debug)]
pub(super) struct Audiences<K>(Arc<Mutex<HashMap<K, watch::Sender<Bytes>>>>);

impl<K> Default for Audiences<K> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Clone + Eq + Hash + Send + 'static> Audiences<K> {
    /// Listens to what is read for a key. For the first listener, `read` begins with that.
    ///
    /// # Errors
    /// 503 if too many different things are read.
    pub(super) fn join<F: Future<Output = ()> + Send + 'static>(
        &self,
        key: K,
        read: impl FnOnce(watch::Sender<Bytes>) -> F,
    ) -> Result<watch::Receiver<Bytes>, Refusal> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(tell) = all.get(&key) {
            return Ok(tell.subscribe());
        }
        if all.len() >= AUDIENCES_MAX {
            let text = format!(
                "this gateway serves pages with {AUDIENCES_MAX} different filters or names: close some"
            );
            return Err(Refusal::new(503, text).with("retry-after", 5));
        }
        let (tell, told) = watch::channel(Bytes::new());
        all.insert(key.clone(), tell.clone());
        let (all, mut reading) = (Arc::clone(&self.0), Box::pin(read(tell.clone())));
        tokio::spawn(async move {
            loop {
                let is_left = async {
                    tell.closed().await;
                    sleep(LINGER).await;
                };
                let has_ended = tokio::select! {
                    () = &mut reading => true,
                    () = is_left => false,
                };
                // Under the lock, nobody joins between the look and the removal.
                let mut all = all.lock().unwrap_or_else(PoisonError::into_inner);
                if has_ended || tell.is_closed() {
                    all.remove(&key);
                    return;
                }
            }
        });
        Ok(told)
    }
}

/// A line for pages.
pub(super) fn line(value: &impl serde::Serialize) -> Bytes {
    let mut line = serde_json::to_vec(value).expect("it has a JSON form");
    line.push(b'\n');
    line.into()
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_task_reads_for_all_and_ends_with_the_last_of_them() {
        let (audiences, (alive, mut ended)) = (Audiences::default(), oneshot::channel::<()>());
        let read = |tell: watch::Sender<Bytes>| async move {
            let _alive = alive;
            tell.send_replace("line".into());
            pending::<()>().await;
        };
        let first = audiences.join(0, read).unwrap();
        let mut second = audiences.join(0, |_| async { unreachable!("it is read already") }).unwrap();
        drop(first);
        assert_eq!(*second.wait_for(|line| !line.is_empty()).await.unwrap(), "line");
        assert_eq!(ended.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        drop(second);
        sleep(LINGER / 2).await;
        drop(audiences.join(0, |_| async { unreachable!("it is still read") }).unwrap());
        assert!(ended.await.is_err());
        let all: Vec<_> = (0..=AUDIENCES_MAX).map(|key| audiences.join(key, |_| pending())).collect();
        assert_eq!(all.iter().position(Result::is_err), Some(AUDIENCES_MAX), "the first one has made room");
    }
}
