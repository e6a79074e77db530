//! The boot-time clock (`CLOCK_BOOTTIME`). It keeps running while the machine is suspended, as the brokers' clocks do.
//! A lease holder and its watchdogs share it.

use std::{future::pending, io, os::fd::OwnedFd, time::Duration};

use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_settime,
};
use sequor_supervisor::TimeSinceBoot;
use tokio::io::{Interest, unix::AsyncFd};

use crate::platform::register_read_interest;

pub(crate) fn time_since_boot() -> TimeSinceBoot {
    TimeSinceBoot::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

/// A timer on the boot-time clock. If it expires while the machine is suspended, it fires on resume.
#[derive(Debug)]
pub(crate) struct BootClockTimer(AsyncFd<OwnedFd>);

impl BootClockTimer {
    pub(crate) fn new() -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        register_read_interest(timer).map(Self)
    }

    /// Waits until the given time, or forever if it is `None`. Cancel safe.
    pub(crate) async fn sleep_until(&self, deadline: Option<TimeSinceBoot>) {
        // A value of zero would disarm the timer.
        let deadline =
            deadline.and_then(|deadline| Timespec::try_from(deadline.max(Duration::from_nanos(1))).ok());
        let Some(it_value) = deadline else { return pending().await };
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &once)
            .expect("the timer and the deadline are valid");
        let read_expiry = |timer: &OwnedFd| Ok(rustix::io::read(timer, &mut [0; 8])?);
        // Reading the timer fails only when the runtime shuts down.
        let _fired = self.0.async_io(Interest::READABLE, read_expiry).await;
    }
}
