//! Which sources this node can reach: whether anybody listens where their PostgreSQL is.
//!
//! Looks at the server of every source, its own or not, so that the leader knows where one could go
//! before it must; once however many sources a server has, since each look costs it a process.
//! A connection that is taken is enough: whether the login works is the agent's business, and the
//! same on every node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::StreamExt as _;
use pgcapture_actors::{
    consensus::Leadership,
    postgres::{Config, Host},
};
use pgcapture_agreed::liveness::{Reachable, probe::deserted, readers::seats};
use pgcapture_engine::{
    cluster::{State, liveness::NodeReport},
    dump::schedule::NodeReach,
};
use tokio::{
    net::{TcpStream, UnixStream},
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::Sources;

/// Every server is looked at this often; an agent that cannot connect tells of it earlier by itself.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// The same while one cannot be reached: the leader takes its sources away after some seconds, and must hear
/// before that it is back.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// A server that does not take a connection within this time cannot be reached.
const CONNECT_MAX: Duration = Duration::from_secs(1);

/// Other nodes take the sources of one that stops within this time, or they stop as well.
const HAND_OVER_MAX: Duration = Duration::from_secs(3);

/// A cluster that has lost its leader has another one within this time, or there is no majority that
/// could give a source to anybody.
const LEADERLESS_MAX: Duration = Duration::from_secs(1);

/// Servers looked at side by side.
const LOOKS_MAX: usize = 32;

impl Reachable for Sources {
    fn report(&self) -> watch::Receiver<NodeReport> {
        self.report.subscribe()
    }
}

impl Sources {
    /// Gives up what is being set up, for a node that stops: making a slot waits for every open
    /// transaction, perhaps for hours.
    pub fn give_up_setups(&self) {
        self.leaving.cancel();
    }

    /// Tells the leader that this node wants to stop, and waits until its sources are elsewhere; not
    /// for long, and not at all when no other node could take them: there is none, or all stop as well
    /// (`stranded`, as the leader says).
    pub async fn hand_over(&self, mut stranded: watch::Receiver<bool>) {
        if self.consensus.state().borrow().nodes.len() <= 1 {
            return;
        }
        self.report
            .send_if_modified(|report| !std::mem::replace(&mut report.is_draining, true));
        let mut state = self.consensus.state();
        let is_empty = |state: &Arc<State>| !state.owners.values().any(|it| *it == self.node);
        let nobody = async {
            if stranded.wait_for(|is_stranded| *is_stranded).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let why = tokio::select! {
            biased;
            handed_over = state.wait_for(is_empty) => handed_over.err().map(|_| "the node's store is closed"),
            () = nobody => Some("all other nodes are away or stop as well"),
            () = deserted(self.consensus.as_ref(), &self.node) => Some("all other nodes are gone"),
            () = leaderless(self.consensus.leadership()) => Some("nobody leads the cluster"),
            () = sleep(HAND_OVER_MAX) => Some("nobody took them in time"),
        };
        if let Some(why) = why {
            tracing::warn!(
                why,
                "no other node takes the sources of this one; they follow when it is gone"
            );
        }
    }

    /// Tells the leader which replicas this node may read from for dumps, for ever.
    pub async fn tell_reach(&self, mut readable: watch::Receiver<Arc<BTreeSet<String>>>) {
        loop {
            let replicas = BTreeSet::clone(&readable.borrow_and_update());
            let reach = NodeReach {
                seats: seats(),
                replicas,
            };
            self.report.send_if_modified(|report| {
                let before = std::mem::replace(&mut report.reach, reach);
                before != report.reach
            });
            if readable.changed().await.is_err() {
                return;
            }
        }
    }

    /// Has the leader know whether this node's disk is full, for ever: that of its store, as `full` tells,
    /// or that of its logs, which is asked.
    pub async fn tell_full(&self, mut full: watch::Receiver<bool>) {
        loop {
            let is_full = *full.borrow_and_update() || self.logs.is_any_blocked();
            self.report.send_if_modified(|report| {
                let before = std::mem::replace(&mut report.is_full, is_full);
                before != is_full
            });
            tokio::select! {
                changed = full.changed() => if changed.is_err() { return },
                () = sleep(LOOK_AGAIN) => (),
            }
        }
    }

    /// Looks at every source again and again until `stop`.
    pub async fn look_around(&self, stop: CancellationToken) {
        let mut state = self.consensus.state();
        while !stop.is_cancelled() {
            let agreed = Arc::clone(&state.borrow_and_update());
            let unreachable = unreachable(&agreed).await;
            let pause = if unreachable.is_empty() {
                LOOK_INTERVAL
            } else {
                LOOK_AGAIN
            };
            self.report.send_if_modified(|report| {
                let before = std::mem::replace(&mut report.unreachable, unreachable);
                before != report.unreachable
            });
            tokio::select! {
                () = sleep(pause) => (),
                () = stop.cancelled() => (),
            }
        }
    }
}

/// Ends once nobody has led for longer than an election takes.
async fn leaderless(mut leadership: watch::Receiver<Leadership>) {
    loop {
        let lost = leadership.wait_for(|now| now.leader.is_none()).await;
        if lost.map(drop).is_err() {
            return;
        }
        let found = leadership.wait_for(|now| now.leader.is_some());
        if timeout(LEADERLESS_MAX, found).await.is_err() {
            return;
        }
    }
}

/// Looks at every server once and returns the sources whose server nobody listens at.
async fn unreachable(state: &State) -> BTreeSet<String> {
    let mut servers: BTreeMap<Vec<Host>, Vec<String>> = BTreeMap::new();
    for source in state.sources.values() {
        // What cannot be looked at counts as reachable: moving it elsewhere would not mend it.
        if let Ok(config) = Config::parse(&source.url) {
            let of_server = servers.entry(config.hosts().to_vec()).or_default();
            of_server.push(source.name.clone());
        }
    }
    let looks = servers.into_iter().map(|(hosts, sources)| async move {
        if is_reachable(&hosts).await {
            Vec::new()
        } else {
            sources
        }
    });
    let looks = futures_util::stream::iter(looks).buffer_unordered(LOOKS_MAX);
    looks
        .collect::<Vec<_>>()
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Tells whether anybody listens at one of a server's addresses.
async fn is_reachable(hosts: &[Host]) -> bool {
    for host in hosts {
        let connected = match host {
            Host::Tcp { host, port } => {
                let connect = TcpStream::connect((host.as_str(), *port));
                timeout(CONNECT_MAX, connect)
                    .await
                    .is_ok_and(|it| it.is_ok())
            }
            Host::Unix { .. } => match host.socket_path() {
                Some(path) => UnixStream::connect(path).await.is_ok(),
                None => false,
            },
        };
        if connected {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::testing::{add_source, refusing};

    #[tokio::test]
    async fn a_server_with_many_sources_is_looked_at_once() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (server, nobody) = (address.as_str(), refusing());
        let mut state = State::default();
        for (name, address, database) in [
            ("a", server, "one"),
            ("b", server, "two"),
            ("c", server, "one"),
            ("d", nobody, "one"),
            ("e", nobody, "two"),
        ] {
            let url = format!("postgres://me@{address}/{database}");
            state.apply(add_source(name, &url)).unwrap();
        }
        state.apply(add_source("f", "no url")).unwrap();
        let found = unreachable(&state).await;
        assert_eq!(found, ["d", "e"].map(str::to_owned).into());
        listener.set_nonblocking(true).unwrap();
        let looks = listener.incoming().take_while(Result::is_ok).count();
        assert_eq!(looks, 1);
    }
}
