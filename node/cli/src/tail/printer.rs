//! Writes the output of `tail` on a dedicated thread.
//!
//! An open pager or a suspended terminal can block a write for hours. Only this thread blocks, so
//! the command still reacts to signals. The thread ends with the process.

use std::{io, os::fd::AsFd as _, thread};

use tokio::{io::Interest, net::unix::pipe::Sender, sync::mpsc};

use crate::show::output;

/// Handle to the printer thread.
#[derive(Debug)]
pub(super) struct Printer {
    texts: mpsc::Sender<String>,
    written: mpsc::Receiver<io::Result<()>>,
}

impl Printer {
    pub(super) fn start() -> io::Result<Self> {
        let (texts, mut received) = mpsc::channel::<String>(1);
        let (results, written) = mpsc::channel(1);
        let write = move || {
            while let Some(text) = received.blocking_recv() {
                if results.blocking_send(output::raw(&text)).is_err() {
                    return;
                }
            }
        };
        thread::Builder::new()
            .name("printer".to_owned())
            .spawn(write)?;
        Ok(Self { texts, written })
    }

    /// Returns once `text` has been written.
    pub(super) async fn print(&mut self, text: String) -> io::Result<()> {
        let thread_exited = || io::Error::other("the output thread has exited");
        self.texts.send(text).await.map_err(|_| thread_exited())?;
        self.written
            .recv()
            .await
            .unwrap_or_else(|| Err(thread_exited()))
    }
}

/// Returns when the reader of stdout has closed it, as `| head -1` does. Never returns if that
/// cannot be detected.
pub(super) async fn stdout_closed() {
    let watched = io::stdout().as_fd().try_clone_to_owned();
    // The descriptor is only polled, never written. A regular file cannot be polled and does not
    // need to be.
    let watched = watched.and_then(Sender::from_owned_fd_unchecked);
    if let Ok(stdout) = watched
        && stdout.ready(Interest::ERROR).await.is_ok()
    {
        return;
    }
    std::future::pending::<()>().await;
}
