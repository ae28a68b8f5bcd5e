//! Handling of SIGINT (Ctrl-C) and SIGTERM in commands.
//!
//! Signals are recorded from [`Interrupt::listen`] onwards, even while no task is waiting. Create
//! the listener once: a command that creates a new one in each iteration misses signals that arrive
//! between iterations.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::Failure;

/// Listener for SIGINT and SIGTERM.
#[derive(Debug)]
pub struct Interrupt {
    interrupt: Signal,
    terminate: Signal,
}

impl Interrupt {
    /// Installs the signal handlers. From then on, these signals no longer terminate the process.
    ///
    /// # Errors
    ///
    /// Fails if a signal handler cannot be installed.
    pub fn listen() -> Result<Self, Failure> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Returns once a signal has arrived since the previous call. Cancellation-safe.
    pub async fn recv(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => (),
            _ = self.terminate.recv() => (),
        }
    }
}

/// Runs `work` until it completes or a signal arrives. For commands that need no cleanup.
///
/// # Errors
///
/// Returns the error of `work`, or [`Failure::interrupted`] on a signal.
pub(super) async fn until_interrupted(
    work: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut interrupt = Interrupt::listen()?;
    tokio::select! {
        done = work => done,
        () = interrupt.recv() => Err(Failure::interrupted()),
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    #[tokio::test]
    async fn a_signal_received_before_waiting_is_not_lost() {
        let mut interrupt = Interrupt::listen().unwrap();
        let mut other = Interrupt::listen().unwrap();
        for signal in [Signal::INT, Signal::TERM] {
            kill_process(getpid(), signal).unwrap();
            // Wait on `other` first, so that the signal is certain to have arrived before `interrupt` starts waiting.
            other.recv().await;
            interrupt.recv().await;
        }
    }

    #[tokio::test]
    async fn work_that_never_checks_for_signals_is_interrupted() {
        let work = async {
            kill_process(getpid(), Signal::INT).unwrap();
            loop {
                tokio::task::yield_now().await;
            }
        };
        assert_eq!(until_interrupted(work).await, Err(Failure::interrupted()));
    }
}
