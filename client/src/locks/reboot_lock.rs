//! Which machines of a fleet may be down: a lock whose slots belong to machines, and not to processes.
//!
//! A process that reboots its machine ends with it, and so does its lease. So a slot of this lock has no lease. It
//! stays until the machine says that it is well again, or until somebody takes the machine out of the fleet.
//!
//! ```text
//!   \0down\0FLEET\0MACHINE -> Down
//! ```
//!
//! Machines that wait for a slot stand in the queue of an ordinary lock. Only its holder takes a slot, so no two
//! machines take the last one.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::time::timeout;

use crate::{
    client::{Client, FAREWELL},
    error::{CallError, TailError},
    keys::{kv::KvError, watch::Watched},
    locks::lock::{Lock, LockError},
    protocol::{Keys, Query, Step, StepResult, Watch},
    recipe::{is_name, reserved},
};

/// A machine of a fleet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Its name in the fleet: 1 to 255 bytes, no control characters.
    pub name: String,
    /// What tells it from another machine with this name, such as the content of `/etc/machine-id`. Can be empty.
    pub id: String,
}

/// A machine that has a slot: it may be down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Down {
    /// The machine.
    pub machine: Machine,
    /// Since when it has the slot, by the clocks of the brokers. Milliseconds since 1970.
    pub since_ms: i64,
    /// How many machines may be down at the same time.
    pub slots: u32,
}

/// Why a machine has no slot, or keeps it.
#[derive(Clone, Debug, Error)]
pub enum RebootLockError {
    /// All slots are taken.
    #[error("{} may be down now", names(.down))]
    Full {
        /// By these machines.
        down: Vec<Down>,
    },
    /// Another machine with the same name has a slot.
    #[error(
        "another machine with the name {name} has a slot: each machine of a fleet needs a name of its own"
    )]
    Namesake {
        /// The name.
        name: String,
    },
    /// The queue of those who wait could not be joined, or the slots have another number.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The time of the brokers could not be asked for.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The slots could not be read or written.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// The slots could not be watched.
    #[error(transparent)]
    Watch(#[from] TailError),
}

fn names(down: &[Down]) -> String {
    let names: Vec<_> = down.iter().map(|down| down.machine.name.escape_debug().to_string()).collect();
    names.join(", ")
}

/// Lets only some machines of a fleet be down at the same time, from [`Client::reboot_lock`].
///
/// ```no_run
/// use sequor_client::Machine;
///
/// # async fn example(client: sequor_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// let (fleet, own) = (client.reboot_lock("web"), Machine { name: "web-1".into(), id: String::new() });
/// fleet.take(&own, 1, None).await?;
/// // The machine goes down. When it is back, and well:
/// fleet.release(&own).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct RebootLock {
    client: Client,
    fleet: String,
}

impl RebootLock {
    /// Waits until a machine may go down: until fewer than `slots` others are. With a wait of [`Duration::ZERO`],
    /// fails if that is not so now. A machine that has a slot keeps it, so this can be repeated.
    ///
    /// # Errors
    ///
    /// [`RebootLockError`]. If it is not known whether the slot was written, the machine may have it: repeat the
    /// call, or release the slot.
    pub async fn take(
        &self,
        machine: &Machine,
        slots: u32,
        wait: Option<Duration>,
    ) -> Result<(), RebootLockError> {
        if !is_name(&machine.name) {
            return Err(LockError::Name.into());
        }
        let down = self.down().await?;
        if has_slot(&down, machine)? {
            return Ok(());
        }
        let is_patient = wait != Some(Duration::ZERO);
        if !is_patient && !is_free(&down, slots)? {
            return Err(RebootLockError::Full { down });
        }
        let taking = async {
            loop {
                let lock = self.client.lock(self.queue()).value(machine.name.clone()).acquire().await?;
                let taken = self.take_next(&lock, machine, slots, is_patient).await;
                // If the cluster does not hear it, the lock ends by itself.
                let _unheard = timeout(FAREWELL, lock.release()).await;
                match taken {
                    // This process was frozen or cut off, and has lost its place in the queue.
                    Err(RebootLockError::Lock(error)) if error.is_outage() => {}
                    Err(RebootLockError::Call(error)) if error.is_outage() => {}
                    Err(RebootLockError::Kv(error)) if error.is_outage() => {}
                    taken => return taken,
                }
            }
        };
        let deadline = match wait {
            None => Duration::MAX,
            Some(Duration::ZERO) => self.client.config().deadline,
            Some(wait) => wait,
        };
        timeout(deadline, taking).await.unwrap_or(Err(LockError::TooLate.into()))
    }

