//! Timer for read delays, with sub-millisecond resolution.
//!
//! The runtime's timers have millisecond resolution. A Unix socket buffers less than a millisecond
//! of a fast stream, so shorter delays use a kernel timer, which is created on first use. A delay
//! keeps running if the future that waits for it is dropped.

use std::{io, time::Duration};

use tokio::time::Instant;

/// Delays of at least this length use the runtime's timer.
const COARSE_FROM: Duration = Duration::from_millis(1);

/// A read delay that may be in progress.
#[derive(Debug, Default)]
pub(super) struct ReadDelay {
    until: Option<Instant>,
    #[cfg(target_os = "linux")]
    fine: fine::Timer,
}

impl ReadDelay {
    /// Returns whether a delay has been started and not yet awaited to its end.
    pub(super) const fn is_started(&self) -> bool {
        self.until.is_some()
    }

    pub(super) fn start(&mut self, length: Duration) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        if length < COARSE_FROM {
            self.fine.set(length)?;
        }
        self.until = Some(Instant::now() + length);
        Ok(())
    }

    /// Waits until the delay has elapsed. Cancellation-safe.
    pub(super) async fn wait(&mut self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        if self.fine.is_set() {
            self.fine.wait().await?;
            self.until = None;
            return Ok(());
        }
        if let Some(until) = self.until {
            tokio::time::sleep_until(until).await;
            self.until = None;
        }
        Ok(())
    }
}

#[cfg(target_os = "linux")]
mod fine {
    //! A kernel timer based on `timerfd`.

    use std::{io, os::fd::OwnedFd, time::Duration};

    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    };
    use tokio::io::{Interest, unix::AsyncFd};

    use crate::postgres::connection::socket::register;

    #[derive(Debug, Default)]
    pub(super) struct Timer {
        descriptor: Option<AsyncFd<OwnedFd>>,
        is_set: bool,
    }

    impl Timer {
        pub(super) const fn is_set(&self) -> bool {
            self.is_set
        }

        pub(super) fn set(&mut self, length: Duration) -> io::Result<()> {
            let descriptor = match self.descriptor.take() {
                Some(descriptor) => descriptor,
                None => {
                    let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
                    let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
                    register(timer, Interest::READABLE)?
                }
            };
            // Zero would disarm the timer.
            let length = length.max(Duration::from_nanos(1));
            let once = Itimerspec {
                it_interval: Timespec {
                    tv_sec: 0,
                    tv_nsec: 0,
                },
                it_value: Timespec {
                    tv_sec: 0,
                    tv_nsec: length.subsec_nanos().into(),
                },
            };
            timerfd_settime(&descriptor, TimerfdTimerFlags::empty(), &once)?;
            self.descriptor = Some(descriptor);
            self.is_set = true;
            Ok(())
        }

        pub(super) async fn wait(&mut self) -> io::Result<()> {
            if let Some(descriptor) = &self.descriptor {
                // Rearming the timer clears its expiration, so the descriptor need not be read.
                descriptor.readable().await?.clear_ready();
            }
            self.is_set = false;
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn short_delays_are_not_rounded_up_to_a_millisecond() {
        let (mut delay, started) = (ReadDelay::default(), Instant::now());
        let mut longest_sum = Duration::ZERO;
        for micros in [100, 200, 300] {
            let length = Duration::from_micros(micros);
            longest_sum += length;
            delay.start(length).unwrap();
            assert!(delay.is_started());
            delay.wait().await.unwrap();
            assert!(!delay.is_started());
        }
        assert!(started.elapsed() >= longest_sum);
    }

    #[tokio::test]
    async fn a_delay_continues_after_its_wait_is_cancelled() {
        for length in [Duration::from_micros(500), Duration::from_millis(2)] {
            let (mut delay, started) = (ReadDelay::default(), Instant::now());
            delay.start(length).unwrap();
            let cancelled = tokio::select! {
                biased;
                ended = delay.wait() => ended.is_err(),
                () = std::future::ready(()) => true,
            };
            assert!(cancelled || started.elapsed() >= length);
            delay.wait().await.unwrap();
            assert!(started.elapsed() >= length);
        }
    }
}
