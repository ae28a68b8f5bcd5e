//! Detects that the parent process has exited. Used by the nodes of `pgcapture dev`.
//!
//! The parent holds the other end of stdin and never writes to it. The kernel closes that end
//! however the parent exits.

use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
};

use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::{io::AsyncReadExt as _, net::unix::pipe};

/// Watches the stdin pipe from the parent.
#[derive(Debug)]
pub(in crate::cli) struct Parent {
    pipe: Option<pipe::Receiver>,
}

impl Parent {
    /// Returns a watcher that never fires, for a process that is independent of its parent.
    pub(in crate::cli) const fn detached() -> Self {
        Self { pipe: None }
    }

    /// Watches stdin if `is_wanted`; otherwise ignores the parent.
    pub(super) fn watch(is_wanted: bool) -> io::Result<Self> {
        if !is_wanted {
            return Ok(Self::detached());
        }
        // A process stopped by `dev pause` would not notice that stdin has closed, so have the
        // kernel resume it when the parent exits.
        set_parent_process_death_signal(Some(Signal::CONT))?;
        let stdin: OwnedFd = io::stdin().as_fd().try_clone_to_owned()?;
        Ok(Self {
            pipe: Some(pipe::Receiver::from_owned_fd(stdin)?),
        })
    }

    /// Waits until the parent has exited.
    pub(super) async fn exited(&mut self) {
        let Some(pipe) = &mut self.pipe else {
            return std::future::pending().await;
        };
        let mut output = [0; 64];
        // Treat a read error as end of file.
        while pipe.read(&mut output).await.is_ok_and(|length| length > 0) {}
    }
}
