//! Shared unit test helpers: a cluster state without Raft, and local sockets to connect to.

use std::{
    sync::{Arc, LazyLock, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use pgcapture_actors::consensus::{Consensus, Leadership, ProposeError};
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{Command, CommandResponse, Node, OnGap, Origin, Source, State},
    lsn::PgTime,
};
use tokio::{net::TcpSocket, sync::watch, time::sleep};

/// A fake `Consensus` whose state the test controls. It commits every proposal immediately.
#[derive(Debug, Default)]
pub(crate) struct FakeConsensus {
    pub(crate) state: watch::Sender<Arc<State>>,
    pub(crate) leadership: watch::Sender<Leadership>,
    /// If set, proposals and leadership confirmations fail with this error.
    pub(crate) rejection: Mutex<Option<fn() -> ProposeError>>,
    /// Commands that are committed, but that this node applies only when it is asked to catch up.
    pub(crate) unapplied: Mutex<Vec<Command>>,
    /// How long catching up takes.
    pub(crate) catch_up_delay: Duration,
}

impl FakeConsensus {
    pub(crate) fn apply(&self, commands: impl IntoIterator<Item = Command>) {
        self.state.send_modify(|state| {
            for command in commands {
                Arc::make_mut(state).apply(command).unwrap();
            }
        });
    }

    fn check_rejection(&self) -> Result<(), ProposeError> {
        let rejection = *self.rejection.lock().unwrap();
        rejection.map_or(Ok(()), |rejection| Err(rejection()))
    }
}

#[async_trait]
impl Consensus for FakeConsensus {
    async fn propose(&self, command: Command) -> Result<CommandResponse, ProposeError> {
        self.check_rejection()?;
        let mut response = None;
        self.state
            .send_modify(|state| response = Some(Arc::make_mut(state).apply(command)));
        Ok(response.unwrap()?)
    }

    fn state(&self) -> watch::Receiver<Arc<State>> {
        self.state.subscribe()
    }

    async fn wait_until_current(&self) -> Result<(), ProposeError> {
        sleep(self.catch_up_delay).await;
        self.check_rejection()?;
        self.apply(std::mem::take(&mut *self.unapplied.lock().unwrap()));
        Ok(())
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        self.check_rejection()
    }
}

/// Returns the command that adds node `n<id>`.
pub(crate) fn add_node(id: u64, address: &str) -> Command {
    Command::AddNode(Node {
        name: format!("n{id}"),
        id,
        address: address.to_owned(),
        joined_at: PgTime(0),
    })
}

pub(crate) fn add_source(name: &str, url: &str) -> Command {
    Command::AddSource(Box::new(Source {
        name: name.to_owned(),
        stream: name.to_owned(),
        url: url.to_owned(),
        password: None,
        slot: format!("{name}_pgcapture"),
        publication: format!("pgcapture_{name}"),
        tables: vec!["public.*".to_owned()],
        exclude: Vec::new(),
        paused: false,
        epoch: Epoch(0),
        created_at: PgTime(0),
        on_gap: OnGap::Halt,
        origin: Origin::Command,
        owns_publication: true,
    }))
}

/// Returns a socket that is bound but not listening, and its address.
pub(crate) fn bound() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

/// Returns an address that refuses connections. It stays bound, so no other process can take it.
pub(crate) fn refusing() -> &'static str {
    static BOUND: LazyLock<(TcpSocket, String)> = LazyLock::new(bound);
    &BOUND.1
}
