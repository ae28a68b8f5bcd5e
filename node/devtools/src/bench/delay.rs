//! A TCP proxy in a child process that adds a round-trip time to the connections to PostgreSQL.
//!
//! The proxy terminates TCP on both sides. It shows the cost of waiting for responses, but not the
//! effect of a real network on the server's TCP window.

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    sync::mpsc::sync_channel,
    thread,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

use super::child::{Child, respond};

pub(super) const KIND: &str = "delay";

/// Each direction has at most this many reads in flight: 4 MiB, like Linux's largest default window.
const READS_MAX: usize = 32;
const READ_BYTES: usize = 128 << 10;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct DelaySpec {
    /// The server's port on the loopback interface.
    pub(super) port: u16,
    pub(super) round_trip: Duration,
}

impl DelaySpec {
    /// Starts the proxy, and returns it with its port.
    pub(super) async fn start(self) -> anyhow::Result<(Child, u16)> {
        let mut child = Child::start(KIND, serde_json::to_value(self)?).await?;
        let port = child.response().await?;
        Ok((child, port))
    }
}

/// Serves until the process exits. It uses threads, because tokio's timers round up to a millisecond.
pub(super) fn run(spec: DelaySpec) -> anyhow::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    respond(&listener.local_addr()?.port())?;
    thread::spawn(move || {
        for client in listener.incoming() {
            thread::spawn(move || log_failure(client.and_then(|client| serve(&client, spec))));
        }
    });
    Ok(())
}

fn serve(client: &TcpStream, spec: DelaySpec) -> io::Result<()> {
    let server = TcpStream::connect((Ipv4Addr::LOCALHOST, spec.port))?;
    let delay = spec.round_trip / 2;
    thread::scope(|scope| {
        scope.spawn(|| log_failure(forward(client, &server, delay)));
        forward(&server, client, delay)
    })
}

#[expect(clippy::disallowed_methods, reason = "sleeps on a thread of its own")]
fn forward(mut from: &TcpStream, mut to: &TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, receiver) = sync_channel::<(Instant, Vec<u8>)>(READS_MAX);
    thread::scope(move |scope| {
        scope.spawn(move || {
            log_failure(receiver.iter().try_for_each(|(due, bytes)| {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                to.write_all(&bytes)
            }));
            log_failure(to.shutdown(Shutdown::Both));
        });
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let count = from.read(&mut buffer)?;
            let bytes = buffer.get(..count).unwrap_or_default().to_vec();
            if count == 0 || sender.send((Instant::now() + delay, bytes)).is_err() {
                return Ok(());
            }
        }
    })
}

/// Logs only at debug level, because the client of a failed connection reports the error itself.
fn log_failure(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::debug!(%error, "a delayed connection has ended");
    }
}
