//! A TCP proxy for network fault injection. Its address stays fixed while its target or state
//! changes, so it can simulate a virtual IP, a proxy or a network link.

use std::io;

use anyhow::{Context as _, Result};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};

use crate::{
    port::{Port, stop_listening},
    server::url,
    wait::TIMEOUT,
};

/// The maximum number of concurrent connections. Further connections wait in the listen backlog.
const CONNECTIONS_MAX: usize = 256;

/// A TCP proxy on its own port.
#[derive(Debug)]
pub struct Link {
    port: u16,
    wanted: watch::Sender<Route>,
    applied: watch::Receiver<u64>,
    _accepting: JoinSet<()>,
}

/// The link's current target and state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Route {
    target: u16,
    state: State,
    /// Incremented on every change, so that redirecting to the same target also counts as a change.
    generation: u64,
}

/// How a link treats connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Open,
    Refused,
    Silent,
}

impl Link {
    /// Opens a link to a port on 127.0.0.1.
    pub fn to(target: u16) -> Result<Self> {
        let port = Port::reserve()?;
        let number = port.number();
        let (wanted, seen) = watch::channel(Route {
            target,
            state: State::Open,
            generation: 0,
        });
        let (at, applied) = watch::channel(0);
        let listener = port.listen()?;
        let mut accepting = JoinSet::new();
        accepting.spawn(accept(port, listener, seen, at));
        Ok(Self {
            port: number,
            wanted,
            applied,
            _accepting: accepting,
        })
    }

    /// Returns the link's port, which never changes.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL of a database through this link, for the superuser of a [`crate::Server`].
    #[must_use]
    pub fn url(&self, database: &str) -> String {
        url(self.port, database)
    }

    /// Redirects the link to another port and opens it. Closes existing connections.
    pub async fn redirect(&self, target: u16) -> Result<()> {
        self.change(|way| (way.target, way.state) = (target, State::Open))
            .await
    }

    /// Closes existing connections and refuses new ones, like a host with no server listening.
    pub async fn refuse(&self) -> Result<()> {
        self.change(|way| way.state = State::Refused).await
    }

    /// Simulates a cut cable: forwards no data and closes no connection. New connections are
    /// accepted but get no response.
    pub async fn silence(&self) -> Result<()> {
        self.change(|way| way.state = State::Silent).await
    }

    /// Reopens the link. Closes the silenced connections, so that clients reconnect.
    pub async fn heal(&self) -> Result<()> {
        self.change(|way| way.state = State::Open).await
    }

    /// Sets the state. If the state is unchanged, existing connections are not affected.
    pub(crate) async fn set(&self, state: State) -> Result<()> {
        if self.wanted.borrow().state == state {
            return Ok(());
        }
        self.change(|way| way.state = state).await
    }

    /// Applies a change, and returns once it is in effect for new connections.
    async fn change(&self, change: impl FnOnce(&mut Route)) -> Result<()> {
        self.wanted.send_modify(|way| {
            change(way);
            way.generation += 1;
        });
        let wanted = self.wanted.borrow().generation;
        let mut reached = self.applied.clone();
        let follows = reached.wait_for(|at| *at >= wanted);
        let follows = tokio::time::timeout(TIMEOUT, follows).await;
        follows
            .context("timed out waiting for a link to change state")?
            .context("the link's task has exited")?;
        Ok(())
    }
}

/// Accepts connections until the link is dropped.
async fn accept(
    port: Port,
    listener: TcpListener,
    mut wanted: watch::Receiver<Route>,
    reached: watch::Sender<u64>,
) {
    let mut listener = Some(listener);
    let mut carried = JoinSet::new();
    loop {
        let way = *wanted.borrow_and_update();
        if way.state == State::Refused {
            // The port stays reserved but has no listener, so the OS refuses connections.
            if let Some(Err(error)) = listener.take().map(stop_listening) {
                eprintln!("cannot close a link: {error:#}");
            }
        } else if listener.is_none() {
            match port.listen() {
                Ok(open) => listener = Some(open),
                Err(error) => eprintln!("cannot reopen a link: {error:#}"),
            }
        }
        reached.send_replace(way.generation);
        let Some(open) = &listener else {
            if wanted.changed().await.is_err() {
                return;
            }
            continue;
        };
        tokio::select! {
            biased;
            changed = wanted.changed() => if changed.is_err() { return },
            Some(_) = carried.join_next() => (),
            accepted = open.accept(), if carried.len() < CONNECTIONS_MAX => {
                if let Ok((inbound, _)) = accepted {
                    carried.spawn(proxy_connection(inbound, way, wanted.clone()));
                }
            },
        }
    }
}

/// Proxies one connection until either side closes it or the link changes. A silenced connection is
/// held open until the link is no longer silent.
async fn proxy_connection(mut inbound: TcpStream, way: Route, mut seen: watch::Receiver<Route>) {
    // Owned here, so that the outbound connection stays open when silencing the link drops the
    // future below.
    let mut outbound = None;
    if way.state == State::Open {
        let changed = seen.wait_for(|now| now.generation != way.generation);
        let state = tokio::select! {
            biased;
            changed = changed => changed.map_or(State::Refused, |now| now.state),
            // One side closed the connection or the target is unreachable. Close the other side
            // too.
            _ = forward(&mut inbound, &mut outbound, way.target) => return,
        };
        if state != State::Silent {
            return;
        }
    }
    // An error means that the link was dropped, which also closes the held connections.
    drop(seen.wait_for(|now| now.state != State::Silent).await);
}

async fn forward(
    inbound: &mut TcpStream,
    outbound: &mut Option<TcpStream>,
    target: u16,
) -> io::Result<()> {
    let outbound = outbound.insert(TcpStream::connect(("127.0.0.1", target)).await?);
    inbound.set_nodelay(true)?;
    outbound.set_nodelay(true)?;
    copy_bidirectional(inbound, outbound).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::{io::ErrorKind, time::Duration};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Starts a server that sends the byte `name` to every client.
    async fn name_server(name: u8) -> (u16, JoinSet<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut held = Vec::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(&[name]).await.unwrap();
                held.push(stream);
            }
        });
        (port, task)
    }

    async fn read_name(link: &Link) -> io::Result<(TcpStream, u8)> {
        let mut stream = TcpStream::connect(("127.0.0.1", link.port())).await?;
        let name = stream.read_u8().await?;
        Ok((stream, name))
    }

    #[tokio::test]
    async fn a_link_can_redirect_refuse_blackhole_and_recover() {
        let (first, _one) = name_server(1).await;
        let (second, _two) = name_server(2).await;
        let link = Link::to(first).unwrap();
        let (mut old, name) = read_name(&link).await.unwrap();
        assert_eq!(name, 1);

        link.redirect(second).await.unwrap();
        assert_eq!(
            old.read(&mut [0]).await.unwrap(),
            0,
            "existing connections are closed"
        );
        let (mut held, name) = read_name(&link).await.unwrap();
        assert_eq!(name, 2);

        link.silence().await.unwrap();
        let moment = Duration::from_millis(50);
        let unanswered = tokio::time::timeout(moment, read_name(&link)).await;
        assert!(unanswered.is_err(), "a new connection gets no response");
        let open = tokio::time::timeout(moment, held.read(&mut [0])).await;
        assert!(open.is_err(), "the existing connection stays open");

        link.refuse().await.unwrap();
        let rejected = read_name(&link).await.unwrap_err();
        assert_eq!(rejected.kind(), ErrorKind::ConnectionRefused);
        link.heal().await.unwrap();
        assert_eq!(read_name(&link).await.unwrap().1, 2);
    }
}
