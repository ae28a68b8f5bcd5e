//! What the unit tests of this crate share: an agreed state without Raft, and sockets of their own to call.

use std::sync::{Arc, LazyLock, Mutex};

use async_trait::async_trait;
use pgcapture_actors::consensus::{Consensus, Leadership, ProposeError};
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{Answer, Command, Node, OnGap, Origin, Source, State},
    lsn::PgTime,
};
use tokio::{net::TcpSocket, sync::watch};

/// A state that others change; agrees to everything at once.
#[derive(Debug, Default)]
pub(crate) struct Given {
    pub(crate) state: watch::Sender<Arc<State>>,
    pub(crate) leadership: watch::Sender<Leadership>,
    /// What a proposal, or the question whether this node leads, is answered instead.
    pub(crate) refusal: Mutex<Option<fn() -> ProposeError>>,
}

impl Given {
    pub(crate) fn apply(&self, commands: impl IntoIterator<Item = Command>) {
        self.state.send_modify(|state| {
            for command in commands {
                Arc::make_mut(state).apply(command).unwrap();
            }
        });
    }

    fn refuse(&self) -> Result<(), ProposeError> {
        let refusal = *self.refusal.lock().unwrap();
        refusal.map_or(Ok(()), |refusal| Err(refusal()))
    }
}

#[async_trait]
impl Consensus for Given {
    async fn propose(&self, command: Command) -> Result<Answer, ProposeError> {
        self.refuse()?;
        let mut answer = None;
        self.state
            .send_modify(|state| answer = Some(Arc::make_mut(state).apply(command)));
        Ok(answer.unwrap()?)
    }

    fn state(&self) -> watch::Receiver<Arc<State>> {
        self.state.subscribe()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        self.refuse()
    }
}

/// Adds node `n1`, `n2`, …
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

/// A socket that has an address and does not listen yet.
pub(crate) fn bound() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

/// An address that refuses connections, and that nobody else can take.
pub(crate) fn refusing() -> &'static str {
    static BOUND: LazyLock<(TcpSocket, String)> = LazyLock::new(bound);
    &BOUND.1
}
