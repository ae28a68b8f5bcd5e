//! An address that stays while what is behind it changes: a virtual IP, a proxy, a network.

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
    wait::PATIENCE,
};

/// Connections at a time; more wait in the system's queue.
const CONNECTIONS_MAX: usize = 256;

/// A TCP proxy at a port of its own.
#[derive(Debug)]
pub struct Link {
    port: u16,
    wanted: watch::Sender<Way>,
    reached: watch::Receiver<u64>,
    _accepting: JoinSet<()>,
}

/// What becomes of connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Way {
    target: u16,
    state: State,
    /// Grows with each change: a link may be led to the same target again.
    change: u64,
}

/// What a link does with connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Open,
    Refused,
    Silent,
}

impl Link {
    /// Opens a link to a port of 127.0.0.1.
    ///
    /// # Errors
    ///
    /// When the system has no port left.
    pub fn to(target: u16) -> Result<Self> {
        let port = Port::reserve()?;
        let number = port.number();
        let (wanted, seen) = watch::channel(Way {
            target,
            state: State::Open,
            change: 0,
        });
        let (at, reached) = watch::channel(0);
        let listener = port.listen()?;
        let mut accepting = JoinSet::new();
        accepting.spawn(accept(port, listener, seen, at));
        Ok(Self {
            port: number,
            wanted,
            reached,
            _accepting: accepting,
        })
    }

    /// Its port, the same whatever happens.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// The URL of a database behind it, as the superuser of a [`crate::Server`].
    #[must_use]
    pub fn url(&self, database: &str) -> String {
        url(self.port, database)
    }

    /// Leads to another port from now on, open; what was connected is closed.
    ///
    /// # Errors
    ///
    /// When the link does not follow.
    pub async fn lead_to(&self, target: u16) -> Result<()> {
        self.change(|way| (way.target, way.state) = (target, State::Open))
            .await
    }

    /// Closes what is connected and refuses what comes, as a machine without a server does.
    ///
    /// # Errors
    ///
    /// When the link does not follow.
    pub async fn refuse(&self) -> Result<()> {
        self.change(|way| way.state = State::Refused).await
    }

    /// Loses every byte, closes nothing, takes new connections and never answers: a cut cable.
    ///
    /// # Errors
    ///
    /// When the link does not follow.
    pub async fn silence(&self) -> Result<()> {
        self.change(|way| way.state = State::Silent).await
    }

    /// Opens it again; connections that were silent are closed, so that they are made anew.
    ///
    /// # Errors
    ///
    /// When the link does not follow.
    pub async fn heal(&self) -> Result<()> {
        self.change(|way| way.state = State::Open).await
    }

    /// Brings it into a state; what is connected stays when it is in it already.
    pub(crate) async fn set(&self, state: State) -> Result<()> {
        if self.wanted.borrow().state == state {
            return Ok(());
        }
        self.change(|way| way.state = state).await
    }

    /// Returns once new connections find the change.
    async fn change(&self, change: impl FnOnce(&mut Way)) -> Result<()> {
        self.wanted.send_modify(|way| {
            change(way);
            way.change += 1;
        });
        let wanted = self.wanted.borrow().change;
        let mut reached = self.reached.clone();
        let follows = reached.wait_for(|at| *at >= wanted);
        let follows = tokio::time::timeout(PATIENCE, follows).await;
        follows
            .context("a link is stuck")?
            .context("a link ended")?;
        Ok(())
    }
}

/// Takes connections for as long as the link exists.
async fn accept(
    port: Port,
    listener: TcpListener,
    mut wanted: watch::Receiver<Way>,
    reached: watch::Sender<u64>,
) {
    let mut listener = Some(listener);
    let mut carried = JoinSet::new();
    loop {
        let way = *wanted.borrow_and_update();
        if way.state == State::Refused {
            // The port stays reserved: the system refuses.
            if let Some(Err(error)) = listener.take().map(stop_listening) {
                eprintln!("a link cannot be closed: {error:#}");
            }
        } else if listener.is_none() {
            match port.listen() {
                Ok(open) => listener = Some(open),
                Err(error) => eprintln!("a link cannot be opened again: {error:#}"),
            }
        }
        reached.send_replace(way.change);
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
                    carried.spawn(carry(inbound, way, wanted.clone()));
                }
            },
        }
    }
}

/// Carries one connection until an end closes it or the way changes. A silent one is held until then.
async fn carry(mut inbound: TcpStream, way: Way, mut seen: watch::Receiver<Way>) {
    // Held here and not in the future below, which a silence drops: the connection stays.
    let mut outbound = None;
    if way.state == State::Open {
        let changed = seen.wait_for(|now| now.change != way.change);
        let state = tokio::select! {
            biased;
            changed = changed => changed.map_or(State::Refused, |now| now.state),
            // Closed by one end, or nobody is there: so is the other.
            _ = flow(&mut inbound, &mut outbound, way.target) => return,
        };
        if state != State::Silent {
            return;
        }
    }
    // An error means that the link is gone, and so is what it held.
    drop(seen.wait_for(|now| now.state != State::Silent).await);
}

async fn flow(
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

    /// Says its name to everybody who connects.
    async fn speaker(name: u8) -> (u16, JoinSet<()>) {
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

    async fn hear(link: &Link) -> io::Result<(TcpStream, u8)> {
        let mut stream = TcpStream::connect(("127.0.0.1", link.port())).await?;
        let name = stream.read_u8().await?;
        Ok((stream, name))
    }

    #[tokio::test]
    async fn a_link_wanders_refuses_falls_silent_and_heals() {
        let (first, _one) = speaker(1).await;
        let (second, _two) = speaker(2).await;
        let link = Link::to(first).unwrap();
        let (mut old, name) = hear(&link).await.unwrap();
        assert_eq!(name, 1);

        link.lead_to(second).await.unwrap();
        assert_eq!(
            old.read(&mut [0]).await.unwrap(),
            0,
            "what was there is closed"
        );
        let (mut held, name) = hear(&link).await.unwrap();
        assert_eq!(name, 2);

        link.silence().await.unwrap();
        let moment = Duration::from_millis(50);
        let unanswered = tokio::time::timeout(moment, hear(&link)).await;
        assert!(unanswered.is_err(), "nobody answers");
        let open = tokio::time::timeout(moment, held.read(&mut [0])).await;
        assert!(open.is_err(), "and nobody hangs up");

        link.refuse().await.unwrap();
        let refused = hear(&link).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        link.heal().await.unwrap();
        assert_eq!(hear(&link).await.unwrap().1, 2);
    }
}