    /// Takes the next free slot, as the only one who does.
    async fn take_next(
        &self,
        lock: &Lock,
        machine: &Machine,
        slots: u32,
        is_patient: bool,
    ) -> Result<(), RebootLockError> {
        loop {
            let read = lock.kv().all(Query::new(self.keys())).await?;
            let down: Vec<_> =
                read.selection.items.iter().filter_map(|item| parse(item.value.as_ref()?)).collect();
            if has_slot(&down, machine)? {
                return Ok(());
            }
            if is_free(&down, slots)? {
                let down = Down { machine: machine.clone(), since_ms: self.client.time_ms().await?, slots };
                let value = postcard::to_stdvec(&down).expect("it has a postcard form");
                let put = lock.transaction().then(Step::put(self.key(&machine.name), value));
                let done = lock.kv().transact(put).await?;
                return done.unmet.map_or(Ok(()), |_| Err(LockError::Lost.into()));
            }
            if !is_patient {
                return Err(RebootLockError::Full { down });
            }
            let mut watcher = lock.kv().watch(Watch::new(self.keys()).since(read.revision.plus(1))).await?;
            loop {
                let event = tokio::select! {
                    event = watcher.next() => event?,
                    () = lock.lost() => return Err(LockError::Lost.into()),
                };
                match event {
                    Watched::Changed(change) if change.now.value.is_none() => break,
                    // The history may lack a deletion.
                    Watched::Begin => break,
                    Watched::Changed(_) | Watched::Until(_) => {}
                }
            }
        }
    }

    /// Gives the slot of a machine back, because it is up and well. False if it had none.
    ///
    /// # Errors
    ///
    /// [`RebootLockError`]; above all [`RebootLockError::Namesake`].
    pub async fn release(&self, machine: &Machine) -> Result<bool, RebootLockError> {
        Ok(has_slot(&self.down().await?, machine)? && self.remove(&machine.name).await?)
    }

    /// Gives the slot of any machine back, such as one that will not return. False if it had none.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn remove(&self, machine: &str) -> Result<bool, KvError> {
        let delete = Step::delete(Keys::One(self.key(machine)));
        let done = self.client.kv().transact(crate::Transaction::new().then(delete)).await?;
        Ok(matches!(done.results.first(), Some(StepResult::Deleted { count: 1.., .. })))
    }

    /// The machines that may be down, by name.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn down(&self) -> Result<Vec<Down>, KvError> {
        let read = self.client.kv().all(Query::new(self.keys())).await?;
        Ok(read.selection.items.iter().filter_map(|item| parse(item.value.as_ref()?)).collect())
    }

    /// The names of the machines that wait for a slot, the next one first.
    ///
    /// # Errors
    ///
    /// [`KvError`].
    pub async fn waiting(&self) -> Result<Vec<String>, KvError> {
        let all = self.client.claimants(&self.queue()).await?;
        Ok(all.iter().map(|claimant| String::from_utf8_lossy(&claimant.value).into_owned()).collect())
    }

    /// The name of the lock in whose queue they wait.
    fn queue(&self) -> String {
        format!("reboot/{}", self.fleet)
    }

    fn keys(&self) -> Keys {
        Keys::prefix(reserved("down", &self.fleet))
    }

    fn key(&self, machine: &str) -> Bytes {
        [&reserved("down", &self.fleet)[..], machine.as_bytes()].concat().into()
    }
}

fn parse(value: &Bytes) -> Option<Down> {
    postcard::from_bytes(value).ok()
}

/// Whether a machine has a slot.
fn has_slot(down: &[Down], machine: &Machine) -> Result<bool, RebootLockError> {
    match down.iter().find(|down| down.machine.name == machine.name) {
        None => Ok(false),
        Some(Down { machine: Machine { id, .. }, .. })
            if !id.is_empty() && !machine.id.is_empty() && *id != machine.id =>
        {
            Err(RebootLockError::Namesake { name: machine.name.clone() })
        }
        Some(_) => Ok(true),
    }
}

/// Whether a slot is free.
fn is_free(down: &[Down], slots: u32) -> Result<bool, LockError> {
    match down.iter().find(|down| down.slots != slots) {
        Some(other) => Err(LockError::Slots { slots: other.slots as usize }),
        None => Ok(down.len() < slots as usize),
    }
}

impl Client {
    /// A lock that lets only some machines of a fleet be down at the same time.
    #[must_use]
    pub fn reboot_lock(&self, fleet: impl Into<String>) -> RebootLock {
        RebootLock { client: self.clone(), fleet: fleet.into() }
    }
}
